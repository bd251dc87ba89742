//! Handles paths such as `../results` for a run that works in a copy of the user's folder.
//!
//! The copy has its own parent folders, which hold links to the entries of the real ones. Writes
//! through these links reach the real files at once. An entry that the run creates next to the
//! links exists only in the copy, so it is moved to the real parent folder when the run ends.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::tree::{MAX_FOLDER_ENTRIES, create_dir_like};
use super::{WorkingFolder, copy_path, touch_without_following};
use crate::exec::container::force_remove_dir;
use crate::file_copy::move_file;
use crate::paths::summarize_paths;
use crate::tasks::run_folder::notes::LogNotes;

/// A parent folder of the user's folder, and its counterpart in a run's copy.
struct ParentFolder {
    real: PathBuf,
    mirror: PathBuf,
    /// The entry of `mirror` that leads to the copy.
    mirror_child: PathBuf,
}

fn parent_folders(run_dir: &Path, user_folder: &Path) -> Vec<ParentFolder> {
    let to_parent = |child: &Path| {
        let real = child.parent()?;
        Some(ParentFolder {
            real: real.to_owned(),
            mirror: copy_path(run_dir, real),
            mirror_child: copy_path(run_dir, child),
        })
    };
    user_folder.ancestors().filter_map(to_parent).collect()
}

/// The entries that a run has created in the parent folders of its copy.
pub(super) struct OutsideEntries {
    /// Holds the entries under their absolute paths, until they are in place.
    staging_dir: PathBuf,
    /// Receives the versions that the entries replace.
    backup_dir: PathBuf,
    /// The folder that stood for `/` in the run's copy.
    mirror_root: PathBuf,
    /// The real paths of the entries.
    paths: Vec<PathBuf>,
}

impl WorkingFolder {
    /// Fills the parent folders of the run's copy with links to the real entries.
    pub(super) fn link_parent_folders(&self) {
        for parent in parent_folders(&self.run_dir, &self.user_folder) {
            let entries = fs::read_dir(&parent.real).into_iter().flatten().flatten();
            for entry in entries.take(MAX_FOLDER_ENTRIES) {
                // This fails for the folder that leads to the copy, which already exists.
                let _ = symlink(entry.path(), parent.mirror.join(entry.file_name()));
            }
        }
    }

    /// Takes a finished run's entries out of the parent folders of its copy. After that, deleting
    /// `run_dir` cannot lose them.
    pub(super) fn take_outside_entries(&self, run_dir: &Path) -> io::Result<OutsideEntries> {
        let run_name = run_dir.file_name().unwrap_or_default().to_string_lossy();
        let kept_dir = self.ledger_dir.join("kept").join(format!("{run_name}.outside"));
        let mut entries = OutsideEntries {
            staging_dir: kept_dir.join("new"),
            backup_dir: kept_dir.join("replaced"),
            mirror_root: copy_path(run_dir, Path::new("/")),
            paths: Vec::new(),
        };

        for parent in parent_folders(run_dir, &self.user_folder) {
            let staged_parent = under(&entries.staging_dir, &parent.real);
            for entry in list_if_present(&parent.mirror)? {
                let name = entry.file_name();
                let is_own_link = fs::read_link(entry.path())
                    .is_ok_and(|target| target == parent.real.join(&name));
                if !is_own_link && entry.path() != parent.mirror_child {
                    fs::create_dir_all(&staged_parent)?;
                    fs::rename(entry.path(), staged_parent.join(name))?;
                }
            }

            // The list includes entries that an interrupted merge has staged.
            let staged_child = parent.mirror_child.file_name();
            for entry in list_if_present(&staged_parent)? {
                if Some(&*entry.file_name()) != staged_child {
                    entries.paths.push(parent.real.join(entry.file_name()));
                }
            }
        }

        // The retention counts from now.
        let _ = touch_without_following(&kept_dir);
        Ok(entries)
    }
}

impl OutsideEntries {
    /// Moves the entries to their real paths. A failure in one does not block the others.
    pub(super) fn install(&self, notes: &LogNotes) -> io::Result<()> {
        let mut replaced = Vec::new();
        let mut result = Ok(());
        for path in &self.paths {
            result = result.and(self.install_entry(path, &mut replaced).map_err(|error| {
                io::Error::other(format!(
                    "cannot write `{}`: {error}; copy it from `{}`",
                    path.display(),
                    under(&self.staging_dir, path).display()
                ))
            }));
        }

        if let Some(names) = summarize_paths(&replaced) {
            notes.add(format!(
                "warning: this run has replaced {names}, outside its folder; the earlier versions \
                 are kept for a week in `{}`",
                self.backup_dir.display()
            ));
        }
        if result.is_ok() {
            let _ = force_remove_dir(&self.staging_dir);
        }
        result
    }

    fn install_entry(&self, path: &Path, replaced: &mut Vec<PathBuf>) -> io::Result<()> {
        let staged = under(&self.staging_dir, path);
        let metadata = staged.symlink_metadata()?;

        if metadata.is_dir() {
            if !path.is_dir() {
                create_dir_like(path, &metadata)?;
            }
            let mut result = Ok(());
            for entry in list_if_present(&staged)? {
                result = result.and(self.install_entry(&path.join(entry.file_name()), replaced));
            }
            return result;
        }

        // Sockets and pipes no longer have a listener.
        if !metadata.is_file() && !metadata.is_symlink() {
            return Ok(());
        }

        // A link into the copy would dangle once the run's directory is deleted.
        if let Ok(target) = fs::read_link(&staged)
            && let Ok(relative_target) = target.strip_prefix(&self.mirror_root)
        {
            fs::remove_file(&staged)?;
            symlink(Path::new("/").join(relative_target), &staged)?;
        }

        match path.symlink_metadata() {
            Ok(existing) if existing.is_dir() => return Err(io::ErrorKind::IsADirectory.into()),
            Ok(_) => {
                let backup = under(&self.backup_dir, path);
                fs::create_dir_all(backup.parent().unwrap_or(&backup))?;
                move_file(path, &backup)?;
                replaced.push(path.to_owned());
            }
            Err(_) => {}
        }
        move_file(&staged, path)
    }
}

/// Returns the place of an absolute path in a folder that mirrors the file system.
fn under(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn list_if_present(folder: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match store::nfs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}
