//! A workload's event history, as a chart and as a table. A generation is one start or restart of
//! the workload's ranks.

use api::records::{CheckpointRecord, Incident, JobStatus, Phase, PhaseChange};
use api::{format_count, now_ms};
use maud::{Html, html};

use crate::logs;
use crate::page::{PageError, Result};
use crate::parts::{self, card};

/// The possible intervals between axis ticks, in seconds.
const TICK_INTERVALS: [u64; 17] =
    [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_200, 1_800, 3_600, 7_200, 21_600, 43_200, 86_400];
const MAX_TICKS: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EventKind {
    Queue,
    Start,
    Running,
    Checkpoint,
    Failure,
    Recovery,
    Stop,
    Note,
    End,
}

/// Each event kind with its CSS class (also its filter value) and label.
const EVENT_KINDS: [(EventKind, &str, &str); 9] = [
    (EventKind::Queue, "queue", "Queue"),
    (EventKind::Start, "start", "Start"),
    (EventKind::Running, "work", "Running"),
    (EventKind::Checkpoint, "checkpoint", "Checkpoint"),
    (EventKind::Failure, "failure", "Failure"),
    (EventKind::Recovery, "recovery", "Recovery"),
    (EventKind::Stop, "stop", "Stopping"),
    (EventKind::Note, "note", "Note"),
    (EventKind::End, "end", "End"),
];

#[derive(Debug)]
struct TimelineEvent {
    kind: EventKind,
    time_ms: u64,
    /// `None` for an instantaneous event.
    duration_ms: Option<u64>,
    generation: Option<u64>,
    text: String,
    incident: Option<Incident>,
}

impl TimelineEvent {
    fn new(kind: EventKind, time_ms: u64, generation: Option<u64>, text: String) -> Self {
        Self { kind, time_ms, duration_ms: None, generation, text, incident: None }
    }
}

/// A workload's events, in chronological order.
pub(super) struct RunTimeline {
    events: Vec<TimelineEvent>,
    /// The timeline runs from submission until the workload finishes, or until now.
    start_ms: u64,
    duration_ms: u64,
    /// Descriptions of the history that the record no longer holds.
    dropped_history: Vec<String>,
}

/// Returns all known failures. Records from older releases hold only the most recent `first_cause`.
pub(super) fn collect_incidents(status: &JobStatus) -> Vec<Incident> {
    let recorded_failures = &status.timeline.failures;
    let unrecorded_causes = status
        .first_cause
        .iter()
        .filter(|cause| !recorded_failures.iter().any(|it| it.matches_failure(cause)));
    unrecorded_causes
        .map(|cause| Incident::new(cause, &[]))
        .chain(recorded_failures.iter().cloned())
        .collect()
}

/// Describes where a failure happened, such as "Rank 1 on `w1`".
pub(super) fn describe_source(incident: &Incident) -> String {
    match incident.rank {
        Some(rank) => format!("Rank {} on `{}`", rank.0, incident.worker),
        None => format!("Worker `{}`", incident.worker),
    }
}

/// Links to the end of the failed process's log or, if there is no such process, to all logs at the
/// time of the failure.
pub(super) fn incident_log_url(id: &str, incident: &Incident) -> String {
    logs::log_url(id, incident.process, incident.process.is_none().then_some(incident.time_ms))
}

/// Converts the phase history to events. Each phase lasts until the next one starts.
fn phase_events(
    history: &[PhaseChange],
    incidents: &[Incident],
    now_ms: u64,
) -> Vec<TimelineEvent> {
    let groups: Vec<_> =
        history.chunk_by(|a, b| (a.phase, a.generation) == (b.phase, b.generation)).collect();
    let mut events = Vec::new();
    let mut last_running_generation = 0;
    for (index, group) in groups.iter().enumerate() {
        let PhaseChange { time_ms, generation, phase, text } = &group[0];
        // A start is a recovery if a failure has happened since the workload was last running.
        let is_recovery = incidents
            .iter()
            .any(|it| (last_running_generation..generation.0).contains(&it.generation.0));
        let kind = match phase {
            Phase::Queued => EventKind::Queue,
            Phase::Starting if is_recovery => EventKind::Recovery,
            Phase::Starting => EventKind::Start,
            Phase::Running => EventKind::Running,
            Phase::Stopping => EventKind::Stop,
            Phase::Stopped | Phase::Succeeded | Phase::Failed => EventKind::End,
        };

        // After the workload ends, ignore its earlier failures, so that a resume by the user does
        // not count as a recovery.
        match kind {
            EventKind::Running => last_running_generation = generation.0,
            EventKind::End => last_running_generation = generation.0 + 1,
            _ => {}
        }

        let until_ms = groups.get(index + 1).map_or(now_ms, |next| next[0].time_ms);
        let needs_phase_prefix = kind == EventKind::End && !text.starts_with(&phase.to_string());
        let text = if needs_phase_prefix { format!("{phase}: {text}") } else { text.clone() };
        let generation = Some(generation.0).filter(|number| *number > 0);
        let duration_ms = (kind != EventKind::End).then(|| until_ms.saturating_sub(*time_ms));
        events.push(TimelineEvent {
            duration_ms,
            ..TimelineEvent::new(kind, *time_ms, generation, text)
        });
        events.extend(group[1..].iter().map(|it| {
            TimelineEvent::new(EventKind::Note, it.time_ms, generation, it.text.clone())
        }));
    }
    events
}

impl RunTimeline {
    pub(super) fn from_status(status: &JobStatus, checkpoints: &[CheckpointRecord]) -> Self {
        Self::from_status_at(status, checkpoints, now_ms())
    }

    fn from_status_at(status: &JobStatus, checkpoints: &[CheckpointRecord], now_ms: u64) -> Self {
        let incidents = collect_incidents(status);
        let end_ms = status.ended_ms.unwrap_or(now_ms);

        let mut checkpoint_times: Vec<_> =
            checkpoints.iter().map(|it| (it.committed_ms, it.fact.step)).collect();
        checkpoint_times.extend(&status.timeline.checkpoints);
        checkpoint_times.sort_unstable();
        checkpoint_times.dedup();
        let checkpoint_events = checkpoint_times.into_iter().map(|(time_ms, step)| {
            TimelineEvent::new(
                EventKind::Checkpoint,
                time_ms,
                None,
                format!("saved step {}", step.0),
            )
        });

        let failure_events = incidents.iter().map(|incident| TimelineEvent {
            incident: Some(incident.clone()),
            ..TimelineEvent::new(
                EventKind::Failure,
                incident.time_ms,
                Some(incident.generation.0),
                format!("{}: {}", describe_source(incident), incident.text),
            )
        });

        let mut events: Vec<_> = checkpoint_events
            .chain(failure_events)
            .chain(phase_events(&status.history, &incidents, end_ms))
            .collect();
        // The sort is stable, so a failure precedes the phase change that it causes.
        events.sort_by_key(|event| event.time_ms);

        let mut dropped_history = Vec::new();
        if status.history.first().map_or(status.generation.0 > 0, |first| first.generation.0 > 0) {
            dropped_history.push("the earliest state changes".to_owned());
        }
        if status.timeline.dropped_count > 0 {
            dropped_history.push(format!(
                "{} of the earliest checkpoints and failures",
                status.timeline.dropped_count
            ));
        }

        let start_ms = status.submitted_ms;
        let last_ms = events.last().map_or(0, |event| event.time_ms).max(end_ms);
        Self {
            events,
            start_ms,
            duration_ms: last_ms.saturating_sub(start_ms).max(1),
            dropped_history,
        }
    }

    fn of_kind(&self, kind: EventKind) -> impl Iterator<Item = &TimelineEvent> {
        self.events.iter().filter(move |event| event.kind == kind)
    }

    /// Renders one lane per event kind. Positions are percentages, so the chart fits any width
    /// without scaling its text.
    pub(super) fn render_chart(&self) -> Html {
        let to_percent = |ms: u64| format!("{:.3}%", ms as f64 / self.duration_ms as f64 * 100.0);
        let lanes = EVENT_KINDS
            .iter()
            .filter(|(kind, ..)| ![EventKind::Note, EventKind::End].contains(kind));
        let fits = |seconds: &u64| self.duration_ms / 1_000 < seconds * MAX_TICKS;
        let tick_interval = TICK_INTERVALS
            .into_iter()
            .find(fits)
            .unwrap_or((self.duration_ms / 86_400_000 / MAX_TICKS + 1) * 86_400);

        html! {
            .timeline {
                @for (kind, class, name) in lanes.filter(|(kind, ..)| self.of_kind(*kind).next().is_some()) {
                    @let lane_events: Vec<_> = self.of_kind(*kind).collect();
                    @let total = lane_events.iter().map(|event| event.duration_ms).sum::<Option<u64>>().map_or(lane_events.len().to_string(), format_duration);
                    span { (name) }
                    svg class=(class) role="img" aria-label={ (name) ": " (format_count(lane_events.len(), "time")) } {
                        @for event in lane_events {
                            @let offset_ms = event.time_ms.saturating_sub(self.start_ms);
                            @let (x, title) = (to_percent(offset_ms), html! { title { "after " (format_duration(offset_ms)) ": " (event.text) } });
                            @match event.duration_ms {
                                Some(ms) => rect x=(x) y="5" width=(to_percent(ms)) height="10" rx="1" { (title) },
                                None if *kind == EventKind::Failure => circle cx=(x) cy="10" r="5" { (title) },
                                None => line x1=(x) x2=(x) y1="5" y2="15" { (title) },
                            }
                        }
                    }
                    span.muted { (total) }
                }
                svg.axis aria-hidden="true" {
                    @for seconds in (0..=self.duration_ms / 1_000).step_by(tick_interval as usize) {
                        @let x = to_percent(seconds * 1_000);
                        line x1=(x) x2=(x) y1="0" y2="4" {}
                        text x=(x) y="17" { (tick_label(seconds, tick_interval)) }
                    }
                }
            }
            @if !self.dropped_history.is_empty() { p.muted { "The record no longer has " (self.dropped_history.join(", and ")) "." } }
        }
    }

    /// Renders the chart and the event table, optionally filtered to `selected_type`.
    pub(super) fn render_tab(&self, id: &str, selected_type: Option<&str>) -> Result<Html> {
        if let Some(unknown_type) = selected_type
            .filter(|selected_type| EVENT_KINDS.iter().all(|(_, class, _)| class != selected_type))
        {
            let known_types = EVENT_KINDS.map(|(_, class, _)| class).join(", ");
            return Err(PageError::invalid(format!(
                "the type is `{unknown_type:.40}`, expected one of {known_types}"
            )));
        }

        let rows = html! {
            @for event in &self.events {
                @let (_, class, name) = EVENT_KINDS[event.kind as usize];
                @if selected_type.is_none_or(|selected_type| selected_type == class) {
                    tr class=(class) id={ (class) "-" (event.time_ms) "-" (event.incident.as_ref().and_then(|it| it.rank).map_or(0, |rank| rank.0)) } {
                        @let time = parts::timestamp(event.time_ms);
                        td { time datetime=(time) { (time.strftime("%b %-d, %H:%M:%S")) } }
                        th scope="row" { span.dot {} (name) }
                        td { @if let Some(generation) = event.generation { (generation) } }
                        td { @if let Some(ms) = event.duration_ms { (format_duration(ms)) } }
                        td.prose { (parts::render_message(&event.text)) }
                        td {
                            @if let Some(incident) = &event.incident { a href=(incident_log_url(id, incident)) { "Log" } }
                            @else if event.generation.is_some() || event.kind == EventKind::Checkpoint { a href=(logs::log_url(id, None, Some(event.time_ms))) { "Log" } }
                        }
                    }
                }
            }
        };

        Ok(html! {
            (card("Timeline", self.render_chart()))
            section.card #events {
                .row {
                    h2.grow { "Events" }
                    nav.tabs.small aria-label="Event types" {
                        a href="?" aria-current=[selected_type.is_none().then_some("true")] { "All" }
                        @for (kind, class, name) in EVENT_KINDS {
                            @let (event_count, is_selected) = (self.of_kind(kind).count(), selected_type == Some(class));
                            @if event_count > 0 || is_selected { a href={ "?type=" (class) } aria-current=[is_selected.then_some("true")] { (name) " " (event_count) } }
                        }
                    }
                }
                (parts::table("Events", ["Time (UTC)", "Type", "Generation", "Took", "What happened", "Log"], rows))
            }
        })
    }
}

/// Formats a duration with sub-second precision, because recoveries often take less than a second.
fn format_duration(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms as f64 / 1e3),
        _ => parts::format_duration(ms),
    }
}

/// Formats a tick label in the unit of the tick interval.
fn tick_label(seconds: u64, tick_interval: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    let (unit, name) =
        units.into_iter().find(|(unit, _)| tick_interval >= *unit).unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

#[cfg(test)]
mod tests {
    use api::protocol::session::ExitCause;
    use api::records::GenerationFailure;
    use api::{Generation, Rank, Step};

    use super::*;

    fn status(history: &[(u64, u64, Phase)]) -> JobStatus {
        let to_phase_change = |&(time_ms, generation, phase)| PhaseChange {
            time_ms,
            generation: Generation(generation),
            phase,
            text: String::new(),
        };
        JobStatus { history: history.iter().map(to_phase_change).collect(), ..JobStatus::default() }
    }

    fn failure(time_ms: u64, generation: u64) -> GenerationFailure {
        let cause = ExitCause::Signal { signal: 9, message: "<script>".into() };
        GenerationFailure {
            generation: Generation(generation),
            rank: Some(Rank(1)),
            worker: "w1".parse().expect("a name"),
            cause,
            time_ms,
        }
    }

    #[test]
    fn a_start_after_a_failure_is_a_recovery_unless_a_user_has_resumed() {
        use Phase::{Failed, Queued, Running, Starting};
        let mut status = status(&[
            (0, 0, Queued),
            (10, 1, Starting),
            (20, 1, Running),
            (25, 1, Running),
            (40, 2, Starting),
            (45, 2, Running),
            (50, 3, Starting),
            (55, 3, Running),
            (60, 3, Failed),
            (70, 3, Queued),
            (80, 4, Starting),
        ]);
        status.add_failure(&failure(40, 1));
        status.add_failure(&failure(60, 3));
        status.first_cause = Some(failure(60, 3));
        status.timeline.add_checkpoint(30, Step(7));

        let timeline = RunTimeline::from_status_at(&status, &[], 100);
        let summarize = |event: &TimelineEvent| {
            format!(
                "{:?}{}",
                event.kind,
                event.duration_ms.map(|ms| format!(":{ms}")).unwrap_or_default()
            )
        };
        assert_eq!(
            timeline.events.iter().map(summarize).collect::<Vec<_>>().join(" "),
            "Queue:10 Start:10 Running:20 Note Checkpoint Failure Recovery:5 Running:5 Start:5 Running:5 Failure End Queue:10 Start:20"
        );
        assert!(EVENT_KINDS.iter().enumerate().all(|(index, (kind, ..))| *kind as usize == index));

        let page = timeline.render_tab("a", Some("failure")).expect("a type").into_string();
        assert_eq!(
            (page.matches("<tr class=").count(), page.matches("<tr class=\"failure\"").count()),
            (2, 2)
        );
        assert!(
            page.contains("<circle cx=\"40.000%\"")
                && !page.contains("<script")
                && !page.contains("no longer"),
            "{page}"
        );
    }

    #[test]
    fn chart_reports_dropped_history() {
        let mut status = status(&[(500, 9, Phase::Running)]);
        (0..1_000).for_each(|step| status.timeline.add_checkpoint(step, Step(step)));
        (1..100).for_each(|generation| status.add_failure(&failure(generation, generation)));
        let timeline = RunTimeline::from_status_at(&status, &[], u64::from(u32::MAX));
        // One phase event, plus the 128 checkpoints and 64 failures that a record retains.
        assert_eq!(timeline.events.len(), 1 + 128 + 64);
        let expected =
            "the earliest state changes, and 907 of the earliest checkpoints and failures";
        assert!(timeline.render_chart().into_string().contains(expected));
    }
}
