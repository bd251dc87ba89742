//! Observes a job's steps and restarts (*generations*) for `cluster bench recovery`.

use std::time::{Duration, Instant};

use api::protocol::events::JobEvent;
use api::records::{JobStatus, Phase};
use client::EventStream;
use tokio_stream::StreamExt;

use super::measure::TimedStep;
use crate::error::{CliError, Result};
use crate::follow::sentence;

/// The job counts as hung after this long without an event.
const GUARD: Duration = Duration::from_secs(120);
/// Number of steps that a generation completes before the next fault.
const STEPS_BETWEEN: u64 = 3;

/// Consumes a job's events, and remembers its latest status and step.
pub struct View {
    events: EventStream,
    /// The last status.
    pub status: Option<JobStatus>,
    /// The last step, and when it was reported.
    pub step: Option<TimedStep>,
}

/// The first step of a new generation, and the last one before it.
pub struct Resumed {
    /// When the leader reported the new generation.
    pub decided: Option<Instant>,
    /// The last step of the previous generation.
    pub before: TimedStep,
    /// The first step of the new generation.
    pub after: TimedStep,
}

impl Resumed {
    /// Returns when the first microbatch of the new generation started.
    pub fn begun(&self) -> Instant {
        let (metrics, told) = &self.after;
        told.checked_sub(Duration::from_secs_f64(metrics.time.total)).unwrap_or(*told)
    }

    /// Returns the number of steps that had already been reported but had to be repeated.
    pub fn steps_lost(&self) -> u64 {
        let (last_old, _) = &self.before;
        let (first_new, _) = &self.after;
        (last_old.step.0 + 1).saturating_sub(first_new.step.0)
    }
}

impl View {
    /// Creates an observer of a job's event stream.
    pub fn new(events: EventStream) -> Self {
        Self { events, status: None, step: None }
    }

    /// Returns the generation that is running or starting.
    pub fn generation(&self) -> api::Generation {
        self.status.as_ref().map(|status| status.generation).unwrap_or_default()
    }

    /// Returns the next event. Fails if the job ends or hangs.
    pub async fn next(&mut self) -> Result<JobEvent> {
        let event = tokio::time::timeout(GUARD, self.events.next()).await;
        let gone = || CliError::internal("the connection closed before the job ended");
        let hangs =
            |_| CliError::internal(format!("the job did nothing for {} s", GUARD.as_secs()));
        let event = event.map_err(hangs)?.ok_or_else(gone)??;

        match &event {
            JobEvent::Status(status) => {
                if status.phase.is_terminal() {
                    let text = sentence(status.phase, &status.reason);
                    return Err(CliError::internal(format!("the job {text}")));
                }
                self.status = Some((**status).clone());
            }
            JobEvent::Step(metrics) => self.step = Some((metrics.clone(), Instant::now())),
            _ => {}
        }
        Ok(event)
    }

    /// Waits until a generation with this number of ranks has completed some steps.
    pub async fn steady(&mut self, ranks: u32) -> Result<()> {
        let (mut steps, mut generation) = (0, self.generation());
        while steps < STEPS_BETWEEN {
            let is_whole =
                |s: &JobStatus| s.phase == Phase::Running && s.gang.len() == ranks as usize;
            let is_running = self.status.as_ref().is_some_and(is_whole);
            match self.next().await? {
                JobEvent::Step(_) if is_running => steps += 1,
                // Only a new generation resets the count, not every status update.
                JobEvent::Status(status) if status.generation != generation => {
                    (steps, generation) = (0, status.generation);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Waits for the first step of a generation after `generation`. The job must have completed a
    /// step before.
    pub async fn resumed(&mut self, generation: api::Generation) -> Result<Resumed> {
        let none = || CliError::internal("the job has not completed a step yet");
        let mut before = self.step.clone().ok_or_else(none)?;
        let mut decided = None;
        let mut is_running = false;

        loop {
            match self.next().await? {
                JobEvent::Status(status) if status.generation > generation => {
                    decided.get_or_insert_with(Instant::now);
                    is_running = status.phase == Phase::Running;
                }
                JobEvent::Step(_) => {
                    let step = self.step.clone().ok_or_else(none)?;
                    if is_running {
                        return Ok(Resumed { decided, before, after: step });
                    }
                    // This step ended before the change, or after the rank was lost.
                    before = step;
                }
                _ => {}
            }
        }
    }
}
