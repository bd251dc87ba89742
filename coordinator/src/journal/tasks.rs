//! Starts the tasks that append to and flush the metrics journal during one leader term.

use futures::future::BoxFuture;

use super::{AppendReceiver, append, flush};
use crate::leader::leadership::LeaderHandle;

/// Spawns the journal's tasks, which run until the term ends. `is_writable` is `false` for a
/// read-only store. `has_peers` means that other coordinators may have been the leader.
/// `restore_buffered` runs before any read is served, and recovers the points that previous leaders
/// held only in memory.
pub(crate) fn start(
    leadership: &LeaderHandle,
    appends: AppendReceiver,
    restore_buffered: BoxFuture<'static, ()>,
    is_writable: bool,
    has_peers: bool,
) {
    let term_ended = || leadership.term_ended.clone();
    let flush_task = flush::run(leadership.clone(), restore_buffered, is_writable, has_peers);
    tokio::spawn(term_ended().run_until_cancelled_owned(flush_task));
    tokio::spawn(
        term_ended().run_until_cancelled_owned(append::run(leadership.clone(), appends.0)),
    );
}
