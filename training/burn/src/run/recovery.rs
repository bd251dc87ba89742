//! Forms a group, and gives all its ranks the newest state.
//!
//! When a group breaks, only some ranks may have applied the last step. The checkpoint is read only
//! if no rank has a state that is at least as new.

use std::fs::File;
use std::io;
use std::time::Duration;

use api_job::Rank;
use burn::module::Module;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Phase, Run};
use crate::encoding::{Signature, first_difference};
use crate::error::{Error, ErrorKind, Result};
use crate::model_files::OWN_BINARY;

/// The leader usually notices a dead rank first, and its order arrives within this time.
const REGROUP_WAIT: Duration = Duration::from_millis(300);
/// The request number of a flight log that a rank sends unasked.
const FINAL_FLIGHT_LOG: u64 = 0;
const FLIGHT_LOG_ENTRIES: usize = 64;

/// Identifies the state that a rank holds.
#[derive(PartialEq, Serialize, Deserialize)]
struct StateSummary {
    step: u64,
    weights: [u8; 32],
    user: [u8; 32],
}

impl<M: Module, S: Serialize + DeserializeOwned> Run<M, S> {
    /// Lists what must be equal on all ranks.
    pub(super) fn describe_program(&self) -> Result<Signature> {
        let mut signature = self.state.signature.clone();
        signature.extend(self.settings.data_order());
        signature.insert("microbatches".into(), self.settings.microbatches.to_string());
        signature.insert("the step limit".into(), self.settings.last_step().to_string());

        if self.link.has_worker() {
            let hash = hash_own_binary()
                .map_err(|error| Error::retryable(format!("cannot read {OWN_BINARY}: {error}")))?;
            signature.insert("the binary's hash".into(), hash);
        }
        Ok(signature)
    }

    /// Joins one generation after another, until one is ready to train.
    pub(super) fn regroup(&mut self) -> Result<()> {
        loop {
            match self.join_generation() {
                Err(error) if error.is_interruption() => self.report_interruption(&error),
                result => return result,
            }
        }
    }

    pub(super) fn report_interruption(&self, error: &Error) {
        self.link.report_flight_log(FINAL_FLIGHT_LOG, FLIGHT_LOG_ENTRIES);
        if let ErrorKind::Interrupted { culprit } = error.kind
            && !self.link.regroups_within(REGROUP_WAIT)
        {
            let message = error.to_string();
            let fields = json!({ "step": self.held_step(), "message": message, "blames": culprit });
            self.link.report("broken", fields);
        }
    }

    fn held_step(&self) -> Option<u64> {
        (!matches!(self.phase, Phase::Joining)).then_some(self.completed())
    }

    fn mark_state_as_held(&mut self) {
        if matches!(self.phase, Phase::Joining) {
            self.phase = Phase::BeforeLoop;
        }
    }

    fn join_generation(&mut self) -> Result<()> {
        self.group.join_next_generation(&self.link)?;
        let offer = (self.held_step(), self.signature.clone());
        let offers = self.group.gather("joining", offer)?;
        check_programs_match(&offers, self.rank() as usize)?;

        let newest_step = offers.iter().filter_map(|(step, _)| *step).max();
        let is_in_memory = newest_step.is_some() && newest_step >= self.group.checkpoint_step;
        if !is_in_memory && self.rank() == 0 {
            self.load_checkpoint()?;
        }
        self.synchronize()?;

        let step = self.completed();
        let size = self.world_size();
        self.link.report("running", json!({ "step": step }));
        if !is_in_memory {
            self.saved_step = step;
        } else if self.rank() == 0 {
            println!("cohort-burn: regrouped at step {step} with a world size of {size}");
            // The previous rank 0 may have died before it reported this step's validation.
            if self.reported_step != Some(step) {
                self.record_metrics(self.state.progress.metrics.clone());
            }
        }

        let microbatches = self.settings.microbatches;
        if size > microbatches {
            self.warn_once(format!(
                "only {microbatches} of {size} ranks have work; raise Settings::microbatches"
            ));
        }
        Ok(())
    }

    fn load_checkpoint(&mut self) -> Result<()> {
        if let Some(packed) = self.checkpoints.load()? {
            self.state.restore(packed, &self.settings).map_err(|error| {
                Error::usage(format!(
                    "cannot resume from the checkpoint: {error}; restore the program, or start a new run"
                ))
            })?;
            println!("cohort-burn: continuing from the checkpoint of step {}", self.completed());

            let saved = self.state.progress.microbatches;
            let current = self.settings.microbatches;
            if saved != current {
                self.warn_once(format!(
                    "microbatches has changed from {saved} to {current}, so the weights will differ \
                     from those of an uninterrupted run"
                ));
            }
            if self.state.progress.is_ended {
                self.warn_once("the program has ended this run, so no more steps will run".into());
            }
        }
        self.mark_state_as_held();
        Ok(())
    }

    /// Copies the newest state to the ranks that lack it. Returns whether any did.
    pub(super) fn synchronize(&mut self) -> Result<bool> {
        if self.world_size() == 1 {
            return Ok(false);
        }

        let user = self.state.user_digest()?;
        let summarize = |step| StateSummary { step, weights: self.state.weights_digest(), user };
        let summary = self.held_step().map(summarize);
        let summaries = self.group.gather("comparing the state", summary)?;

        let step_of = |rank: &usize| summaries[*rank].as_ref().map(|summary| summary.step);
        // `max_by_key` returns the last maximum, which is the lowest rank in this order.
        let source = (0..summaries.len()).rev().max_by_key(step_of).unwrap_or(0);
        if summaries.iter().all(|summary| *summary == summaries[source]) {
            return Ok(false);
        }

        let rank = self.rank() as usize;
        let mut packed =
            if rank == source { self.state.pack(&self.settings)?.to_vec() } else { Vec::new() };
        self.group.broadcast(&mut packed, source)?;
        if summaries[rank] != summaries[source] {
            self.state.restore(packed, &self.settings).map_err(|error| {
                Error::usage(format!("rank {rank} cannot use the state of rank {source}: {error}"))
            })?;
            self.mark_state_as_held();
        }
        Ok(true)
    }
}

fn hash_own_binary() -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(OWN_BINARY)?)?;
    Ok(hasher.finalize().to_hex()[..16].to_owned())
}

/// Compares the ranks' signatures. Each offer also has the step of that rank's state, if any.
fn check_programs_match(offers: &[(Option<u64>, Signature)], own_rank: usize) -> Result<()> {
    let first_with_state = offers.iter().position(|(step, _)| step.is_some());
    let reference = first_with_state.unwrap_or(0);

    for rank in std::iter::once(own_rank).chain(0..offers.len()) {
        let difference = first_difference(&offers[rank].1, &offers[reference].1);
        let Some([name, found, expected]) = difference else { continue };
        let message = format!(
            "the ranks differ: {name} is {found} on rank {rank} and {expected} on rank {reference}; \
             run the same binary with the same module and data on every rank"
        );

        // A wrong newcomer must not cost the other ranks their state.
        if first_with_state.is_some() && rank != own_rank {
            return Err(Error::interrupted(message, Some(Rank(rank as u32))));
        }
        return Err(Error::usage(message));
    }
    Ok(())
}
