//! Decides whether a command's program is a binary that the user has built, and keeps a copy of it.
//! `worker/src/binary/copy.rs` says how workers use the copy.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use api::spec::command::{BINARY_COPY_VARIABLE, CommandSpec};
use worker::{binary_build_id, is_binary, is_burn_program};

/// The folder for the copies, inside a local cluster's folder.
const COPIES_DIR: &str = "binaries";
/// A local copy is deleted this long after its last submission.
const COPY_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Returns the binary to send to a remote cluster. Other programs belong to the hosts or the image.
pub(super) fn binary_to_upload(spec: &CommandSpec) -> Option<PathBuf> {
    let program = spec.argv.first().filter(|program| program.contains('/'))?;
    let path = spec.folder.as_ref()?.join(program);

    let is_own_build =
        Path::new(program).is_relative() || (spec.image.is_none() && is_cargo_output(&path));
    // A link, such as `.venv/bin/python`, points to an installed program.
    (is_own_build && !path.is_symlink() && is_binary(&path)).then_some(path)
}

fn is_cargo_output(binary: &Path) -> bool {
    // Every host has its own `cluster`.
    if binary.canonicalize().ok() == std::env::current_exe().ok() {
        return false;
    }

    let profile_dir = binary.ancestors().skip(1).find(|folder| !folder.ends_with("examples"));
    profile_dir.is_some_and(|folder| {
        folder.join(".cargo-lock").exists()
            || folder.ends_with("target/release")
            || folder.ends_with("target/debug")
    })
}

/// For a command that runs in the user's folder, copies a `cohort-burn` program that Cargo may
/// replace. Any other program restarts with its current build.
pub(super) fn keep_local_copy(spec: &mut CommandSpec, cluster_dir: &Path) {
    let binary = binary_to_upload(spec).filter(|it| spec.image.is_none() && is_cargo_output(it));
    let Some(binary) = binary.filter(|path| is_burn_program(path)) else { return };

    let copies_dir = cluster_dir.join(COPIES_DIR);
    match copy_binary(&binary, &copies_dir) {
        Ok(copy) => {
            spec.shell.insert(BINARY_COPY_VARIABLE.to_owned(), copy.display().to_string());
        }
        Err(error) => eprintln!(
            "warning: cannot copy `{}` to `{}` ({error}); do not rebuild it during the run",
            binary.display(),
            copies_dir.display()
        ),
    }
    delete_old_copies(&copies_dir);
}

fn copy_binary(binary: &Path, copies_dir: &Path) -> io::Result<PathBuf> {
    fs::create_dir_all(copies_dir)?;
    let mut original = File::open(binary)?;
    let metadata = original.metadata()?;

    let mut staged = tempfile::NamedTempFile::new_in(copies_dir)?;
    io::copy(&mut original, staged.as_file_mut())?;
    staged.as_file().set_permissions(metadata.permissions())?;
    staged.as_file().set_modified(metadata.modified()?)?;
    // A file cannot be executed while it is open for writing.
    let staged = staged.into_temp_path();

    let build_id = binary_build_id(&staged).ok_or(io::ErrorKind::NotFound)?;
    let build_dir = copies_dir.canonicalize()?.join(build_id);
    fs::create_dir_all(&build_dir)?;
    let copy = build_dir.join(binary.file_name().unwrap_or_default());
    staged.persist(&copy)?;
    Ok(copy)
}

fn delete_old_copies(copies_dir: &Path) {
    for build_dir in copies_dir.read_dir().into_iter().flatten().flatten() {
        let submitted_at = build_dir.metadata().and_then(|metadata| metadata.modified());
        if submitted_at.is_ok_and(|time| time + COPY_LIFETIME < SystemTime::now()) {
            // The next submission tries again.
            let _ = fs::remove_dir_all(build_dir.path());
        }
    }
}
