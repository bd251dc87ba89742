//! A trained PCA model: saving and loading, metrics, charts and projection. Rows are read relative
//! to an *origin* near their mean, for f32 accuracy.

use api_job::chart::{Figure, ModelChart};
use ops::vectorized;
use serde::{Deserialize, Serialize};
use tables::{OutputField, Preprocessor, Table};

use super::PrincipalComponents;
use crate::geometry::{
    JobTables, LinearMap, MAX_MATRIX_ELEMENTS, MAX_PLOTTED_ROWS, Origin, check_matrix_size,
    overflow_message, sample_rows, split_range, transpose,
};
use crate::metrics::accumulate_over_partitions;
use crate::{
    EncodedResponse, InferenceError, InferenceRequest, LaneExecutor, LearnError, Metrics, Model,
    SavedModel, Tensor, TrainedModel,
};

#[derive(Serialize, Deserialize)]
struct PcaConfig {
    preparation: Preprocessor,
    num_components: usize,
    is_sparse: bool,
}

/// Projects rows onto the principal components.
pub(super) struct PcaModel {
    preparation: Preprocessor,
    origin: Origin,
    /// The mean minus the origin.
    offset: Vec<f32>,
    /// One column per component.
    columns: Vec<f32>,
    /// The projection of the origin.
    bias: Vec<f32>,
}

impl PcaModel {
    fn new(preparation: Preprocessor, origin: Origin, mean: &[f32], components: &[f32]) -> Self {
        let mean_offset: Vec<f32> = mean.iter().zip(&origin.values).map(|(a, b)| a - b).collect();
        let bias = components.chunks(mean.len()).map(|row| -ops::dot(row, &mean_offset)).collect();
        Self {
            preparation,
            origin,
            offset: mean_offset,
            columns: transpose(components, mean.len()),
            bias,
        }
    }

    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let PcaConfig { preparation, num_components, is_sparse } = saved.parameters()?;
        let features = preparation.features();
        check_matrix_size("model.json: num_components", num_components, features)?;
        let origin = Origin::new(saved.tensor("origin", &[features])?, is_sparse);
        let components = saved.tensor("components", &[num_components, features])?;
        Ok(Self::new(preparation, origin, &saved.tensor("mean", &[features])?, &components))
    }

    fn projection_map(&self) -> LinearMap<'_> {
        LinearMap::new(&self.columns, self.bias.len(), &self.origin)
    }

    /// Returns the fraction of the rows' squared distance from the mean that the projection
    /// retains.
    fn explained_variance(
        &self,
        table: &Table,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<f64, LearnError> {
        let offset_squared_norm = self.offset.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
        let map = self.projection_map();
        let chunk_rows = self.origin.block_rows() as u64;
        let (retained, total) = accumulate_over_partitions(
            lanes,
            table.partition_rows(),
            chunk_rows,
            (0.0, 0.0),
            |rows, (retained, total)| {
                let block = self.origin.read(table, rows)?;
                let projected = map.apply(&block, &self.bias);
                vectorized!(
                    for (index, projected) in projected.chunks(self.bias.len()).enumerate() {
                        *retained += f64::from(ops::dot(projected, projected));
                        *total += f64::from(block.squared_distance_to(
                            index,
                            &self.offset,
                            offset_squared_norm,
                        ));
                    }
                );
                Ok(())
            },
        )?;

        if total.is_finite() {
            Ok(variance_ratio(retained, total))
        } else {
            Err(overflow_message().into())
        }
    }

    /// Plots a sample of rows along the two largest components.
    fn scatter_plot(&self, channel: &str, table: &Table) -> Result<ModelChart, LearnError> {
        let map = self.projection_map();
        let rows = sample_rows(table, MAX_PLOTTED_ROWS, 0);
        let mut points = Vec::new();
        for row_range in split_range(0..rows.len() as u64, self.origin.block_rows()) {
            let block =
                self.origin.read(table, &rows[row_range.start as usize..row_range.end as usize])?;
            // The largest components come last.
            let top_two =
                |row: &[f32]| [0, 1].map(|index| *row.iter().nth_back(index).unwrap_or(&0.0));
            points.extend(map.apply(&block, &self.bias).chunks(self.bias.len()).map(top_two));
        }

        Ok(ModelChart {
            title: format!("Rows of {channel} along the two largest components"),
            figure: Figure::Clusters { points, groups: vec![], names: vec![], centres: vec![] },
        })
    }
}

impl Model for PcaModel {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.preparation.layout(serde_json::json!({ "kind": "other" })))
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let block = self.origin.parse_request(&self.preparation, request)?;
        let rows = block.rows();
        let max_rows = MAX_MATRIX_ELEMENTS / self.bias.len();
        if rows > max_rows {
            return Err(format!("the request has {rows} rows, expected at most {max_rows}").into());
        }

        let projected = self.projection_map().apply(&block, &self.bias);
        request.build_response(
            "projections",
            &[("projection", OutputField::Vectors(&projected, self.bias.len()))],
        )
    }
}

/// Returns `part / total`, or 1 for constant data, which has no variance to lose.
fn variance_ratio(part: f64, total: f64) -> f64 {
    if total > 0.0 { (part / total).clamp(0.0, 1.0) } else { 1.0 }
}

/// Builds and evaluates the model.
pub(super) fn build_trained_model(
    PrincipalComponents { mean, components, variances, total_variance: total }: PrincipalComponents,
    origin: &Origin,
    tables: &JobTables,
    lanes: &mut LaneExecutor<'_>,
) -> Result<TrainedModel, LearnError> {
    let count = variances.len();
    let features = mean.len();

    // Put the largest component last, as SageMaker does. Make each one's largest weight positive,
    // as scikit-learn does.
    let mut components = components.rchunks(features).collect::<Vec<_>>().concat();
    for row in components.chunks_mut(features) {
        let largest_weight =
            row.iter().fold(0.0, |a: f32, &b| if b.abs() > a.abs() { b } else { a });
        row.iter_mut().for_each(|value| *value *= largest_weight.signum());
    }

    // Without `subtract_mean`, subtracting the origin would only add rounding errors.
    let origin = match mean.iter().all(|&value| value == 0.0) {
        true => Origin::zero(&tables.train),
        false => Origin::new(origin.values.clone(), origin.is_sparse),
    };
    let model = PcaModel::new(tables.train.preprocessor().clone(), origin, &mean, &components);

    let train_ratio = variance_ratio(variances.iter().sum(), total);
    let mut metrics = Metrics::from([("train:explained_variance".into(), train_ratio)]);
    if let Some(test) = &tables.test {
        metrics.insert("test:explained_variance".into(), model.explained_variance(test, lanes)?);
    }

    let bar = |(rank, &variance): (u32, &f64)| {
        (rank.to_string(), variance_ratio(variance, total.max(f64::MIN_POSITIVE)) as f32)
    };
    let variance_chart = ModelChart {
        title: "Variance of train explained by the largest components".into(),
        figure: Figure::Bars { bars: (1..=50).zip(&variances).map(bar).collect() },
    };
    let (plot_channel, plot_table) = tables.table_to_plot();
    let charts = vec![variance_chart, model.scatter_plot(plot_channel, plot_table)?];

    let PcaModel { preparation, origin, .. } = model;
    let parameters = PcaConfig { preparation, num_components: count, is_sparse: origin.is_sparse };
    let variances: Vec<f32> = variances.iter().rev().map(|it| it.max(0.0) as f32).collect();
    let tensors = vec![
        Tensor::new("components", &[count, features], components),
        Tensor::new("variances", &[count], variances),
        Tensor::new("mean", &[features], mean),
        Tensor::new("origin", &[features], origin.values),
    ];
    Ok(TrainedModel { tensors, parameters: serde_json::json!(parameters), metrics, charts })
}
