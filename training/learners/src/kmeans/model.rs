//! A trained K-Means: its files, its metrics and picture, and its answers.

use api_job::picture::{Figure, Picture};
use serde::{Deserialize, Serialize};
use tables::{Field, Preparation, Table};

use super::centres::Centres;
use crate::geometry::{Origin, Tables, check_size, pieces, sample, too_large};
use crate::measures::measure;
use crate::plane::Plane;
use crate::{Answer, Lanes, LearnError, Metrics, Model, Refusal, Request, Saved, Tensor, Trained};

/// Most centres in the picture.
const CENTRES_SHOWN: usize = 1000;

#[derive(Serialize, Deserialize)]
struct Parameters {
    preparation: Preparation,
    k: usize,
    is_sparse: bool,
}

/// Tells the cluster of rows.
pub(super) struct Clusters {
    preparation: Preparation,
    origin: Origin,
    centres: Centres,
}

impl Clusters {
    fn new(preparation: Preparation, origin: Origin, centres: &[f32]) -> Self {
        let centres = centres.iter().zip(origin.values.iter().cycle()).map(|(a, b)| a - b);
        Self { centres: Centres::new(centres.collect(), origin.values.len()), preparation, origin }
    }

    pub fn load(saved: &Saved<'_>) -> Result<Self, LearnError> {
        let Parameters { preparation, k, is_sparse } = saved.parameters()?;
        let features = preparation.features();
        check_size("model.json: k", k, features)?;
        let origin = Origin::new(saved.tensor("origin", &[features])?, is_sparse);
        Ok(Self::new(preparation, origin, &saved.tensor("centres", &[k, features])?))
    }

    /// The sum of the squared distances of rows from their centres.
    fn loss(&self, table: &Table, lanes: &mut Lanes<'_>) -> Result<f64, LearnError> {
        let search = self.centres.search(&self.origin);
        let sum =
            measure(lanes, (table.rows(), self.origin.block_rows() as u64), 0.0, |rows, sum| {
                let nearest = search.nearest(&self.origin.read(table, rows)?);
                *sum += nearest.iter().map(|found| f64::from(found.1)).sum::<f64>();
                Ok(())
            })?;
        if sum.is_finite() { Ok(sum) } else { Err(too_large().into()) }
    }

    fn picture(&self, (channel, table): (&str, &Table)) -> Result<Picture, LearnError> {
        let features = table.features();
        let picked = sample(table, ((1 << 24) / features).clamp(1, 1000), 0);
        let block = self.origin.read(table, &picked[..])?;
        let mut rows = vec![0.0; picked.len() * features];
        rows.chunks_mut(features).enumerate().for_each(|(at, row)| block.add_row(at, row));
        let mut centres = self.centres.rows.clone();
        centres.truncate(CENTRES_SHOWN * features);
        // A plane keeps the coordinates of rows with two features, so they must be the true ones.
        for values in [&mut rows, &mut centres] {
            values.iter_mut().zip(self.origin.values.iter().cycle()).for_each(|(a, b)| *a += b);
        }
        let nearest = self.centres.search(&self.origin).nearest(&block);
        let plane = Plane::fit(&rows, features);
        let figure = Figure::Clusters {
            points: plane.places(&rows),
            groups: nearest.iter().map(|found| found.0 as u32).collect(),
            names: Vec::new(),
            centres: plane.places(&centres),
        };
        Ok(Picture { title: format!("Clusters of {channel}"), figure })
    }
}

impl Model for Clusters {
    fn layout(&self) -> Option<serde_json::Value> {
        let answers = serde_json::json!({
            "kind": "other", "class": "closest_cluster", "score": "distance_to_cluster",
        });
        Some(self.preparation.layout(answers))
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let block = self.origin.parse(&self.preparation, request)?;
        // In parts, because a search holds a score for each row and centre.
        let search = self.centres.search(&self.origin);
        let nearest = pieces(0..block.rows() as u64, self.origin.block_rows())
            .flat_map(|rows| search.nearest(&block.part(rows.start as usize..rows.end as usize)));
        let (clusters, distances): (Vec<f32>, Vec<f32>) =
            nearest.map(|(centre, square)| (centre as f32, square.sqrt())).unzip();
        let fields = [
            ("closest_cluster", Field::Numbers(&clusters)),
            ("distance_to_cluster", Field::Numbers(&distances)),
        ];
        request.answer("predictions", &fields)
    }
}

/// Makes the model from centres relative to the origin, and measures it.
pub(super) fn conclude(
    centres: &[f32],
    origin: &Origin,
    tables: &Tables,
    lanes: &mut Lanes<'_>,
) -> Result<Trained, LearnError> {
    let (features, k) = (origin.values.len(), centres.len() / origin.values.len());
    let centres = centres.iter().zip(origin.values.iter().cycle()).map(|(a, b)| a + b);
    let centres: Vec<f32> = centres.collect();
    let origin = Origin::new(origin.values.clone(), origin.is_sparse);
    let model = Clusters::new(tables.train.preparation().clone(), origin, &centres);
    let mut metrics = Metrics::new();
    for (channel, table) in tables.all() {
        let sum = model.loss(table, lanes)?;
        metrics.insert(format!("{channel}:ssd"), sum);
        metrics.insert(format!("{channel}:msd"), sum / table.rows() as f64);
    }
    let pictures = vec![model.picture(tables.shown())?];
    let Clusters { preparation, origin, .. } = model;
    let parameters = serde_json::json!(Parameters { preparation, k, is_sparse: origin.is_sparse });
    let tensors = vec![
        Tensor::new("centres", &[k, features], centres),
        Tensor::new("origin", &[features], origin.values),
    ];
    Ok(Trained { tensors, parameters, metrics, pictures })
}
