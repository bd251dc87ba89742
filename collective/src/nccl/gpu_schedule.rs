//! The schedules of ordered sums, with the tables that the kernels read from GPU memory.

use std::collections::HashMap;
use std::sync::Arc;

use cuda::{Buffer, Gpu};

use crate::sums::lane_tree::Subtree;
use crate::sums::scatter::{ScatterSchedule, Stage};

/// The elements of a partial sum that are reduced at a time. On 256 ranks, messages between hosts
/// still have 512 KiB. The scratch memory is two to three times this for each subtree of a rank.
pub const DEFAULT_PIECE_LEN: usize = 1 << 25;

/// A rank's schedules, keyed by the number of lanes and the subtrees of each rank.
pub(super) type ScheduleCache = HashMap<(u32, Vec<Vec<Subtree>>), Arc<GpuSchedule>>;

/// A schedule, with the tables that its kernels read.
pub(super) struct GpuSchedule {
    pub schedule: ScatterSchedule,
    pub shard_order: Buffer<u32>,
    /// The additions of each sum of each stage.
    pub additions: Vec<Vec<Buffer<u32>>>,
}

impl GpuSchedule {
    pub(super) fn upload(schedule: ScatterSchedule, gpu: Gpu) -> Self {
        let shards: Vec<u32> = schedule.shard_order.iter().map(|shard| *shard as u32).collect();
        let upload_stage = |stage: &Stage| -> Vec<Buffer<u32>> {
            stage.sums.iter().map(|sum| upload_additions(gpu, &sum.additions)).collect()
        };
        let additions = schedule.stages.iter().map(upload_stage).collect();
        Self { schedule, shard_order: gpu.upload(&shards), additions }
    }
}

/// Uploads the additions of a sum in the form that the summation kernel reads.
pub(super) fn upload_additions(gpu: Gpu, additions: &[(usize, usize)]) -> Buffer<u32> {
    let rows = additions.iter().flat_map(|&(left, right)| [left as u32, right as u32]);
    gpu.upload(&rows.collect::<Vec<_>>())
}
