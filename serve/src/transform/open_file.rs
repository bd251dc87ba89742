//! Connects a stored input file to the reader for its format: `rows.rs` for a table, and `input.rs`
//! for other records.

use std::path::Path;
use std::sync::Arc;

use api::units::ByteSize;
use learners::ParseNotes;
use table_reader::{ScanPeers, TableSource};
use tokio::runtime::Handle;

use super::input::{FileFormat, InputPosition, InputReader};
use super::rows::TableReader;
use super::stored_file::{MAX_BLOCK_BYTES, StoredFile};
use super::{TransformContext, record_remarks};
use crate::error::ServeError;

/// Receives a row's line number, CSV text and normalized cells. Returns whether to continue.
pub(super) type VisitRow<'a> = dyn FnMut(u64, &str, Option<String>) -> bool + 'a;

/// An input file with a known format.
pub(super) struct OpenFile {
    pub(super) stored: Arc<StoredFile>,
    pub(super) format: FileFormat,
    /// Whether the table reader parses the file.
    pub(super) is_table: bool,
    source: TableSource,
}

impl OpenFile {
    /// Opens the plan's file number `index`. `share_block_bytes` is the size of a fetch if this
    /// process reads only a share of the file.
    pub(super) fn open(
        context: &Arc<TransformContext>,
        runtime: &Handle,
        index: usize,
        share_block_bytes: Option<u64>,
    ) -> Result<Self, ServeError> {
        let TransformContext { plan, shard, storage, model_inputs, .. } = &**context;
        let file = &plan.files[index];
        let partitions = TableSource::from_file(Path::new(&file.name), Path::new("")).partitions;
        let mut required_columns = model_inputs.iter().flat_map(|model| {
            model.required_columns.iter().filter_map(|index| model.layout.columns.get(*index))
        });
        let is_partitioned =
            required_columns.any(|column| partitions.iter().any(|(key, _)| *key == column.name));

        let format =
            FileFormat::detect(&file.name, &shard.batch, plan.limits.records, is_partitioned);
        let mut format = format.map_err(ServeError::Transform)?;
        format.ids = storage.ids.as_ref().map(|ids| ids.for_file(&file.id()));

        let is_table = format.is_table() && !shard.batch.is_verbatim;
        let is_shared = share_block_bytes.is_some();
        let block_bytes = share_block_bytes.unwrap_or(MAX_BLOCK_BYTES);
        let stored = StoredFile::open(context, runtime, index, block_bytes, is_table || is_shared)?;

        let name = format!("`{}`", file.name);
        let content = Arc::clone(&stored);
        // Without ranges, Parquet is copied in one sequential pass, which suits a whole file.
        let mut source = if is_shared {
            TableSource::from_ranges(
                &name,
                file.bytes,
                Arc::new(move |range| Ok(content.open_range(range))),
            )
        } else {
            TableSource::new(&name, Arc::new(move || Ok(content.open_range(0..u64::MAX))))
        };
        source.partitions = partitions;
        Ok(Self { stored, format, is_table, source })
    }

    /// Scans the whole table, and adds its header to the format.
    pub(super) fn open_table(&mut self) -> Result<TableReader, String> {
        let TransformContext { shard, model_inputs, .. } = &*self.stored.context;
        let table = TableReader::open(&self.source, &shard.batch, model_inputs.as_ref())?;
        self.adopt_header(&table);
        Ok(table)
    }

    /// Like `open_table`, for this process's share. Returns `None` if the file cannot be shared.
    pub(super) fn open_table_share(
        &mut self,
        peers: &dyn ScanPeers,
    ) -> Result<Option<TableReader>, String> {
        let TransformContext { shard, model_inputs, .. } = &*self.stored.context;
        let table =
            TableReader::open_share(&self.source, &shard.batch, model_inputs.as_ref(), peers)?;
        Ok(table.inspect(|table| self.adopt_header(table)))
    }

    fn adopt_header(&mut self, table: &TableReader) {
        let format = &mut self.format;
        format.header_row = table.header_row.clone();
        format.normalized_header = table.model_columns.clone().map(|(_, names)| names);
        if let Some(names) = &format.normalized_header {
            let header = if names.is_some() { "present" } else { "absent" };
            format.content_type = Some(format!("text/csv; exact=1; header={header}"));
        }
    }

    /// Adds notes about this file to the transform's report.
    pub(super) fn record_notes(&self, notes: &[String]) {
        let notes = notes.iter().map(|note| format!("{}: {note}", self.source.name)).collect();
        record_remarks(&self.stored.context.remarks, ParseNotes { notes, ..ParseNotes::default() });
    }

    /// Visits the table's rows. Returns notes about them, or `None` if `visit` stopped early.
    pub(super) fn for_each_row(
        &self,
        table: &TableReader,
        visit: &mut VisitRow<'_>,
    ) -> Result<Option<Vec<String>>, String> {
        let TransformContext { plan, shard, .. } = &*self.stored.context;
        let result = table.for_each_row(shard.batch.joins_input, |line, text, normalized| {
            let row_bytes = text.len().max(normalized.as_ref().map_or(0, String::len));
            if row_bytes as u64 > plan.limits.record_bytes {
                let location = self.format.describe_range(line, line);
                let limit = ByteSize(plan.limits.record_bytes);
                return Err(format!(
                    "{location}: it exceeds the maximum request size ({limit}): raise the payload limit"
                ));
            }
            // An empty error just stops the reader.
            visit(line, text, normalized).then_some(()).ok_or_else(String::new)
        });

        match result {
            Err(error) if error.is_empty() => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) fn open_records(&self) -> Result<InputReader, String> {
        let TransformContext { plan, shard, .. } = &*self.stored.context;
        let bytes = self.stored.open_range(0..u64::MAX);
        InputReader::open(&self.source, bytes, &self.format, &shard.batch, plan.limits.record_bytes)
            .map_err(|error| format!("{}: {error}", self.source.name))
    }

    /// Opens the records at another reader's position, or else at the start.
    pub(super) fn open_records_at(
        &self,
        position: Option<InputPosition>,
    ) -> Result<InputReader, String> {
        let mut input = self.open_records()?;
        if let Some(position) = position {
            let result = input.seek(position, |offset| self.stored.open_range(offset..u64::MAX));
            result.map_err(|error| format!("{}: {error}", self.source.name))?;
        }
        Ok(input)
    }

    /// Reads the next record, and returns its line or record number.
    pub(super) fn next_record(
        &self,
        input: &mut InputReader,
        record: &mut Vec<u8>,
    ) -> Result<Option<u64>, String> {
        input
            .next_record(record)
            .map_err(|(line, error)| format!("{}: {error}", self.format.describe_range(line, line)))
    }
}
