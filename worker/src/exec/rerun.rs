//! Keeps a rerun from changing the user's folder, and saves the files that it writes as output.
//!
//! A rerun of changed code works in a copy of that code, with links to the other files of the
//! user's folder. An overlay on that folder catches the writes through these links. If the host
//! allows no overlay, copies replace the links. A project's user who cannot write to the folder
//! needs neither.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use api::display::format_bytes;
use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};
use store::LockFile;
use store::secrets::may_be_secret;

use super::namespace;
use crate::paths::fd_path;

/// The subfolder of the output that receives the changed files.
const OUTPUT_SUBFOLDER: &str = "changed-files";
const START_FILE: &str = "start.json";
/// The worker reads no more of [`START_FILE`], because the program can replace it.
const MAX_START_BYTES: u64 = 256 << 20;
/// Without an overlay, linked files are copied up to this size.
const MAX_COPIED_BYTES: u64 = 4 << 30;
/// Files that mark a build cache or a virtual environment.
const TOOL_FOLDER_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

/// The folders of one process of a rerun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RerunFolders {
    /// The folder in which the original ran.
    pub(crate) user_folder: PathBuf,
    /// The working folder, which the processes on a host share.
    pub(crate) source_dir: PathBuf,
    /// Holds the process's overlay and its [`StartState`].
    pub(crate) changes_dir: PathBuf,
    /// The cluster's own folders, which must stay shared even if they are inside the user's folder.
    pub(crate) passthrough_dirs: Vec<PathBuf>,
    /// Whether the process runs as its project's user, for whom the project's folders are read-only.
    #[serde(default)]
    pub(crate) is_jailed: bool,
}

/// What a process found when it started.
#[derive(Serialize, Deserialize)]
struct StartState {
    user_folder: PathBuf,
    /// The versions of the working folder's files, by relative path.
    files: BTreeMap<String, FileVersion>,
}

/// A file's size, and its modification time in seconds and nanoseconds.
type FileVersion = (u64, i64, i64);

impl RerunFolders {
    /// The name of `changes_dir` in the folder of a process's overlays.
    pub(crate) const CHANGES_DIR: &str = "rerun";

    /// Protects the user's folder from this process, and records the working folder's state.
    pub(super) fn enter(&self) -> io::Result<()> {
        // Another process on this host may be replacing the links.
        let lock_file = LockFile::open(&self.source_dir.with_extension("lock"))?;
        lock_file.lock()?;

        let links = self.find_links();
        let is_read_only = self.is_jailed && access(&self.user_folder, AccessFlags::W_OK).is_err();
        if !is_read_only && !links.is_empty() && !self.mount_overlay()? {
            self.replace_with_copies(&links, MAX_COPIED_BYTES)?;
        }
        self.record_start()
    }

    /// Returns the relative paths of the links into the user's folder.
    fn find_links(&self) -> Vec<PathBuf> {
        let is_linked = |name: &PathBuf| {
            let target = fs::read_link(self.source_dir.join(name));
            target.is_ok_and(|target| target == self.user_folder.join(name))
        };
        let entries = list_entries(&self.source_dir, PathBuf::new(), &|_| false);
        entries.into_iter().map(|(name, _)| name).filter(is_linked).collect()
    }

    fn resolved_passthrough_dirs(&self) -> Vec<PathBuf> {
        self.passthrough_dirs.iter().filter_map(|path| path.canonicalize().ok()).collect()
    }

    /// Returns false if the host allows no overlay on the user's folder.
    fn mount_overlay(&self) -> io::Result<bool> {
        let Ok(folder) = self.user_folder.canonicalize() else { return Ok(false) };
        if namespace::ensure_entered().is_err() {
            return Ok(false);
        }

        // The overlay covers the cluster's folders and other mounts, so open them first.
        let passthrough_dirs = self.resolved_passthrough_dirs();
        let mut covered_paths = namespace::mounts_in(&folder);
        covered_paths.extend(passthrough_dirs.iter().cloned());
        covered_paths.retain(|path| path.starts_with(&folder) && *path != folder);
        covered_paths.sort();
        covered_paths.dedup();
        let handles = Vec::from_iter(covered_paths.iter().map(File::open));

        if namespace::plain_overlay(&[folder.as_path()], &self.changes_dir, &folder).is_err() {
            return Ok(false);
        }
        for (path, handle) in covered_paths.iter().zip(handles) {
            let Ok(handle) = handle else { continue };
            namespace::bind_mount(&fd_path(&handle), path)?;
            if !passthrough_dirs.iter().any(|shared| path.starts_with(shared)) {
                namespace::make_read_only(path)?;
            }
        }
        Ok(true)
    }

    /// Replaces links by copies of their targets. Tools' and the cluster's folders stay linked,
    /// because they do not work at another path.
    fn replace_with_copies(&self, links: &[PathBuf], max_bytes: u64) -> io::Result<()> {
        let Ok(folder) = self.user_folder.canonicalize() else { return Ok(()) };
        let passthrough_dirs = self.resolved_passthrough_dirs();
        let stays_linked = |name: &Path| {
            let path = folder.join(name);
            is_tool_folder(&path) || passthrough_dirs.contains(&path)
        };
        let links = Vec::from_iter(links.iter().filter(|name| !stays_linked(name.as_path())));
        let entries = Vec::from_iter(
            links.iter().flat_map(|name| list_entries(&folder, name.to_path_buf(), &stays_linked)),
        );

        let bytes: u64 = entries.iter().map(|(_, metadata)| metadata.len()).sum();
        if bytes > max_bytes {
            return Err(io::Error::other(format!(
                "this host allows no overlay mount, so the rerun needs a copy of the folder, but \
                 that has {}; expected at most {}: move large inputs out of it, and pass them \
                 with --data",
                format_bytes(bytes),
                format_bytes(max_bytes)
            )));
        }

        links.iter().try_for_each(|name| fs::remove_file(self.source_dir.join(name)))?;
        for (name, metadata) in entries {
            let (original, copy) = (folder.join(&name), self.source_dir.join(&name));
            if metadata.is_file() {
                copy_file(&original, &copy)?;
            } else if metadata.is_dir() && !stays_linked(&name) {
                fs::create_dir(&copy)?;
            } else if let Ok(target) = original.canonicalize() {
                // A link within the folder must lead to the copy.
                let inner_name = target.strip_prefix(&folder).ok().filter(|it| *it != name);
                let copied_target = inner_name.map(|it| self.source_dir.join(it));
                symlink(copied_target.unwrap_or(target), &copy)?;
            }
        }
        Ok(())
    }

    fn record_start(&self) -> io::Result<()> {
        let entries = list_entries(&self.source_dir, PathBuf::new(), &|_| false);
        let files = entries.iter().map(|(name, it)| (name.display().to_string(), version(it)));
        let start = StartState { user_folder: self.user_folder.clone(), files: files.collect() };
        fs::create_dir_all(&self.changes_dir)?;
        fs::write(self.changes_dir.join(START_FILE), serde_json::to_vec(&start)?)
    }

    /// Copies the files that a process created or changed into `output_dir`, except tools' files
    /// and likely secrets. Returns a message for the log, or `None` if there are no such files or
    /// the process was no rerun.
    pub(crate) fn save_changes(
        changes_dir: &Path,
        source_dir: &Path,
        output_dir: &Path,
    ) -> io::Result<Option<String>> {
        // If the program has left a named pipe there, opening it must not block.
        let start_file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(changes_dir.join(START_FILE));
        let Ok(start_file) = start_file else { return Ok(None) };
        let mut json = Vec::new();
        start_file.take(MAX_START_BYTES).read_to_end(&mut json)?;
        let start: StartState = serde_json::from_slice(&json)?;

        let mut has_saved = false;
        for root in [namespace::upper_dir(changes_dir), source_dir.to_owned()] {
            let is_skipped = |name: &Path| {
                name.ends_with("__pycache__")
                    || name.ends_with(".git")
                    || [&root, &start.user_folder].iter().any(|it| is_tool_folder(&it.join(name)))
            };
            for (name, metadata) in list_entries(&root, PathBuf::new(), &is_skipped) {
                let path = root.join(&name);
                let is_changed =
                    start.files.get(&name.display().to_string()) != Some(&version(&metadata));
                if metadata.is_file() && is_changed && !may_be_secret(&root, &path) {
                    copy_file(&path, &output_dir.join(OUTPUT_SUBFOLDER).join(&name))?;
                    has_saved = true;
                }
            }
        }
        Ok(has_saved.then(|| {
            format!(
                "the files that the rerun wrote in its working folder are saved in its output, \
                 under `{OUTPUT_SUBFOLDER}`"
            )
        }))
    }
}

fn version(metadata: &Metadata) -> FileVersion {
    (metadata.len(), metadata.mtime(), metadata.mtime_nsec())
}

fn is_tool_folder(path: &Path) -> bool {
    TOOL_FOLDER_MARKERS.iter().any(|marker| path.join(marker).exists())
}

/// Lists `first` and everything below it by their paths relative to `root`, parents first. Follows
/// no link, and does not look into the subfolders for which `is_skipped` holds.
fn list_entries(
    root: &Path,
    first: PathBuf,
    is_skipped: &dyn Fn(&Path) -> bool,
) -> Vec<(PathBuf, Metadata)> {
    let mut entries = Vec::new();
    let mut pending_names = vec![first];
    while let Some(name) = pending_names.pop() {
        let path = root.join(&name);
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_dir() && (name.as_os_str().is_empty() || !is_skipped(&name)) {
            let children = fs::read_dir(&path).into_iter().flatten().flatten();
            pending_names.extend(children.map(|child| name.join(child.file_name())));
        }
        entries.push((name, metadata));
    }
    entries
}

/// Copies a file with its modification time, by which a program may choose among files.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    // An earlier copy may be read-only.
    let _ = fs::remove_file(to);
    fs::copy(from, to)?;
    File::open(to)?.set_modified(from.metadata()?.modified()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a user's folder, and a working folder with links to its entries.
    fn linked_folders(root: &Path) -> io::Result<RerunFolders> {
        let (user_folder, source_dir) = (root.join("mine"), root.join("source"));
        fs::create_dir_all(user_folder.join("data"))?;
        fs::create_dir(user_folder.join(".cohort"))?;
        fs::create_dir(&source_dir)?;
        for name in ["log.txt", "data/a.csv", "data/b.csv"] {
            fs::write(user_folder.join(name), "mine")?;
        }
        symlink(user_folder.join("data/a.csv"), user_folder.join("latest.csv"))?;
        for name in ["log.txt", "data", "latest.csv", ".cohort"] {
            symlink(user_folder.join(name), source_dir.join(name))?;
        }
        let passthrough_dirs = vec![user_folder.join(".cohort")];
        let changes_dir = root.join("changes");
        Ok(RerunFolders {
            user_folder,
            source_dir,
            changes_dir,
            passthrough_dirs,
            is_jailed: false,
        })
    }

    #[test]
    fn a_rerun_without_an_overlay_changes_only_its_output() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let folders = linked_folders(root.path())?;
        folders.replace_with_copies(&folders.find_links(), MAX_COPIED_BYTES)?;
        assert_eq!(folders.find_links(), [PathBuf::from(".cohort")]);
        folders.record_start()?;

        for name in ["log.txt", "latest.csv", "data/new.csv"] {
            fs::write(folders.source_dir.join(name), "rerun")?;
        }
        for name in ["log.txt", "data/a.csv"] {
            assert_eq!(fs::read_to_string(folders.user_folder.join(name))?, "mine");
        }

        let output = root.path().join("output");
        let note = RerunFolders::save_changes(&folders.changes_dir, &folders.source_dir, &output)?;
        assert!(note.is_some());
        let saved = output.join(OUTPUT_SUBFOLDER);
        for name in ["log.txt", "data/a.csv", "data/new.csv"] {
            assert_eq!(fs::read_to_string(saved.join(name))?, "rerun");
        }
        assert!(!saved.join("data/b.csv").exists());
        Ok(())
    }

    #[test]
    fn a_rerun_that_cannot_be_isolated_is_refused() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let folders = linked_folders(root.path())?;
        let error = folders.replace_with_copies(&folders.find_links(), 1).expect_err("too large");
        assert!(error.to_string().contains("--data"), "{error}");
        Ok(())
    }
}
