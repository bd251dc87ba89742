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
    /// One line for each Python that should be installed.
    pub problems: Vec<String>,
}

/// Starts each `python3` and `python3.N` on the `PATH`, and each that uv has downloaded.
pub fn python_support() -> PythonSupport {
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
    let problems = problems(&Vec::from_iter(found.keys().copied()));
    PythonSupport { found: found.into_values().collect(), problems }
}

fn version_of(python: &Path) -> Option<String> {
    let output = Command::new(python).arg("--version").stdin(Stdio::null()).output().ok()?;
    Some(String::from_utf8(output.stdout).ok()?.trim().strip_prefix("Python ")?.to_owned())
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
