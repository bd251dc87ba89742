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

/// The file in an environment that records the [`host_kind`] its build was chosen for.
const HOST_KIND_FILE: &str = "cohort-torch.txt";

/// Returns the newest major CUDA version that the NVIDIA driver supports, or `None` without a
/// driver.
pub(super) fn cuda_major_version() -> Option<u32> {
    // Assume CUDA 13 if the driver's version is unknown.
    has_driver().then(|| driver_cuda_version().unwrap_or(13))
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
        true if capabilities.lines().any(is_old) => "cu126",
        true => "auto",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_matches_oldest_gpu_or_cpu() {
        assert_eq!(choose_backend(false, ""), "cpu");
        assert_eq!(choose_backend(true, "9.0\n7.0\n"), "cu126");
        for capabilities in ["7.5\n12.0\n", "", "[N/A]\n"] {
            assert_eq!(choose_backend(true, capabilities), "auto", "{capabilities}");
        }
    }
}
