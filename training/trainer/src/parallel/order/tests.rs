//! Simulates the exchanges of all ranks in random meshes, assuming the worst case: each exchange
//! blocks its rank until all peers reach it.

use std::collections::{HashSet, VecDeque};
use std::num::NonZeroU32;

use algorithms::{Init, ParamSpec, ParamTable};
use api::job::PipelineSchedule::{self, *};
use api::job::{BatchConfig, ParallelConfig};

use super::*;
use crate::parallel::{LanePlan, Mesh};

/// Identifies an exchange. All participants must agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExchangeKind {
    Message(StageMessageId),
    TensorSum(StageAction),
    Gather(usize),
    Gradients(usize),
    Backup,
}

/// An exchange, and the ranks that take part.
type Exchange = (ExchangeKind, Vec<u32>);

/// A training step or validation pass on a random mesh.
#[derive(Debug)]
struct MeshCase {
    mesh: Mesh,
    table: ParamTable,
    batch: BatchConfig,
    schedule: PipelineSchedule,
    /// The number of validation microbatches, or `None` for a training step.
    validation: Option<u64>,
    /// Whether the next block is gathered early, as it is from the second step on.
    prefetches_weights: bool,
}

impl MeshCase {
    fn random(mut seed: u64) -> Self {
        let mut random_below = |end: u32| {
            seed = seed
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            ((seed >> 33) % u64::from(end)) as u32
        };
        let one_plus = |number: u32| NonZeroU32::MIN.saturating_add(number);

        let schedule =
            [Gpipe, OneForwardOneBackward, Interleaved, ZeroBubble][random_below(4) as usize];
        let data = 1 + random_below(3);
        let pipeline = one_plus(random_below(5));
        let tensor = one_plus(random_below(2));
        let blocks = 2 * pipeline.get() + random_below(4);

        // Some blocks tie a parameter to an earlier block, and the head is often tied to the first.
        let block = |block: u32| {
            let is_tied = block + 1 == blocks && random_below(2) == 0;
            let other = if is_tied {
                Some(0)
            } else {
                (random_below(8) == 0).then(|| random_below(block + 1))
            };
            let names = [block].into_iter().chain(other.filter(|other| *other != block));
            names.map(|name| ParamSpec::vector(format!("{name}"), 10, Init::Zeros)).collect()
        };
        let table = ParamTable::new((0..blocks).map(block).collect::<Vec<_>>());

        let zero = random_below(4) as u8;
        let parallel = ParallelConfig { pipeline, tensor, schedule, zero, ..Default::default() };
        let ranks = data * pipeline.get() * tensor.get();
        let lanes = one_plus(data - 1 + random_below(9));
        let global = lanes.saturating_mul(one_plus(random_below(3)));
        Self {
            mesh: Mesh::new(&parallel, &table, ranks).expect("it fits"),
            table,
            batch: BatchConfig {
                global,
                lanes,
                microbatch: Some(NonZeroU32::MIN),
                ..Default::default()
            },
            schedule,
            validation: (random_below(4) == 0).then(|| 1 + u64::from(random_below(20))),
            prefetches_weights: random_below(2) == 0,
        }
    }

    /// Returns, for each of a data-parallel rank's microbatches, whether it starts gradient
    /// exchanges.
    fn gradient_exchange_flags(&self, data_rank: u32) -> Vec<bool> {
        let lanes = LanePlan::new(&self.batch, &self.mesh, data_rank);
        let mut flags = Vec::new();
        for assigned_lane in lanes.assigned_lanes() {
            let count = match self.validation {
                Some(total) if self.mesh.shards() > 1 => {
                    total.div_ceil(self.batch.lanes.get().into())
                }
                Some(total) => lanes.item_range(assigned_lane.lane, total).count() as u64,
                None => self.batch.microbatches_per_lane().into(),
            };
            let exchanges_gradients =
                self.mesh.zero_stage >= 2 || lanes.assigned_lanes().last() == Some(assigned_lane);
            flags.extend((1..=count).map(|number| exchanges_gradients && number == count));
        }
        flags
    }

    /// Returns a rank's exchanges as `train/stage.rs` issues them, after applying `reorder` to its
    /// tasks.
    fn exchanges(&self, rank: u32, reorder: fn(&mut Vec<PipelineTask>)) -> VecDeque<Exchange> {
        let Self { mesh, table, .. } = self;
        let coordinates_of = |rank| {
            [
                mesh.data_rank_and_stage(rank).0,
                mesh.data_rank_and_stage(rank).1,
                mesh.tensor_rank(rank),
            ]
        };
        // This rank's data-parallel (0), pipeline (1) and tensor-parallel (2) groups.
        let groups = [0, 1, 2].map(|axis| -> Vec<u32> {
            let is_member = |other: &u32| {
                (0..3).all(|i| i == axis || coordinates_of(*other)[i] == coordinates_of(rank)[i])
            };
            (0..mesh.ranks()).filter(is_member).collect()
        });
        let [data_rank, stage, _] = coordinates_of(rank);
        let stages = mesh.stages as usize;
        let message = |message_id, chunk: usize| {
            let other = groups[1][chunk % stages];
            (ExchangeKind::Message(message_id), vec![rank.min(other), rank.max(other)])
        };

        let exchange_flags = self.gradient_exchange_flags(data_rank);
        let is_training = self.validation.is_none();
        let pipeline = PipelineLayout {
            schedule: if is_training { self.schedule } else { Gpipe },
            stages,
            microbatches: exchange_flags.len(),
            runs: mesh.chunks.len() / stages,
        };
        let tied_params = mesh.tied_params(table);
        let mut tasks = stage_tasks(&pipeline, &tied_params, is_training, stage as usize);
        reorder(&mut tasks);

        let mut sequence = Vec::new();
        let mut gathered_blocks = HashSet::new();
        let mut gather = |sequence: &mut Vec<Exchange>, block: usize| {
            if mesh.shards() > 1 && (gathered_blocks.insert(block) || mesh.zero_stage == 3) {
                sequence.push((ExchangeKind::Gather(block), groups[0].clone()));
            }
        };
        let owned_ties =
            tied_params.iter().filter(|tie| tie.owner_chunk % stages == stage as usize);
        owned_ties.for_each(|tie| gather(&mut sequence, tie.block));

        for task in tasks {
            let action = match task {
                PipelineTask::Compute(action) => action,
                PipelineTask::Send(message_id) | PipelineTask::Receive(message_id, _) => {
                    let other = if let PipelineTask::Receive(_, from) = task {
                        from
                    } else {
                        message_id.chunk
                    };
                    sequence.push(message(message_id, other));
                    continue;
                }
            };

            let chunk = pipeline.position(stage as usize, action.run);
            let splits_backward = self.schedule == ZeroBubble
                && !tied_params
                    .iter()
                    .any(|tie| tie.owner_chunk == chunk || tie.user_chunk == chunk);
            let adds_gradients = action.pass != PassKind::Forward
                && (action.pass == PassKind::BackwardWeights) == splits_backward;
            let mut blocks: Vec<usize> = mesh.chunks[chunk].clone().collect();
            if action.pass != PassKind::Forward {
                blocks.reverse();
            }

            for block in blocks {
                // In training, the last block's forward computation is deferred to the backward
                // pass.
                let is_deferred = is_training
                    && block + 1 == table.blocks.len()
                    && action.pass == PassKind::Forward;
                if action.pass != PassKind::BackwardWeights && !is_deferred {
                    gather(&mut sequence, block);
                    sequence.push((ExchangeKind::TensorSum(action), groups[2].clone()));
                }
                if adds_gradients && exchange_flags[action.microbatch] {
                    sequence.push((ExchangeKind::Gradients(block), groups[0].clone()));
                }
            }
        }

        if self.prefetches_weights {
            // Each gather moves to the position of the previous one.
            let gathers =
                (0..sequence.len()).filter(|i| matches!(sequence[*i].0, ExchangeKind::Gather(_)));
            for pair in gathers.collect::<Vec<_>>().windows(2) {
                sequence[pair[0]..=pair[1]].rotate_right(1);
            }
        }
        sequence.push((ExchangeKind::Backup, (0..mesh.ranks()).collect()));
        sequence.into()
    }

    /// Returns the exchanges on which ranks wait forever.
    fn deadlocked_exchanges(&self, reorder: fn(&mut Vec<PipelineTask>)) -> Vec<Exchange> {
        let mut queues: Vec<_> =
            (0..self.mesh.ranks()).map(|rank| self.exchanges(rank, reorder)).collect();
        let mut made_progress = true;
        while std::mem::take(&mut made_progress) {
            for rank in 0..queues.len() {
                while let Some(next) = queues[rank].front().cloned()
                    && next.1.iter().all(|peer| queues[*peer as usize].front() == Some(&next))
                {
                    next.1.iter().for_each(|peer| drop(queues[*peer as usize].pop_front()));
                    made_progress = true;
                }
            }
        }

        queues.into_iter().filter_map(|mut queue| queue.pop_front()).collect()
    }
}

/// `COHORT_TEST_CASES` sets the number of meshes.
#[test]
fn no_mesh_deadlocks() {
    let cases = std::env::var("COHORT_TEST_CASES").map_or(400, |n| n.parse().expect("a number"));
    for seed in 0..cases {
        let case = MeshCase::random(seed);
        assert_eq!(case.deadlocked_exchanges(|_| ()), [], "seed {seed}: {case:?}");
    }
}

#[test]
fn receiving_only_when_a_pass_needs_it_would_deadlock() {
    fn receive_late(tasks: &mut Vec<PipelineTask>) {
        let mut deferred = Vec::new();
        for task in std::mem::take(tasks) {
            match task {
                PipelineTask::Receive(..) => deferred.push(task),
                PipelineTask::Send(_) => tasks.push(task),
                PipelineTask::Compute(_) => tasks.extend(deferred.drain(..).chain([task])),
            }
        }
        tasks.append(&mut deferred);
    }
    assert!(
        (0..50).any(|seed| !MeshCase::random(seed).deadlocked_exchanges(receive_late).is_empty())
    );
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
    for case in seeds.map(MeshCase::random) {
        let stages = case.mesh.stages as usize;
        let tied_params = case.mesh.tied_params(&case.table);
        let pipeline =
            PipelineLayout::new(case.schedule, stages, case.gradient_exchange_flags(0).len());
        for stage in 0..stages {
            let mut unsent = HashSet::new();
            let mut computed_passes = HashSet::new();
            for task in stage_tasks(&pipeline, &tied_params, true, stage) {
                match task {
                    PipelineTask::Compute(action) => {
                        let chunk = pipeline.position(stage, action.run);
                        unsent.extend(outgoing_messages(&pipeline, &tied_params, action, chunk));
                        computed_passes.insert((
                            chunk,
                            action.microbatch,
                            action.pass == PassKind::Forward,
                        ));
                    }
                    PipelineTask::Send(message_id) => {
                        assert!(
                            unsent.remove(&message_id)
                                || matches!(message_id.kind, StageMessageKind::Weights(_))
                        );
                    }
                    PipelineTask::Receive(StageMessageId { kind, chunk, microbatch }, _) => {
                        let is_forward =
                            matches!(kind, StageMessageKind::Output | StageMessageKind::Weights(_));
                        assert!(
                            !computed_passes.contains(&(chunk, microbatch, is_forward)),
                            "{case:?}"
                        );
                    }
                }
            }
            assert!(unsent.is_empty(), "{case:?}");
        }
    }
}
