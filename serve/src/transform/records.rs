//! Splits a byte stream into records.

use std::io::{self, BufRead, ErrorKind, Read};

use api::spec::transform::SplitType;
use api::units::ByteSize;

use super::table::QuoteTracker;

/// Starts every RecordIO frame.
const RECORDIO_MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();

/// Reads lines, RecordIO or TFRecord records, or a whole file as one record.
pub(super) struct RecordReader<R> {
    pub(super) reader: R,
    pub(super) split: SplitType,
    /// Whether a newline inside CSV quotes belongs to the record.
    pub(super) tracks_csv_quotes: bool,
    /// Whether binary records keep their frames.
    pub(super) keeps_frames: bool,
    /// Larger records are an error.
    pub(super) max_record_bytes: u64,
    /// The line on which the latest record starts, or the record's number in a binary file. Counted
    /// from 1.
    pub(super) position: u64,
    /// Number of lines or records that were read.
    pub(super) read_count: u64,
}

fn invalid_data(text: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text.into())
}

impl<R: BufRead> RecordReader<R> {
    /// Reads the next record, without its line end. False at the end of the file.
    pub(super) fn next_record(&mut self, record: &mut Vec<u8>) -> io::Result<bool> {
        record.clear();
        self.position = self.read_count + 1;
        if self.reader.fill_buf()?.is_empty() {
            return Ok(false);
        }

        self.read_count += 1;
        match self.split {
            SplitType::None => {
                (&mut self.reader).take(self.max_record_bytes + 1).read_to_end(record).map(drop)
            }
            SplitType::Line => self.read_line(record),
            SplitType::RecordIo => self.read_record_io(record),
            SplitType::TfRecord => self.read_tf_record(record),
        }?;
        self.check_size(record.len() as u64).map(|()| true)
    }

    fn check_size(&self, bytes: u64) -> io::Result<()> {
        if bytes <= self.max_record_bytes {
            return Ok(());
        }

        let advice = match self.split {
            SplitType::None => "split it into records, or raise the payload limit",
            _ => "raise the payload limit",
        };
        let limit = ByteSize(self.max_record_bytes);
        Err(invalid_data(format!("it exceeds the maximum request size ({limit}): {advice}")))
    }

    fn read_line(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let mut quotes = self.tracks_csv_quotes.then(QuoteTracker::new);
        loop {
            let start = record.len();
            let remaining = self.max_record_bytes + 2 - record.len() as u64;
            let bytes = (&mut self.reader).take(remaining).read_until(b'\n', record)?;
            let is_in_quotes = quotes.as_mut().is_some_and(|quotes| {
                if quotes.is_inside || record[start..].contains(&b'"') {
                    record[start..].iter().for_each(|byte| _ = quotes.advance(*byte));
                }
                quotes.is_inside
            });

            if !is_in_quotes {
                record.pop_if(|last| *last == b'\n');
                return Ok(());
            } else if bytes == 0 {
                return Err(invalid_data("a cell begins with a quote that is never closed"));
            }
            self.read_count += 1;
        }
    }

    /// Appends exactly `bytes` bytes to a record.
    fn append_exact(&mut self, bytes: u64, record: &mut Vec<u8>) -> io::Result<()> {
        // Allow 16 extra bytes, because framing and padding do not count towards the limit here.
        self.check_size((record.len() as u64).saturating_add(bytes).saturating_sub(16))?;
        match (&mut self.reader).take(bytes).read_to_end(record)? as u64 == bytes {
            true => Ok(()),
            false => Err(invalid_data("the file ends in the middle of this record")),
        }
    }

    /// Reads a RecordIO record. Each frame has the magic number, a 3-bit continuation flag, a
    /// 29-bit length, and content padded to 4 bytes. A record is split into frames wherever it
    /// contains the magic number.
    fn read_record_io(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let mut is_first = true;
        loop {
            let start = record.len();
            self.append_exact(8, record)?;
            let flag_and_length = parse_little_endian(&record[start + 4..]);
            // The flag is 0 for a whole record, and 1, 2 or 3 for its first, middle or last frame.
            let continuation_flag = flag_and_length >> 29;
            let length = flag_and_length & ((1 << 29) - 1);
            if record[start..start + 4] != RECORDIO_MAGIC
                || continuation_flag > 3
                || (continuation_flag < 2) != is_first
            {
                return Err(invalid_data(
                    "it is not valid RecordIO: the start of a record is missing",
                ));
            }

            self.append_exact(length.next_multiple_of(4), record)?;
            if !self.keeps_frames {
                record.truncate(start + 8 + length as usize);
                // Remove the frame's header. In later frames, keep the magic number, which is part
                // of the record.
                record.drain(start + if is_first { 0 } else { 4 }..start + 8);
            }

            if continuation_flag == 0 || continuation_flag == 3 {
                return Ok(());
            }
            is_first = false;
        }
    }

    /// Reads a TFRecord: an 8-byte length and the content, each followed by a 4-byte checksum.
    fn read_tf_record(&mut self, record: &mut Vec<u8>) -> io::Result<()> {
        let has_valid_checksum = |part: &[u8]| {
            let (content, checksum) = part.split_at(part.len() - 4);
            let masked = crc32c::crc32c(content).rotate_right(15).wrapping_add(0xa282_ead8);
            u64::from(masked) == parse_little_endian(checksum)
        };

        self.append_exact(12, record)?;
        if !has_valid_checksum(record) {
            return Err(invalid_data("it is not a valid TFRecord: the length checksum is wrong"));
        }

        self.append_exact(parse_little_endian(&record[..8]).saturating_add(4), record)?;
        if !has_valid_checksum(&record[12..]) {
            return Err(invalid_data("it is damaged: its checksum is wrong"));
        }

        if !self.keeps_frames {
            record.truncate(record.len() - 4);
            record.drain(..12);
        }
        Ok(())
    }
}

fn parse_little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(
        bytes: &[u8],
        split: SplitType,
        keeps_frames: bool,
    ) -> Result<Vec<(u64, Vec<u8>)>, String> {
        let mut records = RecordReader {
            reader: io::BufReader::with_capacity(3, bytes),
            split,
            tracks_csv_quotes: true,
            keeps_frames,
            max_record_bytes: 64,
            position: 0,
            read_count: 0,
        };

        let mut all_records = Vec::new();
        let mut record = Vec::new();
        while records.next_record(&mut record).map_err(|e| format!("{}: {e}", records.position))? {
            all_records.push((records.position, record.clone()));
        }
        Ok(all_records)
    }

    #[test]
    fn rows_end_where_the_csv_library_ends_them() {
        let alphabet = *b"a,\"\n";
        // Try every five-character text over this alphabet.
        for number in 0..4_usize.pow(5) {
            let text: Vec<u8> = (0..5).map(|index| alphabet[number >> (2 * index) & 3]).collect();
            let Ok(actual) = read_all(&text, SplitType::Line, true) else { continue };
            let width = |row: &[u8]| super::super::table::cell_count(&String::from_utf8_lossy(row));
            let actual =
                actual.iter().filter(|(_, row)| !row.is_empty()).map(|(_, row)| width(row));
            let mut expected = csv::ReaderBuilder::new();
            let expected = expected.has_headers(false).flexible(true).from_reader(&*text);
            let expected = expected.into_records().map(|row| row.expect("a row").len());
            assert!(actual.eq(expected), "{:?}", String::from_utf8_lossy(&text));
        }

        let error = read_all(b"\"a\nb\"\n\"c\nd", SplitType::Line, true).expect_err("open");
        assert_eq!(error, "3: a cell begins with a quote that is never closed");
    }

    #[test]
    fn binary_records_are_whole_or_an_error() {
        let frame =
            |word: u32, content: &[u8]| [&RECORDIO_MAGIC, &word.to_le_bytes(), content].concat();
        let mxnet =
            [frame(1, b"a\0\0\0"), frame(1 << 29, b""), frame(3 << 29 | 2, b"bc\0\0")].concat();
        // The empty record, as TensorFlow writes it.
        let tensorflow = b"\0\0\0\0\0\0\0\0\x29\x03\x98\x07\xd8\xea\x82\xa2".repeat(2);

        for (bytes, split, contents) in [
            (mxnet, SplitType::RecordIo, [b"a".to_vec(), [&RECORDIO_MAGIC[..], b"bc"].concat()]),
            (tensorflow, SplitType::TfRecord, [Vec::new(), Vec::new()]),
        ] {
            let read_contents = |bytes: &[u8], keeps_frames| {
                read_all(bytes, split, keeps_frames)
                    .map(|all_records| all_records.into_iter().map(|it| it.1).collect())
            };
            assert_eq!(read_contents(&bytes, false), Ok(contents.to_vec()));
            for end in 0..=bytes.len() {
                let result: Result<Vec<_>, _> = read_contents(&bytes[..end], true);
                assert!(
                    result.iter().all(|all_records| all_records.concat() == bytes[..end]),
                    "{end}"
                );
                let mut damaged = bytes.clone();
                damaged[end % bytes.len()] ^= 0x80;
                assert!(
                    read_contents(&damaged, true).is_err() || split == SplitType::RecordIo,
                    "{end}"
                );
            }
        }
    }
}
