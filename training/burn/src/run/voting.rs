//! Between two steps, the ranks agree on whether to save, pause, stop, finish or continue.

use std::process;
use std::time::{Duration, Instant};

use burn::module::Module;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Phase, Run};
use crate::error::{Error, Result};
use crate::link::PendingOrders;
use crate::parameters::find_nan;

/// The ranks compare their weights after these steps, and before each periodic checkpoint.
const COMPARISON_STEPS: [u64; 3] = [1, 10, 100];

#[derive(Serialize, Deserialize)]
struct Vote {
    orders: PendingOrders,
    is_ended: bool,
    is_checkpoint_due: bool,
    user_digest: [u8; 32],
}

impl<M: Module, S: Serialize + DeserializeOwned> Run<M, S> {
    /// Returns `None` if training is over, and otherwise the time spent on a checkpoint.
    pub(super) fn agree_on_next_step(&mut self) -> Result<Option<Duration>> {
        if matches!(self.phase, Phase::Finished) {
            return Ok(None);
        }

        loop {
            // Before any exchange, so that a rank that copies this state also learns of the end.
            self.state.progress.is_ended |= self.wants_to_stop;
            let votes = self.vote()?;
            self.state.progress.is_ended = votes.iter().any(|vote| vote.is_ended);

            let step = self.completed();
            let is_complete = self.state.progress.is_ended || step >= self.settings.last_step();
            if is_complete || votes.iter().any(|vote| vote.orders.finish) {
                self.save_and_leave("released")?;
                return Ok(None);
            }

            if votes.iter().any(|vote| vote.orders.stop) {
                self.save_and_leave("stopped")?;
                if self.rank() == 0 {
                    println!("cohort-burn: stopped at step {step}/{}", self.settings.last_step());
                }
                process::exit(0);
            }

            let started_at = Instant::now();
            self.save_if_due(votes.iter().any(|vote| vote.is_checkpoint_due))?;
            if !votes.iter().all(|vote| vote.orders.pause) {
                return Ok(Some(started_at.elapsed()));
            }

            self.link.report("paused", json!({ "step": step }));
            // If the remaining hosts get a notice too, a stop order comes instead of a new group.
            // The ranks are still connected, so they can vote again and save.
            if self.link.regroups_before_stop() {
                self.regroup()?;
            }
        }
    }

    fn vote(&mut self) -> Result<Vec<Vote>> {
        let step = self.completed();
        let is_due_by_steps =
            self.settings.checkpoint_steps.is_some_and(|n| step.is_multiple_of(n));
        let is_due_by_time = self.saved_at.elapsed() >= self.settings.checkpoint_interval;
        let orders = self.link.state().orders;
        let vote = Vote {
            orders,
            is_ended: self.state.progress.is_ended,
            is_checkpoint_due: step > self.saved_step && (is_due_by_steps || is_due_by_time),
            user_digest: self.state.user_digest()?,
        };

        let votes = self.group.gather("starting a step", vote)?;
        match votes.iter().position(|vote| vote.user_digest != votes[0].user_digest) {
            None => Ok(votes),
            Some(rank) => Err(Error::usage(format!(
                "the run's state or best score differs between ranks 0 and {rank} after step {step}; \
                 call state_mut and keep_if_lowest inside the loop, in the same way on every rank"
            ))),
        }
    }

    fn save_if_due(&mut self, is_due: bool) -> Result<()> {
        if (is_due || COMPARISON_STEPS.contains(&self.completed())) && self.synchronize()? {
            self.warn_once(
                "the ranks computed different weights, so they copied those of rank 0; their \
                 hardware or optimizer settings may differ"
                    .into(),
            );
        }

        if is_due {
            self.check_weights()?;
            self.saved_step = self.completed();
            self.saved_at = Instant::now();
            self.is_save_pending = self.rank() == 0;
        }
        if self.is_save_pending && self.rank() == 0 {
            self.try_save()?;
        }
        Ok(())
    }

    /// Keeps ruined weights out of checkpoints and models. A finite loss can have a NaN gradient.
    fn check_weights(&self) -> Result<()> {
        let Some(path) = find_nan(&self.state.module, &self.state.parameters) else {
            return Ok(());
        };
        Err(Error::usage(format!(
            "`{path}` contains NaN after step {}; look for an undefined gradient, as of sqrt(0)",
            self.completed()
        )))
    }

    /// Saves a checkpoint, unless earlier ones are still being uploaded.
    fn try_save(&mut self) -> Result<()> {
        if self.checkpoints.can_save()? {
            let progress = &self.state.progress;
            let mut metrics = progress.metrics.clone();
            metrics.insert("train:loss".into(), progress.loss);

            let packed = self.state.pack(&self.settings)?;
            self.checkpoints.save(progress.completed, &packed, metrics)?;
            self.is_save_pending = false;
        }
        Ok(())
    }

    /// Waits until the last checkpoint is in the store, and then sends the final report.
    fn save_and_leave(&mut self, report: &str) -> Result<()> {
        self.check_weights()?;
        if self.rank() == 0 && self.completed() > 0 {
            self.link.report("busy", json!({ "what": "the last checkpoint" }));
            // An earlier upload may have failed, which this checkpoint makes up for.
            self.checkpoints.flush()?;
            self.try_save()?;
            if let Some(problem) = self.checkpoints.flush()? {
                return Err(Error::retryable(problem));
            }
        }
        self.group.gather("saving the last checkpoint", ())?;

        self.phase = Phase::Finished;
        self.link.state().is_released = true;
        self.link.report(report, json!({ "step": self.completed() }));
        Ok(())
    }
}
