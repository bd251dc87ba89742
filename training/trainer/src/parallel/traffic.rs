//! Counts the bytes that a job's GPUs send in one training step, without running it.
//!
//! The count uses the trainer's own mesh, shards and lanes, so it includes their padding. It
//! assumes samples of full length. Losses and norms travel between the CPUs, and are left out.

use algorithms::{ParamEntry, ParamTable, TransformerSizes, gpu_targets_per_chunk};
use api::JobSpec;
use api::job::{Determinism, GradientPrecision};
use collective::traffic::{self, Traffic};
use collective::{LaneTree, Protocol};

use super::buckets::GradientBuckets;
use super::data::LanePlan;
use super::gather::{GatherLayout, is_matmul_weight, owner_blocks};
use super::mesh::{Mesh, shard_edges};
use super::pieces::padded_shard_len;

/// The values that each tensor-parallel rank contributes to the loss of one target.
const LOSS_STATS_PER_TARGET: usize = 4;

/// Returns the bytes that all ranks of a resolved job send in one step. Returns `None` if the model
/// is not a transformer, or cannot run on the job's mesh.
pub fn step_traffic(spec: &JobSpec, ranks_per_host: u32) -> Option<Traffic> {
    spec.validate().ok()?;
    let sizes = planner::Workload::from_spec(spec).ok()?.sizes;
    let tensor_size = spec.parallel.tensor.get() as usize;
    sizes.check_tensor_parallel(tensor_size).ok()?;

    let model = algorithms::build_transformer(spec).ok()?;
    let table = ParamTable::from_model(&model).sharded(tensor_size);
    let ranks = spec.resources.ranks.max();
    let mesh = Mesh::new(&spec.parallel, &table, ranks).ok()?;
    let hosts = Vec::from_iter((0..ranks).map(|rank| (rank / ranks_per_host).to_string()));
    let mesh = mesh.with_protocol(Protocol::Hierarchical, spec, Some(sizes)).with_hosts(&hosts);

    let lanes = (0..mesh.data_size).map(|rank| LanePlan::new(&spec.batch, &mesh, rank)).collect();
    Some(StepCounter { spec, sizes, table, mesh, lanes, ranks_per_host }.total())
}

struct StepCounter<'a> {
    spec: &'a JobSpec,
    sizes: TransformerSizes,
    table: ParamTable,
    mesh: Mesh,
    /// The lanes of each data-parallel rank.
    lanes: Vec<LanePlan>,
    ranks_per_host: u32,
}

impl StepCounter<'_> {
    fn total(&self) -> Traffic {
        let Mesh { stages, data_size, tensor_size, .. } = self.mesh;
        let mut sent = self.backups();
        sent.extend(self.stage_messages());

        for stage in 0..stages {
            let blocks: Vec<usize> = self.mesh.chunks_of(stage).into_iter().flatten().collect();
            let gathered_bytes = f32_bytes(self.gathered_words(&blocks));

            for tensor_rank in 0..tensor_size {
                let hosts =
                    Vec::from_iter((0..data_size).map(|rank| self.host(stage, rank, tensor_rank)));
                if !self.mesh.scatters_gradients() {
                    sent.extend(self.bucket_sums(stage, &blocks, &hosts));
                    continue;
                }

                sent.extend(self.scatters(&blocks, &hosts));
                sent.extend(self.replica_sums(&blocks, &hosts));
                for group_hosts in hosts.chunks(self.mesh.shards() as usize) {
                    sent.extend(traffic::all_gather(group_hosts, gathered_bytes));
                }
            }

            if tensor_size > 1 {
                sent.extend((0..data_size).map(|rank| self.tensor_sums(stage, &blocks, rank)));
            }
        }
        sent.into_iter().sum()
    }

    /// Counts the sums of whole gradients in a data-parallel group on `hosts`.
    fn bucket_sums(&self, stage: u32, blocks: &[usize], hosts: &[u32]) -> Vec<Traffic> {
        let buckets = GradientBuckets::new(
            &self.table,
            &self.mesh.chunks_of(stage),
            &self.lanes[0],
            self.mesh.gradient_precision,
        );
        let mut sent = Vec::new();
        for bucket in blocks.chunk_by(|a, b| buckets.bucket_of(*a) == buckets.bucket_of(*b)) {
            let len = bucket.iter().map(|block| self.table.block_range(*block).len()).sum();
            sent.push(self.gradient_sum(hosts, len));
        }
        sent
    }

    /// Counts the reduce-scatters of gradients inside each shard group.
    fn scatters(&self, blocks: &[usize], hosts: &[u32]) -> Vec<Traffic> {
        let shards = self.mesh.shards();
        let edges = blocks.iter().map(|block| shard_edges(&self.table, *block, shards));
        let shard_len: usize = edges.map(|edges| padded_shard_len(&edges)).sum();
        let shard_len = self.gradient_words(shard_len);

        let mut sent = Vec::new();
        let lanes_by_group = self.lanes.iter().step_by(shards as usize);
        for (group_hosts, lanes) in hosts.chunks(shards as usize).zip(lanes_by_group) {
            for lane in lanes.assigned_lanes().iter().filter(|lane| lane.ends_round) {
                let subtrees = lanes.round_subtrees(lane.round);
                if subtrees.iter().all(Vec::is_empty) {
                    continue;
                }
                sent.extend(if self.sums_gradients_in_order() {
                    traffic::scatter_lanes(lanes.tree(), subtrees, group_hosts, shard_len)
                } else {
                    traffic::reduce_scatter(group_hosts, shard_len)
                });
            }
        }
        sent
    }

    /// Counts the sums among the ranks that hold the same shard.
    fn replica_sums(&self, blocks: &[usize], hosts: &[u32]) -> Vec<Traffic> {
        let shards = self.mesh.shards();
        let mut sent = Vec::new();
        if shards == self.mesh.data_size {
            return sent;
        }

        for &block in blocks {
            for (shard, edge) in shard_edges(&self.table, block, shards).windows(2).enumerate() {
                let replica_hosts =
                    Vec::from_iter(hosts[shard..].iter().step_by(shards as usize).copied());
                sent.push(self.gradient_sum(&replica_hosts, edge[1] - edge[0]));
            }
        }
        sent
    }

    /// Returns the words that one rank contributes to all of a step's gathers.
    fn gathered_words(&self, blocks: &[usize]) -> usize {
        let Self { table, mesh, .. } = self;
        let layout =
            GatherLayout::new(table, mesh, 0, |entry| mesh.gathers_bf16 && is_matmul_weight(entry));
        if mesh.zero_stage < 3 {
            return blocks.iter().map(|block| layout.shard_words(*block)).sum();
        }

        let frozen = table.frozen.as_deref().map(|frozen_table| {
            let is_bf16 = |entry: &ParamEntry| mesh.gathers_bf16 && entry.spec.shape.len() > 1;
            (frozen_table, GatherLayout::new(frozen_table, mesh, 0, is_bf16))
        });

        let mut words_per_sweep = 0;
        for &block in blocks {
            // Trained parameters that another stage owns arrive as a message instead.
            let owners = owner_blocks(table, block).into_iter().filter(|it| blocks.contains(it));
            let mut words: usize = owners.map(|owner| layout.shard_words(owner)).sum();
            if let Some((frozen_table, frozen_layout)) = &frozen {
                let owners = owner_blocks(frozen_table, block).into_iter();
                words += owners.map(|owner| frozen_layout.shard_words(owner)).sum::<usize>();
            }

            let is_layer = (1..=self.sizes.layers).contains(&block);
            words_per_sweep += words * if is_layer { 2 } else { self.forward_passes(block) };
        }

        let sweeps = if mesh.rounds.is_blockwise {
            self.lanes[0].assigned_lanes().iter().filter(|lane| lane.ends_round).count()
        } else {
            self.microbatches(0)
        };
        let own_ties =
            mesh.tied_params(table).into_iter().filter(|tie| blocks.contains(&tie.block));
        let tied_words: usize = own_ties.map(|tie| layout.shard_words(tie.block)).sum();
        sweeps * words_per_sweep + tied_words
    }

    /// Counts the sums in one tensor-parallel group.
    fn tensor_sums(&self, stage: u32, blocks: &[usize], data_rank: u32) -> Traffic {
        let ranks = self.mesh.tensor_size;
        let tree = LaneTree::new(ranks);
        let hosts = Vec::from_iter((0..ranks).map(|rank| self.host(stage, data_rank, rank)));

        let lens = blocks.iter().flat_map(|block| self.tensor_sum_lens(*block));
        let per_microbatch: Traffic = lens.map(|len| self.all_reduce(&tree, &hosts, len)).sum();
        std::iter::repeat_n(per_microbatch, self.microbatches(data_rank)).sum()
    }

    /// Returns the length of each tensor-parallel sum that one microbatch needs in a block.
    fn tensor_sum_lens(&self, block: usize) -> Vec<usize> {
        let sizes = &self.sizes;
        let ranks = self.mesh.tensor_size as usize;
        let tokens = self.microbatch_tokens();
        if block == 0 {
            return vec![tokens * sizes.width; self.forward_passes(block)];
        }
        if block > sizes.layers {
            let chunk = gpu_targets_per_chunk(sizes.vocabulary.max(sizes.width) / ranks);
            let chunk_rows = (0..tokens).step_by(chunk).map(|start| chunk.min(tokens - start));
            let loss_and_gradient =
                |rows: usize| [rows * ranks * LOSS_STATS_PER_TARGET, rows * sizes.width];
            return chunk_rows.flat_map(loss_and_gradient).collect();
        }

        let shards_attention = sizes.key_value_heads.is_multiple_of(ranks);
        let branches = 1 + usize::from(shards_attention);
        let mut lens = vec![tokens * sizes.width; branches * (self.forward_passes(block) + 1)];
        if self.table.frozen.is_none() {
            lens.extend((shards_attention && sizes.has_qk_norm).then_some(2 * sizes.head_size));
            return lens;
        }

        // A frozen embedding needs no gradient from the first attention. A pass that starts at this
        // block computes it anyway.
        let starts_pass = self.mesh.rounds.is_blockwise
            || self.mesh.chunks.iter().any(|chunk| chunk.start == block);
        if block == 1 && shards_attention && !starts_pass {
            lens.pop();
        }
        // If one factor of an adapter is sharded, the gradient of the other is summed.
        let factors = &self.table.entries[self.table.block_entries(block)];
        for [a, b] in factors.as_chunks::<2>().0 {
            let replicated = if a.ranks == 1 { a } else { b };
            lens.extend((a.ranks != b.ranks).then_some(replicated.range.len()));
        }
        lens
    }

    /// Counts activations, tied weights and the gradients of both between pipeline stages.
    fn stage_messages(&self) -> Vec<Traffic> {
        let Mesh { stages, data_size, tensor_size, .. } = self.mesh;
        let mut sent = Vec::new();
        if stages == 1 {
            return sent;
        }

        let tied_params = self.mesh.tied_params(&self.table);
        for data_rank in 0..data_size {
            let microbatches = self.microbatches(data_rank);
            let activations = microbatches * self.microbatch_tokens() * self.sizes.width;

            for tensor_rank in 0..tensor_size {
                let host_of =
                    |chunk: usize| self.host(chunk as u32 % stages, data_rank, tensor_rank);
                for chunk in 1..self.mesh.chunks.len() {
                    sent.push(message(host_of(chunk - 1), host_of(chunk), 2 * activations));
                }
                for tie in &tied_params {
                    let len = (1 + microbatches) * self.table.block_range(tie.block).len();
                    sent.push(message(host_of(tie.owner_chunk), host_of(tie.user_chunk), len));
                }
            }
        }
        sent
    }

    /// Counts the gradients that ranks send to the holders of their backups.
    fn backups(&self) -> Vec<Traffic> {
        let Self { table, mesh, .. } = self;
        // `Mesh::layout` would compute all edges again for every rank.
        let edges: Vec<Vec<usize>> =
            (0..table.blocks.len()).map(|block| shard_edges(table, block, mesh.shards())).collect();

        let mut sent = Vec::new();
        for rank in 0..mesh.ranks() {
            let Some(holder) = mesh.backup_rank(rank) else { continue };
            let shard = mesh.shard(rank) as usize;
            let blocks = mesh.chunks_of(mesh.data_rank_and_stage(rank).1).into_iter().flatten();
            let len = blocks.map(|block| edges[block][shard + 1] - edges[block][shard]).sum();
            sent.push(message(rank / self.ranks_per_host, holder / self.ranks_per_host, len));
        }
        sent
    }

    fn all_reduce(&self, tree: &LaneTree, hosts: &[u32], len: usize) -> Traffic {
        let sent = match self.spec.parallel.determinism {
            Determinism::Strict => traffic::reduce_lanes(tree, hosts, len),
            Determinism::Relaxed => traffic::all_reduce(hosts, len),
        };
        sent.into_iter().sum()
    }

    /// Counts the sum of a gradient with `len` values over all lanes.
    fn gradient_sum(&self, hosts: &[u32], len: usize) -> Traffic {
        let words = self.gradient_words(len);
        let sent = if self.sums_gradients_in_order() {
            traffic::reduce_lanes(self.lanes[0].tree(), hosts, words)
        } else {
            traffic::all_reduce(hosts, words)
        };
        sent.into_iter().sum()
    }

    /// Returns whether gradients are summed by Cohort's kernels instead of by NCCL.
    fn sums_gradients_in_order(&self) -> bool {
        self.spec.parallel.determinism == Determinism::Strict
            || self.mesh.gradient_precision == GradientPrecision::Bf16
    }

    fn gradient_words(&self, len: usize) -> usize {
        match self.mesh.gradient_precision {
            GradientPrecision::F32 => len,
            GradientPrecision::Bf16 => len.div_ceil(2),
        }
    }

    /// Returns 2 for a block that is recomputed, which the head and a frozen embedding never are.
    fn forward_passes(&self, block: usize) -> usize {
        let is_recomputed = self.spec.parallel.recompute.includes(block)
            && block <= self.sizes.layers
            && !self.table.blocks[block].is_empty();
        1 + usize::from(is_recomputed)
    }

    fn microbatches(&self, data_rank: u32) -> usize {
        let lanes = self.lanes[data_rank as usize].assigned_lanes().len();
        lanes * self.spec.batch.microbatches_per_lane() as usize
    }

    fn microbatch_tokens(&self) -> usize {
        self.spec.batch.microbatch_size() as usize * self.sizes.sequence_length
    }

    fn host(&self, stage: u32, data_rank: u32, tensor_rank: u32) -> u32 {
        let rank = (stage * self.mesh.data_size + data_rank) * self.mesh.tensor_size + tensor_rank;
        rank / self.ranks_per_host
    }
}

fn message(from_host: u32, to_host: u32, len: usize) -> Traffic {
    if from_host == to_host {
        Traffic { inside_hosts: f32_bytes(len), between_hosts: 0 }
    } else {
        Traffic { inside_hosts: 0, between_hosts: f32_bytes(len) }
    }
}

fn f32_bytes(len: usize) -> u64 {
    (len * size_of::<f32>()) as u64
}
