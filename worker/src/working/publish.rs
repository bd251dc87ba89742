//! Shares a run's private working folder with the jobs that the run submits. Such a job runs in the
//! user's folder, so the run's changes are published there first. Whenever a `cluster` CLI process
//! (a *client*) inside the run exits, the run receives the job's output.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use api::protocol::environment::{PRIVATE_PUBLISHED_MARKER, PRIVATE_REQUESTS_DIR, SYNC_PUBLISH};

use super::journal::Journal;
use super::synced::SyncState;
use super::tree::change_time;
use super::view::RunView;
use super::{FileSnapshot, StartSnapshot, WorkingFolder, changes_path, merge};
use crate::exec::namespace::{is_opaque, is_whiteout};
use crate::tasks::run_folder::notes::LogNotes;

impl WorkingFolder {
    /// Returns the unanswered requests from the run's clients.
    pub(super) fn pending_requests(&self) -> Vec<PathBuf> {
        let entries =
            fs::read_dir(self.run_dir.join(PRIVATE_REQUESTS_DIR)).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// Handles a publish or refresh request. The caller must hold the working folder's lock.
    pub(super) fn handle_request(
        &self,
        request: &Path,
        view: Option<&RunView>,
        notes: &LogNotes,
    ) -> io::Result<()> {
        let serve = || -> io::Result<Vec<String>> {
            let start = StartSnapshot::read(&self.run_dir).ok_or(io::ErrorKind::NotFound)?;
            if request.extension().is_some_and(|action| action == SYNC_PUBLISH) {
                let _ = File::create_new(self.run_dir.join(PRIVATE_PUBLISHED_MARKER));
                return merge::publish(self, &start, notes);
            }

            let view =
                view.ok_or_else(|| io::Error::other("the worker has no permission to access it"))?;
            let mut synced = SyncState::read(&self.run_dir);
            let refresh_result = self.refresh(&start, view, &mut synced, notes);
            refresh_result.and(synced.write(&self.run_dir)).map(|()| Vec::new())
        };

        let response = serde_json::to_vec(&serve().map_err(|error| error.to_string()))?;
        let file = File::options()
            .write(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(request);
        let write_result = file.and_then(|mut file| file.write_all(&response));
        fs::remove_file(request).and(write_result)
    }

    /// Copies new files from the user's folder into the run, wherever the run's own entries would
    /// hide them.
    fn refresh(
        &self,
        start: &StartSnapshot,
        view: &RunView,
        synced: &mut SyncState,
        notes: &LogNotes,
    ) -> io::Result<()> {
        let published_at = change_time(&self.run_dir.join(PRIVATE_PUBLISHED_MARKER).metadata()?);
        let changes_dir = changes_path(&self.run_dir, &self.user_folder, start);
        let journal = Journal::read(&self.ledger_dir);
        let open_files = self.files_open_for_writing();
        view.clear_lookups();

        let mut paths = synced.published_paths();
        self.list_shadowed(&changes_dir, Path::new(""), &mut paths);
        paths.sort();
        paths.dedup();
        for path in paths {
            let source = self.user_folder.join(&path);
            let run_metadata = changes_dir
                .join(&path)
                .symlink_metadata()
                .ok()
                .filter(|run_metadata| !is_whiteout(run_metadata));
            if run_metadata
                .as_ref()
                .is_some_and(|run_metadata| !synced.is_untouched(start, &path, run_metadata))
            {
                continue;
            }
            let Ok(user_metadata) = source.symlink_metadata() else {
                if run_metadata.is_some() && !open_files.contains(&path) {
                    view.remove(&path)?;
                    synced.forget(&path);
                }
                continue;
            };

            let is_new = change_time(&user_metadata) >= published_at
                && !synced.user_snapshot(&path).is_some_and(|it| it.is_unchanged(&user_metadata));
            let is_from_sibling_run = journal.last_write(&path).is_some_and(|record| {
                record.parent == self.run.parent
                    && record.run != self.run.id
                    && record.time >= FileSnapshot::from_metadata(&user_metadata).modified
            });
            if !user_metadata.is_file() || !is_new || is_from_sibling_run {
                continue;
            }

            if !open_files.contains(&path) {
                if let Some(copy) = view.copy_file_in(&source, &path)? {
                    synced.record(&path, &source, &copy, &user_metadata)?;
                }
            } else if run_metadata.is_some() {
                notes.add(format!(
                    "this run does not see what its job has written to `{}` while that file is open for writing",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Lists the files of the user's folder at paths that the run has deleted, and in folders that it has created.
    fn list_shadowed(&self, changes_dir: &Path, folder: &Path, paths: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(changes_dir.join(folder)).into_iter().flatten().flatten() {
            let Ok(run_metadata) = entry.metadata() else { continue };
            let path = folder.join(entry.file_name());
            if is_whiteout(&run_metadata) || run_metadata.is_dir() && is_opaque(&entry.path()) {
                let user_path = self.user_folder.join(&path);
                if user_path.symlink_metadata().is_ok_and(|user_metadata| user_metadata.is_dir()) {
                    paths.extend(
                        self.list_files(&user_path).iter().map(|(inner, _)| path.join(inner)),
                    );
                } else if !run_metadata.is_dir() {
                    paths.push(path);
                }
            } else if run_metadata.is_dir() {
                self.list_shadowed(changes_dir, &path, paths);
            }
        }
    }
}
