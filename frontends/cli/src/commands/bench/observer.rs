//! Observes a job's steps and generations for `cluster bench recovery`. A new *generation* begins
//! whenever the job's ranks are restarted or regrouped.

use std::time::{Duration, Instant};

use api::protocol::events::JobEvent;
use api::records::{JobStatus, Phase};
use client::EventStream;
use tokio_stream::StreamExt;

use super::measure::TimedStep;
use crate::error::{CliError, Result};
use crate::follow::format_status;

/// The job counts as hung after this long without an event.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of steps that a generation completes before the next fault.
const STEPS_BETWEEN_FAULTS: u64 = 3;

/// Consumes a job's events, and remembers its latest status and step.
pub struct JobObserver {
    events: EventStream,
    /// The last status.
    pub status: Option<JobStatus>,
    /// The last step, and when it was reported.
    pub last_step: Option<TimedStep>,
}

/// The first step of a new generation, and the last one before it.
pub struct Resumption {
    /// When the leader reported the new generation.
    pub decided_at: Option<Instant>,
    /// The last step of the previous generation.
    pub last_old_step: TimedStep,
    /// The first step of the new generation.
    pub first_new_step: TimedStep,
}

impl Resumption {
    /// Returns when the first microbatch of the new generation started.
    pub fn started_at(&self) -> Instant {
        let (metrics, reported_at) = &self.first_new_step;
        reported_at.checked_sub(Duration::from_secs_f64(metrics.time.total)).unwrap_or(*reported_at)
    }

    /// Returns the number of steps that had already been reported but had to be repeated.
    pub fn steps_lost(&self) -> u64 {
        let (last_old, _) = &self.last_old_step;
        let (first_new, _) = &self.first_new_step;
        (last_old.step.0 + 1).saturating_sub(first_new.step.0)
    }
}

impl JobObserver {
    /// Creates an observer of a job's event stream.
    pub fn new(events: EventStream) -> Self {
        Self { events, status: None, last_step: None }
    }

    /// Returns the generation that is running or starting.
    pub fn generation(&self) -> api::Generation {
        self.status.as_ref().map(|status| status.generation).unwrap_or_default()
    }

    /// Returns the next event. Fails if the job ends or hangs.
    pub async fn next_event(&mut self) -> Result<JobEvent> {
        let event = tokio::time::timeout(HANG_TIMEOUT, self.events.next()).await;
        let closed_error = || CliError::internal("the connection closed before the job ended");
        let hang_error = |_| {
            CliError::internal(format!("the job made no progress for {} s", HANG_TIMEOUT.as_secs()))
        };
        let event = event.map_err(hang_error)?.ok_or_else(closed_error)??;

        match &event {
            JobEvent::Status(status) => {
                if status.phase.is_terminal() {
                    let description = format_status(status.phase, &status.reason);
                    return Err(CliError::internal(format!("the job {description}")));
                }
                self.status = Some((**status).clone());
            }
            JobEvent::Step(metrics) => self.last_step = Some((metrics.clone(), Instant::now())),
            _ => {}
        }
        Ok(event)
    }

    /// Waits until a generation with this number of ranks has completed `STEPS_BETWEEN_FAULTS`
    /// steps.
    pub async fn wait_until_steady(&mut self, ranks: u32) -> Result<()> {
        let mut steps = 0;
        let mut generation = self.generation();
        while steps < STEPS_BETWEEN_FAULTS {
            let has_all_ranks = |status: &JobStatus| {
                status.phase == Phase::Running && status.gang.len() == ranks as usize
            };
            let is_running = self.status.as_ref().is_some_and(has_all_ranks);
            match self.next_event().await? {
                JobEvent::Step(_) if is_running => steps += 1,
                // Only a new generation resets the count, not every status update.
                JobEvent::Status(status) if status.generation != generation => {
                    steps = 0;
                    generation = status.generation;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Waits for the first step of a generation after `generation`. The job must have completed a
    /// step before.
    pub async fn wait_for_resumption(&mut self, generation: api::Generation) -> Result<Resumption> {
        let no_step_error = || CliError::internal("the job has not completed a step yet");
        let mut last_old_step = self.last_step.clone().ok_or_else(no_step_error)?;
        let mut decided_at = None;
        let mut is_running = false;

        loop {
            match self.next_event().await? {
                JobEvent::Status(status) if status.generation > generation => {
                    decided_at.get_or_insert_with(Instant::now);
                    is_running = status.phase == Phase::Running;
                }
                JobEvent::Step(_) => {
                    let step = self.last_step.clone().ok_or_else(no_step_error)?;
                    if is_running {
                        return Ok(Resumption { decided_at, last_old_step, first_new_step: step });
                    }
                    // The new generation is not running yet, so this step still belongs to the
                    // previous one.
                    last_old_step = step;
                }
                _ => {}
            }
        }
    }
}
