//! Lists the installed Python packages from the names of their metadata folders, because starting
//! Python would delay every command.
//!
//! Source: "Recording installed projects" and "Direct URL Data Structure" in the specifications of Python packaging.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use api::provenance::PackageVersions;
use serde_json::Value;

use super::versions::PythonVersion;

/// The interpreter's own name in a package list.
const PYTHON: &str = "python";
/// Tools that choose the environment themselves, so their packages are unknown.
const LAUNCHERS: [&str; 7] = ["uv", "uvx", "poetry", "pixi", "conda", "mamba", "micromamba"];

/// Returns the packages that `program` would use. If `program` is not a Python interpreter, uses
/// the Python of the virtual or conda environment that contains it, or else the Python on `PATH`.
/// `get_variable` reads the program's environment variables.
pub(in crate::exec) fn packages_for_program(
    program: &str,
    get_variable: impl Fn(&str) -> Option<std::ffi::OsString>,
) -> PackageVersions {
    let path_list =
        |name| Vec::from_iter(get_variable(name).iter().flat_map(std::env::split_paths));
    let find_executable = |name: &str| match name.contains('/') {
        true => Some(PathBuf::from(name)),
        false => path_list("PATH").iter().map(|folder| folder.join(name)).find(|it| it.is_file()),
    };

    let name = file_name(Path::new(program));
    let executable = find_executable(program);
    let is_in_environment = |path: &PathBuf| {
        ["pyvenv.cfg", "conda-meta"].iter().any(|it| install_prefix(path).join(it).exists())
    };
    let python = match name.starts_with(PYTHON) {
        true => executable,
        false if LAUNCHERS.contains(&name) => None,
        false => {
            let sibling_python = executable
                .filter(is_in_environment)
                .map(|executable| executable.with_file_name(PYTHON));
            sibling_python
                .or_else(|| find_executable("python3"))
                .or_else(|| find_executable(PYTHON))
        }
    };

    let python = python.and_then(|python| resolve_shim(python, &get_variable));
    let home = get_variable("HOME").map(PathBuf::from);
    python
        .map(|it| read_packages(&it, path_list("PYTHONPATH"), home.as_deref()))
        .unwrap_or_default()
}

/// Returns the packages of a virtual environment.
pub(super) fn environment_packages(folder: &Path) -> PackageVersions {
    read_packages(&folder.join("bin").join(PYTHON), Vec::new(), None)
}

/// Returns the Python version of a virtual environment.
pub(super) fn python_version(folder: &Path) -> Option<PythonVersion> {
    let venv_config = fs::read_to_string(folder.join("pyvenv.cfg")).ok()?;
    venv_config.lines().find_map(|line| PythonVersion::parse(line.strip_prefix("version_info = ")?))
}

/// Returns the `name==version` pins needed to bring `installed` to the versions in `required`.
/// Skips packages from a file or from git, which cannot be pinned. Their versions end in a `#`
/// comment.
pub(super) fn missing_pins(required: &PackageVersions, installed: &PackageVersions) -> Vec<String> {
    let is_missing = |(name, version): &(&String, &String)| {
        *name != PYTHON && !version.contains('#') && installed.get(*name) != Some(version)
    };
    required.iter().filter(is_missing).map(|(name, version)| format!("{name}=={version}")).collect()
}

/// Resolves a pyenv, asdf or mise shim to the real interpreter.
fn resolve_shim(
    python: PathBuf,
    get_variable: impl Fn(&str) -> Option<std::ffi::OsString>,
) -> Option<PathBuf> {
    if !python.parent().is_some_and(|folder| folder.ends_with("shims")) {
        return Some(python);
    }

    // Running a pyenv shim takes 0.1 s, so first repeat pyenv's version lookup without running it.
    let pyenv_root = install_prefix(&python);
    let working_dir = std::env::current_dir().unwrap_or_default();
    let version_files = working_dir
        .ancestors()
        .map(|it| it.join(".python-version"))
        .chain([pyenv_root.join("version")]);
    let version = get_variable("PYENV_VERSION").and_then(|version| version.into_string().ok());
    let version = version.or_else(|| version_files.flat_map(fs::read_to_string).next());
    let interpreter = version
        .map(|it| pyenv_root.join("versions").join(it.trim()).join("bin").join(file_name(&python)));
    if let Some(interpreter) = interpreter.filter(|interpreter| interpreter.is_file()) {
        return Some(interpreter);
    }

    let mut command = Command::new(python);
    command.args(["-c", "import sys; print(sys.executable)"]).stdin(Stdio::null());
    let output = command.envs(get_variable("PATH").map(|path| ("PATH", path))).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.lines().last()?.into())
}

/// Returns the packages visible to an interpreter. `folders` are searched first.
fn read_packages(python: &Path, mut folders: Vec<PathBuf>, home: Option<&Path>) -> PackageVersions {
    let Ok(real_path) = python.canonicalize() else { return PackageVersions::new() };
    let env_prefix = install_prefix(python);
    let base_prefix = install_prefix(&real_path);
    let venv_config = fs::read_to_string(env_prefix.join("pyvenv.cfg")).ok();

    // Find a name such as `python3.12`. An environment may hold a copy of the interpreter under a
    // shorter name.
    let is_versioned = |name: &String| name.starts_with("python3.");
    let versioned_name = Some(file_name(&real_path).to_owned()).filter(is_versioned);
    let versioned_name =
        versioned_name.or_else(|| sorted_names(&env_prefix.join("lib")).find(is_versioned));
    let Some(versioned_name) = versioned_name else { return PackageVersions::new() };

    let site_dirs = |prefix: &Path| {
        let libraries = ["lib", "lib64"].map(|name| prefix.join(name).join(&versioned_name));
        libraries.map(|it| [it.join("site-packages"), it.join("dist-packages")]).concat()
    };
    folders.extend(venv_config.iter().flat_map(|_| site_dirs(env_prefix)));
    if venv_config.is_none_or(|text| text.contains("include-system-site-packages = true")) {
        folders.extend(home.iter().flat_map(|home| site_dirs(&home.join(".local"))));
        folders.extend(site_dirs(&base_prefix.join("local")));
        folders.push(base_prefix.join("lib/python3/dist-packages"));
        folders.extend(site_dirs(base_prefix));
    }

    let mut packages =
        PackageVersions::from([(PYTHON.to_owned(), versioned_name[PYTHON.len()..].to_owned())]);
    for folder in folders {
        for (name, version) in
            sorted_names(&folder).filter_map(|name| parse_metadata_entry(&folder, &name))
        {
            packages.entry(name).or_insert(version);
        }
    }
    packages
}

/// Parses the name and version from `name-1.0.dist-info` or `name-1.0-py3.12.egg-info`.
fn parse_metadata_entry(folder: &Path, entry: &str) -> Option<(String, String)> {
    let stem = entry.strip_suffix(".dist-info").or(entry.strip_suffix(".egg-info"))?;
    let is_version = |index: &usize| stem[index + 1..].starts_with(|c: char| c.is_ascii_digit());
    let dash = stem.match_indices('-').map(|(index, _)| index).find(is_version)?;
    let name = &stem[..dash];
    let version = stem[dash + 1..].split('-').next()?;

    let is_allowed_char = |c: char| c.is_ascii_alphanumeric() || "._-+!".contains(c);
    if !stem.chars().all(is_allowed_char) || !name.starts_with(|c: char| c.is_ascii_alphanumeric())
    {
        return None;
    }

    // The URL is omitted because it may contain credentials.
    let origin_comment = fs::read(folder.join(entry).join("direct_url.json")).ok().map(|json| {
        let origin: Value = serde_json::from_slice(&json).unwrap_or_default();
        let commit =
            origin["vcs_info"]["commit_id"].as_str().filter(|it| it.chars().all(is_allowed_char));
        commit.map_or(" # from a file or folder".into(), |commit| format!(" # commit {commit:.40}"))
    });

    let name = name.to_lowercase().replace(['_', '.'], "-");
    Some((name, format!("{version}{}", origin_comment.unwrap_or_default())))
}

/// Returns a folder's entry names, sorted so that the order is the same on every host.
fn sorted_names(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.flat_map(|it| it.file_name().into_string()).collect();
    names.sort();
    names.into_iter()
}

/// Returns the folder that contains `bin/PROGRAM`.
fn install_prefix(program: &Path) -> &Path {
    program.ancestors().nth(2).unwrap_or(program)
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_environment_packages() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let root = temp_dir.path().join("my env");
        let write = |name: &str, text: &str| {
            fs::create_dir_all(root.join(name).parent().expect("one")).expect("created");
            fs::write(root.join(name), text).expect("written");
        };
        for name in ["pyvenv.cfg", "bin/python", "bin/python3", "bin/torchrun"] {
            write(name, "");
        }

        let git_origin = r#"{"url": "https://me:secret@host/a", "vcs_info": {"commit_id": "abc"}}"#;
        for (name, text) in [
            ("torch-2.5.0+cpu.dist-info/RECORD", ""),
            ("Typing_Extensions-4.1.dist-info/RECORD", ""),
            ("old-one-1.0-py3.12.egg-info", ""),
            ("mine-0.1.dist-info/direct_url.json", git_origin),
            ("--index-url-1.dist-info/RECORD", ""),
            ("torch/__init__.py", ""),
        ] {
            write(&format!("lib/python3.12/site-packages/{name}"), text);
        }

        let installed = environment_packages(&root);
        let expected = serde_json::json!({
            "mine": "0.1 # commit abc", "old-one": "1.0", "python": "3.12", "torch": "2.5.0+cpu",
            "typing-extensions": "4.1",
        });
        assert_eq!(serde_json::json!(installed), expected);

        let path_only_env =
            |name: &str| (name == "PATH").then(|| root.join("bin").into_os_string());
        assert_eq!(packages_for_program("./train.sh", path_only_env), installed);
        assert_eq!(
            packages_for_program(&root.join("bin/torchrun").to_string_lossy(), |_| None),
            installed
        );

        write("pyenv/shims/python3", "");
        fs::create_dir(root.join("pyenv/versions")).expect("created");
        std::os::unix::fs::symlink(&root, root.join("pyenv/versions/mine")).expect("linked");
        let pyenv = |name: &str| match name {
            "PATH" => Some(root.join("pyenv/shims").into_os_string()),
            name => (name == "PYENV_VERSION").then(|| "mine".into()),
        };
        assert_eq!(packages_for_program("python3", pyenv), installed);
        assert!(
            packages_for_program("uv", path_only_env).is_empty()
                && packages_for_program("python", |_| None).is_empty()
        );

        let other_packages =
            PackageVersions::from([("old-one".into(), "1.0".into()), ("torch".into(), "3".into())]);
        assert_eq!(
            missing_pins(&installed, &other_packages),
            ["torch==2.5.0+cpu", "typing-extensions==4.1"]
        );
    }
}
