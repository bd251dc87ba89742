//! Detects a job that is given a GPU but never uses it, for example because its PyTorch was built
//! without CUDA.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::host::procfs::descendants;

/// How long a process may run without using its GPU before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(120);
/// No warning is logged for a shorter run, because polling could have missed its GPU use.
const MIN_RUNTIME_FOR_WARNING: Duration = Duration::from_secs(5);
/// Path prefixes of the device files that CUDA opens. `/dev/dxg` is for WSL.
const DEVICE_PREFIXES: [&str; 2] = ["/dev/nvidia", "/dev/dxg"];
/// The oldest driver version that supports CUDA 13.
const MIN_CUDA_13_DRIVER: u32 = 580;

/// Returns whether this host has an NVIDIA driver.
pub(crate) fn has_driver() -> bool {
    ["/proc/driver/nvidia", "/dev/nvidiactl", "/dev/dxg"]
        .iter()
        .any(|path| Path::new(path).exists())
}

/// Returns the newest major CUDA version that the driver supports. Returns `None` if the kernel
/// module reports no version, as on WSL.
pub(crate) fn driver_cuda_version() -> Option<u32> {
    let files = ["/sys/module/nvidia/version", "/proc/driver/nvidia/version"];
    files.iter().find_map(|file| cuda_version_for_driver(&fs::read_to_string(file).ok()?))
}

fn cuda_version_for_driver(version: &str) -> Option<u32> {
    let major = |word: &str| word.split_once('.')?.0.parse::<u32>().ok();
    let driver = version.lines().next()?.split_whitespace().find_map(major)?;
    Some(if driver < MIN_CUDA_13_DRIVER { 12 } else { 13 })
}

/// Returns whether this host has AMD, Intel, Google or AWS accelerators, which workers do not
/// manage.
pub(crate) fn has_other_accelerators() -> bool {
    let devices = ["/dev/kfd", "/dev/accel", "/dev/accel0", "/dev/neuron0"];
    let has_intel_runtime = Path::new("/etc/OpenCL/vendors/intel.icd").exists();
    has_intel_runtime || devices.iter().any(|path| Path::new(path).exists())
}

/// Watches a process and its descendants until one of them opens a GPU.
pub(crate) struct IdleGpuWatcher {
    pid: u32,
    /// When `cluster exec` finished its setup and executed the user's binary.
    started_at: Option<Instant>,
    /// Set once the GPU has been opened or the warning has been issued.
    is_done: bool,
}

impl IdleGpuWatcher {
    /// Returns `None` if the kernel does not list child processes.
    pub(crate) fn for_process(pid: u32) -> Option<Self> {
        let can_list_children = Path::new("/proc/thread-self/children").exists();
        can_list_children.then_some(Self { pid, started_at: None, is_done: false })
    }

    /// Checks the process. Returns a warning for the log, at most once.
    pub(crate) fn poll(&mut self) -> Option<String> {
        if self.is_done {
            return None;
        }

        let executable_of = |process: &str| fs::read_link(format!("/proc/{process}/exe")).ok();
        let worker_executable = executable_of("self");
        if executable_of(&self.pid.to_string())
            .is_some_and(|executable| Some(executable) != worker_executable)
        {
            self.started_at.get_or_insert_with(Instant::now);
        }

        self.is_done = has_open_file(self.pid, &DEVICE_PREFIXES);
        let warning = self.warning_after(WARN_AFTER);
        self.is_done |= warning.is_some();
        warning
    }

    /// Returns a warning for a process that exited without using its GPU.
    pub(crate) fn finish(self) -> Option<String> {
        self.warning_after(MIN_RUNTIME_FOR_WARNING)
    }

    fn warning_after(&self, threshold: Duration) -> Option<String> {
        let runtime = self.started_at?.elapsed();
        (!self.is_done && runtime >= threshold).then(|| {
            format!(
                "cluster: the program has not used its GPU in {} s, only the CPU; check that it \
                 selects the GPU, and that its packages are built for CUDA",
                runtime.as_secs()
            )
        })
    }
}

/// Returns whether a process or any descendant has an open file whose path starts with one of
/// `prefixes`.
fn has_open_file(pid: u32, prefixes: &[&str]) -> bool {
    let entries = |path: String| fs::read_dir(path).into_iter().flatten().flatten();
    let has_prefix =
        |file: PathBuf| prefixes.iter().any(|prefix| file.to_string_lossy().starts_with(prefix));
    let mut files = descendants(pid.cast_signed())
        .into_iter()
        .flat_map(|(pid, _)| entries(format!("/proc/{pid}/fd")));
    files.any(|file| fs::read_link(file.path()).is_ok_and(has_prefix))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn parses_cuda_version_from_both_driver_files() {
        let proc_version = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  575.57.08  Release Build\nGCC version: 12.2.0\n";
        let versions =
            [proc_version, "580.65.06\n", "535.104.05\n", ""].map(cuda_version_for_driver);
        assert_eq!(versions, [Some(12), Some(13), Some(12), None]);
    }

    #[test]
    fn sees_descendant_files_and_warns_once() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "(exec 3</dev/zero; echo; read line); true"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
        child
            .stdout
            .as_mut()
            .expect("a pipe")
            .read_exact(&mut [0])
            .expect("it has opened the file");

        if let Some(mut watcher) = IdleGpuWatcher::for_process(child.id()) {
            assert!(has_open_file(child.id(), &["/dev/zero"]));
            assert_eq!(watcher.poll(), None);
            watcher.started_at = Some(watcher.started_at.expect("the program runs") - WARN_AFTER);
            assert!(watcher.poll().is_some_and(|warning| warning.contains("has not used its GPU")));
            assert_eq!((watcher.poll(), watcher.finish()), (None, None));
        }
        child.wait().expect("it ends with its input");
    }
}
