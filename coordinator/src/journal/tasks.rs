//! Starts the tasks that append to a term's journal and flush it.

use futures::future::BoxFuture;

use super::{Appends, append, flush};
use crate::leader::leadership::Leadership;

/// Runs the journal of a term that has begun, until it ends. `flushes`: false if the store is only read. `has_peers`:
/// other coordinators may have led. `restore`: brings back the points that they have held, before anybody reads.
pub(crate) fn start(
    leadership: &Leadership,
    appends: Appends,
    restore: BoxFuture<'static, ()>,
    flushes: bool,
    has_peers: bool,
) {
    let over = || leadership.over.clone();
    let flushing = flush::run(leadership.clone(), restore, flushes, has_peers);
    tokio::spawn(over().run_until_cancelled_owned(flushing));
    tokio::spawn(over().run_until_cancelled_owned(append::run(leadership.clone(), appends.0)));
}
