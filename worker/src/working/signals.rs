//! A run that waits for a file of another one would wait for ever, and nothing shows that it does. So its log names the small
//! new files that it lacks.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, SystemTime};

use super::{Working, copy_in};
use crate::exec::namespace::upper;
use crate::paths::{first_files, first_names};
use crate::tasks::run_folder::notes::Notes;

/// A larger file is a result, and no signal.
const SIGNAL_BYTES_MAX: u64 = 256;
/// The first and the longest pause between two looks.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

impl Working {
    /// Looks for them until it has found some, or the result is dropped.
    pub(super) fn watch_signals(&self, notes: Notes) -> io::Result<Sender<()>> {
        let ((running, ended), own, began) = (mpsc::channel(), self.clone(), SystemTime::now());
        thread::Builder::new().name("signals".into()).spawn(move || {
            let mut pause = PAUSES.0;
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                if let Some(names) = first_names(&own.lacking(began)) {
                    return notes.add(format!(
                        "others have created {names} since this run began; if it waits for such a file, it needs \
                         --shared-folder to see it"
                    ));
                }
                pause = PAUSES.1.min(pause * 2);
            }
        })?;
        Ok(running)
    }

    fn lacking(&self, began: SystemTime) -> BTreeSet<PathBuf> {
        let others = self.runs().into_iter().filter(|run| *run != self.own);
        let others = others.flat_map(|run| [upper(&run), copy_in(&run, &self.folder)]);
        let private = others.flat_map(|folder| first_files(&folder));
        let private = private.filter(|(path, _)| !self.folder.join(path).exists());
        let arrived = first_files(&self.folder).into_iter().filter(|(path, file)| {
            let is_passed = self.passed.iter().any(|it| {
                it.starts_with(&self.folder)
                    && *it != self.folder
                    && self.folder.join(path).starts_with(it)
            });
            !is_passed && file.created().is_ok_and(|time| time > began)
        });
        let small = private.chain(arrived).filter(|(_, file)| file.len() <= SIGNAL_BYTES_MAX);
        let own = [upper(&self.own), self.copy()];
        small
            .map(|(path, _)| path)
            .filter(|path| !own.iter().any(|it| it.join(path).exists()))
            .collect()
    }
}
