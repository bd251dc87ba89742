//! Whether a trial reads another trial's file before it writes its own.
//!
//! A trial sees the updates to files that were there before its search. If it reads one and rewrites it, as with a counter
//! or a summary, the new version builds on the old one and must stay. If it only overwrites it, the better trial's must.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::Working;
use super::journal::Journal;
use super::view::View;

/// The kernel reports the first use of each watched file. A file that cannot be watched counts as read.
pub(super) struct FirstUses {
    events: OwnedFd,
    /// The files that have not been read, by their watch descriptors.
    unread: BTreeMap<i32, String>,
}

impl FirstUses {
    /// Call this before the program starts.
    pub(super) fn watch(of: &Working, view: &View) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let uses = WatchFlags::ACCESS | WatchFlags::CLOSE_NOWRITE | WatchFlags::MODIFY;
        let flags = uses | WatchFlags::ONESHOT | WatchFlags::DONT_FOLLOW;

        let journal = Journal::read(&of.ledger);
        let mut unread = BTreeMap::new();
        for (name, versions) in &journal.versions {
            let path = Path::new(name);
            let is_visible = journal.writer(path).is_some_and(|written| written.top.is_none());
            if versions.search == of.run.parent
                && is_visible
                && let Ok(watch) = inotify::add_watch(&events, view.path(path), flags)
            {
                unread.insert(watch, name.clone());
            }
        }
        Ok(Self { events, unread })
    }

    /// The files that the run has not read so far, or only after writing them.
    pub(super) fn unread(&mut self) -> Vec<String> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.events, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.unread.clear();
            } else if event.events().intersects(ReadFlags::ACCESS | ReadFlags::CLOSE_NOWRITE) {
                self.unread.remove(&event.wd());
            }
        }
        self.unread.values().cloned().collect()
    }
}
