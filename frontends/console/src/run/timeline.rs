//! What has happened to a workload, as a picture and as a list.

use api::records::{CheckpointRecord, Incident, JobStatus, Moment, Phase};
use api::{count, now_ms};
use maud::{Markup, html};

use crate::logs;
use crate::page::{Problem, Result};
use crate::parts::{self, card};

/// The distances that the marks of the axis can have, in seconds.
const TICKS: [u64; 17] =
    [1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1_200, 1_800, 3_600, 7_200, 21_600, 43_200, 86_400];
const TICKS_MAX: u64 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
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

/// Each with its class, which is also its value in the filter, and its name.
const KINDS: [(Kind, &str, &str); 9] = [
    (Kind::Queue, "queue", "Queue"),
    (Kind::Start, "start", "Start"),
    (Kind::Running, "work", "Running"),
    (Kind::Checkpoint, "checkpoint", "Checkpoint"),
    (Kind::Failure, "failure", "Failure"),
    (Kind::Recovery, "recovery", "Recovery"),
    (Kind::Stop, "stop", "Stopping"),
    (Kind::Note, "note", "Note"),
    (Kind::End, "end", "End"),
];

#[derive(Debug)]
struct Event {
    kind: Kind,
    time_ms: u64,
    /// Absent: it takes no time.
    took_ms: Option<u64>,
    generation: Option<u64>,
    text: String,
    incident: Option<Incident>,
}

impl Event {
    fn new(kind: Kind, time_ms: u64, generation: Option<u64>, text: String) -> Self {
        Self { kind, time_ms, took_ms: None, generation, text, incident: None }
    }
}

/// The events of a workload, by time.
pub(super) struct Events {
    events: Vec<Event>,
    /// From its submission to its end, or until now.
    began_ms: u64,
    took_ms: u64,
    /// What is no longer recorded.
    dropped: Vec<String>,
}

/// The failures that are known. Earlier releases have recorded only the last first cause.
pub(super) fn incidents(status: &JobStatus) -> Vec<Incident> {
    let known = &status.timeline.failures;
    let other = status.first_cause.iter().filter(|cause| !known.iter().any(|it| it.is(cause)));
    other.map(|cause| Incident::new(cause, &[])).chain(known.iter().cloned()).collect()
}

/// "Rank 1 on `w1`".
pub(super) fn who(incident: &Incident) -> String {
    match incident.rank {
        Some(rank) => format!("Rank {} on `{}`", rank.0, incident.worker),
        None => format!("Worker `{}`", incident.worker),
    }
}

/// The end of the log of the process that failed, or else that of all processes at that time.
pub(super) fn log_of(id: &str, incident: &Incident) -> String {
    logs::link(id, incident.process, Some(incident.time_ms).filter(|_| incident.process.is_none()))
}

/// Each phase lasts until the next one.
fn phases(history: &[Moment], incidents: &[Incident], now_ms: u64) -> Vec<Event> {
    let groups: Vec<_> =
        history.chunk_by(|a, b| (a.phase, a.generation) == (b.phase, b.generation)).collect();
    let (mut events, mut last_run) = (Vec::new(), 0);
    for (index, group) in groups.iter().enumerate() {
        let Moment { time_ms, generation, phase, text } = &group[0];
        let recovers =
            incidents.iter().any(|it| (last_run..generation.0).contains(&it.generation.0));
        let kind = match phase {
            Phase::Queued => Kind::Queue,
            Phase::Starting if recovers => Kind::Recovery,
            Phase::Starting => Kind::Start,
            Phase::Running => Kind::Running,
            Phase::Stopping => Kind::Stop,
            Phase::Stopped | Phase::Succeeded | Phase::Failed => Kind::End,
        };
        // What a user resumes is no recovery.
        match kind {
            Kind::Running => last_run = generation.0,
            Kind::End => last_run = generation.0 + 1,
            _ => {}
        }
        let until_ms = groups.get(index + 1).map_or(now_ms, |next| next[0].time_ms);
        let is_unnamed = kind == Kind::End && !text.starts_with(&phase.to_string());
        let text = if is_unnamed { format!("{phase}: {text}") } else { text.clone() };
        let generation = Some(generation.0).filter(|number| *number > 0);
        let took_ms = (kind != Kind::End).then(|| until_ms.saturating_sub(*time_ms));
        events.push(Event { took_ms, ..Event::new(kind, *time_ms, generation, text) });
        events.extend(
            group[1..]
                .iter()
                .map(|it| Event::new(Kind::Note, it.time_ms, generation, it.text.clone())),
        );
    }
    events
}

impl Events {
    pub(super) fn of(status: &JobStatus, kept: &[CheckpointRecord]) -> Self {
        Self::at(status, kept, now_ms())
    }

    fn at(status: &JobStatus, kept: &[CheckpointRecord], now_ms: u64) -> Self {
        let (incidents, end_ms) = (incidents(status), status.ended_ms.unwrap_or(now_ms));
        let mut saved: Vec<_> = kept.iter().map(|it| (it.committed_ms, it.fact.step)).collect();
        saved.extend(&status.timeline.checkpoints);
        saved.sort_unstable();
        saved.dedup();
        let saved = saved.into_iter().map(|(time_ms, step)| {
            Event::new(Kind::Checkpoint, time_ms, None, format!("saved step {}", step.0))
        });
        let failed = incidents.iter().map(|it| Event {
            incident: Some(it.clone()),
            ..Event::new(
                Kind::Failure,
                it.time_ms,
                Some(it.generation.0),
                format!("{}: {}", who(it), it.text),
            )
        });
        let mut events: Vec<_> =
            saved.chain(failed).chain(phases(&status.history, &incidents, end_ms)).collect();
        // The order is stable, so a failure stands before what follows from it.
        events.sort_by_key(|event| event.time_ms);
        let mut dropped = Vec::new();
        if status.history.first().map_or(status.generation.0 > 0, |first| first.generation.0 > 0) {
            dropped.push("the earliest changes of its state".to_owned());
        }
        if status.timeline.dropped > 0 {
            dropped.push(format!(
                "{} of the earliest checkpoints and failures",
                status.timeline.dropped
            ));
        }
        let began_ms = status.submitted_ms;
        let last_ms = events.last().map_or(0, |event| event.time_ms).max(end_ms);
        Self { events, began_ms, took_ms: last_ms.saturating_sub(began_ms).max(1), dropped }
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.kind == kind)
    }

    /// One lane for each kind. Places are percentages, so that the picture takes any width and its text keeps its size.
    pub(super) fn picture(&self) -> Markup {
        let share = |ms: u64| format!("{:.3}%", ms as f64 / self.took_ms as f64 * 100.0);
        let lanes = KINDS.iter().filter(|(kind, ..)| ![Kind::Note, Kind::End].contains(kind));
        let fits = |seconds: &u64| self.took_ms / 1_000 < seconds * TICKS_MAX;
        let tick = TICKS
            .into_iter()
            .find(fits)
            .unwrap_or((self.took_ms / 86_400_000 / TICKS_MAX + 1) * 86_400);
        html! {
            .timeline {
                @for (kind, class, name) in lanes.filter(|(kind, ..)| self.of_kind(*kind).next().is_some()) {
                    @let all: Vec<_> = self.of_kind(*kind).collect();
                    @let total = all.iter().map(|event| event.took_ms).sum::<Option<u64>>().map_or(all.len().to_string(), took);
                    span { (name) }
                    svg class=(class) role="img" aria-label={ (name) ": " (count(all.len(), "time")) } {
                        @for event in all {
                            @let since = event.time_ms.saturating_sub(self.began_ms);
                            @let (x, title) = (share(since), html! { title { "after " (took(since)) ": " (event.text) } });
                            @match event.took_ms {
                                Some(ms) => rect x=(x) y="5" width=(share(ms)) height="10" rx="1" { (title) },
                                None if *kind == Kind::Failure => circle cx=(x) cy="10" r="5" { (title) },
                                None => line x1=(x) x2=(x) y1="5" y2="15" { (title) },
                            }
                        }
                    }
                    span.muted { (total) }
                }
                svg.axis aria-hidden="true" {
                    @for seconds in (0..=self.took_ms / 1_000).step_by(tick as usize) {
                        @let x = share(seconds * 1_000);
                        line x1=(x) x2=(x) y1="0" y2="4" {}
                        text x=(x) y="17" { (mark(seconds, tick)) }
                    }
                }
            }
            @if !self.dropped.is_empty() { p.muted { "The record no longer has " (self.dropped.join(", and ")) "." } }
        }
    }

    /// The picture, and the events of the `chosen` class or of all.
    pub(super) fn tab(&self, id: &str, chosen: Option<&str>) -> Result<Markup> {
        if let Some(other) =
            chosen.filter(|chosen| KINDS.iter().all(|(_, class, _)| class != chosen))
        {
            let known = KINDS.map(|(_, class, _)| class).join(", ");
            return Err(Problem::invalid(format!(
                "the type is `{other:.40}`, expected one of {known}"
            )));
        }
        let rows = html! {
            @for event in &self.events {
                @let (_, class, name) = KINDS[event.kind as usize];
                @if chosen.is_none_or(|chosen| chosen == class) {
                    tr class=(class) id={ (class) "-" (event.time_ms) "-" (event.incident.as_ref().and_then(|it| it.rank).map_or(0, |rank| rank.0)) } {
                        @let time = parts::timestamp(event.time_ms);
                        td { time datetime=(time) { (time.strftime("%b %-d, %H:%M:%S")) } }
                        th scope="row" { span.dot {} (name) }
                        td { @if let Some(generation) = event.generation { (generation) } }
                        td { @if let Some(ms) = event.took_ms { (took(ms)) } }
                        td.prose { (parts::sentence(&event.text)) }
                        td {
                            @if let Some(incident) = &event.incident { a href=(log_of(id, incident)) { "Log" } }
                            @else if event.generation.is_some() || event.kind == Kind::Checkpoint { a href=(logs::link(id, None, Some(event.time_ms))) { "Log" } }
                        }
                    }
                }
            }
        };
        Ok(html! {
            (card("Timeline", self.picture()))
            section.card #events {
                .row {
                    h2.grow { "Events" }
                    nav.tabs.small aria-label="Types of events" {
                        a href="?" aria-current=[chosen.is_none().then_some("true")] { "All" }
                        @for (kind, class, name) in KINDS {
                            @let (found, is_chosen) = (self.of_kind(kind).count(), chosen == Some(class));
                            @if found > 0 || is_chosen { a href={ "?type=" (class) } aria-current=[is_chosen.then_some("true")] { (name) " " (found) } }
                        }
                    }
                }
                (parts::table("Events", ["Time (UTC)", "Type", "Generation", "Took", "What happened", "Log"], rows))
            }
        })
    }
}

/// Recoveries often take less than a second.
fn took(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{:.1} s", ms as f64 / 1e3),
        _ => parts::span(ms),
    }
}

/// The text at a mark of the axis, in the unit of their distance.
fn mark(seconds: u64, tick: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    let (unit, name) = units.into_iter().find(|(unit, _)| tick >= *unit).unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

#[cfg(test)]
mod tests {
    use api::protocol::session::ExitCause;
    use api::records::Failure;
    use api::{Generation, Rank, Step};

    use super::*;

    fn status(history: &[(u64, u64, Phase)]) -> JobStatus {
        let moment = |&(time_ms, generation, phase)| Moment {
            time_ms,
            generation: Generation(generation),
            phase,
            text: String::new(),
        };
        JobStatus { history: history.iter().map(moment).collect(), ..JobStatus::default() }
    }

    fn failure(time_ms: u64, generation: u64) -> Failure {
        let cause = ExitCause::Signal { signal: 9, message: "<script>".into() };
        Failure {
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
        let events = Events::at(&status, &[], 100);
        let short = |it: &Event| {
            format!("{:?}{}", it.kind, it.took_ms.map(|ms| format!(":{ms}")).unwrap_or_default())
        };
        assert_eq!(
            events.events.iter().map(short).collect::<Vec<_>>().join(" "),
            "Queue:10 Start:10 Running:20 Note Checkpoint Failure Recovery:5 Running:5 Start:5 Running:5 Failure End Queue:10 Start:20"
        );
        assert!(KINDS.iter().enumerate().all(|(index, (kind, ..))| *kind as usize == index));
        let page = events.tab("a", Some("failure")).expect("a type").into_string();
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
    fn what_was_dropped_is_stated() {
        let mut status = status(&[(500, 9, Phase::Running)]);
        (0..1_000).for_each(|step| status.timeline.add_checkpoint(step, Step(step)));
        (1..100).for_each(|generation| status.add_failure(&failure(generation, generation)));
        let events = Events::at(&status, &[], u64::from(u32::MAX));
        assert_eq!(events.events.len(), 1 + 128 + 64);
        let expected =
            "the earliest changes of its state, and 907 of the earliest checkpoints and failures";
        assert!(events.picture().into_string().contains(expected));
    }
}
