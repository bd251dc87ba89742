//! Stores a command's requirements with its model, so that the model can be served after the
//! command's folder is gone.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::list::{PathContext, RequirementLine, RequirementsList};
use super::requirements::{EnvironmentRequirements, REQUIRES_PYTHON_KEY, is_requirements_txt};
use super::uv::Uv;
use super::versions::find_setting;
use crate::exec::HostCache;
use crate::exec::subprocess::run;
use crate::model_server::MISSING_PACKAGES_FILE;

/// A requirements file that replaces a project with local dependencies.
pub(super) const EXPORTED_FILE: &str = "cohort-exported.txt";
const CONSTRAINTS_FILE: &str = "cohort-constraints.txt";
/// The folder that receives the local packages.
const LOCAL_PACKAGES_DIR: &str = "local";

/// Writes the requirements to `destination`, a folder in the model. Included files are merged into
/// one file, and local packages are stored as wheels.
///
/// If `file` contains `/./`, the part before it is the working directory against which relative
/// paths are resolved.
pub(crate) fn bundle_requirements(
    file: &Path,
    destination: &Path,
    cache: &HostCache,
) -> io::Result<()> {
    let bytes = file.as_os_str().as_bytes();
    let marker_position = bytes.windows(3).position(|part| part == b"/./");
    let parent_dir = file.parent().unwrap_or(Path::new("."));
    let folder =
        marker_position.map_or(parent_dir, |end| Path::new(OsStr::from_bytes(&bytes[..end])));
    let path_context =
        PathContext { working_dir: std::path::absolute(folder)?, mounts: Vec::new() };
    let requirements = EnvironmentRequirements::read(&std::path::absolute(file)?, &path_context)?;

    if destination.exists() {
        fs::remove_dir_all(destination)?;
    }
    fs::create_dir_all(destination)?;
    for (path, text) in &requirements.config_files {
        fs::write(destination.join(path.file_name().unwrap_or_default()), text)?;
    }

    let copy_path = destination.join(file.file_name().unwrap_or_default());
    if is_requirements_txt(file) {
        return write_portable_list(&requirements.list, &copy_path, cache);
    }

    fs::copy(file, copy_path)?;
    if requirements.has_local_packages() {
        let exported_file = destination.join(EXPORTED_FILE);
        let file = std::path::absolute(file)?;
        let list = std::path::absolute(&exported_file)?;
        let uv = Uv::find(cache, &[]).map_err(io::Error::other);
        match uv.and_then(|uv| export_project(&uv, &file, &list)) {
            Ok(list) => write_portable_list(&list, &exported_file, cache)?,
            // The model is still saved, but marked, so that it is not deployed by accident.
            Err(error) => fs::write(destination.join(MISSING_PACKAGES_FILE), format!("{error}\n"))?,
        }
    }
    Ok(())
}

/// Exports a project's dependencies as a requirements list.
pub(super) fn export_project(
    uv: &Uv,
    file: &Path,
    destination: &Path,
) -> io::Result<RequirementsList> {
    let folder = file.parent().unwrap_or(file).to_owned();
    let mut command;
    if file.ends_with("uv.lock") {
        command = uv.command(&["export", "--frozen", "--no-emit-project", "--no-hashes"]);
    } else {
        command = uv.command(&["pip", "compile"]);
        command.arg(file);
    }

    command.args(["--quiet", "--output-file"]).arg(destination).current_dir(&folder);
    run(command).map_err(io::Error::other)?;
    RequirementsList::read(destination, &PathContext { working_dir: folder, mounts: Vec::new() })
}

/// Writes `list` with paths relative to the model's folder, which is a replica's working directory.
fn write_portable_list(list: &RequirementsList, file: &Path, cache: &HostCache) -> io::Result<()> {
    let destination = file.parent().unwrap_or(file);
    let model_dir = destination.parent().unwrap_or(destination);
    let mut local_count = 0;
    let mut failures = Vec::new();
    let mut render_line = |line: &RequirementLine| match line {
        RequirementLine::Text(text) => format!("{text}\n"),
        RequirementLine::Local { prefix, path, suffix } => {
            local_count += 1;
            let folder = destination.join(LOCAL_PACKAGES_DIR).join(local_count.to_string());
            match bundle_package(path, prefix.starts_with("--find-links"), &folder, cache) {
                Ok(bundled_path) => {
                    let bundled_path =
                        bundled_path.strip_prefix(model_dir).unwrap_or(&bundled_path).display();
                    format!("{}./{bundled_path}{suffix}\n", prefix.trim_start_matches("-e "))
                }
                Err(error) => {
                    failures.push(format!("{}: {error}\n", path.display()));
                    format!("{}\n", line.text())
                }
            }
        }
    };

    let mut requirements: String = list.requirements.iter().map(&mut render_line).collect();
    if !list.constraints.is_empty() {
        fs::write(
            destination.join(CONSTRAINTS_FILE),
            list.constraints.iter().map(render_line).collect::<String>(),
        )?;
        requirements += &format!("-c {CONSTRAINTS_FILE}\n");
    }

    // The model is still saved, but marked: a replica would install whatever is at those paths then.
    if !failures.is_empty() {
        fs::write(destination.join(MISSING_PACKAGES_FILE), failures.concat())?;
    }

    let python_range =
        list.files.first().and_then(|(_, text)| find_setting(text, REQUIRES_PYTHON_KEY));
    let header = python_range.map(|pythons| format!("# {REQUIRES_PYTHON_KEY} = \"{pythons}\"\n"));
    fs::write(file, header.unwrap_or_default() + &requirements)
}

/// Copies or builds a package, or copies a local index, into `folder`. Returns the path that
/// replaces `path`.
fn bundle_package(
    path: &Path,
    is_index: bool,
    folder: &Path,
    cache: &HostCache,
) -> io::Result<PathBuf> {
    fs::create_dir_all(folder)?;
    let copy_into_folder = |path: &Path| {
        let copy_path = folder.join(path.file_name().unwrap_or_default());
        fs::copy(path, &copy_path).map(|_| copy_path)
    };
    let list_archives = |folder: &Path| -> io::Result<Vec<PathBuf>> {
        let paths = fs::read_dir(folder)?.flatten().map(|entry| entry.path());
        Ok(paths.filter(|path| super::list::is_archive(&path.to_string_lossy())).collect())
    };

    if !path.is_dir() {
        return copy_into_folder(path);
    }
    if is_index {
        list_archives(path)?.iter().try_for_each(|file| copy_into_folder(file).map(drop))?;
        return Ok(folder.to_owned());
    }

    let uv = Uv::find(cache, &[]).map_err(io::Error::other)?;
    let mut build = uv.command(&["build", "--quiet", "--wheel", "--out-dir"]);
    // A fixed timestamp makes all hosts build identical wheels.
    build.arg(folder).arg(path).env("SOURCE_DATE_EPOCH", "946684800");
    run(build).map_err(io::Error::other)?;
    list_archives(folder)?.pop().ok_or_else(|| io::Error::other("uv did not build a wheel"))
}
