//! Delivers orders (control messages) to a process through its socket, or as a signal if it does
//! not read orders.

use std::io;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::TaskId;
use api::protocol::session::{FINAL_FLIGHT_LOG_REQUEST, RankOrder, WorkerMessage};
use serde::Serialize;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;

use super::link::ProgramLink;
use crate::output::metrics::MetricsRecorder;
use crate::tasks::process::ProcessGroup;
use crate::tasks::run_folder::RunFolders;

/// Writes orders until the rank closes its end of the socket.
pub(super) async fn write_orders(
    mut socket: OwnedWriteHalf,
    first_order: RankOrder,
    mut orders: mpsc::Receiver<RankOrder>,
) {
    let mut next_order = Some(first_order);
    while let Some(order) = next_order {
        if write_json_line(&mut socket, &order).await.is_err() {
            break;
        }
        next_order = orders.recv().await;
    }

    // Discards further orders, so that the queue does not fill up.
    while orders.recv().await.is_some() {}
    drop(socket);
}

async fn write_json_line(socket: &mut OwnedWriteHalf, order: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(order)?;
    line.push(b'\n');
    socket.write_all(&line).await
}

/// Forwards orders to a user program.
///
/// The program reads orders only while it is a rank. Otherwise it receives only the stop order, as
/// a signal. The signal is sent once, because many programs exit immediately on a second one.
/// It is held back while the program listens for notices, so that shells, launchers and data
/// loaders keep running until all ranks have saved.
pub(super) struct OrderForwarder {
    pub(super) task: TaskId,
    pub(super) folders: Arc<RunFolders>,
    pub(super) group: ProcessGroup,
    pub(super) recorder: MetricsRecorder,
    /// `None` if the program has no socket.
    pub(super) link: Option<Arc<ProgramLink>>,
}

impl OrderForwarder {
    /// Forwards orders until the channel closes. `socket_receiver` yields the connection once the
    /// program becomes a rank.
    pub(super) async fn run(
        self,
        mut orders: mpsc::Receiver<RankOrder>,
        mut socket_receiver: mpsc::Receiver<OwnedWriteHalf>,
    ) {
        let assignment = self.link.as_ref().and_then(|link| link.offer.initial_placement.clone());
        // The orders to replay once the program connects: its assignment, then the latest order of
        // each kind. A spare (standby process) has no assignment.
        let mut missed_orders =
            Vec::from_iter(assignment.map(|assignment| RankOrder::Regroup(Box::new(assignment))));
        // Keep the socket open, because the program interprets EOF as its worker exiting.
        let mut socket = None;
        let mut was_signalled = false;
        let mut must_stop = false;

        loop {
            let order = tokio::select! {
                biased;
                Some(mut new_socket) = socket_receiver.recv() => {
                    if !matches!(missed_orders.first(), Some(RankOrder::Regroup(_))) {
                        // A failed write means that the program has exited.
                        let _ = write_json_line(&mut new_socket, &json!({ "order": "spare" })).await;
                    }
                    for order in &missed_orders {
                        self.send_order(&mut new_socket, order).await;
                    }
                    socket = Some(new_socket);
                    continue;
                }
                () = self.wait_for_notice_listeners(), if must_stop && !was_signalled => {
                    was_signalled = true;
                    self.terminate().await;
                    continue;
                }
                order = orders.recv() => order,
            };
            let Some(order) = order else { return };

            if let (RankOrder::Regroup(assignment), Some(link)) = (&order, &self.link) {
                self.recorder.set_rank(assignment.generation, assignment.rank);
                if let Some(staged) = link.staged_checkpoints.get() {
                    staged.join_generation(assignment.generation, assignment.restore.clone());
                }
                missed_orders.clear();
            }

            if let Some(socket) = &mut socket
                && self.send_order(socket, &order).await
            {
                continue;
            }

            match order {
                RankOrder::Flight { request, .. } => self.respond_without_flight_log(request),
                RankOrder::Stacks => {}
                order => {
                    if let RankOrder::Stop { peer_failed, .. } = order
                        && !was_signalled
                    {
                        must_stop = true;
                        // The ranks cannot save together once one of them has failed.
                        if peer_failed || !self.send_stop_notice() {
                            was_signalled = true;
                            self.terminate().await;
                        }
                    }
                    missed_orders.retain(|other| discriminant(other) != discriminant(&order));
                    missed_orders.push(order);
                }
            }
        }
    }

    /// Returns false if no process of the program listens for notices.
    fn send_stop_notice(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.stop_notice.send(true).is_ok())
    }

    /// Waits until no process of the program listens for notices.
    async fn wait_for_notice_listeners(&self) {
        if let Some(link) = &self.link {
            link.stop_notice.closed().await;
        }
    }

    async fn terminate(&self) {
        record_open_files(&self.folders, &self.task, &self.group, false).await;
        self.group.terminate();
    }

    /// Writes an order. Returns false if the program is no longer a rank.
    async fn send_order(&self, socket: &mut OwnedWriteHalf, order: &RankOrder) -> bool {
        let Some(link) = self.link.as_ref().filter(|link| !link.rank_finished.is_cancelled())
        else {
            return false;
        };

        match order {
            RankOrder::Stop { .. } => link.is_stopped.store(true, Ordering::Relaxed),
            RankOrder::Regroup(_) => link.is_stopped.store(false, Ordering::Relaxed),
            RankOrder::Flight { request, .. } if *request != FINAL_FLIGHT_LOG_REQUEST => {
                link.pending_flight_requests.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }

        matches!(
            link.rank_finished.run_until_cancelled(write_json_line(socket, order)).await,
            Some(Ok(()))
        )
    }

    fn respond_without_flight_log(&self, request: u64) {
        if let Some(link) = self.link.as_ref().filter(|_| request != FINAL_FLIGHT_LOG_REQUEST) {
            let task = self.task.clone();
            let missing_reason = "its program is not in a training loop".into();
            link.ledger.queue_response(&WorkerMessage::Flight {
                request,
                task,
                log: None,
                missing_reason,
            });
        }
    }
}

/// Records which files the process has open, before it is signalled. Takes a few milliseconds.
pub(super) async fn record_open_files(
    folders: &Arc<RunFolders>,
    task: &TaskId,
    group: &ProcessGroup,
    is_kill: bool,
) {
    let folders = Arc::clone(folders);
    let task = task.clone();
    let descendants = group.descendants.clone();
    let recording = tokio::task::spawn_blocking(move || {
        folders.record_open_files(&task, &descendants, is_kill)
    });
    drop(recording.await);
}
