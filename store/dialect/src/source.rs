//! Where the bytes of a table come from. They can be read again.

use std::fs::File;
use std::io::{self, BufWriter, Cursor, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;
use tempfile::NamedTempFile;

/// A way to save a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Cells between separators.
    Csv,
    /// One document, or one in each line.
    Json,
    /// Apache Parquet.
    Parquet,
    /// Excel's `.xlsx`.
    Workbook,
}

type Bytes = Box<dyn Read + Send>;

/// A file, or the body of a request.
#[derive(Clone)]
pub struct Source {
    /// For messages.
    pub name: String,
    /// The keys and values of folders such as `year=2024`.
    pub partitions: Vec<(String, String)>,
    /// The file, if the bytes are one.
    pub path: Option<PathBuf>,
    open: Arc<dyn Fn() -> io::Result<Bytes> + Send + Sync>,
}

impl Source {
    /// What `open` gives, each time from the start.
    pub fn new(name: &str, open: Arc<dyn Fn() -> io::Result<Bytes> + Send + Sync>) -> Self {
        Self { name: name.into(), partitions: Vec::new(), path: None, open }
    }

    /// These bytes.
    pub fn bytes(name: &str, bytes: Vec<u8>) -> Self {
        let bytes = Arc::<[u8]>::from(bytes);
        Self::new(name, Arc::new(move || Ok(Box::new(Cursor::new(bytes.clone())))))
    }

    /// A file. The folders between it and `root` can be partitions.
    pub fn file(path: &Path, root: &Path) -> Self {
        let below = path.strip_prefix(root).ok().filter(|it| it.file_name().is_some());
        let name =
            below.map_or(path.file_name().unwrap_or_default(), Path::as_os_str).to_string_lossy();
        let decoded =
            |text| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
        let folders = name.rsplit_once('/').map_or("", |(folders, _)| folders).split('/');
        let pairs = folders.filter_map(|it| it.split_once('=')).filter(|(key, _)| !key.is_empty());
        let partitions = pairs
            .map(|(key, value)| {
                (decoded(key), decoded(value).replace("__HIVE_DEFAULT_PARTITION__", ""))
            })
            .collect();
        let own = path.to_owned();
        let it = Self::new(&name, Arc::new(move || Ok(Box::new(File::open(&own)?))));
        Self { partitions, path: Some(path.into()), ..it }
    }

    /// The bytes without gzip or zstd, their beginning, and whether they were compressed.
    pub fn open(&self) -> io::Result<(Bytes, Vec<u8>, bool)> {
        Self::unpack((self.open)()?)
    }

    /// The same for any bytes.
    pub fn unpack(bytes: Bytes) -> io::Result<(Bytes, Vec<u8>, bool)> {
        let peek = |mut bytes: Bytes| -> io::Result<(Bytes, Vec<u8>)> {
            let mut begin = Vec::new();
            bytes.by_ref().take(8).read_to_end(&mut begin)?;
            Ok((Box::new(Cursor::new(begin.clone()).chain(bytes)), begin))
        };
        let (bytes, begin) = peek(bytes)?;
        let (bytes, begin) = match begin[..] {
            [0x1f, 0x8b, ..] => peek(Box::new(flate2::read::MultiGzDecoder::new(bytes)))?,
            [0x28, 0xb5, 0x2f, 0xfd, ..] => peek(Box::new(zstd::Decoder::new(bytes)?))?,
            _ => return Ok((bytes, begin, false)),
        };
        Ok((bytes, begin, true))
    }

    /// For formats whose description is at the end.
    pub fn as_file(&self) -> io::Result<File> {
        match (self.open()?, &self.path) {
            ((_, _, false), Some(path)) => File::open(path),
            ((mut bytes, ..), _) => {
                let mut file = tempfile::tempfile()?;
                io::copy(&mut bytes, &mut file).map(|_| file)
            }
        }
    }
}

pub(crate) fn unreadable(error: impl std::fmt::Display) -> String {
    format!("cannot be read: {error}")
}

/// The cells of a format with types, as CSV: texts have quotes, and other values have none.
#[derive(Default)]
pub(crate) struct Converted {
    pub(crate) text: String,
    /// What was too much for the memory.
    file: Option<BufWriter<NamedTempFile>>,
}

impl Converted {
    pub(crate) fn end_row(&mut self) -> Result<(), String> {
        self.text.push('\n');
        if self.text.len() > 32 << 20 { self.spill().map_err(unreadable) } else { Ok(()) }
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(BufWriter::new(NamedTempFile::new()?)),
        };
        file.write_all(std::mem::take(&mut self.text).as_bytes())
    }

    pub(crate) fn finish(mut self) -> Result<Source, String> {
        if self.file.is_some() {
            self.spill().map_err(unreadable)?;
        }
        let Some(file) = self.file else { return Ok(Source::bytes("", self.text.into())) };
        let file = file.into_inner().map_err(unreadable)?;
        Ok(Source::new("", Arc::new(move || Ok(Box::new(file.reopen()?)))))
    }
}

/// Appends a cell in quotes.
pub(crate) fn quote(text: &str, to: &mut String) {
    to.push('"');
    if text.contains('"') {
        to.push_str(&text.replace('"', "\"\""))
    } else {
        to.push_str(text)
    }
    to.push('"');
}
