//! Waits for a cluster that is starting or overloaded, and says so on standard error.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::ExitClass;
use api::units::TimeSpan;
use client::{Patience, SlowRequest};

use crate::context::is_starting;
use crate::error::{CliError, ErrorContext, Result};
use crate::{output, signals};

/// The environment variable that limits a wait for a slow coordinator.
const TIMEOUT_VARIABLE: &str = "COHORT_COORDINATOR_TIMEOUT";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// A shorter wait for a local process needs no message.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);
/// The time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

static IS_READING_RECORDS: AtomicBool = AtomicBool::new(false);

/// Returns how long a command waits for a coordinator that is alive, but does not respond.
pub fn timeout() -> Result<Duration> {
    match std::env::var(TIMEOUT_VARIABLE).ok().filter(|text| !text.is_empty()) {
        Some(text) => Ok(text.parse::<TimeSpan>().or_usage(TIMEOUT_VARIABLE)?.0),
        None => Ok(DEFAULT_TIMEOUT),
    }
}

/// Returns how a command waits for coordinators in other processes.
pub fn patience() -> Result<Patience> {
    Ok(Patience { limit: timeout()?, on_wait: report_slow_request })
}

/// Returns how a command waits for the coordinators in its own process. There is no limit, because
/// giving up would end them, and their next start would take just as long.
pub fn unlimited_patience() -> Patience {
    Patience { limit: Duration::MAX, on_wait: report_slow_request }
}

/// Notes that this process has locked the records of a stopped cluster. A starting cluster then
/// waits for this process, which must therefore not wait for it in turn.
pub fn note_records_locked() {
    IS_READING_RECORDS.store(true, Ordering::Relaxed);
}

/// Blocks while a process has locked the cluster's folder, but has not yet written its addresses
/// there. Until then, the folder describes no cluster, or the previous run.
pub fn wait_while_starting(dir: &Path) -> Result<()> {
    let started_at = Instant::now();
    while is_starting(dir) && !IS_READING_RECORDS.load(Ordering::Relaxed) {
        let waited = started_at.elapsed();
        if waited > timeout()?.max(ANNOUNCE_DELAY) {
            let message = format!("the cluster in `{}` is still starting", dir.display());
            return Err(CliError::new(ExitClass::Unavailable, message)
                .with_hint("see the output of `cluster up`"));
        }

        report_wait(&format!("the cluster in `{}` to start", dir.display()), waited);
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn report_slow_request(request: &SlowRequest<'_>) {
    let addresses: Vec<String> = request.addresses.iter().map(ToString::to_string).collect();
    let description = format!("a coordinator at {} ({})", addresses.join(", "), request.reason);
    report_wait(&description, request.waited);
}

/// Prints a progress line from time to time, and lets Ctrl-C end the wait. Call it several times a
/// second.
pub fn report_wait(description: &str, waited: Duration) {
    // One time for the whole process, because concurrent requests all wait for the same reason.
    static LAST_LINE_AT: Mutex<Option<Instant>> = Mutex::new(None);

    if waited < ANNOUNCE_DELAY {
        return;
    }
    signals::exit_if_unhandled();

    let mut last_line_at = api::lock(&LAST_LINE_AT);
    if last_line_at.is_none_or(|time| time.elapsed() >= PROGRESS_INTERVAL) {
        *last_line_at = Some(Instant::now());
        eprintln!("waiting for {}, {} s so far", output::sanitize(description), waited.as_secs());
    }
}
