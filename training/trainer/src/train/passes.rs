//! The forward and backward passes of a rank: its blocks, for the microbatches of its lanes, in the order
//! of the pipeline's schedule. With one stage that is one microbatch after another.

use std::time::Instant;

use algorithms::{PendingSums, SUMS, Sums};
use api::job::Schedule;
use ops::{Device, Flat, Mode, StepKey};

use super::stage::{Host, StagePasses};
use super::{Trainer, stateless};
use crate::error::TrainError;
use crate::parallel::{OwnLane, Pass, Pipeline, Source, Task, Weights, tasks};
use crate::recovery::held::Held;
use crate::train::moment::Moment;
use crate::train::samples::StepSamples;

/// A microbatch that this rank's data-parallel place computes.
pub(super) struct Unit {
    turn: OwnLane,
    /// Numbered over the whole step, or over the validation data.
    microbatch: u64,
    /// Samples of the step before it.
    offset: u64,
    /// Its samples.
    indices: Vec<u64>,
    /// Whether it completes the gradients of its lane.
    ends_lane: bool,
}

/// Units, and the sums of those whose loss this rank computes.
pub(super) struct Pending(Vec<Unit>, Vec<Option<PendingSums>>);

/// The units that count and whose loss this rank has computed, with their sums.
pub(super) type Found = Vec<(Unit, Sums)>;

impl Trainer {
    /// Forward and backward pass of this rank's lanes. Sums over ranks begin as soon as gradients are
    /// complete. Adds the time for which the device waited for samples to `data`.
    pub(super) fn compute_lanes(
        &mut self,
        held: &Held,
        (step, drawn): (u64, StepSamples),
        data: &mut f64,
    ) -> Result<Pending, TrainError> {
        let mut units = Vec::new();
        for turn in self.lanes.turns().to_vec() {
            let microbatches = self.lanes.microbatches(turn.lane);
            for microbatch in microbatches.clone() {
                let (offset, indices) = self.draw(&drawn, microbatch);
                let ends_lane = microbatch + 1 == microbatches.end;
                units.push(Unit { turn, microbatch, offset, indices, ends_lane });
            }
        }
        self.recorder.set_tag(format_args!("step {step} forward and backward"));
        let found = self.run_units(held, &units, Some(step), data);
        self.weights.clear();
        Ok(Pending(units, found?))
    }

    /// Waits for the device, and reads the sums and the elements of `also` in one download. They can still be wrong, if the
    /// exchange of another rank has failed. So nothing may use them before the next sum over all ranks has succeeded.
    pub(super) fn download(
        &mut self,
        device: Device,
        Pending(units, sums): Pending,
        also: Flat,
    ) -> Result<(Found, Vec<f32>), TrainError> {
        let counted = |(unit, sums): (Unit, Option<_>)| {
            sums.filter(|_| unit.turn.counts).map(|sums| (unit, sums))
        };
        let (units, sums): (Vec<_>, Vec<_>) =
            units.into_iter().zip(sums).filter_map(counted).unzip();
        let (sums, also) = PendingSums::read(&sums, also);
        if sums.is_empty() && also.is_empty() {
            device.gpu().inspect(|gpu| gpu.wait());
        }
        self.groups.check()?;
        Ok((units.into_iter().zip(sums).collect(), also))
    }

    /// The sums of a step over all ranks, followed by those of its samples.
    pub(super) fn sums_of_step(
        &mut self,
        found: &Found,
        drawn: &StepSamples,
    ) -> Result<Vec<f64>, TrainError> {
        let width = SUMS + drawn.sums();
        self.losses = Default::default();
        let lanes = sum_lanes(found, width, |unit, found, sums| {
            self.losses.note(unit.microbatch, found[0]);
            drawn.add(&mut sums[SUMS..], unit.offset, &unit.indices);
        });
        Ok(self.lanes.reduce(&mut *self.groups.world.turn(), &lanes, width)?)
    }

    /// The sums over the validation data. The lanes share them, so that the result has the same bits for
    /// any number of ranks.
    pub(super) fn validate(&mut self, held: &Held) -> Result<Vec<f64>, TrainError> {
        let Some(data) = &held.problem().validation else { return Ok(vec![0.0; SUMS]) };
        let size = u64::from(held.spec.batch.microbatch_size());
        let total = data.len().div_ceil(size);
        // Ranks that gather weights from each other must all run the same number of passes.
        let longest = total.div_ceil(u64::from(held.spec.batch.lanes.get()));
        let mut units = Vec::new();
        for turn in self.lanes.turns() {
            let own = self.lanes.deal(turn.lane, total);
            let passes = if self.mesh.shards() > 1 { longest } else { own.end - own.start };
            for microbatch in own.start..own.start + passes {
                let turn = OwnLane { counts: turn.counts && microbatch < own.end, ..*turn };
                let microbatch = microbatch.min(total - 1);
                let first = microbatch * size;
                let indices = (first..data.len().min(first + size)).collect();
                units.push(Unit { turn, microbatch, offset: 0, indices, ends_lane: false });
            }
        }
        let mut weights = Weights::new(&self.mesh, &held.table, self.place.rank.0);
        std::mem::swap(&mut weights, &mut self.weights);
        let found = self.run_units(held, &units, None, &mut 0.0);
        self.weights = weights;
        let (found, _) = self.download(held.device, Pending(units, found?), Flat::default())?;
        let lanes = sum_lanes(&found, SUMS, |_, _, _| {});
        Ok(self.lanes.reduce(&mut *self.groups.world.turn(), &lanes, SUMS)?)
    }

    /// Runs the passes of all units: for training if there is a `step`, else only forward. Returns the
    /// sums of each unit whose loss this rank has computed.
    fn run_units(
        &mut self,
        held: &Held,
        units: &[Unit],
        step: Option<u64>,
        data: &mut f64,
    ) -> Result<Vec<Option<PendingSums>>, TrainError> {
        let (Held { spec, table, state, .. }, problem) = (held, held.problem());
        let Some(state) = state else { return Err(stateless()) };
        let rank = self.place.rank.0;
        let pipeline = Pipeline {
            schedule: match step {
                None => Schedule::Gpipe,
                // Nothing waits, so no more than one microbatch need be in memory.
                Some(_) if self.mesh.stages == 1 => Schedule::OneForwardOneBackward,
                Some(_) => spec.parallel.schedule,
            },
            stages: self.mesh.stages as usize,
            microbatches: units.len(),
            runs: self.mesh.runs.len() / self.mesh.stages as usize,
        };
        let stage = self.mesh.place(rank).1 as usize;
        let (peers, stages, matrices) = self.groups.parts();
        let host = Host {
            weights: &mut self.weights,
            frozen: &held.frozen,
            gradients: &mut *self.gradients,
            source: Source { table, state, peers },
            lanes: &self.lanes,
            matrices,
            control: &self.control,
            turn: None,
            lane: vec![Flat::default(); table.entries.len()],
            error: None,
        };
        let mut passes =
            StagePasses::new(held, (&self.mesh, stage), (host, stages), step.is_some())?;
        for task in tasks(&pipeline, &self.mesh.loans(table), step.is_some(), stage) {
            let action = match task {
                Task::Compute(action) => action,
                Task::Send(label) => {
                    passes.send(label)?;
                    continue;
                }
                Task::Receive(label, from) => {
                    passes.expect(label, from)?;
                    continue;
                }
            };
            let (microbatch, unit) = (action.microbatch, &units[action.microbatch]);
            let at = (pipeline.position(stage, action.run), microbatch);
            match action.pass {
                Pass::Forward => {
                    let key = step.map(|step| StepKey {
                        seed: spec.seed,
                        step,
                        microbatch: unit.microbatch,
                    });
                    let mut batch = None;
                    let samples = match &problem.validation {
                        Some(validation) if step.is_none() => validation,
                        _ => &problem.train,
                    };
                    if passes.needs_data(at.0) || samples.is_packed() {
                        let (fetching, idle) = (Instant::now(), Moment::now(held.device));
                        batch = Some(samples.microbatch(&unit.indices, key)?);
                        // If a GPU is still busy with earlier passes, it has lost no time.
                        if idle.is_past() {
                            *data += fetching.elapsed().as_secs_f64();
                        }
                    }
                    passes.forward(at, key.map_or(Mode::Evaluate, Mode::Train), batch)?;
                }
                pass @ (Pass::Backward | Pass::BackwardInput) => {
                    let turn = unit.ends_lane.then_some(unit.turn);
                    passes.backward(at, turn, pass == Pass::BackwardInput)?;
                }
                Pass::BackwardWeights => passes.add_later(at)?,
            }
        }
        let mut found = passes.finish()?;
        // All ranks of a tensor group have the same loss.
        found.retain(|_, _| self.mesh.tensor_place(rank) == 0);
        Ok((0..units.len()).map(|unit| found.remove(&unit)).collect())
    }
}

/// Adds what was found for units within their lanes, in order. `add` gets each of them, and
/// the sums of its lane, to add more after the first ones.
fn sum_lanes(
    found: &Found,
    width: usize,
    mut add: impl FnMut(&Unit, &Sums, &mut [f64]),
) -> Vec<(u32, Vec<f64>)> {
    let mut lanes: Vec<(u32, Vec<f64>)> = Vec::new();
    for (unit, found) in found {
        if lanes.last().is_none_or(|(lane, _)| *lane != unit.turn.lane) {
            lanes.push((unit.turn.lane, vec![0.0; width]));
        }
        if let Some((_, sums)) = lanes.last_mut() {
            sums.iter_mut().zip(found).for_each(|(sum, found)| *sum += found);
            add(unit, found, sums);
        }
    }
    lanes
}
