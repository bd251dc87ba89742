//! Deterministic GPU sums. The global batch is split into fixed slices (*lanes*), which are added
//! in a fixed binary tree.
//!
//! On one host, a sum takes three launches. Each rank receives its shard of every partial sum, a
//! kernel adds them, and the ranks all-gather the results. This moves as many bytes as a ring
//! all-reduce. For several hosts, see `scatter.rs`.
//!
//! The shards are equal in size, and every rank sums the leftover elements itself. A short buffer
//! is not sharded at all.

use std::ops::Range;

use cuda::{Buffer, Grid, Source};

use crate::call::Operation;
use crate::checks::invalid_call;
use crate::error::CollectiveResult;
use crate::nccl::comm::NcclCall;
use crate::nccl::gpu_schedule::upload_additions;
use crate::nccl::group::{NcclGroup, PendingExchange, describe_sum, sum_output_buffer};
use crate::nccl::kernels::{BF16_SOURCE, SOURCE};
use crate::queue::lock;
use crate::sums::combine::ReductionPlan;
use crate::sums::format::SumFormat;
use crate::sums::lane_tree::LaneTree;
use crate::sums::traffic::{ALIGNMENT, single_host_shard_len, spans_hosts};

impl NcclGroup {
    /// Sets how [`Self::reduce_lanes`] and [`Self::scatter_lanes`] read their buffers.
    #[must_use]
    pub fn with_sum_format(mut self, sum_format: SumFormat) -> Self {
        self.sum_format = sum_format;
        self
    }

    /// Returns the source and the name of the kernel that adds rows.
    pub(super) fn sum_kernel(&self) -> (&'static Source, &'static str) {
        match self.sum_format {
            SumFormat::F32 => (&SOURCE, "ordered_sum"),
            SumFormat::Bf16Pairs => (&BF16_SOURCE, "ordered_sum_bf16"),
        }
    }

    /// Adds up the buffers of all ranks as [`crate::Communicator::all_reduce`] does.
    pub fn sum(&self, input: Buffer) -> CollectiveResult<PendingExchange> {
        self.reduce_lanes(&LaneTree::new(self.world_size), vec![input])
    }

    /// Adds up all lanes as [`crate::Communicator::reduce_lanes`] does. `partials` are the sums of this rank's subtrees.
    pub fn reduce_lanes(
        &self,
        tree: &LaneTree,
        partials: Vec<Buffer>,
    ) -> CollectiveResult<PendingExchange> {
        let gpu = self.exchanges.gpu();
        let rank = self.rank as usize;
        let world_size = self.world_size as usize;
        let subtrees_by_rank = tree.subtrees_by_rank(self.world_size);
        let partial_lens: Vec<usize> = partials.iter().map(Buffer::len).collect();

        if self.world_size > tree.lanes() {
            let message = format!(
                "{world_size} ranks share {} lanes: expected a lane per rank",
                tree.lanes()
            );
            return invalid_call("reduce_lanes", message);
        }
        if partial_lens.len() != subtrees_by_rank[rank].len()
            || partial_lens.iter().any(|len| *len != partial_lens[0])
        {
            let expected_count = subtrees_by_rank[rank].len();
            let message = format!(
                "partial sums of {partial_lens:?} elements, expected {expected_count} of equal length"
            );
            return invalid_call("reduce_lanes", message);
        }

        if spans_hosts(&self.host_ids) {
            return self.reduce_lanes_across_hosts(tree, &subtrees_by_rank, partials);
        }

        let len = partial_lens[0];
        let all_subtrees = subtrees_by_rank.concat();
        let output = sum_output_buffer(&partials[0]);
        let additions = (lock(&self.addition_plans).entry(tree.lanes()))
            .or_insert_with(|| {
                let plan = ReductionPlan::new(tree.root(), &all_subtrees)
                    .expect("the ranks own all lanes");
                upload_additions(gpu, &plan.additions())
            })
            .clone();

        let shard_len = single_host_shard_len(len, world_size);
        let shard_range = |rank: usize| rank * shard_len..(rank + 1) * shard_len;
        let remainder = shard_len * world_size..len;
        // Each scratch row holds this rank's part of one partial sum, followed by the remainder.
        let row_len = shard_len + remainder.len();
        let stride = row_len.next_multiple_of(ALIGNMENT);
        let scratch = self.exchanges.scratch(all_subtrees.len() * stride);

        let mut calls = Vec::new();
        let mut row_offsets = (0..).map(|row| row * stride);
        for (peer, subtrees) in (0..self.world_size).zip(&subtrees_by_rank) {
            for partial in &partials {
                let send = |range: Range<usize>| NcclCall::Send(partial.view(range), peer);
                calls.extend([shard_range(peer as usize), remainder.clone()].map(send));
            }
            for row_offset in row_offsets.by_ref().take(subtrees.len()) {
                let receive = |range: Range<usize>| NcclCall::Receive(scratch.view(range), peer);
                calls.extend(
                    [
                        row_offset..row_offset + shard_len,
                        row_offset + shard_len..row_offset + row_len,
                    ]
                    .map(receive),
                );
            }
        }

        let resources = (calls, scratch, additions);
        let log_entry = describe_sum(Operation::ReduceLanes, len).with_detail(tree.lanes());
        self.enqueue_after_compute(
            log_entry,
            vec![output.clone()],
            resources,
            |(calls, scratch, additions)| {
                self.launch(calls)?;
                let local_shard = output.view(shard_range(rank));
                let addition_count = additions.len() / 2;
                let (source, kernel) = self.sum_kernel();
                gpu.communication_stream().launch(
                    source,
                    kernel,
                    Grid::elementwise(row_len),
                    &[
                        &**scratch,
                        &stride,
                        &row_len,
                        additions,
                        &addition_count,
                        &local_shard,
                        &shard_len,
                        &output.view(remainder.clone()),
                    ],
                );
                self.launch(&[NcclCall::AllGather(local_shard, output.view(0..remainder.start))])
            },
        )
    }
}
