//! Tests connection checks (cluster token, cluster id, release and certificates), and the errors for
//! a port that is taken or closed.

use std::net::TcpListener;

use crate::support::{CoordinatorGroup, FakeWorker, TOKEN, hello, job_spec, with_timeout};
use api::config::{ClusterConfig, TlsSection};
use api::protocol::session::{OLDEST_LEVEL, WorkerHello};
use api::{ExitClass, Secret};
use client::{ClientError, ClusterClient};
use coordinator::{Coordinator, CoordinatorError};
use tonic::Code;

const WRONG_TOKEN: &str = "token-of-another-cluster-x";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_wrong_token_or_cluster_id_without_printing_tokens() {
    let mut group = CoordinatorGroup::start(1).await;
    let address = group.address(1);
    let addresses = [address.into()];
    let no_tls = TlsSection::default();
    let connect = ClusterClient::connect(&addresses, &no_tls, Secret::new(WRONG_TOKEN));
    let error = with_timeout("connect", connect).await.expect_err("a wrong token");
    assert_eq!(error.exit_class(), ExitClass::Denied);
    let text = error.to_string();
    assert!(text.contains("cluster.token_file"), "{text}");
    assert!(!text.contains(TOKEN) && !text.contains(WRONG_TOKEN), "a token was printed: {text}");

    let config = ClusterConfig::default();
    let attach =
        |token: &'static str, hello| FakeWorker::attach_with(address, token, hello, &config);
    // `hello` takes the worker's name, its slot count and its running tasks.
    let status =
        attach(WRONG_TOKEN, hello("w1", 1, Vec::new())).await.err().expect("a wrong token");
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");

    let mut wrong_token_hello = hello("w1", 1, Vec::new());
    wrong_token_hello.token = Secret::new(WRONG_TOKEN);
    let status = attach(TOKEN, wrong_token_hello).await.err().expect("a wrong token in the hello");
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");

    let mut wrong_cluster_hello = hello("w1", 1, Vec::new());
    wrong_cluster_hello.cluster_id = "elsewhere".into();
    let status = attach(TOKEN, wrong_cluster_hello).await.err().expect("another cluster's worker");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains("`elsewhere`") && status.message().contains("`cohort`"));

    let client = group.client().await;
    assert!(client.workers().await.expect("lists").is_empty(), "a refused worker was registered");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_worker_below_the_oldest_level() {
    let mut group = CoordinatorGroup::start(1).await;
    let address = group.address(group.leader().await);
    let attach =
        |level| FakeWorker::attach(address, WorkerHello { level, ..hello("w1", 1, Vec::new()) });

    let status = attach(OLDEST_LEVEL - 1).await.err().expect("too old");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert_eq!(
        status.message(),
        "the worker's release is too old (compatibility level 7, expected at least 8): restart it \
         with the same `cluster` program as the coordinators"
    );
    let client = group.client().await;
    assert!(client.workers().await.expect("lists").is_empty(), "a refused worker was registered");

    attach(OLDEST_LEVEL).await.expect("the previous release attaches");
    group.stop_all().await;
}

#[tokio::test]
async fn closed_and_occupied_ports_give_clear_errors() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = ClusterConfig::default();
    config.cluster.dir = dir.path().to_owned();
    config.coordinator.members[0].address = address.into();
    let options = coordinator::CoordinatorOptions {
        config,
        keys: store::SigningKeys::from_token(Secret::new(TOKEN)),
        validate_job: std::sync::Arc::new(|_| Ok(())),
        listener: None,
        is_active: true,
        frontends: Default::default(),
        handlers: Default::default(),
    };

    let error = Coordinator::start(options).expect_err("the port is taken");
    assert!(matches!(error, CoordinatorError::PortInUse { .. }), "{error}");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
    assert!(!dir.path().join("raft").exists(), "something was left behind");

    drop(listener);
    let connection =
        ClusterClient::connect(&[address.into()], &TlsSection::default(), Secret::new(TOKEN)).await;
    let error = connection.expect_err("nobody listens");
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
    assert_eq!(error.exit_class(), ExitClass::Unavailable);
    let text = error.to_string();
    assert!(
        text.contains(&address.to_string()) && text.contains("is the cluster running?"),
        "{text}"
    );
}

/// Writes a certificate authority and one host certificate as PEM files.
fn issue_certificates(folder: &std::path::Path) -> TlsSection {
    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    };

    let authority_key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.clone().self_signed(&authority_key).expect("a certificate");
    let issuer = Issuer::new(params, authority_key);

    let key = KeyPair::generate().expect("a key");
    let names = vec![api::protocol::connect::CERTIFICATE_NAME.to_owned()];
    let mut params = CertificateParams::new(names).expect("parameters");
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = params.signed_by(&key, &issuer).expect("a certificate");

    let write = |name: &str, text: String| {
        let path = folder.join(name);
        std::fs::write(&path, text).expect("written");
        path
    };
    TlsSection {
        ca: write("ca.pem", authority.pem()),
        certificate: write("host.pem", certificate.pem()),
        key: write("host.key", key.serialize_pem()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_certificates_all_traffic_is_mutual_tls() {
    let folder = tempfile::tempdir().expect("a folder");
    let tls = issue_certificates(folder.path());
    let mut group = CoordinatorGroup::start_with(3, |config| config.tls = tls.clone()).await;

    // The leader election, a forwarded call and a worker session all run over TLS.
    let leader = group.leader().await;
    let follower = *group.coordinators.keys().find(|node| **node != leader).expect("a follower");
    let client = group.client_for(&[group.address(follower)]).await;
    client.submit(&job_spec("a", 1)).await.expect("accepted");
    let address = group.address(leader);
    let hello = hello("w1", 1, Vec::new());
    let worker = FakeWorker::attach_with(address, TOKEN, hello, &group.config).await;
    worker.expect("attaches").expect_start().await;

    let other_folder = tempfile::tempdir().expect("a folder");
    let addresses = [address.into()];
    for untrusted_tls in [TlsSection::default(), issue_certificates(other_folder.path())] {
        let connection = ClusterClient::connect(&addresses, &untrusted_tls, Secret::new(TOKEN));
        let error = with_timeout("connect", connection).await.expect_err("a stranger");
        assert_eq!(error.exit_class(), ExitClass::Unavailable, "{error}");
    }

    // The cluster token needs a client certificate. Only a user's API key works without one.
    let ca_only = TlsSection { ca: tls.ca.clone(), ..TlsSection::default() };
    let connection = ClusterClient::connect(&addresses, &ca_only, Secret::new(TOKEN));
    let error = with_timeout("connect", connection).await.expect_err("no certificate");
    assert_eq!(error.exit_class(), ExitClass::Denied, "{error}");
    group.stop_all().await;
}
