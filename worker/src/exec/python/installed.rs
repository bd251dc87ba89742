//! The packages that a Python has. Only the names of their folders are read, because starting Python would delay every
//! command.
//!
//! Source: "Recording installed projects" and "Direct URL Data Structure" in the specifications of Python packaging.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use api::provenance::Packages;
use serde_json::Value;

use super::versions::Python;

/// In a list, the interpreter itself has this name.
const PYTHON: &str = "python";
/// These programs choose an environment themselves.
const LAUNCHERS: [&str; 7] = ["uv", "uvx", "poetry", "pixi", "conda", "mamba", "micromamba"];

/// The packages of the Python that a program is, or belongs to, or finds in `PATH`. `variable` reads its environment.
pub(in crate::exec) fn of_program(
    program: &str,
    variable: impl Fn(&str) -> Option<std::ffi::OsString>,
) -> Packages {
    let folders = |name| Vec::from_iter(variable(name).iter().flat_map(std::env::split_paths));
    let find = |name: &str| match name.contains('/') {
        true => Some(PathBuf::from(name)),
        false => folders("PATH").iter().map(|folder| folder.join(name)).find(|it| it.is_file()),
    };
    let (name, own) = (name_of(Path::new(program)), find(program));
    let is_in_environment = |path: &PathBuf| {
        ["pyvenv.cfg", "conda-meta"].iter().any(|it| prefix(path).join(it).exists())
    };
    let python = match name.starts_with(PYTHON) {
        true => own,
        false if LAUNCHERS.contains(&name) => None,
        false => {
            let beside = own.filter(is_in_environment).map(|own| own.with_file_name(PYTHON));
            beside.or_else(|| find("python3")).or_else(|| find(PYTHON))
        }
    };
    let python = python.and_then(|python| behind_shim(python, &variable));
    let home = variable("HOME").map(PathBuf::from);
    python.map(|it| read(&it, folders("PYTHONPATH"), home.as_deref())).unwrap_or_default()
}

/// The packages of a virtual environment.
pub(super) fn of_environment(folder: &Path) -> Packages {
    read(&folder.join("bin").join(PYTHON), Vec::new(), None)
}

/// The version of its Python.
pub(super) fn python_of(folder: &Path) -> Option<Python> {
    let settings = fs::read_to_string(folder.join("pyvenv.cfg")).ok()?;
    settings.lines().find_map(|line| Python::parse(line.strip_prefix("version_info = ")?))
}

/// What must be installed so that `found` has the versions of `wanted`, as `name==version`. Packages that came from a file or
/// from git cannot be asked for so.
pub(super) fn missing(wanted: &Packages, found: &Packages) -> Vec<String> {
    let is_missing = |(name, version): &(&String, &String)| {
        *name != PYTHON && !version.contains('#') && found.get(*name) != Some(version)
    };
    wanted.iter().filter(is_missing).map(|(name, version)| format!("{name}=={version}")).collect()
}

/// pyenv, asdf and mise have scripts that choose a Python.
fn behind_shim(
    python: PathBuf,
    variable: impl Fn(&str) -> Option<std::ffi::OsString>,
) -> Option<PathBuf> {
    if !python.parent().is_some_and(|folder| folder.ends_with("shims")) {
        return Some(python);
    }
    // The scripts of pyenv take a tenth of a second, so its usual choice is made here.
    let (root, here) = (prefix(&python), std::env::current_dir().unwrap_or_default());
    let files = here.ancestors().map(|it| it.join(".python-version")).chain([root.join("version")]);
    let version = variable("PYENV_VERSION").and_then(|version| version.into_string().ok());
    let version = version.or_else(|| files.flat_map(fs::read_to_string).next());
    let chosen =
        version.map(|it| root.join("versions").join(it.trim()).join("bin").join(name_of(&python)));
    if let Some(chosen) = chosen.filter(|chosen| chosen.is_file()) {
        return Some(chosen);
    }
    let mut ask = Command::new(python);
    ask.args(["-c", "import sys; print(sys.executable)"]).stdin(Stdio::null());
    let answer = ask.envs(variable("PATH").map(|path| ("PATH", path))).output().ok()?;
    Some(String::from_utf8(answer.stdout).ok()?.lines().last()?.into())
}

/// `folders`: those in which it looks first.
fn read(python: &Path, mut folders: Vec<PathBuf>, home: Option<&Path>) -> Packages {
    let Ok(real) = python.canonicalize() else { return Packages::new() };
    let (own, base) = (prefix(python), prefix(&real));
    let settings = fs::read_to_string(own.join("pyvenv.cfg")).ok();
    // Such as `python3.12`. An environment may have a copy of the interpreter with a shorter name.
    let is_versioned = |name: &String| name.starts_with("python3.");
    let version = Some(name_of(&real).to_owned()).filter(is_versioned);
    let version = version.or_else(|| names(&own.join("lib")).find(is_versioned));
    let Some(version) = version else { return Packages::new() };
    let site = |prefix: &Path| {
        let libraries = ["lib", "lib64"].map(|name| prefix.join(name).join(&version));
        libraries.map(|it| [it.join("site-packages"), it.join("dist-packages")]).concat()
    };
    folders.extend(settings.iter().flat_map(|_| site(own)));
    if settings.is_none_or(|text| text.contains("include-system-site-packages = true")) {
        folders.extend(home.iter().flat_map(|home| site(&home.join(".local"))));
        folders.extend(site(&base.join("local")));
        folders.push(base.join("lib/python3/dist-packages"));
        folders.extend(site(base));
    }
    let mut packages = Packages::from([(PYTHON.to_owned(), version[PYTHON.len()..].to_owned())]);
    for folder in folders {
        for (name, version) in names(&folder).filter_map(|name| package(&folder, &name)) {
            packages.entry(name).or_insert(version);
        }
    }
    packages
}

/// The name and the version in `name-1.0.dist-info` or `name-1.0-py3.12.egg-info`.
fn package(folder: &Path, entry: &str) -> Option<(String, String)> {
    let stem = entry.strip_suffix(".dist-info").or(entry.strip_suffix(".egg-info"))?;
    let is_version = |at: &usize| stem[at + 1..].starts_with(|c: char| c.is_ascii_digit());
    let dash = stem.match_indices('-').map(|(at, _)| at).find(is_version)?;
    let (name, version) = (&stem[..dash], stem[dash + 1..].split('-').next()?);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-+!".contains(c);
    if !stem.chars().all(is_plain) || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return None;
    }
    // The address itself may contain credentials.
    let remark = fs::read(folder.join(entry).join("direct_url.json")).ok().map(|json| {
        let origin: Value = serde_json::from_slice(&json).unwrap_or_default();
        let commit = origin["vcs_info"]["commit_id"].as_str().filter(|it| it.chars().all(is_plain));
        commit.map_or(" # from a file or folder".into(), |commit| format!(" # commit {commit:.40}"))
    });
    let name = name.to_lowercase().replace(['_', '.'], "-");
    Some((name, format!("{version}{}", remark.unwrap_or_default())))
}

/// The names in a folder, in the same order on every host.
fn names(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.flat_map(|it| it.file_name().into_string()).collect();
    names.sort();
    names.into_iter()
}

/// The folder that contains `bin/PROGRAM`.
fn prefix(program: &Path) -> &Path {
    program.ancestors().nth(2).unwrap_or(program)
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_packages_of_an_environment_are_listed() {
        let temporary = tempfile::tempdir().expect("a folder");
        let root = temporary.path().join("my env");
        let write = |name: &str, text: &str| {
            fs::create_dir_all(root.join(name).parent().expect("one")).expect("created");
            fs::write(root.join(name), text).expect("written");
        };
        for name in ["pyvenv.cfg", "bin/python", "bin/python3", "bin/torchrun"] {
            write(name, "");
        }
        let git = r#"{"url": "https://me:secret@host/a", "vcs_info": {"commit_id": "abc"}}"#;
        for (name, text) in [
            ("torch-2.5.0+cpu.dist-info/RECORD", ""),
            ("Typing_Extensions-4.1.dist-info/RECORD", ""),
            ("old-one-1.0-py3.12.egg-info", ""),
            ("mine-0.1.dist-info/direct_url.json", git),
            ("--index-url-1.dist-info/RECORD", ""),
            ("torch/__init__.py", ""),
        ] {
            write(&format!("lib/python3.12/site-packages/{name}"), text);
        }
        let found = of_environment(&root);
        let expected = serde_json::json!({
            "mine": "0.1 # commit abc", "old-one": "1.0", "python": "3.12", "torch": "2.5.0+cpu",
            "typing-extensions": "4.1",
        });
        assert_eq!(serde_json::json!(found), expected);
        let path = |name: &str| (name == "PATH").then(|| root.join("bin").into_os_string());
        assert_eq!(of_program("./train.sh", path), found);
        assert_eq!(of_program(&root.join("bin/torchrun").to_string_lossy(), |_| None), found);
        write("pyenv/shims/python3", "");
        fs::create_dir(root.join("pyenv/versions")).expect("created");
        std::os::unix::fs::symlink(&root, root.join("pyenv/versions/mine")).expect("linked");
        let pyenv = |name: &str| match name {
            "PATH" => Some(root.join("pyenv/shims").into_os_string()),
            name => (name == "PYENV_VERSION").then(|| "mine".into()),
        };
        assert_eq!(of_program("python3", pyenv), found);
        assert!(of_program("uv", path).is_empty() && of_program("python", |_| None).is_empty());
        let other =
            Packages::from([("old-one".into(), "1.0".into()), ("torch".into(), "3".into())]);
        assert_eq!(missing(&found, &other), ["torch==2.5.0+cpu", "typing-extensions==4.1"]);
    }
}
