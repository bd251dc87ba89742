//! Turns new objects into trigger events. A task compares the current objects with a listing in the
//! store, and writes a new listing. That listing's key is committed together with the events, so a
//! repeated or lost task changes nothing.

use api::protocol::command::ApplyRequest;
use api::spec::buckets::object_path;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::event::{EventSpec, TriggerEvent};
use super::{Trigger, TriggerSource, TriggerTarget};
use crate::decision::Millis;
use crate::kinds::kind::{ChildAction, Kind, ReconcilePlan, RecordOf};
use crate::kinds::starter::{EventFields, OverlapPolicy};
use crate::kinds::task::TaskType;
use crate::kinds::view::ReconcileView;
use crate::text::{quoted, truncate_for_record};

/// The task that lists the objects and compares them with those already seen.
pub static SCAN_TASK: TaskType<ScanRequest, ScanResult> = TaskType::light("look for new objects");
/// Maximum number of objects in one event.
pub const MAX_OBJECTS_PER_EVENT: u32 = 1_000;
const MIN_SCAN_INTERVAL_MS: u64 = 100;
const MAX_DURATION: TimeSpan = TimeSpan::seconds(86_400);
const MAX_URI_BYTES: usize = 2_000;

/// The objects that a trigger waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ObjectWatch {
    /// `file:///folder`, or `s3://bucket/prefix`.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The suffix that object names must have.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub suffix: String,
    /// The time between two scans.
    #[serde(rename = "every")]
    pub scan_interval: TimeSpan,
    /// How long an object must be unchanged before it counts.
    #[serde(rename = "settle")]
    pub settle_time: TimeSpan,
    /// Maximum number of objects in one event.
    #[serde(rename = "batch")]
    pub batch_size: u32,
    /// Whether objects that exist at the first scan count as new.
    #[serde(default)]
    #[serde(rename = "existing")]
    pub include_existing: bool,
}

/// The input of [`SCAN_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ScanRequest {
    /// The objects to scan for.
    pub objects: ObjectWatch,
    /// The store folder that holds the listings.
    pub folder: String,
    /// The key of the current listing. `None` for the first scan.
    #[serde(rename = "seen")]
    pub listing_key: Option<String>,
    /// The current listing's number. Listings with lower numbers are no longer needed.
    #[serde(rename = "number")]
    pub listing_number: u64,
}

/// The result of [`SCAN_TASK`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScanResult {
    /// The key of the new listing. `None` if nothing changed.
    #[serde(rename = "seen")]
    pub listing_key: Option<String>,
    /// The new events. Each has a `uris` field.
    pub events: Vec<EventFields>,
    /// When to scan again.
    #[serde(rename = "next_ms")]
    pub next_scan_ms: u64,
}

impl ObjectWatch {
    /// Validates the settings. The error is a message for the user.
    pub(super) fn validate(&self) -> Result<(), String> {
        let Self { uri, scan_interval, settle_time, batch_size, .. } = self;
        let bucket = object_path(uri).and_then(|rest| rest.split('/').next());
        let is_supported_uri =
            uri.starts_with("file:///") || bucket.is_some_and(|it| !it.is_empty());
        if !is_supported_uri || uri.split('/').any(|part| part == "..") || uri.len() > MAX_URI_BYTES
        {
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

        if scan_interval.as_millis() < MIN_SCAN_INTERVAL_MS
            || scan_interval.max(settle_time) > &MAX_DURATION
        {
            return Err(format!(
                "it scans every {scan_interval}, and objects settle for {settle_time}: expected \
                 an interval of {MIN_SCAN_INTERVAL_MS}ms to {MAX_DURATION}, and a settle time of \
                 at most {MAX_DURATION}"
            ));
        }

        match batch_size {
            1..=MAX_OBJECTS_PER_EVENT => Ok(()),
            _ => Err(format!(
                "a batch has {batch_size} objects, expected 1 to {MAX_OBJECTS_PER_EVENT}"
            )),
        }
    }

    pub(super) fn watches_same_objects(&self, other: &Self) -> bool {
        (&self.uri, &self.suffix) == (&other.uri, &other.suffix)
    }

    pub(super) fn check_event_field(&self, field: &str) -> Result<(), String> {
        match field {
            "uris" | "count" | "bytes" | "prefix" => Ok(()),
            "uri" | "key" | "path" if self.batch_size == 1 => Ok(()),
            "uri" | "key" | "path" => {
                Err("it refers to a single object: set the batch size to 1, or pass `uris`".into())
            }
            _ => Err("expected uris, count, bytes, prefix, uri, key, path, time, event or trigger"
                .into()),
        }
    }
}

/// Returns the store folder for a trigger's listings. A later trigger with the same name gets a
/// different folder.
pub(super) fn listing_folder(trigger: &RecordOf<Trigger>) -> String {
    format!("triggers/{}-{}", trigger.id, trigger.created_ms)
}

/// Scans for new objects. No scan runs while the trigger could not handle new events anyway, so
/// objects that arrive during a run are batched into the next run.
pub(super) fn scan_for_new_objects(
    trigger: &mut RecordOf<Trigger>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let folder = listing_folder(trigger);
    let spec = &trigger.spec;
    let status = &mut trigger.status;
    let now = view.now.0;
    let TriggerSource::Objects(objects) = &spec.source else { return };

    let would_wait =
        matches!(spec.target, TriggerTarget::Start { overlap: OverlapPolicy::Wait, .. })
            && !status.runs.can_start(OverlapPolicy::Wait);
    let is_busy = spec.paused || would_wait || status.queued_events > 0;
    // The first scan runs even if the trigger is busy. If the plan already has an action, leave the
    // scan to the reconcile that follows it, so that a rejection is not blamed on the wrong action.
    if is_busy && status.seen_list_key.is_some() || !plan.actions.is_empty() {
        return;
    }

    let mut schedule_wakeup =
        |time: u64| plan.wake_at = plan.wake_at.into_iter().chain([Millis(time)]).min();
    if now < status.next_scan_ms {
        return schedule_wakeup(status.next_scan_ms);
    }

    let listing_key = status.seen_list_key.clone();
    let listing_number = status.listings_written;
    let input = ScanRequest { objects: objects.clone(), folder, listing_key, listing_number };
    let task = SCAN_TASK.task(format!("look {} {listing_number}", trigger.revision), &input);
    let Some(result) = SCAN_TASK.result(view, &task.name) else { return plan.tasks.push(task) };

    match view.rejection.clone().map_or(result, Err) {
        Err(error) => {
            status.scan_error =
                Some(truncate_for_record(&format!("cannot look for new objects: {error}")));
            status.next_scan_ms = now + objects.scan_interval.as_millis();
            schedule_wakeup(status.next_scan_ms);
        }
        // Nothing changed. Keep the finished task, which holds the next scan time, instead of
        // writing that time to the status. An empty scan then needs no Raft commit.
        Ok(ScanResult { listing_key: None, next_scan_ms, .. }) => {
            status.scan_error = None;
            schedule_wakeup(next_scan_ms);
            plan.tasks.extend((now < next_scan_ms).then_some(task));
        }
        Ok(ScanResult { listing_key, events, next_scan_ms }) => {
            status.seen_list_key = listing_key;
            status.scan_error = None;
            status.next_scan_ms = next_scan_ms;
            (status.listings_written, status.queued_events) =
                (listing_number + 1, status.queued_events + events.len());
            for (index, fields) in events.into_iter().enumerate() {
                let uris = fields.get("uris").and_then(|it| it.as_array()).map_or(&[][..], |it| it);
                let first_uri = uris.first().and_then(|it| it.as_str()).unwrap_or_default();
                let subject = match uris.len() {
                    ..=1 => first_uri.to_owned(),
                    uri_count => format!("{first_uri} and {} more", uri_count - 1),
                };

                let event_type = "objects.arrived".into();
                let number = TriggerEvent::next_number(view.records(), index);
                let event =
                    EventSpec { number, event_type, subject, fields, ..EventSpec::default() };
                let apply =
                    ApplyRequest::new(TriggerEvent::NAME, trigger.name.clone(), json!(event));
                plan.actions.push(ChildAction::Apply(apply));
            }
        }
    }
}
