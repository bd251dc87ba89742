//! Previews the start of a file as a table, using the same reader as jobs. This runs in the
//! coordinator, so all sizes are limited.

use std::io::{Cursor, Read};
use std::path::PathBuf;

use api::display;
use futures::TryStreamExt;
use store::objects::ContentStream;
use table_reader::{ReadOptions, TableSource};
use tokio::sync::Semaphore;

use super::address::DataUri;
use crate::context::RequestContext;

/// The limit on both the downloaded and the decompressed size.
const MAX_PREVIEW_BYTES: usize = 32 << 20;
/// The number of rows used to infer column types.
const MAX_ROWS_READ: u64 = 10_000;
const MAX_ROWS_SHOWN: usize = 50;
/// Allows one preview at a time, because workbooks are decompressed in memory.
static READER_PERMITS: Semaphore = Semaphore::const_new(1);

pub(crate) struct TablePreview {
    /// The name and type of each column.
    pub(crate) columns: Vec<(String, String)>,
    pub(super) rows: Vec<Vec<Option<String>>>,
    pub(super) notes: Vec<String>,
    /// The number of rows that were read.
    pub(super) rows_read: u64,
    /// Whether the whole file was read.
    pub(super) is_complete: bool,
}

pub(crate) struct PreviewError {
    pub(crate) reason: String,
    /// Whether only the preview's size limit is at fault, so that a job might still read the file.
    pub(crate) is_too_large: bool,
}

fn unreadable_error(reason: impl ToString) -> PreviewError {
    PreviewError { reason: reason.to_string(), is_too_large: false }
}

/// Builds a preview from a file's size and content.
pub(crate) async fn read_preview(
    context: &RequestContext,
    file: &DataUri,
    file_bytes: u64,
    mut content: ContentStream,
) -> Result<TablePreview, PreviewError> {
    let permit = READER_PERMITS.acquire().await.map_err(unreadable_error)?;
    let mut head = Vec::new();
    while head.len() < MAX_PREVIEW_BYTES
        && let Some(chunk) = content.try_next().await.map_err(unreadable_error)?
    {
        head.extend_from_slice(&chunk);
    }

    let name = file.name().to_owned();
    let path = context.options.objects.unencrypted_path(file.uri());
    let parse_task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let is_truncated = (head.len() as u64) < file_bytes;
        let (source, is_truncated) = prepare_source(&name, head, is_truncated, path)?;
        parse_table(source, is_truncated).map_err(|reason| match is_truncated {
            true => too_large_error(&format!("its beginning is not a table ({reason})")),
            false => unreadable_error(reason),
        })
    });
    parse_task.await.map_err(unreadable_error)?
}

fn too_large_error(reason: &str) -> PreviewError {
    let limit = display::format_bytes(MAX_PREVIEW_BYTES as u64);
    PreviewError {
        reason: format!("the file has more than {limit}, and {reason}"),
        is_too_large: true,
    }
}

/// Returns the input for the table reader, and whether it is truncated. `path` is the complete
/// file, if it is local.
fn prepare_source(
    name: &str,
    head: Vec<u8>,
    is_truncated: bool,
    path: Option<PathBuf>,
) -> Result<(TableSource, bool), PreviewError> {
    // `PAR1` marks a Parquet file. Its metadata is at the end, so use the complete file.
    if let Some(path) = path.filter(|_| head.starts_with(b"PAR1")) {
        return Ok((TableSource::from_file(&path, &path), false));
    }

    let (reader, _, is_compressed) =
        TableSource::decompress(Box::new(Cursor::new(head))).map_err(unreadable_error)?;
    let mut decompressed = Vec::new();
    let read_result = reader.take(MAX_PREVIEW_BYTES as u64 + 1).read_to_end(&mut decompressed);
    if let Err(error) = read_result
        && !(is_truncated && is_compressed)
    {
        return Err(unreadable_error(format!("{name} cannot be unpacked: {error}")));
    }

    let is_truncated = is_truncated || decompressed.len() > MAX_PREVIEW_BYTES;
    // Parquet files and ZIP archives (such as .xlsx) cannot be parsed from their start alone.
    if is_truncated
        && (decompressed.starts_with(b"PAR1") || decompressed.starts_with(b"PK\x03\x04"))
    {
        return Err(too_large_error("its format can only be read as a whole"));
    }
    if is_truncated {
        let end = decompressed.iter().rposition(|byte| *byte == b'\n');
        // In UTF-16LE, a line feed has a second byte.
        let unit_bytes = if decompressed.starts_with(b"\xff\xfe") { 2 } else { 1 };
        decompressed.truncate(end.map_or(decompressed.len(), |index| index + unit_bytes));
    }
    Ok((TableSource::from_bytes(name, decompressed), is_truncated))
}

fn parse_table(source: TableSource, is_truncated: bool) -> Result<TablePreview, String> {
    // A preview shows the first sheet of several.
    let options = ReadOptions {
        limit: Some(MAX_ROWS_READ),
        keeps_doubtful_data: true,
        ..ReadOptions::default()
    };
    let table = table_reader::Table::open(vec![source], &options)?;
    let mut rows = Vec::new();
    if table.layout.columns.is_empty() {
        return Err("the file is empty".into());
    }

    let summary = table.for_each_row(|row| {
        if rows.len() < MAX_ROWS_SHOWN {
            let cell = |text: &str| (!text.is_empty()).then(|| display::truncate(text, 1_000));
            rows.push(Vec::from_iter(row.cells().map(cell)));
        }
        Ok(())
    })?;

    let name_and_type =
        |column: table_reader::Column| (column.name, format!("{:?}", column.kind).to_lowercase());
    Ok(TablePreview {
        columns: table.layout.columns.into_iter().map(name_and_type).collect(),
        rows,
        notes: [table.notes, summary.notes].concat(),
        rows_read: summary.rows,
        is_complete: !is_truncated && summary.rows < MAX_ROWS_READ,
    })
}
