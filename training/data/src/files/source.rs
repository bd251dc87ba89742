//! Opens data files and folders, and builds errors that name the path and its channel (a job's
//! named data input).
//!
//! Remote channels have already been downloaded. Every read has a size limit.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use encoding_rs::{Encoding, UTF_8};
use table_reader::{DecodedContent, Utf8Reader, content_type_parameter, decode_as, find_encoding};

use crate::error::{ContentError, DataError};
use crate::files::limits::{MAX_CHANNEL_BYTES, MAX_FILES};

/// The first bytes of an xz file.
pub(crate) const XZ_MAGIC: &[u8] = b"\xfd7zXZ\0";

/// A path and the channel it belongs to. Paths from the command line have no channel.
#[derive(Clone, Copy, Debug)]
pub struct DataSource<'a> {
    pub(crate) channel: Option<&'a str>,
    /// The file or folder.
    pub path: &'a Path,
    /// The name of the encoding that the user has declared for text, such as `cp1252`.
    pub(crate) charset: Option<&'a str>,
    /// The channel's content type, whose parameters can name a workbook's sheet.
    pub(crate) content_type: Option<&'a str>,
    /// See [`crate::Channel::uses_earlier_rules`].
    pub(crate) uses_earlier_rules: bool,
    /// See [`crate::Channel::has_job_file`].
    pub(crate) has_job_file: bool,
}

impl<'a> DataSource<'a> {
    /// Creates a source for a job's channel.
    pub(crate) fn channel(channel: &'a str, path: &'a Path) -> Self {
        Self { channel: Some(channel), has_job_file: true, ..Self::without_channel(path) }
    }

    /// Creates a source for a path that belongs to no job.
    pub(crate) fn without_channel(path: &'a Path) -> Self {
        Self {
            channel: None,
            path,
            charset: None,
            content_type: None,
            uses_earlier_rules: false,
            has_job_file: false,
        }
    }

    /// Takes the encoding of text from a content type such as `text/plain; charset=cp1252`.
    pub(crate) fn with_content_type(self, content_type: Option<&'a str>) -> Self {
        let charset = content_type.and_then(|it| content_type_parameter(it, "charset"));
        Self { charset: charset.filter(|name| !name.is_empty()), content_type, ..self }
    }

    /// Returns the encoding of text that has no byte order mark.
    pub(crate) fn encoding(&self) -> Result<&'static Encoding, DataError> {
        self.charset.map_or(Ok(UTF_8), find_encoding).map_err(|message| self.malformed(message))
    }

    /// Returns a source for another path in the same channel.
    pub fn with_path<'b>(&self, path: &'b Path) -> DataSource<'b>
    where
        'a: 'b,
    {
        DataSource { path, ..*self }
    }

    /// Formats `path` relative to this source, for use in messages.
    pub fn relative_name(&self, path: &Path) -> String {
        let relative_path =
            path.strip_prefix(self.path).ok().filter(|rest| !rest.as_os_str().is_empty());
        relative_path.unwrap_or(path).display().to_string()
    }

    /// Builds the error for a failed read.
    pub fn unreadable(&self, source: io::Error) -> DataError {
        let path = self.path.to_owned();
        match self.channel {
            Some(channel) => DataError::Unreadable { channel: channel.to_owned(), path, source },
            None => DataError::Mismatch(format!("cannot read `{}`: {source}", path.display())),
        }
    }

    /// Builds the error for invalid content.
    pub fn malformed(&self, error: impl Into<ContentError>) -> DataError {
        let path = self.path.to_owned();
        let ContentError { message, is_non_image_table } = error.into();
        match self.channel {
            Some(channel) => DataError::Malformed {
                channel: channel.to_owned(),
                path,
                message,
                is_non_image_table,
            },
            None => DataError::Mismatch(format!("`{}`: {message}", path.display())),
        }
    }

    /// Builds the error for data that exceed the in-memory limit.
    pub fn too_large(&self, message: impl Into<String>) -> DataError {
        let message: String = message.into();
        let Some(channel) = self.channel else { return self.malformed(message) };
        DataError::TooLarge { channel: channel.to_owned(), path: self.path.to_owned(), message }
    }

    /// Builds the error for a failed write.
    pub(crate) fn unwritable(&self, source: &io::Error) -> DataError {
        DataError::Mismatch(format!("cannot write `{}`: {source}", self.path.display()))
    }

    /// Opens the file. Also returns a description of its format if it is an unsupported archive.
    fn open(&self) -> Result<(BufReader<File>, Option<&'static str>), DataError> {
        let file = File::open(self.path).map_err(|e| self.unreadable(e))?;
        let mut file = BufReader::with_capacity(1 << 16, file);
        let leading_bytes = file.fill_buf().map_err(|e| self.unreadable(e))?;
        let archive_kind = detect_archive(leading_bytes).map_err(|m| self.malformed(m))?;
        Ok((file, archive_kind))
    }

    /// Returns whether the file is compressed with xz, or is an archive that the user must unpack.
    pub(crate) fn is_archive_or_xz(&self) -> bool {
        self.open().is_ok_and(|(file, kind)| kind.is_some() || file.buffer().starts_with(XZ_MAGIC))
    }

    /// Rejects a file that no table reader can open. Spreadsheet workbooks such as `.xlsx` are
    /// accepted, although they are zip archives (magic bytes `PK`).
    pub fn check_table(&self) -> Result<(), DataError> {
        let is_workbook =
            self.open()?.0.buffer().starts_with(b"PK") && !has_extension(self.path, &["zip"]);
        if is_workbook { Ok(()) } else { self.reader().map(drop) }
    }

    /// Opens the file, decompressing gzip, zstd and xz. Compression is detected from the content,
    /// not the name.
    pub fn reader(&self) -> Result<Box<dyn Read + Send>, DataError> {
        match self.open()? {
            (_, Some(archive_kind)) => {
                Err(self.malformed(format!("is {archive_kind}: unpack it first")))
            }
            (file, None) => Ok(table_reader::TableSource::decompress(Box::new(file))
                .map_err(|e| self.unreadable(e))?
                .0),
        }
    }

    /// Opens the file as UTF-8, whatever its compression and encoding.
    pub fn utf8_reader(&self) -> Result<Box<dyn BufRead + Send>, DataError> {
        let reader = Utf8Reader::with_label(self.charset, self.reader()?);
        Ok(Box::new(reader.map_err(|message| self.malformed(message))?))
    }

    /// Returns whether the file starts with Parquet's magic bytes.
    pub fn is_parquet(&self) -> bool {
        self.open().is_ok_and(|(file, _)| table_reader::parquet::has_signature(file.buffer()))
    }

    /// Reads and decompresses the whole file, failing if it exceeds `limit` bytes. Memory use
    /// follows the actual content, not the size that a header claims.
    pub(crate) fn read(&self, limit: u64) -> Result<Vec<u8>, DataError> {
        let mut content = Vec::new();
        let mut reader = self.reader()?.take(limit.saturating_add(1));
        reader.read_to_end(&mut content).map_err(|e| self.unreadable(e))?;

        if content.len() as u64 > limit {
            let problem = format!("has more than {limit} bytes, which is the size limit");
            // Streaming lifts only the limit on a whole channel.
            return Err(match limit {
                MAX_CHANNEL_BYTES => self.too_large(problem),
                _ => self.malformed(problem),
            });
        }
        Ok(content)
    }

    /// Reads a whole text file. See [`DataSource::read`].
    pub(crate) fn read_text(&self, limit: u64) -> Result<String, DataError> {
        match decode_as(self.read(limit)?, self.encoding()?) {
            DecodedContent::Text(text, _) => Ok(text),
            DecodedContent::NotText => Err(self.malformed("is not text")),
            DecodedContent::Damaged(reason) => Err(self.malformed(reason)),
        }
    }

    /// Returns whether the path is a folder. Fails if it does not exist.
    pub(crate) fn is_folder(&self) -> Result<bool, DataError> {
        Ok(std::fs::metadata(self.path).map_err(|e| self.unreadable(e))?.is_dir())
    }

    /// Lists the folder's entries in name order. Fails if there are too many.
    pub(crate) fn entries(&self) -> Result<Vec<PathBuf>, DataError> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(self.path).map_err(|e| self.unreadable(e))? {
            if paths.len() == MAX_FILES {
                return Err(self.malformed(format!("contains more than {MAX_FILES} files")));
            }
            paths.push(entry.map_err(|e| self.unreadable(e))?.path());
        }

        paths.sort();
        Ok(paths)
    }
}

/// Returns the error's message without the channel and path prefix.
pub(crate) fn message_without_path(error: DataError) -> String {
    match error {
        DataError::Malformed { message, .. } | DataError::TooLarge { message, .. } => message,
        DataError::Unreadable { source, .. } => format!("cannot be read: {source}"),
        DataError::Mismatch(message) | DataError::Preparation(message) => message,
        DataError::NotStreamed { .. } => error.to_string(),
    }
}

/// Identifies an unsupported archive format from a file's first bytes. Fails on a Git LFS pointer.
pub(crate) fn detect_archive(leading_bytes: &[u8]) -> Result<Option<&'static str>, String> {
    match leading_bytes {
        [b'P', b'K', 3, 4, ..] => Ok(Some("a zip archive")),
        [b'B', b'Z', b'h', _, 0x31, 0x41, 0x59, ..] => Ok(Some("compressed with bzip2")),
        [b'7', b'z', 0xbc, 0xaf, ..] => Ok(Some("a 7z archive")),
        _ if leading_bytes.starts_with(b"version https://git-lfs.github.com/spec/") => {
            Err("is a Git LFS pointer, not the file itself: run `git lfs pull`".into())
        }
        _ => Ok(None),
    }
}

/// The extensions of the compression formats that the readers open.
pub(super) const COMPRESSIONS: [&str; 4] = ["gz", "zst", "zstd", "xz"];

/// Returns whether `path` has one of `extensions` (lowercase, without the dot), ignoring a trailing
/// `.gz`, `.zst`, `.zstd` or `.xz`.
pub fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let name = path.file_name().map(|n| n.to_string_lossy().to_ascii_lowercase());
    let name = name.unwrap_or_default();
    let compressed = name.rsplit_once('.').filter(|(_, ending)| COMPRESSIONS.contains(ending));
    let name = compressed.map_or(name.as_str(), |(unpacked, _)| unpacked);
    name.rsplit_once('.').is_some_and(|(_, e)| extensions.contains(&e))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn text_is_read_in_the_charset_of_the_content_type() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("a.lst");
        std::fs::write(&path, b"\xa35").expect("writes");

        let channel = DataSource::channel("train", folder.path());
        let declared = channel.with_content_type(Some("text/plain; Charset=\"cp1252\""));
        let file = declared.with_path(&path);
        assert_eq!(file.read_text(9).expect("reads"), "£5");
        assert_eq!(io::read_to_string(file.utf8_reader().expect("opens")).expect("reads"), "£5");

        let error = channel.with_path(&path).read_text(9).expect_err("not UTF-8").to_string();
        assert!(error.contains("(line 1)") && error.contains("charset="), "{error}");
        let unknown = channel.with_content_type(Some("text/plain; charset=x"));
        assert!(unknown.encoding().expect_err("unknown").to_string().contains("encoding `x`"));
    }

    #[test]
    fn decompression_bombs_and_truncated_archives_are_rejected() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("zeros.gz");
        let file = File::create(&path).expect("creates");
        let mut gzip = flate2::write::GzEncoder::new(file, flate2::Compression::best());
        for _ in 0..64 {
            gzip.write_all(&[0; 1 << 16]).expect("writes");
        }
        gzip.finish().expect("ends");
        assert!(std::fs::metadata(&path).expect("exists").len() < 1 << 13, "hardly a bomb");

        let source = DataSource::channel("train", &path);
        assert_eq!(source.read(1 << 22).expect("exactly the limit").len(), 1 << 22);

        // A truncated archive must fail, not read as a shorter file.
        let intact_bytes = std::fs::read(&path).expect("reads");
        std::fs::write(&path, &intact_bytes[..intact_bytes.len() - 9]).expect("writes");
        assert!(matches!(source.read(1 << 22), Err(DataError::Unreadable { .. })));

        std::fs::write(&path, &intact_bytes).expect("writes");
        let message = source.read((1 << 22) - 1).expect_err("one more").to_string();
        assert!(message.contains("more than 4194303 bytes"), "{message}");
    }
}
