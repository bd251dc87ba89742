//! Merges a file that exists both in the run and in the user's folder, by appending the run's new
//! data or by replacing the file.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use api::spec::command::FolderIsolation;

use super::Merger;
use crate::working::compare::{
    CommonPrefix, ends_with_newline, has_multiple_lines, repeated_header_len,
};
use crate::working::journal::WriteRecord;
use crate::working::tree::{change_time, has_space_for_backup, user_folder_alias_in};
use crate::working::{is_sqlite_database, path_key, to_unix_nanos};

impl Merger<'_> {
    /// Merges a file or link that exists both in the run and in the user's folder.
    pub(super) fn merge_existing_file(
        &mut self,
        path: &Path,
        run_metadata: &Metadata,
        user_metadata: &Metadata,
    ) -> io::Result<()> {
        let from = self.changes_dir.join(path);
        let to = self.user_folder.join(path);
        let is_hidden_from_run = self.is_hidden_from_run(path);
        let is_unchanged_since_start = self.is_unchanged_since_start(path, user_metadata);
        let display_path = to.display();
        if run_metadata.is_file() && user_metadata.is_file() {
            // The run opened the file for writing but did not change it.
            if !is_unchanged_since_start
                && self
                    .snapshot_at_start(path)
                    .is_some_and(|snapshot| snapshot.has_same_size_and_mtime(run_metadata))
            {
                return Ok(());
            }

            let is_appended = self.appended_files.as_ref().map(|files| files.contains_key(path));
            let length_before_append =
                self.appended_files.as_ref().and_then(|files| *files.get(path)?);
            let is_log = is_appended.unwrap_or(path.extension().is_some_and(|it| it == "log"));
            if is_log && let Some(append_offset) = self.synced.unchanged_prefix_len(path, &from)? {
                return self.append(path, append_offset, run_metadata);
            }

            let common_prefix = CommonPrefix::of_files(&from, &to, u64::MAX)?;
            let append_offset = match is_hidden_from_run {
                // A run that shares a log writes at most a header before appending. With more
                // lines, treat the file as rewritten.
                true if has_multiple_lines(&from, length_before_append.unwrap_or(0))? => None,
                true if is_log => Some(repeated_header_len(&from, run_metadata, &common_prefix)?),
                true => None,
                // An empty file is a prefix of every file, so that is no evidence of an append.
                false
                    if is_appended == Some(false)
                        && self.snapshot_at_start(path).is_some_and(|it| it.bytes == 0) =>
                {
                    None
                }
                false => self.find_append_offset(
                    path,
                    run_metadata,
                    user_metadata,
                    &common_prefix,
                    is_log,
                )?,
            };

            if let Some(append_offset) =
                append_offset.filter(|append_offset| *append_offset < run_metadata.len())
            {
                if length_before_append.is_some_and(|length| {
                    is_hidden_from_run || append_offset < length.min(user_metadata.len())
                }) {
                    // Only the program knows whether it meant to preserve the other runs' lines.
                    let write_record = self.build_write_record(path, run_metadata, true);
                    self.journal.record_mixed_write(path, write_record);
                    self.notes.add(format!(
                        "warning: this run recreated `{display_path}` and then appended to it; \
                         others also wrote to it, so it has the lines from all of them; write \
                         each run's results to $CLUSTER_OUTPUT_DIR, or create a shared log before \
                         the runs start"
                    ));
                } else if append_offset < user_metadata.len()
                    && (is_hidden_from_run || is_appended != Some(true))
                {
                    self.notes.add(format!(
                        "others have written to `{display_path}`, too: the lines from this run are appended to it"
                    ));
                }
                return self.append(path, append_offset, run_metadata);
            }

            if common_prefix.bytes == run_metadata.len()
                && common_prefix.bytes == user_metadata.len()
            {
                let run = &self.start.run;
                let owners = self.working_folder.version_owners(&self.journal, run, path);
                if is_hidden_from_run
                    || run.isolation == FolderIsolation::Trial && owners.is_empty()
                {
                    self.record_write(path, run_metadata, false);
                }
                // The timestamp or mode may differ. Only the file's owner can set them.
                let _ = File::open(&to).and_then(|it| it.set_modified(run_metadata.modified()?));
                let _ = fs::set_permissions(&to, run_metadata.permissions());
                return self.working_folder.record_version(&mut self.journal, run, path, owners);
            }
            if append_offset.is_some() {
                return Ok(());
            }
        } else if fs::read_link(&from)
            .is_ok_and(|run_target| fs::read_link(&to).is_ok_and(|it| it == run_target))
        {
            return Ok(());
        }

        let run = &self.start.run;
        let has_unseen_changes = is_hidden_from_run || !is_unchanged_since_start;
        let other_writer = self.journal.last_write(path).filter(|it| {
            it.run != run.id && (it.parent == run.parent || it.time >= self.start.time)
        });
        let is_in_use = other_writer.is_some_and(|other_writer| {
            self.working_folder.running_ids().contains(&other_writer.run)
        });
        if self.is_still_running
            && (is_in_use || has_unseen_changes && is_sqlite_database(&to, user_metadata))
        {
            self.withheld_files.insert(path_key(path));
            return Ok(());
        }

        let other_writer = other_writer.map(|other_writer| format!("`{}`", other_writer.run));
        let is_contested = has_unseen_changes || other_writer.is_some();
        let writer_name = other_writer.unwrap_or_else(|| "another program".into());
        if has_unseen_changes && is_sqlite_database(&to, user_metadata) {
            // Other processes may have the database open.
            let backup = self.move_to_backup(&from, path)?;
            self.withheld_files.insert(path_key(path));
            if let Some(previous) = self.journal.last_write(path).cloned() {
                self.journal.record_write(path, WriteRecord { is_contested, ..previous });
            }
            self.notes.add(format!(
                "warning: {writer_name} has written the database `{display_path}`, too, so the \
                 version from this run is kept for a week as `{}`; runs share a database if it \
                 exists before they start",
                backup.display()
            ));
            return Ok(());
        }

        self.record_write(path, run_metadata, is_contested);

        let is_superseded =
            !has_unseen_changes && !self.synced.overwritten.contains(&path_key(path));
        let mut backup =
            self.working_folder.back_up_version(&mut self.journal, run, path, is_superseded)?;
        if backup.is_none()
            && has_unseen_changes
            && has_space_for_backup(self.run_dir, user_metadata.len())
        {
            backup = Some(self.move_to_backup(&to, path)?);
        }
        if is_contested {
            let backup_note = backup
                .map(|it| format!(", whose version is kept for a week as `{}`", it.display()));
            self.notes.add(format!(
                "warning: this run has replaced `{display_path}` from {writer_name}{}; write each run's results to $CLUSTER_OUTPUT_DIR",
                backup_note.unwrap_or_default()
            ));
        }

        self.install_file(&from, &to, run_metadata)?;
        self.working_folder.record_version(&mut self.journal, run, path, Vec::new())
    }

    /// Returns the file's length when the run started appending to it, or `None` if the run rewrote
    /// it.
    fn find_append_offset(
        &self,
        path: &Path,
        run_metadata: &Metadata,
        user_metadata: &Metadata,
        common_prefix: &CommonPrefix,
        is_log: bool,
    ) -> io::Result<Option<u64>> {
        let from = self.changes_dir.join(path);
        let to = self.user_folder.join(path);
        // The run rewrote a file that it had published, and others have changed the published
        // version since.
        if self.synced.contains(path) && !self.is_unchanged_since_start(path, user_metadata) {
            return Ok(None);
        }

        // The overlay created the run's copy at its first write, so the creation time tells which
        // version it started from.
        let copied_at = run_metadata.created().map_or(self.start.time, to_unix_nanos);
        if change_time(user_metadata) < copied_at
            || self.is_unchanged_since_start(path, user_metadata)
        {
            let is_longer = common_prefix.bytes == user_metadata.len()
                && run_metadata.len() > user_metadata.len();
            let is_append = is_longer
                && (is_log || user_metadata.len() > 0 || ends_with_newline(&from, run_metadata));
            return Ok((is_append && !is_sqlite_database(&to, user_metadata))
                .then_some(user_metadata.len()));
        }

        let length_at_start = self
            .snapshot_at_start(path)
            .filter(|it| it.inode == user_metadata.ino())
            .map(|it| it.bytes);
        let length_at_copy = self.journal.length_at(path, copied_at);
        // Another program may have created the file since the run started.
        let known_length = length_at_start
            .or(length_at_copy)
            .or((is_log && self.snapshot_at_start(path).is_none()).then_some(0));
        let Some(min_offset) = known_length.filter(|min_offset| *min_offset <= common_prefix.bytes)
        else {
            return Ok(None);
        };

        // Compare only up to the length at copy time, because two runs may have added the same line
        // after that.
        let append_offset = CommonPrefix::of_files(&from, &to, length_at_copy.unwrap_or(u64::MAX))?
            .whole_line_bytes
            .max(min_offset);
        // Prefer the exact length if it is known, because appends need not be whole lines.
        let append_offset =
            length_at_copy.filter(|length| *length <= common_prefix.bytes).unwrap_or(append_offset);
        // Require a log or text file, because other files may merely share a prefix.
        let is_text = ends_with_newline(&from, run_metadata)
            || append_offset > 0
                && CommonPrefix::of_files(&from, &to, append_offset)?.whole_line_bytes
                    == append_offset;
        Ok(((is_log || is_text) && !is_sqlite_database(&to, user_metadata))
            .then_some(append_offset))
    }

    /// Appends the run's data from `append_offset` onward to the user's file.
    fn append(
        &mut self,
        path: &Path,
        append_offset: u64,
        run_metadata: &Metadata,
    ) -> io::Result<()> {
        let from = self.changes_dir.join(path);
        let mut source = File::open(&from)?;
        let mut destination = File::options().append(true).open(self.user_folder.join(path))?;
        let length = destination.metadata()?.len();
        source.seek(SeekFrom::Start(append_offset))?;
        io::copy(
            &mut source.take(run_metadata.len().saturating_sub(append_offset)),
            &mut destination,
        )?;
        self.journal.record_append(path, change_time(&destination.metadata()?), length);

        if self.is_still_running {
            return Ok(());
        }
        // Leave a link, so that if the worker exits now, the next merge neither appends again nor
        // treats the file as deleted.
        fs::remove_file(&from)?;
        symlink(user_folder_alias_in(self.run_dir).join(path), from)
    }
}
