//! Checks which of Cohort's built-in requirements lists this host's Pythons support. Needs neither
//! uv nor the network.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::indexes;
use super::requirements::REQUIRES_PYTHON_KEY;
use super::versions::{PythonVersion, PythonVersionSet};

/// A host's Python interpreters, and any compatibility problems.
#[derive(Debug)]
pub struct PythonSupport {
    /// The version and path of each interpreter.
    pub interpreters: Vec<String>,
    /// Messages about Python versions that should be installed, and about an unusable package
    /// folder (the local folder of wheels to install from).
    pub problems: Vec<String>,
}

/// Probes each `python3` and `python3.N` on `PATH` or downloaded by uv. `package_dir` is the
/// `worker.packages` setting.
pub fn check_python_support(package_dir: Option<&Path>) -> PythonSupport {
    let read_entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let uv_python_dir = indexes::non_empty_env("UV_PYTHON_INSTALL_DIR")
        .or_else(|| Some(indexes::non_empty_env("XDG_DATA_HOME")? + "/uv/python"))
        .or_else(|| Some(indexes::non_empty_env("HOME")? + "/.local/share/uv/python"));
    let uv_installs = uv_python_dir.map(PathBuf::from).into_iter().flat_map(read_entries);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(uv_installs.map(|it| it.path().join("bin")));

    let is_python = |name: &str| {
        let minor = name.strip_prefix("python3.");
        name == "python3" || minor.is_some_and(|minor| minor.parse::<u32>().is_ok())
    };
    let mut seen_paths = BTreeSet::new();
    let mut interpreters = BTreeMap::new();
    for entry in folders.flat_map(read_entries) {
        let path = entry.path();
        if is_python(&entry.file_name().to_string_lossy())
            && seen_paths.insert(path.canonicalize().ok())
        {
            let Some(version) = query_version(&path) else { continue };
            let Some(python) = PythonVersion::parse(&version) else { continue };
            interpreters.entry(python).or_insert_with(|| format!("{version} ({})", path.display()));
        }
    }

    let pythons = Vec::from_iter(interpreters.keys().copied());
    let mut problems = check_builtin_lists(&pythons);
    let package_dir = package_dir.map(Path::to_owned).or_else(indexes::package_folder);
    problems.extend(package_dir.and_then(|folder| check_package_folder(&folder, &pythons)));
    PythonSupport { interpreters: interpreters.into_values().collect(), problems }
}

fn query_version(python: &Path) -> Option<String> {
    let output = Command::new(python).arg("--version").stdin(Stdio::null()).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().strip_prefix("Python ")?.to_owned())
}

/// Returns an error message if none of the host's Pythons can install from the package folder.
fn check_package_folder(folder: &Path, host_pythons: &[PythonVersion]) -> Option<String> {
    let folder_name = folder.display();
    let files = match fs::read_dir(folder) {
        Ok(files) => {
            Vec::from_iter(files.flatten().filter_map(|it| it.file_name().into_string().ok()))
        }
        Err(error) => {
            return Some(format!(
                "cannot read the package folder `{folder_name}`: {error}; correct worker.packages"
            ));
        }
    };

    let wheels = Vec::from_iter(files.iter().filter_map(|name| name.strip_suffix(".whl")));
    if wheels.is_empty() {
        return Some(format!(
            "the folder of packages `{folder_name}` has no wheels: fill it with `cluster packages`"
        ));
    }

    // The second-to-last part of a wheel name is its ABI tag: `cp312`, or `abi3` or `none` for any
    // Python.
    let wheel_python = |name: &&str| {
        PythonVersion::parse(&format!("3.{}", name.rsplit('-').nth(1)?.strip_prefix("cp3")?))
    };
    let wheel_pythons = BTreeSet::from_iter(wheels.iter().filter_map(wheel_python));
    let newest_host_python = host_pythons.iter().max().filter(|_| !wheel_pythons.is_empty())?;
    (!host_pythons.iter().any(|python| wheel_pythons.contains(python))).then(|| {
        let wheel_pythons = Vec::from_iter(wheel_pythons.iter().map(PythonVersion::to_string)).join(", ");
        format!(
            "the folder of packages `{folder_name}` has wheels for Python {wheel_pythons}, which this host lacks: fill it with \
             `cluster packages --python {newest_host_python}`"
        )
    })
}

fn check_builtin_lists(host_pythons: &[PythonVersion]) -> Vec<String> {
    let unsupported_lists = python::requirement_files().filter_map(|(name, path)| {
        let pythons = PythonVersionSet::from_setting(python::file(path)?, REQUIRES_PYTHON_KEY)?;
        (!host_pythons.iter().any(|python| pythons.contains(*python))).then_some((name, pythons))
    });
    let (names, ranges): (Vec<&str>, Vec<PythonVersionSet>) = unsupported_lists.unzip();

    let common_range =
        ranges.into_iter().fold(PythonVersionSet::ANY, PythonVersionSet::intersection);
    let message = format!(
        "no Python on this host supports the packages of {}: install Python {common_range}",
        names.join(", ")
    );
    Vec::from_iter((!names.is_empty()).then_some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_folder_must_exist_and_match_a_python() {
        let folder = tempfile::tempdir().expect("a folder");
        let problem = |minor| {
            check_package_folder(folder.path(), &[PythonVersion(minor)]).unwrap_or_default()
        };
        let missing = check_package_folder(&folder.path().join("typo"), &[]).expect("a problem");
        assert!(missing.contains("worker.packages") && problem(12).contains("no wheels"));

        for name in ["six-1.17-py3-none-any.whl", "rust-1.0-cp39-abi3-linux_x86_64.whl"] {
            fs::write(folder.path().join(name), "").expect("written");
            assert_eq!(problem(12), "");
        }

        fs::write(folder.path().join("numpy-2.2-cp313-cp313-linux_x86_64.whl"), "")
            .expect("written");
        assert_eq!(problem(13), "");
        assert!(problem(12).contains("for Python 3.13,") && problem(12).contains("--python 3.12"));
    }

    #[test]
    fn every_builtin_list_declares_python_range() {
        for (name, path) in python::requirement_files() {
            let declared_range = PythonVersionSet::from_setting(
                python::file(path).expect("listed"),
                REQUIRES_PYTHON_KEY,
            )
            .expect(name);
            assert_eq!(
                declared_range.intersection(PythonVersionSet::SUPPORTED_BY_COHORT),
                declared_range,
                "{name}"
            );
        }

        for python in PythonVersionSet::SUPPORTED_BY_ALL_LISTS.candidates() {
            assert!(check_builtin_lists(&[python]).is_empty(), "{python}");
        }

        let message = check_builtin_lists(&[PythonVersion(9)]).concat();
        assert!(
            message.contains("flows") && message.ends_with("install Python 3.10 to 3.13"),
            "{message}"
        );
    }
}
