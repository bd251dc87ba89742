//! The files from which a worker makes the Python environment that takes the place of one of AWS's images.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::images::Environment;

/// The packages of an image, and those that the user adds.
pub(crate) const REQUIREMENTS: &str = ".cluster/requirements.txt";
/// Largest `requirements.txt`.
const REQUIREMENTS_BYTES_MAX: u64 = 1 << 20;

/// Writes what takes the place of an image to a folder: its packages and those of the user's `requirements.txt`, as
/// [`REQUIREMENTS`], and its version of Python. `own`: the folder with the user's file.
pub(crate) fn write_environment(own: &Path, image: &Environment, to: &Path) -> io::Result<()> {
    // The folder comes from the user, who may have put links there.
    let path = own.join("requirements.txt");
    let mut text = String::new();
    if path.symlink_metadata().is_ok_and(|found| found.is_file()) {
        File::open(path)?.take(REQUIREMENTS_BYTES_MAX).read_to_string(&mut text)?;
    }
    let name = |line: &str| {
        let end = line.find(|c: char| !(c.is_ascii_alphanumeric() || "-_.".contains(c)));
        line[..end.unwrap_or(line.len())].to_lowercase().replace('_', "-")
    };
    // The user can ask for another version of a package of the image.
    let named: Vec<String> = text.lines().map(|line| name(line.trim())).collect();
    let packages = image.packages.iter().filter(|package| !named.contains(&name(package)));
    let all: Vec<&str> = packages.map(String::as_str).chain([text.as_str()]).collect();
    let requirements = to.join(REQUIREMENTS);
    let folder = requirements.parent().unwrap_or(to);
    match folder.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(folder)?,
        Ok(_) => fs::remove_file(folder)?,
        Err(_) => {}
    }
    let conda = folder.join("bin/conda");
    fs::create_dir_all(conda.with_file_name(""))?;
    let write = |path: PathBuf, text: &str| {
        fs::write(&path, text)?;
        // The same files make the same folder.
        File::open(path)?.set_modified(UNIX_EPOCH)
    };
    if let Some(python) = &image.python {
        write(folder.join(".python-version"), python)?;
    }
    if let Some(imports) = &image.imports {
        write(folder.join("imports.py"), &format!("import {imports}"))?;
    }
    let train = image.algorithm.map(|algorithm| ("train", algorithm.script()));
    for (name, text) in [("conda", include_str!("conda.py"))].into_iter().chain(train) {
        let path = conda.with_file_name(name);
        write(path.clone(), text)?;
        fs::set_permissions(path, Permissions::from_mode(0o755))?;
    }
    write(requirements, &all.join("\n"))
}
