//! The control socket of a rank or replica: its standard input is one end of a socket pair, and the
//! worker has the other end. Both sides send JSON, one document per line.
//!
//! The worker sends *orders*, and the rank sends *reports*. A separate thread reads the orders, so
//! that an order to leave the group interrupts a blocked collective operation at once. End of file
//! means that the worker is gone, and the rank exits.
//!
//! The *generation* increases each time the ranks form a new process group. A *flight log* lists a
//! rank's most recent collective operations.

mod profile_slot;

use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use self::profile_slot::ProfileSlot;
use crate::diagnosis::flight::FlightLog;
use crate::diagnosis::stacks::{CAPTURE_THREAD, StackFrame};
use crate::ids::Generation;
use crate::lock;
use crate::protocol::session::{MAX_MESSAGE_BYTES, RankMessage, RankOrder, RankReport};

/// The control socket cannot be used, or broke.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("control socket: {0}")]
pub struct ControlError(pub String);

/// Exit code of a rank whose worker is gone.
const EXIT_ORPHANED: i32 = 10;

/// Interrupts the process group, given the reason.
type AbortHook = Box<dyn Fn(&str) + Send>;
/// Returns the flight log with at most this number of operations.
type FlightHook = Box<dyn Fn(usize) -> FlightLog + Send>;
/// Returns the stacks of this process's threads, and the reason for any that are missing.
type StacksHook = fn() -> (Vec<(u32, Vec<StackFrame>)>, String);

/// Both directions of the control socket; cheap to clone.
#[derive(Clone)]
pub struct ControlSocket {
    writer: Arc<Mutex<UnixStream>>,
    shared: Arc<ControlState>,
}

#[derive(Default)]
struct ControlState {
    /// The generation that reports are sent with.
    generation: AtomicU64,
    stop_requested: AtomicBool,
    model_requested: AtomicBool,
    pause_requested: AtomicBool,
    is_interrupted: AtomicBool,
    abort_hook: Mutex<Option<AbortHook>>,
    flight_hook: Mutex<Option<FlightHook>>,
    stacks_hook: Mutex<Option<StacksHook>>,
    profile_slot: Mutex<ProfileSlot>,
}

/// Makes the kernel kill this task when its worker ends, for whatever reason.
///
/// The kernel does so when the *thread* that started the task ends. The worker therefore starts tasks
/// from a thread that lives as long as the worker.
pub fn die_with_parent() -> Result<(), ControlError> {
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)
        .map_err(|e| ControlError(format!("cannot set the parent-death signal: {e}")))
}

/// Receives the orders that a rank waits for: its assignment, its peers and the next generation.
pub struct OrderReceiver {
    receiver: Receiver<RankOrder>,
}

impl ControlSocket {
    /// Uses standard input as the control socket and starts to read orders.
    pub fn from_stdin() -> Result<(Self, OrderReceiver), ControlError> {
        let stdin_fd = std::io::stdin().as_fd().try_clone_to_owned();
        let socket = UnixStream::from(stdin_fd.map_err(|e| ControlError(e.to_string()))?);
        if socket.peer_addr().is_err() {
            return Err(ControlError(
                "standard input is not a socket: `cluster rank` is started by a worker, not by \
                 hand; use `cluster submit`"
                    .into(),
            ));
        }

        Self::from_socket(socket, || std::process::exit(EXIT_ORPHANED))
    }

    /// Uses any socket as the control socket. `on_disconnect` is called when the other end closes.
    pub fn from_socket(
        socket: UnixStream,
        on_disconnect: impl FnOnce() + Send + 'static,
    ) -> Result<(Self, OrderReceiver), ControlError> {
        let reader = socket.try_clone().map_err(|e| ControlError(e.to_string()))?;
        let shared = Arc::new(ControlState::default());
        let (sender, receiver) = channel();
        let control = Self { writer: Arc::new(Mutex::new(socket)), shared };

        let thread_control = control.clone();
        std::thread::Builder::new()
            .name("control".into())
            .spawn(move || {
                read_orders(reader, &thread_control, &sender);
                on_disconnect();
            })
            .map_err(|e| ControlError(e.to_string()))?;

        Ok((control, OrderReceiver { receiver }))
    }

    /// Sends a report to the worker, with the current generation.
    pub fn report(&self, report: &RankReport) -> Result<(), ControlError> {
        let generation = Generation(self.shared.generation.load(Ordering::Relaxed));
        let message = RankMessage { generation, report: report.clone() };
        let mut line = serde_json::to_vec(&message).map_err(|e| ControlError(e.to_string()))?;
        line.push(b'\n');
        lock(&self.writer).write_all(&line).map_err(|e| ControlError(e.to_string()))
    }

    /// Tags all later reports with `generation`. Until the first call, reports use the generation
    /// in the rank's assignment.
    pub fn enter_generation(&self, generation: Generation) {
        self.shared.generation.store(generation.0, Ordering::Relaxed);
        // Any earlier pause or interruption applied to the previous process group.
        self.shared.pause_requested.store(false, Ordering::Relaxed);
        self.shared.is_interrupted.store(false, Ordering::Relaxed);
    }

    /// Returns whether the rank was ordered to leave its current group at once.
    pub fn is_interrupted(&self) -> bool {
        self.shared.is_interrupted.load(Ordering::Relaxed)
    }

    /// Returns whether the ranks must leave their group after this step.
    pub fn pause_requested(&self) -> bool {
        self.shared.pause_requested.load(Ordering::Relaxed)
    }

    /// Returns whether the rank was asked to stop since the last [`RankOrder::Regroup`].
    pub fn stop_requested(&self) -> bool {
        self.shared.stop_requested.load(Ordering::Acquire)
    }

    /// Returns whether the rank was asked to stop and export its model.
    pub fn model_requested(&self) -> bool {
        self.stop_requested() && self.shared.model_requested.load(Ordering::Relaxed)
    }

    /// Locks the state of the rank's profile. Release it at once, because the thread that reads
    /// orders needs it too.
    pub fn profile_slot(&self) -> MutexGuard<'_, ProfileSlot> {
        lock(&self.shared.profile_slot)
    }

    /// Sets the function that interrupts the group. The thread that reads orders calls it.
    pub fn on_abort(&self, hook: impl Fn(&str) + Send + 'static) {
        *lock(&self.shared.abort_hook) = Some(Box::new(hook));
    }

    /// Sets the function that returns the flight log. The thread that reads orders calls it, so that
    /// it works while all other threads are blocked.
    pub fn on_flight(&self, hook: impl Fn(usize) -> FlightLog + Send + 'static) {
        *lock(&self.shared.flight_hook) = Some(Box::new(hook));
    }

    /// Sets the function that returns the stacks. It runs in a separate thread, because finding the
    /// names of the functions takes too long for the thread that reads orders.
    pub fn on_stacks(&self, hook: StacksHook) {
        *lock(&self.shared.stacks_hook) = Some(hook);
    }

    fn send_stacks(&self) {
        let hook = *lock(&self.shared.stacks_hook);
        let control = self.clone();
        let capture_and_send = move || {
            let (threads, missing_reason) = match hook {
                Some(hook) => hook(),
                None => (Vec::new(), "the process has only just started".to_owned()),
            };
            control.send_response(&RankReport::Stacks { threads, missing_reason });
        };

        if let Err(error) =
            std::thread::Builder::new().name(CAPTURE_THREAD.into()).spawn(capture_and_send)
        {
            tracing::warn!(%error, "cannot start the thread that reads the stacks");
        }
    }

    fn send_flight_log(&self, request_id: u64, max_entries: u32) {
        let hook = lock(&self.shared.flight_hook);
        let log = hook.as_ref().map(|hook| Box::new(hook(max_entries as usize)));
        drop(hook);
        self.send_response(&RankReport::Flight { request: request_id, log });
    }

    fn send_response(&self, report: &RankReport) {
        if let Err(error) = self.report(report) {
            tracing::warn!(%error, "cannot send the response to the worker");
        }
    }
}

impl OrderReceiver {
    /// Returns the next order, if one has arrived.
    pub fn try_next(&self) -> Option<RankOrder> {
        self.receiver.try_recv().ok()
    }

    /// Waits for the next order.
    pub fn next(&self, timeout: Duration) -> Result<RankOrder, ControlError> {
        self.receiver.recv_timeout(timeout).map_err(|error| {
            ControlError(match error {
                RecvTimeoutError::Timeout => {
                    format!("the worker sent no command within {} s", timeout.as_secs())
                }
                RecvTimeoutError::Disconnected => "the worker closed it".into(),
            })
        })
    }
}

fn read_orders(socket: UnixStream, control: &ControlSocket, sender: &Sender<RankOrder>) {
    let mut reader = BufReader::new(socket);
    let mut line = Vec::new();
    loop {
        line.clear();
        let read_result =
            (&mut reader).take(MAX_MESSAGE_BYTES as u64 + 1).read_until(b'\n', &mut line);
        match read_result {
            Ok(n) if n > 0 && line.ends_with(b"\n") => {}
            _ => return,
        }

        match serde_json::from_slice::<RankOrder>(&line) {
            Ok(order) => handle_order(order, control, sender),
            Err(error) => tracing::error!(%error, "cannot read a command from the worker"),
        }
    }
}

fn handle_order(order: RankOrder, control: &ControlSocket, sender: &Sender<RankOrder>) {
    let shared = &control.shared;
    match order {
        RankOrder::Stop { reason, with_model, .. } => {
            tracing::info!(%reason, "asked to stop");
            shared.model_requested.store(with_model, Ordering::Relaxed);
            shared.stop_requested.store(true, Ordering::Release);
        }

        RankOrder::Pause { reason } => {
            tracing::info!(%reason, "pause requested");
            shared.pause_requested.store(true, Ordering::Relaxed);
        }
        RankOrder::Flight { request: request_id, entries: max_entries } => {
            control.send_flight_log(request_id, max_entries)
        }
        RankOrder::Stacks => control.send_stacks(),
        RankOrder::Profile { request, profile } => {
            let response = control.profile_slot().respond(profile);
            control.send_response(&RankReport::Profile { request, response });
        }
        RankOrder::Regroup(regroup) => {
            let reason = regroup.reason.clone();
            // Queue the order before interrupting the group, because the interrupted training
            // thread looks for the order. Hold the lock throughout. Otherwise that thread could
            // install the next group's hook first, and the next group would be aborted by mistake.
            let hook = lock(&shared.abort_hook);
            shared.is_interrupted.store(true, Ordering::Relaxed);
            // A regroup cancels earlier stop orders. Clearing the flag later, in
            // `enter_generation`, would also cancel stop orders that arrive after this one.
            shared.stop_requested.store(false, Ordering::Relaxed);
            let _ = sender.send(RankOrder::Regroup(regroup));
            if let Some(hook) = &*hook {
                hook(&reason);
            }
        }
        order @ (RankOrder::Assignment { .. } | RankOrder::Peers { .. }) => {
            if let RankOrder::Assignment { assignment, .. } = &order {
                shared.generation.store(assignment.generation().0, Ordering::Relaxed);
            }
            // The receiver is gone only when the rank is about to exit.
            let _ = sender.send(order);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Rank, Secret};
    use crate::protocol::session::{Collectives, Regroup};
    use crate::units::TimeSpan;

    #[test]
    fn an_order_to_regroup_cancels_an_earlier_order_to_stop() {
        let (mut worker, rank) = UnixStream::pair().expect("a pair of sockets");
        let (control, orders) = ControlSocket::from_socket(rank, || ()).expect("a control socket");
        let mut send_order = |message: RankOrder| {
            let mut line = serde_json::to_vec(&message).expect("an order");
            line.push(b'\n');
            worker.write_all(&line).expect("written");
        };
        let stop_order = || RankOrder::stop("too few");
        let regroup = |generation| {
            RankOrder::Regroup(Box::new(Regroup {
                generation: Generation(generation),
                rank: Rank(0),
                world_size: 1,
                restore: None,
                secret: Secret::new(""),
                elapsed: TimeSpan::seconds(0),
                reason: "r1 died".into(),
            }))
        };
        // Orders are handled in sequence, so receiving this marker proves that the earlier orders
        // were handled.
        let marker_order = || RankOrder::Peers {
            generation: Generation(0),
            addresses: Vec::new(),
            collectives: Collectives::Hierarchical,
        };
        let receive_order = || orders.next(Duration::from_secs(60)).expect("an order");

        send_order(stop_order());
        send_order(marker_order());
        receive_order();
        assert!(control.stop_requested());

        send_order(regroup(2));
        send_order(marker_order());
        receive_order();
        receive_order();
        assert!(!control.stop_requested(), "it was for the previous group");

        // This stop order follows the regroup, so it must still apply after the rank enters
        // generation 3.
        send_order(regroup(3));
        send_order(stop_order());
        send_order(marker_order());
        receive_order();
        receive_order();
        control.enter_generation(Generation(3));
        assert!(control.stop_requested());
    }
}
