//! Gives the worker a process's *view* of the filesystem, including its mounts and image. Saved
//! symlinks are resolved in this view, so that they point where the program intended and never
//! escape its image.
//!
//! When the launcher, `cluster exec`, has mounted everything, it connects to a socket and waits.
//! The worker then opens the launcher's root folder and mount namespace, which keeps them alive
//! after the process exits.

use std::ffi::OsString;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Generation;
use nix::errno::Errno;
use nix::unistd::geteuid;
use sha2::{Digest, Sha256};

/// The environment variable with the metrics file's path, which is unique per process.
pub(crate) const METRICS_FILE_VARIABLE: &str = "CLUSTER_METRICS_FILE";
/// The limit on symlinks followed for one path, as in Linux.
const MAX_SYMLINKS: u32 = 40;
/// How long a process waits for a busy worker.
const WORKER_TIMEOUT: Duration = Duration::from_secs(30);

/// The process behind the streamed channels of a program that has exited.
pub(crate) trait MountServer: Debug + Send + Sync {
    fn is_alive(&self) -> bool;

    /// Kills the server if it is waiting for its store, so that reads fail instead of blocking.
    fn disconnect_if_stalled(&self);
}

/// The filesystem as one process sees it.
#[derive(Debug)]
pub(crate) struct ProcessView {
    root: File,
    _mounts: Option<File>,
    /// Keeps the streamed channels among the mounts readable.
    pub(crate) channel_server: OnceLock<Arc<dyn MountServer>>,
}

/// Derives the socket's address from the process's metrics file, which is unique on this host.
fn socket_address(metrics_file: &Path, generation: &str) -> io::Result<SocketAddr> {
    let hash =
        Sha256::new().chain_update(metrics_file.as_os_str().as_bytes()).chain_update(generation);
    SocketAddr::from_abstract_name(format!("cohort-view-{}", api::hex(hash.finalize())))
}

/// Lets the worker open this process's view. Has no effect for a replica, which saves no files.
pub(crate) fn offer_view() {
    let metrics_file = PathBuf::from(std::env::var_os(METRICS_FILE_VARIABLE).unwrap_or_default());
    let generation = std::env::var("COHORT_GENERATION").unwrap_or_default();
    // Errors are ignored: without the view, the worker logs the symlinks that it cannot follow.
    let _ = socket_address(&metrics_file, &generation).and_then(|address| {
        let mut worker = UnixStream::connect_addr(&address)?;
        worker.set_read_timeout(Some(WORKER_TIMEOUT))?;
        worker.read(&mut [0])
    });
}

impl ProcessView {
    /// Starts listening, and returns a future that yields the view and the connection. The process
    /// resumes when the connection is dropped. `user` is the process's UID, if it differs from the
    /// worker's.
    pub(super) fn listen(
        metrics_file: &Path,
        generation: Generation,
        user: Option<u32>,
    ) -> io::Result<impl Future<Output = io::Result<(Self, tokio::net::UnixStream)>> + use<>> {
        let listener =
            UnixListener::bind_addr(&socket_address(metrics_file, &generation.0.to_string())?)?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let user = user.unwrap_or(geteuid().as_raw());

        Ok(async move {
            loop {
                let (connection, _) = listener.accept().await?;
                let peer = connection.peer_cred()?;
                if let Some(pid) = peer.pid().filter(|_| peer.uid() == user) {
                    let mounts = File::open(format!("/proc/{pid}/ns/mnt")).ok();
                    let root = File::open(format!("/proc/{pid}/root"))?;
                    return Ok((
                        Self { root, _mounts: mounts, channel_server: OnceLock::new() },
                        connection,
                    ));
                }
            }
        })
    }

    /// Returns the view of a process whose root folder is `root`.
    #[cfg(test)]
    pub(crate) fn from_root(root: &Path) -> Self {
        Self {
            root: File::open(root).expect("a folder"),
            _mounts: None,
            channel_server: OnceLock::new(),
        }
    }

    /// Maps a symlink-free path in the view to a path that the worker can open.
    pub(crate) fn locate(&self, path: &Path) -> PathBuf {
        let root = crate::paths::fd_path(&self.root);
        root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Resolves all symlinks in an absolute path, as the process would.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let reversed_components =
            |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
        let mut resolved = PathBuf::from("/");
        let mut remaining = reversed_components(path);
        let mut link_count = 0;
        while let Some(component) = remaining.pop() {
            if component == ".." {
                resolved.pop();
            } else if component == "/" {
                resolved = component.into();
            } else if component != "." {
                resolved.push(component);
                if self.locate(&resolved).symlink_metadata()?.is_symlink() {
                    link_count += 1;
                    if link_count > MAX_SYMLINKS {
                        return Err(Errno::ELOOP.into());
                    }
                    remaining.extend(reversed_components(&fs::read_link(self.locate(&resolved))?));
                    resolved.pop();
                }
            }
        }
        Ok(resolved)
    }
}
