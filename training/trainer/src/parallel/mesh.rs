//! The mesh of a job's ranks, and what each of them holds.
//!
//! Ranks are numbered host by host, so neighbours in the mesh are near each other. The ranks of a tensor
//! group exchange most and come first, then the next place of the data-parallel group, then the next
//! pipeline stage.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;

use algorithms::Table;
use api::job::Parallel;
use planner::Pipeline;

use super::layout::Layout;
use crate::error::TrainError;
use crate::train::norm::NORM_BLOCK;

/// How the ranks of a generation divide the work and the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mesh {
    /// Ranks that compute different samples with the same blocks.
    pub data: u32,
    /// Number of pipeline stages.
    pub stages: u32,
    /// Ranks that divide each matrix of a layer.
    pub tensor: u32,
    /// The model's blocks in runs; run i belongs to stage i modulo the number of stages.
    pub runs: Vec<Range<usize>>,
    /// What the ranks of a data-parallel group divide among them; see [`Parallel::zero`].
    pub zero: u8,
    /// See [`Parallel::copies`].
    pub copies: bool,
    /// How many ranks further the keeper of a copy is.
    distance: u32,
    /// Whether a part of the state is on one host only although there are others.
    shares_hosts: bool,
}

/// Parameters that a run of blocks uses although they belong to another run. Only the owner keeps them
/// and their moments. It sends them in every step, and gets their gradients back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loan {
    /// The block whose own parameters these are.
    pub block: usize,
    /// Its run of blocks.
    pub from: usize,
    /// The run that uses them too.
    pub to: usize,
}

impl Mesh {
    /// The mesh of so many ranks. If they are no multiple of the stages that the job asks for, there are
    /// more stages, because fewer might not fit into a rank's memory. If the model has too few blocks for
    /// that, the ranks divide its weights instead. Neither changes the result.
    ///
    /// # Errors
    /// If the model has fewer blocks than the job has stages, or the ranks cannot form tensor groups.
    pub fn new(parallel: &Parallel, table: &Table, ranks: u32) -> Result<Self, TrainError> {
        let (tensor, blocks) = (parallel.tensor.get(), table.blocks.len() as u32);
        if !ranks.is_multiple_of(tensor) {
            // Another number of ranks can.
            return Err(TrainError::Ranks(format!(
                "{ranks} ranks cannot form groups of parallel.tensor = {tensor}"
            )));
        }
        let groups = ranks / tensor;
        let runs =
            |stages: u32| stages * Pipeline::new(parallel.schedule, stages as usize, 1).runs as u32;
        let wanted = parallel.pipeline.get();
        if runs(wanted) > blocks {
            return Err(TrainError::Job(format!(
                "parallel.pipeline = {wanted} needs a model with {} blocks or more, this one has \
                 {blocks}: use fewer stages",
                runs(wanted)
            )));
        }
        let possible = |stages: &u32| groups.is_multiple_of(*stages) && runs(*stages) <= blocks;
        let enough = (wanted..=groups).find(possible);
        let stages = enough.or_else(|| (1..wanted).rev().find(possible)).unwrap_or(1);
        let Parallel { zero, copies, .. } = *parallel;
        Ok(Self {
            data: groups / stages,
            stages,
            tensor,
            runs: cut_blocks(table, runs(stages) as usize),
            zero: if enough.is_some() { zero } else { 3 },
            copies,
            distance: (ranks / 2).max(1),
            shares_hosts: false,
        })
    }

    /// Takes into account which ranks share a host, given by the name of each rank's host: if one host is
    /// lost, the others should still have the whole state.
    pub fn on_hosts(mut self, hosts: &[String]) -> Self {
        let ranks_on = |host: &String| hosts.iter().filter(|other| *other == host).count() as u32;
        let largest = hosts.iter().map(ranks_on).max().unwrap_or(1);
        if largest < self.ranks() {
            // Ranks are numbered host by host.
            self.distance = largest;
            let mut holders: HashMap<(u32, u32, u32), HashSet<&String>> = HashMap::new();
            for (rank, host) in (0..).zip(hosts) {
                let (place, stage) = self.place(rank);
                let part = (place % self.shards(), stage, self.tensor_place(rank));
                holders.entry(part).or_default().insert(host);
            }
            self.shares_hosts = holders.values().any(|hosts| hosts.len() == 1);
        }
        self
    }

    /// Number of ranks.
    pub fn ranks(&self) -> u32 {
        self.data * self.stages * self.tensor
    }

    /// The place of a rank in its data-parallel group, and its pipeline stage.
    pub fn place(&self, rank: u32) -> (u32, u32) {
        Parallel::place(rank, self.data, self.tensor)
    }

    /// The place of a rank in its tensor group.
    pub fn tensor_place(&self, rank: u32) -> u32 {
        rank % self.tensor
    }

    /// The runs of blocks of a stage.
    pub fn runs_of(&self, stage: u32) -> Vec<Range<usize>> {
        self.runs.iter().skip(stage as usize).step_by(self.stages as usize).cloned().collect()
    }

    /// Number of ranks that divide the state of a stage.
    pub fn shards(&self) -> u32 {
        if self.zero == 0 { 1 } else { self.data }
    }

    /// Which of the ranks that hold the same part of the state a rank is, and how many they are.
    pub fn replica(&self, rank: u32) -> (u32, u32) {
        (self.place(rank).0 / self.shards(), self.data / self.shards())
    }

    /// Which stages send each other something: from, to.
    pub fn links(&self, table: &Table) -> Vec<(u32, u32)> {
        let neighbours = (1..self.runs.len()).flat_map(|run| [(run - 1, run), (run, run - 1)]);
        let loans = self.loans(table).into_iter().flat_map(|l| [(l.from, l.to), (l.to, l.from)]);
        let stage = |run: usize| run as u32 % self.stages;
        let links = neighbours.chain(loans).map(|(from, to)| (stage(from), stage(to)));
        let links: BTreeSet<(u32, u32)> = links.filter(|(from, to)| from != to).collect();
        links.into_iter().collect()
    }

    /// The parameters that blocks of one stage share with those of another one.
    pub fn loans(&self, table: &Table) -> Vec<Loan> {
        let run_of = |block: usize| self.runs.iter().position(|run| run.contains(&block));
        let mut loans: Vec<Loan> = Vec::new();
        for (block, entries) in table.blocks.iter().enumerate() {
            for owner in entries.iter().map(|&entry| table.entries[entry].block) {
                let (Some(from), Some(to)) = (run_of(owner), run_of(block)) else { continue };
                let loan = Loan { block: owner, from, to };
                let is_elsewhere = !(from as u32).abs_diff(to as u32).is_multiple_of(self.stages);
                if is_elsewhere && !loans.contains(&loan) {
                    loans.push(loan);
                }
            }
        }
        loans
    }

    /// What a rank holds of the job's state.
    pub fn layout(&self, table: &Table, rank: u32) -> Layout {
        let (place, stage) = self.place(rank);
        let shard = (place % self.shards()) as usize;
        let piece = |block| {
            let edges = shard_edges(table, block, self.shards());
            edges[shard]..edges[shard + 1]
        };
        let tensor = self.tensor_place(rank);
        Layout::new(tensor, self.runs_of(stage).into_iter().flatten().map(piece))
    }

    /// What a rank has in memory: its own part of the state, and perhaps a copy of another rank's.
    pub fn holdings(&self, table: &Table, rank: u32) -> Vec<Layout> {
        let ranks = [Some(rank), self.kept_by(rank)];
        ranks.into_iter().flatten().map(|rank| self.layout(table, rank)).collect()
    }

    /// Whether no rank has the whole state.
    pub fn is_divided(&self) -> bool {
        self.stages * self.tensor * self.shards() > 1
    }

    /// The rank that keeps a copy of a rank's state, if possible on another host; none if others have the
    /// same state anyway.
    pub fn keeper(&self, rank: u32) -> Option<u32> {
        let ranks = self.ranks();
        let is_alone = self.data == self.shards() || self.shares_hosts;
        (self.copies && ranks > 1 && is_alone).then(|| (rank + self.distance) % ranks)
    }

    /// The rank whose copy a rank keeps.
    pub fn kept_by(&self, rank: u32) -> Option<u32> {
        let ranks = self.ranks();
        self.keeper(rank).map(|_| (rank + ranks - self.distance) % ranks)
    }
}

/// Cuts a block's elements for `shards` ranks: shard i is between the i-th and the next edge. Edges lie
/// between blocks of the gradient's norm, so that sharding does not change its bits.
pub fn shard_edges(table: &Table, block: usize, shards: u32) -> Vec<usize> {
    let range = table.range_of(block);
    if shards == 1 {
        return vec![range.start, range.end];
    }
    let own = table.entries.iter().filter(|entry| entry.block == block);
    let mut blocks: Vec<usize> =
        own.flat_map(|entry| entry.range.clone().step_by(NORM_BLOCK)).collect();
    let each = blocks.len().div_ceil(shards as usize).max(1);
    blocks.push(range.end);
    let last = blocks.len() - 1;
    (0..=shards as usize).map(|shard| blocks[(shard * each).min(last)]).collect()
}

/// Cuts the blocks of a model into runs with about equally many parameters, at least one block each.
fn cut_blocks(table: &Table, runs: usize) -> Vec<Range<usize>> {
    let blocks = table.blocks.len();
    let ends: Vec<usize> = (0..blocks)
        .scan(0, |sum, block| {
            *sum += table.size_of(block) + 1;
            Some(*sum)
        })
        .collect();
    let total = ends.last().copied().unwrap_or(0);
    let mut edges = vec![0];
    for run in 1..runs {
        let wanted = total * run / runs;
        // The block edge next to the wanted one.
        let after = ends.partition_point(|end| *end < wanted);
        let is_nearer = after > 0 && wanted - ends[after - 1] < ends[after] - wanted;
        let edge = if is_nearer { after } else { after + 1 };
        edges.push(edge.clamp(edges[run - 1] + 1, blocks - (runs - run)));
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
        /// A mesh without stages and tensor groups.
        pub fn of_data(data: u32, zero: u8) -> Self {
            Self {
                data,
                stages: 1,
                tensor: 1,
                runs: Vec::new(),
                zero,
                copies: true,
                distance: 1,
                shares_hosts: false,
            }
        }
    }

    /// A model whose blocks have one parameter each, of these lengths.
    fn table(lengths: &[usize]) -> Table {
        let param = |(index, length): (usize, &usize)| {
            ParamSpec::vector(format!("{index}"), *length, Init::Zeros)
        };
        Table::new(lengths.iter().enumerate().map(param).map(|spec| vec![spec]))
    }

    fn mesh(table: &Table, ranks: u32, pipeline: u32, zero: u8) -> Mesh {
        let pipeline = NonZeroU32::new(pipeline).expect("not 0");
        Mesh::new(&Parallel { pipeline, zero, ..Default::default() }, table, ranks).expect("fits")
    }

    #[test]
    fn every_element_is_held_by_as_many_ranks_as_have_the_same_shard() {
        let table = table(&[100_000, 0, 50_001, 7, 3 * 4096, 90_000]);
        for ranks in 1..=6 {
            for pipeline in 1..=ranks {
                for zero in [0, 1, 3] {
                    let mesh = mesh(&table, ranks, pipeline, zero);
                    assert_eq!(mesh.ranks(), ranks);
                    assert!(mesh.runs.iter().all(|run| !run.is_empty()));
                    let held: usize = (0..ranks).map(|rank| mesh.layout(&table, rank).len()).sum();
                    let copies = (mesh.data / mesh.shards()) as usize;
                    assert_eq!(held, copies * table.len, "{mesh:?}");
                }
            }
        }
    }

    #[test]
    fn stages_have_about_equally_many_parameters() {
        let table = table(&[30, 10, 10, 10, 10, 30]);
        assert_eq!(mesh(&table, 2, 2, 0).runs, [0..3, 3..6]);
        assert_eq!(mesh(&table, 4, 4, 0).runs, [0..1, 1..3, 3..5, 5..6]);
        // Three ranks cannot have two stages.
        assert_eq!(mesh(&table, 3, 2, 0).stages, 3);
    }

    #[test]
    fn neighbours_divide_matrices() {
        let table = table(&[10, 10]);
        let two = NonZeroU32::new(2).expect("not 0");
        let parallel = Parallel { pipeline: two, tensor: two, ..Default::default() };
        let mesh = Mesh::new(&parallel, &table, 8).expect("fits");
        let places = (0..8).map(|rank| (mesh.place(rank), mesh.tensor_place(rank)));
        let expected = [0, 1].map(|stage| [0, 1].map(|place| [0, 1].map(|t| ((place, stage), t))));
        assert!(places.eq(expected.into_iter().flatten().flatten()));
        assert_eq!(
            Mesh::new(&parallel, &table, 5).expect_err("odd").to_string(),
            "5 ranks cannot form groups of parallel.tensor = 2"
        );
    }

    #[test]
    fn a_state_that_nobody_else_has_is_kept_twice() {
        let table = table(&[100_000, 100_000]);
        assert_eq!(mesh(&table, 4, 1, 0).keeper(0), None);
        assert_eq!(mesh(&table, 4, 2, 0).keeper(0), None);
        assert_eq!(mesh(&table, 1, 1, 3).keeper(0), None);
        for mesh in [mesh(&table, 5, 1, 3), mesh(&table, 2, 2, 0), mesh(&table, 4, 2, 1)] {
            for rank in 0..mesh.ranks() {
                let keeper = mesh.keeper(rank).expect("a keeper");
                assert!(keeper != rank && mesh.kept_by(keeper) == Some(rank));
            }
        }
    }
}
