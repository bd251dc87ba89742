//! The handshake in which two ranks prove to each other that they belong to the same group.
//!
//! ```text
//! connector (higher rank)                       acceptor (lower rank)
//!   hello: generation, group, world, ranks,
//!          channel, streams, transport, nonce    →
//!                                                   ←  challenge: nonce, proof
//!   proof                                           →
//!                                                   ←  welcome
//! ```
//! A generation is one set of the job's ranks. Each generation has a number and a shared secret.
//!
//! A proof is an HMAC-SHA256 keyed with that secret. It covers the prover's role, the job, the
//! group, the generation, the world size, both ranks, the channel and both nonces, so it cannot be
//! replayed, reflected or used for another pair. Proofs are compared in constant time. Either side
//! can reply with a rejection and its reason.
//!
//! The state machine uses no sockets and no clock. With certificates, the handshake runs inside an
//! encrypted connection (see `tls`). Without them, a multi-host group needs a private network.

use std::io::Read;

use api_job::{Generation, Secret};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::communicator::{GroupOptions, Protocol, Transport};
use crate::tcp::frame::{FrameCodec, compute_group_id};
use crate::tcp::tcp_options::TcpOptions;

/// Size of the envelope, which starts every message: magic, version, kind and body length.
pub(crate) const ENVELOPE_BYTES: usize = 8;
/// Size limit of a message body. The longest body is a rejection reason.
pub(crate) const MAX_BODY_BYTES: usize = 512;
const MAGIC: [u8; 4] = *b"CHHS";
const VERSION: u8 = 3;
const NONCE_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;
/// The bits of the hello's transport byte that are set for [`Protocol::Hierarchical`].
const PROTOCOL_FLAGS: u8 = 0xc0;

type Nonce = [u8; NONCE_BYTES];
type Proof = [u8; PROOF_BYTES];

/// This rank's index, and the settings that all ranks of its group must share.
#[derive(Clone, Debug)]
pub(crate) struct RankIdentity {
    pub rank: u32,
    pub world_size: u32,
    pub generation: Generation,
    pub group_id: u64,
    /// Number of data connections to each peer.
    pub streams: u8,
    transport: Transport,
    protocol: Protocol,
    job: String,
    group_name: String,
    secret: Secret,
}

impl RankIdentity {
    pub(crate) fn new(options: &GroupOptions, tcp: &TcpOptions) -> Self {
        Self {
            streams: tcp.streams as u8,
            transport: options.transport,
            protocol: options.protocol,
            rank: options.rank.0,
            world_size: options.world_size,
            generation: options.generation,
            group_id: compute_group_id(&options.job, &options.group, options.world_size),
            job: options.job.to_string(),
            group_name: options.group.clone(),
            secret: options.secret.clone(),
        }
    }

    /// Returns the codec for the group's frames.
    pub(crate) fn codec(&self) -> FrameCodec {
        FrameCodec { generation: self.generation, group_id: self.group_id }
    }

    fn protocol_flag(&self) -> u8 {
        match self.protocol {
            Protocol::Flat => 0,
            Protocol::Hierarchical => PROTOCOL_FLAGS,
        }
    }

    /// Computes the HMAC that `prover` must present.
    fn compute_mac(&self, prover: HandshakeRole, transcript: &HandshakeTranscript) -> Hmac<Sha256> {
        // The secret serves as the HMAC key and is never sent. Only the digest is.
        let mut mac = Hmac::<Sha256>::new_from_slice(self.secret.reveal().as_bytes())
            .expect("HMAC takes a key of any length");

        let label: &[u8] = match prover {
            HandshakeRole::Connector => b"cohort collective 1: connector",
            HandshakeRole::Acceptor => b"cohort collective 1: acceptor",
        };

        for field in [label, self.job.as_bytes(), self.group_name.as_bytes()] {
            mac.update(&(field.len() as u64).to_le_bytes());
            mac.update(field);
        }
        mac.update(&self.generation.0.to_le_bytes());
        for number in [self.world_size, transcript.connector_rank, transcript.acceptor_rank] {
            mac.update(&number.to_le_bytes());
        }
        mac.update(&[transcript.channel.code()]);
        mac.update(&transcript.connector_nonce);
        mac.update(&transcript.acceptor_nonce);
        mac
    }

    fn create_proof(&self, prover: HandshakeRole, transcript: &HandshakeTranscript) -> Proof {
        self.compute_mac(prover, transcript).finalize().into_bytes().into()
    }

    fn verify_proof(
        &self,
        prover: HandshakeRole,
        transcript: &HandshakeTranscript,
        proof: &Proof,
    ) -> bool {
        self.compute_mac(prover, transcript).verify_slice(proof).is_ok()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandshakeRole {
    Connector,
    Acceptor,
}

/// The purpose of a connection between two ranks.
///
/// A rank may fail in the middle of a data frame, after which that stream is unusable, so failure
/// notices have their own connection. If a peer's connections close without a notice, its process
/// died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    /// Carries failure notices.
    Notices,
    /// Carries the data of collective and point-to-point calls. The value is the stream index.
    Data(u8),
    /// Asks a higher rank to connect to this one, and closes after the handshake.
    Callback,
}

impl Channel {
    /// Lists the lasting channels between two ranks, ordered by code.
    pub(crate) fn all(streams: u8) -> impl Iterator<Item = Self> {
        std::iter::once(Self::Notices).chain((0..streams).map(Self::Data))
    }

    /// Returns the channel's wire encoding.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Notices => 0,
            Self::Data(stream) => stream.saturating_add(1),
            Self::Callback => u8::MAX,
        }
    }

    fn from_code(code: u8) -> Self {
        match code {
            0 => Self::Notices,
            u8::MAX => Self::Callback,
            _ => Self::Data(code - 1),
        }
    }
}

/// The values that bind a proof to one connection.
#[derive(Clone, Copy, Debug)]
struct HandshakeTranscript {
    channel: Channel,
    connector_rank: u32,
    acceptor_rank: u32,
    connector_nonce: Nonce,
    acceptor_nonce: Nonce,
}

/// Reads random bytes from the operating system.
pub(crate) fn random_nonce() -> std::io::Result<[u8; NONCE_BYTES]> {
    let mut nonce = [0; NONCE_BYTES];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut nonce)?;
    Ok(nonce)
}

/// The connector's first message. Its claims are not yet authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hello {
    generation: u64,
    group_id: u64,
    world_size: u32,
    from_rank: u32,
    to_rank: u32,
    channel: Channel,
    streams: u8,
    transport: u8,
    nonce: Nonce,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum HandshakeMessage {
    Hello(Hello),
    Challenge { nonce: Nonce, proof: Proof },
    Proof { proof: Proof },
    Welcome,
    Rejected { reason: String },
}

/// Reads the fields of a body one after another.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk::<N>()?;
        self.0 = tail;
        Some(*head)
    }
}

impl HandshakeMessage {
    fn encode(&self) -> Vec<u8> {
        // `kind` identifies the variant on the wire, and must match `decode`.
        let (kind, body) = match self {
            Self::Hello(hello) => {
                let mut body = hello.generation.to_le_bytes().to_vec();
                body.extend_from_slice(&hello.group_id.to_le_bytes());
                for number in [hello.world_size, hello.from_rank, hello.to_rank] {
                    body.extend_from_slice(&number.to_le_bytes());
                }
                body.extend_from_slice(&[hello.channel.code(), hello.streams, hello.transport]);
                body.extend_from_slice(&hello.nonce);
                (1, body)
            }
            Self::Challenge { nonce, proof } => (2, [nonce.as_slice(), proof].concat()),
            Self::Proof { proof } => (3, proof.to_vec()),
            Self::Welcome => (4, Vec::new()),
            Self::Rejected { reason } => {
                (5, reason.bytes().take(MAX_BODY_BYTES).collect::<Vec<u8>>())
            }
        };

        let mut message = MAGIC.to_vec();
        message.extend_from_slice(&[VERSION, kind]);
        message.extend_from_slice(&(body.len() as u16).to_le_bytes());
        message.extend_from_slice(&body);
        message
    }

    fn decode(kind: u8, body: &[u8]) -> Option<Self> {
        let mut fields = FieldReader(body);
        let message = match kind {
            1 => Self::Hello(Hello {
                generation: u64::from_le_bytes(fields.take()?),
                group_id: u64::from_le_bytes(fields.take()?),
                world_size: u32::from_le_bytes(fields.take()?),
                from_rank: u32::from_le_bytes(fields.take()?),
                to_rank: u32::from_le_bytes(fields.take()?),
                channel: Channel::from_code(u8::from_le_bytes(fields.take()?)),
                streams: u8::from_le_bytes(fields.take()?),
                transport: u8::from_le_bytes(fields.take()?),
                nonce: fields.take()?,
            }),
            2 => Self::Challenge { nonce: fields.take()?, proof: fields.take()? },
            3 => Self::Proof { proof: fields.take()? },
            4 => Self::Welcome,
            5 => {
                let reason = String::from_utf8_lossy(std::mem::take(&mut fields.0));
                // The sender is unauthenticated, so reduce its text to one printable line.
                let reason = reason.chars().filter(|c| !c.is_control()).collect();
                Self::Rejected { reason }
            }
            _ => return None,
        };

        fields.0.is_empty().then_some(message)
    }
}

/// The error for a peer that starts a TLS session on a plaintext connection.
pub(crate) const UNEXPECTED_TLS_MESSAGE: &str = "it uses TLS, but this rank has no certificates";

/// Returns whether `bytes` start like a TLS record: the type, alert (21) or handshake (22),
/// followed by the major version (3).
pub(crate) fn is_tls_record(bytes: &[u8]) -> bool {
    matches!(bytes, [21 | 22, 3, ..])
}

/// Validates an envelope and returns the length of the body that follows.
pub(crate) fn parse_body_len(envelope: &[u8; ENVELOPE_BYTES]) -> Result<usize, String> {
    let [a, b, c, d, version, _, len_low_byte, len_high_byte] = *envelope;
    if is_tls_record(envelope) {
        return Err(UNEXPECTED_TLS_MESSAGE.to_owned());
    }
    if [a, b, c, d] != MAGIC {
        return Err("it does not use the rank protocol".to_owned());
    }
    if version != VERSION {
        return Err(format!("it uses version {version} of the handshake, expected {VERSION}"));
    }

    let len = usize::from(u16::from_le_bytes([len_low_byte, len_high_byte]));
    if len > MAX_BODY_BYTES {
        return Err(format!("it announced {len} bytes, at most {MAX_BODY_BYTES} are allowed"));
    }
    Ok(len)
}

/// The action to take after receiving a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HandshakeStep {
    /// Send these bytes and wait for the response.
    Reply(Vec<u8>),
    /// The peer is authenticated. Holds its rank, the channel, and a final message to send, which
    /// may be empty.
    Authenticated(u32, Channel, Vec<u8>),
    /// Send these bytes and close the connection.
    Failed(HandshakeFailure, Vec<u8>),
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandshakeFailure {
    /// The peer's proof is wrong.
    WrongSecret,
    /// The peer rejected this rank, or sent an invalid message.
    Rejected(String),
}

/// The state of one side of a handshake.
#[derive(Debug)]
pub(crate) struct Handshake {
    role: HandshakeRole,
    /// The peer's rank and the channel. An acceptor learns them from the hello.
    peer: Option<(u32, Channel)>,
    nonce: Nonce,
    transcript: Option<HandshakeTranscript>,
}

impl Handshake {
    /// Starts a handshake as the connector. Also returns the hello to send.
    pub(crate) fn connect(
        identity: &RankIdentity,
        peer: u32,
        channel: Channel,
        nonce: Nonce,
    ) -> (Self, Vec<u8>) {
        let hello = HandshakeMessage::Hello(Hello {
            generation: identity.generation.0,
            group_id: identity.group_id,
            world_size: identity.world_size,
            from_rank: identity.rank,
            to_rank: peer,
            channel,
            streams: identity.streams,
            transport: (identity.transport as u8) | identity.protocol_flag(),
            nonce,
        });

        let handshake = Self {
            role: HandshakeRole::Connector,
            peer: Some((peer, channel)),
            nonce,
            transcript: None,
        };
        (handshake, hello.encode())
    }

    /// Starts a handshake as the acceptor.
    pub(crate) fn accept(nonce: Nonce) -> Self {
        Self { role: HandshakeRole::Acceptor, peer: None, nonce, transcript: None }
    }

    /// Returns the peer's rank, if known. The rank is unverified until the handshake completes.
    pub(crate) fn peer_rank(&self) -> Option<u32> {
        self.peer.map(|(rank, _)| rank)
    }

    /// Handles a message, given its kind and body.
    pub(crate) fn receive(
        &mut self,
        identity: &RankIdentity,
        kind: u8,
        body: &[u8],
    ) -> HandshakeStep {
        let Some(message) = HandshakeMessage::decode(kind, body) else {
            return reject("it sent a malformed handshake message".to_owned());
        };

        match (self.role, message, self.transcript) {
            (_, HandshakeMessage::Rejected { reason }, _) => HandshakeStep::Failed(
                HandshakeFailure::Rejected(format!("it refused: {reason}")),
                Vec::new(),
            ),
            (HandshakeRole::Acceptor, HandshakeMessage::Hello(hello), None) => {
                if let Some(reason) = hello_rejection_reason(identity, &hello) {
                    return reject(reason);
                }

                self.peer = Some((hello.from_rank, hello.channel));
                let transcript = HandshakeTranscript {
                    channel: hello.channel,
                    connector_rank: hello.from_rank,
                    acceptor_rank: identity.rank,
                    connector_nonce: hello.nonce,
                    acceptor_nonce: self.nonce,
                };
                self.transcript = Some(transcript);

                let proof = identity.create_proof(HandshakeRole::Acceptor, &transcript);
                HandshakeStep::Reply(
                    HandshakeMessage::Challenge { nonce: self.nonce, proof }.encode(),
                )
            }
            (HandshakeRole::Connector, HandshakeMessage::Challenge { nonce, proof }, None) => {
                let Some((peer, channel)) = self.peer else {
                    return reject("it responded to a hello that was not sent".to_owned());
                };
                let transcript = HandshakeTranscript {
                    channel,
                    connector_rank: identity.rank,
                    acceptor_rank: peer,
                    connector_nonce: self.nonce,
                    acceptor_nonce: nonce,
                };
                if !identity.verify_proof(HandshakeRole::Acceptor, &transcript, &proof) {
                    return reject_wrong_secret();
                }

                self.transcript = Some(transcript);
                let proof = identity.create_proof(HandshakeRole::Connector, &transcript);
                HandshakeStep::Reply(HandshakeMessage::Proof { proof }.encode())
            }
            (HandshakeRole::Acceptor, HandshakeMessage::Proof { proof }, Some(transcript)) => {
                if identity.verify_proof(HandshakeRole::Connector, &transcript, &proof) {
                    HandshakeStep::Authenticated(
                        transcript.connector_rank,
                        transcript.channel,
                        HandshakeMessage::Welcome.encode(),
                    )
                } else {
                    reject_wrong_secret()
                }
            }
            (HandshakeRole::Connector, HandshakeMessage::Welcome, Some(transcript)) => {
                HandshakeStep::Authenticated(
                    transcript.acceptor_rank,
                    transcript.channel,
                    Vec::new(),
                )
            }
            _ => reject("it sent a handshake message out of order".to_owned()),
        }
    }
}

/// Validates a hello. If it is invalid, returns the reason to send back.
fn hello_rejection_reason(identity: &RankIdentity, hello: &Hello) -> Option<String> {
    let Hello {
        generation,
        group_id,
        world_size,
        from_rank: from,
        to_rank: to,
        channel,
        streams,
        transport,
        ..
    } = *hello;
    if generation != identity.generation.0 {
        let peer_generation = Generation(generation);
        return Some(format!("generation {peer_generation}, expected {}", identity.generation));
    }
    if world_size != identity.world_size {
        return Some(format!("a world of {world_size} ranks, expected {}", identity.world_size));
    }
    if group_id != identity.group_id {
        return Some("a different job or group".to_owned());
    }

    if to != identity.rank {
        return Some(format!("a hello to r{to}, but this is r{}", identity.rank));
    }
    let is_callback = channel == Channel::Callback && from < identity.rank;
    if !is_callback && (from <= identity.rank || from >= identity.world_size) {
        return Some(format!(
            "a hello from r{from}, expected a rank above r{} and below {}",
            identity.rank, identity.world_size
        ));
    }

    if streams != identity.streams {
        return Some(format!("{streams} streams per peer, expected {}", identity.streams));
    }
    if !is_callback && channel.code() > streams {
        return Some(format!("a channel {}, expected at most {streams}", channel.code()));
    }
    if (transport & PROTOCOL_FLAGS) != identity.protocol_flag() {
        return Some(format!("a different protocol, expected {:?}", identity.protocol));
    }
    // Ranks with different transports would wait for each other in different calls.
    if (transport & !PROTOCOL_FLAGS) != identity.transport as u8 {
        return Some(format!("a different transport, expected {:?}", identity.transport));
    }
    None
}

pub(crate) fn encode_rejection(reason: &str) -> Vec<u8> {
    HandshakeMessage::Rejected { reason: reason.to_owned() }.encode()
}

fn reject(reason: String) -> HandshakeStep {
    let message = encode_rejection(&reason);
    HandshakeStep::Failed(HandshakeFailure::Rejected(reason), message)
}

fn reject_wrong_secret() -> HandshakeStep {
    HandshakeStep::Failed(
        HandshakeFailure::WrongSecret,
        encode_rejection("the proof is wrong: the secrets differ"),
    )
}

#[cfg(test)]
mod tests;
