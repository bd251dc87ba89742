//! A thread that passes files into and out of a run's private working folder while the run is in
//! progress.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::protocol::environment::PRIVATE_REQUESTS_DIR;

use super::WorkingFolder;
use super::reads::FirstAccessWatcher;
use super::synced::SyncState;
use super::view::RunView;
use crate::tasks::run_folder::notes::LogNotes;

/// How often to check for requests from `cluster` CLI processes inside the run.
const REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to clear the overlay's lookup cache. Until then, a file that the run has looked for in
/// vain stays missing, even if the user creates it.
const LOOKUP_CLEAR_INTERVAL: Duration = Duration::from_secs(2);

pub(super) enum WatcherEvent {
    /// The program is about to start.
    Started {
        view: Option<RunView>,
        first_accesses: Option<FirstAccessWatcher>,
    },
    Exited,
}

pub(super) struct FolderWatcher {
    events: Sender<WatcherEvent>,
    thread: JoinHandle<()>,
}

impl FolderWatcher {
    /// Starts the thread. It also exits when all senders of `events` are dropped.
    pub(super) fn start(
        working_folder: WorkingFolder,
        events: Sender<WatcherEvent>,
        event_receiver: Receiver<WatcherEvent>,
        notes: LogNotes,
    ) -> io::Result<Self> {
        fs::create_dir_all(working_folder.run_dir.join(PRIVATE_REQUESTS_DIR))?;
        let builder = thread::Builder::new().name("working-folder".into());
        let thread = builder.spawn(move || watch(&working_folder, &event_receiver, &notes))?;
        Ok(Self { events, thread })
    }

    /// Waits until the thread no longer touches the run's files.
    pub(super) fn stop(self) {
        let _ = self.events.send(WatcherEvent::Exited);
        let _ = self.thread.join();
    }
}

fn watch(working_folder: &WorkingFolder, events: &Receiver<WatcherEvent>, notes: &LogNotes) {
    let log_error = |result: io::Result<()>| {
        if let Err(error) = result {
            notes.add(format!(
                "cannot exchange files with other runs: {error}; use --shared-folder"
            ));
        }
    };
    let mut run_view: Option<RunView> = None;
    let mut access_watcher = None;
    let mut lookups_cleared_at = Instant::now();

    loop {
        match events.recv_timeout(REQUEST_POLL_INTERVAL) {
            Ok(WatcherEvent::Started { view, first_accesses }) => {
                run_view = view;
                access_watcher = first_accesses;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(WatcherEvent::Exited) | Err(RecvTimeoutError::Disconnected) => break,
        }

        if !working_folder.pending_requests().is_empty() {
            log_error(record_unread_files(working_folder, access_watcher.as_mut()));
            // List the requests again, because another watcher of the run may have handled them
            // while this one waited for the lock.
            log_error(working_folder.lock().and_then(|_ledger_lock| {
                working_folder
                    .pending_requests()
                    .iter()
                    .try_for_each(|it| working_folder.handle_request(it, run_view.as_ref(), notes))
            }));
        }

        if let Some(view) = &run_view
            && lookups_cleared_at.elapsed() >= LOOKUP_CLEAR_INTERVAL
        {
            view.clear_lookups();
            lookups_cleared_at = Instant::now();
        }
    }
    log_error(record_unread_files(working_folder, access_watcher.as_mut()));
}

fn record_unread_files(
    working_folder: &WorkingFolder,
    access_watcher: Option<&mut FirstAccessWatcher>,
) -> io::Result<()> {
    let Some(access_watcher) = access_watcher else { return Ok(()) };
    let _ledger_lock = working_folder.lock()?;
    let mut synced = SyncState::read(&working_folder.run_dir);
    synced.overwritten = access_watcher.unread_files().into_iter().collect();
    synced.write(&working_folder.run_dir)
}
