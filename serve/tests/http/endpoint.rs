//! Replicas of an endpoint behind the gateway: they die, stop, are replaced and come back, without
//! failed requests.

use std::net::SocketAddr;

use api::Secret;
use api::config::{HttpSection, TlsSection};
use gateway::{Choice, Directory, Gateway, GatewayOptions, Lookup, Replica};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::*;

/// The endpoint `digits`, in the state that the test sets.
struct Listed(Mutex<Lookup>);

impl Directory for Listed {
    fn endpoint(&self, name: &str, _: Choice<'_>) -> Lookup {
        match name {
            "digits" => self.0.lock().expect("not poisoned").clone(),
            _ => Lookup::Unknown { nearest: Some("digits".into()) },
        }
    }
}

impl Listed {
    fn set(&self, replicas: &[&Running]) {
        let named = replicas.iter().map(|running| named(running)).collect();
        *self.0.lock().expect("not poisoned") = Lookup::Ready(named);
    }
}

fn named(running: &Running) -> Replica {
    let address = running.url.strip_prefix("http://").expect("a URL");
    let (id, workload, variant) = (format!("r-{address}"), "digits".into(), "main".into());
    Replica { address: address.parse().expect("an address"), id, workload, variant }
}

async fn replica() -> Running {
    replica_of("digits").await
}

async fn replica_of(endpoint: &str) -> Running {
    let (server, gate) = bind(ServeSection::default()).await;
    let name = endpoint.parse().expect("a name");
    run(server.of_endpoint(&name, None).expect("no certificates"), gate)
}

/// A gateway before the endpoint `digits`.
struct Front {
    url: String,
    listed: Arc<Listed>,
    client: reqwest::Client,
    shutdown: CancellationToken,
    served: tokio::task::JoinHandle<()>,
}

async fn open_front(wait: Span, tls: TlsSection) -> Front {
    open_front_at("127.0.0.1:0", wait, tls).await
}

async fn open_front_at(listen: &str, wait: Span, tls: TlsSection) -> Front {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let listed = Arc::new(Listed(Mutex::new(Lookup::NotReady { reason: "it starts".into() })));
    let options = GatewayOptions {
        listen: listen.parse().expect("an address"),
        tls,
        keys: store::SigningKeys::of_token(Secret::new("token")),
        section: HttpSection { wait, ..HttpSection::default() },
        serve: ServeSection { body_max: ByteSize(4096), ..ServeSection::default() },
        fronts: Default::default(),
        metrics: gateway::Collector::default(),
    };
    let directory: Arc<dyn Directory> = Arc::clone(&listed) as _;
    let gateway = Gateway::bind(options, directory).await.expect("bound");
    let url = format!("http://{}/endpoints", gateway.address());
    let shutdown = CancellationToken::new();
    let served = tokio::spawn(gateway.run(shutdown.clone()));
    Front { url, listed, client: reqwest::Client::new(), shutdown, served }
}

struct Answer {
    status: u16,
    /// The replica that gave it; empty: the gateway itself.
    replica: String,
    body: String,
}

async fn ask(client: &reqwest::Client, url: String, body: &str) -> Answer {
    let sent = client.post(url).body(body.to_owned()).send();
    let answer = tokio::time::timeout(GUARD, sent).await.expect("in time").expect("an answer");
    let replica = answer.headers().get("x-cohort-replica");
    let replica = replica.map(|id| id.to_str().expect("text").to_owned()).unwrap_or_default();
    let status = answer.status().as_u16();
    Answer { status, replica, body: answer.text().await.expect("a whole body") }
}

impl Front {
    async fn post(&self, body: &str) -> Answer {
        ask(&self.client, format!("{}/digits/invocations", self.url), body).await
    }

    fn spawn(&self, body: &'static str) -> tokio::task::JoinHandle<Answer> {
        let (client, url) = (self.client.clone(), format!("{}/digits/invocations", self.url));
        tokio::spawn(async move { ask(&client, url, body).await })
    }

    async fn stop(self) {
        self.shutdown.cancel();
        tokio::time::timeout(GUARD, self.served).await.expect("in time").expect("no panic");
    }
}

const IMAGE: &str = r#"{"pixels":[1,2]}"#;

#[tokio::test]
async fn a_text_stops_when_its_client_leaves_the_gateway() {
    let (front, replica) =
        (open_front(Span::seconds(30), TlsSection::default()).await, replica().await);
    front.listed.set(&[&replica]);
    let whole = r#"{"prompt":"endless","max_tokens":8192}"#;
    let streamed = r#"{"prompt":"endless","max_tokens":8192,"stream":true}"#;
    for body in [whole, streamed] {
        let asked = front.spawn(body);
        replica.wait_for_metric(r#"cohort_serve_texts{state="running"} 1"#).await;
        asked.abort();
        replica.wait_for_metric(r#"cohort_serve_texts{state="running"} 0"#).await;
    }
    replica.wait_for_metric(r#"cohort_serve_tokens_total{kind="generated"} 0"#).await;
    replica.stop().await;
    front.stop().await;
}

#[tokio::test]
async fn a_replica_that_dies_loses_no_request() {
    let front = open_front(Span::seconds(30), TlsSection::default()).await;
    let (dying, other) = (replica().await, replica().await);
    front.listed.set(&[&dying]);
    dying.gate.set_shut(true);
    let asked: Vec<_> = (0..8).map(|_| front.spawn(IMAGE)).collect();
    dying.wait_for_batches(1).await;
    front.listed.set(&[&dying, &other]);
    dying.server.abort();
    for answer in asked {
        let answer = answer.await.expect("no panic");
        assert_eq!((answer.status, answer.replica), (200, named(&other).id), "{}", answer.body);
    }
    dying.gate.set_shut(false);
    other.stop().await;
    front.stop().await;
}

#[tokio::test]
async fn a_replica_that_stops_finishes_what_it_has_and_sends_the_rest_elsewhere() {
    let front = open_front(Span::seconds(30), TlsSection::default()).await;
    let (stopping, other) = (replica().await, replica().await);
    front.listed.set(&[&stopping]);
    stopping.gate.set_shut(true);
    let begun = front.spawn(IMAGE);
    stopping.wait_for_batches(1).await;
    stopping.shutdown.cancel();
    // Wait until it has noticed that it must stop.
    let refused = async {
        while stopping.get("/ping").await.0 != 503 {
            tokio::task::yield_now().await;
        }
        stopping.post("application/json", IMAGE).await
    };
    let (status, body) = tokio::time::timeout(GUARD, refused).await.expect("in time");
    assert!(status == 503 && body.contains("stopping"), "{status} {body}");
    let next = front.spawn(IMAGE);
    front.listed.set(&[&stopping, &other]);
    let next = next.await.expect("no panic");
    assert_eq!((next.status, next.replica), (200, named(&other).id), "{}", next.body);
    stopping.gate.set_shut(false);
    let begun = begun.await.expect("no panic");
    assert_eq!((begun.status, begun.replica), (200, named(&stopping).id), "{}", begun.body);
    stopping.stop().await;
    other.stop().await;
    front.stop().await;
}

#[tokio::test]
async fn a_request_waits_for_a_replica_and_a_timeout_names_the_reason() {
    let front = open_front(Span::seconds(30), TlsSection::default()).await;
    let gone = replica().await;
    front.listed.set(&[&gone]);
    assert_eq!(front.post(IMAGE).await.status, 200);
    gone.server.abort();
    let waiting = front.spawn(IMAGE);
    let back = replica().await;
    front.listed.set(&[&back]);
    let answer = waiting.await.expect("no panic");
    assert_eq!((answer.status, answer.replica), (200, named(&back).id), "{}", answer.body);
    back.stop().await;
    front.stop().await;

    let hasty = open_front(Span::millis(1), TlsSection::default()).await;
    let answer = hasty.post(IMAGE).await;
    assert!(answer.status == 503 && answer.body.contains("it starts"), "{}", answer.body);
    hasty.listed.set(&[&gone]);
    let answer = hasty.post(IMAGE).await;
    assert!(answer.status == 503 && answer.body.contains("cannot be reached"), "{}", answer.body);
    // The address now belongs to another endpoint, whose answer would look the same.
    let stranger = replica_of("letters").await;
    hasty.listed.set(&[&stranger]);
    let answer = hasty.post(IMAGE).await;
    assert!(answer.status == 503 && answer.body.contains("not of this"), "{}", answer.body);
    stranger.stop().await;
    hasty.stop().await;
}

#[tokio::test]
async fn mistakes_are_answered_by_the_gateway_or_the_replica() {
    let front = open_front(Span::seconds(30), TlsSection::default()).await;
    let only = replica().await;
    front.listed.set(&[&only]);
    let unknown = ask(&front.client, format!("{}/digit/invocations", front.url), IMAGE).await;
    assert_eq!(unknown.status, 404);
    assert!(unknown.body.contains("did you mean `digits`?"), "{}", unknown.body);
    let large = front.post(&" ".repeat(4097)).await;
    assert_eq!((large.status, large.replica.as_str()), (413, ""), "{}", large.body);
    let wrong = front.post(r#"{"pixels":[1]}"#).await;
    assert_eq!((wrong.status, wrong.replica), (400, named(&only).id), "{}", wrong.body);
    // Over HTTP/2 a request may have more headers than a replica reads.
    let client = reqwest::Client::builder().http2_prior_knowledge().build().expect("a client");
    let mut many = client.post(format!("{}/digits/invocations", front.url)).body(IMAGE);
    for number in 0..150 {
        many = many.header(format!("x-{number}"), "1");
    }
    let many = tokio::time::timeout(GUARD, many.send()).await.expect("in time").expect("an answer");
    let replica = many.headers().get("x-cohort-replica").expect("passed on");
    assert_eq!((many.status().as_u16(), replica.to_str().ok()), (431, Some(&*named(&only).id)));
    // A model that fails on a request must not be given to the next replica.
    let fatal = front.post(r#"{"pixels":[666,0]}"#).await;
    assert_eq!(fatal.status, 500, "{}", fatal.body);
    front.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_exchanged_under_load_without_a_failure() {
    const CALLERS: usize = 4;
    const REQUESTS: usize = 500;
    let front = open_front(Span::seconds(30), TlsSection::default()).await;
    let (mut first, mut second) = (replica().await, replica().await);
    front.listed.set(&[&first, &second]);
    let (answered, mut seen): (Vec<_>, Vec<_>) =
        (0..CALLERS).map(|_| tokio::sync::watch::channel(())).unzip();
    let load = async {
        let callers: Vec<_> = answered
            .into_iter()
            .map(|answered| {
                let (client, url) =
                    (reqwest::Client::new(), format!("{}/digits/invocations", front.url));
                tokio::spawn(async move {
                    for _ in 0..REQUESTS {
                        let answer = ask(&client, url.clone(), IMAGE).await;
                        assert_eq!(answer.status, 200, "{}", answer.body);
                        answered.send_replace(());
                    }
                })
            })
            .collect();
        for caller in callers {
            caller.await.expect("no failure");
        }
    };
    let exchange = async {
        let mut exchanged = 0;
        while seen.iter().any(|seen| seen.has_changed().is_ok()) || exchanged < 2 {
            let old = std::mem::replace(&mut first, second);
            second = replica().await;
            // The directory is updated only afterwards, and every third replica is killed.
            if exchanged % 3 == 2 {
                old.server.abort();
            } else {
                old.stop().await;
            }
            front.listed.set(&[&first, &second]);
            exchanged += 1;
            // No request may meet three dying replicas: the gateway would count it as their killer.
            for seen in &mut seen {
                seen.mark_unchanged();
                let _ended = seen.changed().await;
            }
        }
        exchanged
    };
    let ((), exchanged) = tokio::join!(load, exchange);
    println!("{exchanged} replicas were exchanged");
    front.stop().await;
}

/// Files with a host's certificate of a fresh authority.
fn certificates(folder: &std::path::Path) -> TlsSection {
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
    let tls = certificates(folder.path());
    let authority = std::fs::read(&tls.ca).expect("written");
    let front = open_front_at("0.0.0.0:0", Span::seconds(30), tls).await;
    let only = replica().await;
    front.listed.set(&[&only]);
    // Every certificate of a cluster has this name.
    let url = front.url.replace("http://0.0.0.0", "https://cohort");
    let authority = reqwest::Certificate::from_pem(&authority).expect("a certificate");
    let client = reqwest::Client::builder()
        .tls_certs_only([authority])
        .resolve("cohort", SocketAddr::from(([127, 0, 0, 1], 0)))
        .build()
        .expect("a client");
    let answer = ask(&client, format!("{url}/digits/invocations"), IMAGE).await;
    assert_eq!((answer.status, answer.replica), (200, named(&only).id), "{}", answer.body);
    only.stop().await;
    front.stop().await;
}

#[tokio::test]
async fn replicas_on_other_hosts_answer_only_those_with_a_certificate() {
    let (ours, theirs) = (tempfile::tempdir().expect("made"), tempfile::tempdir().expect("made"));
    let (ours, theirs) = (certificates(ours.path()), certificates(theirs.path()));
    let (server, gate) = bind(ServeSection::default()).await;
    let name = "digits".parse().expect("a name");
    let remote = run(server.of_endpoint(&name, Some(&ours)).expect("certificates"), gate);
    // An address that is not loopback and leads to this host.
    let port = named(&remote).address.port();
    let address = SocketAddr::from(([0, 0, 0, 0], port));
    let lookup = Lookup::Ready(vec![Replica { address, id: "r0".into(), ..named(&remote) }]);
    for (tls, status) in [(ours, 200), (theirs, 503), (TlsSection::default(), 503)] {
        let wait = if status == 200 { Span::seconds(30) } else { Span::millis(1) };
        let front = open_front(wait, tls).await;
        *front.listed.0.lock().expect("not poisoned") = lookup.clone();
        let answer = front.post(IMAGE).await;
        assert_eq!(answer.status, status, "{}", answer.body);
        front.stop().await;
    }
    remote.stop().await;
}

#[tokio::test]
async fn the_gateway_and_its_replica_use_one_request_id() {
    let (front, replica) =
        (open_front(Span::millis(1_000), TlsSection::default()).await, replica().await);
    front.listed.set(&[&replica]);
    // The gateway passes on the header of the replica's answer.
    let request = front.client.post(format!("{}/digits/invocations", front.url));
    let answer =
        request.header("x-cohort-request-id", "00000000000000ab").send().await.expect("an answer");
    assert!(answer.headers().contains_key("x-cohort-replica"), "{answer:?}");
    assert_eq!(answer.headers()["x-cohort-request-id"], "00000000000000ab");
}
