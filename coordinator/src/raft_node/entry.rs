//! How a transaction is put into an entry of Raft's log.

use raft::eraftpb::{Entry, EntryType};

/// The entry for an encoded transaction.
pub(super) fn entry(data: Vec<u8>, regroups: bool) -> Entry {
    let mut entry = Entry::default();
    if regroups {
        entry.set_entry_type(EntryType::EntryConfChange);
        entry.context = data.into();
    } else {
        entry.data = data.into();
    }
    entry
}

/// The encoded transaction of an entry. That of each leader's first one is empty.
pub(super) fn payload(entry: &Entry) -> &[u8] {
    match entry.get_entry_type() {
        EntryType::EntryNormal => &entry.data,
        _ => &entry.context,
    }
}
