//! Gives access to a base model's files, in a local folder or through a stream.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use api_job::job::BASE_CHANNEL;
use api_job::weight_index::is_shard_name;
use data::{DataError, PendingRead, StreamedFiles, finish_read};

use crate::error::AlgorithmError;

/// The unit of verification, and of local reads. Stored checksums depend on it.
pub(super) const PAGE_BYTES: usize = 32 << 10;
/// The host's cache keeps reads of this size, even if it cannot hold the whole model.
const MIN_REQUEST_BYTES: usize = 512 << 10;
pub(super) const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Requests grow with the file, because object stores limit their rate.
const TARGET_REQUESTS_PER_FILE: usize = 1024;
const READS_IN_FLIGHT: usize = 8;
/// Bounds the memory for a JSON file. `model.json` includes the tokenizer.
const MAX_METADATA_BYTES: usize = 1 << 30;

/// The folder of a base model.
pub(super) struct ModelFolder {
    path: PathBuf,
    stream: Option<Arc<dyn StreamedFiles>>,
    /// The number of each file in the stream.
    file_numbers: BTreeMap<PathBuf, usize>,
}

/// One file of a base model.
pub(super) struct ModelFile {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) bytes: usize,
    access: FileAccess,
}

enum FileAccess {
    /// An open file stays readable if the model is deleted or replaced during the job.
    Local(File),
    Streamed {
        stream: Arc<dyn StreamedFiles>,
        number: usize,
    },
}

impl ModelFolder {
    pub(super) fn new(path: &Path, stream: Option<Arc<dyn StreamedFiles>>) -> Self {
        let mut file_numbers = BTreeMap::new();
        if let Some(stream) = &stream {
            file_numbers
                .extend((0..stream.file_count()).map(|file| (stream.file_path(file), file)));
        }
        Self { path: path.to_owned(), stream, file_numbers }
    }

    /// Returns a file's size, or `None` if it does not exist.
    pub(super) fn file_size(&self, name: &str) -> Option<usize> {
        let bytes = match &self.stream {
            Some(stream) => stream.file_size(*self.file_numbers.get(Path::new(name))?),
            None => self.path.join(name).metadata().ok()?.len(),
        };
        Some(bytes as usize)
    }

    /// Returns the name of the first file that is named like a shard.
    pub(super) fn first_shard(&self) -> Option<String> {
        let mut names = Vec::from_iter(self.file_numbers.keys().cloned());
        if self.stream.is_none() {
            let entries = self.path.read_dir().ok()?.flatten();
            names.extend(entries.map(|entry| PathBuf::from(entry.file_name())));
        }
        names.iter().map(|name| name.display().to_string()).filter(|name| is_shard_name(name)).min()
    }

    /// Opens a file, directly if it is on this host.
    pub(super) fn open(&self, name: &str) -> Result<ModelFile, AlgorithmError> {
        self.open_with(name, self.stream.as_ref().filter(|_| !self.path.is_dir()))
    }

    /// Identifies a file's listed version in the keys of the tasks that read it.
    pub(super) fn cache_key(&self, name: &str) -> String {
        match self.stream.as_ref().zip(self.file_numbers.get(Path::new(name))) {
            Some((stream, number)) => stream.cache_key(*number),
            None => name.to_owned(),
        }
    }

    /// Fails if a directly opened file no longer has the version in its [`Self::cache_key`]. The
    /// stream checks that with every read, so one byte is enough.
    pub(super) fn check_version(&self, file: &ModelFile) -> Result<(), AlgorithmError> {
        if self.stream.is_none() || matches!(file.access, FileAccess::Streamed { .. }) {
            return Ok(());
        }

        let streamed_file = self.open_with(&file.name, self.stream.as_ref())?;
        let first_byte = streamed_file.start_read(0..file.bytes.min(1));
        finish_read(&first_byte).map(drop).map_err(|error| read_error(&file.path, error))
    }

    fn open_with(
        &self,
        name: &str,
        stream: Option<&Arc<dyn StreamedFiles>>,
    ) -> Result<ModelFile, AlgorithmError> {
        let path = self.path.join(name);
        let missing = || AlgorithmError::model_file(&path, "the file is missing");
        let unreadable = |error: io::Error| AlgorithmError::model_file(&path, error.to_string());
        let access = match stream {
            Some(stream) => {
                let number = *self.file_numbers.get(Path::new(name)).ok_or_else(missing)?;
                FileAccess::Streamed { stream: Arc::clone(stream), number }
            }
            None => FileAccess::Local(File::open(&path).map_err(unreadable)?),
        };

        let bytes = self.file_size(name).ok_or_else(missing)?;
        Ok(ModelFile { name: name.to_owned(), path, bytes, access })
    }

    /// Returns the result of one task per key. If the model is streamed, the ranks divide the
    /// tasks: see [`StreamedFiles::prepare`].
    pub(super) fn run_tasks(
        &self,
        activity: &str,
        keys: &[String],
        compute: impl Fn(usize) -> Result<Vec<u8>, AlgorithmError> + Sync,
    ) -> Result<Vec<Vec<u8>>, AlgorithmError> {
        let Some(stream) = &self.stream else { return (0..keys.len()).map(compute).collect() };

        // A task can only return a `DataError`, so keep any other error here.
        let model_error: OnceLock<AlgorithmError> = OnceLock::new();
        let write_result = |task: usize, output: &mut dyn Write| match compute(task) {
            Ok(result) => {
                output.write_all(&result).map_err(|error| DataError::Preparation(error.to_string()))
            }
            Err(AlgorithmError::Data(error)) => Err(error),
            Err(error) => {
                Err(DataError::Preparation(model_error.get_or_init(|| error).to_string()))
            }
        };
        let results = stream.prepare(activity, keys, &write_result);
        if let Some(error) = model_error.into_inner() {
            return Err(error);
        }

        let results = results?;
        let reads =
            (0..keys.len()).map(|task| results.start_read(task, 0..results.file_size(task)));
        let contents: io::Result<Vec<_>> = read_ahead(reads).collect();
        contents.map_err(|error| read_error(Path::new("prepared data"), error))
    }
}

impl ModelFile {
    /// Returns the size of the aligned windows in which to read the file: a power of two. All ranks
    /// request the same windows, so those on one host share them through its cache.
    pub(super) fn window_bytes(&self) -> usize {
        match self.access {
            FileAccess::Local(_) => PAGE_BYTES,
            FileAccess::Streamed { .. } => (self.bytes / TARGET_REQUESTS_PER_FILE)
                .next_power_of_two()
                .clamp(MIN_REQUEST_BYTES, MAX_REQUEST_BYTES),
        }
    }

    /// Reads the windows that begin at `starts`. The file's last window can be shorter.
    pub(super) fn read_windows(
        &self,
        starts: Vec<usize>,
        window_bytes: usize,
    ) -> impl Iterator<Item = Result<Vec<u8>, AlgorithmError>> {
        let start_read =
            move |start: usize| self.start_read(start..self.bytes.min(start + window_bytes));
        let convert_error = move |error: io::Error| match error.kind() {
            ErrorKind::UnexpectedEof => self.changed_error(),
            _ => read_error(&self.path, error),
        };
        read_ahead(starts.into_iter().map(start_read)).map(move |read| read.map_err(convert_error))
    }

    /// Reads a whole JSON file.
    pub(super) fn read_metadata(&self) -> Result<Vec<u8>, AlgorithmError> {
        if self.bytes > MAX_METADATA_BYTES {
            let message =
                format!("has {} bytes, expected at most {MAX_METADATA_BYTES}", self.bytes);
            return Err(AlgorithmError::model_file(&self.path, message));
        }
        finish_read(&self.start_read(0..self.bytes)).map_err(|error| read_error(&self.path, error))
    }

    /// Reports that the file no longer has the content that was hashed.
    pub(super) fn changed_error(&self) -> AlgorithmError {
        let message = "the weights of `[model] from` are damaged or have changed during the job: \
                       restore them, and resume it";
        AlgorithmError::model_file(&self.path, message)
    }

    fn start_read(&self, range: Range<usize>) -> PendingRead {
        match &self.access {
            FileAccess::Local(file) => {
                let mut bytes = vec![0; range.len()];
                let result = file.read_exact_at(&mut bytes, range.start as u64);
                PendingRead::ready(result.map(|()| bytes))
            }
            FileAccess::Streamed { stream, number } => {
                stream.start_read(*number, range.start as u64..range.end as u64)
            }
        }
    }
}

/// Yields the results of `reads` in order, while the next few are already running.
fn read_ahead(
    mut reads: impl Iterator<Item = PendingRead>,
) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut running: VecDeque<PendingRead> = VecDeque::new();
    std::iter::from_fn(move || {
        let free_slots = READS_IN_FLIGHT - running.len();
        running.extend(reads.by_ref().take(free_slots));
        running.pop_front().map(|read| finish_read(&read))
    })
}

fn read_error(path: &Path, source: io::Error) -> AlgorithmError {
    DataError::Unreadable { channel: BASE_CHANNEL.into(), path: path.to_owned(), source }.into()
}
