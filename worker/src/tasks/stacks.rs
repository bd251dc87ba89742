//! Requests a rank's thread stacks, and adds the kernel's information about each thread.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::diagnosis::stacks::{StackDump, StackFrame};
use api::lock;
use api::now_ms;
use api::{Generation, Rank};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::tasks::strays::is_stopped;
use crate::tasks::threads::read_threads;

/// A response normally takes less than half a second.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The (thread ID, stack) pairs, and an explanation of anything missing.
pub(crate) type StacksResponse = (Vec<(u32, Vec<StackFrame>)>, String);

/// Passes a rank's response to the most recent requester.
#[derive(Clone, Default)]
pub(crate) struct StacksResponseSlot(Arc<Mutex<Option<oneshot::Sender<StacksResponse>>>>);

impl StacksResponseSlot {
    /// Returns a receiver for the next response, replacing any earlier one.
    pub(crate) fn subscribe(&self) -> oneshot::Receiver<StacksResponse> {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.0) = Some(sender);
        receiver
    }

    /// Passes a response to the waiting requester, if any.
    pub(crate) fn deliver(&self, response: StacksResponse) {
        let waiter = lock(&self.0).take();
        if let Some(waiter) = waiter {
            let _ = waiter.send(response);
        }
    }
}

/// A process and its current rank.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RankProcess {
    pub(crate) pid: u32,
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
}

/// Returns a dump with only the kernel's thread information. `missing_reason` explains why the
/// stacks are absent.
///
/// # Errors
/// Fails if the process has exited.
pub(crate) fn dump_from_kernel(
    process: RankProcess,
    missing_reason: &str,
) -> Result<StackDump, String> {
    let RankProcess { pid, generation, rank } = process;
    let threads =
        read_threads(pid).map_err(|error| format!("its process {pid} has ended: {error}"))?;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Ok(StackDump {
        generation,
        rank,
        host: host.trim().to_owned(),
        pid,
        taken_ms: now_ms(),
        missing_reason: missing_reason.to_owned(),
        threads,
    })
}

/// Collects a process's stacks. `send_request` sends the request and returns whether that
/// succeeded.
///
/// # Errors
/// See [`dump_from_kernel`].
pub(crate) async fn collect_stacks(
    process: RankProcess,
    response_slot: &StacksResponseSlot,
    send_request: impl FnOnce() -> bool,
) -> Result<StackDump, String> {
    let pid = process.pid;
    if is_stopped(pid) {
        let reason = format!("its process {pid} is stopped by a signal or a debugger");
        return dump_from_kernel(process, &reason);
    }

    let response = response_slot.subscribe();
    if !send_request() {
        return dump_from_kernel(process, "it does not read its messages");
    }

    match timeout(RESPONSE_TIMEOUT, response).await {
        Ok(Ok((stacks, missing_reason))) => {
            let mut dump = dump_from_kernel(process, &missing_reason)?;
            dump.add_frames(stacks);
            Ok(dump)
        }
        // A later request replaced this one, or the socket closed.
        Ok(Err(_)) => dump_from_kernel(process, "it did not respond"),
        Err(_) => {
            let reason = format!("it did not respond within {} s", RESPONSE_TIMEOUT.as_secs());
            dump_from_kernel(process, &reason)
        }
    }
}
