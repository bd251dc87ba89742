//! Keeps the requirements of a command with its model, so that the model can be served after the command's folder is gone.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use tracing::warn;

use super::list::{Line, List, Places};
use super::uv::Uv;
use super::versions::setting;
use super::{REQUIRES, Wanted, is_list};
use crate::exec::HostCache;
use crate::exec::subprocess::run;

/// Takes the place of a project that needs files of its folder.
pub(super) const EXPORTED: &str = "cohort-exported.txt";
const CONSTRAINTS: &str = "cohort-constraints.txt";
/// The folder with the packages of this host.
const LOCAL: &str = "local";

/// Writes the requirements to `to`, a folder in the model: one list without includes, and the local packages as wheels.
/// `/./` in the path of `file` marks the folder in which the command ran.
pub(crate) fn keep_requirements(file: &Path, to: &Path, cache: &HostCache) -> io::Result<()> {
    let bytes = file.as_os_str().as_bytes();
    let marked = bytes.windows(3).position(|part| part == b"/./");
    let beside = file.parent().unwrap_or(Path::new("."));
    let folder = marked.map_or(beside, |end| Path::new(OsStr::from_bytes(&bytes[..end])));
    let places = Places { folder: std::path::absolute(folder)?, mounts: Vec::new() };
    let wanted = Wanted::read(&std::path::absolute(file)?, &places)?;
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir_all(to)?;
    for (path, text) in &wanted.beside {
        fs::write(to.join(path.file_name().unwrap_or_default()), text)?;
    }
    let copy = to.join(file.file_name().unwrap_or_default());
    if is_list(file) {
        return write(&wanted.list, &copy, cache);
    }
    fs::copy(file, copy)?;
    if wanted.has_local_packages() {
        let exported = to.join(EXPORTED);
        let (file, list) = (std::path::absolute(file)?, std::path::absolute(&exported)?);
        let uv = Uv::find(cache, &[]).map_err(io::Error::other);
        match uv.and_then(|uv| export(&uv, &file, &list)) {
            Ok(list) => write(&list, &exported, cache)?,
            // The model itself must not be lost.
            Err(error) => warn!(%error, "cannot keep the local packages with the model"),
        }
    }
    Ok(())
}

/// The packages of a project as a list.
pub(super) fn export(uv: &Uv, file: &Path, to: &Path) -> io::Result<List> {
    let folder = file.parent().unwrap_or(file).to_owned();
    let mut command;
    if file.ends_with("uv.lock") {
        command = uv.command(&["export", "--frozen", "--no-emit-project", "--no-hashes"]);
    } else {
        command = uv.command(&["pip", "compile"]);
        command.arg(file);
    }
    command.args(["--quiet", "--output-file"]).arg(to).current_dir(&folder);
    run(command).map_err(io::Error::other)?;
    List::read(to, &Places { folder, mounts: Vec::new() })
}

/// The paths in the list are relative to the model's folder, in which a replica runs.
fn write(list: &List, file: &Path, cache: &HostCache) -> io::Result<()> {
    let to = file.parent().unwrap_or(file);
    let model = to.parent().unwrap_or(to);
    let mut count = 0;
    let mut text = |line: &Line| match line {
        Line::Text(text) => format!("{text}\n"),
        Line::Local { before, path, after } => {
            count += 1;
            let folder = to.join(LOCAL).join(count.to_string());
            match keep(path, before.starts_with("--find-links"), &folder, cache) {
                Ok(kept) => {
                    let kept = kept.strip_prefix(model).unwrap_or(&kept).display();
                    format!("{}./{kept}{after}\n", before.trim_start_matches("-e "))
                }
                Err(error) => {
                    // The model itself must not be lost. A replica reports the path if it is missing.
                    warn!(path = %path.display(), %error, "cannot keep a package with the model");
                    format!("{}\n", line.text())
                }
            }
        }
    };
    let mut requirements: String = list.requirements.iter().map(&mut text).collect();
    if !list.constraints.is_empty() {
        fs::write(to.join(CONSTRAINTS), list.constraints.iter().map(text).collect::<String>())?;
        requirements += &format!("-c {CONSTRAINTS}\n");
    }
    let named = list.files.first().and_then(|(_, text)| setting(text, REQUIRES));
    let named = named.map(|pythons| format!("# {REQUIRES} = \"{pythons}\"\n"));
    fs::write(file, named.unwrap_or_default() + &requirements)
}

/// Puts a package into `folder`, or the packages of an index. Returns what takes the place of `path`.
fn keep(path: &Path, is_index: bool, folder: &Path, cache: &HostCache) -> io::Result<PathBuf> {
    fs::create_dir_all(folder)?;
    let copy = |path: &Path| {
        let copy = folder.join(path.file_name().unwrap_or_default());
        fs::copy(path, &copy).map(|_| copy)
    };
    let files = |folder: &Path| -> io::Result<Vec<PathBuf>> {
        let paths = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
        Ok(paths.filter(|path| super::list::is_archive(&path.to_string_lossy())).collect())
    };
    if !path.is_dir() {
        return copy(path);
    }
    if is_index {
        files(path)?.iter().try_for_each(|file| copy(file).map(drop))?;
        return Ok(folder.to_owned());
    }
    let uv = Uv::find(cache, &[]).map_err(io::Error::other)?;
    let mut build = uv.command(&["build", "--quiet", "--wheel", "--out-dir"]);
    // With one date, all hosts build the same file.
    build.arg(folder).arg(path).env("SOURCE_DATE_EPOCH", "946684800");
    run(build).map_err(io::Error::other)?;
    files(folder)?.pop().ok_or_else(|| io::Error::other("uv has built no wheel"))
}
