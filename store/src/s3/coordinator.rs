//! A coordinator as the S3 server, for those who have a key of the cluster and none of its store.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::config::{S3Section, StoreSection, TlsSection};
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tls::Certificates;
use api::{Address, lock};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{HOST, HeaderValue};
use reqwest::{Client, ClientBuilder, StatusCode};
use rustls::ClientConfig;
use tokio::net::lookup_host;

use crate::Credential;
use crate::error::{Place, StoreError};
use crate::transport::{CONNECT_TIMEOUT, SILENCE_MAX, Transport, unknown};

/// The bucket in which coordinators offer parts of the store itself.
pub const STORE_BUCKET: &str = "cohort-own-store";

/// If a coordinator has not answered after this time, the next one is asked, too.
const HEDGE: Duration = Duration::from_millis(300);
/// Time for its answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// For so long, further connections go to the same one without a question.
const TRUST: Duration = Duration::from_secs(1);

/// The store and the buckets as any of the `coordinators` offers them to a key or a job. `url`: that of an HTTP port, or
/// empty. Coordinators of earlier releases offer them only there.
pub fn through_coordinator(
    coordinators: &[Address],
    url: &str,
    tls: &TlsSection,
    credential: &Credential,
) -> StoreSection {
    // Without an endpoint, the store's clients would ask AWS.
    let first = coordinators.first().map_or(CERTIFICATE_NAME.to_owned(), Address::to_string);
    let endpoint = match url {
        "" => format!("{}://{first}", scheme(tls.is_enabled())),
        url => url.to_owned(),
    };
    let s3 = S3Section {
        endpoint,
        region: "us-east-1".to_owned(),
        access_key_id: credential.id.clone(),
        secret_access_key: Some(credential.secret.clone()),
        coordinator: Some((coordinators.to_vec(), tls.clone())),
        ..S3Section::default()
    };
    StoreSection { uri: format!("s3://{STORE_BUCKET}"), s3, ..StoreSection::default() }
}

fn scheme(has_tls: bool) -> &'static str {
    if has_tls { "https" } else { "http" }
}

/// A client that trusts only the cluster's authority, and the address that it must use in place of `server`. Each of its
/// connections goes to a coordinator that answers, so a request that is repeated outlives the loss of one.
pub(super) fn client(
    (coordinators, tls): &(Vec<Address>, TlsSection),
    server: &str,
) -> Result<(HttpClient, String), StoreError> {
    let unusable = |problem: String| {
        StoreError::Settings(format!("cannot reach the cluster's store at `{server}`: {problem}"))
    };
    let config = tls.is_enabled().then(|| Certificates::load(tls).and_then(|it| it.client()));
    let config = config.transpose().map_err(|error| unusable(error.to_string()))?;
    let start = format!("{}://", scheme(config.is_some()));
    let search = Search {
        coordinators: coordinators.clone(),
        former: server.strip_prefix(&start).map(str::to_owned),
        // This name is in every certificate of the cluster. Without a port, that of the resolver counts.
        url: format!("{start}{CERTIFICATE_NAME}"),
        config,
        last: Arc::default(),
    };
    let build = |builder: ClientBuilder| {
        builder.build().map(Transport::through).map_err(|error| unusable(error.to_string()))
    };
    let (builder, url) = (search.builder(), search.url.clone());
    let own = build(builder.dns_resolver(Arc::new(search.clone())))?;
    if search.former.is_some() {
        return Ok((own, url));
    }
    let (plain, former) = (build(search.builder())?, server.to_owned());
    Ok((HttpClient::new(OrPlain { own, plain, former, is_plain: AtomicBool::new(false) }), url))
}

/// For a cluster with TLS whose HTTP port is on loopback, where it has none. The coordinators of earlier releases offer the
/// store only there.
#[derive(Debug)]
struct OrPlain {
    own: HttpClient,
    plain: HttpClient,
    /// The URL of that port.
    former: String,
    /// Whether it has answered the last request.
    is_plain: AtomicBool,
}

#[async_trait::async_trait]
impl HttpService for OrPlain {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut first_error = None;
        if !self.is_plain.load(Ordering::Relaxed) {
            match self.own.execute(request.clone()).await {
                Err(error) if error.kind() == HttpErrorKind::Connect => first_error = Some(error),
                answer => return answer,
            }
        }
        // The signature is for this name.
        request.headers_mut().insert(HOST, HeaderValue::from_static(CERTIFICATE_NAME));
        let path = request.uri().path_and_query().map_or("", |it| it.as_str());
        let address = format!("{}{path}", self.former);
        *request.uri_mut() = address.parse().map_err(unknown)?;
        let answer = self.plain.execute(request).await;
        self.is_plain.store(answer.is_ok(), Ordering::Relaxed);
        answer.map_err(|error| first_error.unwrap_or(error))
    }
}

/// Finds a coordinator that answers.
#[derive(Clone)]
struct Search {
    coordinators: Vec<Address>,
    /// The HTTP port that was known at the login.
    former: Option<String>,
    url: String,
    config: Option<ClientConfig>,
    last: Arc<Mutex<Option<Answered>>>,
}

/// The place in the list and the address of a coordinator, and when it has answered.
type Answered = (usize, SocketAddr, Instant);

impl Search {
    fn builder(&self) -> ClientBuilder {
        let builder = Client::builder().no_proxy().connect_timeout(CONNECT_TIMEOUT);
        let builder = builder.tcp_user_timeout(SILENCE_MAX);
        match self.config.clone() {
            Some(config) => builder.tls_backend_preconfigured(config),
            None => builder,
        }
    }

    /// The place and the address of a coordinator, if it offers the store.
    async fn probe(&self, place: usize, pause: Duration) -> Option<(usize, SocketAddr)> {
        tokio::time::sleep(pause).await;
        let found = Vec::from_iter(lookup_host(self.coordinators[place].to_string()).await.ok()?);
        let builder = self.builder().timeout(PROBE_TIMEOUT);
        let client = builder.resolve_to_addrs(CERTIFICATE_NAME, &found).build().ok()?;
        let answer = client.get(format!("{}{HTTP_PROBE_PATH}", self.url)).send().await.ok()?;
        let address = answer.remote_addr()?;
        (answer.status() == StatusCode::NO_CONTENT).then_some((place, address))
    }

    async fn find(&self) -> Result<Vec<SocketAddr>, String> {
        let last = *lock(&self.last);
        if let Some((_, address, _)) = last.filter(|(_, _, when)| when.elapsed() < TRUST) {
            return Ok(vec![address]);
        }
        let (first, count) = (last.map_or(0, |(place, ..)| place), self.coordinators.len());
        let mut probes = FuturesUnordered::new();
        for turn in 0..count {
            probes.push(self.probe((first + turn) % count, HEDGE * turn as u32));
        }
        while let Some(answer) = probes.next().await {
            if let Some((place, address)) = answer {
                *lock(&self.last) = Some((place, address, Instant::now()));
                return Ok(vec![address]);
            }
        }
        if let Some(former) = self.former.clone()
            && let Ok(found) = lookup_host(former).await
        {
            return Ok(found.collect());
        }
        let all = Vec::from_iter(self.coordinators.iter().map(Address::to_string)).join(", ");
        Err(format!("none of the coordinators {all} offers it: see `cluster status`"))
    }
}

impl Resolve for Search {
    fn resolve(&self, _: Name) -> Resolving {
        let search = self.clone();
        Box::pin(async move {
            let found: Addrs = Box::new(search.find().await?.into_iter());
            Ok(found)
        })
    }
}

/// The error for a coordinator's refusal. Unlike those of other servers, its message is safe to show.
pub(super) fn denied(answer: &str) -> StoreError {
    let message =
        answer.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    // The answer to HEAD has none.
    let code = message.map_or("it is not in one of your projects", |(message, _)| message);
    let code = quick_xml::escape::unescape(code).map_or_else(|_| code.to_owned(), Into::into);
    StoreError::Denied { place: Place::Cluster, code }
}
