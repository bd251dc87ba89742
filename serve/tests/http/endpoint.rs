//! Tests that replicas behind the gateway can crash, stop and be replaced without failing requests.

use std::net::SocketAddr;

use api::Secret;
use api::config::{HttpSection, TlsSection};
use gateway::{EndpointDirectory, Gateway, GatewayOptions, Replica, ReplicaLookup, VariantChoice};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::*;

/// Lists the endpoint `digits`, in the state that the test sets.
struct MockDirectory(Mutex<ReplicaLookup>);

impl EndpointDirectory for MockDirectory {
    fn endpoint(&self, name: &str, _: VariantChoice<'_>) -> ReplicaLookup {
        match name {
            "digits" => self.0.lock().expect("not poisoned").clone(),
            _ => ReplicaLookup::Unknown { nearest: Some("digits".into()) },
        }
    }
}

impl MockDirectory {
    fn set_replicas(&self, replicas: &[&TestServer]) {
        let entries = replicas.iter().map(|server| directory_entry(server)).collect();
        *self.0.lock().expect("not poisoned") = ReplicaLookup::Ready(entries);
    }
}

fn directory_entry(server: &TestServer) -> Replica {
    let address = server.url.strip_prefix("http://").expect("a URL");
    let id = format!("r-{address}");
    let workload = "digits".into();
    let variant = "main".into();
    Replica { address: address.parse().expect("an address"), id, workload, variant }
}

async fn start_replica() -> TestServer {
    start_replica_for("digits").await
}

async fn start_replica_for(endpoint: &str) -> TestServer {
    let (server, gate) = bind_server(ServeSection::default()).await;
    let name = endpoint.parse().expect("a name");
    spawn_server(server.for_endpoint(&name, None).expect("no certificates"), gate)
}

/// A gateway in front of the endpoint `digits`.
struct TestGateway {
    url: String,
    directory: Arc<MockDirectory>,
    client: reqwest::Client,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

async fn start_gateway(wait: TimeSpan, tls: TlsSection) -> TestGateway {
    start_gateway_at("127.0.0.1:0", wait, tls).await
}

async fn start_gateway_at(listen: &str, wait: TimeSpan, tls: TlsSection) -> TestGateway {
    api::protocol::tls::install_crypto_provider();
    let directory =
        Arc::new(MockDirectory(Mutex::new(ReplicaLookup::NotReady { reason: "it starts".into() })));
    let options = GatewayOptions {
        listen: listen.parse().expect("an address"),
        tls,
        keys: store::SigningKeys::from_token(Secret::new("token")),
        http: HttpSection { wait, ..HttpSection::default() },
        serve: ServeSection { body_max: ByteSize(4096), ..ServeSection::default() },
        frontends: Default::default(),
        metrics: gateway::MetricsCollector::default(),
    };

    let shared_directory: Arc<dyn EndpointDirectory> = Arc::clone(&directory) as _;
    let server = Gateway::bind(options, shared_directory).await.expect("bound");
    let url = format!("http://{}/endpoints", server.address());
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(server.run(shutdown.clone()));
    TestGateway { url, directory, client: reqwest::Client::new(), shutdown, task }
}

struct TestResponse {
    status: u16,
    /// The id of the responding replica. Empty if the gateway itself responded.
    replica: String,
    body: String,
}

async fn post_to(client: &reqwest::Client, url: String, body: &str) -> TestResponse {
    let request = client.post(url).body(body.to_owned()).send();
    let response =
        tokio::time::timeout(TEST_TIMEOUT, request).await.expect("in time").expect("an answer");
    let replica = response.headers().get("x-cohort-replica");
    let replica = replica.map(|id| id.to_str().expect("text").to_owned()).unwrap_or_default();
    let status = response.status().as_u16();
    TestResponse { status, replica, body: response.text().await.expect("a whole body") }
}

impl TestGateway {
    async fn post(&self, body: &str) -> TestResponse {
        post_to(&self.client, format!("{}/digits/invocations", self.url), body).await
    }

    fn spawn_post(&self, body: &'static str) -> tokio::task::JoinHandle<TestResponse> {
        let client = self.client.clone();
        let url = format!("{}/digits/invocations", self.url);
        tokio::spawn(async move { post_to(&client, url, body).await })
    }

    async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(TEST_TIMEOUT, self.task).await.expect("in time").expect("no panic");
    }
}

const IMAGE: &str = r#"{"pixels":[1,2]}"#;

#[tokio::test]
async fn generation_stops_when_the_client_disconnects_from_the_gateway() {
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let replica = start_replica().await;
    gateway.directory.set_replicas(&[&replica]);

    let non_streaming = r#"{"prompt":"endless","max_tokens":8192}"#;
    let streaming = r#"{"prompt":"endless","max_tokens":8192,"stream":true}"#;
    for body in [non_streaming, streaming] {
        let request = gateway.spawn_post(body);
        replica.wait_for_metric(r#"cohort_serve_texts{state="running"} 1"#).await;
        request.abort();
        replica.wait_for_metric(r#"cohort_serve_texts{state="running"} 0"#).await;
    }
    replica.wait_for_metric(r#"cohort_serve_tokens_total{kind="generated"} 0"#).await;

    replica.stop().await;
    gateway.stop().await;
}

#[tokio::test]
async fn a_replica_that_dies_loses_no_request() {
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let failing_replica = start_replica().await;
    let other_replica = start_replica().await;
    gateway.directory.set_replicas(&[&failing_replica]);
    failing_replica.gate.set_closed(true);
    let requests: Vec<_> = (0..8).map(|_| gateway.spawn_post(IMAGE)).collect();
    failing_replica.wait_for_batches(1).await;

    gateway.directory.set_replicas(&[&failing_replica, &other_replica]);
    failing_replica.task.abort();
    for response in requests {
        let response = response.await.expect("no panic");
        assert_eq!(
            (response.status, response.replica),
            (200, directory_entry(&other_replica).id),
            "{}",
            response.body
        );
    }

    failing_replica.gate.set_closed(false);
    other_replica.stop().await;
    gateway.stop().await;
}

#[tokio::test]
async fn stopping_replica_drains_and_new_requests_are_rerouted() {
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let stopping_replica = start_replica().await;
    let other_replica = start_replica().await;
    gateway.directory.set_replicas(&[&stopping_replica]);
    stopping_replica.gate.set_closed(true);
    let in_flight = gateway.spawn_post(IMAGE);
    stopping_replica.wait_for_batches(1).await;

    stopping_replica.shutdown.cancel();
    // Wait until the replica has noticed the shutdown.
    let late_request = async {
        while stopping_replica.get("/ping").await.0 != 503 {
            tokio::task::yield_now().await;
        }
        stopping_replica.post("application/json", IMAGE).await
    };
    let (status, body) = tokio::time::timeout(TEST_TIMEOUT, late_request).await.expect("in time");
    assert!(status == 503 && body.contains("stopping"), "{status} {body}");

    let rerouted = gateway.spawn_post(IMAGE);
    gateway.directory.set_replicas(&[&stopping_replica, &other_replica]);
    let rerouted = rerouted.await.expect("no panic");
    assert_eq!(
        (rerouted.status, rerouted.replica),
        (200, directory_entry(&other_replica).id),
        "{}",
        rerouted.body
    );

    stopping_replica.gate.set_closed(false);
    let in_flight = in_flight.await.expect("no panic");
    assert_eq!(
        (in_flight.status, in_flight.replica),
        (200, directory_entry(&stopping_replica).id),
        "{}",
        in_flight.body
    );

    stopping_replica.stop().await;
    other_replica.stop().await;
    gateway.stop().await;
}

#[tokio::test]
async fn a_request_waits_for_a_replica_and_a_timeout_names_the_reason() {
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let dead_replica = start_replica().await;
    gateway.directory.set_replicas(&[&dead_replica]);
    assert_eq!(gateway.post(IMAGE).await.status, 200);

    dead_replica.task.abort();
    let pending_request = gateway.spawn_post(IMAGE);
    let replacement = start_replica().await;
    gateway.directory.set_replicas(&[&replacement]);
    let response = pending_request.await.expect("no panic");
    assert_eq!(
        (response.status, response.replica),
        (200, directory_entry(&replacement).id),
        "{}",
        response.body
    );
    replacement.stop().await;
    gateway.stop().await;

    let short_wait_gateway = start_gateway(TimeSpan::millis(1), TlsSection::default()).await;
    let response = short_wait_gateway.post(IMAGE).await;
    assert!(response.status == 503 && response.body.contains("it starts"), "{}", response.body);

    short_wait_gateway.directory.set_replicas(&[&dead_replica]);
    let response = short_wait_gateway.post(IMAGE).await;
    assert!(
        response.status == 503 && response.body.contains("cannot be reached"),
        "{}",
        response.body
    );

    // The address now belongs to another endpoint, whose response would look the same.
    let foreign_replica = start_replica_for("letters").await;
    short_wait_gateway.directory.set_replicas(&[&foreign_replica]);
    let response = short_wait_gateway.post(IMAGE).await;
    assert!(response.status == 503 && response.body.contains("not of this"), "{}", response.body);
    foreign_replica.stop().await;
    short_wait_gateway.stop().await;
}

#[tokio::test]
async fn invalid_requests_are_rejected_by_the_gateway_or_the_replica() {
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let only_replica = start_replica().await;
    gateway.directory.set_replicas(&[&only_replica]);

    let unknown_endpoint =
        post_to(&gateway.client, format!("{}/digit/invocations", gateway.url), IMAGE).await;
    assert_eq!(unknown_endpoint.status, 404);
    assert!(unknown_endpoint.body.contains("did you mean `digits`?"), "{}", unknown_endpoint.body);

    let oversized = gateway.post(&" ".repeat(4097)).await;
    assert_eq!((oversized.status, oversized.replica.as_str()), (413, ""), "{}", oversized.body);

    let invalid = gateway.post(r#"{"pixels":[1]}"#).await;
    assert_eq!(
        (invalid.status, invalid.replica),
        (400, directory_entry(&only_replica).id),
        "{}",
        invalid.body
    );

    // Over HTTP/2 a request may have more headers than a replica reads.
    let client = reqwest::Client::builder().http2_prior_knowledge().build().expect("a client");
    let mut request = client.post(format!("{}/digits/invocations", gateway.url)).body(IMAGE);
    for number in 0..150 {
        request = request.header(format!("x-{number}"), "1");
    }
    let response = tokio::time::timeout(TEST_TIMEOUT, request.send())
        .await
        .expect("in time")
        .expect("an answer");
    let replica = response.headers().get("x-cohort-replica").expect("passed on");
    assert_eq!(
        (response.status().as_u16(), replica.to_str().ok()),
        (431, Some(&*directory_entry(&only_replica).id))
    );

    // A pixel sum of 666 crashes the mock model. Such a request must not be retried on another
    // replica.
    let fatal = gateway.post(r#"{"pixels":[666,0]}"#).await;
    assert_eq!(fatal.status, 500, "{}", fatal.body);
    gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_replaced_under_load_without_failures() {
    const CLIENTS: usize = 4;
    const REQUESTS: usize = 500;
    let gateway = start_gateway(TimeSpan::seconds(30), TlsSection::default()).await;
    let mut first = start_replica().await;
    let mut second = start_replica().await;
    gateway.directory.set_replicas(&[&first, &second]);
    let (progress_senders, mut progress_receivers): (Vec<_>, Vec<_>) =
        (0..CLIENTS).map(|_| tokio::sync::watch::channel(())).unzip();

    let load = async {
        let clients: Vec<_> = progress_senders
            .into_iter()
            .map(|progress| {
                let client = reqwest::Client::new();
                let url = format!("{}/digits/invocations", gateway.url);
                tokio::spawn(async move {
                    for _ in 0..REQUESTS {
                        let response = post_to(&client, url.clone(), IMAGE).await;
                        assert_eq!(response.status, 200, "{}", response.body);
                        progress.send_replace(());
                    }
                })
            })
            .collect();
        for client_task in clients {
            client_task.await.expect("no failure");
        }
    };

    let rotation = async {
        let mut replaced_count = 0;
        while progress_receivers.iter().any(|receiver| receiver.has_changed().is_ok())
            || replaced_count < 2
        {
            let old = std::mem::replace(&mut first, second);
            second = start_replica().await;
            // Kill every third replica, and stop the others gracefully. The gateway's directory is
            // updated only afterwards.
            if replaced_count % 3 == 2 {
                old.task.abort();
            } else {
                old.stop().await;
            }
            gateway.directory.set_replicas(&[&first, &second]);
            replaced_count += 1;
            // Wait until each client has finished a request. If one request hit three dying
            // replicas, the gateway would take it for the cause.
            for receiver in &mut progress_receivers {
                receiver.mark_unchanged();
                let _result = receiver.changed().await;
            }
        }
        replaced_count
    };

    let ((), replaced_count) = tokio::join!(load, rotation);
    println!("{replaced_count} replicas were exchanged");
    gateway.stop().await;
}

/// Writes a new CA and a host certificate signed by it.
fn write_certificates(folder: &std::path::Path) -> TlsSection {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let authority_key = KeyPair::generate().expect("a key");
    let ca = authority.self_signed(&authority_key).expect("signed").pem();

    let host = CertificateParams::new(vec!["cohort".to_owned()]).expect("a name");
    let key = KeyPair::generate().expect("a key");
    let issuer = Issuer::new(authority, authority_key);
    let certificate = host.signed_by(&key, &issuer).expect("signed").pem();

    let write = |name: &str, text: String| {
        let path = folder.join(name);
        std::fs::write(&path, text).expect("written");
        path
    };
    TlsSection {
        ca: write("ca.pem", ca),
        certificate: write("host.pem", certificate),
        key: write("host.key", key.serialize_pem()),
    }
}

#[tokio::test]
async fn callers_from_other_hosts_need_no_certificate() {
    let folder = tempfile::tempdir().expect("made");
    let tls = write_certificates(folder.path());
    let authority = std::fs::read(&tls.ca).expect("written");
    let gateway = start_gateway_at("0.0.0.0:0", TimeSpan::seconds(30), tls).await;
    let only_replica = start_replica().await;
    gateway.directory.set_replicas(&[&only_replica]);

    // Every certificate of a cluster has this name.
    let url = gateway.url.replace("http://0.0.0.0", "https://cohort");
    let authority = reqwest::Certificate::from_pem(&authority).expect("a certificate");
    let client = reqwest::Client::builder()
        .tls_certs_only([authority])
        .resolve("cohort", SocketAddr::from(([127, 0, 0, 1], 0)))
        .build()
        .expect("a client");

    let response = post_to(&client, format!("{url}/digits/invocations"), IMAGE).await;
    assert_eq!(
        (response.status, response.replica),
        (200, directory_entry(&only_replica).id),
        "{}",
        response.body
    );
    only_replica.stop().await;
    gateway.stop().await;
}

#[tokio::test]
async fn remote_replicas_require_a_trusted_certificate() {
    let trusted = tempfile::tempdir().expect("made");
    let untrusted = tempfile::tempdir().expect("made");
    let trusted = write_certificates(trusted.path());
    let untrusted = write_certificates(untrusted.path());
    let (server, gate) = bind_server(ServeSection::default()).await;
    let name = "digits".parse().expect("a name");
    let remote =
        spawn_server(server.for_endpoint(&name, Some(&trusted)).expect("certificates"), gate);

    // This address reaches the local host but is not loopback, so the gateway uses TLS.
    let port = directory_entry(&remote).address.port();
    let address = SocketAddr::from(([0, 0, 0, 0], port));
    let lookup = ReplicaLookup::Ready(vec![Replica {
        address,
        id: "r0".into(),
        ..directory_entry(&remote)
    }]);

    for (tls, status) in [(trusted, 200), (untrusted, 503), (TlsSection::default(), 503)] {
        let wait = if status == 200 { TimeSpan::seconds(30) } else { TimeSpan::millis(1) };
        let gateway = start_gateway(wait, tls).await;
        *gateway.directory.0.lock().expect("not poisoned") = lookup.clone();
        let response = gateway.post(IMAGE).await;
        assert_eq!(response.status, status, "{}", response.body);
        gateway.stop().await;
    }
    remote.stop().await;
}

#[tokio::test]
async fn the_gateway_and_its_replica_use_one_request_id() {
    let gateway = start_gateway(TimeSpan::millis(1_000), TlsSection::default()).await;
    let replica = start_replica().await;
    gateway.directory.set_replicas(&[&replica]);

    // The gateway forwards the header from the replica's response.
    let request = gateway.client.post(format!("{}/digits/invocations", gateway.url));
    let response =
        request.header("x-cohort-request-id", "00000000000000ab").send().await.expect("an answer");
    assert!(response.headers().contains_key("x-cohort-replica"), "{response:?}");
    assert_eq!(response.headers()["x-cohort-request-id"], "00000000000000ab");
}
