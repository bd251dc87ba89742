//! Says which of Cohort's own lists of packages the Pythons of this host fit. It needs neither uv nor the network.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::versions::{Python, Pythons};
use super::{REQUIRES, indexes};

/// The Pythons of a host, and what cannot run with them.
#[derive(Debug)]
pub struct PythonSupport {
    /// Each with its version and its path.
    pub found: Vec<String>,
    /// One line for each Python that should be installed, and one if the folder of packages is of no use.
    pub problems: Vec<String>,
}

/// Starts each `python3` and `python3.N` on the `PATH`, and each that uv has downloaded. `packages`: `worker.packages`.
pub fn python_support(packages: Option<&Path>) -> PythonSupport {
    let inside = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let of_uv = indexes::variable("UV_PYTHON_INSTALL_DIR")
        .or_else(|| Some(indexes::variable("XDG_DATA_HOME")? + "/uv/python"))
        .or_else(|| Some(indexes::variable("HOME")? + "/.local/share/uv/python"));
    let of_uv = of_uv.map(PathBuf::from).into_iter().flat_map(inside);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(of_uv.map(|it| it.path().join("bin")));
    let is_python = |name: &str| {
        let minor = name.strip_prefix("python3.");
        name == "python3" || minor.is_some_and(|minor| minor.parse::<u32>().is_ok())
    };
    let (mut seen, mut found) = (BTreeSet::new(), BTreeMap::new());
    for entry in folders.flat_map(inside) {
        let path = entry.path();
        if is_python(&entry.file_name().to_string_lossy()) && seen.insert(path.canonicalize().ok())
        {
            let Some(version) = version_of(&path) else { continue };
            let Some(python) = Python::parse(&version) else { continue };
            found.entry(python).or_insert_with(|| format!("{version} ({})", path.display()));
        }
    }
    let pythons = Vec::from_iter(found.keys().copied());
    let mut problems = problems(&pythons);
    let packages = packages.map(Path::to_owned).or_else(indexes::package_folder);
    problems.extend(packages.and_then(|folder| folder_problem(&folder, &pythons)));
    PythonSupport { found: found.into_values().collect(), problems }
}

fn version_of(python: &Path) -> Option<String> {
    let output = Command::new(python).arg("--version").stdin(Stdio::null()).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().strip_prefix("Python ")?.to_owned())
}

/// Why none of these Pythons can install from a folder of packages.
fn folder_problem(folder: &Path, found: &[Python]) -> Option<String> {
    let place = folder.display();
    let files = match fs::read_dir(folder) {
        Ok(files) => {
            Vec::from_iter(files.flatten().filter_map(|it| it.file_name().into_string().ok()))
        }
        Err(error) => {
            return Some(format!(
                "cannot read the folder of packages `{place}`: {error}; correct worker.packages"
            ));
        }
    };
    let wheels = Vec::from_iter(files.iter().filter_map(|name| name.strip_suffix(".whl")));
    if wheels.is_empty() {
        return Some(format!(
            "the folder of packages `{place}` has no wheels: fill it with `cluster packages`"
        ));
    }
    // The last but one part of a name is `cp312`, or `abi3` and `none` for any Python.
    let only_for = |name: &&str| {
        Python::parse(&format!("3.{}", name.rsplit('-').nth(1)?.strip_prefix("cp3")?))
    };
    let filled = BTreeSet::from_iter(wheels.iter().filter_map(only_for));
    let newest = found.iter().max().filter(|_| !filled.is_empty())?;
    (!found.iter().any(|python| filled.contains(python))).then(|| {
        let filled = Vec::from_iter(filled.iter().map(Python::to_string)).join(", ");
        format!(
            "the folder of packages `{place}` has wheels for Python {filled}, which this host lacks: fill it with \
             `cluster packages --python {newest}`"
        )
    })
}

fn problems(found: &[Python]) -> Vec<String> {
    let lists = python::lists().filter_map(|(name, path)| {
        let pythons = Pythons::named(python::file(path)?, REQUIRES)?;
        (!found.iter().any(|python| pythons.contains(*python))).then_some((name, pythons))
    });
    let (names, all): (Vec<&str>, Vec<Pythons>) = lists.unzip();
    let common = all.into_iter().fold(Pythons::ANY, Pythons::and);
    let line = format!(
        "no Python of this host fits the packages of {}: install Python {common}",
        names.join(", ")
    );
    Vec::from_iter((!names.is_empty()).then_some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_of_packages_must_exist_and_fit_a_python() {
        let folder = tempfile::tempdir().expect("a folder");
        let problem = |minor| folder_problem(folder.path(), &[Python(minor)]).unwrap_or_default();
        let missing = folder_problem(&folder.path().join("typo"), &[]).expect("a problem");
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
    fn every_list_names_its_pythons() {
        for (name, path) in python::lists() {
            let named = Pythons::named(python::file(path).expect("listed"), REQUIRES).expect(name);
            assert_eq!(named.and(Pythons::OF_COHORT), named, "{name}");
        }
        for python in Pythons::OF_ALL_LISTS.known() {
            assert!(problems(&[python]).is_empty(), "{python}");
        }
        let line = problems(&[Python(9)]).concat();
        assert!(line.contains("flows") && line.ends_with("install Python 3.10 to 3.13"), "{line}");
    }
}
