//! Keeps a job's base model in the store, in case it is deleted or replaced in its bucket.
//!
//! A full fine-tune that loses a shard before its first checkpoint starts over, and needs the lost
//! rank's initial weights too. A LoRA job copies the frozen weights into its result. The ranks
//! divide the copying, so that none has to fetch the whole model.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::JobSpec;
use api::job::BASE_CHANNEL;
use data::{DataError, PendingRead, StreamedFiles, finish_read};
use store::keys::MODEL_WEIGHTS;
use tokio::sync::oneshot;

use super::base_copy::{is_lora, is_registered};

/// A large model is hashed in reads of the same size, so the host's cache can serve those.
const REQUEST_BYTES: u64 = 4 << 20;
const READS_IN_FLIGHT: usize = 4;
/// Every rank lists all parts while it waits for them.
const MAX_PARTS: u64 = 256;

/// A copy of a model's weight files in the project's prepared data.
#[derive(Clone, Debug)]
pub(super) struct BaseBackup {
    /// The number of each file's first part, by the file's number in its channel.
    first_parts: Arc<BTreeMap<usize, usize>>,
    /// The size of every part but a file's last.
    part_bytes: u64,
    parts: Arc<dyn StreamedFiles>,
    has_source_failed: Arc<AtomicBool>,
}

impl BaseBackup {
    /// Makes or reuses a backup of `model`, if the job could use one.
    pub(super) fn create_if_needed(spec: &JobSpec, model: &dyn StreamedFiles) -> Option<Self> {
        let all_files = 0..model.file_count();
        let single_file =
            all_files.clone().find(|file| model.file_path(*file) == Path::new(MODEL_WEIGHTS));
        if !needs_backup(spec, single_file.is_some()) {
            return None;
        }

        let is_shard =
            |file: &usize| model.file_path(*file).extension().is_some_and(|it| it == "safetensors");
        let files: Vec<usize> = match single_file {
            Some(file) => vec![file],
            None => all_files.filter(is_shard).collect(),
        };
        if files.is_empty() {
            return None;
        }

        let backup = Self::create(model, &files);
        if let Err(error) = &backup {
            eprintln!(
                "warning: the base model has no backup, so keep it unchanged until the job ends: \
                 {error}"
            );
        }
        backup.ok()
    }

    fn create(model: &dyn StreamedFiles, files: &[usize]) -> Result<Self, DataError> {
        let total_bytes: u64 = files.iter().map(|file| model.file_size(*file)).sum();
        let part_bytes = total_bytes.div_ceil(MAX_PARTS).next_power_of_two().max(REQUEST_BYTES);

        let mut first_parts = BTreeMap::new();
        let mut sources: Vec<(usize, Range<u64>)> = Vec::new();
        for &file in files {
            first_parts.insert(file, sources.len());
            let ranges = split_aligned(0..model.file_size(file), part_bytes);
            sources.extend(ranges.into_iter().map(|range| (file, range)));
        }

        let keys = Vec::from_iter(
            sources
                .iter()
                .map(|(file, range)| format!("copy {range:?} {}", model.cache_key(*file))),
        );
        let copy_part = |part: usize, output: &mut dyn Write| {
            let (file, range) = sources[part].clone();
            copy_range(model, file, range, output).map_err(|source| {
                let path = model.file_path(file);
                DataError::Unreadable { channel: BASE_CHANNEL.into(), path, source }
            })
        };

        let parts = model.prepare("backing up", &keys, &copy_part)?;
        let first_parts = Arc::new(first_parts);
        Ok(Self { first_parts, part_bytes, parts, has_source_failed: Arc::default() })
    }

    /// Returns whether to skip a file's source, where each read can take minutes to fail.
    pub(super) fn replaces(&self, file: usize) -> bool {
        self.first_parts.contains_key(&file) && self.has_source_failed.load(Ordering::Relaxed)
    }

    /// Repeats a read that failed at the source. Returns `None` if the backup cannot serve it.
    pub(super) async fn retry_read(self, file: usize, range: Range<u64>) -> Option<Vec<u8>> {
        if !self.first_parts.contains_key(&file) {
            return None;
        }

        // Waiting on one of the runtime's few blocking threads could starve the read itself.
        let read = self.start_read(file, range);
        let (sender, receiver) = oneshot::channel();
        std::thread::spawn(move || {
            let _ = sender.send(finish_read(&read));
        });

        let result = receiver.await.ok()?;
        match &result {
            Ok(_) => self.has_source_failed.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "cannot read the base model's backup"),
        }
        result.ok()
    }

    /// Starts a read of a file that the backup has, which fails if it spans two parts. Weights are
    /// read in aligned windows of at most [`REQUEST_BYTES`], which never do.
    pub(super) fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        let part = range.start / self.part_bytes;
        let offset = part * self.part_bytes;
        let number = self.first_parts[&file] + part as usize;
        self.parts.start_read(number, range.start - offset..range.end - offset)
    }
}

fn needs_backup(spec: &JobSpec, is_single_file: bool) -> bool {
    if is_registered(spec) {
        return false;
    }
    if is_lora(spec) {
        // Otherwise, each host has its own copy.
        return !is_single_file || spec.output.requests_shards();
    }

    // Without sharding, every survivor holds the whole state.
    let is_sharded = spec.parallel.zero > 0 || spec.parallel.model_parallel_size() > 1;
    // Other jobs replace a lost rank with a new process, which needs the original files anyway.
    let is_elastic = spec.resources.ranks.min() < spec.resources.ranks.max();
    let has_spares = spec.recovery.spares > 0;

    is_sharded && (is_elastic || has_spares)
}

fn copy_range(
    model: &dyn StreamedFiles,
    file: usize,
    range: Range<u64>,
    output: &mut dyn Write,
) -> io::Result<()> {
    for batch in split_aligned(range, REQUEST_BYTES).chunks(READS_IN_FLIGHT) {
        let reads = Vec::from_iter(batch.iter().map(|range| model.start_read(file, range.clone())));
        for read in reads {
            output.write_all(&finish_read(&read)?)?;
        }
    }
    Ok(())
}

/// Splits a range at the multiples of `unit`.
fn split_aligned(range: Range<u64>, unit: u64) -> Vec<Range<u64>> {
    let piece = |index: u64| range.start.max(index * unit)..range.end.min((index + 1) * unit);
    (range.start / unit..range.end.div_ceil(unit)).map(piece).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_split_at_part_boundaries() {
        assert_eq!(split_aligned(3..9, 4), [3..4, 4..8, 8..9]);
        assert_eq!(split_aligned(4..12, 4), [4..8, 8..12]);
        assert!(split_aligned(0..0, 4).is_empty());
    }
}
