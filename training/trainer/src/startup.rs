//! Measures where a rank's time goes until its first step.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::lock;

/// `None` once the first step is done, so that later generations add nothing.
static TIMES: Mutex<Option<StartupTimes>> = Mutex::new(None);

struct StartupTimes {
    started_at: Instant,
    phase_started_at: Instant,
    phases: Vec<String>,
}

/// Starts the clock, and the first phase.
pub(crate) fn begin() {
    let now = Instant::now();
    *lock(&TIMES) =
        Some(StartupTimes { started_at: now, phase_started_at: now, phases: Vec::new() });
}

/// Ends the current phase, and starts the next one.
pub(crate) fn end_phase(name: &str) {
    if let Some(times) = &mut *lock(&TIMES) {
        let duration = times.phase_started_at.elapsed();
        times.phase_started_at += duration;
        times.phases.push(format_phase(name, duration));
    }
}

/// Records the parts of the phase that has just ended, which ran at the same time.
pub(crate) fn add_concurrent(parts: &[(&str, Duration)]) {
    let parts = Vec::from_iter(parts.iter().map(|(name, duration)| format_phase(name, *duration)));
    if let Some(phase) = lock(&TIMES).as_mut().and_then(|times| times.phases.last_mut()) {
        phase.push_str(&format!(" ({})", parts.join(" beside ")));
    }
}

/// Ends the first step. Returns a line for the log, the first time only.
pub(crate) fn finish() -> Option<String> {
    end_phase("first step");
    let StartupTimes { started_at, phases, .. } = lock(&TIMES).take()?;
    let seconds = started_at.elapsed().as_secs_f64();
    Some(format!("start: {seconds:.2} s until the first step was done: {}", phases.join(", ")))
}

fn format_phase(name: &str, duration: Duration) -> String {
    format!("{name} {:.2} s", duration.as_secs_f64())
}
