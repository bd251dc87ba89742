//! Unpacks the public part of the Python package `cohort`, for users who have no wheel.
//!
//! The copy is in the user's data folder, so neither the eviction of a cache nor the deletion of a
//! cluster removes it. Its location depends on the program's path, but not on its version: whatever
//! refers to it stays valid after an upgrade.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use sha2::{Digest, Sha256};

use crate::error::{CliError, ErrorContext, Result};
use crate::processes::current_binary;

/// The files and folders of the package that the wheel also has. See pyproject.toml.
const PUBLIC_PARTS: [&str; 4] = ["__init__.py", "py.typed", "client/", "torch/"];
/// The file beside the package from which `cohort.client` reads this program's path.
const PROGRAM_FILE: &str = "cohort-program";
/// Python appends the folder that this file names to its search path, after the installed packages.
const PATH_FILE: &str = "cohort-cluster.pth";

/// Prints the folder in which the user's own packages belong, as its last line. A system's Python
/// keeps them in the home folder.
const SITE_FOLDER_SCRIPT: &str = r#"
import os, site, sys, sysconfig
if sys.version_info < (3, 10):
    sys.exit("found Python %d.%d, expected 3.10 or newer" % sys.version_info[:2])
is_environment = sys.prefix != sys.base_prefix or os.path.isdir(sys.prefix + "/conda-meta")
uses_home = site.ENABLE_USER_SITE and not is_environment
print(site.getusersitepackages() if uses_home else sysconfig.get_path("purelib"))
"#;

/// Returns whether this process is part of a job, whose worker already provides the package.
pub fn is_provided_by_worker() -> bool {
    let search_path = std::env::var_os("PYTHONPATH").unwrap_or_default();
    std::env::split_paths(&search_path).any(|folder| folder.join("cohort_package").exists())
}

/// Unpacks the package into the user's data folder. Returns the folder in which Python finds it.
pub fn unpack_for_user() -> Result<PathBuf> {
    let folder = user_folder()?;
    unpack(&folder)?;
    Ok(folder)
}

/// Updates the user's copy after an upgrade. A failure leaves the older files, which still work.
pub fn refresh_if_unpacked() {
    if let Ok(folder) = user_folder()
        && folder.exists()
    {
        let _ = unpack(&folder);
    }
}

/// Makes the package importable in a Python installation. Returns the file that it has added there.
pub fn install_into(python: &Path) -> Result<PathBuf> {
    let site_folder = find_site_folder(python)?;
    let package_folder = unpack_for_user()?;

    let path_file = site_folder.join(PATH_FILE);
    let line = [package_folder.as_os_str().as_bytes(), b"\n"].concat();
    write_if_changed(&path_file, &line)
        .or_usage(format!("cannot write `{}`", path_file.display()))?;
    Ok(path_file)
}

/// Makes `folder` hold exactly this program's version of the package.
pub fn unpack(folder: &Path) -> Result<()> {
    let program = current_binary()?;
    let package_dir = folder.join("cohort");
    let is_public = |path: &str| PUBLIC_PARTS.iter().any(|part| path.starts_with(part));

    let write_files = || {
        let mut current_files = BTreeSet::new();
        for (name, text) in python::files_under("").filter(|(name, _)| is_public(name)) {
            let path = package_dir.join(name);
            write_if_changed(&path, text.as_bytes())?;
            current_files.insert(path);
        }

        write_if_changed(&folder.join(PROGRAM_FILE), program.as_os_str().as_bytes())?;
        remove_other_modules(&package_dir, &current_files)
    };
    write_files().or_usage(format!("cannot unpack the Python package to `{}`", folder.display()))
}

/// Returns the folder for this program's copy. Two installations of Cohort have separate copies.
fn user_folder() -> Result<PathBuf> {
    let absolute_path_in =
        |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let data_home = absolute_path_in("XDG_DATA_HOME")
        .or_else(|| Some(absolute_path_in("HOME")?.join(".local/share")))
        .ok_or_else(|| {
            CliError::usage("there is no folder for the Python package")
                .with_hint("set HOME or XDG_DATA_HOME to an absolute path")
        })?;

    let digest = Sha256::digest(current_binary()?.as_os_str().as_bytes());
    Ok(data_home.join("cohort/python").join(api::hex(&digest[..8])))
}

fn find_site_folder(python: &Path) -> Result<PathBuf> {
    let hint = "expected a Python interpreter, such as `python3` or `.venv/bin/python`";
    let failure = |problem: &str| {
        CliError::usage(format!("cannot use `{}`: {problem}", python.display())).with_hint(hint)
    };

    let mut command = Command::new(python);
    command.args(["-c", SITE_FOLDER_SCRIPT]).stdin(Stdio::null());
    let output = command.output().map_err(|error| match python.is_dir() {
        true => failure("it is a folder"),
        false => failure(&error.to_string()),
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failure(stderr.lines().last().unwrap_or("it has failed")));
    }

    let last_line = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    let folder = Path::new(OsStr::from_bytes(last_line.unwrap_or_default()));
    match folder.is_absolute() {
        true => Ok(folder.to_owned()),
        false => Err(failure("it does not name a folder for packages")),
    }
}

/// Replaces a file atomically, because a Python or another `cluster` may be using it. An unchanged
/// file keeps its modification time, and so its bytecode.
fn write_if_changed(path: &Path, contents: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old_contents| old_contents == contents) {
        return Ok(());
    }

    fs::create_dir_all(path.with_file_name(""))?;
    let temporary_path = path.with_added_extension(store::nonce());
    let result =
        fs::write(&temporary_path, contents).and_then(|()| fs::rename(&temporary_path, path));
    if result.is_err() {
        let _ = fs::remove_file(&temporary_path);
    }
    result
}

/// Removes the modules that only another version of the package has.
fn remove_other_modules(folder: &Path, current_files: &BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_other_modules(&path, current_files)?;
        } else if path.extension() == Some(OsStr::new("py")) && !current_files.contains(&path) {
            // Another process may have been faster.
            let _ = fs::remove_file(&path);
        }
    }
    Ok(())
}
