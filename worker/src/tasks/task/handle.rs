//! The handle through which the worker sends orders (control messages) to a task, stops it or kills
//! it. A *generation* numbers each forming of a job's process group.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use api::diagnosis::stacks::StackDump;
use api::protocol::session::{RankOrder, Regroup};
use api::{Generation, Name, Rank};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;

use crate::output::flight::DiagnosticsWriter;
use crate::tasks::program::TaskProgram;
use crate::tasks::stacks::{self, RankProcess, StacksResponseSlot};
use crate::tasks::strays::is_stopped;

/// How many orders can be queued for a rank. A rank that lets the queue fill up is considered hung.
pub(super) const ORDER_QUEUE_CAPACITY: usize = 1_024;
/// How long the leader may take to hand over an evicted rank's work before the rank is told to save
/// a checkpoint.
const MAX_HANDOVER_TIME: Duration = Duration::from_secs(15);
/// How long after a stop order a save in progress can still postpone the kill.
const MAX_SAVE_TIME: Duration = Duration::from_secs(30 * 60);
/// The reason for killing a task that did not stop.
pub(crate) const STOP_TIMEOUT_REASON: &str = "it did not stop in time";

/// The current state of a task's process. The generation and rank are the most recently assigned
/// ones, and may differ from those at startup.
///
/// Only `is_spare` publishes other fields, so it is read first, with acquire ordering. The rest can
/// be relaxed: the process learns of a new assignment through a channel, which orders its reports
/// after these stores.
pub(super) struct LiveTaskState {
    /// Zero until the process starts.
    pid: AtomicU32,
    generation: AtomicU64,
    rank: AtomicU32,
    /// Only known for a user's program.
    world_size: AtomicU32,
    /// Whether the process is a standby, waiting to be assigned a rank in any generation.
    pub(super) is_spare: Arc<AtomicBool>,
    /// Whether the process responds to requests and supports handover. Can change over a user
    /// program's lifetime.
    pub(super) is_rank: AtomicBool,
    /// Whether the exit was already reported to the leader, while the outputs are still being
    /// saved.
    pub(super) is_exit_reported: AtomicBool,
    /// Whether a stop or kill was requested, possibly after the process exited.
    pub(super) stop_requested: Arc<AtomicBool>,
    /// Notified whenever the process reports that it is waiting for the store.
    pub(super) store_wait_reported: Notify,
    /// Notified whenever the process reports that its last save is making progress.
    pub(super) save_progress_reported: Notify,
    /// Receives the process's stack traces.
    pub(super) stack_response: StacksResponseSlot,
}

impl LiveTaskState {
    pub(super) fn set_pid(&self, pid: u32) {
        self.pid.store(pid, Ordering::Relaxed);
    }

    pub(super) fn world_size(&self) -> u32 {
        self.world_size.load(Ordering::Relaxed)
    }

    pub(super) fn is_rank(&self) -> bool {
        self.is_rank.load(Ordering::Relaxed)
    }

    pub(super) fn is_exit_reported(&self) -> bool {
        self.is_exit_reported.load(Ordering::Relaxed)
    }

    pub(super) fn process_identity(&self) -> RankProcess {
        RankProcess {
            pid: self.pid.load(Ordering::Relaxed),
            generation: self.generation(),
            rank: Rank(self.rank.load(Ordering::Relaxed)),
        }
    }

    pub(super) fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Relaxed))
    }

    /// Returns the process ID if the process is suspended.
    pub(super) fn suspended_pid(&self) -> Option<u32> {
        let pid = self.pid.load(Ordering::Relaxed);
        (pid > 0 && is_stopped(pid)).then_some(pid)
    }
}

/// Lets the task manager control a running task.
pub(crate) struct TaskHandle {
    orders: mpsc::Sender<RankOrder>,
    kill_sender: watch::Sender<Option<String>>,
    stop_timeout: Duration,
    live_state: Arc<LiveTaskState>,
    /// The reason, if this worker has told the task to stop. Carries over to later generations.
    eviction_reason: Arc<OnceLock<String>>,
}

impl TaskHandle {
    pub(super) fn new(
        program: &TaskProgram,
        orders: mpsc::Sender<RankOrder>,
        kill_sender: watch::Sender<Option<String>>,
        stop_timeout: Duration,
    ) -> (Self, Arc<LiveTaskState>) {
        let assignment =
            program.rank_offer.as_ref().and_then(|offer| offer.initial_placement.as_ref());
        let live_state = Arc::new(LiveTaskState {
            world_size: AtomicU32::new(assignment.map_or(0, |assignment| assignment.world_size)),
            is_spare: Arc::new(AtomicBool::new(program.is_spare)),
            is_rank: AtomicBool::new(program.control.is_rank()),
            is_exit_reported: AtomicBool::new(false),
            stop_requested: Arc::default(),
            store_wait_reported: Notify::new(),
            save_progress_reported: Notify::new(),
            pid: AtomicU32::new(0),
            generation: AtomicU64::new(program.generation.0),
            rank: AtomicU32::new(program.rank.0),
            stack_response: StacksResponseSlot::default(),
        });

        let handle = Self {
            orders,
            kill_sender,
            stop_timeout,
            live_state: Arc::clone(&live_state),
            eviction_reason: Arc::default(),
        };
        (handle, live_state)
    }

    /// Returns the task's current generation, which may be later than the one it started in.
    pub(crate) fn generation(&self) -> Generation {
        self.live_state.generation()
    }

    /// Records the task's assignment in a new generation, possibly with a different rank.
    pub(crate) fn join_generation(&self, assignment: &Regroup) {
        self.live_state.generation.store(assignment.generation.0, Ordering::Relaxed);
        self.live_state.rank.store(assignment.rank.0, Ordering::Relaxed);
        self.live_state.world_size.store(assignment.world_size, Ordering::Relaxed);
        // A thread that sees that the spare has joined must also see its generation.
        self.live_state.is_spare.store(false, Ordering::Release);
        self.live_state.stop_requested.store(
            self.is_kill_requested() || self.eviction_reason.get().is_some(),
            Ordering::Relaxed,
        );
    }

    /// Returns whether the task belongs to a generation before `generation`. Spares never do.
    pub(crate) fn is_older_than(&self, generation: Generation) -> bool {
        !self.live_state.is_spare.load(Ordering::Acquire) && self.generation() < generation
    }

    /// Forwards an order. A rank is killed if it does not read its orders or does not stop in time.
    /// A stop order applies to the current generation only: an assignment in the next generation
    /// cancels it.
    pub(crate) fn deliver(&self, order: RankOrder) {
        if matches!(order, RankOrder::Stop { .. }) {
            self.schedule_kill(self.stop_timeout, Some(self.generation()));
        }

        let is_regroup = matches!(order, RankOrder::Regroup(_));
        self.send(order);
        if let Some(reason) = self.eviction_reason.get().filter(|_| is_regroup) {
            self.send(RankOrder::stop(reason.clone()));
        }
    }

    /// Stops the task, and kills it if it is still running after `grace_period`.
    ///
    /// A rank keeps running at first, because the leader may hand over its work without pausing. If
    /// that does not happen within part of the grace period, the rank is told to save a checkpoint
    /// and stop.
    pub(crate) fn stop(&self, reason: &str, grace_period: Duration) {
        self.schedule_kill(grace_period, None);
        let order = RankOrder::stop(reason);
        if !self.live_state.is_rank() {
            return self.send(order);
        }

        let kill_sender = self.kill_sender.clone();
        let orders = self.orders.clone();
        let eviction_reason = Arc::clone(&self.eviction_reason);
        let reason = reason.to_owned();
        let handover_timeout = (grace_period / 2).min(MAX_HANDOVER_TIME);
        tokio::spawn(async move {
            if timeout(handover_timeout, kill_sender.closed()).await.is_err() {
                // Set the reason first, so that the order is resent if a new generation cancels it.
                eviction_reason.get_or_init(|| reason);
                // This fails if the rank is not reading orders. It is then killed after the grace
                // period.
                let _ = orders.try_send(order);
            }
        });
    }

    /// Collects the task's thread stacks in the background and passes them to `on_result`. With
    /// `save_to`, also saves them under that job's name.
    pub(crate) fn request_stacks(
        &self,
        save_to: Option<(DiagnosticsWriter, Name)>,
        on_result: impl FnOnce(Result<StackDump, String>) + Send + 'static,
    ) {
        let live_state = self.live_state.clone();
        let process_identity = self.live_state.process_identity();
        let orders = self.orders.clone();
        let is_rank = self.live_state.is_rank();

        tokio::spawn(async move {
            let send_request = || is_rank && orders.try_send(RankOrder::Stacks).is_ok();
            let dump = match process_identity.pid {
                0 => Err("it is starting".to_owned()),
                _ => {
                    stacks::collect_stacks(
                        process_identity,
                        &live_state.stack_response,
                        send_request,
                    )
                    .await
                }
            };
            if let (Some((diagnostics_writer, job)), Ok(dump)) = (&save_to, &dump) {
                diagnostics_writer.save_stacks(job, dump);
            }
            on_result(dump);
        });
    }

    fn send(&self, order: RankOrder) {
        // Diagnostic requests must not fill the queue, because a rank with a full queue is killed.
        if matches!(order, RankOrder::Flight { .. } | RankOrder::Profile { .. })
            && self.orders.capacity() < ORDER_QUEUE_CAPACITY / 2
        {
            return;
        }
        if let Err(mpsc::error::TrySendError::Full(_)) = self.orders.try_send(order) {
            self.kill(&format!("it has not read its last {ORDER_QUEUE_CAPACITY} control messages"));
        }
    }

    /// Kills the task. Only the first reason is recorded.
    pub(crate) fn kill(&self, reason: &str) {
        self.live_state.stop_requested.store(true, Ordering::Relaxed);
        request_kill(&self.kill_sender, reason);
    }

    /// Kills the task if it is still running after `grace_period` and is still in `only_generation`
    /// (if set).
    ///
    /// `only_generation` is set for stops ordered by the leader. These have no hard deadline such
    /// as a host shutdown, so the timer restarts while the process waits for the store or its save
    /// makes progress.
    fn schedule_kill(&self, grace_period: Duration, only_generation: Option<Generation>) {
        self.live_state.stop_requested.store(true, Ordering::Relaxed);
        let sender = self.kill_sender.clone();
        let live_state = Arc::clone(&self.live_state);
        tokio::spawn(async move {
            let ordered_at = Instant::now();
            let is_still_running = loop {
                let may_keep_saving =
                    only_generation.is_some() && ordered_at.elapsed() < MAX_SAVE_TIME;
                tokio::select! {
                    result = timeout(grace_period, sender.closed()) => break result.is_err(),
                    () = live_state.store_wait_reported.notified(), if only_generation.is_some() => {}
                    () = live_state.save_progress_reported.notified(), if may_keep_saving => {}
                }
            };

            if is_still_running
                && only_generation
                    .is_none_or(|only_generation| live_state.generation() == only_generation)
            {
                request_kill(&sender, STOP_TIMEOUT_REASON);
            }
        });
    }

    /// Returns the process ID if the process is suspended.
    pub(crate) fn suspended_pid(&self) -> Option<u32> {
        self.live_state.suspended_pid()
    }

    /// Returns whether the task has finished.
    pub(crate) fn has_finished(&self) -> bool {
        self.kill_sender.is_closed()
    }

    /// Returns whether the exit was already reported. The task then needs no slot while its outputs
    /// are saved.
    pub(crate) fn is_exit_reported(&self) -> bool {
        self.live_state.is_exit_reported()
    }

    pub(crate) fn is_kill_requested(&self) -> bool {
        self.kill_sender.borrow().is_some()
    }
}

fn request_kill(sender: &watch::Sender<Option<String>>, reason: &str) {
    sender.send_if_modified(|current_reason| {
        let is_first = current_reason.is_none();
        current_reason.get_or_insert_with(|| reason.to_owned());
        is_first
    });
}
