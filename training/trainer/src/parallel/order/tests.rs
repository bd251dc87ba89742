//! Runs the exchanges of all ranks of random meshes, under the worst assumption: each blocks its rank until all of its
//! peers have reached it.

use std::collections::{HashSet, VecDeque};
use std::num::NonZeroU32;

use algorithms::{Init, ParamSpec, Table};
use api::job::Schedule::{self, *};
use api::job::{Batch, Parallel};

use super::*;
use crate::parallel::{Lanes, Mesh};

/// What the ranks of an exchange must agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Message(Label),
    TensorSum(Action),
    Gather(usize),
    Gradients(usize),
    Copy,
}

/// An exchange, and the ranks that take part.
type Exchange = (What, Vec<u32>);

/// A job's step or validation.
#[derive(Debug)]
struct Case {
    mesh: Mesh,
    table: Table,
    batch: Batch,
    schedule: Schedule,
    /// The microbatches of a validation.
    validation: Option<u64>,
    /// Whether the next block is gathered early, as it is from the second step on.
    gathers_ahead: bool,
}

impl Case {
    fn random(mut seed: u64) -> Self {
        let mut below = |end: u32| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            ((seed >> 33) % u64::from(end)) as u32
        };
        let positive = |number: u32| NonZeroU32::MIN.saturating_add(number);
        let schedule = [Gpipe, OneForwardOneBackward, Interleaved, ZeroBubble][below(4) as usize];
        let (data, pipeline, tensor) = (1 + below(3), positive(below(5)), positive(below(2)));
        let blocks = 2 * pipeline.get() + below(4);
        // Some blocks share a parameter of an earlier one, and the head often that of the first.
        let block = |block: u32| {
            let is_tied = block + 1 == blocks && below(2) == 0;
            let other = if is_tied { Some(0) } else { (below(8) == 0).then(|| below(block + 1)) };
            let names = [block].into_iter().chain(other.filter(|other| *other != block));
            names.map(|name| ParamSpec::vector(format!("{name}"), 10, Init::Zeros)).collect()
        };
        let table = Table::new((0..blocks).map(block).collect::<Vec<_>>());
        let zero = below(4) as u8;
        let parallel = Parallel { pipeline, tensor, schedule, zero, ..Default::default() };
        let ranks = data * pipeline.get() * tensor.get();
        let lanes = positive(data - 1 + below(9));
        let global = lanes.saturating_mul(positive(below(3)));
        Self {
            mesh: Mesh::new(&parallel, &table, ranks).expect("it fits"),
            table,
            batch: Batch { global, lanes, microbatch: Some(NonZeroU32::MIN) },
            schedule,
            validation: (below(4) == 0).then(|| 1 + u64::from(below(20))),
            gathers_ahead: below(2) == 0,
        }
    }

    /// Whether each microbatch of a place in the data-parallel group begins exchanges of gradients.
    fn microbatches(&self, place: u32) -> Vec<bool> {
        let lanes = Lanes::new(&self.batch, &self.mesh, place);
        let mut all = Vec::new();
        for turn in lanes.turns() {
            let count = match self.validation {
                Some(total) if self.mesh.shards() > 1 => {
                    total.div_ceil(self.batch.lanes.get().into())
                }
                Some(total) => lanes.deal(turn.lane, total).count() as u64,
                None => self.batch.microbatches_per_lane().into(),
            };
            let exchanges = self.mesh.zero >= 2 || lanes.turns().last() == Some(turn);
            all.extend((1..=count).map(|number| exchanges && number == count));
        }
        all
    }

    /// The exchanges of a rank, as `train/stage.rs` makes them. `change` may reorder the tasks.
    fn exchanges(&self, rank: u32, change: fn(&mut Vec<Task>)) -> VecDeque<Exchange> {
        let Self { mesh, table, .. } = self;
        let axes = |rank| [mesh.place(rank).0, mesh.place(rank).1, mesh.tensor_place(rank)];
        let groups = [0, 1, 2].map(|axis| -> Vec<u32> {
            let is_member =
                |other: &u32| (0..3).all(|i| i == axis || axes(*other)[i] == axes(rank)[i]);
            (0..mesh.ranks()).filter(is_member).collect()
        });
        let ([place, stage, _], stages) = (axes(rank), mesh.stages as usize);
        let message = |label, run: usize| {
            let other = groups[1][run % stages];
            (What::Message(label), vec![rank.min(other), rank.max(other)])
        };
        let (microbatches, trains) = (self.microbatches(place), self.validation.is_none());
        let pipeline = Pipeline {
            schedule: if trains { self.schedule } else { Gpipe },
            stages,
            microbatches: microbatches.len(),
            runs: mesh.runs.len() / stages,
        };
        let loans = mesh.loans(table);
        let mut tasks = tasks(&pipeline, &loans, trains, stage as usize);
        change(&mut tasks);

        let (mut all, mut gathered) = (Vec::new(), HashSet::new());
        let mut gather = |all: &mut Vec<Exchange>, block: usize| {
            if mesh.shards() > 1 && (gathered.insert(block) || mesh.zero == 3) {
                all.push((What::Gather(block), groups[0].clone()));
            }
        };
        let lent = loans.iter().filter(|loan| loan.from % stages == stage as usize);
        lent.for_each(|loan| gather(&mut all, loan.block));
        for task in tasks {
            let action = match task {
                Task::Compute(action) => action,
                Task::Send(label) | Task::Receive(label, _) => {
                    let other = if let Task::Receive(_, from) = task { from } else { label.run };
                    all.push(message(label, other));
                    continue;
                }
            };
            let run = pipeline.position(stage as usize, action.run);
            let splits = self.schedule == ZeroBubble
                && !loans.iter().any(|loan| loan.from == run || loan.to == run);
            let adds =
                action.pass != Pass::Forward && (action.pass == Pass::BackwardWeights) == splits;
            let mut blocks: Vec<usize> = mesh.runs[run].clone().collect();
            if action.pass != Pass::Forward {
                blocks.reverse();
            }
            for block in blocks {
                // In training, the head is a part of the backward pass.
                let is_later =
                    trains && block + 1 == table.blocks.len() && action.pass == Pass::Forward;
                if action.pass != Pass::BackwardWeights && !is_later {
                    gather(&mut all, block);
                    all.push((What::TensorSum(action), groups[2].clone()));
                }
                if adds && microbatches[action.microbatch] {
                    all.push((What::Gradients(block), groups[0].clone()));
                }
            }
        }
        if self.gathers_ahead {
            // Each gather moves to the place of the one before.
            let gathers = (0..all.len()).filter(|i| matches!(all[*i].0, What::Gather(_)));
            for pair in gathers.collect::<Vec<_>>().windows(2) {
                all[pair[0]..=pair[1]].rotate_right(1);
            }
        }
        all.push((What::Copy, (0..mesh.ranks()).collect()));
        all.into()
    }

    /// The exchanges in which ranks wait for ever.
    fn stuck(&self, change: fn(&mut Vec<Task>)) -> Vec<Exchange> {
        let mut all: Vec<_> =
            (0..self.mesh.ranks()).map(|rank| self.exchanges(rank, change)).collect();
        let mut moved = true;
        while std::mem::take(&mut moved) {
            for rank in 0..all.len() {
                while let Some(next) = all[rank].front().cloned()
                    && next.1.iter().all(|peer| all[*peer as usize].front() == Some(&next))
                {
                    next.1.iter().for_each(|peer| drop(all[*peer as usize].pop_front()));
                    moved = true;
                }
            }
        }
        all.into_iter().filter_map(|mut left| left.pop_front()).collect()
    }
}

/// `COHORT_TEST_CASES` sets the number of meshes.
#[test]
fn no_mesh_deadlocks() {
    let cases = std::env::var("COHORT_TEST_CASES").map_or(400, |n| n.parse().expect("a number"));
    for seed in 0..cases {
        let case = Case::random(seed);
        assert_eq!(case.stuck(|_| ()), [], "seed {seed}: {case:?}");
    }
}

#[test]
fn receiving_only_when_a_pass_needs_it_would_deadlock() {
    fn receive_late(tasks: &mut Vec<Task>) {
        let mut late = Vec::new();
        for task in std::mem::take(tasks) {
            match task {
                Task::Receive(..) => late.push(task),
                Task::Send(_) => tasks.push(task),
                Task::Compute(_) => tasks.extend(late.drain(..).chain([task])),
            }
        }
        tasks.append(&mut late);
    }
    assert!((0..50).any(|seed| !Case::random(seed).stuck(receive_late).is_empty()));
}

#[test]
fn a_message_is_sent_after_its_pass_and_received_before_it_is_needed() {
    check_messages(0..100);
}

#[test]
fn messages_are_sent_and_received_in_time_in_more_rounds() {
    check_messages(100..300);
}

fn check_messages(seeds: std::ops::Range<u64>) {
    for case in seeds.map(Case::random) {
        let (stages, loans) = (case.mesh.stages as usize, case.mesh.loans(&case.table));
        let pipeline = Pipeline::new(case.schedule, stages, case.microbatches(0).len());
        for stage in 0..stages {
            let (mut left, mut computed) = (HashSet::new(), HashSet::new());
            for task in tasks(&pipeline, &loans, true, stage) {
                match task {
                    Task::Compute(action) => {
                        let run = pipeline.position(stage, action.run);
                        left.extend(left_by(&pipeline, &loans, action, run));
                        computed.insert((run, action.microbatch, action.pass == Pass::Forward));
                    }
                    Task::Send(label) => {
                        assert!(left.remove(&label) || matches!(label.cargo, Cargo::Weights(_)));
                    }
                    Task::Receive(Label { cargo, run, microbatch }, _) => {
                        let forward = matches!(cargo, Cargo::Output | Cargo::Weights(_));
                        assert!(!computed.contains(&(run, microbatch, forward)), "{case:?}");
                    }
                }
            }
            assert!(left.is_empty(), "{case:?}");
        }
    }
}
