//! Keeps a rerun from changing the user's folder, and saves the files that it writes as output.
//!
//! A rerun of changed code works in a copy of that code, with links to the other files of the
//! user's folder. An overlay on that folder catches the writes through these links and by absolute
//! path, and the folders that the user's own symlinks lead to get overlays too. If the host allows
//! no overlay, copies replace the links. A project's user who cannot write to the folder needs
//! neither. A symlink or path that can be protected in neither way refuses the rerun.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use api::display::format_bytes;
use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};
use store::LockFile;
use store::secrets::may_be_secret;

use super::namespace;
use crate::paths::fd_path;

/// The subfolder of the output that receives the changed files.
const OUTPUT_SUBFOLDER: &str = "changed-files";
/// The subfolder of [`OUTPUT_SUBFOLDER`] for files outside the user's folder, by absolute path.
const LINKED_SUBFOLDER: &str = "linked";
/// Devices, sockets and shared memory do not work through an overlay.
const SYSTEM_DIRS: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
const START_FILE: &str = "start.json";
/// The worker reads no more of [`START_FILE`], because the program can replace it.
const MAX_START_BYTES: u64 = 256 << 20;
/// Without an overlay, linked files are copied up to this size.
const MAX_COPIED_BYTES: u64 = 4 << 30;
/// Folders outside the user's folder are searched for further symlinks up to this many entries.
const MAX_LINKED_ENTRIES: usize = 2_000_000;
/// Linux follows no longer chain of symlinks.
const MAX_LINK_CHAIN: usize = 40;
/// Folders that a program does not write through, and whose symlinks are not followed.
const UNSEARCHED_FOLDERS: [&str; 2] = [".git", ".cohort"];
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
    /// Whether the working folder stands for the user's folder, even if it has no link to it.
    #[serde(default)]
    pub(crate) uses_code_snapshot: bool,
    /// Whether an argument or a variable has the absolute path of the user's folder.
    #[serde(default)]
    pub(crate) is_folder_named: bool,
}

/// What a process found when it started.
#[derive(Serialize, Deserialize)]
struct StartState {
    user_folder: PathBuf,
    /// The versions of the working folder's files, by relative path.
    files: BTreeMap<String, FileVersion>,
    /// The folders outside the user's folder that have an overlay.
    linked_folders: Vec<PathBuf>,
}

/// A file's size, and its modification time in seconds and nanoseconds.
type FileVersion = (u64, i64, i64);

impl RerunFolders {
    /// The name of `changes_dir` in the folder of a process's overlays.
    pub(crate) const CHANGES_DIR: &str = "rerun";

    /// Returns whether one of `words` has the absolute path of `folder`, or of something in it.
    pub(crate) fn is_named_in<'a>(
        folder: &Path,
        mut words: impl Iterator<Item = &'a String>,
    ) -> bool {
        let prefix = format!("{}/", folder.display());
        // The same text can also be the end of another path or of a URI.
        let continues_path = |it: char| it.is_alphanumeric() || "._-~".contains(it);
        words.any(|word| {
            let text = format!("{word}/");
            text.match_indices(&prefix).any(|(start, _)| !text[..start].ends_with(continues_path))
        })
    }

    /// Protects the user's folder from this process, and records the working folder's state.
    pub(super) fn enter(&self) -> io::Result<()> {
        // Another process on this host may be replacing the links.
        let lock_file = LockFile::open(&self.source_dir.with_extension("lock"))?;
        lock_file.lock()?;

        let links = self.find_links();
        let is_read_only = self.is_jailed && !is_writable(&self.user_folder);
        let mut linked_folders = Vec::new();
        if !is_read_only && (self.uses_code_snapshot || !links.is_empty()) {
            let targets = self.find_link_targets(&links, MAX_LINKED_ENTRIES)?;
            if self.mount_overlay(&self.user_folder, &self.changes_dir)? {
                linked_folders = self.protect_link_targets(&targets)?;
            } else {
                self.refuse_named_folder()?;
                refuse_writable_folders(&targets)?;
                self.replace_with_copies(&links, MAX_COPIED_BYTES)?;
            }
        }
        self.record_start(linked_folders)
    }

    /// Fails if the program gets an absolute path into the user's folder, which no copy protects.
    fn refuse_named_folder(&self) -> io::Result<()> {
        if !self.is_folder_named || !is_writable(&self.user_folder) {
            return Ok(());
        }
        Err(io::Error::other(
            "this host allows no overlay mount, so the rerun could change your folder through the \
             absolute path in an argument or a variable; expected a relative path: give one with \
             --set",
        ))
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

    /// Returns the folders that all processes must see as they are.
    fn shared_dirs(&self) -> Vec<PathBuf> {
        let mut shared_dirs = self.resolved_passthrough_dirs();
        shared_dirs.extend(SYSTEM_DIRS.map(PathBuf::from));
        shared_dirs.extend(self.source_dir.canonicalize().ok());
        shared_dirs.extend(self.changes_dir.canonicalize().ok());
        shared_dirs
    }

    /// Returns the folders that a mount for a symlink's target must not hide.
    fn unhideable_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = self.shared_dirs();
        dirs.extend(self.user_folder.canonicalize().ok());
        dirs.extend(std::env::temp_dir().canonicalize().ok());
        dirs
    }

    /// Returns the paths outside the user's folder that `links` lead to, through any number of
    /// symlinks. Fails if one of them cannot be protected.
    fn find_link_targets(&self, links: &[PathBuf], max_entries: usize) -> io::Result<Vec<PathBuf>> {
        let Ok(folder) = self.user_folder.canonicalize() else { return Ok(Vec::new()) };
        let shared_dirs = self.shared_dirs();
        let unhideable_dirs = self.unhideable_dirs();

        let mut targets: BTreeSet<PathBuf> = BTreeSet::new();
        let mut remaining_entries = max_entries;
        let mut pending_links = Vec::from_iter(links.iter().map(|name| folder.join(name)));
        while let Some(link) = pending_links.pop() {
            let Some(target) = resolve_for_writing(&link) else { continue };
            let is_shared = shared_dirs.iter().any(|dir| target.starts_with(dir));
            if is_shared || target.ancestors().any(|path| targets.contains(path)) {
                continue;
            }

            let is_outside = !target.starts_with(&folder);
            // Only a mount on its folder can cover a file that does not exist yet.
            let covered = target.parent().filter(|_| !target.exists()).unwrap_or(target.as_path());
            let hidden_dir = unhideable_dirs.iter().find(|dir| dir.starts_with(covered));
            if is_outside && let Some(hidden_dir) = hidden_dir {
                let found = match hidden_dir.as_path() == covered {
                    true => "is shared with other programs".to_owned(),
                    false => format!("contains `{}`", hidden_dir.display()),
                };
                return Err(unprotected_link_error(&link, covered, &found));
            }

            let limit = if is_outside { remaining_entries } else { usize::MAX };
            let Some((symlinks, entry_count)) = find_symlinks(&target, &shared_dirs, limit) else {
                let found = format!("brings the linked folders to over {max_entries} entries");
                return Err(unprotected_link_error(&link, &target, &found));
            };
            if is_outside {
                remaining_entries -= entry_count;
            }
            pending_links.extend(symlinks);
            targets.insert(target);
        }

        targets.retain(|target| !target.starts_with(&folder));
        Ok(Vec::from_iter(targets))
    }

    /// Catches the writes to `targets`. A target that cannot have an overlay becomes read-only.
    /// Returns the folders that have one.
    fn protect_link_targets(&self, targets: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
        let mut linked_folders = Vec::new();
        for path in self.choose_mount_points(targets) {
            let changes_dir = linked_changes_dir(&self.changes_dir, linked_folders.len());
            if path.is_dir() && self.mount_overlay(&path, &changes_dir)? {
                linked_folders.push(path);
            } else {
                namespace::make_read_only(&path)?;
            }
        }
        Ok(linked_folders)
    }

    /// Returns the outermost paths that cover `targets`. A file's folder stands for it where
    /// possible, because a dataset may have a link for every file.
    fn choose_mount_points(&self, targets: &[PathBuf]) -> Vec<PathBuf> {
        let unhideable_dirs = self.unhideable_dirs();
        let can_cover = |path: &Path| !unhideable_dirs.iter().any(|dir| dir.starts_with(path));

        let mut paths: BTreeSet<PathBuf> = BTreeSet::new();
        for target in targets {
            if target.is_dir() {
                paths.insert(target.clone());
            } else if target.is_file() || !target.exists() {
                let parent = target.parent().filter(|parent| can_cover(parent));
                paths.insert(parent.unwrap_or(target.as_path()).to_path_buf());
            }
        }

        let mut paths = Vec::from_iter(paths);
        paths.dedup_by(|inner, outer| inner.starts_with(&*outer));
        paths
    }

    /// Returns false if the host allows no overlay on `folder`.
    fn mount_overlay(&self, folder: &Path, changes_dir: &Path) -> io::Result<bool> {
        let Ok(folder) = folder.canonicalize() else { return Ok(false) };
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

        if namespace::plain_overlay(&[folder.as_path()], changes_dir, &folder).is_err() {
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
        let mut entries = Vec::from_iter(
            links.iter().flat_map(|name| list_entries(&folder, name.to_path_buf(), &stays_linked)),
        );

        // A symlink to a writable file outside the folder becomes a copy of that file.
        for (name, metadata) in &mut entries {
            if metadata.is_symlink()
                && let Ok(target) = folder.join(name.as_path()).canonicalize()
                && !target.starts_with(&folder)
                && target.is_file()
                && is_writable(&target)
            {
                *metadata = target.metadata()?;
            }
        }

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

    fn record_start(&self, linked_folders: Vec<PathBuf>) -> io::Result<()> {
        let entries = list_entries(&self.source_dir, PathBuf::new(), &|_| false);
        let files = entries.iter().map(|(name, it)| (name.display().to_string(), version(it)));
        let start = StartState {
            user_folder: self.user_folder.clone(),
            files: files.collect(),
            linked_folders,
        };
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

        // Each folder with changes, the folder that it stands for, and its place in the output.
        let saved_dir = output_dir.join(OUTPUT_SUBFOLDER);
        let mut roots = vec![
            (namespace::upper_dir(changes_dir), &start.user_folder, saved_dir.clone()),
            (source_dir.to_owned(), &start.user_folder, saved_dir.clone()),
        ];
        for (index, folder) in start.linked_folders.iter().enumerate() {
            // The program may have changed the list, which must not lead out of the output.
            let names = folder.components().filter(|it| matches!(it, Component::Normal(_)));
            let destination = saved_dir.join(LINKED_SUBFOLDER).join(PathBuf::from_iter(names));
            let root = namespace::upper_dir(&linked_changes_dir(changes_dir, index));
            roots.push((root, folder, destination));
        }

        let mut has_saved = false;
        for (root, original, destination) in roots {
            let is_skipped = |name: &Path| {
                name.ends_with("__pycache__")
                    || name.ends_with(".git")
                    || [&root, original].iter().any(|it| is_tool_folder(&it.join(name)))
            };
            for (name, metadata) in list_entries(&root, PathBuf::new(), &is_skipped) {
                let path = root.join(&name);
                let is_changed =
                    start.files.get(&name.display().to_string()) != Some(&version(&metadata));
                if metadata.is_file() && is_changed && !may_be_secret(&root, &path) {
                    copy_file(&path, &destination.join(&name))?;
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

/// Returns the path that a write to `link` would change. For a dangling symlink, that is the file
/// that it would create. Returns `None` if the write would fail.
fn resolve_for_writing(link: &Path) -> Option<PathBuf> {
    if let Ok(target) = link.canonicalize() {
        return Some(target);
    }

    let mut path = link.to_owned();
    for _ in 0..MAX_LINK_CHAIN {
        let parent = path.parent()?.canonicalize().ok()?;
        match fs::read_link(&path) {
            Ok(target) => path = parent.join(target),
            Err(_) => return is_writable(&parent).then_some(parent.join(path.file_name()?)),
        }
    }
    None
}

/// Returns the symlinks below `root`, and the number of entries that it searched. Returns `None` if
/// there are more than `max_entries`. Reads no file's metadata, because a dataset may have millions.
fn find_symlinks(
    root: &Path,
    shared_dirs: &[PathBuf],
    max_entries: usize,
) -> Option<(Vec<PathBuf>, usize)> {
    let mut symlinks = Vec::new();
    let mut entry_count = 0;
    let mut pending_dirs = vec![root.to_path_buf()];
    while let Some(dir) = pending_dirs.pop() {
        let is_unsearched = UNSEARCHED_FOLDERS.iter().any(|name| dir.ends_with(name));
        if is_unsearched || is_tool_folder(&dir) || shared_dirs.contains(&dir) {
            continue;
        }

        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            entry_count += 1;
            if entry_count > max_entries {
                return None;
            }
            let Ok(file_type) = entry.file_type() else { continue };
            if file_type.is_symlink() {
                symlinks.push(entry.path());
            } else if file_type.is_dir() {
                pending_dirs.push(entry.path());
            }
        }
    }
    Some((symlinks, entry_count))
}

fn unprotected_link_error(link: &Path, target: &Path, found: &str) -> io::Error {
    io::Error::other(format!(
        "the rerun could change your files through the symlink `{}`, because `{}` {found}: point \
         the symlink to the subfolder that the program needs, or remove it and use --data",
        link.display(),
        target.display()
    ))
}

/// Fails if this process could change anything in a folder among `targets`, other than a tool's.
fn refuse_writable_folders(targets: &[PathBuf]) -> io::Result<()> {
    for target in targets.iter().filter(|target| target.is_dir() && !is_tool_folder(target)) {
        let entries = list_entries(target, PathBuf::new(), &|_| false);
        if entries.iter().any(|(name, _)| is_writable(&target.join(name))) {
            return Err(io::Error::other(format!(
                "this host allows no overlay mount, so the rerun could change your files through a \
                 symlink to `{}`; expected a read-only folder: make it read-only, or remove the \
                 symlink and use --data",
                target.display()
            )));
        }
    }
    Ok(())
}

fn is_writable(path: &Path) -> bool {
    access(path, AccessFlags::W_OK).is_ok()
}

/// Returns the folder with the overlay of the linked folder number `index`.
fn linked_changes_dir(changes_dir: &Path, index: usize) -> PathBuf {
    changes_dir.join(format!("linked-{index}"))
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
            uses_code_snapshot: true,
            is_folder_named: false,
        })
    }

    #[test]
    fn a_rerun_without_an_overlay_changes_only_its_output() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let folders = linked_folders(root.path())?;
        folders.replace_with_copies(&folders.find_links(), MAX_COPIED_BYTES)?;
        assert_eq!(folders.find_links(), [PathBuf::from(".cohort")]);
        folders.record_start(Vec::new())?;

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

    #[test]
    fn only_the_outermost_targets_outside_the_folder_are_covered() -> io::Result<()> {
        let temp_dir = tempfile::tempdir()?;
        let root = temp_dir.path().canonicalize()?;
        let folders = linked_folders(&root)?;
        fs::create_dir_all(root.join("results/old"))?;
        fs::create_dir(root.join("images"))?;
        fs::write(root.join("images/a.png"), "mine")?;
        fs::write(root.join("notes.txt"), "mine")?;
        fs::create_dir(root.join("nested"))?;
        symlink(root.join("nested"), root.join("results/old/link"))?;
        symlink(root.join("results"), root.join("nested/cycle"))?;
        let targets = ["results", "results/old", "images/a.png", "notes.txt", "mine", "/dev/null"];
        for (index, target) in targets.into_iter().enumerate() {
            symlink(root.join(target), folders.user_folder.join(format!("data/link-{index}")))?;
        }

        let targets = folders.find_link_targets(&folders.find_links(), MAX_LINKED_ENTRIES)?;
        let expected = ["images", "nested", "notes.txt", "results"].map(|name| root.join(name));
        assert_eq!(folders.choose_mount_points(&targets), expected);
        Ok(())
    }

    #[test]
    fn a_symlink_that_cannot_be_protected_is_refused() -> io::Result<()> {
        let temp_dir = tempfile::tempdir()?;
        let root = temp_dir.path().canonicalize()?;
        let folders = linked_folders(&root)?;
        let links = folders.find_links();
        fs::create_dir_all(root.join("results/old"))?;
        symlink(root.join("results"), folders.user_folder.join("data/results"))?;

        let error = folders.find_link_targets(&links, 0).expect_err("too many entries");
        assert!(error.to_string().contains("over 0 entries"), "{error}");

        let targets = folders.find_link_targets(&links, 1)?;
        let error = refuse_writable_folders(&targets).expect_err("writable");
        assert!(error.to_string().contains("make it read-only"), "{error}");

        symlink("../..", folders.user_folder.join("data/parent"))?;
        let error = folders.find_link_targets(&links, 1).expect_err("a parent");
        assert!(error.to_string().contains("data/parent"), "{error}");
        Ok(())
    }

    #[test]
    fn the_folder_of_a_dangling_symlinks_target_is_covered() -> io::Result<()> {
        let temp_dir = tempfile::tempdir()?;
        let root = temp_dir.path().canonicalize()?;
        let folders = linked_folders(&root)?;
        fs::create_dir(root.join("results"))?;
        let data = folders.user_folder.join("data");
        symlink("../../results/new.csv", data.join("dangling"))?;
        symlink("dangling", data.join("chain"))?;
        symlink("cycle", data.join("cycle"))?;
        symlink("new.csv", data.join("inside"))?;
        symlink(root.join("missing/new.csv"), data.join("unwritable"))?;

        let targets = folders.find_link_targets(&folders.find_links(), MAX_LINKED_ENTRIES)?;
        assert_eq!(targets, [root.join("results/new.csv")]);
        assert_eq!(folders.choose_mount_points(&targets), [root.join("results")]);
        Ok(())
    }

    #[test]
    fn a_symlink_that_would_need_a_mount_on_the_temporary_folder_is_refused() -> io::Result<()> {
        let shared_dir = std::env::temp_dir().canonicalize()?;
        for target in [shared_dir.clone(), shared_dir.join("cohort-missing-result.csv")] {
            let root = tempfile::tempdir()?;
            let folders = linked_folders(root.path())?;
            symlink(target, folders.user_folder.join("data/scratch"))?;
            let result = folders.find_link_targets(&folders.find_links(), MAX_LINKED_ENTRIES);
            let error = result.expect_err("unprotected");
            assert!(error.to_string().contains("data/scratch"), "{error}");
        }
        Ok(())
    }

    #[test]
    fn without_an_overlay_an_absolute_path_into_the_folder_is_refused() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let mut folders = linked_folders(root.path())?;
        for (pattern, is_refused) in [
            ("@", true),
            ("--out=@/log.txt", true),
            ("file://@", true),
            ("@-2/log.txt", false),
            ("/backup@", false),
            ("s3://bucket@/log.txt", false),
        ] {
            let words = [pattern.replace('@', &folders.user_folder.display().to_string())];
            folders.is_folder_named = RerunFolders::is_named_in(&folders.user_folder, words.iter());
            assert_eq!(folders.refuse_named_folder().is_err(), is_refused, "{pattern}");
        }
        Ok(())
    }

    #[test]
    fn a_rerun_without_an_overlay_copies_a_linked_file() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let folders = linked_folders(root.path())?;
        let notes = root.path().join("notes.txt");
        fs::write(&notes, "mine")?;
        symlink(&notes, folders.user_folder.join("data/notes.txt"))?;

        folders.replace_with_copies(&folders.find_links(), MAX_COPIED_BYTES)?;
        let copy = folders.source_dir.join("data/notes.txt");
        assert_eq!(fs::read_to_string(&copy)?, "mine");
        fs::write(&copy, "rerun")?;
        assert_eq!(fs::read_to_string(&notes)?, "mine");
        Ok(())
    }
}
