//! How a project gets below its limit again: the worker deletes its caches, and its users delete the rest.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use nix::fcntl::posix_fallocate;
use tracing::warn;

use crate::exec::container::delete_changes;
use crate::paths::descriptor;
use crate::tenant::private::open_folder;

/// What can be made again, as a folder of the project and a name in it. Users keep their own files in `.cache`, too.
const CACHES: [(&str, &str); 5] = [
    ("", "models"),
    ("", "built-in"),
    ("home/.cache", "pip"),
    ("home/.cache", "uv"),
    ("home/.cache", "cohort"),
];
/// The programs that start in a project that is over its limit. None of them can write a file.
const PROGRAMS: [&str; 3] = ["du", "ls", "rm"];
const SPARE_FILES: u64 = 64;
const SPARE_FILE_BYTES_MAX: u64 = 256 << 10;

/// Whether a command runs one of these programs, and nothing that its user has brought.
pub(crate) fn only_cleans(spec: &CommandSpec) -> bool {
    spec.argv.first().is_some_and(|program| PROGRAMS.contains(&program.as_str()))
        && (spec.environment.is_empty() && spec.secrets.is_empty() && spec.channels.is_empty())
        && (spec.python.is_none() && spec.image.is_none() && spec.model.is_none())
        && (spec.checkpoints.is_none() && spec.apart.is_none() && spec.transform.is_none())
        && !(spec.sagemaker || spec.app)
}

/// Deletes one cache after another while `is_needed`.
pub(super) fn delete_caches(project: &Path, mut is_needed: impl FnMut() -> bool) {
    for (above, name) in CACHES {
        // The user can put a link in the place of `.cache`.
        let Ok(opened) = open_folder(&PathBuf::from_iter(&project.join(above))) else { continue };
        let (cache, shown) = (descriptor(&opened).join(name), project.join(above).join(name));
        if cache.symlink_metadata().is_ok_and(|it| it.is_dir()) && is_needed() {
            warn!(folder = %shown.display(), "deleting a cache of a project to free disk space");
            if let Err(error) = delete_changes(&cache) {
                warn!(folder = %shown.display(), %error, "cannot delete a folder");
            }
        }
    }
}

/// Reserves some bytes and inodes in a folder, so that `rm` can start on a disk that a project has filled.
pub(super) fn keep_spare(folder: &Path, disk_bytes: u64) {
    let bytes = SPARE_FILE_BYTES_MAX.min(disk_bytes >> 12).cast_signed();
    if fs::create_dir(folder).is_ok() {
        for number in 0..SPARE_FILES {
            // What fails here is only missed on a full disk.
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
        let at = |path: &str| folder.path().join(path);
        let kept = ["a/home/work", "a/home/.cache/notes", "b/home", "host/uv"];
        for path in kept.into_iter().chain(["a/home/.cache/uv", "a/models"]) {
            fs::create_dir_all(at(path)).expect("a folder");
        }
        std::os::unix::fs::symlink(at("host"), at("b/home/.cache")).expect("a link");
        delete_caches(&at("a"), || true);
        delete_caches(&at("b"), || true);
        assert!(kept.iter().all(|path| at(path).exists()));
        assert!(!at("a/home/.cache/uv").exists() && !at("a/models").exists());
    }
}
