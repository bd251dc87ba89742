//! The flight recorder: the last operations of a process in all of its groups, in a ring buffer
//! that any thread can read at any time.
//!
//! Recording an operation takes a few short mutex locks and clock reads, and allocates nothing
//! unless the operation fails. New operations overwrite finished operations first, so the log of a
//! hung process always shows the pending call.
//!
//! A *generation* is one launch of a job's ranks.

use std::fmt::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use api_job::flight::{
    FlightCall, FlightDetail, FlightEntry, FlightGroup, FlightLog, FlightState, MAX_FLIGHT_ENTRIES,
    MAX_FLIGHT_ERROR_BYTES, MAX_FLIGHT_TAG_BYTES,
};
use api_job::{Generation, Rank};

use crate::call::{NumberedCall, Operation};

/// The number of groups tracked before the least recently used is evicted.
const MAX_GROUPS: usize = 64;

/// Identifies a started operation within its recorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "an operation that has begun must be finished"]
pub(crate) struct FlightToken {
    index: usize,
    serial: u64,
}

/// Records the operations of a process. It is cheap to clone, and all clones write to one log.
#[derive(Clone)]
pub struct FlightRecorder {
    shared: Arc<RecorderState>,
}

struct RecorderState {
    generation: Generation,
    rank: Rank,
    world_size: u32,
    host: String,
    started_at: Instant,
    started_ms: u64,
    ring: Mutex<OperationRing>,
}

struct OperationRing {
    tag: InlineTag,
    slots: Box<[Option<OperationRecord>]>,
    /// The number of operations started so far.
    serial: u64,
    next_index: usize,
    groups: Vec<GroupProgress>,
}

struct OperationRecord {
    serial: u64,
    group: Arc<str>,
    generation: Generation,
    site: NumberedCall,
    state: FlightState,
    started_ns: u64,
    /// Like `finished_ns`, this is 0 until the event happens.
    first_byte_ns: u64,
    finished_ns: u64,
    received_bytes: u64,
    tag: InlineTag,
    error: Option<Box<str>>,
}

/// The progress of one group.
struct GroupProgress {
    name: Arc<str>,
    generation: Generation,
    members: Box<[Rank]>,
    call_count: u64,
    /// The sequence number and finish time of the latest completed collective.
    last_completed: Option<(u64, u64)>,
    /// The serial of the group's latest operation.
    last_used_serial: u64,
}

/// A short string stored inline, without allocating.
#[derive(Clone, Copy)]
struct InlineTag {
    bytes: [u8; MAX_FLIGHT_TAG_BYTES],
    length: u8,
}

const _: () = assert!(MAX_FLIGHT_TAG_BYTES <= u8::MAX as usize);

impl InlineTag {
    const EMPTY: Self = Self { bytes: [0; MAX_FLIGHT_TAG_BYTES], length: 0 };

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes[..usize::from(self.length)]).into_owned()
    }
}

impl Write for InlineTag {
    /// Appends `text`, truncating at a character boundary if it does not fit.
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let start = usize::from(self.length);
        let text = truncate_utf8(text, MAX_FLIGHT_TAG_BYTES - start);
        self.bytes[start..start + text.len()].copy_from_slice(text.as_bytes());
        // The const assertion above guarantees that this fits.
        self.length += text.len() as u8;
        Ok(())
    }
}

/// Returns the longest prefix of whole characters that fits in `max_bytes`.
fn truncate_utf8(text: &str, max_bytes: usize) -> &str {
    let end = (0..=max_bytes.min(text.len())).rev().find(|&end| text.is_char_boundary(end));
    &text[..end.unwrap_or(0)]
}

impl FlightRecorder {
    /// Creates a recorder that holds [`MAX_FLIGHT_ENTRIES`] operations.
    pub fn new(generation: Generation, rank: Rank, world_size: u32) -> Self {
        Self::with_capacity(generation, rank, world_size, MAX_FLIGHT_ENTRIES)
    }

    fn with_capacity(
        generation: Generation,
        rank: Rank,
        world_size: u32,
        max_entries: usize,
    ) -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let ring = OperationRing {
            tag: InlineTag::EMPTY,
            slots: (0..max_entries).map(|_| None).collect(),
            serial: 0,
            next_index: 0,
            groups: Vec::new(),
        };

        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let shared = RecorderState {
            generation,
            rank,
            world_size,
            host: host.trim().to_owned(),
            started_at: Instant::now(),
            started_ms: since_epoch.as_millis() as u64,
            ring: Mutex::new(ring),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Records a group's members, in group rank order. An unregistered group is assumed to contain
    /// every rank of the job.
    pub(crate) fn register_group(
        &self,
        group: &Arc<str>,
        generation: Generation,
        members: &[Rank],
    ) {
        let mut ring = self.lock();
        let serial = ring.serial;
        let progress = ring.group_progress(group, generation, serial);
        progress.members = members.into();
    }

    /// Sets a label for the current activity, which is recorded with all later operations. Does not
    /// allocate when given `format_args!`.
    pub fn set_tag(&self, tag: impl fmt::Display) {
        let mut text = InlineTag::EMPTY;
        // If formatting fails, keep whatever was written so far.
        let _ = write!(text, "{tag}");
        self.lock().tag = text;
    }

    /// Records the start of a call.
    pub(crate) fn record_start(
        &self,
        group: &Arc<str>,
        generation: Generation,
        numbered_call: NumberedCall,
    ) -> FlightToken {
        let started_ns = self.elapsed_ns();
        let mut ring = self.lock();
        ring.serial += 1;
        let serial = ring.serial;

        if !numbered_call.call.operation.is_point_to_point() {
            let progress = ring.group_progress(group, generation, serial);
            progress.call_count = progress.call_count.max(numbered_call.number.saturating_add(1));
        }

        let index = ring.claim_slot();
        let tag = ring.tag;
        ring.slots[index] = Some(OperationRecord {
            serial,
            group: Arc::clone(group),
            generation,
            site: numbered_call,
            state: FlightState::Started,
            started_ns,
            first_byte_ns: 0,
            finished_ns: 0,
            received_bytes: 0,
            tag,
            error: None,
        });
        FlightToken { index, serial }
    }

    /// Returns whether both handles write to the same log.
    pub(crate) fn shares_log_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Records that the operation received `bytes` more bytes.
    pub(crate) fn record_received(&self, token: FlightToken, bytes: u64) {
        let now = self.elapsed_ns();
        if let Some(slot) = self.lock().slot(token) {
            if slot.first_byte_ns == 0 {
                slot.first_byte_ns = now;
            }
            slot.state = FlightState::Moving;
            slot.received_bytes = slot.received_bytes.saturating_add(bytes);
        }
    }

    /// Records that the operation completed or failed.
    pub(crate) fn record_finish(&self, token: FlightToken, result: Result<(), &str>) {
        let now = self.elapsed_ns();
        let mut ring = self.lock();
        let Some(slot) = ring.slot(token) else { return };
        slot.finished_ns = now;

        let Err(error) = result else {
            slot.state = FlightState::Completed;
            if !slot.site.call.operation.is_point_to_point() {
                let group = Arc::clone(&slot.group);
                let generation = slot.generation;
                let number = slot.site.number;
                let progress = ring.group_progress(&group, generation, token.serial);
                if progress.last_completed.is_none_or(|(last_number, _)| last_number < number) {
                    progress.last_completed = Some((number, now));
                }
            }
            return;
        };

        slot.state = FlightState::Failed;
        slot.error = Some(truncate_utf8(error, MAX_FLIGHT_ERROR_BYTES).into());
    }

    /// Returns the whole log.
    pub fn snapshot(&self) -> FlightLog {
        self.snapshot_recent(MAX_FLIGHT_ENTRIES)
    }

    /// Returns the last `max_entries` operations, plus any older ones that are still pending.
    pub fn snapshot_recent(&self, max_entries: usize) -> FlightLog {
        let ring = self.lock();
        let taken_ns = self.elapsed_ns();
        let mut slots: Vec<&OperationRecord> = ring.slots.iter().flatten().collect();
        slots.sort_unstable_by_key(|slot| slot.serial);

        let surplus = slots.len().saturating_sub(max_entries);
        let retained_slots = slots.iter().enumerate();
        let retained_slots =
            retained_slots.filter(|(index, slot)| *index >= surplus || slot.state.is_pending());

        FlightLog {
            generation: self.shared.generation,
            rank: self.shared.rank,
            world_size: self.shared.world_size,
            host: self.shared.host.clone(),
            began_ms: self.shared.started_ms,
            snapshot_ns: taken_ns,
            operation_count: ring.serial,
            tag: ring.tag.text(),
            groups: ring.groups.iter().map(GroupProgress::to_flight_group).collect(),
            entries: retained_slots.map(|(_, slot)| slot.to_flight_entry()).collect(),
            exit_reason: None,
        }
    }

    fn elapsed_ns(&self) -> u64 {
        // Never return 0, which marks an event that has not happened.
        u64::try_from(self.shared.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
    }

    fn lock(&self) -> MutexGuard<'_, OperationRing> {
        // After a panic the ring is consistent: nothing can panic in the middle of a change.
        self.shared.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for FlightRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FlightRecorder").field("recorded", &self.lock().serial).finish()
    }
}

impl OperationRing {
    /// Returns the slot for the next operation. Skips pending operations unless all are pending.
    fn claim_slot(&mut self) -> usize {
        let length = self.slots.len();
        let first = self.next_index;
        let is_free =
            |index: &usize| self.slots[*index].as_ref().is_none_or(|slot| !slot.state.is_pending());
        let index = (first..length).chain(0..first).find(is_free).unwrap_or(first);
        self.next_index = (index + 1) % length;
        index
    }

    /// Returns an operation's record, unless it has been overwritten.
    fn slot(&mut self, token: FlightToken) -> Option<&mut OperationRecord> {
        let slot = self.slots.get_mut(token.index)?.as_mut()?;
        (slot.serial == token.serial).then_some(slot)
    }

    fn group_progress(
        &mut self,
        group: &Arc<str>,
        generation: Generation,
        serial: u64,
    ) -> &mut GroupProgress {
        let matches_group =
            |progress: &GroupProgress| progress.generation == generation && progress.name == *group;
        let existing_index = self.groups.iter().position(matches_group);
        let index = existing_index.unwrap_or_else(|| {
            if self.groups.len() >= MAX_GROUPS {
                let oldest = self
                    .groups
                    .iter()
                    .enumerate()
                    .min_by_key(|(_, progress)| progress.last_used_serial);
                let oldest = oldest.map_or(0, |(index, _)| index);
                self.groups.swap_remove(oldest);
            }
            self.groups.push(GroupProgress {
                name: Arc::clone(group),
                generation,
                members: Box::default(),
                call_count: 0,
                last_completed: None,
                last_used_serial: serial,
            });
            self.groups.len() - 1
        });

        let progress = &mut self.groups[index];
        progress.last_used_serial = progress.last_used_serial.max(serial);
        progress
    }
}

impl GroupProgress {
    fn to_flight_group(&self) -> FlightGroup {
        FlightGroup {
            name: self.name.to_string(),
            generation: self.generation,
            members: self.members.to_vec(),
            call_count: self.call_count,
            last_completed_sequence: self.last_completed.map(|(sequence, _)| sequence),
            completed_ns: self.last_completed.map(|(_, time)| time),
        }
    }
}

impl OperationRecord {
    fn to_flight_entry(&self) -> FlightEntry {
        let nonzero_time = |time: u64| (time > 0).then_some(time);
        let call = &self.site.call;
        let element_bytes = call.element.map_or(0, |element| element.bytes() as u64);
        FlightEntry {
            group: self.group.to_string(),
            generation: self.generation,
            sequence: self.site.number,
            call: FlightCall {
                operation: call.operation.name().replace('_', "-"),
                element: call.element.map(|element| element.name().to_owned()),
                reduce: call.reduce.map(|op| op.name().to_owned()),
                count: call.count,
                bytes: call.count.saturating_mul(element_bytes),
                detail: match call.operation {
                    Operation::Broadcast => Some(FlightDetail::Root(call.detail)),
                    Operation::Send => Some(FlightDetail::To(call.detail)),
                    Operation::Recv => Some(FlightDetail::From(call.detail)),
                    Operation::ReduceLanes => Some(FlightDetail::Lanes(call.detail)),
                    _ => None,
                },
            },
            state: self.state,
            queued_ns: self.started_ns,
            started_ns: Some(self.started_ns),
            first_transfer_ns: nonzero_time(self.first_byte_ns),
            ended_ns: nonzero_time(self.finished_ns),
            moved_bytes: self.received_bytes,
            tag: self.tag.text(),
            error: self.error.as_deref().map(str::to_owned),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::buffer::ElementType;
    use crate::call::{CallSignature, ReduceOp};

    const GENERATION: Generation = Generation(3);

    fn site(number: u64) -> NumberedCall {
        let call = CallSignature::with_elements(Operation::AllReduce, ElementType::F32, 1024)
            .with_reduction(ReduceOp::Sum);
        NumberedCall { call, number }
    }

    #[test]
    fn the_log_shows_an_operation_in_every_state() {
        let recorder = FlightRecorder::new(GENERATION, Rank(1), 4);
        let data_group: Arc<str> = "data".into();
        recorder.register_group(&data_group, GENERATION, &[Rank(1), Rank(3)]);
        recorder.set_tag(format_args!("step {}", 17));

        let first = recorder.record_start(&data_group, GENERATION, site(0));
        recorder.record_finish(first, Ok(()));
        let second = recorder.record_start(&data_group, GENERATION, site(1));
        assert_eq!(recorder.snapshot().entries[1].state, FlightState::Started);

        recorder.record_received(second, 40);
        recorder.record_received(second, 2);

        let log = recorder.snapshot();
        assert_eq!(
            (log.generation, log.rank, log.world_size, log.operation_count),
            (GENERATION, Rank(1), 4, 2)
        );
        let current = log.current_operation().expect("one is under way");
        assert_eq!(current.to_string(), "#1 all-reduce f32 × 1024 (sum)");
        assert_eq!((current.state, current.moved_bytes), (FlightState::Moving, 42));
        assert_eq!((current.call.bytes, current.tag.as_str()), (4096, "step 17"));
        let times = [Some(current.queued_ns), current.started_ns, current.first_transfer_ns];
        assert!(times.is_sorted() && times[0] > Some(0), "{times:?}");
        let group = &log.groups[0];
        assert_eq!(
            (group.call_count, group.last_completed_sequence, group.members.len()),
            (2, Some(0), 2)
        );

        recorder.record_finish(second, Err("lost r3"));
        let log = recorder.snapshot();
        assert_eq!(log.entries[1].error.as_deref(), Some("lost r3"));
        assert_eq!(log.current_operation().map(|entry| entry.state), Some(FlightState::Failed));
        assert_eq!(log.groups[0].last_completed_sequence, Some(0));
    }

    #[test]
    fn ring_retains_recent_and_pending_operations() {
        // A world size of 2, and room for 4 operations.
        let recorder = FlightRecorder::with_capacity(GENERATION, Rank(0), 2, 4);
        let data_group: Arc<str> = "data".into();
        let hung_call = recorder.record_start(&data_group, GENERATION, site(0));
        for number in 1..10 {
            let token = recorder.record_start(&data_group, GENERATION, site(number));
            recorder.record_finish(token, Ok(()));
        }

        let numbers = |log: FlightLog| log.entries.iter().map(|e| e.sequence).collect::<Vec<_>>();
        assert_eq!(numbers(recorder.snapshot()), [0, 7, 8, 9]);
        assert_eq!(numbers(recorder.snapshot_recent(1)), [0, 9]);

        recorder.record_finish(hung_call, Ok(()));
        assert_eq!(
            recorder.snapshot().groups[0].last_completed_sequence,
            Some(9),
            "a late end does not undo progress"
        );

        // With too many pending operations, the oldest are overwritten and their completion is
        // ignored.
        let tokens: Vec<FlightToken> = (10..16)
            .map(|number| recorder.record_start(&data_group, GENERATION, site(number)))
            .collect();
        for token in tokens {
            recorder.record_finish(token, Ok(()));
        }
        let log = recorder.snapshot();
        assert_eq!((log.entries.len(), log.operation_count), (4, 16));
        assert!(log.current_operation().is_none(), "{log:?}");
    }

    #[test]
    fn strings_are_truncated_and_group_count_is_bounded() {
        let recorder = FlightRecorder::new(GENERATION, Rank(0), 2);
        recorder.set_tag("ä".repeat(MAX_FLIGHT_TAG_BYTES));
        assert_eq!(recorder.snapshot().tag, "ä".repeat(MAX_FLIGHT_TAG_BYTES / 2));

        let data_group: Arc<str> = "data".into();
        let token = recorder.record_start(&data_group, GENERATION, site(0));
        recorder.record_finish(token, Err(&"ö".repeat(MAX_FLIGHT_ERROR_BYTES)));
        let log = recorder.snapshot();
        let length = log.entries[0].error.as_ref().map(String::len);
        assert_eq!(length, Some(MAX_FLIGHT_ERROR_BYTES));

        for number in 0..2 * MAX_GROUPS as u64 {
            let group: Arc<str> = format!("group {number}").into();
            let token = recorder.record_start(&group, GENERATION, site(0));
            recorder.record_finish(token, Ok(()));
        }
        let log = recorder.snapshot();
        assert_eq!(log.groups.len(), MAX_GROUPS);
        assert!(log.groups.iter().all(|group| group.name != "data"));
    }

    #[test]
    fn the_largest_log_fits_a_message() {
        let recorder = FlightRecorder::new(GENERATION, Rank(0), 2);
        // Quotes double in size when they are escaped in JSON.
        recorder.set_tag("\"".repeat(MAX_FLIGHT_TAG_BYTES));
        let data_group: Arc<str> = "data".into();
        for number in 0..2 * MAX_FLIGHT_ENTRIES as u64 {
            let token = recorder.record_start(&data_group, GENERATION, site(number));
            recorder.record_finish(token, Err(&"\"".repeat(MAX_FLIGHT_ERROR_BYTES)));
        }

        let json = serde_json::to_vec(&recorder.snapshot()).expect("serialises");
        assert!(json.len() < api_job::MAX_MESSAGE_BYTES / 2, "{}", json.len());
    }

    /// Takes the fastest of many batches, to tolerate a busy machine.
    #[test]
    fn recording_costs_well_below_a_microsecond() {
        const BATCH: u32 = 1_000;
        let recorder = FlightRecorder::new(GENERATION, Rank(0), 2);
        let data_group: Arc<str> = "data".into();

        let mut best_time = Duration::MAX;
        for batch in 0..200_u64 {
            let started_at = Instant::now();
            for number in 0..u64::from(BATCH) {
                let token = recorder.record_start(
                    &data_group,
                    GENERATION,
                    site(batch * u64::from(BATCH) + number),
                );
                recorder.record_finish(token, Ok(()));
            }
            best_time = best_time.min(started_at.elapsed() / BATCH);
        }

        eprintln!(
            "one operation is recorded in {best_time:?}; a slot has {} bytes",
            size_of::<OperationRecord>()
        );
        assert!(best_time < Duration::from_micros(1), "{best_time:?}");
    }
}
