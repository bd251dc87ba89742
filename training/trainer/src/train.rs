//! The step loop of one rank.
//!
//! In a step, this rank computes the gradients of its blocks for the microbatches of its lanes; the lanes
//! of all ranks are summed in a fixed tree; the sum is divided by the number of targets; and the
//! optimiser applies it. A step does not need the coordinator. Between two steps the ranks agree, in one
//! small all-reduce, on stopping and on finished checkpoint shards.

mod adapted;
mod archive;
pub(crate) mod divergence;
mod ending;
mod learning;
mod moment;
pub(crate) mod norm;
pub(crate) mod optimizer;
pub(crate) mod order;
mod passes;
pub(crate) mod samples;
pub(crate) mod schedule;
pub(crate) mod slowest;
mod stage;
mod step;

use std::sync::Once;
use std::time::Instant;

use api::Rank;
use api::protocol::control::Control;
use api::protocol::events::{Evaluation, Slowest, StepMetrics};
use api::protocol::session::{RankReport, StopCause};
use collective::{FlightRecorder, ReduceOp};

use crate::checkpoints::{Checkpoints, Details};
use crate::error::TrainError;
use crate::parallel::{Gradients, Groups, Lanes, Mesh, Weights, gradients};
use crate::recovery::held::Held;
use crate::recovery::place::Place;
use crate::train::divergence::Losses;
use crate::train::order::SampleOrder;
use crate::train::samples::StepSamples;
use crate::train::slowest::slowest;

/// How a rank's work in a generation ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The job ran to its last step and the model is written.
    Finished,
    /// The job was asked to stop, and its state is saved.
    Stopped,
    /// All ranks left the group between two steps, to meet again in the next generation.
    Paused,
}

/// One rank in one generation.
pub struct Trainer {
    place: Place,
    mesh: Mesh,
    lanes: Lanes,
    order: SampleOrder,
    groups: Groups,
    checkpoints: Checkpoints,
    weights: Weights,
    gradients: Box<dyn Gradients>,
    control: Control,
    recorder: FlightRecorder,
    started: Instant,
    /// When a GPU was given the last update. The host does not wait for it, so the time of the next step begins then.
    updating_since: Option<Instant>,
    /// Time that each lane of this rank took in the last step, in microseconds.
    microbatch_micros: i64,
    /// Time that this rank waited for others in the last step, in microseconds.
    waited_micros: i64,
    /// Mean of this waiting time over all ranks in the step before, in seconds.
    waited_mean: Option<f64>,
    /// The slowest rank in the step before.
    slowest: Option<Slowest>,
    /// The losses of this rank's microbatches in the current step.
    losses: Losses,
    pace: learning::Pace,
    /// The last step that was reported.
    announced: Option<u64>,
}

/// A decision between two steps to stop or to pause.
enum Boundary {
    Stop(StopCause),
    /// This step is the last one.
    Finish,
    Pause,
}

impl Trainer {
    /// This rank's share of the work in formed groups.
    pub fn new(
        held: &Held,
        place: &Place,
        mesh: Mesh,
        groups: Groups,
        checkpoints: Checkpoints,
        control: Control,
        recorder: FlightRecorder,
    ) -> Self {
        let lanes = Lanes::new(&held.spec.batch, &mesh, mesh.place(place.rank.0).0);
        Self {
            place: place.clone(),
            order: SampleOrder::new(
                held.spec.seed,
                held.training.network().map_or(1, |it| it.train.len()),
            ),
            weights: Weights::new(&mesh, &held.table, place.rank.0),
            gradients: gradients(&held.table, &lanes, &mesh, place.rank.0),
            mesh,
            lanes,
            groups,
            checkpoints,
            control,
            recorder,
            started: Instant::now(),
            updating_since: None,
            microbatch_micros: 0,
            waited_micros: 0,
            waited_mean: None,
            slowest: None,
            losses: Losses::default(),
            pace: learning::Pace::new(),
            announced: None,
        }
    }

    /// Steps until the job ends, is asked to stop, or pauses. After an error, `held` has the state
    /// after the last complete step.
    pub fn run(&mut self, held: &mut Held) -> Result<End, TrainError> {
        let ended = self.steps(held);
        if ended.is_err() {
            algorithms::free_abandoned_passes();
            self.report_committed();
        }
        ended
    }

    fn steps(&mut self, held: &mut Held) -> Result<End, TrainError> {
        // A rank that has just joined knows of no earlier end, and all must agree.
        held.last_step = Held::planned_end(&held.spec, &held.training);
        // The generation before may have ended before it did what was due after its last step.
        if held.step().0 > 0 {
            held.end_if_done();
            self.checkpoint_if_due(held)?;
            self.evaluate_if_due(held)?;
            if let Some(end) = self.boundary(held)? {
                return Ok(end);
            }
        }
        while held.step().0 < held.last_step {
            let step = if held.learner().is_some() { Self::learn } else { Self::step };
            if let Some(metrics) = step(self, held)? {
                self.announce(held, metrics)?;
            }
            self.evaluate_if_due(held)?;
            if let Some(end) = self.boundary(held)? {
                return Ok(end);
            }
        }
        if held.progress.evaluated != Some(held.step()) {
            self.evaluate(held)?;
        }
        self.finish(held)
    }

    /// Between two steps, stops or pauses if that was asked for.
    fn boundary(&mut self, held: &mut Held) -> Result<Option<End>, TrainError> {
        match self.agree_on_boundary(held)? {
            None => Ok(None),
            Some(Boundary::Stop(why)) => self.stop_here(held, why).map(Some),
            Some(Boundary::Finish) => {
                held.last_step = held.step().0;
                Ok(None)
            }
            Some(Boundary::Pause) => {
                self.report_committed();
                if let Some(left) = self.checkpoints.unfinished().filter(|_| self.is_first()) {
                    println!(
                        "step {}: pausing before the checkpoint at step {} is complete: it is dropped",
                        held.step().0,
                        left.0
                    );
                }
                Ok(Some(End::Paused))
            }
        }
    }

    fn evaluate_if_due(&mut self, held: &mut Held) -> Result<(), TrainError> {
        if held.evaluation_is_due(held.step(), &held.progress) {
            self.evaluate(held)?;
        }
        Ok(())
    }

    /// Reports complete checkpoints before the group ends, so that they are not lost.
    fn report_committed(&mut self) {
        for fact in self.checkpoints.committed().unwrap_or_default() {
            // If the worker is gone, this process ends too.
            let _ = self.control.report(&RankReport::Checkpoint(fact));
        }
    }

    fn is_first(&self) -> bool {
        self.place.rank == Rank(0)
    }

    fn checkpoint_if_due(&mut self, held: &Held) -> Result<f64, TrainError> {
        let step = held.step();
        if !held.checkpoint_is_due(step) || self.saved_recently(held)? {
            return Ok(0.0);
        }
        if self.checkpoints.skips() {
            if self.is_first() {
                println!("step {}: no checkpoint, the one before is still being written", step.0);
            }
            return Ok(0.0);
        }
        // The update is no part of the checkpoint's time.
        held.device.gpu().inspect(|gpu| gpu.wait());
        let begin = Instant::now();
        self.stage(held)?;
        Ok(begin.elapsed().as_secs_f64())
    }

    fn stage(&mut self, held: &Held) -> Result<(), TrainError> {
        let Some(state) = &held.state else { return Err(stateless()) };
        self.recorder.set_tag(format_args!("checkpoint at step {}", state.step.0));
        let mut metrics = held.progress.metrics.clone();
        if held.progress.evaluated != Some(state.step) {
            // The validation of an earlier step says nothing about this one.
            metrics.retain(|name, _| !name.starts_with("validation:"));
        }
        let mut turn = self.groups.world.turn();
        let details = Details { metrics, samples: held.progress.samples };
        self.checkpoints.stage(&mut *turn, state.step, &held.table, state, details)
    }

    /// Reports the step, and the checkpoints that have been completed meanwhile.
    fn announce(&mut self, held: &Held, metrics: StepMetrics) -> Result<(), TrainError> {
        if !self.is_first() {
            return Ok(());
        }
        let lines = (held.last_step / 20).max(1);
        // A learner does not report every step.
        let before = self.announced.replace(metrics.step.0).unwrap_or(metrics.step.0 - 1);
        if metrics.step.0 / lines > before / lines || metrics.step.0 == held.last_step {
            let loss = metrics.loss.map_or(String::new(), |loss| format!(" loss {loss:.4}"));
            let rate =
                metrics.learning_rate.map_or(String::new(), |rate| format!(" rate {rate:.3e}"));
            let (step, speed) = (metrics.step.0, metrics.samples_per_second);
            println!("step {step}/{}{loss}{rate} {speed:.1} samples/s", held.last_step);
        }
        self.control.report(&RankReport::Step(metrics))?;
        for fact in self.checkpoints.committed()? {
            self.control.report(&RankReport::Checkpoint(fact))?;
        }
        Ok(())
    }

    /// One small all-reduce over votes: whether a rank wants to stop, whether all can pause, and
    /// whether all shards of the pending checkpoint are written.
    fn agree_on_boundary(&mut self, held: &Held) -> Result<Option<Boundary>, TrainError> {
        let used = self.started.elapsed() + self.place.elapsed.0;
        let time_up = held.spec.stop.max_time.is_some_and(|limit| used >= limit.0);
        let step = held.step().0;
        self.recorder.set_tag(format_args!("agreement after step {step}"));
        let ordered = self.control.stop_requested();
        let finish = self.control.model_requested().into();
        let pause = self.control.pause_requested();
        let shards = self.checkpoints.shards_done()?;
        let (ordered, time_up, pause) = (ordered.into(), time_up.into(), pause.into());
        let mut votes = vec![ordered, time_up, shards, pause, self.waited_micros, finish];
        // One place per rank for the time that its lanes took.
        let times = votes.len()..votes.len() + self.place.world_size as usize;
        votes.resize(times.end, 0);
        votes[times.start + self.place.rank.0 as usize] = self.microbatch_micros;
        votes.extend(held.device.gpu().map(|_| ops::gpu::fallbacks() as i64));
        self.groups.world.turn().all_reduce(votes.as_mut_slice().into(), ReduceOp::Sum)?;
        if votes.get(times.end).is_some_and(|fallbacks| *fallbacks > 0) && self.is_first() {
            warn_of_fallback(step);
        }
        self.slowest = slowest(&votes[times]);
        let [ordered, time_up, shards, pause, waited, finish] = votes[..6] else {
            return Err(stateless());
        };
        self.waited_mean = Some(waited as f64 / 1e6 / f64::from(self.place.world_size));
        self.checkpoints.agree(&mut *self.groups.world.turn(), shards)?;
        if step >= held.last_step {
            return Ok(None);
        }
        // If the job's time is used up, it ends even if it was also asked to stop. The order to
        // pause goes to every rank, and takes effect when all ranks have it.
        let by_time = (time_up > 0).then_some(Boundary::Stop(StopCause::MaxTime));
        let by_order = (ordered > 0).then_some(Boundary::Stop(StopCause::Order));
        let all_pause = pause == i64::from(self.place.world_size);
        let by_order = (finish > 0).then_some(Boundary::Finish).or(by_order);
        Ok(by_time.or(by_order).or(all_pause.then_some(Boundary::Pause)))
    }

    /// Validation over the whole set. The lanes share it, so that the result has the same bits for
    /// any number of ranks.
    fn evaluate(&mut self, held: &mut Held) -> Result<(), TrainError> {
        let step = held.step();
        held.progress.evaluated = Some(step);
        if held.training.network().is_none_or(|problem| problem.validation.is_none()) {
            return Ok(());
        }
        self.recorder.set_tag(format_args!("validation at step {}", step.0));
        self.busy("validation")?;
        self.updating_since = None;
        let sums = self.validate(held).inspect_err(|_| held.progress.evaluated = None)?;
        let names = ["validation:loss", "validation:accuracy"].map(str::to_owned);
        held.progress.metrics.extend(names.into_iter().zip(loss_and_accuracy(&sums)));
        self.checkpoints.evaluated(step, &held.progress.metrics);
        self.report_evaluation(held, Evaluation { step, metrics: held.progress.metrics.clone() })
    }

    /// The samples of a microbatch, and how many of the step's come before them.
    fn draw(&mut self, step: &StepSamples, microbatch: u64) -> (u64, Vec<u64>) {
        let (offset, count) = self.lanes.samples(microbatch);
        (offset, self.order.samples(step.first + offset, count))
    }

    /// Reports that no step ends for a while.
    fn busy(&self, what: &str) -> Result<(), TrainError> {
        if self.is_first() {
            self.control.report(&RankReport::Busy { what: what.to_owned() })?;
        }
        Ok(())
    }
}

/// Says once that a rank has downloaded a tensor to compute with it.
fn warn_of_fallback(step: u64) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        println!(
            "step {step}: an operation without a GPU kernel ran on the processor: the results are right, but steps are slower"
        );
    });
}

/// The error when the group is broken off while this rank computes.
fn interrupted() -> TrainError {
    let reason = "the step was abandoned: its group is broken off".to_owned();
    collective::CollectiveError::Aborted { reason }.into()
}

fn stateless() -> TrainError {
    api::protocol::control::ControlError("a step without a state".into()).into()
}

/// Both per target, from the sums over all microbatches.
fn loss_and_accuracy(sums: &[f64]) -> [f64; 2] {
    let targets = sums[1].max(1.0);
    [sums[0] / targets, sums[4] / targets]
}
