//! Compares a run's version of a file with the one in the user's folder, to find what the run has appended.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The length of the prefix that two files share.
pub(super) struct CommonPrefix {
    pub(super) bytes: u64,
    /// The length of the prefix up to the end of its last complete line.
    pub(super) whole_line_bytes: u64,
}

impl CommonPrefix {
    pub(super) fn of_files(first: &Path, second: &Path, limit: u64) -> io::Result<Self> {
        let open = |path| {
            File::open(path).map(|it| BufReader::with_capacity(1 << 16, io::Read::take(it, limit)))
        };
        let mut first = open(first)?;
        let mut second = open(second)?;
        let mut common = Self { bytes: 0, whole_line_bytes: 0 };

        loop {
            let left = first.fill_buf()?;
            let right = second.fill_buf()?;
            let chunk_len = left.len().min(right.len());
            let matching_len = match left[..chunk_len] == right[..chunk_len] {
                true => chunk_len,
                false => left.iter().zip(right).take_while(|(left, right)| left == right).count(),
            };

            if let Some(end) = left[..matching_len].iter().rposition(|byte| *byte == b'\n') {
                common.whole_line_bytes = common.bytes + end as u64 + 1;
            }
            common.bytes += matching_len as u64;
            if matching_len == 0 || matching_len < chunk_len {
                return Ok(common);
            }

            first.consume(matching_len);
            second.consume(matching_len);
        }
    }
}

/// Returns the length of a CSV or TSV file's header line if the other file already has it, or else
/// 0.
pub(super) fn repeated_header_len(
    path: &Path,
    metadata: &Metadata,
    common: &CommonPrefix,
) -> io::Result<u64> {
    let mut line = Vec::new();
    BufReader::new(io::Read::take(File::open(path)?, common.whole_line_bytes))
        .read_until(b'\n', &mut line)?;

    let is_table = path.extension().is_some_and(|suffix| suffix == "csv" || suffix == "tsv");
    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let is_header = !String::from_utf8_lossy(&line).split([',', ';', '\t']).any(is_number);
    let length = line.len() as u64;
    Ok(if is_table && is_header && length < metadata.len() { length } else { 0 })
}

/// Returns whether the first `length` bytes of a file span more than one line.
pub(super) fn has_multiple_lines(path: &Path, length: u64) -> io::Result<bool> {
    let mut reader = BufReader::new(io::Read::take(File::open(path)?, length));
    reader.skip_until(b'\n')?;
    Ok(!reader.fill_buf()?.is_empty())
}

pub(super) fn ends_with_newline(path: &Path, metadata: &Metadata) -> bool {
    let mut last_byte = [0];
    let offset = metadata.len().saturating_sub(1);
    File::open(path).and_then(|file| file.read_exact_at(&mut last_byte, offset)).is_ok()
        && last_byte == *b"\n"
}
