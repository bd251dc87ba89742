//! The interface for summing a step's gradients across ranks, either whole or sharded.

use std::time::Duration;

use algorithms::ParamTable;
use collective::CollectiveError;

use super::buckets::GradientBuckets;
use super::data::{CompletedLanes, LanePlan};
use super::groups::DataGroups;
use super::mesh::Mesh;
use super::pieces::FlatSegments;
use super::scatter::ShardedGradients;

/// Sums one step's gradients across a data-parallel group.
pub trait GradientReducer {
    /// Takes a block's index and its gradients from some lanes (fixed groups of microbatches).
    /// Starts the reduction if possible.
    ///
    /// # Errors
    /// If communication with a peer fails.
    fn push(
        &mut self,
        block: usize,
        gradient: FlatSegments,
        completed: CompletedLanes,
        lanes: &LanePlan,
        groups: DataGroups<'_>,
    ) -> Result<(), CollectiveError>;

    /// Waits for the sums. Returns them with the total exchange time.
    ///
    /// # Errors
    /// If communication with a peer fails.
    fn collect(
        &mut self,
        groups: DataGroups<'_>,
    ) -> Result<(FlatSegments, Duration), CollectiveError>;
}

/// Creates the reducer for a rank's blocks.
pub fn create_gradient_reducer(
    table: &ParamTable,
    lanes: &LanePlan,
    mesh: &Mesh,
    rank: u32,
) -> Box<dyn GradientReducer> {
    if mesh.scatters_gradients() {
        return Box::new(ShardedGradients::new(table, *lanes.tree(), mesh, rank));
    }

    let (_, stage) = mesh.data_rank_and_stage(rank);
    Box::new(GradientBuckets::new(table, &mesh.chunks_of(stage), lanes, mesh.gradient_precision))
}
