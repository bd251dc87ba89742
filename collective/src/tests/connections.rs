//! Tests groups that use TLS or several streams per peer.

use std::sync::Arc;
use std::time::Duration;

use api_tls::Certificates;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::{
    TCP, expect_error, group_options, random_calls, results, run_group, run_ranks, transfers,
};
use crate::{Communicator, ReduceOp, TcpOptions, TlsMaterial};

/// Sets the options that the test helpers use for the groups they create afterwards.
pub(super) fn set_tcp_options(streams: usize, tls: Option<Arc<TlsMaterial>>) {
    TCP.set(TcpOptions { streams, tls });
}

/// Generates a new CA and a host certificate signed by it.
pub(super) fn generate_tls_material() -> Arc<TlsMaterial> {
    let mut ca_params = CertificateParams::default();
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca_params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let ca_key = KeyPair::generate().unwrap();
    let ca = ca_params.self_signed(&ca_key).unwrap().pem();
    let issuer = Issuer::new(ca_params, ca_key);

    let mut host_params = CertificateParams::new(vec!["cohort".to_owned()]).unwrap();
    host_params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().unwrap();
    let certificate = host_params.signed_by(&key, &issuer).unwrap().pem();
    let key = key.serialize_pem();

    let certificates =
        Certificates::from_pem(ca.as_bytes(), certificate.as_bytes(), key.as_bytes()).unwrap();
    Arc::new(TlsMaterial::new(&certificates).unwrap())
}

fn check_all_operations() {
    results::all_operations_match_the_reference();
    results::simultaneous_large_sends_do_not_deadlock();
    results::gather_bytes_accepts_uneven_lengths_and_rejects_oversized_input();
    transfers::nested_subgroups_work_alongside_their_parents();
    check_striped_payloads();
    random_calls::random_call_sequences_match_the_reference();
}

/// Checks payloads that are large enough to be striped over the streams.
fn check_striped_payloads() {
    for world_size in [2, 3] {
        run_group(world_size, move |rank, communicator| {
            const LEN: usize = (3 << 20) + 5;
            for step in 0..3u32 {
                let mut buffer: Vec<i32> =
                    (0..LEN as i32).map(|i| i * (rank + 1) as i32 + step as i32).collect();
                communicator.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
                // The sum of `rank + 1` over all ranks.
                let factor = (world_size * (world_size + 1) / 2) as i32;
                for (i, value) in buffer.iter().enumerate() {
                    assert_eq!(*value, i as i32 * factor + (world_size * step) as i32);
                }

                let root = api_job::Rank(step % world_size);
                let mut buffer = vec![(rank + step) as u8; LEN];
                communicator.broadcast((&mut buffer).into(), root).unwrap();
                assert!(buffer.iter().all(|value| *value == (root.0 + step) as u8));
            }
        });
    }
}

#[test]
fn all_operations_work_over_three_streams() {
    set_tcp_options(3, None);
    check_all_operations();
}

#[test]
fn a_payload_with_fewer_blocks_than_streams_keeps_the_streams_in_sync() {
    set_tcp_options(8, None);
    run_group(2, |rank, communicator| {
        // Payloads are striped in blocks of 256 KiB, so 1 MiB uses only four of the eight streams.
        for payload_bytes in [1 << 20, 2 << 20, 8 << 20] {
            let mut buffer = vec![u8::from(rank == 0); payload_bytes];
            communicator.broadcast((&mut buffer).into(), api_job::Rank(0)).unwrap();
            assert!(buffer.iter().all(|byte| *byte == 1));
        }
    });
}

#[test]
fn all_operations_work_over_tls() {
    set_tcp_options(1, Some(generate_tls_material()));
    check_all_operations();
}

#[test]
fn streams_and_certificates_work_in_more_rounds() {
    for (streams, tls) in [(3, None), (1, Some(generate_tls_material()))] {
        set_tcp_options(streams, tls);
        results::all_operations_match_the_reference_in_more_rounds();
        random_calls::random_call_sequences_in_more_rounds();
    }
}

#[test]
fn failures_are_diagnosed_over_three_tls_streams() {
    set_tcp_options(3, Some(generate_tls_material()));
    check_striped_payloads();
    super::failures::mismatched_calls_are_reported_on_both_ranks();
    super::failures::dead_peer_is_reported_promptly_in_any_call();
    super::failures::departed_peer_is_reported_only_if_still_needed();
    super::failures::abort_fails_current_and_later_calls_and_notifies_peers();
    super::failures::invalid_call_is_reported_to_all_ranks();
    super::failures::unrelated_connections_do_not_block_group_setup();
    super::failures::wrong_secret_is_rejected_while_other_ranks_keep_waiting();
}

#[test]
fn rejects_mismatched_or_invalid_stream_counts() {
    let two_streams = TcpOptions { streams: 2, ..TcpOptions::default() };
    let errors = connect_errors(move |rank| (rank == 1).then(|| two_streams.clone()));
    assert!(errors[1].contains("cannot join r0 at"), "{}", errors[1]);
    for error in errors {
        assert!(error.contains("2 streams per peer, expected 1"), "{error}");
    }

    for (streams, world_size, expected) in [
        (0, 2, "0 streams per peer, expected 1 to 8"),
        (9, 2, "9 streams per peer, expected 1 to 8"),
        (8, 107, "8 streams to each of 107 ranks need more than 960 file descriptors"),
        (1, 481, "a world of 481 ranks, expected 1 to 480"),
    ] {
        let (mut listeners, peers) = super::bind_listeners(world_size);
        let tcp = TcpOptions { streams, ..TcpOptions::default() };
        let listener = listeners.remove(0).with_tcp(tcp);
        let mut options = group_options(0, world_size);
        options.protocol = crate::Protocol::Flat;
        let actual_error = expect_error(listener.connect(options, &peers).map(|_| ()));
        assert!(actual_error.to_string().contains(expected), "`{actual_error}`");
    }
}

/// Returns the errors of two ranks that fail to connect. `options_for_rank` may override each
/// rank's TCP options.
fn connect_errors(
    options_for_rank: impl Fn(u32) -> Option<TcpOptions> + Clone + Send + 'static,
) -> Vec<String> {
    run_ranks(2, move |rank, listener, peers| {
        let mut options = group_options(rank, 2);
        options.connect_timeout = Duration::from_secs(2);
        let listener = match options_for_rank(rank) {
            Some(tcp) => listener.with_tcp(tcp),
            None => listener,
        };
        expect_error(listener.connect(options, &peers).map(|_| ())).to_string()
    })
}

#[test]
fn rejects_a_certificate_from_another_ca() {
    set_tcp_options(1, Some(generate_tls_material()));
    let other_ca_options =
        TcpOptions { tls: Some(generate_tls_material()), ..TcpOptions::default() };
    for other_ca_rank in [0, 1] {
        let other_ca_options = other_ca_options.clone();
        let errors =
            connect_errors(move |rank| (rank == other_ca_rank).then(|| other_ca_options.clone()));
        assert!(errors[1].contains("cannot join r0 at"), "{}", errors[1]);
        assert!(errors[1].contains("is not of this cluster's authority"), "{}", errors[1]);
        assert!(errors[0].contains("missing r1 at"), "{}", errors[0]);
        assert!(errors[0].contains("does not accept this host's certificate"), "{}", errors[0]);
    }
}

#[test]
fn tls_and_plaintext_ranks_both_report_the_mismatch() {
    let tls_options = TcpOptions { tls: Some(generate_tls_material()), ..TcpOptions::default() };
    for tls_rank in [0, 1] {
        let tls_options = tls_options.clone();
        let errors = connect_errors(move |rank| (rank == tls_rank).then(|| tls_options.clone()));
        assert!(errors[1].contains("cannot join r0 at"), "{}", errors[1]);
        for (rank, error) in errors.iter().enumerate() {
            let expected = if rank == tls_rank as usize {
                "it does not use TLS, but this rank has certificates"
            } else {
                "it uses TLS, but this rank has no certificates"
            };
            assert!(error.contains(expected), "rank {rank}: `{error}` does not say `{expected}`");
        }
    }
}

#[test]
fn rejects_invalid_certificates() {
    let key = KeyPair::generate().unwrap();
    let certificate =
        CertificateParams::new(vec!["cohort".to_owned()]).unwrap().self_signed(&key).unwrap().pem();
    let unrelated_key = KeyPair::generate().unwrap().serialize_pem();
    let certificate = certificate.as_bytes();
    let unrelated_key = unrelated_key.as_bytes();

    for (ca, chain, key, expected) in [
        (&b""[..], certificate, unrelated_key, "tls.ca has no certificate"),
        (certificate, &b"-----BEGIN"[..], unrelated_key, "tls.certificate"),
        (certificate, certificate, &b""[..], "tls.key has no key"),
        (certificate, certificate, unrelated_key, "do not form a valid TLS identity"),
    ] {
        let material = Certificates::from_pem(ca, chain, key)
            .and_then(|certificates| TlsMaterial::new(&certificates));
        let error = material.unwrap_err().to_string();
        assert!(error.contains(expected), "`{error}` does not say `{expected}`");
    }

    assert_eq!(format!("{:?}", generate_tls_material()), "TlsMaterial { .. }");
}
