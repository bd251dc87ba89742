//! The thread that passes files to and from a run while it goes on.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::protocol::environment::APART_REQUESTS;

use super::reads::FirstUses;
use super::signals::Signals;
use super::synced::Synced;
use super::view::View;
use super::{Start, Working};
use crate::tasks::run_folder::notes::Notes;

/// How often it looks for the requests of the run's clients.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The pause between two scans for signals is so many times as long as a scan.
const SCAN_PAUSE_FACTOR: u32 = 20;
const SCAN_PAUSE_MIN: Duration = Duration::from_millis(400);
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(30);

pub(super) enum Event {
    /// The program is about to start.
    Started {
        start: Start,
        view: Option<View>,
        first_uses: Option<FirstUses>,
    },
    Ended,
}

pub(super) struct Watcher {
    events: Sender<Event>,
    thread: JoinHandle<()>,
}

impl Watcher {
    /// The thread also ends when all senders of `events` are gone.
    pub(super) fn start(
        of: Working,
        events: Sender<Event>,
        received: Receiver<Event>,
        notes: Notes,
    ) -> io::Result<Self> {
        fs::create_dir_all(of.own.join(APART_REQUESTS))?;
        let builder = thread::Builder::new().name("working-folder".into());
        let thread = builder.spawn(move || watch(&of, &received, &notes))?;
        Ok(Self { events, thread })
    }

    /// Waits until the thread no longer touches the run's files.
    pub(super) fn stop(self) {
        let _ = self.events.send(Event::Ended);
        let _ = self.thread.join();
    }
}

fn watch(of: &Working, events: &Receiver<Event>, notes: &Notes) {
    let report = |result: io::Result<()>| {
        if let Err(error) = result {
            notes.add(format!(
                "cannot exchange files with other runs: {error}; use --shared-folder"
            ));
        }
    };
    let mut signals = None;
    let mut own_view = None;
    let mut uses = None;
    let mut next_scan = Instant::now() + SCAN_PAUSE_MIN;

    loop {
        match events.recv_timeout(REQUEST_INTERVAL) {
            Ok(Event::Started { start, view, first_uses }) => {
                signals = Some(Signals::new(of, start, notes));
                own_view = view;
                uses = first_uses;
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(Event::Ended) | Err(RecvTimeoutError::Disconnected) => break,
        }

        if !of.requests().is_empty() {
            report(record_unread(of, uses.as_mut()));
            // Another process of the run may answer them while this one waits for the lock.
            report(of.lock().and_then(|_alone| {
                of.requests()
                    .iter()
                    .try_for_each(|it| of.answer_request(it, own_view.as_ref(), notes))
            }));
        }

        let now = Instant::now();
        if let Some(signals) = signals.as_mut().filter(|_| now >= next_scan) {
            report(signals.scan(own_view.as_ref()));
            let pause = (now.elapsed() * SCAN_PAUSE_FACTOR).clamp(SCAN_PAUSE_MIN, SCAN_PAUSE_MAX);
            next_scan = Instant::now() + pause;
        }
    }
    report(record_unread(of, uses.as_mut()));
}

fn record_unread(of: &Working, uses: Option<&mut FirstUses>) -> io::Result<()> {
    let Some(uses) = uses else { return Ok(()) };
    let _alone = of.lock()?;
    let mut synced = Synced::read(&of.own);
    synced.overwritten = uses.unread().into_iter().collect();
    synced.write(&of.own)
}
