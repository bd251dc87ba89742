//! Connects a rank to its peers: each rank connects to the lower ranks and accepts the higher ones.
//! A small group connects every pair when it forms. A large one adds connections in `on_demand`.
//!
//! Each pair of ranks has one connection per [`Channel`], and a single thread polls them all.
//!
//! If an inbound connection fails its handshake, it is sent the reason and closed. That does not
//! fail the group, because any process can connect to a port. Outbound connections go to the
//! configured addresses of lower ranks. For those, a rejection or a failed authentication is fatal.

pub(crate) mod on_demand;

use std::io::{ErrorKind, IoSlice};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use api_job::Rank;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, Socket, Type};

use crate::abort::AbortHandle;
use crate::error::CollectiveError;
use crate::tcp::frame::encode_failure_notice;
use crate::tcp::handshake::{
    Channel, ENVELOPE_BYTES, Handshake, HandshakeFailure, HandshakeStep, RankIdentity,
    UNEXPECTED_TLS_MESSAGE, encode_rejection, is_tls_record, parse_body_len, random_nonce,
};
use crate::tcp::tls::{TlsMaterial, TlsSession};
use crate::tcp::wire::{PeerConnections, PeerSocket};

/// Limit on concurrent inbound handshakes, unless the group itself can need more. Above it, the
/// oldest connection is closed.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// Time limit for an inbound handshake, so that unrelated processes cannot block the queue.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before the first retry. The delay doubles after each attempt.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest single poll. It also applies when there is no deadline, because a very long connect
/// timeout has overflowed `Instant`.
const MAX_POLL_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies a connection by peer rank and channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ConnectionSlot {
    rank: u32,
    channel: Channel,
}

impl ConnectionSlot {
    /// Returns the index into per-slot lists, which are ordered by rank and then by channel.
    fn index(self, streams: u8) -> usize {
        let offset = match self.channel {
            // A callback is needed until the peer's first channel has connected.
            Channel::Callback => 0,
            channel => usize::from(channel.code()),
        };
        self.rank as usize * channels_per_peer(streams) + offset
    }
}

/// Counts the connections between two ranks: the data streams plus one for failure notices.
fn channels_per_peer(streams: u8) -> usize {
    1 + usize::from(streams)
}

/// A connection whose handshake is in progress.
struct ConnectionAttempt {
    wire: PeerSocket,
    peer_address: SocketAddr,
    /// The rank being connected to, or `None` for an inbound connection.
    target: Option<ConnectionSlot>,
    handshake: Handshake,
    /// The kernel has not finished connecting.
    is_connecting: bool,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    /// Once this is set, the handshake completes as soon as the outbox is empty.
    authenticated_peer: Option<ConnectionSlot>,
    deadline: Option<Instant>,
}

enum AttemptStatus {
    Pending,
    Connected(ConnectionSlot),
    /// The peer did not respond, or the connection broke. A retry may succeed.
    Broken(String),
    Failed(HandshakeFailure),
}

#[derive(Clone, Debug)]
struct RetryBackoff {
    next_attempt_at: Instant,
    delay: Duration,
}

/// How well a failed connection explains why a rank is missing, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CausePriority {
    /// A connection that may have come from the missing rank broke.
    Broken,
    /// A peer that may have been the missing rank was rejected.
    Rejected,
    /// The peer claimed to be the missing rank, or was at its address.
    RankIdentified,
}

/// Connects this rank to other ranks of the group.
pub(crate) struct GroupConnector<'a> {
    identity: &'a RankIdentity,
    peers: &'a [SocketAddr],
    listener: &'a TcpListener,
    abort: &'a AbortHandle,
    tls: Option<&'a TlsMaterial>,
    timeout: Duration,
    deadline: Option<Instant>,
    /// Whether connections to each rank are needed.
    is_wanted: Vec<bool>,
    /// Whether an attempt found nothing listening at each rank's address.
    was_unreachable: Vec<bool>,
    /// Established connections, indexed by slot.
    connections: Vec<Option<PeerSocket>>,
    attempts: Vec<ConnectionAttempt>,
    /// Indexed by slot.
    retries: Vec<RetryBackoff>,
    /// The likeliest reason why each rank has not connected, indexed by rank.
    failure_causes: Vec<Option<(CausePriority, String)>>,
    rejected_count: u64,
}

impl<'a> GroupConnector<'a> {
    pub(crate) fn new(
        identity: &'a RankIdentity,
        peers: &'a [SocketAddr],
        listener: &'a TcpListener,
        abort: &'a AbortHandle,
        tls: Option<&'a TlsMaterial>,
        timeout: Duration,
    ) -> Self {
        let retry = RetryBackoff { next_attempt_at: Instant::now(), delay: INITIAL_RETRY_DELAY };
        Self {
            identity,
            peers,
            listener,
            abort,
            tls,
            timeout,
            deadline: Instant::now().checked_add(timeout),
            is_wanted: vec![false; peers.len()],
            was_unreachable: vec![false; peers.len()],
            connections: (0..peers.len() * channels_per_peer(identity.streams))
                .map(|_| None)
                .collect(),
            attempts: Vec::new(),
            retries: vec![retry; peers.len() * channels_per_peer(identity.streams)],
            failure_causes: vec![None; peers.len()],
            rejected_count: 0,
        }
    }

    /// Connects to `ranks`, each of which must ask for this rank too. Returns the connections,
    /// indexed by rank.
    pub(crate) fn run(
        mut self,
        ranks: &[usize],
    ) -> Result<Vec<Option<PeerConnections>>, CollectiveError> {
        for rank in ranks {
            self.is_wanted[*rank] = true;
        }

        if let Err(error) = self.connect_wanted_ranks() {
            if ranks.len() + 1 < self.peers.len() {
                self.send_failure_notices(&error);
            }
            return Err(error);
        }
        Ok((0..self.peers.len()).map(|rank| self.connections_to(rank)).collect())
    }

    fn connect_wanted_ranks(&mut self) -> Result<(), CollectiveError> {
        while self.missing_ranks().next().is_some() {
            if let Some(abort_error) = self.abort.abort_error() {
                return Err(abort_error);
            }
            let now = Instant::now();
            if self.deadline.is_some_and(|deadline| deadline <= now) {
                return Err(self.timeout_error());
            }

            self.close_expired_handshakes(now);
            self.start_due_attempts(now)?;
            let (ready_attempts, can_accept) = self.poll_sockets(now, None)?;

            // Iterate in reverse, because `advance_attempt` may remove an attempt.
            for index in ready_attempts.into_iter().rev() {
                self.advance_attempt(index)?;
            }
            if can_accept {
                self.accept_connections()?;
            }
        }

        self.abort.abort_error().map_or(Ok(()), Err)
    }

    /// Tells the connected peers why the group did not form. They may not be waiting for the
    /// missing rank themselves, and would otherwise blame this one.
    fn send_failure_notices(&self, error: &CollectiveError) {
        let culprit = match error {
            CollectiveError::ConnectTimeout { .. } => {
                self.missing_ranks().next().map(|rank| Rank(rank as u32))
            }
            _ => error.peer(),
        };
        let notice = encode_failure_notice(&self.identity.codec(), culprit, &error.to_string());

        for connections in (0..self.peers.len()).filter_map(|rank| self.connections_to(rank)) {
            // An error means that the connection is already broken.
            let _ = connections.notices.write(&[IoSlice::new(&notice)]);
        }
    }

    /// Returns the connections to a rank, once all of them are established.
    fn connections_to(&self, rank: usize) -> Option<PeerConnections> {
        let channel_count = channels_per_peer(self.identity.streams);
        let sockets = &self.connections[rank * channel_count..][..channel_count];
        let (notices, data) = sockets.split_first()?;
        let data = data.iter().cloned().collect::<Option<Vec<_>>>()?;
        Some(PeerConnections { data, notices: notices.clone()? })
    }

    fn missing_ranks(&self) -> impl Iterator<Item = usize> {
        self.connections
            .chunks_exact(channels_per_peer(self.identity.streams))
            .enumerate()
            .filter(move |(rank, streams)| {
                self.is_wanted[*rank] && streams.iter().any(Option::is_none)
            })
            .map(|(rank, _)| rank)
    }

    fn timeout_error(&self) -> CollectiveError {
        let missing_descriptions = self
            .missing_ranks()
            .map(|rank| {
                let name = Rank(rank as u32);
                let address = self.peers[rank];
                match &self.failure_causes[rank] {
                    Some((_, cause)) => format!("{name} at `{address}` ({cause})"),
                    None => format!("{name} at `{address}`"),
                }
            })
            .collect::<Vec<_>>()
            .join(", ");
        CollectiveError::ConnectTimeout { waited: self.timeout, missing: missing_descriptions }
    }

    /// Closes inbound connections whose handshake has timed out.
    fn close_expired_handshakes(&mut self, now: Instant) {
        self.attempts.retain(|attempt| {
            let keep = attempt.deadline.is_none_or(|deadline| now < deadline);
            if !keep {
                tracing::warn!(from = %attempt.peer_address, "a connection did not finish its handshake");
            }
            keep
        });
    }

    /// Connects to each missing lower rank whose retry delay has elapsed.
    fn start_due_attempts(&mut self, now: Instant) -> Result<(), CollectiveError> {
        for rank in 0..self.identity.rank {
            for channel in Channel::all(self.identity.streams) {
                self.start_attempt_if_due(ConnectionSlot { rank, channel }, now)?;
            }
        }
        Ok(())
    }

    fn start_attempt_if_due(
        &mut self,
        slot: ConnectionSlot,
        now: Instant,
    ) -> Result<(), CollectiveError> {
        let rank = slot.rank as usize;
        let index = slot.index(self.identity.streams);
        if !self.is_wanted[rank]
            || self.connections[index].is_some()
            || self.retries[index].next_attempt_at > now
            || self.attempts.iter().any(|attempt| attempt.target == Some(slot))
        {
            return Ok(());
        }

        match start_connection(self.identity, self.tls, slot, self.peers[rank])? {
            Ok(attempt) => self.attempts.push(attempt),
            Err(cause) => {
                self.was_unreachable[rank] = true;
                self.schedule_retry(slot, cause);
            }
        }
        Ok(())
    }

    fn schedule_retry(&mut self, slot: ConnectionSlot, cause: String) {
        let retry = &mut self.retries[slot.index(self.identity.streams)];
        retry.next_attempt_at = Instant::now() + retry.delay;
        retry.delay = (retry.delay * 2).min(MAX_RETRY_DELAY);
        self.failure_causes[slot.rank as usize] = Some((CausePriority::RankIdentified, cause));
    }

    /// Waits until there is something to do. Returns which attempts are ready, and whether a
    /// connection can be accepted. Also returns when `wake` becomes readable.
    fn poll_sockets(
        &self,
        now: Instant,
        wake: Option<BorrowedFd<'_>>,
    ) -> Result<(Vec<usize>, bool), CollectiveError> {
        let mut descriptors = vec![PollFd::new(self.abort.wake_descriptor(), PollFlags::POLLIN)];
        descriptors.push(PollFd::new(self.listener.as_fd(), PollFlags::POLLIN));
        for attempt in &self.attempts {
            let mut flags = PollFlags::empty();
            // An encrypted connection may have to read before it can write, and the other way
            // round.
            flags.set(PollFlags::POLLIN, !attempt.is_connecting);
            flags.set(PollFlags::POLLOUT, attempt.is_connecting || attempt.is_writing());
            descriptors.push(PollFd::new(attempt.wire.descriptor(), flags));
        }
        if let Some(wake) = wake {
            descriptors.push(PollFd::new(wake, PollFlags::POLLIN));
        }

        let retry_times = (self.retries.iter().zip(&self.connections))
            .filter(|(retry, connection)| connection.is_none() && retry.next_attempt_at > now)
            .map(|(retry, _)| retry.next_attempt_at);
        let wake_at = retry_times
            .chain(self.attempts.iter().filter_map(|attempt| attempt.deadline))
            .chain(self.deadline)
            .min();
        let timeout =
            wake_at.map_or(MAX_POLL_TIMEOUT, |wake_at| wake_at.saturating_duration_since(now));
        // Round up, to avoid busy polling just before the deadline.
        let timeout = (timeout + Duration::from_millis(1)).min(MAX_POLL_TIMEOUT);

        match poll(&mut descriptors, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(CollectiveError::socket("wait for peers", error)),
        }

        let is_ready = |descriptor: &PollFd<'_>| descriptor.any().unwrap_or(true);
        // Descriptor 0 signals an abort, 1 is the listener, and the attempts follow.
        let ready_attempts = descriptors[2..2 + self.attempts.len()]
            .iter()
            .enumerate()
            .filter(|(_, descriptor)| is_ready(descriptor))
            .map(|(index, _)| index)
            .collect();
        Ok((ready_attempts, is_ready(&descriptors[1])))
    }

    fn accept_connections(&mut self) -> Result<(), CollectiveError> {
        let max_pending = MAX_PENDING_HANDSHAKES.max(self.connections.len());
        for _ in 0..MAX_PENDING_HANDSHAKES {
            let (stream, from) = match self.listener.accept() {
                Ok(connection) => connection,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if is_connection_error(&error) => continue,
                Err(error) => return Err(CollectiveError::socket("accept a peer", error)),
            };

            let session = self.tls.map(TlsSession::new_server).transpose();
            let wire = match stream.set_nonblocking(true).and(session) {
                Ok(session) => PeerSocket::new(stream, session),
                Err(error) => {
                    tracing::warn!(%from, %error, "cannot use an accepted connection");
                    continue;
                }
            };

            // Evict the oldest handshake, so that silent clients cannot lock out real ranks.
            let inbound_attempts =
                self.attempts.iter().enumerate().filter(|(_, attempt)| attempt.target.is_none());
            if inbound_attempts.clone().count() >= max_pending
                && let Some((oldest_index, _)) =
                    inbound_attempts.min_by_key(|(_, attempt)| attempt.deadline)
            {
                self.attempts.swap_remove(oldest_index);
            }

            self.attempts.push(ConnectionAttempt {
                wire,
                peer_address: from,
                target: None,
                handshake: Handshake::accept(generate_nonce()?),
                is_connecting: false,
                inbox: Vec::new(),
                outbox: Vec::new(),
                authenticated_peer: None,
                deadline: Some(Instant::now() + HANDSHAKE_TIMEOUT),
            });
        }
        Ok(())
    }

    /// Advances a handshake, and handles its result if it finishes.
    fn advance_attempt(&mut self, index: usize) -> Result<(), CollectiveError> {
        let status = self.attempts[index].advance(self.identity);
        if matches!(status, AttemptStatus::Pending) {
            return Ok(());
        }

        let attempt = self.attempts.swap_remove(index);
        match (status, attempt.target) {
            (AttemptStatus::Pending, _) => Ok(()),
            (AttemptStatus::Connected(slot), None) if slot.channel == Channel::Callback => {
                self.is_wanted[slot.rank as usize] = true;
                Ok(())
            }
            (AttemptStatus::Connected(slot), Some(_)) if slot.channel == Channel::Callback => {
                // Ask again later, to notice if the peer exits before it has connected.
                let retry = &mut self.retries[slot.index(self.identity.streams)];
                retry.next_attempt_at = Instant::now() + MAX_RETRY_DELAY;
                Ok(())
            }
            (AttemptStatus::Connected(slot), _) => {
                // If a higher rank connects again, its first connection broke: keep the new one.
                self.connections[slot.index(self.identity.streams)] = Some(attempt.wire);
                Ok(())
            }
            (AttemptStatus::Broken(cause), Some(target)) => {
                self.was_unreachable[target.rank as usize] |= attempt.is_connecting;
                self.schedule_retry(target, cause);
                Ok(())
            }
            (AttemptStatus::Failed(failure), Some(target)) => {
                let rank = Rank(target.rank);
                let address = self.peers[target.rank as usize];
                Err(match failure {
                    HandshakeFailure::WrongSecret => CollectiveError::WrongSecret { rank, address },
                    HandshakeFailure::Rejected(reason) => {
                        CollectiveError::Rejected { rank, address, reason }
                    }
                })
            }
            (AttemptStatus::Broken(cause), None) => {
                self.record_inbound_failure(&attempt, cause, false);
                Ok(())
            }
            (AttemptStatus::Failed(failure), None) => {
                let cause = match failure {
                    HandshakeFailure::WrongSecret => "it does not know the secret".to_owned(),
                    HandshakeFailure::Rejected(reason) => reason,
                };
                self.record_inbound_failure(&attempt, cause, true);
                Ok(())
            }
        }
    }

    /// Records why an inbound connection was closed, for the timeout error. A rejection takes
    /// priority over a broken connection.
    fn record_inbound_failure(
        &mut self,
        attempt: &ConnectionAttempt,
        cause: String,
        was_rejected: bool,
    ) {
        self.rejected_count += 1;
        tracing::warn!(
            from = %attempt.peer_address, claimed = attempt.handshake.peer_rank(), %cause,
            refused = self.rejected_count, "a connection was refused"
        );

        let cause = format!("a connection from `{}` failed: {cause}", attempt.peer_address);
        let peer = attempt.handshake.peer_rank();
        let priority = match (peer, was_rejected) {
            (_, false) => CausePriority::Broken,
            (None, true) => CausePriority::Rejected,
            (Some(_), true) => CausePriority::RankIdentified,
        };

        // An unidentified peer could have been any of the missing higher ranks.
        let is_higher_rank = |rank: &usize| *rank > self.identity.rank as usize;
        let ranks: Vec<usize> = match peer {
            Some(rank) => vec![rank as usize],
            None => self.missing_ranks().filter(is_higher_rank).collect(),
        };

        for rank in ranks {
            let has_equal_or_better_cause = self.failure_causes[rank]
                .as_ref()
                .is_some_and(|(recorded_priority, _)| *recorded_priority >= priority);
            if priority == CausePriority::RankIdentified || !has_equal_or_better_cause {
                self.failure_causes[rank] = Some((priority, cause.clone()));
            }
        }
    }
}

/// Starts connecting to a rank. The inner error is retryable, and the outer one is fatal.
fn start_connection(
    identity: &RankIdentity,
    tls: Option<&TlsMaterial>,
    slot: ConnectionSlot,
    address: SocketAddr,
) -> Result<Result<ConnectionAttempt, String>, CollectiveError> {
    let (handshake, hello) =
        Handshake::connect(identity, slot.rank, slot.channel, generate_nonce()?);

    let socket_error = |source| CollectiveError::socket("create a socket", source);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))
        .map_err(socket_error)?;
    socket.set_nonblocking(true).map_err(socket_error)?;

    let is_connecting = match socket.connect(&address.into()) {
        Ok(()) => false,
        Err(error) if error.raw_os_error() == Some(Errno::EINPROGRESS as i32) => true,
        Err(error) => return Ok(Err(error.to_string())),
    };

    let session = tls.map(TlsSession::new_client).transpose().map_err(socket_error)?;
    Ok(Ok(ConnectionAttempt {
        wire: PeerSocket::new(socket.into(), session),
        peer_address: address,
        target: Some(slot),
        handshake,
        is_connecting,
        inbox: Vec::new(),
        outbox: hello,
        authenticated_peer: None,
        // A lower rank may call `connect` much later: only the group's deadline limits this.
        deadline: None,
    }))
}

fn generate_nonce() -> Result<[u8; 32], CollectiveError> {
    random_nonce().map_err(|source| CollectiveError::socket("read `/dev/urandom`", source))
}

fn is_connection_error(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted
    )
}

impl ConnectionAttempt {
    /// Advances the handshake until it finishes or the socket would block.
    fn advance(&mut self, identity: &RankIdentity) -> AttemptStatus {
        if self.is_connecting {
            let socket = self.wire.socket();
            match socket.take_error() {
                // If nothing listens on a local port, the kernel may pick that port as the source,
                // and connect the socket to itself.
                Ok(None)
                    if socket
                        .local_addr()
                        .is_ok_and(|local_address| local_address == self.peer_address) =>
                {
                    return AttemptStatus::Broken(
                        "nothing is listening at this address".to_owned(),
                    );
                }
                Ok(None) => self.is_connecting = false,
                Ok(Some(error)) | Err(error) => return AttemptStatus::Broken(error.to_string()),
            }
        }

        loop {
            match self.flush() {
                Ok(true) => {
                    if let Some(slot) = self.authenticated_peer {
                        return AttemptStatus::Connected(slot);
                    }
                }
                // An encrypted connection may have to read before it can write.
                Ok(false) if self.authenticated_peer.is_some() => return AttemptStatus::Pending,
                Ok(false) => {}
                Err(error) => return status_from_io_error(&error),
            }

            let (kind, body) = match self.read_message() {
                Ok(Some(message)) => message,
                Ok(None) => return AttemptStatus::Pending,
                Err(status) => return status,
            };

            match self.handshake.receive(identity, kind, &body) {
                HandshakeStep::Reply(message) => self.outbox = message,
                HandshakeStep::Authenticated(rank, channel, message) => {
                    self.authenticated_peer = Some(ConnectionSlot { rank, channel });
                    self.outbox = message;
                }
                HandshakeStep::Failed(failure, message) => {
                    self.outbox = message;
                    // Sending the rejection is best effort.
                    let _ = self.flush();
                    return AttemptStatus::Failed(failure);
                }
            }
        }
    }

    fn is_writing(&self) -> bool {
        !self.outbox.is_empty() || self.wire.has_unwritten_output()
    }

    /// Writes as much as possible. Returns whether everything was written.
    fn flush(&mut self) -> std::io::Result<bool> {
        self.wire.flush()?;
        while !self.outbox.is_empty() {
            match self.wire.write(&[IoSlice::new(&self.outbox)])? {
                0 => return Ok(false),
                bytes_written => drop(self.outbox.drain(..bytes_written)),
            }
        }
        Ok(!self.wire.has_unwritten_output())
    }

    /// Reads one message and nothing after it, because frames may follow the last message.
    fn read_message(&mut self) -> Result<Option<(u8, Vec<u8>)>, AttemptStatus> {
        loop {
            let needed_bytes = match self.inbox.first_chunk::<ENVELOPE_BYTES>() {
                None => ENVELOPE_BYTES,
                Some(envelope) => {
                    let body_len = match parse_body_len(envelope) {
                        Ok(body_len) => body_len,
                        Err(reason) => {
                            self.outbox = encode_rejection(&reason);
                            // Sending the rejection is best effort.
                            let _ = self.flush();
                            return Err(AttemptStatus::Failed(HandshakeFailure::Rejected(reason)));
                        }
                    };
                    ENVELOPE_BYTES + body_len
                }
            };

            if needed_bytes == self.inbox.len() {
                let body = self.inbox.split_off(ENVELOPE_BYTES);
                // Byte 5 of the envelope (the message header) is the message kind.
                let kind = self.inbox[5];
                self.inbox.clear();
                return Ok(Some((kind, body)));
            }

            match self.wire.read_append(&mut self.inbox, needed_bytes) {
                Ok(None) => return Ok(None),
                Ok(Some(1..)) => {}
                // A peer that expects TLS sends an alert and closes. The alert is shorter than
                // `ENVELOPE_BYTES`, so it is only detected here.
                Ok(Some(0)) | Err(_) if is_tls_record(&self.inbox) => {
                    return Err(AttemptStatus::Failed(HandshakeFailure::Rejected(
                        UNEXPECTED_TLS_MESSAGE.to_owned(),
                    )));
                }
                Ok(Some(0)) => {
                    let cause = "it closed the connection during the handshake";
                    return Err(AttemptStatus::Broken(cause.to_owned()));
                }
                Err(error) => return Err(status_from_io_error(&error)),
            }
        }
    }
}

/// Classifies a connection error. Certificate errors (`InvalidData`) are not worth retrying.
fn status_from_io_error(error: &std::io::Error) -> AttemptStatus {
    match error.kind() {
        ErrorKind::InvalidData => {
            AttemptStatus::Failed(HandshakeFailure::Rejected(error.to_string()))
        }
        _ => AttemptStatus::Broken(error.to_string()),
    }
}
