//! Fills a stopped cluster's archive with records of jobs that never ran, so that benchmarks can
//! simulate a long history.

mod error;

use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use coordinator_core::records::{ARCHIVE_HEAD_ID, ArchiveHead, KIND_ARCHIVE};
use coordinator_core::{RecordKey, RecordWrite, Transaction};
use history::records::RecordEntry;
use store::Store;

pub use self::error::FillArchiveError;
use super::segments::{SegmentStore, next_batch};
use crate::raft_node::RaftHandle;

/// The number of batches per segment. This imitates a real archive, whose old batches have been
/// merged.
const BATCHES_PER_SEGMENT: usize = 3;

/// Archives the records in `lines`, which use the segment line format, and returns their number.
/// `raft` must be the only node of its group, with no coordinator using it. If an error occurs, no
/// record is added.
pub(crate) async fn fill_archive(
    raft: &RaftHandle,
    store: Store,
    lines: impl Read,
) -> Result<u64, FillArchiveError> {
    let mut status = raft.watch_status();
    status.wait_for(|status| status.is_leader).await.map_err(FillArchiveError::RaftStopped)?;
    if raft.records().archive_head().last_batch() > 0 {
        return Err(FillArchiveError::NotEmpty);
    }

    let segments = SegmentStore(store);
    let mut head = ArchiveHead::default();
    let mut count = 0;
    let mut parse_error = None;
    let parse = |line: std::io::Result<String>| Ok(serde_json::from_str::<RecordEntry>(&line?)?);
    let lines = BufReader::with_capacity(1 << 20, lines).lines().map(parse);
    let stop_on_error =
        |line: std::io::Result<RecordEntry>| line.map_err(|error| parse_error = Some(error)).ok();
    let mut entries = lines.map_while(stop_on_error).fuse();

    loop {
        let batch = Vec::from_iter((0..BATCHES_PER_SEGMENT).flat_map(|_| next_batch(&mut entries)));
        if batch.is_empty() {
            break;
        }
        count += batch.len() as u64;
        head = segments
            .append(&head, batch)
            .await
            .map_err(|error| FillArchiveError::Append(error.into()))?;
    }
    if let Some(error) = parse_error {
        return Err(FillArchiveError::Read { source: error });
    }

    head.evicted_through = head.last_batch();
    let json = serde_json::to_vec(&head).map_err(FillArchiveError::EncodeHead)?;
    let writes =
        vec![RecordWrite::Put { key: RecordKey::new(KIND_ARCHIVE, ARCHIVE_HEAD_ID), json }];
    let transaction = Transaction { writes, ..Transaction::default() };
    let result = raft.propose(transaction, Duration::from_secs(60)).await;
    result.map(|_| count).map_err(FillArchiveError::Commit)
}
