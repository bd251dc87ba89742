//! Reads a rank's reports from its control socket.

use std::sync::{Arc, Mutex};

use api::diagnosis::flight::FlightLog;
use api::lock;
use api::protocol::session::{FINAL_FLIGHT_LOG_REQUEST, RankMessage, RankReport, WorkerMessage};
use api::{Step, TaskId};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{Notify, watch};

use super::report_validator::{MAX_LINE_BYTES, ReportValidator};
use super::{LiveTaskState, MAX_REPORT_BYTES};
use crate::output::flight::DiagnosticsWriter;
use crate::output::metrics::MetricsRecorder;
use crate::tasks::ledger::Ledger;

/// The failure that a rank reports before exiting with an error code.
pub(super) struct ReportedFailure {
    pub(super) message: String,
    pub(super) retryable: bool,
    pub(super) damaged_step: Option<Step>,
}

/// Reads a rank's reports into the ledger, which queues them for the leader.
pub(super) struct ReportReader {
    pub(super) id: TaskId,
    pub(super) ledger: Arc<Ledger>,
    pub(super) recorder: MetricsRecorder,
    pub(super) diagnostics_writer: DiagnosticsWriter,
    /// Holds the reason once a kill has been requested.
    pub(super) kill_request: watch::Receiver<Option<String>>,
    pub(super) reported_failure: Arc<Mutex<Option<ReportedFailure>>>,
    /// Notified when the final flight log (the rank's most recent operations) arrives.
    pub(super) final_flight_log: Arc<Notify>,
    pub(super) live_state: Arc<LiveTaskState>,
}

impl ReportReader {
    /// Reads until the rank closes the socket. Fails on a malformed report. `validator` is set for
    /// user programs.
    pub(super) async fn run(
        self,
        socket: OwnedReadHalf,
        mut validator: Option<ReportValidator>,
    ) -> Result<(), String> {
        let max_bytes = if validator.is_some() { MAX_LINE_BYTES } else { MAX_REPORT_BYTES };
        let mut socket = BufReader::new(socket);
        let mut line = Vec::new();

        loop {
            line.clear();
            let mut limited_socket = (&mut socket).take(max_bytes as u64 + 1);
            let read_result = limited_socket.read_until(b'\n', &mut line).await;
            if line.last() != Some(&b'\n') {
                if line.len() > max_bytes {
                    return Err(format!("it sent a report of more than {max_bytes} bytes"));
                }
                // The socket is closed, perhaps in the middle of a line because the rank was
                // killed.
                drop(read_result);
                return Ok(());
            }

            if let Some(validator) = &mut validator {
                validator.throttle(line.len()).await;
            }
            let mut rank_message: RankMessage = serde_json::from_slice(&line)
                .map_err(|error| format!("it sent something that is not a report: {error}"))?;
            if let Some(validator) = &mut validator {
                if !validator.validate(&mut rank_message)?
                    || !self.recorder.record_user_report(&mut rank_message)
                {
                    continue;
                }
            } else {
                self.recorder.record_report(&rank_message);
            }

            match rank_message {
                RankMessage { report: RankReport::Flight { request, log }, .. } => {
                    self.handle_flight_log(request, log);
                }
                RankMessage { report: RankReport::Stacks { threads, missing_reason }, .. } => {
                    self.live_state.stack_response.deliver((threads, missing_reason));
                }
                RankMessage { report: RankReport::Profile { request, response }, .. } => {
                    let task = self.id.clone();
                    self.ledger.queue_response(&WorkerMessage::Profile { request, task, response });
                }
                RankMessage { report: RankReport::Points(_), .. } => {}
                RankMessage { report: RankReport::TransformProgress(progress), .. }
                    if !progress.is_finished =>
                {
                    self.ledger.report_once(&self.id, rank_message);
                }
                // Never resend a replica's measurements. A new leader would receive the whole
                // backlog at once, and count all its requests as a single interval.
                RankMessage { report: RankReport::Measured { .. }, .. } => {
                    self.ledger.report_once(&self.id, rank_message);
                }
                rank_message => {
                    if rank_message.report == RankReport::waiting_for_store() {
                        self.live_state.store_wait_reported.notify_waiters();
                    }
                    if let RankReport::Failed { message, retryable, damaged_checkpoint, .. } =
                        &rank_message.report
                    {
                        let message = message.clone();
                        let retryable = *retryable;
                        let failure = ReportedFailure {
                            message,
                            retryable,
                            damaged_step: *damaged_checkpoint,
                        };
                        *lock(&self.reported_failure) = Some(failure);
                    }
                    self.ledger.report(&self.id, rank_message);
                }
            }
        }
    }

    /// Returns a flight log to its requester, or saves it to the store if it is the final one.
    fn handle_flight_log(&self, request: u64, log: Option<Box<FlightLog>>) {
        if request != FINAL_FLIGHT_LOG_REQUEST {
            let task = self.id.clone();
            let reason = match log {
                Some(_) => String::new(),
                None => "it has just been started".to_owned(),
            };
            return self.ledger.queue_response(&WorkerMessage::Flight {
                request,
                task,
                log,
                missing_reason: reason,
            });
        }

        if let Some(mut log) = log {
            let kill_message =
                || self.kill_request.borrow().as_ref().map(|reason| format!("killed: {reason}"));
            log.exit_reason = log.exit_reason.take().or_else(kill_message);
            self.diagnostics_writer.save_flight_log(&self.id, &log);
        }
        self.final_flight_log.notify_one();
    }
}
