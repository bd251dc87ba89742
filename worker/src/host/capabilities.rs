//! Tries the kernel features that programs need, so that the leader places work only where it can
//! run.
//!
//! The attempts run in a child process, `cluster probe-host`, because a process cannot leave a
//! namespace. They use the same functions as `cluster exec`.

mod remedy;

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use api::protocol::capabilities::{Capability, MissingCapability};
use nix::errno::Errno;
use tokio::process::Command;
use tokio::sync::OnceCell;
use tracing::warn;

pub(crate) use self::remedy::remedy;
use super::cgroup::ControlGroups;
use crate::exec::{self, namespace};

/// The hidden `cluster` subcommand.
const SUBCOMMAND: &str = "probe-host";
/// The attempts take milliseconds. This limit is only for a kernel that hangs in one of them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// Folders that the probe can cover with its own file system. Any one of them will do.
const MOUNT_POINTS: [&str; 3] = ["/dev/shm", "/tmp", "/run"];

/// Returns what this host refuses to the worker, or `None` if the probe does not run.
/// `overlay_dir` is where the worker keeps the overlays' changes.
pub(crate) async fn probe_worker(
    binary_path: &Path,
    control_groups: &ControlGroups,
    overlay_dir: &Path,
) -> Option<Vec<MissingCapability>> {
    let mut missing = probe_capabilities(binary_path).await?;
    if !missing.iter().any(|it| it.capability == Capability::Overlays) {
        missing.extend(super::overlay_disk::find_obstacle(overlay_dir));
    }
    if let Err(error) = control_groups.check_support() {
        let capability = Capability::Cgroups;
        let error = error.to_string();
        missing.push(MissingCapability { capability, error, remedy: remedy(capability) });
    }
    Some(missing)
}

/// Returns what this host refuses to this user and program, or `None` if the probe does not run.
/// Cgroups are left out, because they depend on what starts a worker. All workers of a process share
/// one probe.
pub async fn probe_capabilities(binary_path: &Path) -> Option<Vec<MissingCapability>> {
    static RESULT: OnceCell<Option<Vec<MissingCapability>>> = OnceCell::const_new();

    let probe = || async {
        let log_error = |error: &io::Error| warn!(%error, "cannot try what this host allows");
        run_probe(binary_path).await.inspect_err(log_error).ok()
    };
    RESULT.get_or_init(probe).await.clone()
}

async fn run_probe(binary_path: &Path) -> io::Result<Vec<MissingCapability>> {
    let mut command = Command::new(binary_path);
    command.arg(SUBCOMMAND).stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(PROBE_TIMEOUT, command.output()).await??;
    if !output.status.success() {
        return Err(io::Error::other(format!("`{SUBCOMMAND}` ended with {}", output.status)));
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Implements `cluster probe-host`: prints the missing capabilities as JSON. The process must have
/// one thread, and is of no other use afterwards.
///
/// # Errors
/// Fails if standard output is closed.
pub fn print_missing_capabilities() -> io::Result<()> {
    // Read the host's settings first, because the attempts change what this process sees.
    let host = remedy::HostSettings::read();

    let mut missing: Vec<MissingCapability> = Vec::new();
    for (capability, result) in try_capabilities() {
        if let Err(error) = result {
            let remedy = host.remedy(capability);
            missing.push(MissingCapability { capability, error: error.to_string(), remedy });
        }
    }
    Ok(serde_json::to_writer(io::stdout(), &missing)?)
}

/// Returns the result of each attempt. Without mounts, overlays and FUSE are not tried.
fn try_capabilities() -> Vec<(Capability, io::Result<()>)> {
    let in_child = |attempt: fn() -> Result<(), Errno>| {
        namespace::try_in_child(attempt).map_err(io::Error::from)
    };
    let tun = File::options().read(true).write(true).open(namespace::TUN_DEVICE);
    let mut results = vec![
        (Capability::UserNamespaces, in_child(namespace::enter_unmapped_user_namespace)),
        (Capability::NetworkNamespaces, in_child(namespace::enter_network)),
        (Capability::Tun, tun.map(drop)),
    ];

    match mount_scratch_folder() {
        Ok(folder) => {
            let fuse = exec::create_fuse_mount(folder, &folder.join("fuse"));
            results.push((Capability::Fuse, fuse.map(drop)));
            results.push((Capability::Overlays, enter_overlay(folder)));
        }
        Err(error) => results.insert(0, (Capability::Mounts, Err(error))),
    }
    results
}

/// Mounts a folder that disappears with this process.
fn mount_scratch_folder() -> io::Result<&'static Path> {
    let mut folders = MOUNT_POINTS.into_iter().map(Path::new);
    let folder = folders.find(|folder| folder.is_dir()).ok_or(io::ErrorKind::NotFound)?;

    namespace::ensure_entered()?;
    namespace::mount_tmpfs(folder, 0o700)?;
    Ok(folder)
}

/// Makes an overlay the root folder, as for an image.
fn enter_overlay(folder: &Path) -> io::Result<()> {
    let image = folder.join("image");
    let root = folder.join("root");
    fs::create_dir_all(image.join("old"))?;
    fs::create_dir_all(&root)?;

    namespace::overlay(&image, &folder.join("changes"), &root)?;
    Ok(namespace::change_root(&root, "old")?)
}
