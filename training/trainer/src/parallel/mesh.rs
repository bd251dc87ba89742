//! Arranges a job's ranks in a mesh, and determines which state each rank holds.
//!
//! Ranks are numbered host by host, so mesh neighbours are physically close. The tensor axis varies
//! fastest because it communicates most, followed by the data axis and then the pipeline stage. A
//! *chunk* is a range of consecutive model blocks.
//!
//! The data axis consists of *shard groups* of consecutive ranks. Each group holds one replica of
//! the state, which ZeRO shards across the group's ranks.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;

use algorithms::{ParamTable, TransformerSizes};
use api::JobSpec;
use api::job::{GradientPrecision, ParallelConfig};
use collective::Protocol;
use planner::{LaneRounds, PipelineLayout, ShardedStep};

use super::layout::StateLayout;
use crate::error::TrainError;
use crate::train::norm::NORM_BLOCK;

/// Describes how the job's current ranks split the work and the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// The data-parallel size: how many ranks run the same blocks on different samples.
    pub data_size: u32,
    /// Number of pipeline stages.
    pub stages: u32,
    /// The tensor-parallel size: how many ranks share each matrix.
    pub tensor_size: u32,
    /// The block range of each chunk. Chunk `i` belongs to stage `i % stages`.
    pub chunks: Vec<Range<usize>>,
    /// Selects which state is sharded within a data-parallel group; see [`ParallelConfig::zero`].
    pub zero_stage: u8,
    /// Whether ranks back up each other's state; see [`ParallelConfig::copies`].
    pub keeps_backups: bool,
    /// The version of the exchanges that all ranks understand.
    pub protocol: Protocol,
    /// Which lanes share an exchange at ZeRO stages 2 and 3.
    pub rounds: LaneRounds,
    /// Whether the weights of matrix products are gathered in bf16.
    pub gathers_bf16: bool,
    /// The number format in which gradients are summed.
    pub gradient_precision: GradientPrecision,
    /// The number of ranks in a shard group.
    shard_count: u32,
    /// The distance from a rank to the rank that holds its backup.
    backup_offset: u32,
    /// Whether some state exists on only one host, although the job spans several.
    has_single_host_state: bool,
}

/// Parameters that one chunk uses but another chunk owns. Only the owner stores them and their
/// optimiser moments. It sends them every step and receives their gradients back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TiedParams {
    /// The block that owns the parameters.
    pub block: usize,
    /// The chunk containing that block.
    pub owner_chunk: usize,
    /// The other chunk that uses the parameters.
    pub user_chunk: usize,
}

impl Mesh {
    /// Builds the mesh for `ranks` ranks. If they do not divide evenly into the requested stages,
    /// more stages are used, because fewer might not fit in memory. If the model has too few blocks
    /// for that, the weights are sharded instead. Neither fallback changes the result.
    ///
    /// # Errors
    /// If the model has fewer blocks than the job has stages, or the ranks cannot form tensor groups.
    pub fn new(
        parallel: &ParallelConfig,
        table: &ParamTable,
        ranks: u32,
    ) -> Result<Self, TrainError> {
        let tensor_size = parallel.tensor.get();
        let blocks = table.blocks.len() as u32;
        if !ranks.is_multiple_of(tensor_size) {
            // This error is retryable, because a different number of ranks could work.
            return Err(TrainError::Ranks(format!(
                "{ranks} ranks cannot form groups of parallel.tensor = {tensor_size}"
            )));
        }

        let groups = ranks / tensor_size;
        let chunk_count = |stages: u32| {
            stages * PipelineLayout::new(parallel.schedule, stages as usize, 1).runs as u32
        };
        let requested_stages = parallel.pipeline.get();
        if chunk_count(requested_stages) > blocks {
            return Err(TrainError::Job(format!(
                "parallel.pipeline = {requested_stages} needs a model with {} blocks or more, this one has \
                 {blocks}: use fewer stages",
                chunk_count(requested_stages)
            )));
        }

        let is_feasible =
            |stages: &u32| groups.is_multiple_of(*stages) && chunk_count(*stages) <= blocks;
        let sufficient_stages = (requested_stages..=groups).find(is_feasible);
        let stages = sufficient_stages
            .or_else(|| (1..requested_stages).rev().find(is_feasible))
            .unwrap_or(1);

        let ParallelConfig { zero: zero_stage, copies: keeps_backups, .. } = *parallel;
        let data_size = groups / stages;
        let shard_count =
            if sufficient_stages.is_some() { parallel.shard_count(data_size) } else { data_size };
        Ok(Self {
            data_size,
            stages,
            tensor_size,
            chunks: split_into_chunks(table, chunk_count(stages) as usize),
            zero_stage: if sufficient_stages.is_some() { zero_stage } else { 3 },
            keeps_backups,
            protocol: Protocol::Hierarchical,
            rounds: LaneRounds::SINGLE_LANES,
            gathers_bf16: false,
            gradient_precision: parallel.gradient_precision,
            shard_count,
            backup_offset: (ranks / 2).max(1),
            has_single_host_state: false,
        })
    }

    /// Chooses the exchanges that `protocol` allows. `sizes` is set if the model is a transformer.
    pub fn with_protocol(
        mut self,
        protocol: Protocol,
        spec: &JobSpec,
        sizes: Option<TransformerSizes>,
    ) -> Self {
        self.protocol = protocol;
        if protocol == Protocol::Flat {
            // This protocol has no shard groups.
            self.shard_count = if self.zero_stage == 0 { 1 } else { self.data_size };
            return self;
        }
        let Some(sizes) = sizes else { return self };

        self.rounds = self.sharded_step(spec, sizes).rounds();
        self.gathers_bf16 = self.shard_count > 1 && spec.resources.precision.uses_bf16();
        self
    }

    /// Describes a transformer's step on this mesh.
    pub fn sharded_step(&self, spec: &JobSpec, sizes: TransformerSizes) -> ShardedStep {
        ShardedStep {
            sizes,
            zero: self.zero_stage,
            shards: self.shard_count as usize,
            tensor: self.tensor_size as usize,
            pipeline: self.stages as usize,
            recompute: spec.parallel.recompute,
            lanes_per_rank: spec.batch.lanes.get().div_ceil(self.data_size) as usize,
            microbatches_per_lane: spec.batch.microbatches_per_lane() as usize,
            microbatch_size: spec.batch.microbatch_size() as usize,
            has_memory_limit: spec.resources.memory.is_some(),
        }
    }

    /// Places backups so that the whole state survives the loss of one host. `hosts` holds each
    /// rank's host name.
    pub fn with_hosts(mut self, hosts: &[String]) -> Self {
        let ranks_on = |host: &String| hosts.iter().filter(|other| *other == host).count() as u32;
        let max_ranks_per_host = hosts.iter().map(ranks_on).max().unwrap_or(1);
        if max_ranks_per_host < self.ranks() {
            // Ranks are numbered host by host, so this offset steps past all ranks of the same
            // host.
            self.backup_offset = max_ranks_per_host;
            let mut holders: HashMap<(u32, u32, u32), HashSet<&String>> = HashMap::new();
            for (rank, host) in (0..).zip(hosts) {
                let (data_rank, stage) = self.data_rank_and_stage(rank);
                let part = (data_rank % self.shards(), stage, self.tensor_rank(rank));
                holders.entry(part).or_default().insert(host);
            }
            self.has_single_host_state = holders.values().any(|hosts| hosts.len() == 1);
        }
        self
    }

    /// Returns the total number of ranks.
    pub fn ranks(&self) -> u32 {
        self.data_size * self.stages * self.tensor_size
    }

    /// Returns a rank's index in its data-parallel group, and its pipeline stage.
    pub fn data_rank_and_stage(&self, rank: u32) -> (u32, u32) {
        ParallelConfig::mesh_position(rank, self.data_size, self.tensor_size)
    }

    /// Returns a rank's index in its tensor group.
    pub fn tensor_rank(&self, rank: u32) -> u32 {
        rank % self.tensor_size
    }

    /// Returns a stage's chunks.
    pub fn chunks_of(&self, stage: u32) -> Vec<Range<usize>> {
        self.chunks.iter().skip(stage as usize).step_by(self.stages as usize).cloned().collect()
    }

    /// Returns the number of ranks across which a stage's state is sharded.
    pub fn shards(&self) -> u32 {
        self.shard_count
    }

    /// Returns a rank's index in its shard group.
    pub fn shard(&self, rank: u32) -> u32 {
        self.data_rank_and_stage(rank).0 % self.shard_count
    }

    /// Returns whether a rank sums all of its lanes' whole gradients before it sends any.
    pub fn keeps_whole_gradients(&self) -> bool {
        self.zero_stage < 2 || self.shard_count == 1
    }

    /// Returns whether a rank receives only its shard of the summed gradients.
    pub fn scatters_gradients(&self) -> bool {
        self.shard_count > 1 && (self.zero_stage >= 2 || self.protocol != Protocol::Flat)
    }

    /// Returns whether the weights that are not trained are sharded, too.
    pub fn shards_frozen_weights(&self) -> bool {
        self.shard_count > 1 && self.zero_stage == 3 && self.protocol != Protocol::Flat
    }

    /// Returns a rank's index among the ranks that hold the same state, and their count.
    pub fn replica(&self, rank: u32) -> (u32, u32) {
        (self.data_rank_and_stage(rank).0 / self.shards(), self.data_size / self.shards())
    }

    /// Returns the (sender, receiver) pairs of stages that communicate.
    pub fn stage_links(&self, table: &ParamTable) -> Vec<(u32, u32)> {
        let neighbours =
            (1..self.chunks.len()).flat_map(|chunk| [(chunk - 1, chunk), (chunk, chunk - 1)]);
        let tied_params = self
            .tied_params(table)
            .into_iter()
            .flat_map(|tie| [(tie.owner_chunk, tie.user_chunk), (tie.user_chunk, tie.owner_chunk)]);
        let stage = |chunk: usize| chunk as u32 % self.stages;
        let links = neighbours.chain(tied_params).map(|(from, to)| (stage(from), stage(to)));
        let links: BTreeSet<(u32, u32)> = links.filter(|(from, to)| from != to).collect();
        links.into_iter().collect()
    }

    /// Returns the parameters that are tied across stages.
    pub fn tied_params(&self, table: &ParamTable) -> Vec<TiedParams> {
        let chunk_of = |block: usize| self.chunks.iter().position(|chunk| chunk.contains(&block));
        let mut tied_params: Vec<TiedParams> = Vec::new();
        for (block, entries) in table.blocks.iter().enumerate() {
            for owner in entries.iter().map(|&entry| table.entries[entry].block) {
                let (Some(owner_chunk), Some(user_chunk)) = (chunk_of(owner), chunk_of(block))
                else {
                    continue;
                };
                let tie = TiedParams { block: owner, owner_chunk, user_chunk };
                let crosses_stages =
                    !(owner_chunk as u32).abs_diff(user_chunk as u32).is_multiple_of(self.stages);
                if crosses_stages && !tied_params.contains(&tie) {
                    tied_params.push(tie);
                }
            }
        }
        tied_params
    }

    /// Returns the part of the state that a rank owns.
    pub fn layout(&self, table: &ParamTable, rank: u32) -> StateLayout {
        let (data_rank, stage) = self.data_rank_and_stage(rank);
        let shard = (data_rank % self.shards()) as usize;
        let shard_range = |block| {
            let edges = shard_edges(table, block, self.shards());
            edges[shard]..edges[shard + 1]
        };
        let tensor_rank = self.tensor_rank(rank);
        StateLayout::new(tensor_rank, self.chunks_of(stage).into_iter().flatten().map(shard_range))
    }

    /// Returns the state in a rank's memory: its own part, and possibly a backup of another rank's.
    pub fn held_layouts(&self, table: &ParamTable, rank: u32) -> Vec<StateLayout> {
        let ranks = [Some(rank), self.backed_up_rank(rank)];
        ranks.into_iter().flatten().map(|rank| self.layout(table, rank)).collect()
    }

    /// Returns whether no rank holds the whole state.
    pub fn is_sharded(&self) -> bool {
        self.stages * self.tensor_size * self.shards() > 1
    }

    /// Returns the rank that holds a backup of `rank`'s state, on another host if possible. Returns
    /// `None` if backups are disabled or the state is already replicated.
    pub fn backup_rank(&self, rank: u32) -> Option<u32> {
        let ranks = self.ranks();
        let needs_backup = self.data_size == self.shards() || self.has_single_host_state;
        (self.keeps_backups && ranks > 1 && needs_backup)
            .then(|| (rank + self.backup_offset) % ranks)
    }

    /// Returns the rank whose backup `rank` holds.
    pub fn backed_up_rank(&self, rank: u32) -> Option<u32> {
        let ranks = self.ranks();
        self.backup_rank(rank).map(|_| (rank + ranks - self.backup_offset) % ranks)
    }
}

/// Returns the boundaries that split a model block into `shards` shards. The gradient norm is
/// summed in pieces of `NORM_BLOCK` elements. No boundary splits such a piece, so sharding does not
/// change the norm.
pub fn shard_edges(table: &ParamTable, block: usize, shards: u32) -> Vec<usize> {
    let range = table.block_range(block);
    if shards == 1 {
        return vec![range.start, range.end];
    }

    let entries = &table.entries[table.block_entries(block)];
    let piece_start = |mut piece: usize| {
        for entry in entries {
            let pieces = entry.range.len().div_ceil(NORM_BLOCK);
            if piece < pieces {
                return entry.range.start + piece * NORM_BLOCK;
            }
            piece -= pieces;
        }
        range.end
    };
    shard_norm_edges(table, block, shards).into_iter().map(piece_start).collect()
}

/// Returns the boundaries of [`shard_edges`], counted in pieces from the start of the model block.
pub fn shard_norm_edges(table: &ParamTable, block: usize, shards: u32) -> Vec<usize> {
    let entries = &table.entries[table.block_entries(block)];
    let pieces: usize = entries.iter().map(|entry| entry.range.len().div_ceil(NORM_BLOCK)).sum();
    let pieces_per_shard = pieces.div_ceil(shards as usize);
    (0..=shards as usize).map(|shard| pieces.min(shard * pieces_per_shard)).collect()
}

/// Splits a model into chunks with roughly equal parameter counts and at least one block each.
fn split_into_chunks(table: &ParamTable, chunk_count: usize) -> Vec<Range<usize>> {
    let blocks = table.blocks.len();
    let ends: Vec<usize> = (0..blocks)
        .scan(0, |sum, block| {
            *sum += table.block_size(block) + 1;
            Some(*sum)
        })
        .collect();
    let total = ends.last().copied().unwrap_or(0);

    let mut edges = vec![0];
    for chunk in 1..chunk_count {
        let target = total * chunk / chunk_count;
        // Pick the block boundary closest to the target.
        let index = ends.partition_point(|end| *end < target);
        let is_previous_nearer = index > 0 && target - ends[index - 1] < ends[index] - target;
        let edge = if is_previous_nearer { index } else { index + 1 };
        edges.push(edge.clamp(edges[chunk - 1] + 1, blocks - (chunk_count - chunk)));
    }

    edges.push(blocks);
    edges.windows(2).map(|edge| edge[0]..edge[1]).collect()
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use algorithms::{Init, ParamSpec};

    use super::*;

    impl Mesh {
        /// Creates a mesh without pipeline or tensor parallelism.
        pub fn data_parallel(data_size: u32, zero_stage: u8) -> Self {
            Self {
                data_size,
                stages: 1,
                tensor_size: 1,
                chunks: Vec::new(),
                zero_stage,
                keeps_backups: true,
                protocol: Protocol::Hierarchical,
                rounds: LaneRounds::SINGLE_LANES,
                gathers_bf16: false,
                gradient_precision: GradientPrecision::F32,
                shard_count: if zero_stage == 0 { 1 } else { data_size },
                backup_offset: 1,
                has_single_host_state: false,
            }
        }
    }

    /// Creates a model with one parameter per block, of the given lengths.
    fn table(lengths: &[usize]) -> ParamTable {
        let param = |(index, length): (usize, &usize)| {
            ParamSpec::vector(format!("{index}"), *length, Init::Zeros)
        };
        ParamTable::new(lengths.iter().enumerate().map(param).map(|spec| vec![spec]))
    }

    fn mesh(table: &ParamTable, ranks: u32, pipeline: u32, zero_stage: u8) -> Mesh {
        let pipeline = NonZeroU32::new(pipeline).expect("not 0");
        Mesh::new(
            &ParallelConfig { pipeline, zero: zero_stage, ..Default::default() },
            table,
            ranks,
        )
        .expect("fits")
    }

    #[test]
    fn every_element_is_held_by_as_many_ranks_as_have_the_same_shard() {
        let table = table(&[100_000, 0, 50_001, 7, 3 * 4096, 90_000]);
        for ranks in 1..=6 {
            for pipeline in 1..=ranks {
                for zero_stage in [0, 1, 3] {
                    let mesh = mesh(&table, ranks, pipeline, zero_stage);
                    assert_eq!(mesh.ranks(), ranks);
                    assert!(mesh.chunks.iter().all(|chunk| !chunk.is_empty()));
                    let held_elements: usize =
                        (0..ranks).map(|rank| mesh.layout(&table, rank).len()).sum();
                    let replicas = (mesh.data_size / mesh.shards()) as usize;
                    assert_eq!(held_elements, replicas * table.len, "{mesh:?}");
                }
            }
        }
    }

    #[test]
    fn stages_have_about_equally_many_parameters() {
        let table = table(&[30, 10, 10, 10, 10, 30]);
        assert_eq!(mesh(&table, 2, 2, 0).chunks, [0..3, 3..6]);
        assert_eq!(mesh(&table, 4, 4, 0).chunks, [0..1, 1..3, 3..5, 5..6]);
        // Three ranks cannot have two stages.
        assert_eq!(mesh(&table, 3, 2, 0).stages, 3);
    }

    #[test]
    fn adjacent_ranks_form_tensor_groups() {
        let table = table(&[10, 10]);
        let two = NonZeroU32::new(2).expect("not 0");
        let parallel = ParallelConfig { pipeline: two, tensor: two, ..Default::default() };
        let mesh = Mesh::new(&parallel, &table, 8).expect("fits");

        let coordinates =
            (0..8).map(|rank| (mesh.data_rank_and_stage(rank), mesh.tensor_rank(rank)));
        let expected =
            [0, 1].map(|stage| [0, 1].map(|data_rank| [0, 1].map(|t| ((data_rank, stage), t))));
        assert!(coordinates.eq(expected.into_iter().flatten().flatten()));
        assert_eq!(
            Mesh::new(&parallel, &table, 5).expect_err("odd").to_string(),
            "5 ranks cannot form groups of parallel.tensor = 2"
        );
    }

    #[test]
    fn shard_groups_on_different_hosts_need_no_backups() {
        let table = table(&[100_000, 100_000]);
        let parallel =
            ParallelConfig { zero: 3, shard_group: NonZeroU32::new(2), ..Default::default() };
        let on_hosts = |hosts: [&str; 4]| {
            Mesh::new(&parallel, &table, 4).expect("fits").with_hosts(&hosts.map(String::from))
        };

        let mesh = on_hosts(["a", "a", "b", "b"]);
        assert_eq!(mesh.layout(&table, 1), mesh.layout(&table, 3));
        assert_eq!((mesh.replica(3), mesh.backup_rank(3)), ((1, 2), None));
        assert!(on_hosts(["a", "a", "a", "b"]).backup_rank(0).is_some());
    }

    #[test]
    fn unreplicated_state_gets_a_backup() {
        let table = table(&[100_000, 100_000]);
        assert_eq!(mesh(&table, 4, 1, 0).backup_rank(0), None);
        assert_eq!(mesh(&table, 4, 2, 0).backup_rank(0), None);
        assert_eq!(mesh(&table, 1, 1, 3).backup_rank(0), None);
        for mesh in [mesh(&table, 5, 1, 3), mesh(&table, 2, 2, 0), mesh(&table, 4, 2, 1)] {
            for rank in 0..mesh.ranks() {
                let backup_rank = mesh.backup_rank(rank).expect("a keeper");
                assert!(backup_rank != rank && mesh.backed_up_rank(backup_rank) == Some(rank));
            }
        }
    }
}
