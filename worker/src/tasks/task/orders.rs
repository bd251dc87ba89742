//! Passes orders to a process: through its socket, or as a signal if it does not read them.

use std::io;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::TaskId;
use api::protocol::session::{FLIGHT_LAST, RankOrder, WorkerMessage};
use serde::Serialize;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::mpsc;

use super::link::Link;
use crate::output::metrics::Recorder;
use crate::tasks::process::Group;
use crate::tasks::run_folder::RunFolders;

/// Writes orders until the rank closes its end of the socket.
pub(super) async fn write_orders(
    mut socket: OwnedWriteHalf,
    first: RankOrder,
    mut orders: mpsc::Receiver<RankOrder>,
) {
    let mut next = Some(first);
    while let Some(order) = next {
        if write(&mut socket, &order).await.is_err() {
            break;
        }
        next = orders.recv().await;
    }
    // Discards further orders, so that the queue does not fill up.
    while orders.recv().await.is_some() {}
    drop(socket);
}

async fn write(socket: &mut OwnedWriteHalf, order: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(order)?;
    line.push(b'\n');
    socket.write_all(&line).await
}

/// A user's program. While it is a rank, it reads its orders. Before and after that it only gets the order to stop, as a
/// signal, and only once: many programs end at once after a second one.
pub(super) struct ProgramOrders {
    pub(super) task: TaskId,
    pub(super) folders: Arc<RunFolders>,
    pub(super) group: Group,
    pub(super) recorder: Recorder,
    /// Absent: it has no socket.
    pub(super) link: Option<Arc<Link>>,
}

impl ProgramOrders {
    /// `connected`: gives the connection when the program becomes a rank.
    pub(super) async fn run(
        self,
        mut orders: mpsc::Receiver<RankOrder>,
        mut connected: mpsc::Receiver<OwnedWriteHalf>,
    ) {
        let place = self.link.as_ref().and_then(|link| link.offer.place.clone());
        // What it gets after its hello: its place, unless it is a spare, and the last order of each kind since then.
        let mut missed = Vec::from_iter(place.map(|place| RankOrder::Regroup(Box::new(place))));
        // It stays open to the end: the program takes the end of the stream for that of its worker.
        let mut socket = None;
        let mut was_signalled = false;
        loop {
            let order = tokio::select! {
                biased;
                Some(mut own) = connected.recv() => {
                    if !matches!(missed.first(), Some(RankOrder::Regroup(_))) {
                        // If this fails, the program has ended.
                        let _ = write(&mut own, &json!({ "order": "spare" })).await;
                    }
                    for order in &missed {
                        self.tell(&mut own, order).await;
                    }
                    socket = Some(own);
                    continue;
                }
                order = orders.recv() => order,
            };
            let Some(order) = order else { return };
            if let (RankOrder::Regroup(place), Some(link)) = (&order, &self.link) {
                self.recorder.joins(place.generation, place.rank);
                if let Some(staged) = link.staged.get() {
                    staged.joins(place.generation, place.restore.clone());
                }
                missed.clear();
            }
            if let Some(socket) = &mut socket
                && self.tell(socket, &order).await
            {
                continue;
            }
            match order {
                RankOrder::Flight { request, .. } => self.has_no_flight(request),
                RankOrder::Stacks => {}
                order => {
                    if matches!(order, RankOrder::Stop { .. }) && !was_signalled {
                        was_signalled = true;
                        before_signal(&self.folders, &self.task, &self.group, false).await;
                        self.group.terminate();
                    }
                    missed.retain(|other| discriminant(other) != discriminant(&order));
                    missed.push(order);
                }
            }
        }
    }

    /// Writes an order. Returns false if the program is no rank any more.
    async fn tell(&self, socket: &mut OwnedWriteHalf, order: &RankOrder) -> bool {
        let Some(link) = self.link.as_ref().filter(|link| !link.is_over.is_cancelled()) else {
            return false;
        };
        match order {
            RankOrder::Stop { .. } => link.is_stopped.store(true, Ordering::Relaxed),
            RankOrder::Regroup(_) => link.is_stopped.store(false, Ordering::Relaxed),
            RankOrder::Flight { request, .. } if *request != FLIGHT_LAST => {
                link.questions.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
        matches!(link.is_over.run_until_cancelled(write(socket, order)).await, Some(Ok(())))
    }

    fn has_no_flight(&self, request: u64) {
        if let Some(link) = self.link.as_ref().filter(|_| request != FLIGHT_LAST) {
            let (task, why) = (self.task.clone(), "its program is not in a training loop".into());
            link.ledger.answer(&WorkerMessage::Flight { request, task, log: None, why });
        }
    }
}

/// Notes which files the process has open. This takes some milliseconds.
pub(super) async fn before_signal(
    folders: &Arc<RunFolders>,
    task: &TaskId,
    group: &Group,
    is_kill: bool,
) {
    let (folders, task) = (Arc::clone(folders), task.clone());
    let descendants = group.descendants.clone();
    let noted =
        tokio::task::spawn_blocking(move || folders.before_signal(&task, &descendants, is_kill));
    drop(noted.await);
}
