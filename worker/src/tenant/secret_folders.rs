//! Keeps secret files hidden from a task even after the host replaces them.
//!
//! A mount over a file disappears when the host renames another file over it, and Kubernetes moves
//! a Secret's files to a new folder on every change. The secret's whole folder is therefore masked
//! with an empty one, and the harmless entries that exist at task start are restored.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use store::access_scope::{kubernetes_volume, resolve_symlinks};

use crate::exec::namespace::bind_mount;
use crate::paths::fd_path;

/// Folders with more entries than this are not masked.
const MAX_ENTRIES: usize = 64;
/// These folders are never masked, because tasks must see changes to them.
const SYSTEM_FOLDERS: [&str; 9] =
    ["/", "/dev", "/etc", "/home", "/mnt", "/opt", "/run", "/usr", "/var"];

/// Masks the folders that contain `secrets`. The task must still see `visible_paths` as the host
/// does.
pub(super) fn hide(
    secrets: &[PathBuf],
    visible_paths: &[&Path],
    mask_folder: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    // For a symlink, hide both the link and its target.
    let mut secret_paths = BTreeSet::new();
    for secret in secrets {
        let folder = resolve_symlinks(&secret.with_file_name(""));
        secret_paths.extend(secret.file_name().map(|name| folder.join(name)));
        secret_paths.insert(resolve_symlinks(secret));
    }

    let volumes =
        BTreeSet::from_iter(secret_paths.iter().filter_map(|path| kubernetes_volume(path)));
    let folders: BTreeSet<&Path> = secret_paths
        .iter()
        .filter(|path| !path.is_dir() && kubernetes_volume(path).is_none())
        .filter_map(|path| path.parent())
        .filter(|folder| is_settings_folder(folder, visible_paths))
        .collect();

    for volume in &volumes {
        let original_dir = File::open(volume)?;
        mask_folder(volume)?;
        // Restore public certificates, because variables such as `SSL_CERT_FILE` may point into the
        // volume.
        for entry in fs::read_dir(fd_path(&original_dir))?.flatten() {
            let target = volume.join(entry.file_name());
            if let Some(text) =
                read_public_certificate(&entry.path()).filter(|_| !secret_paths.contains(&target))
            {
                fs::write(target, text)?;
            }
        }
    }

    // Mask inner folders first, so that their masks are preserved when the outer folder's entries
    // are restored.
    for folder in folders.into_iter().rev() {
        let original_dir = File::open(folder)?;
        mask_folder(folder)?;
        for entry in fs::read_dir(fd_path(&original_dir))?.flatten() {
            let target = folder.join(entry.file_name());
            if !secret_paths.contains(&target) {
                match restore_entry(&entry.path(), &target) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    result => result?,
                }
            }
        }
    }
    Ok(())
}

/// Returns whether a folder looks like a small configuration folder that can be masked: tasks can
/// list it but need not see later changes. Excludes `/etc`, `/tmp` and the project's folders.
fn is_settings_folder(folder: &Path, visible_paths: &[&Path]) -> bool {
    let mode = |path: &Path| path.metadata().map_or(0, |metadata| metadata.mode());
    let is_system = SYSTEM_FOLDERS.iter().any(|system| folder == Path::new(system));
    // Others may read and enter the folder, but not write to it.
    let is_public = mode(folder) & 0o007 == 0o005;
    let overlaps_visible_path =
        visible_paths.iter().any(|path| path.starts_with(folder) || folder.starts_with(path));

    !is_system
        && !folder.starts_with("/proc")
        && is_public
        && !overlaps_visible_path
        && fs::read_dir(folder).is_ok_and(|mut entries| entries.nth(MAX_ENTRIES).is_none())
}

fn read_public_certificate(path: &Path) -> Option<String> {
    let has_suffix = path.extension().is_some_and(|suffix| suffix == "pem" || suffix == "crt");
    let text = fs::read_to_string(path).ok().filter(|_| has_suffix)?;
    (text.contains("BEGIN CERTIFICATE") && !text.contains("PRIVATE KEY")).then_some(text)
}

fn restore_entry(original: &Path, target: &Path) -> io::Result<()> {
    let metadata = original.symlink_metadata()?;
    if metadata.is_symlink() {
        return symlink(fs::read_link(original)?, target);
    }

    if metadata.is_dir() {
        fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    Ok(bind_mount(original, target)?)
}
