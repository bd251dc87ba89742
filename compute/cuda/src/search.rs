//! Builds the search path for NVIDIA's libraries.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// The environment variable that lists the directories to search first.
pub const LIBRARY_DIRS_ENV_VAR: &str = "COHORT_CUDA_LIBRARIES";

/// Subdirectories of `site-packages/nvidia`. All CUDA 13 wheels except NCCL and cuDNN install into
/// `cu13`.
const WHEEL_DIRS: [&str; 5] = ["cu13", "cuda_nvrtc", "cublas", "cudnn", "nccl"];
/// The default prefix for the CUDA toolkit, and for pip outside a virtual environment.
const SYSTEM_PREFIX: &str = "/usr/local";

/// The directories to search before falling back to the system loader.
#[derive(Debug)]
pub(crate) struct LibrarySearchPath {
    /// Directories set by the user. The driver library is never taken from a discovered directory,
    /// because it must match the Linux kernel module.
    pub explicit_dirs: Vec<PathBuf>,
    /// The explicit directories, followed by the discovered ones.
    pub all_dirs: Vec<PathBuf>,
}

impl LibrarySearchPath {
    pub(crate) fn from_environment() -> Self {
        let executable = std::env::current_exe().unwrap_or_default();
        Self::discover(|name| std::env::var_os(name), &executable, Path::new(SYSTEM_PREFIX))
    }

    /// Collects the directories, putting the user's choices before system-wide installations.
    fn discover(
        read_env: impl Fn(&str) -> Option<OsString>,
        executable: &Path,
        system_prefix: &Path,
    ) -> Self {
        let paths_from_env = |name: &str| -> Vec<PathBuf> {
            let paths = read_env(name).unwrap_or_default();
            // Ignore relative paths: a rank has a different working directory, and a job's files
            // must not be loaded as libraries.
            std::env::split_paths(&paths).filter(|path| path.is_absolute()).collect()
        };

        let explicit_dirs = paths_from_env(LIBRARY_DIRS_ENV_VAR);
        // The executable is `<prefix>/bin/<name>`.
        let install_prefix: Vec<PathBuf> =
            executable.ancestors().nth(2).map(Into::into).into_iter().collect();
        let mut all_dirs = explicit_dirs.clone();
        for prefix in
            [install_prefix.clone(), paths_from_env("VIRTUAL_ENV"), paths_from_env("CONDA_PREFIX")]
                .concat()
        {
            all_dirs.extend(python_library_dirs(&prefix));
        }

        // `pip install --target` puts the packages next to `bin`.
        all_dirs.extend(
            [install_prefix, paths_from_env("PYTHONPATH")]
                .concat()
                .iter()
                .flat_map(|site| wheel_library_dirs(site)),
        );

        let home = paths_from_env("HOME").into_iter().map(|home| home.join(".local"));
        let user_prefix = paths_from_env("PYTHONUSERBASE").into_iter().chain(home).take(1);
        all_dirs.extend(user_prefix.flat_map(|prefix| python_library_dirs(&prefix)));

        all_dirs.extend(
            [paths_from_env("CUDA_HOME"), paths_from_env("CUDA_PATH")]
                .concat()
                .iter()
                .map(|dir| dir.join("lib64")),
        );
        all_dirs.extend(paths_from_env("LD_LIBRARY_PATH"));
        all_dirs.extend(python_library_dirs(system_prefix));
        all_dirs.push(system_prefix.join("cuda/lib64"));

        let mut seen = std::collections::HashSet::new();
        all_dirs.retain(|dir| dir.is_dir() && seen.insert(dir.clone()));
        Self { explicit_dirs, all_dirs }
    }
}

/// Lists the candidate library directories of a Python installation or environment.
fn python_library_dirs(prefix: &Path) -> Vec<PathBuf> {
    let mut python_dirs: Vec<PathBuf> = ["lib", "lib64"]
        .iter()
        .flat_map(|lib| fs::read_dir(prefix.join(lib)).into_iter().flatten().flatten())
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("python3"))
        .map(|entry| entry.path())
        .collect();
    python_dirs.sort();

    let sites = python_dirs
        .iter()
        .flat_map(|dir| ["site-packages", "dist-packages"].map(|site| dir.join(site)));
    let conda = prefix.join("conda-meta").is_dir().then(|| prefix.join("lib"));
    sites.flat_map(|site| wheel_library_dirs(&site)).chain(conda).collect()
}

fn wheel_library_dirs(site: &Path) -> [PathBuf; WHEEL_DIRS.len()] {
    WHEEL_DIRS.map(|wheel| site.join("nvidia").join(wheel).join("lib"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_dirs_come_first_and_are_listed_separately() {
        let root = tempfile::tempdir().expect("a folder");
        let under_root = |path: &str| root.path().join(path);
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
        for dir in expected.iter().chain(&["conda/conda-meta", "venv/lib"]) {
            fs::create_dir_all(under_root(dir)).expect("creates");
        }

        let read_env = |name: &str| {
            let paths = match name {
                LIBRARY_DIRS_ENV_VAR => vec![under_root("named"), "src".into(), "".into()],
                "VIRTUAL_ENV" => vec![under_root("venv")],
                "CONDA_PREFIX" => vec![under_root("conda")],
                "PYTHONPATH" => vec![under_root("missing"), under_root("target")],
                "HOME" => vec![under_root("home")],
                "CUDA_HOME" => vec![under_root("module")],
                "LD_LIBRARY_PATH" => vec![under_root("module/lib64"), under_root("loader")],
                _ => return None,
            };
            std::env::join_paths(paths).ok()
        };

        let search_path = LibrarySearchPath::discover(
            read_env,
            &under_root("tool/bin/cluster"),
            &under_root("local"),
        );
        assert_eq!(search_path.explicit_dirs, [under_root("named")]);
        assert_eq!(search_path.all_dirs, expected.map(under_root));
    }
}
