//! Runs the hierarchical reduce-scatter of `sums/scatter.rs` on GPUs. An ordered all-reduce across
//! hosts is this reduce-scatter, followed by NCCL's all-gather.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

use cuda::{Buffer, Grid};

use crate::call::Operation;
use crate::error::CollectiveResult;
use crate::nccl::comm::NcclCall;
use crate::nccl::gpu_schedule::GpuSchedule;
use crate::nccl::group::{NcclGroup, PendingExchange, describe_sum, sum_output_buffer};
use crate::nccl::kernels::PACK_SOURCE;
use crate::queue::lock;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::sums::scatter::{ScatterSchedule, check_partial_lens};
use crate::sums::traffic::{ALIGNMENT, padded_shard_len};

/// The memory of one reduce-scatter, which must stay allocated until it has run.
struct Scatter {
    plan: Arc<GpuSchedule>,
    partials: Vec<Buffer>,
    scratch: Arc<Buffer>,
    shard_len: usize,
    /// Receives this rank's shards, one after another.
    output: Buffer,
}

impl NcclGroup {
    /// Replaces [`super::DEFAULT_PIECE_LEN`], which does not affect results.
    /// All ranks must use one length.
    #[must_use]
    pub fn with_piece_len(mut self, piece_len: NonZeroUsize) -> Self {
        self.piece_len = piece_len.get();
        self
    }

    /// Sums and scatters lanes as [`crate::scatter_lanes`] does. The result is one buffer, which
    /// holds this rank's shards one after another.
    pub fn scatter_lanes(
        &self,
        tree: &LaneTree,
        subtrees_by_rank: &[Vec<Subtree>],
        partials: Vec<Buffer>,
        shard_len: usize,
    ) -> CollectiveResult<PendingExchange> {
        let plan = self.cached_schedule(tree, subtrees_by_rank)?;
        let len = shard_len * self.world_size as usize;
        let partial_lens: Vec<usize> = partials.iter().map(Buffer::len).collect();
        check_partial_lens(&partial_lens, subtrees_by_rank[self.rank as usize].len(), len)?;

        let result_count = plan.schedule.result_slots().len();
        let output: Buffer = self.exchanges.gpu().alloc_uninit(result_count * shard_len);
        let scratch = self.exchanges.scratch(self.scratch_len(&plan, shard_len));
        let scatter = Scatter { plan, partials, scratch, shard_len, output: output.clone() };

        let log_entry = describe_sum(Operation::ReduceScatter, len);
        self.enqueue_after_compute(log_entry, vec![output], scatter, |scatter| {
            self.launch_scatter(scatter)
        })
    }

    /// Implements [`NcclGroup::reduce_lanes`], which has checked the arguments, for several hosts.
    pub(super) fn reduce_lanes_across_hosts(
        &self,
        tree: &LaneTree,
        subtrees_by_rank: &[Vec<Subtree>],
        partials: Vec<Buffer>,
    ) -> CollectiveResult<PendingExchange> {
        let plan = self.cached_schedule(tree, subtrees_by_rank)?;
        let len = partials[0].len();
        let shard_len = padded_shard_len(len, self.world_size as usize);
        let padded_len = shard_len * self.world_size as usize;
        let total = sum_output_buffer(&partials[0]);

        // The result has no room for padding, so padded shards are gathered in scratch memory.
        let is_padded = padded_len > len;
        let slots_end = self.scratch_len(&plan, shard_len);
        let scratch_end = if is_padded { slots_end + padded_len } else { slots_end };
        let scratch = self.exchanges.scratch(scratch_end);
        let gathered = if is_padded { scratch.view(slots_end..scratch_end) } else { total.clone() };

        let shard_start = self.rank as usize * shard_len;
        let output = gathered.view(shard_start..shard_start + shard_len);
        let scatter = Scatter { plan, partials, scratch, shard_len, output };

        let log_entry = describe_sum(Operation::ReduceLanes, len).with_detail(tree.lanes());
        self.enqueue_after_compute(log_entry, vec![total.clone()], scatter, |scatter| {
            self.launch_scatter(scatter)?;
            self.launch(&[NcclCall::AllGather(scatter.output.clone(), gathered.clone())])?;
            if is_padded {
                self.exchanges.gpu().communication_stream().copy(&gathered.view(0..len), &total);
            }
            Ok(())
        })
    }

    fn cached_schedule(
        &self,
        tree: &LaneTree,
        subtrees_by_rank: &[Vec<Subtree>],
    ) -> CollectiveResult<Arc<GpuSchedule>> {
        let key = (tree.lanes(), subtrees_by_rank.to_vec());
        let mut cache = lock(&self.schedules);
        if let Some(plan) = cache.get(&key) {
            return Ok(Arc::clone(plan));
        }

        let schedule =
            ScatterSchedule::new(tree, subtrees_by_rank, &self.host_ids, self.rank as usize)?;
        let plan = Arc::new(GpuSchedule::upload(schedule, self.exchanges.gpu()));
        cache.insert(key, Arc::clone(&plan));
        Ok(plan)
    }

    fn max_slot_len(&self) -> usize {
        self.piece_len.div_ceil(self.world_size as usize).next_multiple_of(ALIGNMENT)
    }

    fn scratch_len(&self, plan: &GpuSchedule, shard_len: usize) -> usize {
        plan.schedule.slot_count * self.max_slot_len().min(shard_len)
    }

    fn launch_scatter(&self, scatter: &Scatter) -> CollectiveResult<()> {
        for start in (0..scatter.shard_len).step_by(self.max_slot_len()) {
            let slot_len = self.max_slot_len().min(scatter.shard_len - start);
            self.launch_piece(scatter, start, slot_len)?;
        }
        Ok(())
    }

    /// Reduces `slot_len` elements of every shard, from its element `start`.
    fn launch_piece(
        &self,
        scatter: &Scatter,
        start: usize,
        slot_len: usize,
    ) -> CollectiveResult<()> {
        let Scatter { plan, partials, scratch, shard_len, output } = scatter;
        let stream = self.exchanges.gpu().communication_stream();
        let world_size = self.world_size as usize;
        let view =
            |slots: &Range<usize>| scratch.view(slots.start * slot_len..slots.end * slot_len);

        for (index, partial) in partials.iter().enumerate() {
            let packed = view(&(index * world_size..(index + 1) * world_size));
            stream.launch(
                &PACK_SOURCE,
                "pack_shards",
                Grid::elementwise(packed.len()),
                &[
                    partial,
                    &partial.len(),
                    &plan.shard_order,
                    shard_len,
                    &start,
                    &slot_len,
                    &packed,
                    &packed.len(),
                ],
            );
        }

        for (stage, additions_by_sum) in plan.schedule.stages.iter().zip(&plan.additions) {
            let mut calls = Vec::new();
            for send in &stage.sends {
                calls.push(NcclCall::Send(view(&send.slots), send.peer as u32));
            }
            for receive in &stage.receives {
                calls.push(NcclCall::Receive(view(&receive.slots), receive.peer as u32));
            }
            self.launch(&calls)?;

            for (sum, additions) in stage.sums.iter().zip(additions_by_sum) {
                self.launch_row_sum(&view(&sum.first_row), additions);
            }
        }

        for (index, slot) in plan.schedule.result_slots().into_iter().enumerate() {
            let offset = index * shard_len + start;
            stream.copy(&view(&(slot..slot + 1)), &output.view(offset..offset + slot_len));
        }
        Ok(())
    }

    /// Adds the rows that follow `first_row` in memory to it.
    fn launch_row_sum(&self, first_row: &Buffer, additions: &Buffer<u32>) {
        if additions.is_empty() {
            return;
        }

        let row_len = first_row.len();
        let addition_count = additions.len() / 2;
        let (source, kernel) = self.sum_kernel();
        self.exchanges.gpu().communication_stream().launch(
            source,
            kernel,
            Grid::elementwise(row_len),
            &[
                first_row,
                &row_len,
                &row_len,
                additions,
                &addition_count,
                first_row,
                &row_len,
                first_row,
            ],
        );
    }
}
