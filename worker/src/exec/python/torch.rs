//! Chooses the PyTorch build for this host. PyPI only has the build for the newest CUDA. The others
//! are in PyTorch's own index, which uv selects with `--torch-backend`.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use api::offline::is_offline;

use super::indexes;
use crate::host::gpu_use::{driver_cuda_version, has_driver, has_other_accelerators};

/// The environment variable that selects uv's PyTorch build. Users can set it too.
pub(super) const BACKEND_VARIABLE: &str = "UV_TORCH_BACKEND";
/// Builds newer than CUDA 12.6 have no kernels for GPUs with a lower compute capability, such as
/// the V100.
const MIN_COMPUTE_CAPABILITY: f32 = 7.5;

/// The last PyTorch build for CUDA 12.
pub(super) const CUDA_12_BACKEND: &str = "cu126";
/// The PyTorch release in Cohort's package lists, which has no build for CUDA 12.
pub(super) const DEFAULT_PIN: &str = "torch==2.16.0";
/// Also allows the last release for CUDA 12. It is a range, because a mirror or an offline host's
/// package folder may have only one of these releases.
pub(super) const CUDA_12_PIN: &str = "torch>=2.14.1,<=2.16.0";

/// The file in an environment that records the [`host_kind`] its build was chosen for.
const HOST_KIND_FILE: &str = "cohort-torch.txt";

/// Returns the newest major CUDA version that the NVIDIA driver supports, or `None` without a
/// driver.
pub(super) fn cuda_major_version() -> Option<u32> {
    // Assume CUDA 13 if the driver's version is unknown.
    has_driver().then(|| driver_cuda_version().unwrap_or(13))
}

/// Returns whether the driver, an old GPU or the user's choice of a build rules out CUDA 13.
pub(in crate::exec) fn needs_cuda_12() -> bool {
    std::env::var(BACKEND_VARIABLE).is_ok_and(|backend| backend.starts_with("cu12"))
        || cuda_major_version() == Some(12)
        || detect_backend() == CUDA_12_BACKEND
}

/// Returns `cpu`, or the supported CUDA version in the form `cuda12`.
pub(super) fn host_kind() -> String {
    cuda_major_version().map_or("cpu".into(), |cuda| format!("cuda{cuda}"))
}

/// Records that an environment has the build for this host.
pub(super) fn record_host_kind(environment: &Path) -> io::Result<()> {
    fs::write(environment.join(HOST_KIND_FILE), host_kind())
}

/// Returns whether the build was chosen for another kind of host. Hosts can share a home folder,
/// and drivers can change.
pub(super) fn is_for_other_host(environment: &Path) -> bool {
    fs::read_to_string(environment.join(HOST_KIND_FILE)).is_ok_and(|kind| kind != host_kind())
}

/// Returns whether PyTorch's index may be used. An index or build that the user configured takes
/// precedence.
pub(super) fn can_choose_backend() -> bool {
    let user_overrides =
        [BACKEND_VARIABLE, "UV_INDEX", "UV_EXTRA_INDEX_URL"].map(indexes::non_empty_env);
    let is_restricted = is_offline() || indexes::package_folder().is_some();
    !is_restricted
        && user_overrides.iter().all(Option::is_none)
        && indexes::configured_index().is_none()
}

/// Returns the `--torch-backend` value for this host.
pub(super) fn detect_backend() -> &'static str {
    let mut query = Command::new("nvidia-smi");
    query.args(["--query-gpu=compute_cap", "--format=csv,noheader"]);
    let query_output = has_driver().then(|| query.output().ok()).flatten();
    let capabilities =
        query_output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    choose_backend(has_driver() || has_other_accelerators(), &capabilities.unwrap_or_default())
}

/// Picks a backend from `capabilities`, which has one NVIDIA compute capability per line. With
/// `auto`, uv inspects the driver.
fn choose_backend(has_accelerator: bool, capabilities: &str) -> &'static str {
    let is_old =
        |line: &str| line.trim().parse::<f32>().is_ok_and(|it| it < MIN_COMPUTE_CAPABILITY);
    match has_accelerator {
        false => "cpu",
        true if capabilities.lines().any(is_old) => CUDA_12_BACKEND,
        true => "auto",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pinned_pytorch_release_has_an_alternative_for_cuda_12() {
        let lists = python::requirement_files().filter_map(|(_, path)| python::file(path));
        let pins: Vec<&str> =
            lists.flat_map(str::lines).filter(|line| line.starts_with("torch==")).collect();

        assert!(!pins.is_empty());
        for pin in pins {
            assert!(pin.starts_with(DEFAULT_PIN) || pin.starts_with("torch==2.14.1"), "{pin}");
        }
    }

    #[test]
    fn backend_matches_oldest_gpu_or_cpu() {
        assert_eq!(choose_backend(false, ""), "cpu");
        assert_eq!(choose_backend(true, "9.0\n7.0\n"), "cu126");
        for capabilities in ["7.5\n12.0\n", "", "[N/A]\n"] {
            assert_eq!(choose_backend(true, capabilities), "auto", "{capabilities}");
        }
    }
}
