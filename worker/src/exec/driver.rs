//! Makes the host's NVIDIA driver available inside an image. The driver's files must come from the
//! host, because they have to match its kernel module. The devices come with the host's `/dev`.
//!
//! The file lists below come from the capabilities `utility`, `compute` and `video` of
//! libnvidia-container (`src/nvc_info.c`).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::start::find_program;

const LIBRARIES: [&str; 20] = [
    "libcuda.so",
    "libcudadebugger.so",
    "libdxcore.so",
    "libnvcuvid.so",
    "libnvidia-allocator.so",
    "libnvidia-cfg.so",
    "libnvidia-compiler.so",
    "libnvidia-encode.so",
    "libnvidia-fatbinaryloader.so",
    "libnvidia-gpucomp.so",
    "libnvidia-ml.so",
    "libnvidia-nscq.so",
    "libnvidia-nvvm",
    "libnvidia-opencl.so",
    "libnvidia-opticalflow.so",
    "libnvidia-pkcs11-openssl3.so",
    "libnvidia-pkcs11.so",
    "libnvidia-ptxjitcompiler.so",
    "libnvidia-tileiras.so",
    "libvdpau_nvidia.so",
];
/// No program can find a GPU without this library.
const CUDA_LIBRARY: &str = "libcuda.so.1";
const DRIVER_TOOLS: [&str; 4] =
    ["nvidia-smi", "nvidia-debugdump", "nvidia-cuda-mps-control", "nvidia-cuda-mps-server"];
/// The sockets of the driver's services, and the folder with the rest of the driver under WSL.
const PASSTHROUGH_PATHS: [&str; 4] = [
    "/var/run/nvidia-persistenced/socket",
    "/var/run/nvidia-fabricmanager/socket",
    "/tmp/nvidia-mps",
    "/usr/lib/wsl/drivers",
];
/// Where the driver's libraries and tools are mounted in the image.
const MOUNT_FOLDER: &str = "/.cohort-driver";
/// The GPU selection variables. The first one lists the GPUs that the program may use.
pub(super) const DEVICE_VARIABLES: [&str; 2] = ["CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"];
const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// The files of the driver on this host.
pub(super) struct NvidiaDriver(Vec<PathBuf>);

impl NvidiaDriver {
    /// Finds the driver if this process has a GPU.
    pub(super) fn find() -> Option<Self> {
        std::env::var_os(DEVICE_VARIABLES[0]).filter(|gpus| !gpus.is_empty())?;
        let path = std::env::var("PATH").unwrap_or_default() + ":/sbin:/usr/sbin";
        let run = |name: &str, args: &[&str]| {
            let output = Command::new(name).args(args).env("PATH", &path).output();
            output.map(|output| output.stdout).unwrap_or_default()
        };

        let mut files = select_libraries(&String::from_utf8_lossy(&run("ldconfig", &["-p"])));
        if !files.iter().any(|file| file.ends_with(CUDA_LIBRARY)) {
            // Kubernetes and NixOS keep the driver in a folder of its own.
            let cuda =
                find_program(&std::env::var_os(LIBRARY_PATH).unwrap_or_default(), CUDA_LIBRARY);
            let Some(cuda) = cuda else {
                eprintln!(
                    "cluster: the image cannot use the GPUs, because this host has no {CUDA_LIBRARY}: install NVIDIA's driver, \
                     or add its folder to the worker's {LIBRARY_PATH}"
                );
                return None;
            };
            let siblings = fs::read_dir(cuda.with_file_name("")).into_iter().flatten().flatten();
            let libraries = siblings.filter(|file| is_library(&file.file_name().to_string_lossy()));
            files = libraries.map(|file| file.path()).collect();
        }
        files.extend(DRIVER_TOOLS.iter().filter_map(|name| find_program(OsStr::new(&path), name)));

        // CUDA would create this device on first use, but with a helper that does not work inside
        // the image.
        if !Path::new("/dev/nvidia-uvm").exists() {
            run("nvidia-modprobe", &["--unified-memory", "--create-nvidia-device-file=0"]);
        }
        Some(Self(files))
    }

    /// Returns `(host path, path in the image)` pairs. Some host paths may not exist.
    pub(super) fn mounts(&self) -> impl Iterator<Item = (PathBuf, PathBuf)> {
        let path_in_image =
            |path: &Path| Path::new(MOUNT_FOLDER).join(path.file_name().unwrap_or_default());
        let files = self.0.iter().map(move |path| (path.clone(), path_in_image(path)));
        files.chain(PASSTHROUGH_PATHS.map(|path| (path.into(), path.into())))
    }

    /// Adds the driver to the library and program search paths. Call this after entering the image.
    pub(super) fn add_to_search_paths(environment: &mut BTreeMap<String, OsString>) {
        // Put the driver first, because the image may have libraries of another version.
        for name in [LIBRARY_PATH, "PATH"] {
            let mut search_path = OsString::from(MOUNT_FOLDER);
            if let Some(existing_path) =
                environment.get(name).filter(|existing_path| !existing_path.is_empty())
            {
                search_path.push(":");
                search_path.push(existing_path);
            }
            environment.insert(name.into(), search_path);
        }

        // Compilers such as Triton link against this name. The link may already exist.
        let _ = symlink(CUDA_LIBRARY, Path::new(MOUNT_FOLDER).join("libcuda.so"));

        // Also update the loader cache, for programs that override `LD_LIBRARY_PATH` or query
        // `ldconfig`. Errors are ignored, because not every image has such a cache.
        if fs::write("/etc/ld.so.conf.d/00-cohort-driver.conf", format!("{MOUNT_FOLDER}\n")).is_ok()
        {
            let _ = Command::new("/sbin/ldconfig").arg("-X").output();
        }
    }
}

fn is_library(name: &str) -> bool {
    LIBRARIES.iter().any(|library| name.starts_with(library))
}

/// Selects the driver's libraries from `ldconfig -p` lines such as `libcuda.so.1 (libc6,x86-64) =>
/// /usr/lib/x86_64-linux-gnu/libcuda.so.1`.
fn select_libraries(ldconfig_output: &str) -> Vec<PathBuf> {
    let mut paths_by_name = BTreeMap::new();
    for line in ldconfig_output.lines() {
        let Some((head, path)) = line.trim().split_once(" => ") else { continue };
        let (name, kind) = head.split_once(' ').unwrap_or_default();
        // Skip 32-bit libraries and the CUDA toolkit's link-time stubs. Like the loader, keep the
        // first library of each name.
        if is_library(name) && kind.contains("64") && !path.contains("/stubs/") {
            paths_by_name.entry(name).or_insert(path);
        }
    }
    paths_by_name.into_values().map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_is_found_among_the_libraries() {
        let ldconfig_output = "6 libs found in cache `/etc/ld.so.cache'
\tlibcuda.so.1 (libc6,x86-64) => /usr/local/cuda/lib64/stubs/libcuda.so.1
\tlibcuda.so.1 (libc6,x86-64) => /lib64/libcuda.so.1
\tlibcuda.so.1 (libc6,x86-64) => /older/libcuda.so.1
\tlibnvidia-gpucomp.so.570.64 (libc6) => /lib32/libnvidia-gpucomp.so.570.64
\tlibnvcuvid.so.1 (libc6,AArch64) => /lib64/libnvcuvid.so.1
\tlibcudart.so.12 (libc6,x86-64) => /lib64/libcudart.so.12\n";
        let expected = ["/lib64/libcuda.so.1", "/lib64/libnvcuvid.so.1"].map(Path::new);
        assert_eq!(select_libraries(ldconfig_output), expected);
    }
}
