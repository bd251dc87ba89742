//! A trained PCA: its files, its metrics and pictures, and its answers.

use api_job::picture::{Figure, Picture};
use ops::vectorized;
use serde::{Deserialize, Serialize};
use tables::{Field, Preparation, Table};

use super::Found;
use crate::geometry::{
    MATRIX_MAX, Map, Origin, Tables, check_size, pieces, sample, too_large, transposed,
};
use crate::measures::measure;
use crate::{Answer, Lanes, LearnError, Metrics, Model, Refusal, Request, Saved, Tensor, Trained};

#[derive(Serialize, Deserialize)]
struct Parameters {
    preparation: Preparation,
    num_components: usize,
    is_sparse: bool,
}

/// Projects rows to the components.
pub(super) struct Projection {
    preparation: Preparation,
    origin: Origin,
    /// The mean minus the origin.
    offset: Vec<f32>,
    /// A column for each component.
    columns: Vec<f32>,
    /// The projection of the origin.
    bias: Vec<f32>,
}

impl Projection {
    fn new(preparation: Preparation, origin: Origin, mean: &[f32], components: &[f32]) -> Self {
        let offset: Vec<f32> = mean.iter().zip(&origin.values).map(|(a, b)| a - b).collect();
        let bias = components.chunks(mean.len()).map(|row| -ops::dot(row, &offset)).collect();
        Self { preparation, origin, offset, columns: transposed(components, mean.len()), bias }
    }

    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let Parameters { preparation, num_components, is_sparse } = saved.parameters()?;
        let features = preparation.features();
        check_size("model.json: num_components", num_components, features)?;
        let origin = Origin::new(saved.tensor("origin", &[features])?, is_sparse);
        let components = saved.tensor("components", &[num_components, features])?;
        Ok(Self::new(preparation, origin, &saved.tensor("mean", &[features])?, &components))
    }

    fn map(&self) -> Map<'_> {
        Map::new(&self.columns, self.bias.len(), &self.origin)
    }

    /// The share of the rows' squared distance from the mean that the projection keeps.
    fn explained(&self, table: &Table, lanes: &mut Lanes<'_>) -> Result<f64, LearnError> {
        let square = self.offset.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
        let (map, rows) = (self.map(), (table.rows(), self.origin.block_rows() as u64));
        let (kept, total) = measure(lanes, rows, (0.0, 0.0), |rows, (kept, total)| {
            let block = self.origin.read(table, rows)?;
            let along = map.of(&block, &self.bias);
            vectorized!(for (at, along) in along.chunks(self.bias.len()).enumerate() {
                *kept += f64::from(ops::dot(along, along));
                *total += f64::from(block.distance(at, &self.offset, square));
            });
            Ok(())
        })?;
        if total.is_finite() { Ok(share(kept, total)) } else { Err(too_large().into()) }
    }

    /// Some rows along the two largest components.
    fn scatter(&self, (channel, table): (&str, &Table)) -> Result<Picture, LearnError> {
        let (map, rows, mut points) = (self.map(), sample(table, 1000, 0), Vec::new());
        for piece in pieces(0..rows.len() as u64, self.origin.block_rows()) {
            let block = self.origin.read(table, &rows[piece.start as usize..piece.end as usize])?;
            let place = |row: &[f32]| [0, 1].map(|at| *row.iter().nth_back(at).unwrap_or(&0.0));
            points.extend(map.of(&block, &self.bias).chunks(self.bias.len()).map(place));
        }
        Ok(Picture {
            title: format!("Rows of {channel} along the two largest components"),
            figure: Figure::Clusters { points, groups: vec![], names: vec![], centres: vec![] },
        })
    }
}

impl Model for Projection {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.preparation.layout(serde_json::json!({ "kind": "other" })))
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let block = self.origin.parse(&self.preparation, request)?;
        let (rows, most) = (block.rows(), MATRIX_MAX / self.bias.len());
        if rows > most {
            return Err(format!("the request has {rows} rows, expected at most {most}").into());
        }
        let along = self.map().of(&block, &self.bias);
        request.answer("projections", &[("projection", Field::Vectors(&along, self.bias.len()))])
    }
}

/// Rows that do not vary lose nothing.
fn share(part: f64, total: f64) -> f64 {
    if total > 0.0 { (part / total).clamp(0.0, 1.0) } else { 1.0 }
}

/// Makes the model, and measures it.
pub(super) fn conclude(
    Found { mean, components, variances, total }: Found,
    origin: &Origin,
    tables: &Tables,
    lanes: &mut Lanes<'_>,
) -> Result<Trained, LearnError> {
    let (count, features) = (variances.len(), mean.len());
    // As in SageMaker, the largest comes last. The largest weight of each is positive, as in scikit-learn.
    let mut components = components.rchunks(features).collect::<Vec<_>>().concat();
    for row in components.chunks_mut(features) {
        let largest = row.iter().fold(0.0, |a: f32, &b| if b.abs() > a.abs() { b } else { a });
        row.iter_mut().for_each(|value| *value *= largest.signum());
    }
    // Without `subtract_mean`, subtracting the origin would only add rounding errors.
    let origin = match mean.iter().all(|&value| value == 0.0) {
        true => Origin::zero(&tables.train),
        false => Origin::new(origin.values.clone(), origin.is_sparse),
    };
    let model = Projection::new(tables.train.preparation().clone(), origin, &mean, &components);

    let explained = share(variances.iter().sum(), total);
    let mut metrics = Metrics::from([("train:explained_variance".into(), explained)]);
    if let Some(test) = &tables.test {
        metrics.insert("test:explained_variance".into(), model.explained(test, lanes)?);
    }
    let bar = |(rank, &variance): (u32, &f64)| {
        (rank.to_string(), share(variance, total.max(f64::MIN_POSITIVE)) as f32)
    };
    let bars = Picture {
        title: "Share of the variance of train in the largest components".into(),
        figure: Figure::Bars { bars: (1..=50).zip(&variances).map(bar).collect() },
    };
    let pictures = vec![bars, model.scatter(tables.shown())?];

    let Projection { preparation, origin, .. } = model;
    let parameters = Parameters { preparation, num_components: count, is_sparse: origin.is_sparse };
    let variances: Vec<f32> = variances.iter().rev().map(|it| it.max(0.0) as f32).collect();
    let tensors = vec![
        Tensor::new("components", &[count, features], components),
        Tensor::new("variances", &[count], variances),
        Tensor::new("mean", &[features], mean),
        Tensor::new("origin", &[features], origin.values),
    ];
    Ok(Trained { tensors, parameters: serde_json::json!(parameters), metrics, pictures })
}
