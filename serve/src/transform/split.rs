//! Splits the input files into requests and pieces (units of saved output), and selects this
//! process's pieces.
//!
//! The files are treated as one concatenated byte range, divided equally among the processes. A
//! file's pieces are spread over its span of that range, so a small file has one reader and a large
//! one is sharded. Every reader scans its whole file: that is the only way to find record
//! boundaries and line numbers in gzip or quoted CSV.

use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use api::lock;
use api::spec::transform::SplitType;
use api::units::ByteSize;
use axum::body::Bytes;
use learners::ParseNotes;
use store::{BucketObject, StoreError};
use table_reader::TableSource;
use tokio::runtime::Handle;

use super::TransformContext;
use super::input::{FileFormat, InputReader};
use super::rows::TableReader;
use super::shape::RecordGroup;
use super::storage::{FilePiece, InputFile, SplitLimits};
use crate::error::ServeError;

const READ_BLOCK_BYTES: u64 = 4 << 20;
/// Keeps pieces small, so that little of a slow model's work can be lost.
const MAX_REQUESTS_PER_PIECE: u32 = 256;

/// An item in the transform pipeline, in file order. Each `usize` is a file index.
#[derive(Debug)]
pub(super) enum PipelineStep<T> {
    /// Records or their output, and the piece that they complete, if any.
    Group(usize, T, Option<FilePiece>),
    /// This many records and bytes were processed by an earlier run.
    Skip(u64, u64),
    /// This process has no more pieces of the file.
    FileEnd(usize),
}

/// A file in the store, which can be read several times.
struct StoredFile {
    context: Arc<TransformContext>,
    object: BucketObject,
    runtime: Handle,
    /// Cached, because the start of the file is read most often.
    first_block: OnceLock<Bytes>,
    /// The offset of the latest reader.
    position: AtomicU64,
    /// Stored here because table readers preserve only an error's message.
    store_error: Mutex<Option<StoreError>>,
}

/// Streams a stored file through range requests.
struct RangeReader {
    file: Arc<StoredFile>,
    fetched_bytes: u64,
    buffered: Bytes,
}

impl RangeReader {
    fn new(file: &Arc<StoredFile>) -> Self {
        Self { file: Arc::clone(file), fetched_bytes: 0, buffered: Bytes::new() }
    }
}

impl Read for RangeReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let StoredFile { context, object, runtime, first_block, position, store_error } =
            &*self.file;
        if self.buffered.is_empty() && self.fetched_bytes < object.bytes {
            let range = self.fetched_bytes..object.bytes.min(self.fetched_bytes + READ_BLOCK_BYTES);
            let cached = first_block.get().filter(|_| range.start == 0).cloned();
            let fetch = || runtime.block_on(context.storage.inputs.read(object, range.clone()));
            self.buffered = cached.map_or_else(fetch, Ok).map_err(|error| {
                let text = error.to_string();
                *lock(store_error) = Some(error);
                io::Error::other(text)
            })?;
            first_block.get_or_init(|| self.buffered.clone());
            self.fetched_bytes = range.end;
        }

        let chunk = self.buffered.split_to(buffer.len().min(self.buffered.len()));
        buffer[..chunk.len()].copy_from_slice(&chunk);
        position.store(self.fetched_bytes - self.buffered.len() as u64, Ordering::Relaxed);
        Ok(chunk.len())
    }
}

/// Returns the rank that owns a piece. `span` is its file's part of the concatenated input, of
/// length `total`.
fn piece_owner(span: &Range<u64>, piece: u64, total: u64, instances: u32) -> u32 {
    // Bit reversal visits the middle, the quarters, the eighths and so on, so any number of pieces
    // is spread evenly.
    let offset = (u128::from(span.end - span.start) * u128::from(piece.reverse_bits())) >> 64;
    // Take the middle of the byte at that offset. Positions are doubled to keep them integers.
    let point = 2 * (u128::from(span.start) + offset) + 1;
    (point * u128::from(instances) / (2 * u128::from(total))) as u32
}

/// Reads this process's shard, blocking the thread. Stops early if `send` returns false.
pub(super) fn read_shard(
    context: &Arc<TransformContext>,
    runtime: &Handle,
    mut send: impl FnMut(PipelineStep<RecordGroup>) -> bool,
) -> Result<(), ServeError> {
    let TransformContext { plan, shard, .. } = &**context;
    // Count one extra byte per file, so that an empty file also has a span and therefore an owner.
    let total = plan.files.iter().map(|file| file.bytes + 1).sum();
    let mut offset = 0;
    for (index, file) in plan.files.iter().enumerate() {
        let span = offset..offset + file.bytes + 1;
        let owner = |piece| piece_owner(&span, piece, total, shard.instances);
        let should_continue = match file.completed_records {
            Some(records) => {
                owner(0) != shard.rank.0 || send(PipelineStep::Skip(records, file.bytes))
            }
            // Skip the file if this process owns none of its pieces. Pieces 0 and `u64::MAX` map to
            // the two ends of its span.
            None if !(owner(0)..=owner(u64::MAX)).contains(&shard.rank.0) => true,
            None => {
                let stored_file = Arc::new(StoredFile {
                    context: Arc::clone(context),
                    object: file.object(),
                    runtime: runtime.clone(),
                    first_block: OnceLock::new(),
                    position: AtomicU64::new(0),
                    store_error: Mutex::new(None),
                });
                let owns_piece = |piece| owner(piece) == shard.rank.0;
                let to_error = |text| match lock(&stored_file.store_error).take() {
                    Some(error) => super::classify_store_error(error),
                    None => ServeError::Transform(text),
                };
                split_file(index, file, &stored_file, &owns_piece, &mut send).map_err(to_error)?
            }
        };

        if !should_continue {
            break;
        }
        offset = span.end;
    }
    Ok(())
}

/// Splits one file and sends this process's pieces. Returns whether to continue.
fn split_file(
    index: usize,
    file: &InputFile,
    stored_file: &Arc<StoredFile>,
    owns_piece: &dyn Fn(u64) -> bool,
    send: &mut dyn FnMut(PipelineStep<RecordGroup>) -> bool,
) -> Result<bool, String> {
    let TransformContext { plan, shard, model_inputs: model, remarks, .. } = &*stored_file.context;
    let batch = &shard.batch;
    let limits = plan.limits;
    let source_file = Arc::clone(stored_file);
    let name = format!("`{}`", file.name);
    let mut source =
        TableSource::new(&name, Arc::new(move || Ok(Box::new(RangeReader::new(&source_file)))));
    source.partitions = TableSource::from_file(Path::new(&file.name), Path::new("")).partitions;

    let required_columns = model.iter().flat_map(|it| {
        it.required_columns.iter().filter_map(|index| it.layout.columns.get(*index))
    });
    let is_partitioned =
        required_columns.clone().any(|it| source.partitions.iter().any(|(key, _)| *key == it.name));
    let mut format = FileFormat::detect(&file.name, batch, limits.records, is_partitioned)?;

    let row_reader = (format.is_table() && !batch.is_verbatim)
        .then(|| TableReader::open(&source, batch, model.as_ref()));
    let row_reader = row_reader.transpose()?;
    if let Some(TableReader { header_row: names, model_columns: normalized, .. }) = &row_reader {
        format.header_row = names.clone();
        format.normalized_header = normalized.clone().map(|(_, names)| names);
        format.content_type = Some(match &format.normalized_header {
            Some(Some(_)) => "text/csv; exact=1; header=present".into(),
            Some(None) => "text/csv; exact=1; header=absent".into(),
            // Drop the `charset` parameter, because the reader has converted the text to UTF-8.
            None => {
                let parts = format.content_type.iter().flat_map(|kind| kind.split(';'));
                let parts = parts.filter(|part| !part.trim().to_lowercase().starts_with("charset"));
                parts.collect::<Vec<_>>().join(";")
            }
        });
    }
    format.ids = stored_file.context.storage.ids.as_ref().map(|ids| ids.for_file(&file.id()));
    let format = Arc::new(format);

    let mut splitter = RecordSplitter {
        file: (index, file),
        limits,
        stored_file,
        owns_piece,
        send,
        group: RecordGroup::new(&format, true),
        group_bytes: 0,
        piece: FilePiece::default(),
        piece_requests: 0,
        piece_bytes: 0,
        preceding_records: 0,
        piece_offset: 0,
    };

    if let Some(row_reader) = row_reader {
        let record_notes = |notes: &[String]| {
            let notes =
                notes.iter().filter(|_| owns_piece(0)).map(|note| format!("{name}: {note}"));
            super::record_remarks(
                remarks,
                ParseNotes { notes: notes.collect(), ..ParseNotes::default() },
            );
        };
        record_notes(&row_reader.notes);

        let read_result = row_reader.for_each_row(batch.joins_input, |line, text, normalized| {
            if text.len().max(normalized.as_ref().map_or(0, String::len)) as u64
                > limits.record_bytes
            {
                let location = format.describe_range(line, line);
                let limit = ByteSize(limits.record_bytes);
                return Err(format!(
                    "{location}: it exceeds the maximum request size ({limit}): raise the payload limit"
                ));
            }
            // An empty error just stops the reader.
            splitter
                .add_record(line, text.as_bytes(), normalized)
                .then_some(())
                .ok_or_else(String::new)
        });
        match read_result {
            Err(error) if error.is_empty() => return Ok(false),
            read_result => record_notes(&read_result?),
        }
    } else {
        let open_result = InputReader::open(
            &source,
            RangeReader::new(stored_file),
            &format,
            batch,
            limits.record_bytes,
        );
        let mut input = open_result.map_err(|error| format!("{name}: {error}"))?;
        let mut record = Vec::new();
        let to_error = |(line, error)| format!("{}: {error}", format.describe_range(line, line));
        while let Some(position) = input.next_record(&mut record).map_err(to_error)? {
            if !splitter.add_record(position, &record, None) {
                return Ok(false);
            }
        }
    }

    // A file with a single piece needs no `FileEnd`, because saving that piece writes the output.
    Ok(splitter.flush_group(true)
        && (splitter.piece.number == 0 || (splitter.send)(PipelineStep::FileEnd(index))))
}

/// Groups a file's records into requests, and requests into pieces.
struct RecordSplitter<'a> {
    file: (usize, &'a InputFile),
    limits: SplitLimits,
    stored_file: &'a StoredFile,
    owns_piece: &'a dyn Fn(u64) -> bool,
    send: &'a mut dyn FnMut(PipelineStep<RecordGroup>) -> bool,
    /// The next request, and the bytes of its records with their line ends.
    group: RecordGroup,
    group_bytes: usize,
    /// The current piece, with its requests and bytes so far.
    piece: FilePiece,
    piece_requests: u32,
    piece_bytes: u64,
    /// The records before the group, and the bytes of the file before the piece.
    preceding_records: u64,
    piece_offset: u64,
}

impl RecordSplitter<'_> {
    /// Adds a record to the current group, after flushing the group if it is full. Returns whether
    /// to continue.
    fn add_record(&mut self, position: u64, record: &[u8], normalized: Option<String>) -> bool {
        let FileFormat { split, header_row: names, max_records: records, .. } = &*self.group.format;
        let record_bytes = normalized.as_ref().map_or(record.len(), String::len)
            + usize::from(*split == SplitType::Line);
        let request_bytes =
            names.as_ref().map_or(0, |it| it.len() + 1) + self.group_bytes + record_bytes;
        let count = self.group.records.len();
        let is_full =
            count == *records || request_bytes as u64 > self.limits.request_bytes && count > 0;
        if is_full && !self.flush_group(false) {
            return false;
        }

        self.group_bytes += record_bytes;
        self.group.bytes.extend_from_slice(record);
        self.group.records.push((self.group.bytes.len(), position));
        self.group.normalized_rows.extend(normalized);
        true
    }

    /// Finishes the current group, and sends it if this process owns its piece and the piece is not
    /// yet saved. Returns whether to continue.
    fn flush_group(&mut self, is_last: bool) -> bool {
        let (index, file) = self.file;
        let next_group = RecordGroup::new(&self.group.format, false);
        let group = RecordGroup {
            is_last,
            preceding_records: self.preceding_records,
            ..std::mem::replace(&mut self.group, next_group)
        };
        let piece = &mut self.piece;
        self.preceding_records += group.records.len() as u64;
        piece.records += group.records.len() as u64;
        self.piece_requests += 1;
        self.piece_bytes += std::mem::take(&mut self.group_bytes) as u64;

        let is_piece_complete = is_last
            || self.piece_requests == MAX_REQUESTS_PER_PIECE
            || self.piece_bytes >= self.limits.piece_bytes;
        if is_piece_complete {
            let read_position = self.stored_file.position.load(Ordering::Relaxed);
            // The reader buffers ahead, so cap its position by the size of this piece's records.
            let read_position = read_position
                .min(self.piece_offset + self.piece_bytes)
                .clamp(self.piece_offset, file.bytes);
            let end = if is_last { file.bytes } else { read_position };
            piece.bytes = end - self.piece_offset;
            piece.file_records = is_last.then_some(self.preceding_records);
            self.piece_offset = end;
        }

        let should_continue =
            match ((self.owns_piece)(piece.number), file.saved_pieces.contains(&piece.number)) {
                (false, _) => true,
                (true, true) => {
                    !is_piece_complete
                        || (self.send)(PipelineStep::Skip(piece.records, piece.bytes))
                }
                (true, false) => (self.send)(PipelineStep::Group(
                    index,
                    group,
                    is_piece_complete.then_some(*piece),
                )),
            };

        if is_piece_complete && !is_last {
            *piece = FilePiece { number: piece.number + 1, ..FilePiece::default() };
            self.piece_requests = 0;
            self.piece_bytes = 0;
        }
        should_continue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_spread_evenly_over_the_readers_of_their_file() {
        for (instances, total) in (1..9).flat_map(|it| [(it, 1), (it, 1_000_003), (it, 1 << 50)]) {
            let mut shares = vec![0_u64; instances as usize];
            (0..840).for_each(|it| {
                shares[piece_owner(&(0..total), it, total, instances) as usize] += 1
            });
            let is_even = |share: &u64| share.abs_diff(840 / u64::from(instances)) <= 4;
            assert!(total == 1 || shares.iter().all(is_even), "{shares:?}");

            let span = total / 3..total;
            let owner = |piece| piece_owner(&span, piece, total, instances);
            assert!((0..99).all(|piece| (owner(0)..=owner(u64::MAX)).contains(&owner(piece))));
        }
    }
}
