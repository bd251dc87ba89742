//! Gives datasets blocking access to a channel in a folder or bucket.

use std::io::{self, Write};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, OnceLock, mpsc};

use data::{DataError, PendingRead, PrepareTask, StreamedFile, StreamedFiles, prepare_locally};
use store::{ChannelReader, StoreError};
use tokio::runtime::{Builder, Runtime};

use super::base_backup::BaseBackup;
use super::preparation::SharedPreparation;

/// Returns the runtime for the requests of all streams, which starts with the first request.
pub(super) fn stream_runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(2)
            // These read files. The allocator reserves megabytes for each thread.
            .max_blocking_threads(16)
            .thread_name("data-stream")
            .enable_all()
            .build()
    });
    RUNTIME.as_ref().map_err(io::Error::other)
}

/// A streamed channel.
#[derive(Debug)]
pub(super) struct StoreFiles {
    pub(super) channel: String,
    pub(super) uri: String,
    pub(super) reader: Arc<ChannelReader>,
    /// `None` without a cluster.
    pub(super) preparation: Option<SharedPreparation>,
    pub(super) is_optional: bool,
    /// The first read that failed.
    pub(super) failed_read: Arc<OnceLock<FailedRead>>,
    /// Serves the reads of a base model that fail at its source.
    pub(super) backup: Option<BaseBackup>,
}

#[derive(Debug)]
pub(super) struct FailedRead {
    file: usize,
    message: String,
    /// Whether a restart, perhaps on another host, may help.
    is_retryable: bool,
}

impl StoreFiles {
    fn run_tasks(
        &self,
        activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
        own_tasks: Range<usize>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        // A decoder may take a failed read for a damaged file. That finding must never be stored.
        let checked_compute = |task: usize, output: &mut dyn Write| {
            let result = compute(task, output);
            self.check_reads().and(result)
        };

        let label = format!("channel {}: {activity}", self.channel);
        let Some(preparation) = &self.preparation else {
            return prepare_locally(keys, &checked_compute);
        };

        let bytes_read = || self.reader.bytes_read();
        // Commands call this inside a runtime, whose threads must not block on another one.
        let run =
            || preparation.run(&label, &self.uri, keys, own_tasks, &checked_compute, &bytes_read);
        let result = std::thread::scope(|scope| scope.spawn(run).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn check_reads(&self) -> Result<(), DataError> {
        let Some(FailedRead { file, message, is_retryable }) = self.failed_read.get() else {
            return Ok(());
        };
        let error = DataError::Unreadable {
            channel: self.channel.clone(),
            path: self.file_path(*file),
            source: io::Error::other(message.clone()),
        };
        Err(if *is_retryable { DataError::Preparation(error.to_string()) } else { error })
    }
}

impl StreamedFiles for StoreFiles {
    fn file_count(&self) -> usize {
        self.reader.listing().file_count()
    }

    fn file(&self, file: usize) -> StreamedFile {
        let file = self.reader.listing().file(file);
        let version = self.reader.listing().file_version(&file);
        StreamedFile { path: file.path, bytes: file.object.bytes, version }
    }

    fn file_size(&self, file: usize) -> u64 {
        self.reader.listing().file_size(file)
    }

    fn file_path(&self, file: usize) -> PathBuf {
        self.reader.listing().file_path(file)
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        if let Some(backup) = self.backup.as_ref().filter(|backup| backup.replaces(file)) {
            return backup.start_read(file, range);
        }

        let runtime = match stream_runtime() {
            Ok(runtime) => runtime,
            Err(error) => return PendingRead::ready(Err(error)),
        };
        let _runtime_guard = runtime.enter();
        let task = self.reader.start_read(file, range.clone());
        let abort_handle = task.abort_handle();

        let (sender, receiver) = mpsc::sync_channel(1);
        let failed_read = Arc::clone(&self.failed_read);
        let backup = self.backup.clone();
        runtime.spawn(async move {
            let result = match task.await {
                Ok(result) => result.map(Vec::from).map_err(io::Error::other),
                Err(error) if error.is_cancelled() => return,
                Err(error) => Err(error.into()),
            };
            let result = match (result, backup) {
                (Err(error), Some(backup)) => backup.retry_read(file, range).await.ok_or(error),
                (result, _) => result,
            };
            if let Err(error) = &result {
                let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<StoreError>());
                let is_retryable =
                    matches!(cause, Some(StoreError::Host { .. } | StoreError::Unavailable { .. }));
                failed_read.get_or_init(|| FailedRead {
                    file,
                    message: error.to_string(),
                    is_retryable,
                });
            }
            // Sending fails if the dataset no longer needs the range.
            let _ = sender.send(result);
        });
        PendingRead::new(receiver, move || abort_handle.abort())
    }

    fn is_optional(&self) -> bool {
        self.is_optional
    }

    fn cache_key(&self, file: usize) -> String {
        let file = self.reader.listing().file(file);
        // A local file's ETag is `INODE SECONDS NANOSECONDS`, and its inode differs between hosts.
        let etag = file.object.etag.as_str();
        let version = etag.split_once(' ').map_or(etag, |(_inode, modified_at)| modified_at);
        format!("{} {version} {}", file.object.bytes, file.path.display())
    }

    fn prepare(
        &self,
        activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        self.run_tasks(activity, keys, compute, 0..keys.len())
    }

    fn prepare_lanes(
        &self,
        activity: &str,
        keys: &[String],
        compute: PrepareTask<'_>,
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        let own_lanes = self.preparation.as_ref().and_then(|it| it.own_lanes.clone());
        let lanes = own_lanes.unwrap_or(0..u32::MAX);
        self.run_tasks(activity, keys, compute, lanes.start as usize..lanes.end as usize)
    }
}
