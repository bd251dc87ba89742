//! Shows the progress of a job until it ends: as JSON events with --json, as a progress bar on a
//! terminal, and otherwise as lines of text.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use api::ExitClass;
use api::protocol::events::{JobEvent, StepMetrics};
use api::queue::QueueEntry;
use api::records::{GenerationFailure, JobStatus, Phase};
use api::rules::{RuleState, RuleVerdict};
use client::{ClusterClient, ListEntry, WaitReasons};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio_stream::StreamExt;

use crate::error::{CliError, Result};
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{output, waiting};

/// Shortest time between two printed steps, so that log files stay short.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// How often to ask the leader why work is waiting.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Shows a job's events until it ends, and returns its last status. Pass `@ID`: once the job has
/// ended, its name may select the endpoint that serves its model.
pub async fn follow_job(client: &ClusterClient, job: &str, json: bool) -> Result<JobStatus> {
    let result = show_job_events(client, job, json, PastEvents::Show).await;
    result.map_err(|error| error.while_following(job))
}

/// Like [`follow_job`], but shows only the last status if the job has ended already.
pub async fn follow_job_unless_ended(
    client: &ClusterClient,
    job: &str,
    json: bool,
) -> Result<JobStatus> {
    let result = show_job_events(client, job, json, PastEvents::Skip).await;
    result.map_err(|error| error.while_following(job))
}

/// Whether to print the steps and checkpoints of a job that has ended before the client connects.
#[derive(Clone, Copy, PartialEq)]
enum PastEvents {
    Show,
    Skip,
}

async fn show_job_events(
    client: &ClusterClient,
    job: &str,
    json: bool,
    past_events: PastEvents,
) -> Result<JobStatus> {
    let mut events = client.watch(job).await?;
    let mut view = ProgressView::new(json);
    let mut last_status: Option<JobStatus> = None;

    loop {
        let queued_status = last_status.as_mut().filter(|status| status.phase == Phase::Queued);
        let event = tokio::select! {
            event = events.next() => event,
            queue_entry = poll_queue_entry(client, job), if queued_status.is_some() => {
                if let Some(status) = queued_status.filter(|status| status.reason != queue_entry.reason) {
                    status.reason.clone_from(&queue_entry.reason);
                    view.show_status(status);
                    if json {
                        print_waiting(&queue_entry.kind, queue_entry.id.as_str(), &queue_entry.reason, None);
                    }
                }
                continue;
            }
        };
        let Some(event) = event.transpose()? else { break };

        // The leader sends the current status first, so an ended job's steps come after it.
        let is_final = matches!(&event, JobEvent::Status(status) if status.phase.is_terminal());
        if is_final && last_status.is_none() && past_events == PastEvents::Show {
            while let Some(Ok(past_event)) = events.next().await
                && !matches!(past_event, JobEvent::Status(_))
            {
                view.show(&past_event);
            }
        }

        view.show(&event);
        if let JobEvent::Status(status) = event {
            for (index, report) in status.data.iter().enumerate() {
                let previous_report = last_status.as_ref().and_then(|last| last.data.get(index));
                if previous_report != Some(report) {
                    // A report can gain a warning at the end of the job. Print only the new part.
                    let text = report.to_string();
                    let printed_prefix = previous_report.map(|it| format!("{it}\n  "));
                    view.print_line(
                        printed_prefix.and_then(|it| text.strip_prefix(&it)).unwrap_or(&text),
                    );
                }
            }

            let previous_warning = last_status.as_ref().and_then(|last| last.warning.as_ref());
            if let Some(warning) =
                status.warning.as_ref().filter(|it| Some(*it) != previous_warning)
            {
                view.print_line(&format!("warning: {warning}"));
            }

            // Skip the rule that stopped the job, because the status reason already includes its
            // evidence.
            let is_new_finding = |verdict: &&RuleVerdict| {
                matches!(verdict.state, RuleState::Found | RuleState::Unjudged)
                    && status.stopped_by.as_ref() != Some(&verdict.rule)
                    && last_status.as_ref().is_none_or(|last| !last.rules.contains(verdict))
            };
            status
                .rules
                .iter()
                .filter(is_new_finding)
                .for_each(|verdict| view.print_line(&verdict.to_string()));

            let is_finished = status.phase.is_terminal();
            if is_finished && !status.non_finite_metrics.is_empty() {
                let values =
                    api::metrics::merge_non_finite(Default::default(), &status.non_finite_metrics);
                view.print_line(&format!(
                    "NaN or infinite at the end: {}",
                    output::format_metrics(&values)
                ));
            }
            last_status = Some(*status);
            if is_finished {
                break;
            }
        }
    }

    view.finish();
    last_status.filter(|status| status.phase.is_terminal()).ok_or_else(|| {
        let text = format!("the connection closed before job `{job}` ended");
        CliError::new(ExitClass::Unavailable, text)
            .with_hint(format!("the job continues: `cluster follow {job}` shows its progress"))
    })
}

/// Prints at most one line per [`LINE_INTERVAL`]. The latest line is delayed but never dropped,
/// because it may explain a long wait. Sending an empty line cancels the line that is waiting to be
/// printed.
async fn print_throttled(mut lines: watch::Receiver<String>) -> ! {
    while lines.changed().await.is_ok() {
        let line = lines.borrow_and_update().clone();
        if !line.is_empty() {
            eprintln!("{line}");
            tokio::time::sleep(LINE_INTERVAL).await;
        }
    }
    std::future::pending().await
}

/// Shows the progress of a record that is not a workload, such as a search, and returns the record
/// once it ends. With `json`, each change is printed as an event.
pub async fn follow_record(
    client: &ClusterClient,
    kind: &str,
    id: &str,
    json: bool,
) -> Result<ListEntry> {
    let bar = if json { ProgressBar::hidden() } else { ProgressBar::new(0) };
    set_template(&bar, "  [{bar:24}] {percent}% {wide_msg}");
    let (latest_line, lines) = watch::channel(String::new());
    let mut previous_text = String::new();
    #[allow(clippy::borrowed_box, reason = "the type of the watched records")]
    let update_and_check_finished = |record: &Box<RawValue>| {
        let Ok(ListEntry { row, .. }) = ListEntry::new(kind.to_owned(), record.clone()) else {
            return true;
        };
        let [done, total] = ["done", "total"].map(|it| row.columns.get(it)?.as_u64());
        let text = output::sanitize(&format_status(row.phase, &row.reason));
        bar.set_length(total.unwrap_or(1).max(1));
        bar.set_position(done.unwrap_or(0));
        bar.set_message(text.clone());

        if text != previous_text {
            if json {
                output::print_json(&json!({
                    "event": "progress", "phase": row.phase, "reason": row.reason, "done": done, "total": total,
                }));
            } else if bar.is_hidden() && row.phase == Phase::Queued {
                eprintln!("{text}");
                latest_line.send_replace(String::new());
            } else if bar.is_hidden() && row.ended_ms.is_none() {
                latest_line.send_replace(text.clone());
            }
            previous_text = text;
        }
        row.ended_ms.is_some()
    };

    let final_record = tokio::select! {
        result = client.wait_until(kind, id, update_and_check_finished) => {
            result.map_err(|error| CliError::from(error).while_following(id))?
        }
        never = report_wait_reasons(client, &bar, kind, id, json) => match never {},
        never = print_throttled(lines) => match never {},
    };

    bar.finish_and_clear();
    let deleted_error = || CliError::new(ExitClass::NotFound, format!("{kind} `{id}` was deleted"));
    Ok(ListEntry::new(kind.to_owned(), final_record.ok_or_else(deleted_error)?)?)
}

/// Like [`follow_record`], but Ctrl-C exits the process and leaves the work running. `hint`
/// describes what `cluster follow` would then do.
pub async fn follow_or_detach(
    client: &ClusterClient,
    kind: &str,
    id: &str,
    json: bool,
    hint: &str,
) -> Result<ListEntry> {
    let mut signals = Signals::new()?;
    tokio::select! {
        result = follow_record(client, kind, id, json) => result,
        () = signals.wait() => {
            eprintln!("\n`{id}` is still running: `cluster follow {id}` {hint}, `cluster stop {id}` stops it");
            std::process::exit(EXIT_INTERRUPTED)
        }
    }
}

/// Sleeps, then fetches the reasons why work is waiting. Returns `None` on failure. Callers also
/// watch a record, and that watch reports a lost connection.
pub async fn poll_wait_reasons(client: &ClusterClient) -> Option<WaitReasons> {
    tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
    client.wait_reasons().await.ok()
}

/// Polls until the workload appears in the queue, and returns its entry. Watching the record is not
/// enough: only workloads near the head of the queue have their wait reason in their record. `name`
/// is a name or an id, with or without `@`.
pub async fn poll_queue_entry(client: &ClusterClient, name: &str) -> QueueEntry {
    loop {
        tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
        let waiting = client.queue().await.unwrap_or_default().waiting;
        let is_match = |it: &QueueEntry| {
            coordinator_core::full_name::is_same_name(&it.name, name)
                || it.id.as_str() == name.trim_start_matches('@')
        };
        if let Some(entry) = waiting.into_iter().find(is_match) {
            return entry;
        }
    }
}

/// Prints the JSON event that explains why a record or a pipeline step is waiting.
pub fn print_waiting(kind: &str, id: &str, reason: &str, step: Option<&str>) {
    output::print_json(
        &json!({ "event": "waiting", "kind": kind, "id": id, "step": step, "reason": reason }),
    );
}

/// Prints why a record waits, whenever the reason changes. Prints JSON events if `json` is set, and
/// otherwise lines above the progress bar.
pub async fn report_wait_reasons(
    client: &ClusterClient,
    bar: &ProgressBar,
    kind: &str,
    id: &str,
    json: bool,
) -> ! {
    tokio::select! {
        never = print_queue_reasons(client, bar, kind, id, json) => never,
        never = waiting::print_setup_steps(client, bar, kind, id), if !json => never,
    }
}

async fn print_queue_reasons(
    client: &ClusterClient,
    bar: &ProgressBar,
    kind: &str,
    id: &str,
    json: bool,
) -> ! {
    let mut last_message = String::new();
    loop {
        let wait_reasons = poll_wait_reasons(client).await.unwrap_or_default();
        if let Some(reason) =
            wait_reasons.message_for(kind, id).as_deref().filter(|reason| *reason != last_message)
        {
            match json {
                true => print_waiting(
                    kind,
                    id,
                    wait_reasons.queue_reason(kind, id).unwrap_or(reason),
                    None,
                ),
                false => bar.suspend(|| eprintln!("{kind} `{id}`: {}", output::sanitize(reason))),
            }
            reason.clone_into(&mut last_message);
        }
    }
}

/// Returns an error if the finished record failed or was stopped.
pub fn record_outcome(ListEntry { kind, envelope, row, .. }: &ListEntry) -> Result<()> {
    let text = format!("{kind} `{}` {}", envelope.id, format_status(row.phase, &row.reason));
    match row.phase {
        Phase::Succeeded => Ok(()),
        Phase::Stopped => Err(CliError::new(ExitClass::JobStopped, text)),
        _ => Err(CliError::new(ExitClass::JobFailed, text)),
    }
}

/// Formats a failure, such as "rank 1 on w2: exited with code 3".
pub fn format_failure(failure: &GenerationFailure) -> String {
    let rank = failure.rank.map_or_else(String::new, |rank| format!("rank {} on ", rank.0));
    format!("{rank}{}: {}", failure.worker, failure.cause)
}

/// Formats a phase and its reason, such as "succeeded: its model is recorded". The phase is not
/// repeated if the reason starts with it.
pub fn format_status(phase: Phase, reason: &str) -> String {
    let reason = worker::strip_escapes(reason);
    match reason.starts_with(&phase.to_string()) {
        true => reason.into_owned(),
        false => format!("{phase}: {reason}"),
    }
}

/// Returns an error if the job has failed or was stopped.
pub fn job_outcome(job: &str, status: &JobStatus) -> Result<()> {
    let text = format!("job `{job}` {}", format_status(status.phase, &status.reason));
    match status.phase {
        Phase::Failed => Err(with_first_cause(CliError::new(ExitClass::JobFailed, text), status)),
        Phase::Stopped => Err(CliError::new(ExitClass::JobStopped, text)),
        _ => Ok(()),
    }
}

/// Adds the first failure as a hint, unless the reason already contains it.
pub fn with_first_cause(error: CliError, status: &JobStatus) -> CliError {
    match &status.first_cause {
        Some(failure) if !status.reason.contains(&failure.cause.to_string()) => {
            error.with_hint(format!("the first failure was {}", format_failure(failure)))
        }
        _ => error,
    }
}

fn set_template(bar: &ProgressBar, template: &str) {
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("=> "));
    }
}

/// One of the three ways to show events.
enum ProgressView {
    Json,
    Bar(ProgressBar, StepRate),
    /// Plain lines, for output that is not a terminal.
    Lines {
        last_printed_at: Option<Instant>,
        last_message: String,
    },
}

/// Measures the steps per second since the first update.
#[derive(Default)]
struct StepRate {
    first_update: Option<(Instant, u64)>,
}

impl StepRate {
    fn update(&mut self, step: u64) -> f64 {
        let (started_at, first_step) = *self.first_update.get_or_insert((Instant::now(), step));
        let elapsed = started_at.elapsed().as_secs_f64();
        if elapsed > 0.0 { step.saturating_sub(first_step) as f64 / elapsed } else { 0.0 }
    }
}

impl ProgressView {
    fn new(json: bool) -> Self {
        if json {
            return Self::Json;
        }
        if std::io::stderr().is_terminal() {
            // Until the first step, there is no progress to show.
            let bar = ProgressBar::no_length();
            set_template(&bar, "{prefix:>9} {wide_msg}");
            bar.enable_steady_tick(Duration::from_millis(200));
            return Self::Bar(bar, StepRate::default());
        }
        Self::Lines { last_printed_at: None, last_message: String::new() }
    }

    fn show(&mut self, event: &JobEvent) {
        match event {
            _ if matches!(self, Self::Json) => output::print_json(event),
            JobEvent::Status(status) => self.show_status(status),
            JobEvent::Step(metrics) => self.show_step(metrics),
            JobEvent::Evaluation(evaluation) => {
                let metrics = output::format_metrics(&evaluation.metrics);
                self.print_line(&format!("step {}: {metrics}", evaluation.step.0));
            }
            JobEvent::Note { rank: Some(rank), text, .. } => {
                self.print_line(&format!("rank {}: {text}", rank.0));
            }
            JobEvent::Note { text, .. } => self.print_line(text),
            JobEvent::Checkpoint(checkpoint) => {
                // Print checkpoints only in plain-line mode. They would clutter the progress bar.
                if let Self::Lines { .. } = self {
                    let size = output::format_bytes(checkpoint.bytes);
                    self.print_line(&format!("checkpoint at step {} ({size})", checkpoint.step.0));
                }
            }
        }
    }

    fn show_status(&mut self, status: &JobStatus) {
        match self {
            Self::Json => {}
            Self::Bar(bar, _) => {
                bar.set_prefix(status.phase.to_string());
                if status.phase != Phase::Running || bar.length().is_none() {
                    bar.set_message(output::sanitize(&status.reason));
                }
            }
            // The command prints the last status as its result.
            Self::Lines { .. } if status.phase.is_terminal() => {}
            Self::Lines { last_message, .. } => {
                let text = format_status(status.phase, &status.reason);
                if *last_message != text {
                    eprintln!("{text}");
                    *last_message = text;
                }
            }
        }
    }

    fn show_step(&mut self, metrics: &StepMetrics) {
        let step = metrics.step.0;
        // A program that reads a stream of unknown length reports 0.
        let last_step = metrics.last_step.0;
        let loss = metrics.loss.map_or(String::new(), |loss| format!("loss {loss:.4}, "));
        let gpu = metrics.gpu.as_ref().map_or(String::new(), |gpu| format!(", {gpu}"));
        match self {
            Self::Json => {}
            Self::Bar(bar, rate) => {
                if bar.length().is_none() {
                    let template = match last_step {
                        0 => "{prefix:>9} step {pos} {msg}",
                        _ => "{prefix:>9} [{bar:32}] {pos}/{len} {msg} eta {eta}",
                    };
                    set_template(bar, template);
                    bar.reset_eta();
                }
                bar.set_length(last_step);
                bar.set_position(step);
                bar.set_message(format!("{loss}{:.1} steps/s{gpu}", rate.update(step)));
            }
            Self::Lines { last_printed_at, .. } => {
                if step != last_step
                    && last_printed_at
                        .is_some_and(|printed_at| printed_at.elapsed() < LINE_INTERVAL)
                {
                    return;
                }
                *last_printed_at = Some(Instant::now());
                let speed = match metrics.tokens_per_second {
                    0.0 => format!("{:.0} samples/s", metrics.samples_per_second),
                    tokens => format!("{tokens:.0} tokens/s"),
                };
                match last_step {
                    0 => eprintln!("step {step}: {loss}{speed}{gpu}"),
                    _ => eprintln!("step {step}/{last_step}: {loss}{speed}{gpu}"),
                }
            }
        }
    }

    /// Prints a line, above the progress bar if there is one.
    fn print_line(&self, text: &str) {
        let text = worker::strip_escapes(text);
        match self {
            Self::Json => {}
            Self::Bar(bar, _) => bar.println(text),
            Self::Lines { .. } => eprintln!("{text}"),
        }
    }

    fn finish(&self) {
        if let Self::Bar(bar, _) = self {
            bar.abandon();
        }
    }
}
