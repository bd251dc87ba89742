//! Reads this process's part of the input, file by file.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::TransformContext;
use super::assignment::{Assignment, FileSpan, MIN_SHARED_BYTES};
use super::open_file::OpenFile;
use super::share::FileShare;
use super::split::{PipelineStep, RecordSplitter, SendStep};
use crate::error::ServeError;

/// A file of which this process covers at least a part.
struct CoveredFile {
    index: usize,
    span: FileSpan,
    assignment: Assignment,
}

/// Reads this process's shard, blocking the thread. Stops early if `send` returns false.
pub(super) fn read_shard(
    context: &Arc<TransformContext>,
    runtime: &Handle,
    send: &mut SendStep<'_>,
) -> Result<(), ServeError> {
    let rank = context.shard.rank.0;
    let files = covered_files(context);
    let mut shares = locate_shares(context, runtime, &files)?;

    for CoveredFile { index, span, assignment } in files {
        let file = &context.plan.files[index];
        let owns_piece = |piece: u64| match assignment {
            Assignment::Single(owner) => owner == rank,
            Assignment::Shared | Assignment::Interleaved => span.piece_owner(piece) == rank,
        };
        let has_single_reader = matches!(assignment, Assignment::Single(_));

        let should_continue = if let Some(records) = file.completed_records {
            !owns_piece(0) || send(PipelineStep::Skip(records, file.bytes))
        } else if let Some(share) = shares.remove(&index) {
            share.send_pieces(send)?
        } else if has_single_reader && !owns_piece(0) {
            true
        } else {
            let readers = span.readers().count();
            if !has_single_reader && readers > 1 && file.bytes >= MIN_SHARED_BYTES && owns_piece(0)
            {
                eprintln!(
                    "cluster: `{}` cannot be read in parts, so {readers} instances each read all of it: \
                     use several files, or uncompressed UTF-8 without stray quotes",
                    file.name
                );
            }

            let mut open_file = OpenFile::open(context, runtime, index, None)?;
            let result = read_whole_file(&mut open_file, &owns_piece, send);
            result.map_err(|message| open_file.stored.classify_error(message))?
        };

        if !should_continue {
            break;
        }
    }
    Ok(())
}

fn covered_files(context: &TransformContext) -> Vec<CoveredFile> {
    let TransformContext { plan, shard, .. } = context;
    let spans = FileSpan::for_sizes(plan.files.iter().map(|file| file.bytes), shard.instances);

    let mut files = Vec::new();
    for (index, span) in spans.into_iter().enumerate() {
        if span.readers().contains(&shard.rank.0) {
            let assignment = match plan.uses_shares {
                true => span.assign(&plan.files[index], &shard.batch),
                false => Assignment::Interleaved,
            };
            files.push(CoveredFile { index, span, assignment });
        }
    }
    files
}

/// Returns this process's shares by file index. Only its first and last file can be shared. Both
/// are located at once and before any other work, because other processes wait for them.
fn locate_shares(
    context: &Arc<TransformContext>,
    runtime: &Handle,
    files: &[CoveredFile],
) -> Result<BTreeMap<usize, FileShare>, ServeError> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for file in files {
            let is_complete = context.plan.files[file.index].completed_records.is_some();
            if file.assignment == Assignment::Shared && !is_complete {
                let locate = move || FileShare::locate(context, runtime, file.index, &file.span);
                threads.push((file.index, scope.spawn(locate)));
            }
        }

        let mut shares = BTreeMap::new();
        for (index, thread) in threads {
            let share = thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            shares.extend(share.map(|share| (index, share)));
        }
        Ok(shares)
    })
}

/// Splits a file from its start, and sends this process's pieces. Returns whether to continue.
fn read_whole_file(
    file: &mut OpenFile,
    owns_piece: &dyn Fn(u64) -> bool,
    send: &mut SendStep<'_>,
) -> Result<bool, String> {
    let table = if file.is_table { Some(file.open_table()?) } else { None };
    let mut splitter = RecordSplitter::new(file, owns_piece, send);

    if let Some(table) = table {
        let record_notes = |notes: &[String]| {
            if owns_piece(0) {
                file.record_notes(notes);
            }
        };
        record_notes(&table.notes);

        let notes = file.for_each_row(&table, &mut |line, text, normalized| {
            splitter.add_record(line, text.as_bytes(), normalized)
        })?;
        let Some(notes) = notes else { return Ok(false) };
        record_notes(&notes);
    } else {
        let mut input = file.open_records()?;
        let mut record = Vec::new();
        while let Some(line) = file.next_record(&mut input, &mut record)? {
            if !splitter.add_record(line, &record, None) {
                return Ok(false);
            }
        }
    }
    Ok(splitter.finish())
}
