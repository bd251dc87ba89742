//! Converts between encoded transactions and Raft log entries.

use raft::eraftpb::{Entry, EntryType};

/// Wraps an encoded transaction in a log entry.
pub(super) fn new_entry(data: Vec<u8>, changes_members: bool) -> Entry {
    let mut entry = Entry::default();
    if changes_members {
        entry.set_entry_type(EntryType::EntryConfChange);
        entry.context = data.into();
    } else {
        entry.data = data.into();
    }
    entry
}

/// Returns an entry's encoded transaction, which is empty for each leader's first entry.
pub(super) fn payload(entry: &Entry) -> &[u8] {
    match entry.get_entry_type() {
        EntryType::EntryNormal => &entry.data,
        _ => &entry.context,
    }
}
