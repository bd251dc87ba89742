//! Divides a rank's lanes into *sweeps*, which pass through the model block by block, and each
//! sweep into *stacks*, which share one tensor. `planner::PassSizes` chooses their sizes.

use std::sync::LazyLock;

use algorithms::{Model, ParamTable};
use collective::{LaneTree, Protocol, Subtree};
use planner::{PassMemory, PassPlan, PassSizes};

use super::step::peak_memory_bytes;
use crate::parallel::{AssignedLane, LanePlan, Mesh};
use crate::recovery::rank_state::RankState;

/// The rank's memory before its first step. After a recovery, its peak would include earlier sweeps.
static BYTES_BEFORE_TRAINING: LazyLock<u64> = LazyLock::new(peak_memory_bytes);

/// Chooses how this rank runs its microbatches.
pub(super) fn plan_passes(rank_state: &RankState, mesh: &Mesh, lanes: &LanePlan) -> PassPlan {
    let RankState { spec, table, device, .. } = rank_state;
    let Some(problem) = rank_state.training.network() else { return PassPlan::SEPARATE };
    // A pipeline needs its microbatches to be in different blocks. The leader also chooses the flat
    // protocol after a GPU has run out of memory.
    if mesh.stages > 1 || mesh.protocol == Protocol::Flat {
        return PassPlan::SEPARATE;
    }
    // The ranks of a tensor group must all run the same passes, whatever their release and memory.
    if mesh.tensor_size > 1 {
        return PassPlan::from_rounds(mesh.rounds);
    }

    let memory = match (device.gpu(), spec.resources.memory) {
        (Some(_), _) => PassMemory::Gpu,
        (None, None) => PassMemory::Unlimited,
        (None, Some(limit)) => {
            PassMemory::Limited { limit_bytes: limit.0, used_bytes: *BYTES_BEFORE_TRAINING }
        }
    };

    match problem.transformer_sizes(spec) {
        Some(sizes) => mesh.sharded_step(spec, sizes).passes(memory),
        None if mesh.keeps_whole_gradients() => {
            sizes_from_blocks(rank_state, &problem.model, table, lanes.assigned_lanes().len())
                .plan(memory)
        }
        None => PassPlan::SEPARATE,
    }
}

/// Measures a model whose blocks state what they save.
fn sizes_from_blocks(
    rank_state: &RankState,
    model: &Model,
    table: &ParamTable,
    lanes: usize,
) -> PassSizes {
    let batch = &rank_state.spec.batch;
    let samples = f64::from(batch.microbatch_size());
    let saved_values = || model.blocks.iter().map(|block| block.saved_values);
    let block_lens = (0..table.blocks.len()).map(|block| table.block_range(block).len());

    PassSizes {
        lanes,
        microbatches_per_lane: batch.microbatches_per_lane() as usize,
        gradient: table.len as f64,
        block_gradient: block_lens.max().unwrap_or(0) as f64,
        saved: samples * saved_values().sum::<usize>() as f64,
        // A block's temporary tensors are about as large as those that it saves.
        workspace: samples * saved_values().max().unwrap_or(0) as f64,
    }
}

/// Returns the number of lanes in each stack of each sweep, for the lanes of a rank.
pub(super) fn split_lanes(
    lanes: &[AssignedLane],
    tree: &LaneTree,
    lanes_per_sweep: usize,
    lanes_per_stack: usize,
) -> Vec<Vec<usize>> {
    let mut sweeps = Vec::new();
    for round in lanes.split_inclusive(|lane| lane.ends_round) {
        // A round that fits is one sweep. Otherwise the sweeps are aligned with the tree.
        let sweep_of = |lane: &AssignedLane| lane.lane as usize / lanes_per_sweep;
        let is_one_sweep = round.len() <= lanes_per_sweep;
        for sweep in round.chunk_by(|a, b| is_one_sweep || sweep_of(a) == sweep_of(b)) {
            sweeps.push(split_sweep(sweep, tree, lanes_per_stack));
        }
    }
    sweeps
}

fn split_sweep(sweep: &[AssignedLane], tree: &LaneTree, lanes_per_stack: usize) -> Vec<usize> {
    let contributing_count = sweep.iter().filter(|lane| lane.contributes).count();
    let first_lane = sweep[0].lane;

    let mut stack_lens = Vec::new();
    for subtree in tree.owned_subtrees(first_lane..first_lane + contributing_count as u32) {
        split_subtree(subtree, lanes_per_stack, &mut stack_lens);
    }
    // A lane that does not contribute comes last, and is not next to the others in the tree.
    stack_lens.resize(stack_lens.len() + sweep.len() - contributing_count, 1);
    stack_lens
}

/// Splits a subtree into those that a stack sums in the order of the tree: the complete ones.
fn split_subtree(subtree: Subtree, lanes_per_stack: usize, stack_lens: &mut Vec<usize>) {
    let len = subtree.len as usize;
    match subtree.children() {
        Some((left, right)) if len > lanes_per_stack || !len.is_power_of_two() => {
            split_subtree(left, lanes_per_stack, stack_lens);
            split_subtree(right, lanes_per_stack, stack_lens);
        }
        _ => stack_lens.push(len),
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use api::job::BatchConfig;
    use planner::LaneRounds;

    use super::*;

    fn split(lanes: u32, mesh: &Mesh, rank: u32, sweep: usize, stack: usize) -> Vec<Vec<usize>> {
        let lanes = NonZeroU32::new(lanes).expect("not 0");
        let batch = BatchConfig { global: lanes, lanes, ..Default::default() };
        let plan = LanePlan::new(&batch, mesh, rank);
        split_lanes(plan.assigned_lanes(), plan.tree(), sweep, stack)
    }

    #[test]
    fn stacks_are_complete_subtrees() {
        let one_rank = Mesh::data_parallel(1, 0);
        assert_eq!(split(8, &one_rank, 0, 8, 8), [[8]]);
        assert_eq!(split(8, &one_rank, 0, 4, 2), [[2, 2], [2, 2]]);
        assert_eq!(split(7, &one_rank, 0, 7, 4), [[4, 2, 1]]);

        // The second of three ranks has the lanes 3, 4 and 5.
        let three_ranks = Mesh::data_parallel(3, 0);
        assert_eq!(split(8, &three_ranks, 1, 3, 2), [[1, 2]]);
        assert_eq!(split(8, &three_ranks, 1, 2, 2), [[1], [2]]);
    }

    #[test]
    fn a_repeated_lane_is_not_stacked() {
        let mut mesh = Mesh::data_parallel(3, 3);
        mesh.rounds = LaneRounds { lanes_per_round: 3, is_blockwise: true };
        assert_eq!(split(8, &mesh, 2, 3, 2), [[2, 1]]);
    }
}
