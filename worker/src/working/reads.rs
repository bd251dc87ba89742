//! Detects whether a trial reads another trial's version of a file before writing its own.
//!
//! If a file existed before a hyperparameter search, each trial sees the other trials' updates to
//! it. A trial may read and rewrite such a file, for example a counter or a summary. Its version
//! then builds on the old one and must stay. If the trial only overwrites the file, the better
//! trial's version wins.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::WorkingFolder;
use super::journal::Journal;
use super::view::RunView;

/// Watches the first access to each file with inotify. A file that cannot be watched counts as
/// read.
pub(super) struct FirstAccessWatcher {
    events: OwnedFd,
    /// The files that have not been read, by their watch descriptors.
    unread_by_watch: BTreeMap<i32, String>,
}

impl FirstAccessWatcher {
    /// Starts watching. Must be called before the program starts.
    pub(super) fn watch(working_folder: &WorkingFolder, view: &RunView) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let access_flags = WatchFlags::ACCESS | WatchFlags::CLOSE_NOWRITE | WatchFlags::MODIFY;
        let flags = access_flags | WatchFlags::ONESHOT | WatchFlags::DONT_FOLLOW;

        let journal = Journal::read(&working_folder.ledger_dir);
        let mut unread_by_watch = BTreeMap::new();
        for (name, versions) in &journal.versions {
            let path = Path::new(name);
            let is_visible =
                journal.last_write(path).is_some_and(|record| record.created_root.is_none());
            if versions.search == working_folder.run.parent
                && is_visible
                && let Ok(watch) = inotify::add_watch(&events, view.path(path), flags)
            {
                unread_by_watch.insert(watch, name.clone());
            }
        }
        Ok(Self { events, unread_by_watch })
    }

    /// Returns the files that the run has not read yet, or read only after writing them.
    pub(super) fn unread_files(&mut self) -> Vec<String> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.events, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.unread_by_watch.clear();
            } else if event.events().intersects(ReadFlags::ACCESS | ReadFlags::CLOSE_NOWRITE) {
                self.unread_by_watch.remove(&event.wd());
            }
        }
        self.unread_by_watch.values().cloned().collect()
    }
}
