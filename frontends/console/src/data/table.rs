//! Reads the beginning of a file as a table, with the reader that jobs use. It runs in the coordinator, so all sizes are limited.

use std::io::{Cursor, Read};
use std::path::PathBuf;

use api::shown;
use futures::TryStreamExt;
use sniff::{Options, Source};
use store::objects::Content;
use tokio::sync::Semaphore;

use super::address::Address;
use crate::visit::Visit;

/// What is fetched of a file, and what is unpacked of that.
const BYTES_MAX: usize = 32 << 20;
/// The rows that decide the types, and those that are shown.
const ROWS_READ: u64 = 10_000;
const ROWS_SHOWN: usize = 50;
/// A workbook is unpacked in memory.
static READERS: Semaphore = Semaphore::const_new(1);

pub(crate) struct Table {
    /// Their names and types.
    pub(crate) columns: Vec<(String, String)>,
    pub(super) rows: Vec<Vec<Option<String>>>,
    pub(super) notes: Vec<String>,
    /// The number of rows that were read, and whether these are all.
    pub(super) read: u64,
    pub(super) is_whole: bool,
}

pub(crate) struct NoTable {
    pub(crate) why: String,
    /// Whether a job might read it nevertheless.
    pub(crate) is_too_large: bool,
}

fn unreadable(why: impl ToString) -> NoTable {
    NoTable { why: why.to_string(), is_too_large: false }
}

/// `bytes` and `content`: those of the file.
pub(crate) async fn read(
    visit: &Visit,
    file: &Address,
    bytes: u64,
    mut content: Content,
) -> Result<Table, NoTable> {
    let permit = READERS.acquire().await.map_err(unreadable)?;
    let mut begin = Vec::new();
    while begin.len() < BYTES_MAX
        && let Some(part) = content.try_next().await.map_err(unreadable)?
    {
        begin.extend_from_slice(&part);
    }
    let (name, path) = (file.name().to_owned(), visit.options.objects.plain_file(file.uri()));
    let reading = tokio::task::spawn_blocking(move || {
        let (_permit, is_cut) = (permit, (begin.len() as u64) < bytes);
        let (source, is_cut) = source(&name, begin, is_cut, path)?;
        parse(source, is_cut).map_err(|why| match is_cut {
            true => too_large(&format!("its beginning is no table ({why})")),
            false => unreadable(why),
        })
    });
    reading.await.map_err(unreadable)?
}

fn too_large(why: &str) -> NoTable {
    let limit = shown::bytes(BYTES_MAX as u64);
    NoTable { why: format!("the file has more than {limit}, and {why}"), is_too_large: true }
}

/// What the reader gets, and whether its end is missing. `path`: the whole file, if it is on this host.
fn source(
    name: &str,
    begin: Vec<u8>,
    is_cut: bool,
    path: Option<PathBuf>,
) -> Result<(Source, bool), NoTable> {
    if let Some(path) = path.filter(|_| begin.starts_with(b"PAR1")) {
        return Ok((Source::file(&path, &path), false));
    }
    let (bytes, _, is_packed) = Source::unpack(Box::new(Cursor::new(begin))).map_err(unreadable)?;
    let mut plain = Vec::new();
    let unpacked = bytes.take(BYTES_MAX as u64 + 1).read_to_end(&mut plain);
    if let Err(error) = unpacked
        && !(is_cut && is_packed)
    {
        return Err(unreadable(format!("{name} cannot be unpacked: {error}")));
    }
    let is_cut = is_cut || plain.len() > BYTES_MAX;
    if is_cut && (plain.starts_with(b"PAR1") || plain.starts_with(b"PK\x03\x04")) {
        return Err(too_large("its format can only be read as a whole"));
    }
    if is_cut {
        let end = plain.iter().rposition(|byte| *byte == b'\n');
        plain.truncate(end.map_or(plain.len(), |at| at + 1));
    }
    Ok((Source::bytes(name, plain), is_cut))
}

fn parse(source: Source, is_cut: bool) -> Result<Table, String> {
    let options = Options { limit: Some(ROWS_READ), ..Options::default() };
    let (table, mut rows) = (sniff::Table::open(vec![source], &options)?, Vec::new());
    if table.layout.columns.is_empty() {
        return Err("the file is empty".into());
    }
    let read = table.for_each_row(|row| {
        if rows.len() < ROWS_SHOWN {
            let cell = |text: &str| (!text.is_empty()).then(|| shown::clip(text, 1_000));
            rows.push(Vec::from_iter(row.cells().map(cell)));
        }
        Ok(())
    })?;
    let described = |it: sniff::Column| (it.name, format!("{:?}", it.kind).to_lowercase());
    Ok(Table {
        columns: table.layout.columns.into_iter().map(described).collect(),
        rows,
        notes: [table.notes, read.notes].concat(),
        read: read.rows,
        is_whole: !is_cut && read.rows < ROWS_READ,
    })
}
