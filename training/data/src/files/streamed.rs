//! The interface through which a dataset reads files that need not be on this host.

use std::fmt::{self, Debug};
use std::io::{self, Write};
use std::ops::{Deref, Range};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use super::local_streams::prepare_locally;
use crate::error::DataError;

/// Writes the result of the task with the given number. See [`StreamedFiles::prepare`].
pub type PrepareTask<'a> = &'a (dyn Fn(usize, &mut dyn Write) -> Result<(), DataError> + Sync);

/// One file of a streamed channel.
#[derive(Clone, Debug)]
pub struct StreamedFile {
    /// The path within the channel.
    pub path: PathBuf,
    /// The file's size.
    pub bytes: u64,
    /// Changes whenever the content does: an ETag, or a local file's modification time.
    pub version: String,
}

/// The files of a streamed channel, numbered in the order of their paths.
pub trait StreamedFiles: Debug + Send + Sync {
    /// Returns the number of files.
    fn file_count(&self) -> usize;

    /// Describes a file.
    fn file(&self, file: usize) -> StreamedFile;

    /// Returns a file's size.
    fn file_size(&self, file: usize) -> u64 {
        self.file(file).bytes
    }

    /// Returns a file's path within the channel.
    fn file_path(&self, file: usize) -> PathBuf {
        self.file(file).path
    }

    /// Starts reading a byte range of a file. The read yields the whole range, or fails.
    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead;

    /// Returns whether a dataset may still ask for these files to be loaded into memory, with
    /// [`DataError::NotStreamed`].
    fn is_optional(&self) -> bool {
        false
    }

    /// Identifies a file's name and content, for the keys of the tasks that read it.
    fn cache_key(&self, file: usize) -> String {
        let StreamedFile { path, bytes, version } = self.file(file);
        format!("{bytes} {version} {}", path.display())
    }

    /// Runs one deterministic task per key, and returns their results as files in the same order.
    /// A key must contain everything that its result depends on. `activity`, such as "tokenizing",
    /// labels the progress.
    ///
    /// In a job, the ranks divide the tasks among themselves, and later jobs reuse the results.
    ///
    /// # Errors
    /// Fails if a task or one of its reads does. Its result is then not stored.
    fn prepare(
        &self,
        _activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        prepare_locally(keys, compute)
    }

    /// Works like [`Self::prepare`], with one task per lane. A rank leaves other ranks' lanes to
    /// them, unless they are long overdue.
    fn prepare_lanes(
        &self,
        activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        self.prepare(activity, keys, compute)
    }
}

/// Receives the result of one read. Dropping it cancels the read.
pub struct PendingRead {
    receiver: Receiver<io::Result<Vec<u8>>>,
    cancel: Box<dyn Fn() + Send>,
}

impl PendingRead {
    /// Wraps a running read. `cancel` is also called if the read has finished.
    pub fn new(
        receiver: Receiver<io::Result<Vec<u8>>>,
        cancel: impl Fn() + Send + 'static,
    ) -> Self {
        Self { receiver, cancel: Box::new(cancel) }
    }

    /// Wraps a finished read.
    pub fn ready(result: io::Result<Vec<u8>>) -> Self {
        let (sender, receiver) = mpsc::sync_channel(1);
        sender.send(result).expect("the receiver exists");
        Self::new(receiver, || ())
    }
}

impl Deref for PendingRead {
    type Target = Receiver<io::Result<Vec<u8>>>;

    fn deref(&self) -> &Self::Target {
        &self.receiver
    }
}

impl Drop for PendingRead {
    fn drop(&mut self) {
        (self.cancel)();
    }
}

impl Debug for PendingRead {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PendingRead")
    }
}

/// Blocks until a read has finished.
pub fn finish_read(read: &PendingRead) -> io::Result<Vec<u8>> {
    read.recv().map_err(io::Error::other)?
}
