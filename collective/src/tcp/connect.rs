//! Connecting all ranks with each other: each rank connects to the lower ranks and accepts the
//! higher ones.
//!
//! Two ranks have one connection per [`Channel`]. One thread polls all of them. An accepted
//! connection that fails its handshake gets the reason and is closed. It does not fail the group,
//! because any program can connect to a port. A rank only gives up if a lower rank, whose address
//! it was *given*, refuses it or cannot prove itself.

use std::io::{ErrorKind, IoSlice};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use api_job::Rank;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{Domain, Protocol, Socket, Type};

use crate::abort::AbortHandle;
use crate::error::CollectiveError;
use crate::tcp::handshake::{
    Channel, ENCRYPTS, ENVELOPE_BYTES, Failure, Identity, Negotiation, Progress, body_bytes,
    encrypts, fresh_nonce, refusal,
};
use crate::tcp::tls::{Session, TlsMaterial};
use crate::tcp::wire::{Connection, Wire};

/// Most accepted connections in a handshake at the same time. If there are more, the oldest is closed.
const HANDSHAKES_MAX: usize = 64;
/// How long the handshake of an accepted connection may take, so that other programs cannot block
/// the queue.
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// The pause before the second attempt to connect to a peer. It doubles after each attempt.
const RETRY_FIRST: Duration = Duration::from_millis(10);
/// The longest pause between two attempts.
const RETRY_MOST: Duration = Duration::from_millis(500);
/// The longest wait of one poll. (A very long timeout has no deadline.)
const POLL_MOST: Duration = Duration::from_secs(60);

/// One of the connections to a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    rank: u32,
    channel: Channel,
}

impl Slot {
    /// Its place in lists by slot: in rank order, for pairs with so many streams.
    fn index(self, streams: u8) -> usize {
        self.rank as usize * channels(streams) + usize::from(self.channel.code())
    }
}

/// Number of connections of a pair.
fn channels(streams: u8) -> usize {
    1 + usize::from(streams)
}

/// A connection in its handshake.
struct Attempt {
    wire: Wire,
    from: SocketAddr,
    /// The lower rank that this rank connects to; none if the connection was accepted.
    target: Option<Slot>,
    negotiation: Negotiation,
    /// The kernel has not finished connecting.
    connecting: bool,
    inbox: Vec<u8>,
    outbox: Vec<u8>,
    /// The authenticated peer. The handshake ends when the outbox is empty.
    joined: Option<Slot>,
    until: Option<Instant>,
}

/// The state of an attempt.
enum Standing {
    Pending,
    Joined(Slot),
    /// The peer does not answer, or the connection broke: another attempt may succeed.
    Broken(String),
    Failed(Failure),
}

#[derive(Clone, Debug)]
struct Retry {
    at: Instant,
    wait: Duration,
}

/// How much a failed connection says about a missing rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// A connection broke that may have been from this rank.
    Broken,
    /// A peer that may be this rank was refused.
    Refused,
    /// The peer named this rank, or was at its address.
    Named,
}

/// The forming of a group.
pub(crate) struct Formation<'a> {
    identity: &'a Identity,
    peers: &'a [SocketAddr],
    listener: &'a TcpListener,
    abort: &'a AbortHandle,
    tls: Option<&'a TlsMaterial>,
    timeout: Duration,
    deadline: Option<Instant>,
    /// By slot.
    joined: Vec<Option<Wire>>,
    attempts: Vec<Attempt>,
    /// By slot of a lower rank.
    retries: Vec<Retry>,
    /// By rank: why it may be missing.
    causes: Vec<Option<(Weight, String)>>,
    refused: u64,
}

impl<'a> Formation<'a> {
    pub(crate) fn new(
        identity: &'a Identity,
        peers: &'a [SocketAddr],
        listener: &'a TcpListener,
        abort: &'a AbortHandle,
        tls: Option<&'a TlsMaterial>,
        timeout: Duration,
    ) -> Self {
        let retry = Retry { at: Instant::now(), wait: RETRY_FIRST };
        Self {
            identity,
            peers,
            listener,
            abort,
            tls,
            timeout,
            deadline: Instant::now().checked_add(timeout),
            joined: (0..peers.len() * channels(identity.streams)).map(|_| None).collect(),
            attempts: Vec::new(),
            retries: vec![retry; identity.rank as usize * channels(identity.streams)],
            causes: vec![None; peers.len()],
            refused: 0,
        }
    }

    /// Connections to all peers, by rank; none for this rank.
    pub(crate) fn run(mut self) -> Result<Vec<Option<Connection>>, CollectiveError> {
        while self.missing().next().is_some() {
            if let Some(aborted) = self.abort.raised() {
                return Err(aborted);
            }
            let now = Instant::now();
            if self.deadline.is_some_and(|deadline| deadline <= now) {
                return Err(self.timed_out());
            }
            self.expire(now);
            self.connect_due(now)?;
            let (ready, acceptable) = self.wait(now)?;
            // From the last to the first, because `serve` may remove an attempt.
            for index in ready.into_iter().rev() {
                self.serve(index)?;
            }
            if acceptable {
                self.accept()?;
            }
        }
        match self.abort.raised() {
            Some(aborted) => Err(aborted),
            None => {
                let per_peer = channels(self.identity.streams);
                let of_peer = |wires: &mut [Option<Wire>]| {
                    let (notices, data) = wires.split_first_mut()?;
                    let data = data.iter_mut().map(Option::take).collect::<Option<Vec<_>>>()?;
                    Some(Connection { data, notices: notices.take()? })
                };
                Ok(self.joined.chunks_exact_mut(per_peer).map(of_peer).collect())
            }
        }
    }

    fn missing(&self) -> impl Iterator<Item = usize> {
        let own = self.identity.rank as usize;
        self.joined
            .chunks_exact(channels(self.identity.streams))
            .enumerate()
            .filter(move |(rank, streams)| *rank != own && streams.iter().any(Option::is_none))
            .map(|(rank, _)| rank)
    }

    fn timed_out(&self) -> CollectiveError {
        let missing = self
            .missing()
            .map(|rank| {
                let (name, address) = (Rank(rank as u32), self.peers[rank]);
                match &self.causes[rank] {
                    Some((_, cause)) => format!("{name} at `{address}` ({cause})"),
                    None => format!("{name} at `{address}`"),
                }
            })
            .collect::<Vec<_>>()
            .join(", ");
        CollectiveError::ConnectTimeout { waited: self.timeout, missing }
    }

    /// Closes accepted connections whose handshake takes too long.
    fn expire(&mut self, now: Instant) {
        self.attempts.retain(|attempt| {
            let keep = attempt.until.is_none_or(|until| now < until);
            if !keep {
                tracing::warn!(from = %attempt.from, "a connection did not finish its handshake");
            }
            keep
        });
    }

    /// Begins the attempts that are due.
    fn connect_due(&mut self, now: Instant) -> Result<(), CollectiveError> {
        for rank in 0..self.identity.rank {
            for channel in Channel::all(self.identity.streams) {
                let slot = Slot { rank, channel };
                let busy = self.attempts.iter().any(|attempt| attempt.target == Some(slot));
                let index = slot.index(self.identity.streams);
                if busy || self.joined[index].is_some() || self.retries[index].at > now {
                    continue;
                }
                match begin(self.identity, self.tls, slot, self.peers[rank as usize])? {
                    Ok(attempt) => self.attempts.push(attempt),
                    Err(cause) => self.retry(slot, cause),
                }
            }
        }
        Ok(())
    }

    fn retry(&mut self, slot: Slot, cause: String) {
        let retry = &mut self.retries[slot.index(self.identity.streams)];
        retry.at = Instant::now() + retry.wait;
        retry.wait = (retry.wait * 2).min(RETRY_MOST);
        self.causes[slot.rank as usize] = Some((Weight::Named, cause));
    }

    /// Waits until there is something to do. Returns which attempts are ready, and whether a
    /// connection can be accepted.
    fn wait(&self, now: Instant) -> Result<(Vec<usize>, bool), CollectiveError> {
        let mut descriptors = vec![PollFd::new(self.abort.wake_descriptor(), PollFlags::POLLIN)];
        descriptors.push(PollFd::new(self.listener.as_fd(), PollFlags::POLLIN));
        for attempt in &self.attempts {
            let mut flags = PollFlags::empty();
            // An encrypted connection may have to read before it can write, and the other way
            // round.
            flags.set(PollFlags::POLLIN, !attempt.connecting);
            flags.set(PollFlags::POLLOUT, attempt.connecting || attempt.is_writing());
            descriptors.push(PollFd::new(attempt.wire.descriptor(), flags));
        }
        let due = (self.retries.iter().zip(&self.joined))
            .filter(|(retry, joined)| joined.is_none() && retry.at > now)
            .map(|(retry, _)| retry.at);
        let wake = due
            .chain(self.attempts.iter().filter_map(|attempt| attempt.until))
            .chain(self.deadline)
            .min();
        let wait = wake.map_or(POLL_MOST, |wake| wake.saturating_duration_since(now));
        // Rounded up: otherwise it would poll again and again shortly before the deadline.
        let wait = (wait + Duration::from_millis(1)).min(POLL_MOST);
        match poll(&mut descriptors, PollTimeout::try_from(wait).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(CollectiveError::socket("wait for peers", error)),
        }
        let is_ready = |descriptor: &PollFd<'_>| descriptor.any().unwrap_or(true);
        let ready = descriptors[2..]
            .iter()
            .enumerate()
            .filter(|(_, descriptor)| is_ready(descriptor))
            .map(|(index, _)| index)
            .collect();
        Ok((ready, is_ready(&descriptors[1])))
    }

    fn accept(&mut self) -> Result<(), CollectiveError> {
        for _ in 0..HANDSHAKES_MAX {
            let (stream, from) = match self.listener.accept() {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if is_connection_error(&error) => continue,
                Err(error) => return Err(CollectiveError::socket("accept a peer", error)),
            };
            let session = self.tls.map(Session::accepting).transpose();
            let wire = match stream.set_nonblocking(true).and(session) {
                Ok(session) => Wire::new(stream, session),
                Err(error) => {
                    tracing::warn!(%from, %error, "cannot use an accepted connection");
                    continue;
                }
            };
            // Whoever sends nothing must keep no rank out.
            let accepted = self.attempts.iter().enumerate().filter(|(_, one)| one.target.is_none());
            if accepted.clone().count() >= HANDSHAKES_MAX
                && let Some((oldest, _)) = accepted.min_by_key(|(_, one)| one.until)
            {
                self.attempts.swap_remove(oldest);
            }
            self.attempts.push(Attempt {
                wire,
                from,
                target: None,
                negotiation: Negotiation::accept(nonce()?),
                connecting: false,
                inbox: Vec::new(),
                outbox: Vec::new(),
                joined: None,
                until: Some(Instant::now() + HANDSHAKE_TIME),
            });
        }
        Ok(())
    }

    /// Continues an attempt.
    fn serve(&mut self, index: usize) -> Result<(), CollectiveError> {
        let standing = self.attempts[index].advance(self.identity);
        if matches!(standing, Standing::Pending) {
            return Ok(());
        }
        let attempt = self.attempts.swap_remove(index);
        match (standing, attempt.target) {
            (Standing::Pending, _) => Ok(()),
            (Standing::Joined(slot), _) => {
                // If a higher rank connects again, its first connection broke: keep the new one.
                self.joined[slot.index(self.identity.streams)] = Some(attempt.wire);
                Ok(())
            }
            (Standing::Broken(cause), Some(target)) => {
                self.retry(target, cause);
                Ok(())
            }
            (Standing::Failed(failure), Some(target)) => {
                let (rank, address) = (Rank(target.rank), self.peers[target.rank as usize]);
                Err(match failure {
                    Failure::WrongSecret => CollectiveError::WrongSecret { rank, address },
                    Failure::Refused(reason) => CollectiveError::Refused { rank, address, reason },
                })
            }
            (Standing::Broken(cause), None) => {
                self.note(&attempt, cause, false);
                Ok(())
            }
            (Standing::Failed(failure), None) => {
                let cause = match failure {
                    Failure::WrongSecret => "it does not know the secret".to_owned(),
                    Failure::Refused(reason) => reason,
                };
                self.note(&attempt, cause, true);
                Ok(())
            }
        }
    }

    /// Remembers why an accepted connection was closed. A refusal explains more than a broken
    /// connection.
    fn note(&mut self, attempt: &Attempt, cause: String, refused: bool) {
        self.refused += 1;
        tracing::warn!(
            from = %attempt.from, claimed = attempt.negotiation.peer(), %cause,
            refused = self.refused, "a connection was refused"
        );
        let cause = format!("a connection from `{}` failed: {cause}", attempt.from);
        let peer = attempt.negotiation.peer();
        let weight = match (peer, refused) {
            (_, false) => Weight::Broken,
            (None, true) => Weight::Refused,
            (Some(_), true) => Weight::Named,
        };
        // A peer that did not name its rank may have been any higher rank that is missing.
        let higher = |rank: &usize| *rank > self.identity.rank as usize;
        let ranks: Vec<usize> = match peer {
            Some(rank) => vec![rank as usize],
            None => self.missing().filter(higher).collect(),
        };
        for rank in ranks {
            let known = self.causes[rank].as_ref().is_some_and(|(known, _)| *known >= weight);
            if weight == Weight::Named || !known {
                self.causes[rank] = Some((weight, cause.clone()));
            }
        }
    }
}

/// Begins to connect to a lower rank. After the inner error, another attempt may succeed.
fn begin(
    identity: &Identity,
    tls: Option<&TlsMaterial>,
    slot: Slot,
    address: SocketAddr,
) -> Result<Result<Attempt, String>, CollectiveError> {
    let (negotiation, hello) = Negotiation::connect(identity, slot.rank, slot.channel, nonce()?);
    let failed = |source| CollectiveError::socket("make a socket", source);
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))
        .map_err(failed)?;
    socket.set_nonblocking(true).map_err(failed)?;
    let connecting = match socket.connect(&address.into()) {
        Ok(()) => false,
        Err(error) if error.raw_os_error() == Some(Errno::EINPROGRESS as i32) => true,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let session = tls.map(Session::connecting).transpose().map_err(failed)?;
    Ok(Ok(Attempt {
        wire: Wire::new(socket.into(), session),
        from: address,
        target: Some(slot),
        negotiation,
        connecting,
        inbox: Vec::new(),
        outbox: hello,
        joined: None,
        // A lower rank may call `connect` much later: only the group's deadline limits this.
        until: None,
    }))
}

fn nonce() -> Result<[u8; 32], CollectiveError> {
    fresh_nonce().map_err(|source| CollectiveError::socket("read `/dev/urandom`", source))
}

fn is_connection_error(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::Interrupted
    )
}

impl Attempt {
    /// Continues as far as the socket allows.
    fn advance(&mut self, identity: &Identity) -> Standing {
        if self.connecting {
            let socket = self.wire.socket();
            match socket.take_error() {
                // A connection to an unused port of this host can connect to itself.
                Ok(None) if socket.local_addr().is_ok_and(|own| own == self.from) => {
                    return Standing::Broken("nobody listens at this address".to_owned());
                }
                Ok(None) => self.connecting = false,
                Ok(Some(error)) | Err(error) => return Standing::Broken(error.to_string()),
            }
        }
        loop {
            match self.flush() {
                Ok(true) => {
                    if let Some(slot) = self.joined {
                        return Standing::Joined(slot);
                    }
                }
                // An encrypted connection may have to read before it can write.
                Ok(false) if self.joined.is_some() => return Standing::Pending,
                Ok(false) => {}
                Err(error) => return broken(&error),
            }
            let (kind, body) = match self.read_message() {
                Ok(Some(message)) => message,
                Ok(None) => return Standing::Pending,
                Err(standing) => return standing,
            };
            match self.negotiation.receive(identity, kind, &body) {
                Progress::Answer(message) => self.outbox = message,
                Progress::Joined(rank, channel, message) => {
                    self.joined = Some(Slot { rank, channel });
                    self.outbox = message;
                }
                Progress::Failed(failure, message) => {
                    self.outbox = message;
                    // Tries only once to send the refusal.
                    let _ = self.flush();
                    return Standing::Failed(failure);
                }
            }
        }
    }

    /// Whether there is more to write.
    fn is_writing(&self) -> bool {
        !self.outbox.is_empty() || self.wire.has_unwritten()
    }

    /// Writes as much as possible; whether everything is written.
    fn flush(&mut self) -> std::io::Result<bool> {
        self.wire.flush()?;
        while !self.outbox.is_empty() {
            match self.wire.write(&[IoSlice::new(&self.outbox)])? {
                0 => return Ok(false),
                written => drop(self.outbox.drain(..written)),
            }
        }
        Ok(!self.wire.has_unwritten())
    }

    /// Reads one message and nothing after it, because frames may follow the last message.
    fn read_message(&mut self) -> Result<Option<(u8, Vec<u8>)>, Standing> {
        loop {
            let need = match self.inbox.first_chunk::<ENVELOPE_BYTES>() {
                None => ENVELOPE_BYTES,
                Some(envelope) => {
                    let body = match body_bytes(envelope) {
                        Ok(body) => body,
                        Err(reason) => {
                            self.outbox = refusal(&reason);
                            // As above.
                            let _ = self.flush();
                            return Err(Standing::Failed(Failure::Refused(reason)));
                        }
                    };
                    ENVELOPE_BYTES + body
                }
            };
            if need == self.inbox.len() {
                let body = self.inbox.split_off(ENVELOPE_BYTES);
                let kind = self.inbox[5];
                self.inbox.clear();
                return Ok(Some((kind, body)));
            }
            match self.wire.append(&mut self.inbox, need) {
                Ok(None) => return Ok(None),
                Ok(Some(1..)) => {}
                // A TLS alert is shorter than `ENVELOPE_BYTES`.
                Ok(Some(0)) | Err(_) if encrypts(&self.inbox) => {
                    return Err(Standing::Failed(Failure::Refused(ENCRYPTS.to_owned())));
                }
                Ok(Some(0)) => {
                    let cause = "it closed the connection during the handshake";
                    return Err(Standing::Broken(cause.to_owned()));
                }
                Err(error) => return Err(broken(&error)),
            }
        }
    }
}

/// The state after an error of a connection. Another attempt does not help if certificates are
/// wrong.
fn broken(error: &std::io::Error) -> Standing {
    match error.kind() {
        ErrorKind::InvalidData => Standing::Failed(Failure::Refused(error.to_string())),
        _ => Standing::Broken(error.to_string()),
    }
}
