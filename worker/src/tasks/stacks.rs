//! Asks a rank for the stacks of its threads, and adds what the kernel knows about them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::diagnosis::stacks::{StackDump, StackFrame};
use api::lock;
use api::now_ms;
use api::{Generation, Rank};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::tasks::strays::is_stopped;
use crate::tasks::threads::threads;

/// Time limit for the answer. It normally takes less than half a second.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The stack of each thread, and a text about what is missing.
pub(crate) type Told = (Vec<(u32, Vec<StackFrame>)>, String);

/// Passes the answer of a rank to the caller that asked last.
#[derive(Clone, Default)]
pub(crate) struct Answer(Arc<Mutex<Option<oneshot::Sender<Told>>>>);

impl Answer {
    /// The next answer. An earlier caller gets none.
    pub(crate) fn expect(&self) -> oneshot::Receiver<Told> {
        let (sender, receiver) = oneshot::channel();
        *lock(&self.0) = Some(sender);
        receiver
    }

    /// Passes an answer on if somebody waits for it.
    pub(crate) fn give(&self, told: Told) {
        let waiting = lock(&self.0).take();
        if let Some(waiting) = waiting {
            let _ = waiting.send(told);
        }
    }
}

/// A process, and the rank that it has now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject {
    pub(crate) pid: u32,
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
}

/// What the kernel knows about the threads of a process. `absent` says why their stacks are
/// missing.
///
/// # Errors
/// If the process has ended.
pub(crate) fn from_kernel(subject: Subject, absent: &str) -> Result<StackDump, String> {
    let Subject { pid, generation, rank } = subject;
    let threads = threads(pid).map_err(|error| format!("its process {pid} has ended: {error}"))?;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    Ok(StackDump {
        generation,
        rank,
        host: host.trim().to_owned(),
        pid,
        taken_ms: now_ms(),
        absent: absent.to_owned(),
        threads,
    })
}

/// The stacks of a process. `ask` sends it the question and returns whether this was possible.
///
/// # Errors
/// See [`from_kernel`].
pub(crate) async fn dump(
    subject: Subject,
    answer: &Answer,
    ask: impl FnOnce() -> bool,
) -> Result<StackDump, String> {
    let pid = subject.pid;
    if is_stopped(pid) {
        let why = format!("its process {pid} is stopped by a signal or a debugger");
        return from_kernel(subject, &why);
    }
    let told = answer.expect();
    if !ask() {
        return from_kernel(subject, "it does not read its messages");
    }
    match timeout(ANSWER_WAIT, told).await {
        Ok(Ok((stacks, absent))) => {
            let mut dump = from_kernel(subject, &absent)?;
            dump.add_frames(stacks);
            Ok(dump)
        }
        // Somebody else has asked, or the socket is closed.
        Ok(Err(_)) => from_kernel(subject, "it did not answer"),
        Err(_) => {
            let why = format!("it did not answer within {} s", ANSWER_WAIT.as_secs());
            from_kernel(subject, &why)
        }
    }
}
