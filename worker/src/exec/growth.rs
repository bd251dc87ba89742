//! Detects that a download or conversion is making progress, even in another process, by watching
//! its folders.

use std::fs;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Far below a replica's start deadline.
const REPORT_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 10 });

/// Runs `work`, and meanwhile calls `on_growth` whenever the size of `folders` has changed.
pub(super) fn watch_growth<T>(
    folders: &[&Path],
    on_growth: impl Fn() + Send,
    work: impl FnOnce() -> T,
) -> T {
    std::thread::scope(|scope| {
        let (stop_sender, stop_receiver) = mpsc::channel::<()>();
        let watcher = scope.spawn(move || {
            let mut previous_bytes = 0;
            while stop_receiver.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let bytes: u64 = folders.iter().copied().map(folder_bytes).sum();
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
pub(super) fn folder_bytes(folder: &Path) -> u64 {
    let entry_bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => folder_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(entry_bytes).sum()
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
        watch_growth(&[folder.path()], || sender.send(()).expect("sent"), write_files);
        assert!(reports.try_recv().is_err());
    }
}
