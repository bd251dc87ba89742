//! Records which files a run opens for appending.
//!
//! The final contents of a new `results.csv` do not show whether the run meant to add a line or to
//! replace the file. The worker therefore intercepts appending `open` calls with seccomp, along
//! with the calls handled in `moves.rs`.
//!
//! `cluster exec` and the worker shake hands over a socket. The process enables interception only
//! after the worker has shown that it can handle the calls, because they would otherwise fail.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::thread;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::unistd::geteuid;
use sha2::{Digest, Sha256};

use super::reads::FirstAccessWatcher;
use super::view::{RunView, open_overlay_control};
use super::watcher::WatcherEvent;
use super::{StartSnapshot, WorkingFolder, copy_path};
use crate::exec::namespace::upper_dir;
use crate::exec::seccomp::{FileSyscall, SyscallListener, copy_descriptor};
use crate::paths::normalize;
use crate::tasks::run_folder::notes::LogNotes;

/// Holds a NUL-terminated `LENGTH/PATH` entry per file. `LENGTH` is the size of the run's own
/// version before the append, and is empty if the run had no version of its own. `PATH` is absolute
/// only for a file in a parent folder (`parents.rs`).
const APPEND_LOG_FILE: &str = "appended";

/// Held by the worker while it watches one process.
pub(super) struct AppendWatchGuard(SocketAddr);

impl Drop for AppendWatchGuard {
    fn drop(&mut self) {
        // Unblocks the listener thread if the process never connected.
        let _ = UnixStream::connect_addr(&self.0);
    }
}

impl WorkingFolder {
    fn socket_address(&self) -> io::Result<SocketAddr> {
        let hash = Sha256::digest(self.run_dir.join(&self.process_label).as_os_str().as_bytes());
        SocketAddr::from_abstract_name(format!("cohort-appends-{}", api::hex(hash)))
    }

    /// Lets the worker watch this process and its children, if the host allows that.
    pub(crate) fn enable_syscall_interception(&self) -> io::Result<()> {
        let connection =
            self.socket_address().and_then(|address| UnixStream::connect_addr(&address));
        let handshake =
            connection.and_then(|mut worker| worker.read_exact(&mut [0]).map(|()| worker));
        let Ok(mut worker) = handshake else { return Ok(()) };

        let is_overlay = StartSnapshot::read(&self.run_dir).is_some_and(|start| start.is_overlay);
        let overlay_control =
            is_overlay.then(|| open_overlay_control(&self.user_folder).ok()).flatten();
        worker.write_all(&overlay_control.as_ref().map_or(-1, AsRawFd::as_raw_fd).to_ne_bytes())?;
        if worker.read_exact(&mut [0]).is_err() {
            return Ok(());
        }

        let Ok(syscalls) = SyscallListener::intercept_files() else { return Ok(()) };
        worker.write_all(&syscalls.descriptor().to_ne_bytes())?;
        worker.read_exact(&mut [0])
    }

    pub(super) fn watch_appends(
        &self,
        events: Sender<WatcherEvent>,
        notes: LogNotes,
    ) -> io::Result<AppendWatchGuard> {
        let address = self.socket_address()?;
        let working_folder = self.clone();
        let listener = UnixListener::bind_addr(&address)?;
        // If the thread fails, the merge falls back to file names and contents.
        thread::Builder::new()
            .name("appends".into())
            .spawn(move || drop(working_folder.handle_syscalls(listener, &events, &notes)))?;
        Ok(AppendWatchGuard(address))
    }

    /// Handles intercepted system calls until all watched processes have exited.
    fn handle_syscalls(
        &self,
        listener: UnixListener,
        events: &Sender<WatcherEvent>,
        notes: &LogNotes,
    ) -> io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        drop(listener);
        let peer = getsockopt(&stream, PeerCredentials)?;
        if peer.uid() != geteuid().as_raw() {
            return Ok(());
        }

        let pid = peer.pid().cast_unsigned();
        let mut fd_bytes = [0; 4];
        // Each byte written to the stream tells the process to continue with the handshake.
        stream.write_all(&[1])?;
        stream.read_exact(&mut fd_bytes)?;
        let overlay_control = copy_descriptor(pid, i32::from_ne_bytes(fd_bytes)).ok();
        if let Some(start) = StartSnapshot::read(&self.run_dir) {
            let view = RunView::open(self, &start, pid, overlay_control).ok();
            let first_accesses =
                view.as_ref().and_then(|view| FirstAccessWatcher::watch(self, view).ok());
            let _ = events.send(WatcherEvent::Started { view, first_accesses });
        }

        // Check that descriptors can be copied before the process enables interception.
        copy_descriptor(pid, libc::STDERR_FILENO)?;
        stream.write_all(&[1])?;
        stream.read_exact(&mut fd_bytes)?;
        let syscalls = SyscallListener::from_process(pid, i32::from_ne_bytes(fd_bytes))?;
        let mut append_log =
            File::options().create(true).append(true).open(self.run_dir.join(APPEND_LOG_FILE))?;
        stream.write_all(&[1])?;

        let mut logged_paths = BTreeSet::new();
        while let Some(call) = syscalls.receive_until_exit() {
            let path = match call.decode_file_syscall() {
                Some(FileSyscall::Link { target, link_path }) => {
                    syscalls
                        .respond(&call, self.handle_symlink(call.thread_id(), &target, &link_path));
                    continue;
                }
                Some(FileSyscall::Rename { from, to, may_replace }) => {
                    syscalls.respond(
                        &call,
                        self.handle_rename(call.thread_id(), &from, &to, may_replace, notes),
                    );
                    continue;
                }
                Some(FileSyscall::Append(path)) => normalize(&path).unwrap_or_default(),
                None => PathBuf::new(),
            };

            if let Some((logged_path, own_versions)) = self.locate_appended_file(&path)
                && logged_paths.insert(logged_path.clone())
            {
                let run_metadata = own_versions.iter().find_map(|it| it.symlink_metadata().ok());
                let length =
                    run_metadata.filter(fs::Metadata::is_file).map(|it| it.len().to_string());
                let length = format!("{}/", length.unwrap_or_default());
                let entry = [length.as_bytes(), logged_path.as_os_str().as_bytes(), b"\0"].concat();
                // Let the program continue even if the disk is full.
                let _ = append_log.write_all(&entry);
            }
            syscalls.respond(&call, None);
        }
        Ok(())
    }

    /// Returns the path under which a file is logged, and the places where the run's own version
    /// can be. Returns `None` for a file that the run shares anyway.
    fn locate_appended_file(&self, path: &Path) -> Option<(PathBuf, Vec<PathBuf>)> {
        let relative_to_folder = |folder: &Path| path.strip_prefix(folder).ok();
        let to_entry = |relative_path: &Path| {
            let run_roots = [upper_dir(&self.run_dir), self.copy_dir()];
            (relative_path.to_owned(), run_roots.map(|root| root.join(relative_path)).to_vec())
        };

        if let Some(relative_path) = relative_to_folder(&self.copy_dir()) {
            return Some(to_entry(relative_path));
        }
        // This comes before the user's folder, which often contains the ledger.
        if let Some(from_root) = relative_to_folder(&copy_path(&self.run_dir, Path::new("/"))) {
            return Some((Path::new("/").join(from_root), vec![path.to_owned()]));
        }
        relative_to_folder(&self.user_folder).map(to_entry)
    }
}

/// Returns the files that a run opened for appending, with their lengths at that time. Returns
/// `None` if the run was not watched.
pub(super) fn read_append_log(run_dir: &Path) -> Option<BTreeMap<PathBuf, Option<u64>>> {
    let append_log = fs::read(run_dir.join(APPEND_LOG_FILE)).ok()?;
    let mut lengths = BTreeMap::new();
    for entry in append_log.split(|byte| *byte == 0) {
        let Some(separator) = entry.iter().position(|byte| *byte == b'/') else { continue };
        let length = String::from_utf8_lossy(&entry[..separator]).parse::<u64>().ok();
        // The first entry wins, because the run's later processes see what the first one appended.
        lengths.entry(PathBuf::from(OsStr::from_bytes(&entry[separator + 1..]))).or_insert(length);
    }
    Some(lengths)
}
