//! The folders in which NVIDIA's libraries are looked for.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// The environment variable with folders in which the libraries are looked for first.
pub const FOLDERS_VARIABLE: &str = "COHORT_CUDA_LIBRARIES";

/// The folders of the wheels in `site-packages/nvidia`. CUDA 13 has one for all, but NCCL keeps its own.
const WHEELS: [&str; 4] = ["cu13", "cuda_nvrtc", "cublas", "nccl"];
/// Where pip installs without an environment, and where the toolkit is by default.
const SYSTEM: &str = "/usr/local";

/// Where to look before the system's loader does.
#[derive(Debug)]
pub(crate) struct Folders {
    /// Those that the user has named. No other may have the driver, which must be that of the kernel's module.
    pub named: Vec<PathBuf>,
    /// These, and then those that were found.
    pub all: Vec<PathBuf>,
}

impl Folders {
    pub(crate) fn from_environment() -> Self {
        let program = std::env::current_exe().unwrap_or_default();
        Self::of(|name| std::env::var_os(name), &program, Path::new(SYSTEM))
    }

    /// What the user has chosen comes before what the host happens to have.
    fn of(variable: impl Fn(&str) -> Option<OsString>, program: &Path, system: &Path) -> Self {
        let list = |name: &str| -> Vec<PathBuf> {
            let paths = variable(name).unwrap_or_default();
            // A rank has another working folder, and a job's files must not become libraries.
            std::env::split_paths(&paths).filter(|path| path.is_absolute()).collect()
        };
        let named = list(FOLDERS_VARIABLE);
        let own: Vec<PathBuf> = program.ancestors().nth(2).map(Into::into).into_iter().collect();
        let mut all = named.clone();
        for prefix in [own.clone(), list("VIRTUAL_ENV"), list("CONDA_PREFIX")].concat() {
            all.extend(of_python(&prefix));
        }
        // `pip install --target` puts the packages beside `bin`.
        all.extend([own, list("PYTHONPATH")].concat().iter().flat_map(|site| of_wheels(site)));
        let home = list("HOME").into_iter().map(|home| home.join(".local"));
        let user = list("PYTHONUSERBASE").into_iter().chain(home).take(1);
        all.extend(user.flat_map(|prefix| of_python(&prefix)));
        all.extend(
            [list("CUDA_HOME"), list("CUDA_PATH")].concat().iter().map(|it| it.join("lib64")),
        );
        all.extend(list("LD_LIBRARY_PATH"));
        all.extend(of_python(system));
        all.push(system.join("cuda/lib64"));
        let mut seen = std::collections::HashSet::new();
        all.retain(|folder| folder.is_dir() && seen.insert(folder.clone()));
        Self { named, all }
    }
}

/// Those of a Python installation or environment.
fn of_python(prefix: &Path) -> Vec<PathBuf> {
    let mut pythons: Vec<PathBuf> = ["lib", "lib64"]
        .iter()
        .flat_map(|lib| fs::read_dir(prefix.join(lib)).into_iter().flatten().flatten())
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("python3"))
        .map(|entry| entry.path())
        .collect();
    pythons.sort();
    let sites =
        pythons.iter().flat_map(|it| ["site-packages", "dist-packages"].map(|site| it.join(site)));
    let conda = prefix.join("conda-meta").is_dir().then(|| prefix.join("lib"));
    sites.flat_map(|site| of_wheels(&site)).chain(conda).collect()
}

fn of_wheels(site: &Path) -> [PathBuf; WHEELS.len()] {
    WHEELS.map(|wheel| site.join("nvidia").join(wheel).join("lib"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_choice_comes_first_and_only_it_may_have_the_driver() {
        let root = tempfile::tempdir().expect("a folder");
        let at = |path: &str| root.path().join(path);
        let expected = [
            "named",
            "tool/lib/python3.13/site-packages/nvidia/cu13/lib",
            "tool/lib/python3.13/site-packages/nvidia/nccl/lib",
            "venv/lib64/python3.11/site-packages/nvidia/cuda_nvrtc/lib",
            "venv/lib64/python3.11/site-packages/nvidia/cublas/lib",
            "conda/lib",
            "target/nvidia/cu13/lib",
            "home/.local/lib/python3.12/site-packages/nvidia/cu13/lib",
            "module/lib64",
            "loader",
            "local/lib/python3.11/dist-packages/nvidia/nccl/lib",
            "local/cuda/lib64",
        ];
        for folder in expected.iter().chain(&["conda/conda-meta", "venv/lib"]) {
            fs::create_dir_all(at(folder)).expect("creates");
        }
        let variable = |name: &str| {
            let paths = match name {
                FOLDERS_VARIABLE => vec![at("named"), "src".into(), "".into()],
                "VIRTUAL_ENV" => vec![at("venv")],
                "CONDA_PREFIX" => vec![at("conda")],
                "PYTHONPATH" => vec![at("missing"), at("target")],
                "HOME" => vec![at("home")],
                "CUDA_HOME" => vec![at("module")],
                "LD_LIBRARY_PATH" => vec![at("module/lib64"), at("loader")],
                _ => return None,
            };
            std::env::join_paths(paths).ok()
        };
        let found = Folders::of(variable, &at("tool/bin/cluster"), &at("local"));
        assert_eq!(found.named, [at("named")]);
        assert_eq!(found.all, expected.map(at));
    }
}
