//! Reads what a rank reports on its control socket.

use std::sync::{Arc, Mutex};

use api::diagnosis::flight::FlightLog;
use api::lock;
use api::protocol::session::{FLIGHT_LAST, RankLine, RankReport, WorkerMessage};
use api::{Step, TaskId};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::{Notify, watch};

use super::screen::{LINE_BYTES_MAX, Screen};
use super::{Now, REPORT_BYTES_MAX};
use crate::output::flight::FlightKeeper;
use crate::output::metrics::Recorder;
use crate::tasks::ledger::Ledger;

/// What a rank reports before it exits with a code.
pub(super) struct Failed {
    pub(super) message: String,
    pub(super) retryable: bool,
    pub(super) damaged: Option<Step>,
}

/// Reads the reports of a rank into the ledger.
pub(super) struct Reader {
    pub(super) id: TaskId,
    pub(super) ledger: Arc<Ledger>,
    pub(super) recorder: Recorder,
    pub(super) flights: FlightKeeper,
    /// Why the task will be killed, if it will.
    pub(super) kill: watch::Receiver<Option<String>>,
    pub(super) failed: Arc<Mutex<Option<Failed>>>,
    /// Notified when the last flight log has arrived.
    pub(super) said_last: Arc<Notify>,
    pub(super) now: Arc<Now>,
}

impl Reader {
    /// Reads until the rank closes its end of the socket. Fails if a report cannot be read. `screen` is given for a
    /// user's program.
    pub(super) async fn run(
        self,
        socket: OwnedReadHalf,
        mut screen: Option<Screen>,
    ) -> Result<(), String> {
        let bytes_max = if screen.is_some() { LINE_BYTES_MAX } else { REPORT_BYTES_MAX };
        let mut socket = BufReader::new(socket);
        let mut line = Vec::new();
        loop {
            line.clear();
            let mut bounded = (&mut socket).take(bytes_max as u64 + 1);
            let read = bounded.read_until(b'\n', &mut line).await;
            if line.last() != Some(&b'\n') {
                if line.len() > bytes_max {
                    return Err(format!("it sent a report of more than {bytes_max} bytes"));
                }
                // The socket is closed, perhaps in the middle of a line because the rank was
                // killed.
                drop(read);
                return Ok(());
            }
            if let Some(screen) = &mut screen {
                screen.pace(line.len()).await;
            }
            let mut line: RankLine = serde_json::from_slice(&line)
                .map_err(|error| format!("it sent something that is not a report: {error}"))?;
            if let Some(screen) = &mut screen {
                if !screen.check(&mut line)? || !self.recorder.record_of_program(&mut line) {
                    continue;
                }
            } else {
                self.recorder.record_report(&line);
            }
            match line {
                RankLine { report: RankReport::Flight { request, log }, .. } => {
                    self.flight(request, log);
                }
                RankLine { report: RankReport::Stacks { threads, absent }, .. } => {
                    self.now.stacks.give((threads, absent));
                }
                RankLine { report: RankReport::Points(_), .. } => {}
                RankLine { report: RankReport::Answered(progress), .. } if !progress.is_last => {
                    self.ledger.report_once(&self.id, line);
                }
                // A new leader would take the requests of a long time for those of one interval.
                RankLine { report: RankReport::Measured { .. }, .. } => {
                    self.ledger.report_once(&self.id, line);
                }
                line => {
                    if line.report == RankReport::waiting_for_store() {
                        self.now.waits_for_store.notify_waiters();
                    }
                    if let RankReport::Failed { message, retryable, damaged, .. } = &line.report {
                        let (message, retryable) = (message.clone(), *retryable);
                        let failed = Failed { message, retryable, damaged: *damaged };
                        *lock(&self.failed) = Some(failed);
                    }
                    self.ledger.report(&self.id, line);
                }
            }
        }
    }

    /// A flight log goes to whoever asked for it, and the last one to the store.
    fn flight(&self, request: u64, log: Option<Box<FlightLog>>) {
        if request != FLIGHT_LAST {
            let task = self.id.clone();
            let why = match log {
                Some(_) => String::new(),
                None => "it has just been started".to_owned(),
            };
            return self.ledger.answer(&WorkerMessage::Flight { request, task, log, why });
        }
        if let Some(mut log) = log {
            let killed = || self.kill.borrow().as_ref().map(|why| format!("killed: {why}"));
            log.ending = log.ending.take().or_else(killed);
            self.flights.keep(&self.id, &log);
        }
        self.said_last.notify_one();
    }
}
