//! Turns new objects into trigger events. A task compares the current objects with a listing in the
//! store, and writes a new listing. That listing's key is committed together with the events, so a
//! repeated or lost task changes nothing.

use api::protocol::command::Apply;
use api::spec::buckets::object_path;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::event::{Event, EventSpec};
use super::{Source, Target, Trigger};
use crate::decision::Millis;
use crate::kinds::kind::{Action, Kind, Plan, RecordOf};
use crate::kinds::starter::{Facts, Overlap};
use crate::kinds::task::TaskType;
use crate::kinds::view::View;
use crate::text::{clip, quoted};

/// The task that lists the objects and compares them with those already seen.
pub static LOOK: TaskType<Look, Looked> = TaskType::light("look for new objects");
/// Maximum number of objects in one event.
pub const OBJECTS_MAX: u32 = 1_000;
const EVERY_MIN_MS: u64 = 100;
const SPAN_MAX: Span = Span::seconds(86_400);
const URI_BYTES_MAX: usize = 2_000;

/// The objects that a trigger waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Objects {
    /// `file:///folder`, or `s3://bucket/prefix`.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The suffix that object names must have.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub suffix: String,
    /// The time between two scans.
    pub every: Span,
    /// How long an object must be unchanged before it counts.
    pub settle: Span,
    /// Maximum number of objects in one event.
    pub batch: u32,
    /// Whether objects that exist at the first scan count as new.
    #[serde(default)]
    pub existing: bool,
}

/// The input of [`SCAN_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Look {
    /// The objects to scan for.
    pub objects: Objects,
    /// The store folder that holds the listings.
    pub folder: String,
    /// The key of the current listing. `None` for the first scan.
    pub seen: Option<String>,
    /// The current listing's number. Listings with lower numbers are no longer needed.
    pub number: u64,
}

/// The result of [`SCAN_TASK`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Looked {
    /// The key of the new listing. `None` if nothing changed.
    pub seen: Option<String>,
    /// The new events. Each has a `uris` field.
    pub events: Vec<Facts>,
    /// When to scan again.
    pub next_ms: u64,
}

impl Objects {
    /// Validates the settings. The error is a message for the user.
    pub(super) fn check(&self) -> Result<(), String> {
        let Self { uri, every, settle, batch, .. } = self;
        let bucket = object_path(uri).and_then(|rest| rest.split('/').next());
        let is_known = uri.starts_with("file:///") || bucket.is_some_and(|it| !it.is_empty());
        if !is_known || uri.split('/').any(|part| part == "..") || uri.len() > URI_BYTES_MAX {
            return Err(format!(
                "the objects are at {}: expected `file:///folder` or `s3://bucket/prefix`, without `..`",
                quoted(uri)
            ));
        }

        if self.suffix.contains('*') {
            return Err(format!(
                "the suffix is {}: expected the end of a name, such as `.csv`, without `*`",
                quoted(&self.suffix)
            ));
        }

        if every.as_millis() < EVERY_MIN_MS || every.max(settle) > &SPAN_MAX {
            return Err(format!(
                "it looks every {every}, and objects settle for {settle}: expected {EVERY_MIN_MS}ms to {SPAN_MAX}, and \
                 at most {SPAN_MAX}"
            ));
        }

        match batch {
            1..=OBJECTS_MAX => Ok(()),
            _ => Err(format!("a batch has {batch} objects, expected 1 to {OBJECTS_MAX}")),
        }
    }

    pub(super) fn is_same_place(&self, other: &Self) -> bool {
        (&self.uri, &self.suffix) == (&other.uri, &other.suffix)
    }

    pub(super) fn has_fact(&self, fact: &str) -> Result<(), String> {
        match fact {
            "uris" | "count" | "bytes" | "prefix" => Ok(()),
            "uri" | "key" | "path" if self.batch == 1 => Ok(()),
            "uri" | "key" | "path" => {
                Err("it names one object: set the batch to 1, or pass `uris`".into())
            }
            _ => Err("expected uris, count, bytes, prefix, uri, key, path, time, event or trigger"
                .into()),
        }
    }
}

/// Returns the store folder for a trigger's listings. A later trigger with the same name gets a
/// different folder.
pub(super) fn folder(trigger: &RecordOf<Trigger>) -> String {
    format!("triggers/{}-{}", trigger.id, trigger.created_ms)
}

/// Scans for new objects, unless their events would only queue up. Objects that arrive during a run
/// thus share the next run.
pub(super) fn look(trigger: &mut RecordOf<Trigger>, view: &View<'_>, plan: &mut Plan) {
    let folder = folder(trigger);
    let (spec, status, now) = (&trigger.spec, &mut trigger.status, view.now.0);
    let Source::Objects(objects) = &spec.source else { return };

    let would_wait = matches!(spec.target, Target::Start { overlap: Overlap::Wait, .. })
        && !status.runs.has_room(Overlap::Wait);
    let is_busy = spec.paused || would_wait || status.waiting > 0;
    // Any action causes another reconcile. Waiting for it keeps a refusal from being blamed on the
    // wrong action.
    if is_busy && status.seen.is_some() || !plan.actions.is_empty() {
        return;
    }

    let mut wake = |time: u64| plan.wake = plan.wake.into_iter().chain([Millis(time)]).min();
    if now < status.look_ms {
        return wake(status.look_ms);
    }

    let (seen, number) = (status.seen.clone(), status.lists);
    let input = Look { objects: objects.clone(), folder, seen, number };
    let task = LOOK.task(format!("look {} {number}", trigger.revision), &input);
    let Some(result) = LOOK.result(view, &task.name) else { return plan.tasks.push(task) };

    match view.refusal.clone().map_or(result, Err) {
        Err(why) => {
            status.problem = Some(clip(&format!("cannot look for new objects: {why}")));
            status.look_ms = now + objects.every.as_millis();
            wake(status.look_ms);
        }
        // The task result holds the next scan time, so a scan that finds nothing commits nothing.
        Ok(Looked { seen: None, next_ms, .. }) => {
            status.problem = None;
            wake(next_ms);
            plan.tasks.extend((now < next_ms).then_some(task));
        }
        Ok(Looked { seen, events, next_ms }) => {
            (status.seen, status.problem, status.look_ms) = (seen, None, next_ms);
            (status.lists, status.waiting) = (number + 1, status.waiting + events.len());
            for (index, facts) in events.into_iter().enumerate() {
                let uris = facts.get("uris").and_then(|it| it.as_array()).map_or(&[][..], |it| it);
                let first = uris.first().and_then(|it| it.as_str()).unwrap_or_default();
                let subject = match uris.len() {
                    ..=1 => first.to_owned(),
                    all => format!("{first} and {} more", all - 1),
                };

                let (of, number) = ("objects.arrived".into(), Event::number(view.records(), index));
                let event = EventSpec { number, of, subject, facts, ..EventSpec::default() };
                let apply = Apply::new(Event::NAME, trigger.name.clone(), json!(event));
                plan.actions.push(Action::Apply(apply));
            }
        }
    }
}
