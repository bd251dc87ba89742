//! A run that starts a job shares its working folder with it. The job runs in the user's folder, so the run's changes are
//! published there first. Whenever a client of the run ends, the run gets what the job has written.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use api::protocol::environment::{APART_PUBLISHED, APART_REQUESTS, SYNC_PUBLISH};

use super::journal::Journal;
use super::synced::Synced;
use super::tree::changed;
use super::view::View;
use super::{Found, Start, Working, merge, upper_in};
use crate::exec::namespace::{is_hidden, is_opaque};
use crate::tasks::run_folder::notes::Notes;

impl Working {
    /// The requests of the run's clients that wait for an answer.
    pub(super) fn requests(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.own.join(APART_REQUESTS)).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// The ledger must be locked.
    pub(super) fn answer_request(
        &self,
        request: &Path,
        view: Option<&View>,
        notes: &Notes,
    ) -> io::Result<()> {
        let serve = || -> io::Result<Vec<String>> {
            let start = Start::read(&self.own).ok_or(io::ErrorKind::NotFound)?;
            if request.extension().is_some_and(|action| action == SYNC_PUBLISH) {
                let _ = File::create_new(self.own.join(APART_PUBLISHED));
                return merge::publish(self, &start, notes);
            }
            let view = view.ok_or_else(|| io::Error::other("the worker may not enter it"))?;
            let mut synced = Synced::read(&self.own);
            let refreshed = self.refresh(&start, view, &mut synced, notes);
            refreshed.and(synced.write(&self.own)).map(|()| Vec::new())
        };

        let answer = serde_json::to_vec(&serve().map_err(|error| error.to_string()))?;
        let file = File::options()
            .write(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(request);
        let written = file.and_then(|mut file| file.write_all(&answer));
        fs::remove_file(request).and(written)
    }

    /// Copies the new files of the user's folder to the run, where its own files and folders would hide them.
    fn refresh(
        &self,
        start: &Start,
        view: &View,
        synced: &mut Synced,
        notes: &Notes,
    ) -> io::Result<()> {
        let published = changed(&self.own.join(APART_PUBLISHED).metadata()?);
        let upper = upper_in(&self.own, &self.folder, start);
        let journal = Journal::read(&self.ledger);
        let busy = self.open_for_writing();
        view.clear_lookups();

        let mut paths = synced.published();
        self.list_shadowed(&upper, Path::new(""), &mut paths);
        paths.sort();
        paths.dedup();
        for path in paths {
            let source = self.folder.join(&path);
            let own = upper.join(&path).symlink_metadata().ok().filter(|own| !is_hidden(own));
            if own.as_ref().is_some_and(|own| !synced.is_untouched(start, &path, own)) {
                continue;
            }
            let Ok(real) = source.symlink_metadata() else {
                if own.is_some() && !busy.contains(&path) {
                    view.remove(&path)?;
                    synced.forget(&path);
                }
                continue;
            };

            let is_new = changed(&real) >= published
                && !synced.real(&path).is_some_and(|it| it.is_same(&real));
            let is_of_sibling = journal.writer(&path).is_some_and(|written| {
                written.parent == self.run.parent
                    && written.run != self.run.id
                    && written.time >= Found::of(&real).modified
            });
            if !real.is_file() || !is_new || is_of_sibling {
                continue;
            }
            if !busy.contains(&path) {
                if let Some(copy) = view.put(&source, &path)? {
                    synced.record(&path, &source, &copy, Some(&real))?;
                }
            } else if own.is_some() {
                notes.add(format!(
                    "this run does not see what its job has written to `{}` while that is open for writing",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Lists the files of the user's folder at paths that the run has deleted, and in folders that it has created.
    fn list_shadowed(&self, upper: &Path, folder: &Path, paths: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(upper.join(folder)).into_iter().flatten().flatten() {
            let Ok(own) = entry.metadata() else { continue };
            let path = folder.join(entry.file_name());
            if is_hidden(&own) || own.is_dir() && is_opaque(&entry.path()) {
                let real = self.folder.join(&path);
                if real.symlink_metadata().is_ok_and(|real| real.is_dir()) {
                    paths.extend(self.files_below(&real).iter().map(|(inner, _)| path.join(inner)));
                } else if !own.is_dir() {
                    paths.push(path);
                }
            } else if own.is_dir() {
                self.list_shadowed(upper, &path, paths);
            }
        }
    }
}
