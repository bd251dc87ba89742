//! Cohort's own Python package on a host: a module of it as the program of a command, and what every program can import.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::spec::command::OWN_PACKAGE;
use python::hub;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::cache::Recipe;
use super::{ExecError, HostCache, PythonEnvironment, file_error};
use crate::host::gpu_use::has_driver;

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
/// A third file names the folder with the `package`. Most programs need none of them, so a full disk does not stop them.
pub(super) fn write_site(folder: &Path, package: Option<&Path>) -> bool {
    // The processes of a replica share the folder.
    let new = folder.join(std::process::id().to_string());
    let write = |name: &str, text: &[u8]| {
        fs::write(&new, text).and_then(|()| fs::rename(&new, folder.join(name)))
    };
    let fits = std::env::join_paths([folder]).map_err(std::io::Error::other);
    let written = fits
        .and_then(|_| fs::create_dir_all(folder))
        .and_then(|()| {
            write(
                "cohort_local_rank.py",
                python::file("local_rank.py").unwrap_or_default().as_bytes(),
            )
        })
        .and_then(|()| {
            package.map_or(Ok(()), |it| write("cohort_package", it.as_os_str().as_bytes()))
        })
        .and_then(|()| write("sitecustomize.py", python::script("sdk.py").as_bytes()));
    if let Err(error) = &written {
        eprintln!(
            "cluster: Lightning may hang, `import cohort` may fail, and SageMaker's SDK may call AWS: cannot put `{}` on PYTHONPATH: {error}",
            folder.display()
        );
    }
    written.is_ok()
}

/// The folder in which Python finds this version of the package. Programs add its bytecode.
fn unpack(copies: &HostCache) -> Result<PathBuf, ExecError> {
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
    copies.hold(&api::hex(&hash.finalize()[..16]), &Recipe::new(&write))
}

/// The same for a program that may not need it. If the host's cache is not writable, it gets a copy in its `site`.
pub(super) fn offer(copies: &HostCache, site: &Path) -> Option<PathBuf> {
    unpack(copies).or_else(|_| unpack(&HostCache(site.to_owned()))).ok()
}

impl Module {
    pub(super) fn unpack(&self) -> Result<Unpacked, ExecError> {
        let folder = unpack(&self.copies)?;
        let has_gpu = || {
            has_driver() && std::env::var_os("CUDA_VISIBLE_DEVICES").is_none_or(|it| !it.is_empty())
        };
        let list =
            if self.name == hub::ENGINE && has_gpu() { hub::ENGINE_ON_GPU } else { &self.name };
        let python = python::requirements(list).map(|path| PythonEnvironment {
            cache: self.environments.clone(),
            requirements: folder.join(OWN_PACKAGE).join(path),
            command: self.name.clone(),
            is_fresh: false,
        });
        Ok(Unpacked { folder, python })
    }
}
