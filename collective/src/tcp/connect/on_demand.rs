//! The thread that adds connections to a sparse group after it has formed.
//!
//! The thread answers handshakes whatever its rank is doing. Connecting therefore never waits for a
//! peer's next call, and cannot cause a deadlock.
//!
//! Only the higher rank of a pair opens connections, so two ranks that need each other at the same
//! moment still get one link. The lower rank asks for them with a [`Channel::Callback`].

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{ConnectionSlot, GroupConnector};
use crate::abort::AbortHandle;
use crate::error::{CollectiveError, CollectiveResult};
use crate::tcp::handshake::{Channel, RankIdentity};
use crate::tcp::socket_options::configure_connections;
use crate::tcp::tls::TlsMaterial;
use crate::tcp::wire::PeerConnections;

/// An event that the connector thread reports to its rank.
#[derive(Debug)]
pub(crate) enum ConnectorEvent {
    /// A peer has connected, at its own request or at this rank's.
    Connected { peer: usize, connections: PeerConnections },
    /// A peer no longer listens at its address.
    Unreachable { peer: usize, cause: String },
    /// The thread has stopped.
    Failed(CollectiveError),
}

#[derive(Debug)]
enum ConnectorRequest {
    Connect(usize),
    Stop,
}

/// Wakes a thread from `poll` when a channel has a message for it.
#[derive(Debug)]
struct PollWaker {
    sender: UnixStream,
    receiver: UnixStream,
}

impl PollWaker {
    fn new() -> std::io::Result<Self> {
        let (sender, receiver) = UnixStream::pair()?;
        sender.set_nonblocking(true)?;
        receiver.set_nonblocking(true)?;
        Ok(Self { sender, receiver })
    }

    fn wake(&self) {
        // If the socket's buffer is full, the other end is already readable.
        let _ = (&self.sender).write(&[1]);
    }

    /// Must be called before the channel is read, so that no message goes unnoticed.
    fn reset(&self) {
        let mut bytes = [0; 256];
        while (&self.receiver).read(&mut bytes).is_ok_and(|count| count == bytes.len()) {}
    }
}

/// The rank's handle to the thread. Dropping it stops the thread and closes the listener.
#[derive(Debug)]
pub(crate) struct OnDemandConnector {
    requests: Sender<ConnectorRequest>,
    request_waker: Arc<PollWaker>,
    events: Receiver<ConnectorEvent>,
    event_waker: Arc<PollWaker>,
    thread: Option<JoinHandle<()>>,
}

impl OnDemandConnector {
    pub(crate) fn spawn(
        identity: RankIdentity,
        addresses: Vec<SocketAddr>,
        listener: TcpListener,
        abort: AbortHandle,
        tls: Option<Arc<TlsMaterial>>,
    ) -> std::io::Result<Self> {
        let (requests, request_receiver) = mpsc::channel();
        let (event_sender, events) = mpsc::channel();
        let request_waker = Arc::new(PollWaker::new()?);
        let event_waker = Arc::new(PollWaker::new()?);
        let mut connector_thread = ConnectorThread {
            requests: request_receiver,
            request_waker: Arc::clone(&request_waker),
            events: event_sender,
            event_waker: Arc::clone(&event_waker),
            is_delivered: vec![false; addresses.len()],
        };

        let thread = thread::Builder::new().name("peer-connector".to_owned()).spawn(move || {
            // The call that waits for a connection applies the timeout.
            let timeout = Duration::MAX;
            let mut connector = GroupConnector::new(
                &identity,
                &addresses,
                &listener,
                &abort,
                tls.as_deref(),
                timeout,
            );
            if let Err(error) = connector_thread.run(&mut connector) {
                connector_thread.report(ConnectorEvent::Failed(error));
            }
        })?;
        Ok(Self { requests, request_waker, events, event_waker, thread: Some(thread) })
    }

    /// Starts connecting to a peer. An event reports the result.
    pub(crate) fn connect(&self, peer: usize) {
        self.send(ConnectorRequest::Connect(peer));
    }

    /// Returns a descriptor that is readable while there are events.
    pub(crate) fn event_descriptor(&self) -> BorrowedFd<'_> {
        self.event_waker.receiver.as_fd()
    }

    pub(crate) fn take_events(&self) -> Vec<ConnectorEvent> {
        self.event_waker.reset();
        self.events.try_iter().collect()
    }

    /// Stops the thread. Its earlier events can still be taken.
    pub(crate) fn stop(&mut self) {
        if let Some(thread) = self.thread.take() {
            self.send(ConnectorRequest::Stop);
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }

    fn send(&self, request: ConnectorRequest) {
        // If the thread has stopped, its last event says why.
        let _ = self.requests.send(request);
        self.request_waker.wake();
    }
}

impl Drop for OnDemandConnector {
    fn drop(&mut self) {
        self.stop();
    }
}

/// The thread's side of an [`OnDemandConnector`].
struct ConnectorThread {
    requests: Receiver<ConnectorRequest>,
    request_waker: Arc<PollWaker>,
    events: Sender<ConnectorEvent>,
    event_waker: Arc<PollWaker>,
    /// Whether each peer's connections were handed to the rank.
    is_delivered: Vec<bool>,
}

impl ConnectorThread {
    fn run(&mut self, connector: &mut GroupConnector<'_>) -> CollectiveResult<()> {
        loop {
            if let Some(abort_error) = connector.abort.abort_error() {
                return Err(abort_error);
            }

            self.request_waker.reset();
            for request in self.requests.try_iter() {
                match request {
                    ConnectorRequest::Connect(peer) => connector.is_wanted[peer] = true,
                    ConnectorRequest::Stop => return Ok(()),
                }
            }

            self.advance_handshakes(connector)?;
            self.report_results(connector)?;
        }
    }

    /// Starts the attempts that are due, waits for a socket or a request, and serves the sockets.
    fn advance_handshakes(&self, connector: &mut GroupConnector<'_>) -> CollectiveResult<()> {
        let now = Instant::now();
        connector.close_expired_handshakes(now);
        connector.start_due_attempts(now)?;
        for rank in connector.identity.rank + 1..connector.identity.world_size {
            connector
                .start_attempt_if_due(ConnectionSlot { rank, channel: Channel::Callback }, now)?;
        }

        let wake = self.request_waker.receiver.as_fd();
        let (ready_attempts, can_accept) = connector.poll_sockets(now, Some(wake))?;

        // Iterate in reverse, because `advance_attempt` may remove an attempt.
        for index in ready_attempts.into_iter().rev() {
            let Err(error) = connector.advance_attempt(index) else { continue };
            let Some(rank) = error.peer() else { return Err(error) };

            // Another process has taken over the peer's port.
            let peer = rank.0 as usize;
            connector.is_wanted[peer] = false;
            self.report(ConnectorEvent::Unreachable { peer, cause: error.to_string() });
        }

        if can_accept { connector.accept_connections() } else { Ok(()) }
    }

    /// Reports the peers that have just connected or turned out to be unreachable.
    fn report_results(&mut self, connector: &mut GroupConnector<'_>) -> CollectiveResult<()> {
        let local_ip = connector.peers[connector.identity.rank as usize].ip();
        for peer in 0..connector.peers.len() {
            if self.is_delivered[peer] {
                continue;
            }

            if let Some(connections) = connector.connections_to(peer) {
                configure_connections(&connections, local_ip)?;
                connector
                    .abort
                    .register_connections(connector.identity.codec(), vec![connections.clone()])?;
                self.is_delivered[peer] = true;
                self.report(ConnectorEvent::Connected { peer, connections });
            } else if std::mem::take(&mut connector.was_unreachable[peer]) {
                // Every rank was listening when the group formed, so a retry cannot help.
                connector.is_wanted[peer] = false;
                let cause = connector.failure_causes[peer].take().map(|(_, cause)| cause);
                self.report(ConnectorEvent::Unreachable { peer, cause: cause.unwrap_or_default() });
            }
        }
        Ok(())
    }

    fn report(&self, event: ConnectorEvent) {
        // The receiver outlives this thread.
        let _ = self.events.send(event);
        self.event_waker.wake();
    }
}
