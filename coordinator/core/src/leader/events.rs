//! Adds the events of triggers to the transaction that causes them. So none is lost or repeated when the leader changes.

use std::collections::BTreeMap;

use api::records::{Desired, Reference};

use super::owners::Owners;
use crate::decision::Millis;
use crate::filter;
use crate::kinds::team::{self, Project};
use crate::kinds::trigger::{Event, EventSpec, Trigger, WAITING_MAX, Watching};
use crate::kinds::{Kind, RecordOf};
use crate::records::{Belongs, Records};
use crate::transaction::{RecordKey, TRANSACTION_BYTES_MAX, Write};

/// No event makes a transaction larger. The rest is for counting those that are lost.
const BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 8 * 7;

/// The triggers by their ids, each with the version of its record. Those that wait for changes have the envelope of
/// their events.
#[derive(Debug, Default)]
pub(super) struct Watches {
    triggers: BTreeMap<String, (u64, Option<Watch>)>,
}

/// What a trigger waits for, and the envelope of its events.
type Watch = (Watching, RecordOf<Event>);

impl Watches {
    /// `is_request`: the writes are what a user has asked for.
    pub(super) fn add_events(
        &mut self,
        records: &Records,
        owners: &mut Owners,
        writes: &mut Vec<Write>,
        is_request: bool,
        now: Millis,
    ) {
        if records.count(Trigger::NAME) == 0 {
            return;
        }
        self.refresh(records);
        let watches = self.triggers.iter().filter_map(|(id, (_, it))| Some((id, it.as_ref()?)));
        let mut events: BTreeMap<&String, (&RecordOf<Event>, Vec<EventSpec>)> = BTreeMap::new();
        for (at, write) in writes.iter().enumerate() {
            let Write::Put { key, json } = write else { continue };
            let mut concerned =
                watches.clone().filter(|(_, it)| it.0.has_kind(&key.kind)).peekable();
            // Of several writes of one record, the last one counts.
            if concerned.peek().is_none() || writes[at + 1..].iter().any(|it| it.key() == key) {
                continue;
            }
            let Some(after) = filter::of_record(key, json) else { continue };
            // With faults of its own: while the archive cannot be read, no archived record is written.
            let before = records.clone().get(&key.kind, &key.id);
            let before = before.and_then(|it| filter::of_record(key, &it.json)).unwrap_or_default();
            // A trigger sees only its own project.
            let is_open = key.kind == Project::NAME || !team::SHARED.contains(&key.kind.as_str());
            let Some(changed) = Belongs::of(json).filter(|_| is_open) else { continue };
            for (id, (watching, envelope)) in
                concerned.filter(|(_, it)| it.1.project() == changed.project())
            {
                if let Some(event) = watching.event(id, key, [&before, &after], is_request) {
                    events.entry(id).or_insert((envelope, Vec::new())).1.push(event);
                }
            }
        }
        let mut bytes: usize = writes.iter().map(Write::bytes).sum();
        for (trigger, (envelope, found)) in events {
            let put = |spec: EventSpec| {
                let key = Event::key(trigger, &spec.number);
                let (id, created_ms) = (key.id.clone(), now.0);
                let record = RecordOf::<Event> { id, created_ms, spec, ..envelope.clone() };
                Write::Put { key, json: serde_json::to_vec(&record).unwrap_or_default() }
            };
            let (all, mut new) = (found.len(), Vec::new());
            let room = WAITING_MAX.saturating_sub(Event::waiting(records, trigger).len());
            for (index, event) in found.into_iter().enumerate().take(room) {
                let write = put(EventSpec { number: Event::number(records, index), ..event });
                if bytes + write.bytes() <= BYTES_MAX {
                    bytes += write.bytes();
                    new.push(write);
                }
            }
            if new.len() < all {
                let lost = Some(counted(records, writes, trigger) + (all - new.len()) as u64);
                new.push(put(EventSpec { number: Event::LOST.into(), lost, ..Default::default() }));
            }
            for write in new {
                owners.link(write.key().clone(), envelope.parent.as_ref());
                writes.push(write);
            }
        }
    }

    /// Reads the triggers that were written since the last time.
    fn refresh(&mut self, records: &Records) {
        self.triggers.retain(|id, (version, _)| {
            records.get_live(Trigger::NAME, id).is_some_and(|found| found.version == *version)
        });
        for (key, found) in records.live(Trigger::NAME, "") {
            if !self.triggers.contains_key(&key.id) {
                self.triggers.insert(key.id.clone(), (found.version, read(key, &found.json)));
            }
        }
    }
}

fn read(key: &RecordKey, json: &[u8]) -> Option<Watch> {
    let trigger: RecordOf<Trigger> = serde_json::from_slice(json).ok()?;
    let watching = Watching::of(&trigger).filter(|_| trigger.desired == Desired::Running)?;
    let parent = Some(Reference { kind: key.kind.clone(), id: key.id.clone() });
    let empty =
        RecordOf::<Event>::of(String::new(), trigger.name, Default::default(), Default::default());
    let (owner, project) = (trigger.owner, trigger.project);
    Some((watching, RecordOf::<Event> { owner, project, parent, ..empty }))
}

/// The lost events that the trigger has not counted yet, and does not count in these writes.
fn counted(records: &Records, writes: &[Write], trigger: &str) -> u64 {
    let key = Event::key(trigger, Event::LOST);
    let found = records.get_live(&key.kind, &key.id);
    let found = found.filter(|_| writes.iter().all(|write| *write.key() != key));
    let found = found.and_then(|it| serde_json::from_slice::<RecordOf<Event>>(&it.json).ok());
    found.and_then(|it| it.spec.lost).unwrap_or_default()
}
