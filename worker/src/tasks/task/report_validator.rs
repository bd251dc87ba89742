//! Validates the reports of a user program that acts as a rank. The reports are untrusted: the
//! program must not be able to choose a store key, send numbers that the leader cannot compute
//! with, or crowd out other tasks' reports.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::diagnosis::flight::MAX_FLIGHT_ENTRIES;
use api::protocol::events::{StepMetrics, StepTime};
use api::protocol::session::{FINAL_FLIGHT_LOG_REQUEST, RankMessage, RankReport};
use api::{Generation, Rank, Step};
use tokio::time::{Instant, sleep_until};

use super::exit::truncate_message;
use super::link::ProgramLink;

/// The maximum length of a report line.
pub(super) const MAX_LINE_BYTES: usize = 512 << 10;
/// Limits the state reports per generation (one formation of the process group). The worker must
/// retain them until the leader has them. A rank normally sends about five.
const MAX_STATE_REPORTS: u32 = 64;
/// A command's status shows only the first warning.
const MAX_WARNINGS: u32 = 8;
/// Limits the process groups in a flight log.
const MAX_PROCESS_GROUPS: usize = 16;
/// The sustained rate limit is 10,000 lines or 20 MB per second. A faster program has to wait.
const COST_PER_LINE: Duration = Duration::from_micros(100);
const COST_PER_BYTE: Duration = Duration::from_nanos(50);
const BURST_ALLOWANCE: Duration = Duration::from_secs(1);
/// These bounds keep sums and products of steps and seconds from overflowing.
const MAX_STEP: u64 = 1 << 40;
const MAX_SECONDS: f64 = 1e6;

/// Validates and rate-limits one process's reports.
pub(super) struct ReportValidator {
    link: Arc<ProgramLink>,
    /// The current generation, and the number of state reports received in it.
    state_reports: (Generation, u32),
    warning_count: u32,
    /// Each line pushes this time forward by its cost. The reader sleeps once it is too far in the
    /// future.
    budget_used_until: Instant,
}

impl ReportValidator {
    pub(super) fn new(link: Arc<ProgramLink>) -> Self {
        Self {
            state_reports: (link.live_state.generation(), 0),
            warning_count: 0,
            budget_used_until: Instant::now(),
            link,
        }
    }

    /// Charges a line against the rate limit, and sleeps if the limit is exceeded.
    pub(super) async fn throttle(&mut self, line_bytes: usize) {
        let now = Instant::now();
        self.budget_used_until =
            self.budget_used_until.max(now) + COST_PER_LINE + COST_PER_BYTE * line_bytes as u32;
        if self.budget_used_until > now + BURST_ALLOWANCE {
            sleep_until(self.budget_used_until - BURST_ALLOWANCE).await;
        }
    }

    /// Sanitizes a report in place. Returns whether to forward it, or an error describing the
    /// protocol violation.
    pub(super) fn validate(&mut self, rank_message: &mut RankMessage) -> Result<bool, String> {
        let RankMessage { generation, report } = rank_message;
        let link = &*self.link;
        let identity = self.link.live_state.process_identity();
        if *generation > identity.generation {
            return Err(format!(
                "it sent a report of {generation}, but is in {}",
                identity.generation
            ));
        }

        let world_size = link.live_state.world_size();
        let is_valid_rank = |rank: &Rank| rank.0 < world_size;
        // Only rank 0 reports steps, but this process may have been rank 0 in an earlier
        // generation.
        let should_forward_step = identity.rank == Rank(0) || *generation < identity.generation;

        match report {
            RankReport::Step(metrics) => {
                return sanitize_step_metrics(metrics, is_valid_rank).map(|()| should_forward_step);
            }
            RankReport::Evaluation(points) | RankReport::Points(points) => {
                return validate_step(points.step).map(|()| true);
            }
            RankReport::Busy { activity } => {
                *activity = truncate_message(activity);
                // These exact texts pause deadlines. Alter them, so that a program cannot pause
                // its own limits.
                if activity == RankReport::BUSY_WITH_STORE
                    || activity == RankReport::BUSY_WITH_INPUT
                {
                    activity.push_str(" (reported by the program)");
                }
                return Ok(true);
            }
            RankReport::Warning { text } => {
                *text = truncate_message(text);
                self.warning_count = self.warning_count.saturating_add(1);
                return Ok(self.warning_count <= MAX_WARNINGS);
            }
            RankReport::Stacks { missing_reason, .. } => {
                *missing_reason = truncate_message(missing_reason);
                return Ok(true);
            }
            RankReport::Flight { request, log } => {
                if let Some(log) = log {
                    // The log's store key is built from these fields, so the program must not
                    // choose them.
                    log.generation = identity.generation;
                    log.rank = identity.rank;
                    log.world_size = world_size;

                    // Bound the entries, because the leader compares them pairwise.
                    let surplus = log.entries.len().saturating_sub(MAX_FLIGHT_ENTRIES);
                    log.entries.drain(..surplus);
                    log.groups.truncate(MAX_PROCESS_GROUPS);
                    for group in &mut log.groups {
                        group.members.retain(is_valid_rank);
                        group.members.truncate(world_size as usize);
                    }
                }

                // Forward a flight log only if one was requested.
                if *request != FINAL_FLIGHT_LOG_REQUEST {
                    let ordering = Ordering::Relaxed;
                    let decrement = |count: u32| count.checked_sub(1);
                    return Ok(link
                        .pending_flight_requests
                        .try_update(ordering, ordering, decrement)
                        .is_ok());
                }
            }
            RankReport::Listening { address, .. } if address.ip() != link.offer.host => {
                let listen_ip = address.ip();
                let host = link.offer.host;
                return Err(format!("it listens on {listen_ip}, but must listen on {host}"));
            }
            RankReport::Listening { fingerprint, .. } | RankReport::Ready { fingerprint } => {
                *fingerprint = truncate_message(fingerprint);
            }
            RankReport::Broken { step, message, culprit_rank }
            | RankReport::Failed { damaged_checkpoint: step, message, culprit_rank, .. } => {
                step.map(validate_step).transpose()?;
                *message = truncate_message(message);
                *culprit_rank = culprit_rank.filter(is_valid_rank);
            }
            RankReport::Running { step } | RankReport::Paused { step } => validate_step(*step)?,
            RankReport::Stopped { step, .. } => {
                validate_step(*step)?;
                link.is_stopped.store(true, Ordering::Relaxed);
            }
            RankReport::Released { step } => {
                validate_step(*step)?;
                link.has_finished_training.store(true, Ordering::Relaxed);
                link.leave_rank_mode();
            }
            RankReport::Data { .. }
            | RankReport::ProvenanceDetected { .. }
            | RankReport::Measured { .. }
            | RankReport::TransformProgress(_)
            | RankReport::RulesEvaluated { .. }
            | RankReport::Checkpoint(_)
            | RankReport::Progressed
            | RankReport::FittingSizes { .. }
            | RankReport::HardwareError { .. }
            | RankReport::Profile { .. }
            | RankReport::Finished(_) => {
                return Err("it sent a report that only its worker may send".into());
            }
        }

        let previous_count =
            if self.state_reports.0 == identity.generation { self.state_reports.1 } else { 0 };
        self.state_reports = (identity.generation, previous_count + 1);
        match previous_count < MAX_STATE_REPORTS {
            true => Ok(true),
            false => {
                Err(format!("it sent more than {MAX_STATE_REPORTS} state reports in {generation}"))
            }
        }
    }
}

fn validate_step(step: Step) -> Result<(), String> {
    match step.0 <= MAX_STEP {
        true => Ok(()),
        false => Err(format!("it reported step {}, but the limit is {MAX_STEP}", step.0)),
    }
}

fn sanitize_step_metrics(
    metrics: &mut StepMetrics,
    is_valid_rank: impl Fn(&Rank) -> bool,
) -> Result<(), String> {
    let StepTime {
        total,
        data,
        compute,
        communication,
        communication_mean,
        network,
        communication_total,
        checkpoint,
    } = &mut metrics.time;

    let times = [total, data, compute, communication, communication_total, checkpoint];
    for seconds in times.into_iter().chain(communication_mean).chain(network) {
        *seconds = seconds.clamp(0.0, MAX_SECONDS);
    }

    metrics.slowest = metrics.slowest.filter(|slowest| is_valid_rank(&slowest.rank));
    // Only the ranks of a job measure this.
    metrics.gpu = None;
    validate_step(metrics.step).and(validate_step(metrics.last_step))
}
