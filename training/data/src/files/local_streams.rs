//! Streamed files that need no cluster: in memory, or in a temporary file.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use super::source::DataSource;
use super::streamed::{PendingRead, PrepareTask, StreamedFile, StreamedFiles};
use crate::error::DataError;

/// A channel whose files are in memory, for tests and fuzzers.
#[derive(Debug)]
pub struct InMemoryFiles(Vec<(StreamedFile, Vec<u8>)>);

impl InMemoryFiles {
    /// Creates a channel from paths and contents in any order.
    pub fn shared(
        files: impl IntoIterator<Item = (impl Into<PathBuf>, Vec<u8>)>,
    ) -> Arc<dyn StreamedFiles> {
        let mut files = Vec::from_iter(files.into_iter().map(|(path, content)| {
            let version = blake3::hash(&content).to_string();
            (StreamedFile { path: path.into(), bytes: content.len() as u64, version }, content)
        }));
        files.sort_by(|(left, _), (right, _)| left.path.cmp(&right.path));
        Arc::new(Self(files))
    }
}

impl StreamedFiles for InMemoryFiles {
    fn file_count(&self) -> usize {
        self.0.len()
    }

    fn file(&self, file: usize) -> StreamedFile {
        self.0[file].0.clone()
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        let bytes = self.0[file].1.get(range.start as usize..range.end as usize);
        PendingRead::ready(bytes.map(Vec::from).ok_or(ErrorKind::UnexpectedEof.into()))
    }
}

/// The results of preparation tasks, in one file that disappears with this process.
#[derive(Debug)]
struct TemporaryResults {
    file: File,
    /// The start of each result, and the end of the last one.
    offsets: Vec<u64>,
}

/// Runs all tasks of [`StreamedFiles::prepare`] in this process.
pub fn prepare_locally(
    keys: &[String],
    compute: PrepareTask<'_>,
) -> Result<Arc<dyn StreamedFiles>, DataError> {
    let folder = std::env::temp_dir();
    let unwritable = |error: io::Error| DataSource::without_channel(&folder).unwritable(&error);
    let file = tempfile::tempfile_in(&folder).map_err(unwritable)?;

    let mut offsets = vec![0];
    for task in 0..keys.len() {
        let mut output = BufWriter::new(&file);
        compute(task, &mut output)?;
        output.flush().map_err(unwritable)?;
        offsets.push(output.stream_position().map_err(unwritable)?);
    }
    Ok(Arc::new(TemporaryResults { file, offsets }))
}

impl StreamedFiles for TemporaryResults {
    fn file_count(&self) -> usize {
        self.offsets.len() - 1
    }

    fn file(&self, file: usize) -> StreamedFile {
        let bytes = self.offsets[file + 1] - self.offsets[file];
        StreamedFile { path: "prepared data".into(), bytes, version: String::new() }
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        if range.end > self.file_size(file) {
            return PendingRead::ready(Err(ErrorKind::UnexpectedEof.into()));
        }

        let mut bytes = vec![0; range.end.saturating_sub(range.start) as usize];
        let result = self.file.read_exact_at(&mut bytes, self.offsets[file] + range.start);
        PendingRead::ready(result.map(|()| bytes))
    }
}
