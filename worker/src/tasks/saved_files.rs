//! Copies the files that a command saves, such as checkpoints, to the store while it runs. Every
//! host restores all of them before the next generation (restart) begins. See
//! `store/src/trees/saved.rs`.
//!
//! Each host or SageMaker instance writes its own *tree*, a manifest of its files, and only after
//! uploading their contents.
//!
//! Replacing a single rank starts a new generation but keeps the folders. Files are therefore
//! stored under the last generation in which all processes started together.
//!
//! If a file may be incomplete, the tree keeps its previous version, as well as any files deleted
//! at the same time. A program that is killed while replacing a checkpoint therefore finds the
//! previous checkpoint.

mod copies;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use api::spec::command::SourceId;
use api::{Generation, Name, Rank, TaskId};
use store::{
    FileLocator, FileTree, SAVED_CHECKPOINTS, Store, StoreError, StoredFile, TreeEntry, keys,
};

pub(crate) use self::snapshot::UploadOutcome;
use crate::host::procfs::OpenFiles;
use crate::tasks::run_folder::{
    FileLocations, FolderLayout, FolderListing, LayoutOwner, LogNotes, ProcessView, finished,
};

/// Files written this shortly before an external kill may be incomplete.
const SUSPECT_WRITE_WINDOW: Duration = Duration::from_secs(2);
/// How long a signalled process may keep writing before the kernel stops it.
const KILL_LATENCY: Duration = Duration::from_millis(200);
/// A file written more recently than this waits for the next save. A further write could get the
/// same timestamp and go unnoticed.
const SETTLE_TIME: Duration = Duration::from_millis(10);
/// How long to retain objects that only an earlier tree references. The next generation may be
/// reading that tree.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The folder used by `--recover`, which is exempt from the checks for incomplete files. Surviving
/// ranks write there just when another process is killed, so their files would always look suspect.
/// `python/cohort/recover/folder.py` verifies completeness when reading them.
const RECOVER_DIR: &str = "cohort-recover";

/// The store rejects larger trees on read, so such a tree must never replace a readable one.
const MAX_TREE_BYTES: usize = 256 << 20;

/// The files of one host in one generation.
pub(crate) struct SavedFiles {
    store: Store,
    command: Name,
    generation: Generation,
    /// The name of the worker or instance.
    writer: Name,
    layout: FolderLayout,
    notes: LogNotes,
    /// The files at the start of the generation.
    base: FileTree,
    /// The tree currently in the store.
    stored: FileTree,
    /// The file locations at the last scan.
    locations: FileLocations,
    /// The files that were open at the last scan.
    open_files: OpenFiles,
    /// Paths in `stored` that were missing at the last scan.
    deleted_paths: BTreeSet<String>,
    /// Files that have changed during their upload, and how many saves in a row could not copy them.
    unstable_files: BTreeMap<String, u32>,
    /// Objects that `stored` no longer references, and since when.
    orphaned_keys: Vec<(Instant, String)>,
    /// A newer generation has started and will read nothing more from this one.
    pub(crate) is_superseded: bool,
    /// Whether objects of earlier generations are left.
    has_previous_objects: bool,
    /// Whether a checkpoint has changed since this flag was last reset.
    pub(crate) has_progressed: bool,
}

/// Records how this host's processes exited, to determine which files may be incomplete.
#[derive(Default)]
pub(crate) struct ProcessExits {
    /// Signals that a process got from this worker, with the files that it had open just before.
    sent_signals: BTreeMap<Rank, SentSignal>,
    /// The signals that caused their process to exit.
    fatal_signals: Vec<SentSignal>,
    /// The times at which processes were killed externally.
    external_kills: Vec<SystemTime>,
    /// Whether any process failed.
    pub(crate) has_failed: bool,
}

struct SentSignal {
    sent_at: SystemTime,
    open_files: OpenFiles,
    /// Whether the signal was SIGKILL.
    is_kill: bool,
}

impl ProcessExits {
    /// Records a signal just before it is sent, with the files that the process has open.
    pub(crate) fn record_signal(&mut self, rank: Rank, open_files: OpenFiles, is_kill: bool) {
        self.sent_signals
            .insert(rank, SentSignal { sent_at: SystemTime::now(), open_files, is_kill });
    }

    /// Records an unsuccessful exit. `was_sigkill` is `None` for a nonzero exit code, and `Some`
    /// for a signal.
    pub(crate) fn record_failure(&mut self, rank: Rank, was_sigkill: Option<bool>) {
        let caused_exit =
            |sent_signal: &SentSignal| sent_signal.is_kill == was_sigkill.unwrap_or(false);
        match self.sent_signals.remove(&rank).filter(caused_exit) {
            Some(sent_signal) => self.fatal_signals.push(sent_signal),
            None => self.external_kills.extend(was_sigkill.map(|_| SystemTime::now())),
        }
    }

    /// Returns whether this worker had signalled a process that then succeeded.
    pub(crate) fn was_signalled(&self, rank: Rank) -> bool {
        self.sent_signals.contains_key(&rank)
    }

    /// Returns whether a file may be only partly written. `was_open` refers to the last scan.
    pub(crate) fn may_be_incomplete(
        &self,
        inode: (u64, u64),
        modified_at: SystemTime,
        was_open: bool,
    ) -> bool {
        let was_interrupted = |fatal: &SentSignal| {
            fatal.open_files.rewritten.contains(&inode)
                && modified_at < fatal.sent_at + KILL_LATENCY
        };
        let was_just_before = |killed_at: &SystemTime| {
            modified_at <= *killed_at && modified_at + SUSPECT_WRITE_WINDOW > *killed_at
        };
        self.has_failed && was_open && self.fatal_signals.is_empty()
            || self.fatal_signals.iter().any(was_interrupted)
            || self.external_kills.iter().any(was_just_before)
    }
}

impl SavedFiles {
    /// Restores the files saved by previous generations, or else `checkpoints`. With `is_joining`,
    /// this host may already have saved files in this generation.
    pub(crate) async fn restore(
        store: &Store,
        task: &TaskId,
        writer: &Name,
        layout: &FolderLayout,
        checkpoints: Option<&SourceId>,
        notes: &LogNotes,
        is_joining: bool,
    ) -> Result<Self, StoreError> {
        let command = &task.workload;
        let generation = task.generation;
        let base = FileTree::load_or_create_base(store, command, generation, checkpoints).await?;
        let mut stored = base.clone();
        if is_joining {
            match FileTree::read(store, &keys::host_files_tree(command, generation, writer)).await {
                Err(error) if error.is_not_found() => {}
                host_tree => stored = host_tree?,
            }
        }

        let mut visible = stored.clone();
        finished::remove_markers(&mut visible);
        for part in layout.parts.iter().filter(|part| part.is_folder()) {
            let tree =
                if part.name.is_empty() { visible.clone() } else { visible.subtree(&part.name) };
            tree.restore_with_original_names(store, &layout.root.join(&part.path), false).await?;
        }

        Ok(Self {
            notes: notes.clone(),
            stored,
            has_previous_objects: generation > Generation(1) || !base.entries.is_empty(),
            base,
            ..Self::empty(store, task, writer, layout)
        })
    }

    fn empty(store: &Store, task: &TaskId, writer: &Name, layout: &FolderLayout) -> Self {
        Self {
            store: store.clone(),
            command: task.workload.clone(),
            generation: task.generation,
            writer: writer.clone(),
            layout: layout.clone(),
            notes: LogNotes::default(),
            stored: FileTree::default(),
            has_progressed: false,
            has_previous_objects: false,
            base: FileTree::default(),
            locations: FileLocations::default(),
            open_files: OpenFiles::default(),
            deleted_paths: BTreeSet::new(),
            orphaned_keys: Vec::new(),
            unstable_files: BTreeMap::new(),
            is_superseded: false,
        }
    }

    /// Returns the model if an earlier generation ran the program to completion.
    pub(crate) fn finished_model(&self) -> Option<FileTree> {
        finished::finished_model(&self.base)
    }

    /// Returns why the program runs again although processes of an earlier generation had finished.
    pub(crate) fn reason_to_run_again(&self) -> Option<&'static str> {
        finished::reason_to_run_again(&self.base)
    }

    /// Changes what the next saves include.
    pub(crate) fn set_layout(&mut self, layout: FolderLayout) {
        self.layout = layout;
    }

    /// Uploads new and changed files. `exits` is set for the final save, after all of this host's
    /// processes have exited.
    pub(crate) async fn save(
        &mut self,
        view: Option<Arc<ProcessView>>,
        exits: Option<&ProcessExits>,
    ) -> Result<(), StoreError> {
        if self.is_superseded {
            return Ok(());
        }

        let started_at = SystemTime::now();
        let FolderListing { tree: mut current, mut locations, unreadable, .. } =
            FolderListing::scan(&self.layout, view, &self.notes).await?;
        let copies = match exits {
            None => self.copy_rewritten(&mut current, &mut locations).await,
            Some(_) => None,
        };
        let is_copy = |path: &str| {
            copies.as_ref().is_some_and(|it| locations.locate(path).starts_with(it.path()))
        };

        let stored_entries = &self.stored.entries;
        // Unreadable files must not be treated as deleted.
        let is_unreadable =
            |path: &String| unreadable.iter().any(|root| Path::new(path).starts_with(root));
        let (unreadable, deleted_paths): (BTreeSet<String>, BTreeSet<String>) = stored_entries
            .keys()
            .filter(|path| !current.entries.contains_key(*path))
            .cloned()
            .partition(is_unreadable);

        let mut changed = Vec::new();
        for (path, entry) in &mut current.entries {
            let TreeEntry::File(file) = entry else { continue };
            // A retargeted symlink may lead to a different file with the same size and modification
            // time.
            let is_moved = self
                .locations
                .get(path)
                .is_some_and(|location| Some(location) != locations.get(path));
            match stored_entries.get(path) {
                Some(TreeEntry::File(stored_file))
                    if stored_file.has_same_size_and_mtime(file) && !is_moved =>
                {
                    // Initial checkpoints are stored with the uploaded source code, which expires.
                    // Leave their key empty, so that they are uploaded again.
                    if keys::parse_source_week(&stored_file.key).is_none() {
                        file.key.clone_from(&stored_file.key);
                    }
                }
                _ => changed.push((path.clone(), file.modified())),
            }
        }

        // Hold back the changed files that may be incomplete.
        let mut open_files = match (exits, changed.is_empty()) {
            (None, false) => OpenFiles::collect(|_, _| true),
            _ => OpenFiles::default(),
        };
        let mut changed_inodes = BTreeSet::new();
        changed.retain(|(path, modified_at)| {
            let Ok(metadata) = fs::metadata(locations.locate(path)) else { return true };
            let inode = (metadata.dev(), metadata.ino());
            changed_inodes.insert(inode);
            match exits {
                None if is_copy(path) => false,
                None => {
                    open_files.rewritten.contains(&inode)
                        || (started_at - SETTLE_TIME..SystemTime::now() + SETTLE_TIME)
                            .contains(modified_at)
                }
                Some(_) if Path::new(path).iter().any(|name| name == RECOVER_DIR) => false,
                Some(exits) => exits.may_be_incomplete(
                    inode,
                    *modified_at,
                    self.open_files.rewritten.contains(&inode),
                ),
            }
        });

        // A later checkpoint can get the inode of an unrelated file that is open now and then
        // deleted. It must not count as incomplete.
        open_files.rewritten.retain(|inode| changed_inodes.contains(inode));

        let mut incomplete: Vec<String> = changed.into_iter().map(|(path, _)| path).collect();
        if let Some(sole_checkpoint) =
            self.only_checkpoint(&current, &incomplete).filter(|_| exits.is_some())
        {
            incomplete.retain(|path| {
                path != sole_checkpoint || !is_complete_torch_file(&locations.locate(path))
            });
        }
        self.revert_paths(&mut current, incomplete.iter().chain(&unreadable));

        let content_prefix = keys::host_files_content(&self.command, self.generation, &self.writer);
        let unhashed = current.files().filter(|(_, file)| file.key.is_empty());
        let newly_hashed: BTreeSet<String> = unhashed.map(|(path, _)| path.clone()).collect();
        current.compute_keys(&locations, &content_prefix).await?;
        let stored_keys: BTreeSet<&str> =
            self.stored.files().map(|(_, file)| file.key.as_str()).collect();
        let is_stored = |key: &str| stored_keys.contains(key);
        let mut changed_during_upload =
            current.upload(&self.store, &locations, is_stored, &mut |_| ()).await?;

        // Recheck the files that were skipped as duplicates. A file truncated during hashing gets
        // the key of an empty file, which may already be stored, but keeps its old recorded size.
        let deduplicated = current
            .files()
            .filter(|(path, file)| newly_hashed.contains(*path) && is_stored(&file.key));
        let rewritten = deduplicated.filter(|(path, file)| {
            !fs::metadata(locations.locate(path))
                .is_ok_and(|it| StoredFile::from_metadata(&it).has_same_size_and_mtime(file))
        });
        changed_during_upload.extend(rewritten.map(|(path, _)| path.clone()));

        // A file that was only appended to is still valid.
        changed_during_upload.retain(|path| {
            let Some(TreeEntry::File(file)) = current.entries.get(path) else { return true };
            !fs::metadata(locations.locate(path)).is_ok_and(|metadata| {
                open_files.appended.contains(&(metadata.dev(), metadata.ino()))
                    && metadata.len() >= file.bytes
            })
        });

        let stale_keys = changed_during_upload
            .iter()
            .filter_map(|path| current.entries.get(path))
            .filter_map(|entry| match entry {
                TreeEntry::File(file) => Some((Instant::now(), file.key.clone())),
                TreeEntry::Link { .. } | TreeEntry::Folder => None,
            });
        self.orphaned_keys
            .extend(stale_keys.filter(|(_, key)| !stored_keys.contains(key.as_str())));
        self.revert_paths(&mut current, &changed_during_upload);
        for path in &changed_during_upload {
            self.unstable_files.entry(path.clone()).or_default();
        }

        incomplete.extend(changed_during_upload);
        let links = self.links_to_incomplete(&current, &incomplete);
        self.revert_paths(&mut current, &links);

        // Retain files that were only just deleted, since their replacement may be incomplete.
        // While the program runs, always retain them for one save, because another host may be
        // writing the replacement.
        let top_dir = |path: &str| path.split_once('/').map(|(dir, _)| dir.to_owned());
        let incomplete_dirs: BTreeSet<_> = incomplete.iter().map(|path| top_dir(path)).collect();
        let newly_deleted = deleted_paths.difference(&self.deleted_paths);
        self.revert_paths(
            &mut current,
            newly_deleted
                .filter(|path| exits.is_none() || incomplete_dirs.contains(&top_dir(path))),
        );

        let is_last_generation = exits.is_some_and(|exits| !exits.has_failed);
        if current != self.stored || is_last_generation && !self.orphaned_keys.is_empty() {
            self.write_tree(current, &content_prefix, is_last_generation).await?;
        }

        if exits.is_some() && !self.is_superseded {
            self.report_losses(&incomplete);
            let Self { store, command, generation, writer, base, stored, .. } = &*self;
            let tree_key = |writer: &Name| keys::host_files_tree(command, *generation, writer);
            let trees = keys::files_trees(command);
            self.notes.add_conflicts(store, &trees, &tree_key, writer, base, stored).await;
        }

        // Drop the locations after the final save, because they keep the processes' mounts alive.
        self.locations = if exits.is_some() { FileLocations::default() } else { locations };
        self.open_files = open_files;
        self.deleted_paths = deleted_paths;
        Ok(())
    }

    /// Returns the checkpoint's path if it consists of a single file. Saving that file alone cannot
    /// mix files from different steps.
    fn only_checkpoint(&self, current: &FileTree, incomplete: &[String]) -> Option<&String> {
        let is_checkpoint = |path: &&String| Path::new(path).starts_with(SAVED_CHECKPOINTS);
        let mut previous = self.stored.files().map(|(path, _)| path).filter(is_checkpoint);
        let sole_checkpoint = previous.next().filter(|_| previous.next().is_none())?;
        let mut current_files = current.files().map(|(path, _)| path).filter(is_checkpoint);
        current_files
            .all(|path| path == sole_checkpoint || incomplete.contains(path))
            .then_some(sole_checkpoint)
    }

    /// Returns the symlinks, such as `last.ckpt`, that now point to incomplete files and must be
    /// held back with them.
    fn links_to_incomplete(&self, current: &FileTree, incomplete: &[String]) -> Vec<String> {
        let links =
            current.entries.iter().filter(|(_, entry)| matches!(entry, TreeEntry::Link { .. }));
        let must_wait = |link: &&String| {
            let was_stored = self.stored.entries.contains_key(*link);
            current.resolve(link).is_some_and(|target| {
                let is_under_target =
                    |path: &String| was_stored && Path::new(path).starts_with(&target);
                incomplete.iter().any(|path| *path == target || is_under_target(path))
            })
        };
        links.map(|(link, _)| link).filter(must_wait).cloned().collect()
    }

    /// Logs what the final save could not store.
    fn report_losses(&self, incomplete: &[String]) {
        for path in incomplete {
            self.notes.add(format!(
                "the last change to `{path}` is not saved: the program may have exited while writing it"
            ));
        }

        if self.layout.owner == LayoutOwner::JobInstance {
            for link in self.stored.dereference_links().1 {
                self.notes.add(format!(
                    "the link `{link}` has no content to store: an archive keeps it, but it gets no object in S3"
                ));
            }
        }
    }

    /// Resets these paths to their stored versions.
    fn revert_paths<'a>(
        &self,
        current: &mut FileTree,
        paths: impl IntoIterator<Item = &'a String>,
    ) {
        for path in paths {
            match self.stored.entries.get(path) {
                Some(stored_entry) => current.entries.insert(path.clone(), stored_entry.clone()),
                None => current.entries.remove(path),
            };
        }
    }

    /// Replaces this host's tree and deletes the objects that are no longer needed.
    async fn write_tree(
        &mut self,
        current: FileTree,
        content_prefix: &str,
        is_last_generation: bool,
    ) -> Result<(), StoreError> {
        if serde_json::to_vec(&current).is_ok_and(|json| json.len() > MAX_TREE_BYTES) {
            let path = self.layout.root.display().to_string();
            let problem = format!("{} files are too many: delete some", current.entries.len());
            return Err(StoreError::Host { path, problem });
        }

        // This host may have been partitioned for so long that others have taken over.
        let trees = self.store.list(&keys::files_trees(&self.command)).await?;
        let generation_of = |key: &str| keys::parse_files_generation(&self.command, key);
        self.is_superseded =
            trees.iter().any(|tree| generation_of(&tree.key) > Some(self.generation));
        if self.is_superseded {
            return Ok(());
        }

        let key = keys::host_files_tree(&self.command, self.generation, &self.writer);
        current.write(&self.store, &key).await?;
        let previous = std::mem::replace(&mut self.stored, current);
        let previous_hashes: BTreeSet<&str> =
            previous.files().map(|(_, file)| file.hash()).collect();
        self.has_progressed |= self.stored.files().any(|(path, file)| {
            Path::new(path).starts_with(SAVED_CHECKPOINTS) && !previous_hashes.contains(file.hash())
        });

        let needed_keys: BTreeSet<&str> =
            self.stored.files().map(|(_, file)| file.key.as_str()).collect();
        let previous_keys = previous
            .files()
            .map(|(_, file)| &file.key)
            .filter(|key| key.starts_with(content_prefix));
        self.orphaned_keys.extend(previous_keys.map(|key| (Instant::now(), key.clone())));
        self.orphaned_keys.retain(|(_, key)| !needed_keys.contains(key.as_str()));

        let is_due = |(since, _): &mut (Instant, String)| {
            is_last_generation || since.elapsed() >= ORPHAN_GRACE_PERIOD
        };
        let expired_keys: Vec<String> =
            self.orphaned_keys.extract_if(.., is_due).map(|(_, key)| key).collect();
        self.store.delete_all(expired_keys).await?;

        if std::mem::take(&mut self.has_previous_objects) {
            let is_previous = |key: &str| {
                generation_of(key).is_some_and(|key_generation| key_generation < self.generation)
            };
            let base: BTreeSet<&str> =
                self.base.files().map(|(_, file)| file.key.as_str()).collect();
            let contents = self.store.list(&keys::files_content(&self.command)).await?;
            let unneeded = contents.iter().filter(|object| !base.contains(object.key.as_str()));
            let [previous_trees, previous_contents] = [Vec::from_iter(&trees), unneeded.collect()]
                .map(|objects| {
                    objects.into_iter().map(|it| it.key.clone()).filter(|key| is_previous(key))
                })
                .map(Vec::from_iter);
            // Delete the trees first, so that no tree refers to deleted objects.
            self.store.delete_all(previous_trees).await?;
            self.store.delete_all(previous_contents).await?;
        }
        Ok(())
    }
}

/// Returns whether `torch.save` finished writing this file, a zip archive that ends with a 22-byte
/// record.
fn is_complete_torch_file(path: &Path) -> bool {
    let read = || {
        let file = fs::File::open(path).ok()?;
        // The first entry's name, which ends in `/data.pkl`, is within these bytes.
        let mut head = [0; 320];
        let mut tail = [0; 22];
        file.read_exact_at(&mut head, 0).ok()?;
        file.read_exact_at(&mut tail, file.metadata().ok()?.len().checked_sub(22)?).ok()?;
        let has_pickle = head.windows(9).any(|name| name == b"/data.pkl");
        Some(has_pickle && tail.starts_with(b"PK\x05\x06") && tail.ends_with(&[0, 0]))
    };
    read().unwrap_or(false)
}

#[cfg(test)]
mod tests;
