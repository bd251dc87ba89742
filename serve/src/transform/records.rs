//! Cuts a stream of bytes into records.

use std::io::{self, BufRead, ErrorKind, Read};

use api::spec::transform::Split;
use api::units::ByteSize;

use super::table::Quotes;

/// What every frame of RecordIO begins with.
const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();

/// The records of a file.
pub(super) struct Records<R> {
    pub(super) reader: R,
    pub(super) split: Split,
    /// Whether line ends in the quotes of CSV belong to the record.
    pub(super) has_quotes: bool,
    /// Whether binary records keep their frames.
    pub(super) has_frames: bool,
    /// The largest record.
    pub(super) bytes_max: u64,
    /// The line at which the last record begins, or its number, from 1.
    pub(super) place: u64,
    /// Number of lines or records that were read.
    pub(super) read: u64,
}

fn wrong(text: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text.into())
}

impl<R: BufRead> Records<R> {
    /// Reads the next record, without its line end. False at the end of the file.
    pub(super) fn next(&mut self, record: &mut Vec<u8>) -> io::Result<bool> {
        record.clear();
        self.place = self.read + 1;
        if self.reader.fill_buf()?.is_empty() {
            return Ok(false);
        }
        self.read += 1;
        match self.split {
            Split::None => {
                (&mut self.reader).take(self.bytes_max + 1).read_to_end(record).map(drop)
            }
            Split::Line => self.line(record),
            Split::RecordIo => self.record_io(record),
            Split::TfRecord => self.tf_record(record),
        }?;
        self.check(record.len() as u64).map(|()| true)
    }

    fn check(&self, bytes: u64) -> io::Result<()> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let advice = match self.split {
            Split::None => "split it into records, or raise the payload",
            _ => "raise the payload",
        };
        let most = ByteSize(self.bytes_max);
        Err(wrong(format!("it is larger than a request may be ({most}): {advice}")))
    }

    fn line(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let mut quotes = self.has_quotes.then(Quotes::new);
        loop {
            let (begin, room) = (record.len(), self.bytes_max + 2 - record.len() as u64);
            let bytes = (&mut self.reader).take(room).read_until(b'\n', record)?;
            let is_open = quotes.as_mut().is_some_and(|quotes| {
                if quotes.is_inside || record[begin..].contains(&b'"') {
                    record[begin..].iter().for_each(|byte| _ = quotes.step(*byte));
                }
                quotes.is_inside
            });
            if !is_open {
                record.pop_if(|last| *last == b'\n');
                return Ok(());
            } else if bytes == 0 {
                return Err(wrong("a cell begins with a quote that is never closed"));
            }
            self.read += 1;
        }
    }

    /// Adds so many bytes to a record.
    fn take(&mut self, bytes: u64, record: &mut Vec<u8>) -> io::Result<()> {
        // The frames and the padding do not count here.
        self.check((record.len() as u64).saturating_add(bytes).saturating_sub(16))?;
        match (&mut self.reader).take(bytes).read_to_end(record)? as u64 == bytes {
            true => Ok(()),
            false => Err(wrong("the file ends in the middle of this record")),
        }
    }

    /// A frame is the magic number, 3 bits for its place in the record, 29 for its length, and the content, padded to 4
    /// bytes. A record is cut into several wherever it contains the magic number.
    fn record_io(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let mut is_first = true;
        loop {
            let begin = record.len();
            self.take(8, record)?;
            let word = little(&record[begin + 4..]);
            let (part, length) = (word >> 29, word & ((1 << 29) - 1));
            if record[begin..begin + 4] != MAGIC || part > 3 || (part < 2) != is_first {
                return Err(wrong("it is no RecordIO: the beginning of a record is missing"));
            }
            self.take(length.next_multiple_of(4), record)?;
            if !self.has_frames {
                record.truncate(begin + 8 + length as usize);
                record.drain(begin + if is_first { 0 } else { 4 }..begin + 8);
            }
            if part == 0 || part == 3 {
                return Ok(());
            }
            is_first = false;
        }
    }

    /// The length in 8 bytes and the content, each with a checksum of 4 bytes.
    fn tf_record(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let is_sound = |part: &[u8]| {
            let (content, sum) = part.split_at(part.len() - 4);
            let masked = crc32c::crc32c(content).rotate_right(15).wrapping_add(0xa282_ead8);
            u64::from(masked) == little(sum)
        };
        self.take(12, record)?;
        if !is_sound(record) {
            return Err(wrong("it is no TFRecord: the checksum of its length is wrong"));
        }
        self.take(little(&record[..8]).saturating_add(4), record)?;
        if !is_sound(&record[12..]) {
            return Err(wrong("it is damaged: its checksum is wrong"));
        }
        if !self.has_frames {
            record.truncate(record.len() - 4);
            record.drain(..12);
        }
        Ok(())
    }
}

fn little(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8], split: Split, has_frames: bool) -> Result<Vec<(u64, Vec<u8>)>, String> {
        let mut records = Records {
            reader: io::BufReader::with_capacity(3, bytes),
            split,
            has_quotes: true,
            has_frames,
            bytes_max: 64,
            place: 0,
            read: 0,
        };
        let (mut all, mut record) = (Vec::new(), Vec::new());
        while records.next(&mut record).map_err(|e| format!("{}: {e}", records.place))? {
            all.push((records.place, record.clone()));
        }
        Ok(all)
    }

    #[test]
    fn rows_end_where_the_csv_library_ends_them() {
        let signs = [b'a', b',', b'"', b'\n'];
        for number in 0..4_usize.pow(5) {
            let text: Vec<u8> = (0..5).map(|at| signs[number >> (2 * at) & 3]).collect();
            let Ok(ours) = read(&text, Split::Line, true) else { continue };
            let width = |row: &[u8]| super::super::table::width(&String::from_utf8_lossy(row));
            let ours = ours.iter().filter(|(_, row)| !row.is_empty()).map(|(_, row)| width(row));
            let mut theirs = csv::ReaderBuilder::new();
            let theirs = theirs.has_headers(false).flexible(true).from_reader(&*text);
            let theirs = theirs.into_records().map(|row| row.expect("a row").len());
            assert!(ours.eq(theirs), "{:?}", String::from_utf8_lossy(&text));
        }
        let error = read(b"\"a\nb\"\n\"c\nd", Split::Line, true).expect_err("open");
        assert_eq!(error, "3: a cell begins with a quote that is never closed");
    }

    #[test]
    fn binary_records_are_whole_or_an_error() {
        let frame = |word: u32, content: &[u8]| [&MAGIC, &word.to_le_bytes(), content].concat();
        let mxnet =
            [frame(1, b"a\0\0\0"), frame(1 << 29, b""), frame(3 << 29 | 2, b"bc\0\0")].concat();
        // The empty record, as TensorFlow writes it.
        let tensorflow = b"\0\0\0\0\0\0\0\0\x29\x03\x98\x07\xd8\xea\x82\xa2".repeat(2);
        for (bytes, split, contents) in [
            (mxnet, Split::RecordIo, [b"a".to_vec(), [&MAGIC[..], b"bc"].concat()]),
            (tensorflow, Split::TfRecord, [Vec::new(), Vec::new()]),
        ] {
            let all = |bytes: &[u8], has_frames| {
                read(bytes, split, has_frames).map(|all| all.into_iter().map(|it| it.1).collect())
            };
            assert_eq!(all(&bytes, false), Ok(contents.to_vec()));
            for end in 0..=bytes.len() {
                let found: Result<Vec<_>, _> = all(&bytes[..end], true);
                assert!(found.iter().all(|all| all.concat() == bytes[..end]), "{end}");
                let mut damaged = bytes.clone();
                damaged[end % bytes.len()] ^= 0x80;
                assert!(all(&damaged, true).is_err() || split == Split::RecordIo, "{end}");
            }
        }
    }
}
