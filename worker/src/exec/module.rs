//! A module of Cohort's own Python package as the program of a command.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use api::spec::command::OWN_PACKAGE;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ExecError, HostCache, PythonEnvironment, file_error};

/// The variable with the folders in which Python looks for modules first.
pub(super) const PATH: &str = "PYTHONPATH";

/// The module, and where the host keeps what it needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Module {
    /// Such as `optimize`.
    pub(crate) name: String,
    /// The copies of the package, one for each version of the program.
    pub(crate) copies: HostCache,
    /// The host's Python environments.
    pub(crate) environments: HostCache,
}

/// A module whose files are on this host.
pub(super) struct Unpacked {
    /// The folder in which Python finds the package.
    pub(super) folder: PathBuf,
    /// The packages that it needs.
    pub(super) python: Option<PythonEnvironment>,
}

/// The list of the packages that a module needs.
pub(super) fn requirements(module: &str) -> &'static str {
    python::requirements(module).and_then(|path| python::file(&path)).unwrap_or_default()
}

/// Lets the Python of a program with these variables look in a folder first.
pub(super) fn search_first(folder: &Path, variables: &mut BTreeMap<String, OsString>) {
    let others = variables.get(PATH).cloned().or_else(|| std::env::var_os(PATH));
    let mut all = OsString::from(folder);
    all.extend(others.into_iter().filter(|it| !it.is_empty()).flat_map(|it| [":".into(), it]));
    variables.insert(PATH.into(), all);
}

/// Puts the module for SageMaker's SDK into a folder as `sitecustomize.py`, and beside it `local_rank.py`, which it loads.
/// Most programs need neither, so a full disk does not stop them.
pub(super) fn write_site(folder: &Path) -> bool {
    // The processes of a replica share the folder.
    let new = folder.join(std::process::id().to_string());
    let write = |name: &str, text: &str| {
        fs::write(&new, text).and_then(|()| fs::rename(&new, folder.join(name)))
    };
    let fits = std::env::join_paths([folder]).map_err(std::io::Error::other);
    let written = fits
        .and_then(|_| fs::create_dir_all(folder))
        .and_then(|()| {
            write("cohort_local_rank.py", python::file("local_rank.py").unwrap_or_default())
        })
        .and_then(|()| write("sitecustomize.py", python::script("sdk.py")));
    if let Err(error) = &written {
        eprintln!(
            "cluster: Lightning may hang, and SageMaker's SDK may call AWS: cannot put `{}` on PYTHONPATH: {error}",
            folder.display()
        );
    }
    written.is_ok()
}

impl Module {
    pub(super) fn unpack(&self) -> Result<Unpacked, ExecError> {
        let mut hash = Sha256::new();
        for (path, text) in python::below("") {
            [path, "\0", text, "\0"].iter().for_each(|part| hash.update(part));
        }
        let write = |folder: &Path| {
            python::below("").try_for_each(|(path, text)| {
                let path = folder.join(OWN_PACKAGE).join(path);
                let made = fs::create_dir_all(path.with_file_name(""));
                made.and_then(|()| fs::write(&path, text)).map_err(file_error(&path))
            })
        };
        let folder = self.copies.hold(&api::hex(&hash.finalize()[..16]), |_| true, write)?;
        let python = python::requirements(&self.name).map(|path| PythonEnvironment {
            cache: self.environments.clone(),
            requirements: folder.join(OWN_PACKAGE).join(path),
            command: self.name.clone(),
            is_fresh: false,
        });
        Ok(Unpacked { folder, python })
    }
}
