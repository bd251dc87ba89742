//! Installs Cohort's own Python package on a host. A *command* (a workload started with
//! `cluster run`) can run one of the package's modules as its program, and every program can import
//! the package.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use api::spec::command::COHORT_PYTHON_PACKAGE;
use python::hub;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::cache::EntryRecipe;
use super::python::needs_cuda_12;
use super::{ExecError, HostCache, PythonEnvironment, file_error};
use crate::host::gpu_use::has_driver;

/// The variable that lists the folders Python searches first.
pub(super) const PYTHONPATH: &str = "PYTHONPATH";
/// Names a Python on this host that already has vLLM and `transformers`.
const VLLM_PYTHON_VARIABLE: &str = "COHORT_VLLM_PYTHON";

/// A module of Cohort's Python package, with the host caches that it needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BuiltinModule {
    /// The module name, such as `optimize`.
    pub(crate) name: String,
    /// Holds one copy of the package for each version of the `cluster` binary.
    #[serde(rename = "copies")]
    pub(crate) package_cache: HostCache,
    /// The host's Python environments.
    #[serde(rename = "environments")]
    pub(crate) environment_cache: HostCache,
    /// A Python that has the module's packages, so that none are installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) interpreter: Option<String>,
}

/// A module whose files are on this host.
pub(super) struct UnpackedModule {
    /// The folder in which Python finds the package.
    pub(super) folder: PathBuf,
    /// The environment with the module's dependencies.
    pub(super) python: Option<PythonEnvironment>,
}

/// Returns the contents of a module's requirements file.
pub(super) fn requirements(module: &str) -> &'static str {
    python::requirements_path(module).and_then(|path| python::file(&path)).unwrap_or_default()
}

/// Puts a folder at the start of `PYTHONPATH` in `variables`.
pub(super) fn prepend_python_path(folder: &Path, variables: &mut BTreeMap<String, OsString>) {
    let existing_path = variables.get(PYTHONPATH).cloned().or_else(|| std::env::var_os(PYTHONPATH));
    let mut search_path = OsString::from(folder);
    search_path.extend(
        existing_path.into_iter().filter(|it| !it.is_empty()).flat_map(|it| [":".into(), it]),
    );
    variables.insert(PYTHONPATH.into(), search_path);
}

/// Writes Python startup files to a folder: the SageMaker SDK support module as `sitecustomize.py`,
/// the `local_rank.py` helper that it loads, and a file with the path of `package`. On failure,
/// only warns and returns `false`, because most programs need none of these and a full disk should
/// not stop them.
pub(super) fn write_site(folder: &Path, package: Option<&Path>) -> bool {
    // Write through a per-process temporary file, because a replica's processes share the folder.
    let temp_path = folder.join(std::process::id().to_string());
    let write = |name: &str, text: &[u8]| {
        fs::write(&temp_path, text).and_then(|()| fs::rename(&temp_path, folder.join(name)))
    };

    // `join_paths` fails if the path contains `:`, which `PYTHONPATH` cannot represent.
    let path_check = std::env::join_paths([folder]).map_err(std::io::Error::other);
    let result = path_check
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

    if let Err(error) = &result {
        eprintln!(
            "cluster: Lightning may hang, `import cohort` may fail, and SageMaker's SDK may call AWS: cannot put `{}` on PYTHONPATH: {error}",
            folder.display()
        );
    }
    result.is_ok()
}

/// Unpacks this version of the package, and returns the folder to put on Python's path. Programs
/// write their bytecode there too.
fn unpack_package(package_cache: &HostCache) -> Result<PathBuf, ExecError> {
    let mut hasher = Sha256::new();
    for (path, text) in python::files_under("") {
        [path, "\0", text, "\0"].iter().for_each(|part| hasher.update(part));
    }

    let write = |folder: &Path| {
        python::files_under("").try_for_each(|(path, text)| {
            let path = folder.join(COHORT_PYTHON_PACKAGE).join(path);
            let create_result = fs::create_dir_all(path.with_file_name(""));
            create_result.and_then(|()| fs::write(&path, text)).map_err(file_error(&path))
        })
    };

    package_cache.ensure_and_pin(&api::hex(&hasher.finalize()[..16]), &EntryRecipe::new(&write))
}

/// Unpacks the package for a program that may not need it. Falls back to a copy in `site` if the
/// host cache is not writable.
pub(super) fn try_unpack_package(package_cache: &HostCache, site: &Path) -> Option<PathBuf> {
    unpack_package(package_cache).or_else(|_| unpack_package(&HostCache(site.to_owned()))).ok()
}

impl BuiltinModule {
    /// Returns the Python that the worker's environment names for a module.
    pub(crate) fn configured_interpreter(name: &str) -> Option<String> {
        let path = std::env::var(VLLM_PYTHON_VARIABLE).ok();
        path.filter(|path| name == hub::ENGINE_MODULE && !path.is_empty())
    }

    pub(super) fn unpack(&self) -> Result<UnpackedModule, ExecError> {
        let folder = unpack_package(&self.package_cache)?;
        if self.interpreter.is_some() {
            return Ok(UnpackedModule { folder, python: None });
        }

        let has_gpu = || {
            has_driver() && std::env::var_os("CUDA_VISIBLE_DEVICES").is_none_or(|it| !it.is_empty())
        };
        let requirements_name = if self.name == hub::ENGINE_MODULE && has_gpu() {
            if needs_cuda_12() { hub::CUDA_12_ENGINE_MODULE } else { hub::GPU_ENGINE_MODULE }
        } else if self.name == python::XGBOOST_MODULE && has_gpu() && !needs_cuda_12() {
            python::GPU_XGBOOST_MODULE
        } else {
            &self.name
        };

        let python = python::requirements_path(requirements_name).map(|path| PythonEnvironment {
            cache: self.environment_cache.clone(),
            requirements: folder.join(COHORT_PYTHON_PACKAGE).join(path),
            command: self.name.clone(),
            is_fresh: false,
        });
        Ok(UnpackedModule { folder, python })
    }
}
