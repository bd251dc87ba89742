//! Tells a replica that its model is being downloaded or converted, which extends its start
//! deadline. `serve/src/engine.rs` reads the messages.

use std::fs;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::sys::socket::{MsgFlags, send};

use crate::exec::ExecError;
use crate::exec::cache::{EntryRecipe, HostCache};

/// Holds the descriptor of the socket to the replica.
const SOCKET_VARIABLE: &str = "COHORT_SOCKET";
/// Far below the start deadline.
const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });

/// Calls [`HostCache::ensure_and_pin`], and reports `activity` while the entry grows. This includes
/// the wait for another replica that is creating the same entry.
pub(super) fn ensure_with_progress(
    cache: &HostCache,
    name: &str,
    recipe: &EntryRecipe,
    activity: &str,
) -> Result<PathBuf, ExecError> {
    let folder = cache.0.join(name);
    if !folder.exists() {
        eprintln!("cluster: {activity}");
    }
    watch_growth(&folder, || report(activity), || cache.ensure_and_pin(name, recipe))
}

/// Runs `work`, and meanwhile calls `on_growth` whenever the size of `folder` has changed.
fn watch_growth<T>(folder: &Path, on_growth: impl Fn() + Send, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        let (stop_sender, stop_receiver) = mpsc::channel::<()>();
        let watcher = scope.spawn(move || {
            let mut previous_bytes = 0;
            while stop_receiver.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let bytes = folder_bytes(folder);
                if bytes != previous_bytes {
                    on_growth();
                }
                previous_bytes = bytes;
            }
        });

        let result = work();
        drop(stop_sender);
        // Unlike the scope, this waits for the thread's exit, which entering a namespace requires.
        let _ = watcher.join();
        result
    })
}

/// Adds up the file sizes below a folder. Skips files that are renamed in the meantime.
fn folder_bytes(folder: &Path) -> u64 {
    let entry_bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => folder_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(entry_bytes).sum()
}

fn report(activity: &str) {
    let socket = std::env::var(SOCKET_VARIABLE).ok().and_then(|text| text.parse::<RawFd>().ok());
    let Some(socket) = socket else { return };

    let json = serde_json::Value::from(activity).to_string();
    let message = [&(json.len() as u32).to_le_bytes()[..], json.as_bytes()].concat();
    // If the replica is gone, this process is about to be killed.
    let _ = send(socket, &message, MsgFlags::MSG_NOSIGNAL);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_change_of_size_is_reported_once() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = folder.path().join("files");
        let (sender, reports) = mpsc::channel();

        let write_files = || {
            fs::create_dir(&files).expect("created");
            for name in ["first", "second"] {
                fs::write(files.join(name), "x").expect("written");
                reports.recv_timeout(Duration::from_secs(30)).expect("a report");
            }
        };
        watch_growth(folder.path(), || sender.send(()).expect("sent"), write_files);
        assert!(reports.try_recv().is_err());
    }
}
