//! Compares a run's version of a file with the one in the user's folder, to find what the run has appended.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// How far two files are the same.
pub(super) struct Common {
    pub(super) bytes: u64,
    /// The bytes up to the end of the last whole line among them.
    pub(super) lines: u64,
}

impl Common {
    pub(super) fn of(one: &Path, other: &Path, limit: u64) -> io::Result<Self> {
        let open = |path| {
            File::open(path).map(|it| BufReader::with_capacity(1 << 16, io::Read::take(it, limit)))
        };
        let (mut one, mut other, mut common) =
            (open(one)?, open(other)?, Self { bytes: 0, lines: 0 });
        loop {
            let (left, right) = (one.fill_buf()?, other.fill_buf()?);
            let most = left.len().min(right.len());
            let same = match left[..most] == right[..most] {
                true => most,
                false => left.iter().zip(right).take_while(|(left, right)| left == right).count(),
            };
            if let Some(end) = left[..same].iter().rposition(|byte| *byte == b'\n') {
                common.lines = common.bytes + end as u64 + 1;
            }
            common.bytes += same as u64;
            if same == 0 || same < most {
                return Ok(common);
            }
            one.consume(same);
            other.consume(same);
        }
    }
}

/// The length of the first line of a run's table, if that has names and is in the other table already.
pub(super) fn repeated_header(path: &Path, file: &Metadata, common: &Common) -> io::Result<u64> {
    let mut line = Vec::new();
    BufReader::new(io::Read::take(File::open(path)?, common.lines)).read_until(b'\n', &mut line)?;
    let is_table = path.extension().is_some_and(|suffix| suffix == "csv" || suffix == "tsv");
    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let has_names = !String::from_utf8_lossy(&line).split([',', ';', '\t']).any(is_number);
    let length = line.len() as u64;
    Ok(if is_table && has_names && length < file.len() { length } else { 0 })
}

/// Whether the first `length` bytes of a file are more than one line.
pub(super) fn has_rows(path: &Path, length: u64) -> io::Result<bool> {
    let mut begun = BufReader::new(io::Read::take(File::open(path)?, length));
    begun.skip_until(b'\n')?;
    Ok(!begun.fill_buf()?.is_empty())
}

pub(super) fn ends_line(path: &Path, file: &Metadata) -> bool {
    let (mut last, at) = ([0], file.len().saturating_sub(1));
    File::open(path).and_then(|file| file.read_exact_at(&mut last, at)).is_ok() && last == *b"\n"
}
