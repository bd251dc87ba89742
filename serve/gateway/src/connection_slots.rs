//! Limits a listener's open connections by evicting idle ones.
//!
//! Clients that send nothing therefore cannot lock others out, even though connections are accepted
//! before authentication.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// All listeners together use at most the file descriptor limit divided by this. The rest is left
/// for files and child processes.
const DESCRIPTOR_LIMIT_DIVISOR: u64 = 2;
/// A client that has read none of its responses for this long also counts as idle.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a connection marked for eviction checks whether it is idle again.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of listeners in this process.
static LISTENER_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Tracks one listener's connections. Each holds a slot while it is open.
pub(crate) struct ConnectionSlots {
    max_connections: usize,
    table: Mutex<ConnectionTable>,
    slot_freed: Notify,
}

#[derive(Default)]
struct ConnectionTable {
    /// The most recently assigned connection id.
    last_id: u64,
    connections: BTreeMap<u64, ConnectionState>,
}

struct ConnectionState {
    peer: IpAddr,
    /// Requests whose response has not been fully sent.
    active_requests: usize,
    /// Active requests that are waiting for their handler to produce data, rather than for the
    /// client to read it.
    waiting_requests: usize,
    last_activity: Instant,
    close_signal: CancellationToken,
}

impl ConnectionState {
    fn is_idle(&self) -> bool {
        self.active_requests == 0
            || self.waiting_requests == 0 && self.last_activity.elapsed() >= STALL_TIMEOUT
    }

    /// Returns whether the connection is about to close. A last-moment request keeps it open.
    fn is_closing(&self) -> bool {
        self.close_signal.is_cancelled() && self.is_idle()
    }
}

impl ConnectionSlots {
    /// Allows `max_connections`, or fewer if the file descriptor limit is too low.
    pub(crate) fn new(max_connections: usize) -> Arc<Self> {
        LISTENER_COUNT.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { max_connections, table: Mutex::default(), slot_freed: Notify::new() })
    }

    fn effective_limit(&self) -> usize {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let descriptor_budget =
            usize::try_from(descriptors / DESCRIPTOR_LIMIT_DIVISOR).unwrap_or(usize::MAX);
        self.max_connections
            .min(descriptor_budget / LISTENER_COUNT.load(Ordering::Relaxed).max(1))
            .max(1)
    }

    /// Acquires a slot for a new connection. Over the limit, evicts an idle connection or waits
    /// until one closes.
    pub(crate) async fn acquire(self: &Arc<Self>, peer: IpAddr) -> ConnectionSlot {
        let close_signal = CancellationToken::new();
        let connection = ConnectionState {
            peer,
            active_requests: 0,
            waiting_requests: 0,
            last_activity: Instant::now(),
            close_signal: close_signal.clone(),
        };

        let id = {
            let mut table = lock(&self.table);
            table.last_id += 1;
            let id = table.last_id;
            table.connections.insert(id, connection);
            id
        };
        let slot = ConnectionSlot { slots: self.clone(), id, close_signal };

        let max_connections = self.effective_limit();
        while lock(&self.table).evict_if_over_limit(max_connections, id) {
            // Recheck after a timeout, because a client that stops reading becomes idle without any
            // notification.
            let _ = timeout(STALL_TIMEOUT, self.slot_freed.notified()).await;
        }
        slot
    }
}

impl Drop for ConnectionSlots {
    fn drop(&mut self) {
        LISTENER_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ConnectionTable {
    /// Returns whether the limit is exceeded, and if so marks an idle connection for eviction.
    fn evict_if_over_limit(&mut self, max_connections: usize, newest_id: u64) -> bool {
        if self.connections.len() <= max_connections {
            return false;
        }

        let closing_count =
            self.connections.values().filter(|connection| connection.is_closing()).count();
        if self.connections.len() - closing_count > max_connections
            && let Some(victim) = self.eviction_candidate(newest_id)
        {
            victim.close_signal.cancel();
        }
        true
    }

    /// Returns the longest-idle connection of the peer with the most idle connections, so a client
    /// that opens many loses its own first.
    fn eviction_candidate(&self, newest_id: u64) -> Option<&ConnectionState> {
        let idle_connections = || {
            let others = self.connections.iter().filter(|(id, _)| **id != newest_id);
            let others = others.map(|(_, connection)| connection);
            others.filter(|connection| {
                connection.is_idle() && !connection.close_signal.is_cancelled()
            })
        };

        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        idle_connections().for_each(|connection| *counts.entry(connection.peer).or_default() += 1);
        let (busiest_peer, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        idle_connections()
            .filter(|connection| connection.peer == busiest_peer)
            .min_by_key(|connection| connection.last_activity)
    }
}

/// A connection's slot, released on drop.
pub(crate) struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    id: u64,
    /// Cancelled when the connection is chosen for eviction.
    pub(crate) close_signal: CancellationToken,
}

impl ConnectionSlot {
    /// Waits until the connection has been chosen for eviction and is idle.
    pub(crate) async fn wait_for_eviction(&self) {
        self.close_signal.cancelled().await;
        // A request may have arrived at the last moment.
        while lock(&self.slots.table)
            .connections
            .get(&self.id)
            .is_some_and(|connection| !connection.is_idle())
        {
            sleep(IDLE_POLL_INTERVAL).await;
        }
    }

    /// Registers a request. Drop the guard once the response has been sent.
    pub(crate) fn start_request(self: &Arc<Self>) -> RequestGuard {
        self.update(|connection| {
            connection.active_requests += 1;
            connection.waiting_requests += 1;
        });
        RequestGuard { slot: self.clone(), is_waiting: true }
    }

    fn update(&self, update: impl FnOnce(&mut ConnectionState)) {
        lock(&self.slots.table).connections.get_mut(&self.id).map(update);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        lock(&self.slots.table).connections.remove(&self.id);
        self.slots.slot_freed.notify_one();
    }
}

/// Counts a request as active until its response has been fully sent.
pub(crate) struct RequestGuard {
    slot: Arc<ConnectionSlot>,
    /// Whether the response currently has nothing to send.
    is_waiting: bool,
}

impl RequestGuard {
    /// Records that the client has read everything so far. `has_more` says whether another chunk is
    /// being sent.
    pub(crate) fn record_progress(&mut self, has_more: bool) {
        let was_waiting = std::mem::replace(&mut self.is_waiting, !has_more);
        self.slot.update(|connection| {
            connection.waiting_requests =
                connection.waiting_requests + usize::from(!has_more) - usize::from(was_waiting);
            connection.last_activity = Instant::now();
        });
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        // Remove this request from `waiting_requests`.
        self.record_progress(true);
        self.slot.update(|connection| connection.active_requests -= 1);
        // A new connection may be waiting for this one to become idle.
        self.slot.slots.slot_freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn address(last_octet: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last_octet])
    }

    #[tokio::test]
    async fn evicts_longest_idle_connection_of_busiest_peer() {
        let slots = ConnectionSlots::new(4);
        let other_peer_slot = slots.acquire(address(1)).await;
        let busy_slot = Arc::new(slots.acquire(address(2)).await);
        let request = busy_slot.start_request();
        let first = slots.acquire(address(2)).await;
        let second = slots.acquire(address(2)).await;
        let closing_flags = || {
            [&other_peer_slot, &*busy_slot, &first, &second].map(|p| p.close_signal.is_cancelled())
        };
        assert_eq!(closing_flags(), [false; 4]);

        let mut pending_slot = Box::pin(slots.acquire(address(3)));
        assert!(pending_slot.as_mut().now_or_never().is_none(), "it waits for the end of another");
        assert_eq!(closing_flags(), [false, false, true, false]);
        drop(first);
        let third = pending_slot.await;
        assert!(!third.close_signal.is_cancelled());

        // A finished request makes its connection idle.
        drop(request);
        busy_slot.close_signal.cancel();
        busy_slot.wait_for_eviction().await;
    }

    #[tokio::test]
    async fn connections_with_active_requests_are_not_evicted() {
        let slots = ConnectionSlots::new(1);
        let busy_slot = Arc::new(slots.acquire(address(1)).await);
        let request = busy_slot.start_request();
        let mut pending_slot = Box::pin(slots.acquire(address(2)));
        assert!(pending_slot.as_mut().now_or_never().is_none());
        assert!(!busy_slot.close_signal.is_cancelled());

        drop(request);
        assert!(pending_slot.as_mut().now_or_never().is_none());
        assert!(busy_slot.close_signal.is_cancelled(), "now it is idle");

        drop(busy_slot);
        pending_slot.await;
    }
}
