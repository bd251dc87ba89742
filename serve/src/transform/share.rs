//! Reads one process's share of a large file.
//!
//! The requests, pieces and line numbers must be those of a single reader: they affect the output,
//! and identify saved work. They depend on all earlier records, so each reader first splits its
//! share without calling the model, and hands the resulting position to the next reader. The host's
//! cache serves the second pass.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::TransformContext;
use super::assignment::FileSpan;
use super::input::InputPosition;
use super::open_file::{OpenFile, VisitRow};
use super::peers::FilePeers;
use super::rows::TableReader;
use super::split::{PieceStart, RecordSplitter, SendStep};
use super::stored_file::MAX_BLOCK_BYTES;
use crate::error::ServeError;

/// Readers also fetch blocks outside their share: at its ends, and at the ends of the file.
const MIN_BLOCKS_PER_SHARE: u64 = 64;
const MIN_BLOCK_BYTES: u64 = 16 << 10;
/// Parquet is read page by page, alternating between the columns.
const MAX_PARQUET_BLOCK_BYTES: u64 = 512 << 10;

/// Where a reader of lines or binary records starts.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct RecordHandover {
    piece: PieceStart,
    /// `None` at the start of the file.
    position: Option<InputPosition>,
}

/// Where a reader of table rows starts.
#[derive(Default, Serialize, Deserialize)]
struct RowHandover {
    piece: PieceStart,
    /// The piece's rows that precede the reader's slice.
    rows: Vec<PendingRow>,
}

#[derive(Serialize, Deserialize)]
struct PendingRow {
    line: u64,
    text: String,
    normalized: Option<String>,
}

enum ShareContent {
    /// No piece starts in the share.
    Empty,
    Records(RecordHandover),
    Rows(TableReader, RowHandover),
}

/// A share whose first and last piece are known.
pub(super) struct FileShare {
    file: OpenFile,
    content: ShareContent,
    /// The next reader's first piece, or `None` if this share ends the file.
    end_piece: Option<u64>,
    end_offset: u64,
}

impl FileShare {
    /// Finds this process's share, together with the file's other readers. All of them get `None`
    /// if the file can only be read from its start.
    pub(super) fn locate(
        context: &Arc<TransformContext>,
        runtime: &Handle,
        index: usize,
        span: &FileSpan,
    ) -> Result<Option<Self>, ServeError> {
        let is_parquet = context.plan.files[index].name.to_lowercase().ends_with(".parquet");
        let max_block_bytes = if is_parquet { MAX_PARQUET_BLOCK_BYTES } else { MAX_BLOCK_BYTES };
        let block_bytes = span.bytes_per_instance() / MIN_BLOCKS_PER_SHARE;
        let block_bytes = block_bytes.next_power_of_two().clamp(MIN_BLOCK_BYTES, max_block_bytes);

        let file = OpenFile::open(context, runtime, index, Some(block_bytes))?;
        let stored_file = Arc::clone(&file.stored);
        let peers = FilePeers::new(&stored_file, span);
        if peers.is_first() {
            eprintln!("cluster: scanning `{}` to divide it among the instances", file.format.name);
        }

        let end_offset = peers.own_bytes().end;
        let share = Self { file, content: ShareContent::Empty, end_piece: None, end_offset };

        let result = match share.file.is_table {
            true => share.locate_rows(&peers),
            false => share.locate_records(&peers),
        };
        // A failed read must not make this reader disagree with the others.
        let result = result.and_then(|share| stored_file.check_store().map(|()| share));
        result.map_err(|message| stored_file.classify_error(message))
    }

    fn locate_rows(mut self, peers: &FilePeers<'_>) -> Result<Option<Self>, String> {
        let Some(table) = self.file.open_table_share(peers)? else { return Ok(None) };
        let start = if peers.is_first() {
            self.file.record_notes(&table.notes);
            RowHandover::default()
        } else {
            // The scan has already fetched the share.
            peers.receive_from_previous(0..0)?
        };

        if !peers.is_last() {
            let end = self.find_end_of_rows(&table, &start)?;
            peers.send_to_next(&end)?;
            self.end_piece = Some(end.piece.number);
        }
        Ok(Some(Self { content: ShareContent::Rows(table, start), ..self }))
    }

    /// Returns the piece that is incomplete at the end of the slice.
    fn find_end_of_rows(
        &self,
        table: &TableReader,
        start: &RowHandover,
    ) -> Result<RowHandover, String> {
        let mut discard = |_| true;
        let mut splitter = self.splitter(start.piece, &|_| false, &mut discard);
        let mut end = RowHandover { piece: start.piece, rows: Vec::new() };

        self.for_each_row(table, start, &mut |line, text, normalized| {
            splitter.add_record(line, text.as_bytes(), normalized.clone());
            if splitter.piece_start().number != end.piece.number {
                end.piece = splitter.piece_start();
                end.rows.clear();
            }
            end.rows.push(PendingRow { line, text: text.to_owned(), normalized });
            true
        })?;
        Ok(end)
    }

    /// Like [`OpenFile::for_each_row`], but starts with the rows from the previous reader.
    fn for_each_row(
        &self,
        table: &TableReader,
        start: &RowHandover,
        visit: &mut VisitRow<'_>,
    ) -> Result<Option<Vec<String>>, String> {
        match start.rows.iter().all(|row| visit(row.line, &row.text, row.normalized.clone())) {
            true => self.file.for_each_row(table, visit),
            false => Ok(None),
        }
    }

    fn locate_records(mut self, peers: &FilePeers<'_>) -> Result<Option<Self>, String> {
        if !self.file.open_records()?.can_seek() {
            return Ok(None);
        }

        // `None` means that an earlier reader has reached the end of the file.
        let start: Option<RecordHandover> = match peers.is_first() {
            true => Some(RecordHandover::default()),
            false => peers.receive_from_previous(peers.own_bytes())?,
        };
        let own_start = start.filter(|start| {
            peers.is_last() || start.position.is_none_or(|it| it.offset < self.end_offset)
        });

        if !peers.is_last() {
            let end = match own_start {
                Some(own_start) => self.find_end_of_records(own_start)?,
                None => start,
            };
            peers.send_to_next(&end)?;
            self.end_piece = end.map(|end| end.piece.number);
        }
        self.content = own_start.map_or(ShareContent::Empty, ShareContent::Records);
        Ok(Some(self))
    }

    /// Returns the first piece that starts after the share, if there is one.
    fn find_end_of_records(&self, start: RecordHandover) -> Result<Option<RecordHandover>, String> {
        let mut discard = |_| true;
        let mut splitter = self.splitter(start.piece, &|_| false, &mut discard);
        let mut input = self.file.open_records_at(start.position)?;
        let mut record = Vec::new();

        loop {
            let position = input.position();
            let previous_piece = splitter.piece_start().number;
            let Some(line) = self.file.next_record(&mut input, &mut record)? else {
                return Ok(None);
            };

            splitter.add_record(line, &record, None);
            let piece = splitter.piece_start();
            if piece.number != previous_piece && position.offset >= self.end_offset {
                return Ok(Some(RecordHandover { piece, position: Some(position) }));
            }
        }
    }

    fn splitter<'a>(
        &'a self,
        start: PieceStart,
        owns_piece: &'a dyn Fn(u64) -> bool,
        send: &'a mut SendStep<'a>,
    ) -> RecordSplitter<'a> {
        RecordSplitter::new(&self.file, owns_piece, send).for_share(start, self.end_offset)
    }

    /// Sends the share's pieces. Returns whether to continue.
    pub(super) fn send_pieces(&self, send: &mut SendStep<'_>) -> Result<bool, ServeError> {
        self.split(send).map_err(|message| self.file.stored.classify_error(message))
    }

    fn split(&self, send: &mut SendStep<'_>) -> Result<bool, String> {
        let owns_piece = |piece: u64| self.end_piece.is_none_or(|end| piece < end);
        match &self.content {
            ShareContent::Empty => Ok(true),
            ShareContent::Records(start) => {
                let mut splitter = self.splitter(start.piece, &owns_piece, send);
                let mut input = self.file.open_records_at(start.position)?;
                let mut record = Vec::new();
                while owns_piece(splitter.piece_start().number)
                    && let Some(line) = self.file.next_record(&mut input, &mut record)?
                {
                    if !splitter.add_record(line, &record, None) {
                        return Ok(false);
                    }
                }
                Ok(splitter.finish())
            }
            ShareContent::Rows(table, start) => {
                let mut splitter = self.splitter(start.piece, &owns_piece, send);
                let notes = self.for_each_row(table, start, &mut |line, text, normalized| {
                    splitter.add_record(line, text.as_bytes(), normalized)
                })?;
                let Some(notes) = notes else { return Ok(false) };
                self.file.record_notes(&notes);
                Ok(splitter.finish())
            }
        }
    }
}
