//! Which files a run opens for appending. Two runs that create `results.csv` leave the same traces, whether each means to
//! add its line or to write the whole file. So the kernel tells the worker about these calls, and about those of `moves.rs`.
//!
//! `cluster exec` and the worker talk over a socket. The process intercepts its calls only when the worker has shown that it
//! can take them over, because they would fail without anybody to answer.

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

use super::reads::FirstUses;
use super::view::{View, open_overlay_control};
use super::watcher::Event;
use super::{Start, Working};
use crate::exec::namespace::upper;
use crate::exec::seccomp::{Calls, FileCall, copy_descriptor};
use crate::paths::normal;
use crate::tasks::run_folder::notes::Notes;

/// For each file `LENGTH/PATH` and a NUL. The length is that of the run's own version before it has appended, or empty.
const FILE: &str = "appended";

/// The worker's side, for one process.
pub(super) struct Watching(SocketAddr);

impl Drop for Watching {
    fn drop(&mut self) {
        // This ends the thread if the process has never connected.
        let _ = UnixStream::connect_addr(&self.0);
    }
}

impl Working {
    fn address(&self) -> io::Result<SocketAddr> {
        let hash = Sha256::digest(self.own.join(&self.process).as_os_str().as_bytes());
        SocketAddr::from_abstract_name(format!("cohort-appends-{}", api::hex(hash)))
    }

    /// Lets the worker watch this process and its children, if the host allows that.
    pub(crate) fn offer_appends(&self) -> io::Result<()> {
        let connected = self.address().and_then(|address| UnixStream::connect_addr(&address));
        let accepted =
            connected.and_then(|mut worker| worker.read_exact(&mut [0]).map(|()| worker));
        let Ok(mut worker) = accepted else { return Ok(()) };

        let is_overlay = Start::read(&self.own).is_some_and(|start| start.is_overlay);
        let control = is_overlay.then(|| open_overlay_control(&self.folder).ok()).flatten();
        worker.write_all(&control.as_ref().map_or(-1, AsRawFd::as_raw_fd).to_ne_bytes())?;
        if worker.read_exact(&mut [0]).is_err() {
            return Ok(());
        }

        let Ok(calls) = Calls::of_files() else { return Ok(()) };
        worker.write_all(&calls.descriptor().to_ne_bytes())?;
        worker.read_exact(&mut [0])
    }

    pub(super) fn watch_appends(
        &self,
        events: Sender<Event>,
        notes: Notes,
    ) -> io::Result<Watching> {
        let (address, own) = (self.address()?, self.clone());
        let listener = UnixListener::bind_addr(&address)?;
        // Without it, the merge goes by the names and the content of the files.
        thread::Builder::new()
            .name("appends".into())
            .spawn(move || drop(own.answer(listener, &events, &notes)))?;
        Ok(Watching(address))
    }

    /// Returns when all processes that it watches have ended.
    fn answer(
        &self,
        listener: UnixListener,
        events: &Sender<Event>,
        notes: &Notes,
    ) -> io::Result<()> {
        let (mut process, _) = listener.accept()?;
        drop(listener);
        let peer = getsockopt(&process, PeerCredentials)?;
        if peer.uid() != geteuid().as_raw() {
            return Ok(());
        }
        let (pid, mut number) = (peer.pid().cast_unsigned(), [0; 4]);
        process.write_all(&[1])?;
        process.read_exact(&mut number)?;
        let control = copy_descriptor(pid, i32::from_ne_bytes(number)).ok();
        if let Some(start) = Start::read(&self.own) {
            let view = View::open(self, &start, pid, control).ok();
            let first_uses = view.as_ref().and_then(|view| FirstUses::watch(self, view).ok());
            let _ = events.send(Event::Started { start, view, first_uses });
        }

        copy_descriptor(pid, libc::STDERR_FILENO)?;
        process.write_all(&[1])?;
        process.read_exact(&mut number)?;
        let calls = Calls::of_process(pid, i32::from_ne_bytes(number))?;
        let mut list = File::options().create(true).append(true).open(self.own.join(FILE))?;
        process.write_all(&[1])?;
        let (roots, mut known) = ([self.copy(), self.folder.clone()], BTreeSet::new());
        while let Some(call) = calls.next_of_living() {
            let path = match call.of_files() {
                Some(FileCall::Link { target, at }) => {
                    calls.answer(&call, self.link(call.thread(), &target, &at));
                    continue;
                }
                Some(FileCall::Rename { from, to, may_replace }) => {
                    calls.answer(
                        &call,
                        self.rename(call.thread(), (&from, &to), may_replace, notes),
                    );
                    continue;
                }
                Some(FileCall::Append(path)) => normal(&path).unwrap_or_default(),
                None => PathBuf::new(),
            };
            if let Some(inside) = roots.iter().find_map(|root| path.strip_prefix(root).ok())
                && known.insert(inside.to_owned())
            {
                let places = [upper(&self.own), self.copy()];
                let own = places.iter().find_map(|it| it.join(inside).symlink_metadata().ok());
                let length = own.filter(fs::Metadata::is_file).map(|it| it.len().to_string());
                let length = format!("{}/", length.unwrap_or_default());
                let entry = [length.as_bytes(), inside.as_os_str().as_bytes(), b"\0"].concat();
                // The program goes on, also if the disk is full.
                let _ = list.write_all(&entry);
            }
            calls.answer(&call, None);
        }
        Ok(())
    }
}

/// The files that a run has opened for appending, with these lengths. `None`: it was not watched. `own`: its folder in the ledger.
pub(super) fn appended(own: &Path) -> Option<BTreeMap<PathBuf, Option<u64>>> {
    let list = fs::read(own.join(FILE)).ok()?;
    let mut all = BTreeMap::new();
    for entry in list.split(|byte| *byte == 0) {
        let Some(at) = entry.iter().position(|byte| *byte == b'/') else { continue };
        let length = String::from_utf8_lossy(&entry[..at]).parse::<u64>().ok();
        // Further processes of the run find what the first one has appended.
        all.entry(PathBuf::from(OsStr::from_bytes(&entry[at + 1..]))).or_insert(length);
    }
    Some(all)
}
