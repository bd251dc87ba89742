//! Gives a stopped cluster a long history without running its jobs, for benchmarks.

mod error;

use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use coordinator_core::records::{HEAD, Head, KIND_ARCHIVE};
use coordinator_core::{RecordKey, Transaction, Write};
use history::records::Entry;
use store::Store;

pub use self::error::FillArchiveError;
use super::segments::{Segments, next_batch};
use crate::raft_node::RaftHandle;

/// The number of batches per segment. In a real history, the leader would have merged this many
/// long ago.
const MERGED: usize = 3;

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
    if raft.records().head().last() > 0 {
        return Err(FillArchiveError::NotEmpty);
    }

    let (segments, mut head, mut count, mut wrong) = (Segments(store), Head::default(), 0, None);
    let parse = |line: std::io::Result<String>| Ok(serde_json::from_str::<Entry>(&line?)?);
    let lines = BufReader::with_capacity(1 << 20, lines).lines().map(parse);
    let keep = |line: std::io::Result<Entry>| line.map_err(|error| wrong = Some(error)).ok();
    let mut entries = lines.map_while(keep).fuse();

    loop {
        let batch = Vec::from_iter((0..MERGED).flat_map(|_| next_batch(&mut entries)));
        if batch.is_empty() {
            break;
        }
        count += batch.len() as u64;
        head = segments
            .append(&head, batch)
            .await
            .map_err(|error| FillArchiveError::Append(error.into()))?;
    }
    if let Some(error) = wrong {
        return Err(FillArchiveError::Read { source: error });
    }

    head.needed = head.last();
    let json = serde_json::to_vec(&head).map_err(FillArchiveError::EncodeHead)?;
    let writes = vec![Write::Put { key: RecordKey::new(KIND_ARCHIVE, HEAD), json }];
    let transaction = Transaction { writes, ..Transaction::default() };
    let done = raft.propose(transaction, Duration::from_secs(60)).await;
    done.map(|_| count).map_err(FillArchiveError::Commit)
}
