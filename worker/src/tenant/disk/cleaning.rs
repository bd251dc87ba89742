//! Brings a project back under its disk limit: the worker deletes its caches, and its users delete
//! the rest.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use nix::fcntl::posix_fallocate;
use tracing::warn;

use crate::exec::container::force_remove_dir;
use crate::paths::fd_path;
use crate::tenant::private::open_folder;

/// The caches that can be rebuilt, as (parent folder, name). `.cache` itself stays, because users
/// store their own files there.
const CACHES: [(&str, &str); 5] = [
    ("", "models"),
    ("", "built-in"),
    ("home/.cache", "pip"),
    ("home/.cache", "uv"),
    ("home/.cache", "cohort"),
];
/// The only programs allowed in a project that is over its limit. None of them can write a file.
const CLEANUP_PROGRAMS: [&str; 3] = ["du", "ls", "rm"];
const RESERVE_FILE_COUNT: u64 = 64;
const MAX_RESERVE_FILE_BYTES: u64 = 256 << 10;

/// Returns whether a command runs one of `CLEANUP_PROGRAMS`, with no user-supplied code or data.
pub(crate) fn is_cleanup_command(spec: &CommandSpec) -> bool {
    spec.argv.first().is_some_and(|program| CLEANUP_PROGRAMS.contains(&program.as_str()))
        && (spec.environment.is_empty() && spec.secrets.is_empty() && spec.channels.is_empty())
        && (spec.python.is_none() && spec.image.is_none() && spec.model.is_none())
        && (spec.checkpoints.is_none()
            && spec.folder_isolation.is_none()
            && spec.transform.is_none())
        && !(spec.sagemaker || spec.app)
}

/// Deletes caches one at a time while `needs_space` returns true.
pub(super) fn delete_caches(project: &Path, mut needs_space: impl FnMut() -> bool) {
    for (parent, name) in CACHES {
        // Go through a descriptor, because the user can replace `.cache` with a symlink.
        let Ok(parent_dir) = open_folder(&PathBuf::from_iter(&project.join(parent))) else {
            continue;
        };
        let cache = fd_path(&parent_dir).join(name);
        let display_path = project.join(parent).join(name);
        if cache.symlink_metadata().is_ok_and(|it| it.is_dir()) && needs_space() {
            warn!(folder = %display_path.display(), "deleting a project cache to free disk space");
            if let Err(error) = force_remove_dir(&cache) {
                warn!(folder = %display_path.display(), %error, "cannot delete a folder");
            }
        }
    }
}

/// Reserves some bytes and inodes in a folder, so that `rm` can start on a disk that a project has filled.
pub(super) fn create_reserve_files(folder: &Path, disk_bytes: u64) {
    // Each file takes at most 1/4096 of the disk.
    let bytes = MAX_RESERVE_FILE_BYTES.min(disk_bytes >> 12).cast_signed();
    if fs::create_dir(folder).is_ok() {
        for number in 0..RESERVE_FILE_COUNT {
            // Ignore failures: the reserve matters only on a full disk.
            let file = File::create(folder.join(number.to_string()));
            let _ = file.map(|file| posix_fallocate(&file, 0, bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_caches_are_deleted_and_no_link_is_followed() {
        let folder = tempfile::tempdir().expect("a folder");
        let path_of = |path: &str| folder.path().join(path);
        let retained_paths = ["a/home/work", "a/home/.cache/notes", "b/home", "host/uv"];
        for path in retained_paths.into_iter().chain(["a/home/.cache/uv", "a/models"]) {
            fs::create_dir_all(path_of(path)).expect("a folder");
        }
        std::os::unix::fs::symlink(path_of("host"), path_of("b/home/.cache")).expect("a link");

        delete_caches(&path_of("a"), || true);
        delete_caches(&path_of("b"), || true);

        assert!(retained_paths.iter().all(|path| path_of(path).exists()));
        assert!(!path_of("a/home/.cache/uv").exists() && !path_of("a/models").exists());
    }
}
