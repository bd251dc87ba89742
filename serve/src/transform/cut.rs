//! Cuts the files into requests and pieces, and picks the pieces of one process.
//!
//! The files lie one after another on a line, of which each process has an equal part. The pieces of a file are spread
//! over its part of the line. So small files have one reader, and large ones are divided. Every reader of a file reads all
//! of it: only so can it know where a record begins in gzip or after a quote, and which line that is.

use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use api::lock;
use api::spec::transform::Split;
use api::units::ByteSize;
use axum::body::Bytes;
use learners::Remarks;
use sniff::Source;
use store::{Object, StoreError};
use tokio::runtime::Handle;

use super::Work;
use super::input::{Format, Input};
use super::rows::Rows;
use super::saved::{Cuts, File, Piece};
use super::shape::Group;
use crate::error::ServeError;

/// So much of a file is read at once.
const READ_BYTES: u64 = 4 << 20;
/// A piece ends after so many requests, so that little of a slow model's work can be lost.
const REQUESTS_MAX: u32 = 256;

/// What follows from the files, in their order. The number is that of a file.
#[derive(Debug)]
pub(super) enum Step<T> {
    /// Records or their answers, and the piece that they complete.
    Part(usize, T, Option<Piece>),
    /// So many records and bytes were answered before.
    Skip(u64, u64),
    /// This process has no more pieces of the file.
    End(usize),
}

/// A file in the store, which can be read several times.
struct Stored {
    work: Arc<Work>,
    object: Object,
    runtime: Handle,
    /// Its beginning is read most often.
    first: OnceLock<Bytes>,
    /// How far the latest reader has come.
    position: AtomicU64,
    /// Readers of tables pass on only the text of an error.
    failure: Mutex<Option<StoreError>>,
}

/// A file as a stream.
struct Ranges {
    file: Arc<Stored>,
    read: u64,
    rest: Bytes,
}

impl Ranges {
    fn new(file: &Arc<Stored>) -> Self {
        Self { file: Arc::clone(file), read: 0, rest: Bytes::new() }
    }
}

impl Read for Ranges {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Stored { work, object, runtime, first, position, failure } = &*self.file;
        if self.rest.is_empty() && self.read < object.bytes {
            let range = self.read..object.bytes.min(self.read + READ_BYTES);
            let known = first.get().filter(|_| range.start == 0).cloned();
            let fetch = || runtime.block_on(work.saved.inputs.read(object, range.clone()));
            self.rest = known.map_or_else(fetch, Ok).map_err(|error| {
                let text = error.to_string();
                *lock(failure) = Some(error);
                io::Error::other(text)
            })?;
            first.get_or_init(|| self.rest.clone());
            self.read = range.end;
        }
        let part = self.rest.split_to(buffer.len().min(self.rest.len()));
        buffer[..part.len()].copy_from_slice(&part);
        position.store(self.read - self.rest.len() as u64, Ordering::Relaxed);
        Ok(part.len())
    }
}

/// The process that has a piece of a file. `span`: the file's part of the line, which has the length `total`.
fn owner(span: &Range<u64>, piece: u64, total: u64, instances: u32) -> u32 {
    // The middle, the quarters, the eighths and so on: any number of pieces is spread evenly.
    let inside = (u128::from(span.end - span.start) * u128::from(piece.reverse_bits())) >> 64;
    let point = 2 * (u128::from(span.start) + inside) + 1;
    (point * u128::from(instances) / (2 * u128::from(total))) as u32
}

/// Reads the share of a process. It ends early if `send` returns false. It blocks.
pub(super) fn read(
    work: &Arc<Work>,
    runtime: &Handle,
    mut send: impl FnMut(Step<Group>) -> bool,
) -> Result<(), ServeError> {
    let Work { plan, share, .. } = &**work;
    // Empty files need a reader, too.
    let (total, mut begin) = (plan.files.iter().map(|file| file.bytes + 1).sum(), 0);
    for (at, file) in plan.files.iter().enumerate() {
        let span = begin..begin + file.bytes + 1;
        let owner = |piece| owner(&span, piece, total, share.instances);
        let continues = match file.done {
            Some(records) => owner(0) != share.rank.0 || send(Step::Skip(records, file.bytes)),
            None if !(owner(0)..=owner(u64::MAX)).contains(&share.rank.0) => true,
            None => {
                let stored = Arc::new(Stored {
                    work: Arc::clone(work),
                    object: file.object(),
                    runtime: runtime.clone(),
                    first: OnceLock::new(),
                    position: AtomicU64::new(0),
                    failure: Mutex::new(None),
                });
                let is_own = |piece| owner(piece) == share.rank.0;
                let failed = |text| match lock(&stored.failure).take() {
                    Some(error) => super::of_store(error),
                    None => ServeError::Transform(text),
                };
                cut((at, file), &stored, &is_own, &mut send).map_err(failed)?
            }
        };
        if !continues {
            break;
        }
        begin = span.end;
    }
    Ok(())
}

/// Returns whether to continue.
fn cut(
    (at, file): (usize, &File),
    stored: &Arc<Stored>,
    is_own: &dyn Fn(u64) -> bool,
    send: &mut dyn FnMut(Step<Group>) -> bool,
) -> Result<bool, String> {
    let Work { plan, share, model, remarks, .. } = &*stored.work;
    let (batch, cuts, own) = (&share.batch, plan.cuts, Arc::clone(stored));
    let name = format!("`{}`", file.name);
    let mut source = Source::new(&name, Arc::new(move || Ok(Box::new(Ranges::new(&own)))));
    source.partitions = Source::file(Path::new(&file.name), Path::new("")).partitions;
    let needed =
        model.iter().flat_map(|it| it.needed.iter().filter_map(|at| it.layout.columns.get(*at)));
    let is_partitioned =
        needed.clone().any(|it| source.partitions.iter().any(|(key, _)| *key == it.name));
    let mut format = Format::of(&file.name, batch, (cuts.records, is_partitioned))?;
    let rows = (format.is_table() && !batch.is_verbatim)
        .then(|| Rows::open(&source, batch, model.as_ref()));
    let rows = rows.transpose()?;
    if let Some(Rows { names, clean, .. }) = &rows {
        (format.names, format.clean) = (names.clone(), clean.clone().map(|(_, names)| names));
        format.content_type = Some(match &format.clean {
            Some(Some(_)) => "text/csv; exact=1; header=present".into(),
            Some(None) => "text/csv; exact=1; header=absent".into(),
            // The text is UTF-8 now.
            None => {
                let parts = format.content_type.iter().flat_map(|kind| kind.split(';'));
                let parts = parts.filter(|part| !part.trim().to_lowercase().starts_with("charset"));
                parts.collect::<Vec<_>>().join(";")
            }
        });
    }
    format.ids = stored.work.saved.ids.as_ref().map(|ids| ids.of_file(&file.id()));
    let format = Arc::new(format);
    let mut cutter = Cutter {
        file: (at, file),
        cuts,
        stored,
        is_own,
        send,
        group: Group::new(&format, true),
        size: 0,
        piece: Piece::default(),
        requests: 0,
        piece_bytes: 0,
        total: 0,
        position: 0,
    };
    if let Some(rows) = rows {
        let tell = |notes: &[String]| {
            let notes = notes.iter().filter(|_| is_own(0)).map(|note| format!("{name}: {note}"));
            super::remark(remarks, Remarks { notes: notes.collect(), ..Remarks::default() });
        };
        tell(&rows.notes);
        let read = rows.read(batch.joins, |line, text, clean| {
            if text.len().max(clean.as_ref().map_or(0, String::len)) as u64 > cuts.record_bytes {
                let (place, most) = (format.place(line, line), ByteSize(cuts.record_bytes));
                return Err(format!(
                    "{place}: it is larger than a request may be ({most}): raise the payload"
                ));
            }
            // An error without a text only ends the reading.
            cutter.add(line, text.as_bytes(), clean).then_some(()).ok_or_else(String::new)
        });
        match read {
            Err(error) if error.is_empty() => return Ok(false),
            read => tell(&read?),
        }
    } else {
        let opened = Input::open((&source, Ranges::new(stored)), &format, batch, cuts.record_bytes);
        let (mut input, mut record) =
            (opened.map_err(|error| format!("{name}: {error}"))?, Vec::new());
        let failed = |(line, error)| format!("{}: {error}", format.place(line, line));
        while let Some(place) = input.next(&mut record).map_err(failed)? {
            if !cutter.add(place, &record, None) {
                return Ok(false);
            }
        }
    }
    Ok(cutter.end_group(true) && (cutter.piece.number == 0 || (cutter.send)(Step::End(at))))
}

/// Puts the records of a file into requests, and these into pieces.
struct Cutter<'a> {
    file: (usize, &'a File),
    cuts: Cuts,
    stored: &'a Stored,
    is_own: &'a dyn Fn(u64) -> bool,
    send: &'a mut dyn FnMut(Step<Group>) -> bool,
    /// The next request, and the bytes of its records with their line ends.
    group: Group,
    size: usize,
    /// The current piece, with its requests and bytes so far.
    piece: Piece,
    requests: u32,
    piece_bytes: u64,
    /// The records before the group, and the bytes of the file before the piece.
    total: u64,
    position: u64,
}

impl Cutter<'_> {
    /// Returns whether to continue.
    fn add(&mut self, place: u64, record: &[u8], clean: Option<String>) -> bool {
        let Format { split, names, records, .. } = &*self.group.format;
        let own =
            clean.as_ref().map_or(record.len(), String::len) + usize::from(*split == Split::Line);
        let size = names.as_ref().map_or(0, |it| it.len() + 1) + self.size + own;
        let count = self.group.records.len();
        let is_full = count == *records || size as u64 > self.cuts.request_bytes && count > 0;
        if is_full && !self.end_group(false) {
            return false;
        }
        self.size += own;
        self.group.bytes.extend_from_slice(record);
        self.group.records.push((self.group.bytes.len(), place));
        self.group.clean.extend(clean);
        true
    }

    /// Returns whether to continue.
    fn end_group(&mut self, is_last: bool) -> bool {
        let ((at, file), next) = (self.file, Group::new(&self.group.format, false));
        let group =
            Group { is_last, before: self.total, ..std::mem::replace(&mut self.group, next) };
        let piece = &mut self.piece;
        self.total += group.records.len() as u64;
        piece.records += group.records.len() as u64;
        self.requests += 1;
        self.piece_bytes += std::mem::take(&mut self.size) as u64;
        let is_complete =
            is_last || self.requests == REQUESTS_MAX || self.piece_bytes >= self.cuts.piece_bytes;
        if is_complete {
            let read = self.stored.position.load(Ordering::Relaxed);
            // The reader is ahead of the records.
            let read = read.min(self.position + self.piece_bytes).clamp(self.position, file.bytes);
            let end = if is_last { file.bytes } else { read };
            (piece.bytes, piece.total) = (end - self.position, is_last.then_some(self.total));
            self.position = end;
        }
        let continues = match ((self.is_own)(piece.number), file.saved.contains(&piece.number)) {
            (false, _) => true,
            (true, true) => !is_complete || (self.send)(Step::Skip(piece.records, piece.bytes)),
            (true, false) => (self.send)(Step::Part(at, group, is_complete.then_some(*piece))),
        };
        if is_complete && !is_last {
            *piece = Piece { number: piece.number + 1, ..Piece::default() };
            (self.requests, self.piece_bytes) = (0, 0);
        }
        continues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_spread_evenly_over_the_readers_of_their_file() {
        for (instances, total) in (1..9).flat_map(|it| [(it, 1), (it, 1_000_003), (it, 1 << 50)]) {
            let mut shares = vec![0_u64; instances as usize];
            (0..840).for_each(|it| shares[owner(&(0..total), it, total, instances) as usize] += 1);
            let is_even = |share: &u64| share.abs_diff(840 / u64::from(instances)) <= 4;
            assert!(total == 1 || shares.iter().all(is_even), "{shares:?}");
            let span = total / 3..total;
            let owner = |piece| owner(&span, piece, total, instances);
            assert!((0..99).all(|piece| (owner(0)..=owner(u64::MAX)).contains(&owner(piece))));
        }
    }
}
