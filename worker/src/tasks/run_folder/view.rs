//! The files as a process sees them, with its mounts and its image. The worker follows the links that a program saves in
//! this view, so that they lead to what the program has meant, and never out of its image.
//!
//! When `cluster exec` has mounted everything, it connects to a socket and waits. The worker opens its root folder and its
//! mount namespace, which then outlive the process.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Generation;
use nix::errno::Errno;
use nix::unistd::geteuid;
use sha2::{Digest, Sha256};

/// The variable with the path of the metrics. It is different for each process.
pub(crate) const METRICS_FILE: &str = "CLUSTER_METRICS_FILE";
/// Links on the way to one file, as in Linux.
const LINKS_MAX: u32 = 40;
/// How long a process waits for a busy worker.
const PATIENCE: Duration = Duration::from_secs(30);

/// The files of one process.
#[derive(Debug)]
pub(crate) struct View {
    root: File,
    _mounts: Option<File>,
}

/// `metrics`: the file of a process, which no other one on this host has.
fn address(metrics: &Path, generation: &str) -> io::Result<SocketAddr> {
    let hash = Sha256::new().chain_update(metrics.as_os_str().as_bytes()).chain_update(generation);
    SocketAddr::from_abstract_name(format!("cohort-view-{}", api::hex(hash.finalize())))
}

/// Lets the worker open the view of this process. Nobody listens for a replica, which saves nothing.
pub(crate) fn offer_view() {
    let metrics = PathBuf::from(std::env::var_os(METRICS_FILE).unwrap_or_default());
    let generation = std::env::var("COHORT_GENERATION").unwrap_or_default();
    // Without the view, the worker names the links that it cannot follow.
    let _ = address(&metrics, &generation).and_then(|address| {
        let mut worker = UnixStream::connect_addr(&address)?;
        worker.set_read_timeout(Some(PATIENCE))?;
        worker.read(&mut [0])
    });
}

impl View {
    /// Begins to listen. The result waits for the offer of the process, which goes on when its connection is dropped.
    /// `user`: that of the process, unless it is the worker's.
    pub(super) fn expect(
        metrics: &Path,
        generation: Generation,
        user: Option<u32>,
    ) -> io::Result<impl Future<Output = io::Result<(Self, tokio::net::UnixStream)>> + use<>> {
        let listener = UnixListener::bind_addr(&address(metrics, &generation.0.to_string())?)?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let user = user.unwrap_or(geteuid().as_raw());
        Ok(async move {
            loop {
                let (process, _) = listener.accept().await?;
                let peer = process.peer_cred()?;
                if let Some(pid) = peer.pid().filter(|_| peer.uid() == user) {
                    let mounts = File::open(format!("/proc/{pid}/ns/mnt")).ok();
                    let root = File::open(format!("/proc/{pid}/root"))?;
                    return Ok((Self { root, _mounts: mounts }, process));
                }
            }
        })
    }

    /// The view of a process whose root folder is `root`.
    #[cfg(test)]
    pub(crate) fn of_folder(root: &Path) -> Self {
        Self { root: File::open(root).expect("a folder"), _mounts: None }
    }

    /// Where the worker finds a path of the process that contains no links.
    pub(crate) fn locate(&self, path: &Path) -> PathBuf {
        let root = crate::paths::descriptor(&self.root);
        root.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The path that remains when the process follows all links in an absolute path.
    pub(crate) fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let parts = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
        let (mut done, mut todo, mut links) = (PathBuf::from("/"), parts(path), 0);
        while let Some(part) = todo.pop() {
            if part == ".." {
                done.pop();
            } else if part == "/" {
                done = part.into();
            } else if part != "." {
                done.push(part);
                if self.locate(&done).symlink_metadata()?.is_symlink() {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::ELOOP.into());
                    }
                    todo.extend(parts(&fs::read_link(self.locate(&done))?));
                    done.pop();
                }
            }
        }
        Ok(done)
    }
}
