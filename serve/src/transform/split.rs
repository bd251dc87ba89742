//! Groups a file's records into requests, and requests into pieces (units of saved output).

use std::sync::Arc;

use api::spec::transform::SplitType;
use serde::{Deserialize, Serialize};

use super::input::FileFormat;
use super::open_file::OpenFile;
use super::shape::RecordGroup;
use super::storage::{FilePiece, SplitLimits};
use super::stored_file::StoredFile;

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

/// Passes a step to the pipeline. Returns whether to continue.
pub(super) type SendStep<'a> = dyn FnMut(PipelineStep<RecordGroup>) -> bool + 'a;

/// Everything that splitting needs to know about the records before a piece.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct PieceStart {
    pub(super) number: u64,
    preceding_records: u64,
    /// The input bytes that earlier pieces report as progress.
    offset: u64,
}

/// Splits one file, and sends the pieces that this process owns.
pub(super) struct RecordSplitter<'a> {
    limits: SplitLimits,
    stored_file: &'a StoredFile,
    owns_piece: &'a dyn Fn(u64) -> bool,
    send: &'a mut SendStep<'a>,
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
    /// In a share, replaces the reader's position, so that both passes count the same progress.
    share_end: Option<u64>,
}

impl<'a> RecordSplitter<'a> {
    /// Creates a splitter at the start of a file.
    pub(super) fn new(
        file: &'a OpenFile,
        owns_piece: &'a dyn Fn(u64) -> bool,
        send: &'a mut SendStep<'a>,
    ) -> Self {
        Self {
            limits: file.stored.context.plan.limits,
            stored_file: &file.stored,
            owns_piece,
            send,
            group: RecordGroup::new(&Arc::new(file.format.clone()), true),
            group_bytes: 0,
            piece: FilePiece::default(),
            piece_requests: 0,
            piece_bytes: 0,
            preceding_records: 0,
            piece_offset: 0,
            share_end: None,
        }
    }

    /// Moves a new splitter to the first piece of a share that ends near byte `share_end`.
    pub(super) fn for_share(mut self, start: PieceStart, share_end: u64) -> Self {
        self.group.is_first = start.number == 0;
        self.piece.number = start.number;
        self.preceding_records = start.preceding_records;
        self.piece_offset = start.offset;
        self.share_end = Some(share_end);
        self
    }

    /// Returns the start of the piece that holds the latest record.
    pub(super) fn piece_start(&self) -> PieceStart {
        PieceStart {
            number: self.piece.number,
            preceding_records: self.preceding_records - self.piece.records,
            offset: self.piece_offset,
        }
    }

    /// Ends this process's work on the file. If it owns the current piece, that must be the file's
    /// last. Returns whether to continue.
    pub(super) fn finish(mut self) -> bool {
        // A file with a single piece needs no `FileEnd`, because saving that piece writes the output.
        self.flush_group(true)
            && (self.piece.number == 0
                || (self.send)(PipelineStep::FileEnd(self.stored_file.index)))
    }

    /// Adds a record to the current group, after flushing the group if it is full. Returns whether
    /// to continue.
    pub(super) fn add_record(
        &mut self,
        position: u64,
        record: &[u8],
        normalized: Option<String>,
    ) -> bool {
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
        let index = self.stored_file.index;
        let file = &self.stored_file.context.plan.files[index];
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
            let read_position = self.share_end.unwrap_or(self.stored_file.position());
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
