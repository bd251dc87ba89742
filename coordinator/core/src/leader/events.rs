//! Creates trigger events for record changes.
//!
//! An event is added to the same transaction as the change that causes it, so a leader change
//! cannot lose or duplicate it.

use std::collections::BTreeMap;

use api::records::{DesiredState, RecordRef};

use super::owners::ReconcileTracker;
use crate::decision::Millis;
use crate::filter;
use crate::kinds::team::{self, Project};
use crate::kinds::trigger::{CompiledWatch, EventSpec, MAX_QUEUED_EVENTS, Trigger, TriggerEvent};
use crate::kinds::{Kind, RecordOf};
use crate::records::{RecordOwner, Records};
use crate::transaction::{MAX_TRANSACTION_BYTES, RecordKey, RecordWrite};

/// Events that would grow a transaction beyond this size are dropped. The remaining space is
/// reserved for counting the dropped events.
const MAX_BYTES_WITH_EVENTS: usize = MAX_TRANSACTION_BYTES / 8 * 7;

/// A cache of parsed triggers by ID, each with its record version. Only running triggers that react
/// to record changes have a watch.
#[derive(Debug, Default)]
pub(super) struct TriggerWatches {
    triggers: BTreeMap<String, (u64, Option<TriggerWatch>)>,
}

/// A trigger's condition, and the template for its event records.
type TriggerWatch = (CompiledWatch, RecordOf<TriggerEvent>);

impl TriggerWatches {
    /// Appends the events caused by `writes`. `is_user_request` is true if the writes come directly
    /// from a user request.
    pub(super) fn add_events(
        &mut self,
        records: &Records,
        reconcile_tracker: &mut ReconcileTracker,
        writes: &mut Vec<RecordWrite>,
        is_user_request: bool,
        now: Millis,
    ) {
        if records.count(Trigger::NAME) == 0 {
            return;
        }
        self.refresh(records);

        let watches = self.triggers.iter().filter_map(|(id, (_, it))| Some((id, it.as_ref()?)));
        let mut events: BTreeMap<&String, (&RecordOf<TriggerEvent>, Vec<EventSpec>)> =
            BTreeMap::new();
        for (position, write) in writes.iter().enumerate() {
            let RecordWrite::Put { key, json } = write else { continue };
            let mut matching_watches =
                watches.clone().filter(|(_, it)| it.0.watches_kind(&key.kind)).peekable();
            // If a record is written several times, only the last write counts.
            if matching_watches.peek().is_none()
                || writes[position + 1..].iter().any(|it| it.key() == key)
            {
                continue;
            }

            let Some(new_fields) = filter::record_cells(key, json) else { continue };
            // The old version may be in the archive of ended records. A failed archive read would
            // discard the whole decision, so read through a clone, which tracks such errors
            // separately. This is safe, because no archived record is written while the archive is
            // unreadable.
            let old_fields = records.clone().get(&key.kind, &key.id);
            let old_fields =
                old_fields.and_then(|it| filter::record_cells(key, &it.json)).unwrap_or_default();

            // A trigger sees only its own project.
            let is_watchable =
                key.kind == Project::NAME || !team::CLUSTER_WIDE_KINDS.contains(&key.kind.as_str());
            let Some(ownership) = RecordOwner::from_json(json).filter(|_| is_watchable) else {
                continue;
            };
            for (id, (condition, template)) in
                matching_watches.filter(|(_, it)| it.1.project() == ownership.project())
            {
                if let Some(event) =
                    condition.event_for_change(id, key, [&old_fields, &new_fields], is_user_request)
                {
                    events.entry(id).or_insert((template, Vec::new())).1.push(event);
                }
            }
        }

        let mut total_bytes: usize = writes.iter().map(RecordWrite::approximate_size).sum();
        for (trigger, (template, event_specs)) in events {
            let build_write = |spec: EventSpec| {
                let key = TriggerEvent::key(trigger, &spec.number);
                let id = key.id.clone();
                let created_ms = now.0;
                let record = RecordOf::<TriggerEvent> { id, created_ms, spec, ..template.clone() };
                RecordWrite::Put { key, json: serde_json::to_vec(&record).unwrap_or_default() }
            };

            let event_count = event_specs.len();
            let mut event_writes = Vec::new();
            let free_capacity =
                MAX_QUEUED_EVENTS.saturating_sub(TriggerEvent::queued_keys(records, trigger).len());
            for (index, event) in event_specs.into_iter().enumerate().take(free_capacity) {
                let write = build_write(EventSpec {
                    number: TriggerEvent::next_number(records, index),
                    ..event
                });
                if total_bytes + write.approximate_size() <= MAX_BYTES_WITH_EVENTS {
                    total_bytes += write.approximate_size();
                    event_writes.push(write);
                }
            }

            if event_writes.len() < event_count {
                let dropped_count = Some(
                    pending_dropped_count(records, writes, trigger)
                        + (event_count - event_writes.len()) as u64,
                );
                event_writes.push(build_write(EventSpec {
                    number: TriggerEvent::DROPPED_NUMBER.into(),
                    dropped_count,
                    ..Default::default()
                }));
            }

            for write in event_writes {
                reconcile_tracker.link_to_parent(write.key().clone(), template.parent.as_ref());
                writes.push(write);
            }
        }
    }

    /// Reloads the triggers that have changed since the last call.
    fn refresh(&mut self, records: &Records) {
        self.triggers.retain(|id, (version, _)| {
            records.get_live(Trigger::NAME, id).is_some_and(|entry| entry.version == *version)
        });

        for (key, entry) in records.list_live(Trigger::NAME, "") {
            if !self.triggers.contains_key(&key.id) {
                self.triggers
                    .insert(key.id.clone(), (entry.version, parse_watch(key, &entry.json)));
            }
        }
    }
}

fn parse_watch(key: &RecordKey, json: &[u8]) -> Option<TriggerWatch> {
    let trigger: RecordOf<Trigger> = serde_json::from_slice(json).ok()?;
    let condition = CompiledWatch::from_trigger(&trigger)
        .filter(|_| trigger.desired_state == DesiredState::Running)?;

    let parent = Some(RecordRef { kind: key.kind.clone(), id: key.id.clone() });
    let empty_record = RecordOf::<TriggerEvent>::from_parts(
        String::new(),
        trigger.name,
        Default::default(),
        Default::default(),
    );
    let owner = trigger.owner;
    let project = trigger.project;
    Some((condition, RecordOf::<TriggerEvent> { owner, project, parent, ..empty_record }))
}

/// Returns the current value of the trigger's dropped-event counter. Returns 0 if `writes` already
/// touches the counter, which means that the trigger has just added it to its status.
fn pending_dropped_count(records: &Records, writes: &[RecordWrite], trigger: &str) -> u64 {
    let key = TriggerEvent::key(trigger, TriggerEvent::DROPPED_NUMBER);
    let entry = records.get_live(&key.kind, &key.id);
    let entry = entry.filter(|_| writes.iter().all(|write| *write.key() != key));
    let entry =
        entry.and_then(|it| serde_json::from_slice::<RecordOf<TriggerEvent>>(&it.json).ok());
    entry.and_then(|it| it.spec.dropped_count).unwrap_or_default()
}
