//! Tests the handshake state machine, without sockets.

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
        protocol: Default::default(),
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
    assert!(rejection_reason(connector_result).contains("a different transport, expected Auto"));

    let connector = test_identity(2, |_| ());
    let (_, hello) = Handshake::connect(&connector, 1, Channel::Data(2), [1; 32]);
    let result = deliver(&mut Handshake::accept([2; 32]), &acceptor, &hello);
    assert!(rejection_reason(result).contains("a channel 3, expected at most 2"));
}

#[test]
fn rejection_names_the_mismatched_field() {
    type OptionsChange = fn(&mut GroupOptions);
    // (expected reason, change to the connector's options, rank that the hello addresses)
    let cases: [(&str, OptionsChange, u32); 7] = [
        ("a different protocol", |options| options.protocol = Protocol::Flat, 1),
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
