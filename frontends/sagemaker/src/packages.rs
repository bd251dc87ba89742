//! Writes the files from which a worker builds the Python environment that replaces an AWS image.
//! The worker's `exec/python/aws.rs` documents the files.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use api::spec::command::PythonSpec;

use crate::images::{self, ImageEnvironment};

/// The folder that holds the generated files.
const ENVIRONMENT_FOLDER: &str = ".cluster";
/// The generated list of the image's packages.
pub(crate) const REQUIREMENTS_PATH: &str = ".cluster/requirements.txt";
/// The file that makes the user's folder a package.
pub(crate) const SETUP_FILE: &str = "setup.py";
const REQUIREMENTS_FILE: &str = "requirements.txt";

/// Writes the environment files for `image` under `output_dir`. `user_dir` is the subfolder with
/// the user's `requirements.txt` and `setup.py`. These two files are not read here, because they
/// may be symlinks.
pub(crate) fn write_environment(
    user_dir: &Path,
    image: &ImageEnvironment,
    output_dir: &Path,
) -> io::Result<()> {
    let write = reset_environment_folder(output_dir)?;
    write(REQUIREMENTS_FILE, &image.packages.join("\n"))?;

    let relative_user_dir =
        user_dir.strip_prefix(output_dir).map_err(io::Error::other)?.to_string_lossy();
    let user_lines =
        [&*relative_user_dir].into_iter().chain(dependency_files(user_dir, image.installs_source));
    write("user", &user_lines.collect::<Vec<_>>().join("\n"))?;
    if let Some(python) = &image.python {
        write(".python-version", python)?;
    }

    if !image.toolkits.is_empty() {
        write("toolkits.txt", &image.toolkits.join("\n"))?;
        // Add replacements for the AWS libraries that cannot be installed.
        for (path, text) in
            python::files_under("libraries/").filter(|(path, _)| *path != "__init__.py")
        {
            write(&format!("site/{path}"), text)?;
        }
    }

    let mut startup_script = python::script("sdk.py").to_owned();
    // `image.note` is set when a newer framework version replaces the image's. Scripts may then
    // need the shim for old NumPy versions.
    if image.note.is_some() {
        write("site/cohort_numpy.py", python::script("old_numpy.py"))?;
        startup_script.push_str("import cohort_numpy\n");
    }
    if image.needs_legacy_shims {
        write("site/cohort_old.py", python::script("old_versions.py"))?;
        startup_script.push_str("import cohort_old\n");
    }
    write("site/cohort_sdk.py", &startup_script)?;

    write("site/sagemaker.yaml", &python::sdk_settings(None))?;
    write("bin/conda", python::script("conda.py"))?;
    fs::set_permissions(
        output_dir.join(ENVIRONMENT_FOLDER).join("bin/conda"),
        Permissions::from_mode(0o755),
    )?;
    Ok(())
}

/// Writes the environment files for an image such as `pytorch-training:2.6.0`, with no user code.
/// Returns the path of the requirements file.
///
/// # Errors
/// Fails if the image has no replacement environment or the folder cannot be written.
pub fn write_image_environment(name: &str, output_dir: &Path) -> io::Result<PathBuf> {
    let unknown_image_message =
        "expected an AWS image that Cohort replaces with packages, such as pytorch-training:2.6.0";
    write_environment(
        output_dir,
        &images::find_environment(name).ok_or_else(|| io::Error::other(unknown_image_message))?,
        output_dir,
    )?;
    Ok(output_dir.join(REQUIREMENTS_PATH))
}

/// Writes the requirements that pip installs from the user's folder inside a custom image. Returns
/// `None` if there are none.
pub(crate) fn python_spec_for_custom_image(
    folder: &Path,
    installs_source: bool,
) -> io::Result<Option<PythonSpec>> {
    let requirement_line =
        |name: &str| if name == SETUP_FILE { ".".into() } else { format!("-r ../{name}") };
    let lines: Vec<String> =
        dependency_files(folder, installs_source).map(requirement_line).collect();
    if lines.is_empty() {
        return Ok(None);
    }

    reset_environment_folder(folder)?(REQUIREMENTS_FILE, &lines.join("\n"))?;
    Ok(Some(PythonSpec { requirements: REQUIREMENTS_PATH.into(), force_reinstall: false }))
}

/// Lists the files in `folder` that declare dependencies. As on SageMaker, a `pyproject.toml` alone
/// is ignored.
fn dependency_files(folder: &Path, installs_source: bool) -> impl Iterator<Item = &str> {
    let names = [REQUIREMENTS_FILE].into_iter().chain(installs_source.then_some(SETUP_FILE));
    names.filter(move |name| folder.join(name).symlink_metadata().is_ok())
}

/// Removes anything that the user has put at [`ENVIRONMENT_FOLDER`]. Returns a function that writes
/// a file there.
fn reset_environment_folder(
    output_dir: &Path,
) -> io::Result<impl Fn(&str, &str) -> io::Result<()>> {
    let folder = output_dir.join(ENVIRONMENT_FOLDER);
    match folder.symlink_metadata() {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(&folder)?,
        Ok(_) => fs::remove_file(&folder)?,
        Err(_) => {}
    }

    Ok(move |name: &str, text: &str| {
        let path = folder.join(name);
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(&path, text)?;
        // A fixed timestamp makes the folder reproducible.
        File::open(path)?.set_modified(UNIX_EPOCH)
    })
}
