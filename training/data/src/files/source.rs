//! A file or folder to read, and the errors about it.
//!
//! Remote channels have been downloaded before. Every read is bounded.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use sniff::Decoded;

use crate::error::{DataError, Flaw};
use crate::files::limits::FILES_MAX;

/// A path with the channel it belongs to; no channel if the path comes from the command line.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub(crate) channel: Option<&'a str>,
    /// The file or folder.
    pub path: &'a Path,
}

impl<'a> Source<'a> {
    /// The path of a job's channel.
    pub(crate) fn channel(channel: &'a str, path: &'a Path) -> Self {
        Self { channel: Some(channel), path }
    }

    /// A path outside any job.
    pub(crate) fn plain(path: &'a Path) -> Self {
        Self { channel: None, path }
    }

    /// Another path of the same channel.
    pub fn at<'b>(&self, path: &'b Path) -> Source<'b>
    where
        'a: 'b,
    {
        Source { channel: self.channel, path }
    }

    /// The name of a path in messages: relative to this one.
    pub fn name_of(&self, path: &Path) -> String {
        let below = path.strip_prefix(self.path).ok().filter(|rest| !rest.as_os_str().is_empty());
        below.unwrap_or(path).display().to_string()
    }

    /// The error for a path that cannot be read.
    pub fn unreadable(&self, source: io::Error) -> DataError {
        let path = self.path.to_owned();
        match self.channel {
            Some(channel) => DataError::Unreadable { channel: channel.to_owned(), path, source },
            None => DataError::Mismatch(format!("cannot read `{}`: {source}", path.display())),
        }
    }

    /// The error for content that is not as expected.
    pub fn malformed(&self, flaw: impl Into<Flaw>) -> DataError {
        let (path, Flaw { message, has_other_rows }) = (self.path.to_owned(), flaw.into());
        match self.channel {
            Some(channel) => {
                DataError::Malformed { channel: channel.to_owned(), path, message, has_other_rows }
            }
            None => DataError::Mismatch(format!("`{}`: {message}", path.display())),
        }
    }

    /// The error for a path that cannot be written.
    pub(crate) fn unwritable(&self, source: &io::Error) -> DataError {
        DataError::Mismatch(format!("cannot write `{}`: {source}", self.path.display()))
    }

    /// The file, and its kind if it is an archive.
    fn open(&self) -> Result<(BufReader<File>, Option<&'static str>), DataError> {
        let file = File::open(self.path).map_err(|e| self.unreadable(e))?;
        let mut file = BufReader::with_capacity(1 << 16, file);
        let begin = file.fill_buf().map_err(|e| self.unreadable(e))?;
        let archive = archive(begin).map_err(|m| self.malformed(m))?;
        Ok((file, archive))
    }

    /// Whether the file holds other files, which must be unpacked first.
    pub(crate) fn is_archive(&self) -> bool {
        matches!(self.open(), Ok((_, Some(_))))
    }

    /// Refuses a file that no reader of tables can open. A workbook is a zip archive.
    pub fn check_table(&self) -> Result<(), DataError> {
        let is_workbook =
            self.open()?.0.buffer().starts_with(b"PK") && !has_extension(self.path, &["zip"]);
        if is_workbook { Ok(()) } else { self.reader().map(drop) }
    }

    /// The file, decompressed where its content, whatever its name, is gzip or zstd.
    pub fn reader(&self) -> Result<Box<dyn Read + Send>, DataError> {
        match self.open()? {
            (_, Some(what)) => Err(self.malformed(format!("is {what}: unpack it first"))),
            (file, None) => {
                Ok(sniff::Source::unpack(Box::new(file)).map_err(|e| self.unreadable(e))?.0)
            }
        }
    }

    /// The file as UTF-8, whatever its compression and encoding.
    pub fn decoded(&self) -> Result<Box<dyn BufRead + Send>, DataError> {
        Ok(Box::new(Decoded::new(self.reader()?)))
    }

    /// Whether the file begins as Parquet files do.
    pub fn is_parquet(&self) -> bool {
        self.open().is_ok_and(|(file, _)| file.buffer().starts_with(b"PAR1\x15"))
    }

    /// The whole content, decompressed; an error when it is longer than `limit`. Memory grows with
    /// the real content, not with the size in a header.
    pub(crate) fn read(&self, limit: u64) -> Result<Vec<u8>, DataError> {
        let mut content = Vec::new();
        let mut reader = self.reader()?.take(limit.saturating_add(1));
        reader.read_to_end(&mut content).map_err(|e| self.unreadable(e))?;
        if content.len() as u64 > limit {
            return Err(
                self.malformed(format!("has more than {limit} bytes, the most that is read"))
            );
        }
        Ok(content)
    }

    /// The whole content of a text file, see [`Source::read`].
    pub(crate) fn text(&self, limit: u64) -> Result<String, DataError> {
        String::from_utf8(self.read(limit)?).map_err(|_| self.malformed("is not UTF-8 text"))
    }

    /// Whether the path is a folder; an error when it does not exist.
    pub(crate) fn is_folder(&self) -> Result<bool, DataError> {
        Ok(std::fs::metadata(self.path).map_err(|e| self.unreadable(e))?.is_dir())
    }

    /// Everything in the folder, sorted by name; an error if there is too much.
    pub(crate) fn entries(&self) -> Result<Vec<PathBuf>, DataError> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(self.path).map_err(|e| self.unreadable(e))? {
            if paths.len() == FILES_MAX {
                return Err(self.malformed(format!("holds more than {FILES_MAX} files")));
            }
            paths.push(entry.map_err(|e| self.unreadable(e))?.path());
        }
        paths.sort();
        Ok(paths)
    }
}

/// What is wrong with a file, without its name.
pub(crate) fn message_of(error: DataError) -> String {
    match error {
        DataError::Malformed { message, .. } => message,
        DataError::Unreadable { source, .. } => format!("cannot be read: {source}"),
        DataError::Mismatch(message) => message,
    }
}

/// The kind of an archive that is not read, from its first bytes. An error for a Git LFS pointer.
fn archive(begin: &[u8]) -> Result<Option<&'static str>, String> {
    match begin {
        [b'P', b'K', 3, 4, ..] => Ok(Some("a zip archive")),
        [b'B', b'Z', b'h', _, 0x31, 0x41, 0x59, ..] => Ok(Some("packed with bzip2")),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Ok(Some("packed with xz")),
        [b'7', b'z', 0xbc, 0xaf, ..] => Ok(Some("a 7z archive")),
        _ if begin.starts_with(b"version https://git-lfs.github.com/spec/") => {
            Err("is a Git LFS pointer, not the file itself: run `git lfs pull`".into())
        }
        _ => Ok(None),
    }
}

/// Whether `path`'s name, `.gz` or `.zst` aside, ends in one of `extensions` (lower case, without the dot).
pub fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let name = path.file_name().map(|n| n.to_string_lossy().to_ascii_lowercase());
    let name = name.unwrap_or_default();
    let name = [".gz", ".zst"].iter().find_map(|packed| name.strip_suffix(packed)).unwrap_or(&name);
    name.rsplit_once('.').is_some_and(|(_, e)| extensions.contains(&e))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn bombs_and_cut_archives_are_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("zeros.gz");
        let file = File::create(&path).expect("creates");
        let mut gzip = flate2::write::GzEncoder::new(file, flate2::Compression::best());
        for _ in 0..64 {
            gzip.write_all(&[0; 1 << 16]).expect("writes");
        }
        gzip.finish().expect("ends");
        assert!(std::fs::metadata(&path).expect("exists").len() < 1 << 13, "hardly a bomb");
        let source = Source::channel("train", &path);
        assert_eq!(source.read(1 << 22).expect("exactly the limit").len(), 1 << 22);
        // A copy that was cut off is an error too, never a shorter file.
        let whole = std::fs::read(&path).expect("reads");
        std::fs::write(&path, &whole[..whole.len() - 9]).expect("writes");
        assert!(matches!(source.read(1 << 22), Err(DataError::Unreadable { .. })));
        std::fs::write(&path, &whole).expect("writes");
        let text = source.read((1 << 22) - 1).expect_err("one more").to_string();
        assert!(text.contains("more than 4194303 bytes"), "{text}");
    }
}
