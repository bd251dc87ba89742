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

use crate::communicator::{GroupOptions, Transport};
use crate::tcp::frame::compute_group_id;
use crate::tcp::tcp_options::TcpOptions;

/// Size of the envelope, which starts every message: magic, version, kind and body length.
pub(crate) const ENVELOPE_BYTES: usize = 8;
/// Size limit of a message body. The longest body is a rejection reason.
pub(crate) const MAX_BODY_BYTES: usize = 512;
const MAGIC: [u8; 4] = *b"CHHS";
const VERSION: u8 = 3;
const NONCE_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;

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
    job: String,
    group_name: String,
    secret: Secret,
}

impl RankIdentity {
    pub(crate) fn new(options: &GroupOptions, tcp: &TcpOptions) -> Self {
        Self {
            streams: tcp.streams as u8,
            transport: options.transport,
            rank: options.rank.0,
            world_size: options.world_size,
            generation: options.generation,
            group_id: compute_group_id(&options.job, &options.group, options.world_size),
            job: options.job.to_string(),
            group_name: options.group.clone(),
            secret: options.secret.clone(),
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
}

impl Channel {
    /// Lists all channels between two ranks, ordered by code.
    pub(crate) fn all(streams: u8) -> impl Iterator<Item = Self> {
        std::iter::once(Self::Notices).chain((0..streams).map(Self::Data))
    }

    /// Returns the channel's wire encoding.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Notices => 0,
            Self::Data(stream) => stream.saturating_add(1),
        }
    }

    fn from_code(code: u8) -> Self {
        code.checked_sub(1).map_or(Self::Notices, Self::Data)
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
            transport: identity.transport as u8,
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
    if from <= identity.rank || from >= identity.world_size {
        return Some(format!(
            "a hello from r{from}, expected a rank above r{} and below {}",
            identity.rank, identity.world_size
        ));
    }

    if streams != identity.streams {
        return Some(format!("{streams} streams per peer, expected {}", identity.streams));
    }
    if channel.code() > streams {
        return Some(format!("a channel {}, expected at most {streams}", channel.code()));
    }
    // Ranks with different transports would wait for each other in different calls.
    if transport != identity.transport as u8 {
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
mod tests {
    use super::*;
    use api_job::Rank;
    use std::time::Duration;

    fn test_identity(rank: u32, change: impl Fn(&mut GroupOptions)) -> RankIdentity {
        let mut options = GroupOptions {
            job: "digits".parse().unwrap(),
            group: "world".to_owned(),
            generation: Generation(3),
            rank: Rank(rank),
            world_size: 4,
            secret: Secret::new("correct horse"),
            connect_timeout: Duration::from_secs(1),
            transport: Default::default(),
            host: None,
        };
        change(&mut options);
        RankIdentity::new(&options, &TcpOptions { streams: 2, ..TcpOptions::default() })
    }

    fn deliver(receiver: &mut Handshake, identity: &RankIdentity, message: &[u8]) -> HandshakeStep {
        let (envelope, body) = message.split_first_chunk::<ENVELOPE_BYTES>().unwrap();
        assert_eq!(parse_body_len(envelope), Ok(body.len()));
        // Byte 5 of the envelope is the message kind.
        receiver.receive(identity, envelope[5], body)
    }

    /// Runs a handshake and returns the final steps of the connector and the acceptor.
    fn run_handshake(
        connector: &RankIdentity,
        acceptor: &RankIdentity,
        to_rank: u32,
    ) -> (HandshakeStep, HandshakeStep) {
        // The 32-byte arrays in these tests are fixed nonces.
        let (mut connector_handshake, mut message) =
            Handshake::connect(connector, to_rank, Channel::Notices, [1; 32]);
        let mut acceptor_handshake = Handshake::accept([2; 32]);
        let mut last_step = HandshakeStep::Reply(Vec::new());

        for turn in 0.. {
            let (receiver, receiver_identity) = if turn % 2 == 0 {
                (&mut acceptor_handshake, acceptor)
            } else {
                (&mut connector_handshake, connector)
            };
            let step = deliver(receiver, receiver_identity, &message);
            let (HandshakeStep::Reply(reply)
            | HandshakeStep::Authenticated(_, _, reply)
            | HandshakeStep::Failed(_, reply)) = &step;
            message = reply.clone();

            let is_finished = message.is_empty();
            let previous_step = std::mem::replace(&mut last_step, step);
            if is_finished {
                return if turn % 2 == 0 {
                    (previous_step, last_step)
                } else {
                    (last_step, previous_step)
                };
            }
        }
        unreachable!("a handshake ends")
    }

    #[test]
    fn ranks_of_the_same_group_authenticate() {
        let connector = test_identity(2, |_| ());
        let acceptor = test_identity(1, |_| ());
        let (connector_result, acceptor_result) = run_handshake(&connector, &acceptor, 1);
        assert_eq!(connector_result, HandshakeStep::Authenticated(1, Channel::Notices, Vec::new()));
        assert!(matches!(acceptor_result, HandshakeStep::Authenticated(2, Channel::Notices, _)));

        for channel in Channel::all(8) {
            assert_eq!(Channel::from_code(channel.code()), channel);
        }
    }

    #[test]
    fn rejects_mismatched_streams_transport_and_channel() {
        let acceptor = test_identity(1, |_| ());
        let mut connector = test_identity(2, |_| ());
        connector.streams = 3;
        let (connector_result, _) = run_handshake(&connector, &acceptor, 1);
        let rejection_reason = |step| match step {
            HandshakeStep::Failed(HandshakeFailure::Rejected(reason), _) => reason,
            other => panic!("expected a refusal, found {other:?}"),
        };
        assert!(rejection_reason(connector_result).contains("3 streams per peer, expected 2"));

        let connector = test_identity(2, |options| options.transport = Transport::Tcp);
        let (connector_result, _) = run_handshake(&connector, &acceptor, 1);
        assert!(
            rejection_reason(connector_result).contains("a different transport, expected Auto")
        );

        let connector = test_identity(2, |_| ());
        let (_, hello) = Handshake::connect(&connector, 1, Channel::Data(2), [1; 32]);
        let result = deliver(&mut Handshake::accept([2; 32]), &acceptor, &hello);
        assert!(rejection_reason(result).contains("a channel 3, expected at most 2"));
    }

    #[test]
    fn rejection_names_the_mismatched_field() {
        type OptionsChange = fn(&mut GroupOptions);
        // (expected reason, change to the connector's options, rank that the hello addresses)
        let cases: [(&str, OptionsChange, u32); 6] = [
            ("generation g2, expected g3", |options| options.generation = Generation(2), 1),
            ("a world of 5 ranks, expected 4", |options| options.world_size = 5, 1),
            ("a different job or group", |options| options.group = "pipeline".to_owned(), 1),
            ("a different job or group", |options| options.job = "other".parse().unwrap(), 1),
            ("a hello to r0, but this is r1", |_| (), 0),
            ("a hello from r1, expected a rank above r1", |options| options.rank = Rank(1), 1),
        ];

        for (expected, change, to_rank) in cases {
            let (connector_result, acceptor_result) =
                run_handshake(&test_identity(2, change), &test_identity(1, |_| ()), to_rank);
            for result in [connector_result, acceptor_result] {
                let HandshakeStep::Failed(HandshakeFailure::Rejected(reason), _) = result else {
                    panic!("expected a refusal, found {result:?}")
                };
                assert!(reason.contains(expected), "`{reason}` does not say `{expected}`");
            }
        }
    }

    #[test]
    fn either_side_detects_a_wrong_secret() {
        let impostor = test_identity(2, |options| options.secret = Secret::new("battery staple"));
        let (connector_result, acceptor_result) =
            run_handshake(&impostor, &test_identity(1, |_| ()), 1);
        assert!(
            matches!(connector_result, HandshakeStep::Failed(HandshakeFailure::WrongSecret, _)),
            "{connector_result:?}"
        );
        assert!(
            matches!(acceptor_result, HandshakeStep::Failed(HandshakeFailure::Rejected(_), _)),
            "{acceptor_result:?}"
        );

        // Even if the connector skips its check, the acceptor verifies the secret. Reflecting the
        // acceptor's own proof fails too.
        let acceptor = test_identity(1, |_| ());
        let (_, hello) = Handshake::connect(&impostor, 1, Channel::Data(0), [1; 32]);
        let mut handshake = Handshake::accept([2; 32]);
        let HandshakeStep::Reply(challenge) = deliver(&mut handshake, &acceptor, &hello) else {
            panic!("a hello is answered")
        };

        // In a challenge, the proof follows the 32-byte nonce.
        let reflected_proof: Proof = challenge[ENVELOPE_BYTES + 32..].try_into().unwrap();
        for proof in [[0; 32], reflected_proof] {
            let mut handshake = Handshake::accept([2; 32]);
            deliver(&mut handshake, &acceptor, &hello);
            let result =
                deliver(&mut handshake, &acceptor, &HandshakeMessage::Proof { proof }.encode());
            assert!(
                matches!(result, HandshakeStep::Failed(HandshakeFailure::WrongSecret, _)),
                "{result:?}"
            );
        }
    }

    #[test]
    fn rejects_out_of_order_and_malformed_messages() {
        let acceptor = test_identity(1, |_| ());
        for message in [HandshakeMessage::Welcome, HandshakeMessage::Proof { proof: [0; 32] }] {
            let result = deliver(&mut Handshake::accept([0; 32]), &acceptor, &message.encode());
            assert!(
                matches!(result, HandshakeStep::Failed(HandshakeFailure::Rejected(_), _)),
                "{result:?}"
            );
        }

        // A hello (kind 1) with a truncated body.
        let result = Handshake::accept([0; 32]).receive(&acceptor, 1, &[0; 7]);
        assert!(matches!(result, HandshakeStep::Failed(HandshakeFailure::Rejected(_), _)));

        assert!(parse_body_len(b"GET / HT").unwrap_err().contains("protocol"));
    }

    #[test]
    fn rejects_oversized_bodies_and_other_versions() {
        let parse = |version: u8, len: usize| {
            let [low, high] = (len as u16).to_le_bytes();
            parse_body_len(&[b'C', b'H', b'H', b'S', version, 1, low, high])
        };
        assert_eq!(parse(VERSION, MAX_BODY_BYTES), Ok(MAX_BODY_BYTES));
        for len in [MAX_BODY_BYTES + 1, 0xffff] {
            assert!(parse(VERSION, len).unwrap_err().contains(&format!("{len} bytes")));
        }
        assert!(parse(1, 0).unwrap_err().contains("version 1"));
    }
}
