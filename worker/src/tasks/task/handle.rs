//! How the agent gives orders to a running task, stops it and kills it.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::diagnosis::stacks::StackDump;
use api::protocol::session::{RankOrder, Regroup};
use api::{Generation, Name, Rank};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;

use crate::output::flight::FlightKeeper;
use crate::tasks::program::Program;
use crate::tasks::stacks::{self, Answer, Subject};
use crate::tasks::strays::is_stopped;

/// Number of orders that can wait for a rank. A rank that reads none of them hangs.
pub(super) const ORDER_QUEUE: usize = 1_024;
/// When a rank has to leave, how long the leader can take to hand its work over before the rank is
/// asked to save a checkpoint.
const HAND_OVER_MAX: Duration = Duration::from_secs(15);
/// The reason for killing a task that did not stop.
pub(crate) const OVERSTAYED: &str = "it did not stop in time";

/// What is known about a task's process. Its generation and rank are those that it was last given,
/// which may differ from those that it was started with.
pub(super) struct Now {
    /// 0 until the process runs.
    pid: AtomicU32,
    generation: AtomicU64,
    rank: AtomicU32,
    /// Only known for a user's program.
    world_size: AtomicU32,
    /// It waits for a place among the ranks, in any generation.
    pub(super) is_spare: Arc<AtomicBool>,
    /// It answers questions, and its work can be handed over. For a user's program this changes.
    pub(super) is_rank: AtomicBool,
    /// The process has ended and the leader was told, but what it has left is still being saved.
    pub(super) has_left: AtomicBool,
    /// It has been ordered to stop or was killed, perhaps after the end of its process.
    pub(super) stop_requested: Arc<AtomicBool>,
    /// Notified whenever its process reports that it waits for the store.
    pub(super) waits_for_store: Notify,
    /// Where it sends its stacks.
    pub(super) stacks: Answer,
}

impl Now {
    pub(super) fn set_pid(&self, pid: u32) {
        self.pid.store(pid, Ordering::Relaxed);
    }

    pub(super) fn world_size(&self) -> u32 {
        self.world_size.load(Ordering::Relaxed)
    }

    pub(super) fn is_rank(&self) -> bool {
        self.is_rank.load(Ordering::Relaxed)
    }

    pub(super) fn has_left(&self) -> bool {
        self.has_left.load(Ordering::Relaxed)
    }

    pub(super) fn subject(&self) -> Subject {
        Subject {
            pid: self.pid.load(Ordering::Relaxed),
            generation: self.generation(),
            rank: Rank(self.rank.load(Ordering::Relaxed)),
        }
    }

    pub(super) fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Relaxed))
    }

    /// The id of its process, if that is suspended and can do nothing.
    pub(super) fn stopped(&self) -> Option<u32> {
        let pid = self.pid.load(Ordering::Relaxed);
        (pid > 0 && is_stopped(pid)).then_some(pid)
    }
}

/// How the agent controls a running task.
pub(crate) struct TaskHandle {
    orders: mpsc::Sender<RankOrder>,
    kill: watch::Sender<Option<String>>,
    stop_timeout: Duration,
    now: Arc<Now>,
    /// Why this worker has asked it to stop, if it has. This remains valid in later generations.
    sent_away: Arc<OnceLock<String>>,
}

impl TaskHandle {
    pub(super) fn new(
        program: &Program,
        orders: mpsc::Sender<RankOrder>,
        kill: watch::Sender<Option<String>>,
        stop_timeout: Duration,
    ) -> (Self, Arc<Now>) {
        let place = program.offer.as_ref().and_then(|offer| offer.place.as_ref());
        let now = Arc::new(Now {
            world_size: AtomicU32::new(place.map_or(0, |place| place.world_size)),
            is_spare: Arc::new(AtomicBool::new(program.is_spare)),
            is_rank: AtomicBool::new(program.control.is_rank()),
            has_left: AtomicBool::new(false),
            stop_requested: Arc::default(),
            waits_for_store: Notify::new(),
            pid: AtomicU32::new(0),
            generation: AtomicU64::new(program.generation.0),
            rank: AtomicU32::new(program.rank.0),
            stacks: Answer::default(),
        });
        let handle =
            Self { orders, kill, stop_timeout, now: Arc::clone(&now), sent_away: Arc::default() };
        (handle, now)
    }

    /// Its current generation, which may be later than the one that it was started in.
    pub(crate) fn generation(&self) -> Generation {
        self.now.generation()
    }

    /// It gets a place in another generation, perhaps with another rank.
    pub(crate) fn joins(&self, place: &Regroup) {
        self.now.generation.store(place.generation.0, Ordering::Relaxed);
        self.now.rank.store(place.rank.0, Ordering::Relaxed);
        self.now.world_size.store(place.world_size, Ordering::Relaxed);
        self.now.is_spare.store(false, Ordering::Relaxed);
        self.now
            .stop_requested
            .store(self.is_dying() || self.sent_away.get().is_some(), Ordering::Relaxed);
    }

    /// Whether it belongs to an earlier generation than this one.
    pub(crate) fn is_older(&self, generation: Generation) -> bool {
        self.generation() < generation && !self.now.is_spare.load(Ordering::Relaxed)
    }

    /// Passes an order on. A rank that does not read its orders, or does not stop in time when
    /// asked to, is killed. An order to stop is valid in the current generation only: a place in
    /// the next one cancels it.
    pub(crate) fn deliver(&self, order: RankOrder) {
        if matches!(order, RankOrder::Stop { .. }) {
            self.kill_later(self.stop_timeout, Some(self.generation()));
        }
        let joins = matches!(order, RankOrder::Regroup(_));
        self.send(order);
        if let Some(reason) = self.sent_away.get().filter(|_| joins) {
            self.send(RankOrder::stop(reason.clone()));
        }
    }

    /// Makes it stop, and kills it if it still runs after `limit`. A rank continues at first,
    /// because the leader may hand its work over without a pause. If that has not happened after a
    /// part of the time, the rank is asked to save a checkpoint and stop.
    pub(crate) fn stop(&self, reason: &str, limit: Duration) {
        self.kill_later(limit, None);
        let order = RankOrder::stop(reason);
        if !self.now.is_rank() {
            return self.send(order);
        }
        let (kill, orders) = (self.kill.clone(), self.orders.clone());
        let (sent_away, reason) = (Arc::clone(&self.sent_away), reason.to_owned());
        let patience = (limit / 2).min(HAND_OVER_MAX);
        tokio::spawn(async move {
            if timeout(patience, kill.closed()).await.is_err() {
                // Set first: if a new generation cancels this order, it is sent again.
                sent_away.get_or_init(|| reason);
                // Fails if the rank reads no orders. It is killed when its time is over.
                let _ = orders.try_send(order);
            }
        });
    }

    /// Passes the stacks of its threads to `told`, without blocking. With `keep` they are also
    /// saved, under this job's name.
    pub(crate) fn tell_stacks(
        &self,
        keep: Option<(FlightKeeper, Name)>,
        told: impl FnOnce(Result<StackDump, String>) + Send + 'static,
    ) {
        let (now, subject) = (self.now.clone(), self.now.subject());
        let (orders, is_rank) = (self.orders.clone(), self.now.is_rank());
        tokio::spawn(async move {
            let ask = || is_rank && orders.try_send(RankOrder::Stacks).is_ok();
            let dump = match subject.pid {
                0 => Err("it is being started".to_owned()),
                _ => stacks::dump(subject, &now.stacks, ask).await,
            };
            if let (Some((keeper, job)), Ok(dump)) = (&keep, &dump) {
                keeper.keep_stacks(job, dump);
            }
            told(dump);
        });
    }

    fn send(&self, order: RankOrder) {
        // Questions must not fill the queue, because a rank with a full queue is killed.
        if matches!(order, RankOrder::Flight { .. }) && self.orders.capacity() < ORDER_QUEUE / 2 {
            return;
        }
        if let Err(mpsc::error::TrySendError::Full(_)) = self.orders.try_send(order) {
            self.kill(&format!("it has not read its last {ORDER_QUEUE} orders"));
        }
    }

    /// Kills it. The first reason counts.
    pub(crate) fn kill(&self, reason: &str) {
        self.now.stop_requested.store(true, Ordering::Relaxed);
        kill(&self.kill, reason);
    }

    /// Kills it if it still runs after `limit` and, if given, still belongs to generation `of`.
    ///
    /// With `of`, the host stays, so the time starts again while the process waits for the store.
    fn kill_later(&self, limit: Duration, of: Option<Generation>) {
        self.now.stop_requested.store(true, Ordering::Relaxed);
        let (sender, now) = (self.kill.clone(), Arc::clone(&self.now));
        tokio::spawn(async move {
            let stays = loop {
                tokio::select! {
                    ended = timeout(limit, sender.closed()) => break ended.is_err(),
                    () = now.waits_for_store.notified(), if of.is_some() => {}
                }
            };
            if stays && of.is_none_or(|of| now.generation() == of) {
                kill(&sender, OVERSTAYED);
            }
        });
    }

    /// The id of its process, if that is suspended and can do nothing.
    pub(crate) fn stopped(&self) -> Option<u32> {
        self.now.stopped()
    }

    /// Whether the task has ended.
    pub(crate) fn is_gone(&self) -> bool {
        self.kill.is_closed()
    }

    /// Whether its exit is reported. It needs no slot while what it has left is being saved.
    pub(crate) fn has_left(&self) -> bool {
        self.now.has_left()
    }

    pub(crate) fn is_dying(&self) -> bool {
        self.kill.borrow().is_some()
    }
}

fn kill(sender: &watch::Sender<Option<String>>, reason: &str) {
    sender.send_if_modified(|held| {
        let is_first = held.is_none();
        held.get_or_insert_with(|| reason.to_owned());
        is_first
    });
}
