//! A trained K-Means model: saving and loading, metrics, the cluster chart, and prediction.

use api_job::chart::{Figure, ModelChart};
use serde::{Deserialize, Serialize};
use tables::{OutputField, Preprocessor, Table};

use super::centres::Centres;
use crate::geometry::{
    JobTables, MAX_PLOTTED_ROWS, Origin, check_matrix_size, overflow_message, sample_rows,
    split_range,
};
use crate::metrics::accumulate_over_partitions;
use crate::plane::PlaneProjection;
use crate::{
    EncodedResponse, InferenceError, InferenceRequest, LaneExecutor, LearnError, Metrics, Model,
    SavedModel, Tensor, TrainedModel,
};

const MAX_PLOTTED_CENTRES: usize = 1000;

#[derive(Serialize, Deserialize)]
struct KMeansConfig {
    preparation: Preprocessor,
    k: usize,
    is_sparse: bool,
}

/// Assigns rows to their nearest cluster.
pub(super) struct KMeansModel {
    preparation: Preprocessor,
    /// A point near the data's mean. It is subtracted from rows and centres to preserve precision.
    origin: Origin,
    centres: Centres,
}

impl KMeansModel {
    fn new(preparation: Preprocessor, origin: Origin, centres: &[f32]) -> Self {
        let centres = centres.iter().zip(origin.values.iter().cycle()).map(|(a, b)| a - b);
        Self { centres: Centres::new(centres.collect(), origin.values.len()), preparation, origin }
    }

    pub fn load(saved: &SavedModel<'_>) -> Result<Self, LearnError> {
        let KMeansConfig { preparation, k, is_sparse } = saved.parameters()?;
        let features = preparation.features();
        check_matrix_size("model.json: k", k, features)?;
        let origin = Origin::new(saved.tensor("origin", &[features])?, is_sparse);
        Ok(Self::new(preparation, origin, &saved.tensor("centres", &[k, features])?))
    }

    /// Returns the sum of squared distances from the rows to their nearest centres.
    fn loss(&self, table: &Table, lanes: &mut LaneExecutor<'_>) -> Result<f64, LearnError> {
        let search = self.centres.search(&self.origin);
        let sum = accumulate_over_partitions(
            lanes,
            table.partition_rows(),
            self.origin.block_rows() as u64,
            0.0,
            |rows, sum| {
                let nearest = search.nearest(&self.origin.read(table, rows)?);
                *sum += nearest.iter().map(|assignment| f64::from(assignment.1)).sum::<f64>();
                Ok(())
            },
        )?;
        if sum.is_finite() { Ok(sum) } else { Err(overflow_message().into()) }
    }

    fn plot_clusters(&self, channel: &str, table: &Table) -> Result<ModelChart, LearnError> {
        let features = table.features();
        let sampled_rows = sample_rows(table, ((1 << 24) / features).clamp(1, MAX_PLOTTED_ROWS), 0);
        let block = self.origin.read(table, &sampled_rows[..])?;
        let mut rows = vec![0.0; sampled_rows.len() * features];
        rows.chunks_mut(features).enumerate().for_each(|(index, row)| block.add_row(index, row));

        let mut centres = self.centres.rows.clone();
        centres.truncate(MAX_PLOTTED_CENTRES * features);
        // Add the origin back, because two-feature data is plotted in its own coordinates.
        for values in [&mut rows, &mut centres] {
            values.iter_mut().zip(self.origin.values.iter().cycle()).for_each(|(a, b)| *a += b);
        }

        let nearest = self.centres.search(&self.origin).nearest(&block);
        let plane = PlaneProjection::fit(&rows, features);
        let figure = Figure::Clusters {
            points: plane.project(&rows),
            groups: nearest.iter().map(|assignment| assignment.0 as u32).collect(),
            names: Vec::new(),
            centres: plane.project(&centres),
        };
        Ok(ModelChart { title: format!("Clusters of {channel}"), figure })
    }
}

impl Model for KMeansModel {
    fn layout(&self) -> Option<serde_json::Value> {
        let response_fields = serde_json::json!({
            "kind": "other", "class": "closest_cluster", "score": "distance_to_cluster",
        });
        Some(self.preparation.layout(response_fields))
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let block = self.origin.parse_request(&self.preparation, request)?;
        // Search in chunks, because a search allocates a score for every row and centre.
        let search = self.centres.search(&self.origin);
        let nearest =
            split_range(0..block.rows() as u64, self.origin.block_rows()).flat_map(|rows| {
                search.nearest(&block.slice_rows(rows.start as usize..rows.end as usize))
            });
        let (clusters, distances): (Vec<f32>, Vec<f32>) = nearest
            .map(|(centre, squared_distance)| (centre as f32, squared_distance.sqrt()))
            .unzip();

        let fields = [
            ("closest_cluster", OutputField::Numbers(&clusters)),
            ("distance_to_cluster", OutputField::Numbers(&distances)),
        ];
        request.build_response("predictions", &fields)
    }
}

/// Builds and evaluates the model. `centres` are relative to `origin`.
pub(super) fn build_trained_model(
    centres: &[f32],
    origin: &Origin,
    tables: &JobTables,
    lanes: &mut LaneExecutor<'_>,
) -> Result<TrainedModel, LearnError> {
    let features = origin.values.len();
    let k = centres.len() / origin.values.len();
    let centres = centres.iter().zip(origin.values.iter().cycle()).map(|(a, b)| a + b);
    let centres: Vec<f32> = centres.collect();
    let origin = Origin::new(origin.values.clone(), origin.is_sparse);
    let model = KMeansModel::new(tables.train.preprocessor().clone(), origin, &centres);

    let mut metrics = Metrics::new();
    for (channel, table) in tables.by_channel() {
        let sum = model.loss(table, lanes)?;
        metrics.insert(format!("{channel}:ssd"), sum);
        metrics.insert(format!("{channel}:msd"), sum / table.rows() as f64);
    }
    let (plot_channel, plot_table) = tables.table_to_plot();
    let charts = vec![model.plot_clusters(plot_channel, plot_table)?];

    let KMeansModel { preparation, origin, .. } = model;
    let parameters =
        serde_json::json!(KMeansConfig { preparation, k, is_sparse: origin.is_sparse });
    let tensors = vec![
        Tensor::new("centres", &[k, features], centres),
        Tensor::new("origin", &[features], origin.values),
    ];
    Ok(TrainedModel { tensors, parameters, metrics, charts })
}
