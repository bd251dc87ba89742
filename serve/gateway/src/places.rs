//! The open connections of a listener. If there are too many, idle ones are closed.
//!
//! Callers that send nothing can therefore keep nobody else out, and nobody has to prove who he is before he
//! gets a connection.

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

/// All listeners together use at most this part of the file descriptors that the process may open. The rest is
/// for files and new processes.
const DESCRIPTORS_PART: u64 = 2;
/// A caller that has read nothing of its answers for this long counts as idle, too.
const STALL: Duration = Duration::from_secs(30);
/// How often a connection that should end is asked whether it is idle again.
const IDLE_POLL: Duration = Duration::from_secs(1);

/// Listeners of this process.
static LISTENERS: AtomicUsize = AtomicUsize::new(0);

/// The connections of a listener.
pub(crate) struct Places {
    max: usize,
    open: Mutex<Open>,
    freed: Notify,
}

#[derive(Default)]
struct Open {
    /// The id of the next connection.
    next: u64,
    connections: BTreeMap<u64, Connected>,
}

struct Connected {
    peer: IpAddr,
    /// Requests whose answer has not been sent completely.
    requests: usize,
    /// Those of them that have nothing to send at present.
    waiting: usize,
    /// When it last did something.
    active: Instant,
    closing: CancellationToken,
}

impl Connected {
    fn is_idle(&self) -> bool {
        self.requests == 0 || self.waiting == 0 && self.active.elapsed() >= STALL
    }

    /// Whether it is about to end. A request may have arrived at the last moment.
    fn is_closing(&self) -> bool {
        self.closing.is_cancelled() && self.is_idle()
    }
}

impl Places {
    /// With at most `max` connections, and fewer if the process may not open enough files.
    pub(crate) fn new(max: usize) -> Arc<Self> {
        LISTENERS.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { max, open: Mutex::default(), freed: Notify::new() })
    }

    fn max(&self) -> usize {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let all = usize::try_from(descriptors / DESCRIPTORS_PART).unwrap_or(usize::MAX);
        self.max.min(all / LISTENERS.load(Ordering::Relaxed).max(1)).max(1)
    }

    /// Takes a place for a new connection. Closes an idle one if there are too many. If none is idle, waits
    /// until one ends.
    pub(crate) async fn enter(self: &Arc<Self>, peer: IpAddr) -> Place {
        let closing = CancellationToken::new();
        let connected = Connected {
            peer,
            requests: 0,
            waiting: 0,
            active: Instant::now(),
            closing: closing.clone(),
        };
        let id = {
            let mut open = lock(&self.open);
            open.next += 1;
            let id = open.next;
            open.connections.insert(id, connected);
            id
        };
        let place = Place { places: self.clone(), id, closing };
        let max = self.max();
        while lock(&self.open).is_crowded(max, id) {
            // Callers that stop reading become idle without a notification.
            let _ = timeout(STALL, self.freed.notified()).await;
        }
        place
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        LISTENERS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Open {
    /// Whether there are more connections than allowed. Then an idle one is closed.
    fn is_crowded(&mut self, max: usize, newest: u64) -> bool {
        if self.connections.len() <= max {
            return false;
        }
        let closing = self.connections.values().filter(|one| one.is_closing()).count();
        if self.connections.len() - closing > max
            && let Some(idle) = self.longest_idle(newest)
        {
            idle.closing.cancel();
        }
        true
    }

    /// The connection that has been idle for the longest time, of the address with the most idle ones: whoever
    /// opens many connections loses his own first.
    fn longest_idle(&self, newest: u64) -> Option<&Connected> {
        let idle = || {
            let others = self.connections.iter().filter(|(id, _)| **id != newest);
            let others = others.map(|(_, one)| one);
            others.filter(|one| one.is_idle() && !one.closing.is_cancelled())
        };
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        idle().for_each(|one| *counts.entry(one.peer).or_default() += 1);
        let (most, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        idle().filter(|one| one.peer == most).min_by_key(|one| one.active)
    }
}

/// The place of one connection. It is free again when this is dropped.
pub(crate) struct Place {
    places: Arc<Places>,
    id: u64,
    /// Cancelled when the connection has to end because it is idle.
    pub(crate) closing: CancellationToken,
}

impl Place {
    /// Returns when the connection has to end because there are too many and it is idle.
    pub(crate) async fn evicted(&self) {
        self.closing.cancelled().await;
        // A request may have arrived at the last moment.
        while lock(&self.places.open).connections.get(&self.id).is_some_and(|one| !one.is_idle()) {
            sleep(IDLE_POLL).await;
        }
    }

    /// A request has arrived. Drop the result when its answer has been sent.
    pub(crate) fn request(self: &Arc<Self>) -> Running {
        self.change(|connected| {
            connected.requests += 1;
            connected.waiting += 1;
        });
        Running { place: self.clone(), is_waiting: true }
    }

    fn change(&self, change: impl FnOnce(&mut Connected)) {
        lock(&self.places.open).connections.get_mut(&self.id).map(change);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        lock(&self.places.open).connections.remove(&self.id);
        self.places.freed.notify_one();
    }
}

/// A request whose answer has not been sent completely.
pub(crate) struct Running {
    place: Arc<Place>,
    /// It has nothing to send at present.
    is_waiting: bool,
}

impl Running {
    /// The caller has taken what was sent before. `has_more` says whether the next part is being sent.
    pub(crate) fn answers(&mut self, has_more: bool) {
        let waited = std::mem::replace(&mut self.is_waiting, !has_more);
        self.place.change(|connected| {
            connected.waiting = connected.waiting + usize::from(!has_more) - usize::from(waited);
            connected.active = Instant::now();
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.answers(true);
        self.place.change(|connected| connected.requests -= 1);
        // Somebody may wait for an idle connection.
        self.place.places.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[tokio::test]
    async fn the_longest_idle_connection_of_the_busiest_address_ends_first() {
        let places = Places::new(4);
        let honest = places.enter(address(1)).await;
        let working = Arc::new(places.enter(address(2)).await);
        let request = working.request();
        let (first, second) = (places.enter(address(2)).await, places.enter(address(2)).await);
        let closed = || [&honest, &*working, &first, &second].map(|p| p.closing.is_cancelled());
        assert_eq!(closed(), [false; 4]);

        let mut waiting = Box::pin(places.enter(address(3)));
        assert!(waiting.as_mut().now_or_never().is_none(), "it waits for the end of another");
        assert_eq!(closed(), [false, false, true, false]);
        drop(first);
        let third = waiting.await;
        assert!(!third.closing.is_cancelled());

        // A finished request makes its connection idle.
        drop(request);
        working.closing.cancel();
        working.evicted().await;
    }

    #[tokio::test]
    async fn connections_with_requests_are_waited_for() {
        let places = Places::new(1);
        let working = Arc::new(places.enter(address(1)).await);
        let request = working.request();
        let mut waiting = Box::pin(places.enter(address(2)));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(!working.closing.is_cancelled());
        drop(request);
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(working.closing.is_cancelled(), "now it is idle");
        drop(working);
        waiting.await;
    }
}
