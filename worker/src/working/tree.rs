//! Builds a run's private view of the user's folder.
//!
//! With an overlay, the view is mounted over the user's folder and files are copied only on write.
//! An extra layer, the *mask*, hides other runs' files. Without an overlay, the view is a separate
//! folder with copies of small files and links to large ones.
//!
//! Runs that share a SQLite database must also share its journal file. Databases therefore appear
//! as symlinks: SQLite resolves the link and puts the journal next to the real file.
//!
//! The *ledger* is the workers' bookkeeping directory for a user's folder.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use api::random::random_hex;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access, getgid, getuid};

use super::best::Objective;
use super::journal::Journal;
use super::{
    FileSnapshot, START_FILE, StartSnapshot, UnixNanos, WorkingFolder, is_sqlite_database,
    path_key, to_unix_nanos,
};
use crate::exec::namespace::{self, bind_mount, create_whiteout};
use crate::file_copy::copy_file;
use crate::host::overlay_disk::explain_unsupported;
use crate::paths::{fd_path, summarize_paths};

/// Limits the breadth-first scan of the user's folder.
const MAX_ENTRIES: usize = 50_000;
/// A folder with more entries is assumed to hold data, and is not scanned.
pub(super) const MAX_FOLDER_ENTRIES: usize = 5_000;
/// Folders that are never scanned.
pub(super) const SKIPPED_FOLDERS: [&str; 3] = [".git", "site-packages", "node_modules"];
/// Without an overlay, larger files are linked instead of copied.
const MAX_COPIED_FILE_BYTES: u64 = 64 << 20;
/// Without an overlay, the total size of the files that are copied.
const MAX_COPIED_TOTAL_BYTES: u64 = 256 << 20;
/// Replaced versions larger than this are backed up only while more than 20% of the disk is free.
const ALWAYS_BACKED_UP_BYTES: u64 = 16 << 20;

/// An entry of the user's folder.
struct FolderEntry {
    /// Relative to the user's folder.
    path: PathBuf,
    metadata: Metadata,
    /// Whether this is a folder whose children were scanned.
    is_expanded: bool,
    /// Whether the run gets a link to the original instead of a private version.
    is_shared: bool,
}

impl WorkingFolder {
    /// Moves this process into its run's working folder.
    pub(crate) fn enter(&self) -> io::Result<()> {
        let _ledger_lock = self.lock()?;
        let is_overlay = !self.run_dir.join(START_FILE).exists() && self.prepare()?;
        std::env::set_current_dir(if is_overlay {
            self.user_folder.clone()
        } else {
            self.copy_dir()
        })
    }

    /// Mounts the overlay or creates the copy, and returns true for an overlay. The ledger must be
    /// locked.
    pub(super) fn prepare(&self) -> io::Result<bool> {
        let time = to_unix_nanos(SystemTime::now());
        let hidden_paths = Journal::read(&self.ledger_dir).paths_hidden_from(&self.run);
        let passthrough_dirs = self.passthrough_dirs.iter().filter_map(|path| {
            Some(path.canonicalize().ok()?.strip_prefix(&self.user_folder).ok()?.to_owned())
        });
        let passthrough_dirs: BTreeSet<PathBuf> =
            passthrough_dirs.filter(|it| it.file_name().is_some()).collect();
        let mut entries = self.scan_entries(&hidden_paths, &passthrough_dirs);

        let mount_result = match self.overlay_obstacle(&entries) {
            Some(reason) => Err(reason),
            None => {
                self.mount_overlay(&entries, &hidden_paths, &passthrough_dirs).map_err(|error| {
                    format!("this host does not allow an overlay of the working folder ({error})")
                })
            }
        };

        let mut copies = BTreeMap::new();
        if let Err(reason) = &mount_result {
            copies = self.fill_copy(&mut entries)?;
            eprintln!(
                "cluster: {reason}, so it runs in the copy `{}`; files accessed by absolute path \
                 are shared with other runs, as are large files and folders, which are links in \
                 the copy; new entries of a parent folder, such as `../out`, are moved there when \
                 the run ends",
                self.copy_dir().display()
            );
        }

        let is_link = |it: &&FolderEntry| {
            it.is_shared
                && !passthrough_dirs.iter().any(|passthrough| it.path.starts_with(passthrough))
        };
        if let Some(names) = summarize_paths(entries.iter().filter(is_link).map(|it| &it.path)) {
            eprintln!(
                "cluster: this run sees links to files that all runs share: {names}; an archive \
                 gets only the link, so use `tar -h` or --shared-folder"
            );
        }

        let snapshots = entries.iter().map(|FolderEntry { path, metadata, is_shared, .. }| {
            let copy = copies.get(path).map(|it| {
                let snapshot = FileSnapshot::from_metadata(it);
                (snapshot.inode, snapshot.modified)
            });
            // The copy's file system may have changed the mode. See also `create_dir_like`.
            let overlay_mode = metadata.mode() | if metadata.is_dir() { 0o700 } else { 0 };
            let run_mode = Some(copies.get(path).map_or(overlay_mode, Metadata::mode));
            (
                path_key(path),
                FileSnapshot {
                    is_shared: *is_shared,
                    copy,
                    run_mode,
                    ..FileSnapshot::from_metadata(metadata)
                },
            )
        });
        let run = self.run.clone();
        let is_overlay = mount_result.is_ok();
        let start = StartSnapshot {
            run,
            time,
            is_overlay,
            files: snapshots.collect(),
            objective: Objective::from_environment(),
        };
        fs::write(self.run_dir.join(START_FILE), serde_json::to_vec(&start)?).map(|()| is_overlay)
    }

    /// Lists the user's folder breadth-first, so that each folder precedes its children.
    fn scan_entries(
        &self,
        hidden_paths: &BTreeSet<PathBuf>,
        passthrough_dirs: &BTreeSet<PathBuf>,
    ) -> Vec<FolderEntry> {
        let mut entries: Vec<FolderEntry> = Vec::new();
        let mut folders = VecDeque::from([(None, PathBuf::new())]);
        while let Some((folder_index, folder)) = folders.pop_front() {
            let Ok(children) = store::nfs::read_dir(&self.user_folder.join(&folder)) else {
                continue;
            };
            let max_children = folder_index.map_or(usize::MAX, |_: usize| MAX_FOLDER_ENTRIES);
            let children: Vec<_> = children.flatten().take(max_children).collect();
            if let Some(folder_index) = folder_index {
                if children.len() == max_children {
                    continue;
                }
                entries[folder_index].is_expanded = true;
            }

            for entry in children {
                let (name, Ok(metadata)) = (entry.file_name(), entry.metadata()) else { continue };
                let path = folder.join(&name);
                if hidden_paths.contains(&path) {
                    continue;
                }
                if metadata.is_dir()
                    && !passthrough_dirs.contains(&path)
                    && !SKIPPED_FOLDERS.iter().any(|it| name == *it)
                {
                    folders.push_back((Some(entries.len()), path.clone()));
                }

                // Through an overlay, a socket or pipe would not connect to the original.
                let is_special =
                    !(metadata.is_dir() || metadata.is_file() || metadata.is_symlink());
                let is_shared = is_special || is_sqlite_database(&entry.path(), &metadata);
                entries.push(FolderEntry { path, metadata, is_expanded: false, is_shared });
            }
            if entries.len() > MAX_ENTRIES {
                break;
            }
        }
        entries
    }

    /// Returns why this run cannot use an overlay, even if the host supports them.
    fn overlay_obstacle(&self, entries: &[FolderEntry]) -> Option<String> {
        if !self.is_single_process {
            return Some("the processes of this run share a working folder".into());
        }
        if let Some(problem) = explain_unsupported(&self.overlay_dir()) {
            return Some(problem);
        }

        // An unprivileged overlay maps only one user and one group, so it cannot modify other
        // users' files.
        let current_ids = (getuid().as_raw(), getgid().as_raw());
        let foreign_file = entries.iter().filter(|_| current_ids.0 != 0).find(
            |FolderEntry { path, metadata, .. }| {
                (metadata.uid(), metadata.gid()) != current_ids
                    && metadata.is_file()
                    && access(&self.user_folder.join(path), AccessFlags::W_OK).is_ok()
            },
        );
        foreign_file.map(|it| format!("`{}` belongs to another user or group", it.path.display()))
    }

    fn mount_overlay(
        &self,
        entries: &[FolderEntry],
        hidden_paths: &BTreeSet<PathBuf>,
        passthrough_dirs: &BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        // An overlay hides the mounts under its folder, so they are bound again afterwards.
        let mut passthrough_dirs: BTreeSet<PathBuf> =
            passthrough_dirs.iter().map(|it| self.user_folder.join(it)).collect();
        passthrough_dirs.extend(namespace::mounts_in(&self.user_folder));

        namespace::ensure_entered()?;
        let mask = self.create_mask()?;
        let user_folder_alias = self.user_folder_alias();
        fs::create_dir_all(&user_folder_alias)?;
        // Forbid listing, or a program that walks its folder would find every file again under the
        // cluster's folder.
        fs::set_permissions(self.run_dir.join("shared"), Permissions::from_mode(0o311))?;

        for FolderEntry { path, metadata, is_shared, .. } in entries {
            if *is_shared {
                symlink(shared_link_target(&self.run_dir, path), mask.join(path))?;
            } else if metadata.is_dir() {
                // Other runs later add whiteouts to this folder to hide their files. Create it
                // before mounting, because the kernel caches which layers contain a folder.
                create_dir_like(&mask.join(path), metadata)?;
            }
        }
        hidden_paths.iter().for_each(|path| drop(create_whiteout(&mask.join(path))));
        if entries.iter().any(|entry| entry.is_shared) {
            bind_mount(&self.user_folder, &user_folder_alias)?;
        }

        let open_dirs =
            passthrough_dirs.iter().filter_map(|path| Some((File::open(path).ok()?, path)));
        let open_dirs: Vec<_> = open_dirs.collect();
        let overlay_dir = self.overlay_dir();
        create_dir_like(&namespace::upper_dir(&overlay_dir), &self.user_folder.metadata()?)?;
        namespace::plain_overlay(&[&mask, &self.user_folder], &overlay_dir, &self.user_folder)?;
        let bind_result =
            open_dirs.iter().try_for_each(|(file, path)| bind_mount(&fd_path(file), path));
        Ok(bind_result.inspect_err(|_| namespace::unmount(&self.user_folder))?)
    }

    /// Returns the folder that holds the overlay's upper layer.
    fn overlay_dir(&self) -> PathBuf {
        self.local_changes_dir().unwrap_or_else(|| self.run_dir.clone())
    }

    /// Creates the mask outside the user's folder. The kernel rejects nested layers, and the ledger
    /// is often inside that folder.
    fn create_mask(&self) -> io::Result<PathBuf> {
        let candidates = [self.overlay_dir(), std::env::temp_dir(), "/dev/shm".into()];
        let mut candidates = candidates.into_iter().filter_map(|parent| parent.canonicalize().ok());
        let parent = candidates.find(|parent| !parent.starts_with(&self.user_folder));

        let name = format!("cohort-mask-{}", random_hex::<8>().map_err(io::Error::other)?);
        let mask = parent.ok_or(io::ErrorKind::Unsupported)?.join(name);
        DirBuilder::new().mode(0o700).create(&mask)?;
        symlink(&mask, self.run_dir.join("mask")).map(|()| mask)
    }

    /// Returns the path through which links reach the underlying user's folder.
    fn user_folder_alias(&self) -> PathBuf {
        user_folder_alias_in(&self.run_dir)
    }

    /// Populates the run's copy. Returns the metadata of each copy and link.
    fn fill_copy(&self, entries: &mut [FolderEntry]) -> io::Result<BTreeMap<PathBuf, Metadata>> {
        let copy = self.copy_dir();
        let user_folder_alias = self.user_folder_alias();
        // Clean up after a failed mount attempt.
        namespace::unmount(&user_folder_alias);
        let _ = fs::remove_dir(&user_folder_alias);
        fs::create_dir_all(self.run_dir.join("shared"))?;
        symlink(&self.user_folder, &user_folder_alias)?;

        fs::create_dir_all(&copy)?;
        self.link_parent_folders();

        let mut copies = BTreeMap::new();
        let mut remaining_bytes = MAX_COPIED_TOTAL_BYTES;
        for FolderEntry { path, metadata, is_expanded, is_shared } in entries {
            let from = self.user_folder.join(&*path);
            let to = copy.join(&*path);
            let fits =
                metadata.is_file() && metadata.len() <= remaining_bytes.min(MAX_COPIED_FILE_BYTES);
            if *is_expanded {
                create_dir_like(&to, metadata)?;
            } else if let Ok(target) = fs::read_link(&from) {
                symlink(target, &to)?;
            } else if fits && !*is_shared && copy_file(&from, &to).is_ok() {
                remaining_bytes -= metadata.len();
            } else {
                let _ = fs::remove_file(&to);
                symlink(shared_link_target(&self.run_dir, path), &to)?;
                *is_shared = true;
            }

            copies.insert(path.clone(), to.symlink_metadata()?);
        }
        Ok(copies)
    }
}

/// Returns the target of a run's link to `path` in the user's folder. The `.` component
/// distinguishes a copy of such a link from a link that the program created from a resolved path.
pub(super) fn shared_link_target(run_dir: &Path, path: &Path) -> PathBuf {
    user_folder_alias_in(run_dir).join(".").join(path)
}

/// Returns the path through which a run's links reach the underlying user's folder.
pub(super) fn user_folder_alias_in(run_dir: &Path) -> PathBuf {
    run_dir.join("shared/real")
}

/// Creates a folder with `template`'s mode, plus full permissions for its owner.
pub(super) fn create_dir_like(folder: &Path, template: &Metadata) -> io::Result<()> {
    fs::create_dir(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(template.mode() | 0o700))
}

/// Returns the ctime: when the file's content, name or mode last changed.
pub(super) fn change_time(metadata: &Metadata) -> UnixNanos {
    super::unix_nanos(metadata.ctime(), metadata.ctime_nsec())
}

/// Returns whether a replaced version of this size should be backed up in the ledger.
pub(super) fn has_space_for_backup(ledger: &Path, bytes: u64) -> bool {
    bytes <= ALWAYS_BACKED_UP_BYTES
        || statvfs(ledger).is_ok_and(|disk| disk.blocks_available() > disk.blocks() / 5)
}
