//! Uses a coordinator as the S3 server, for clients that have a cluster API key but no store
//! credentials.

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
use crate::error::{StoreError, StoreLocation};
use crate::transport::{CONNECT_TIMEOUT, HttpTransport, IDLE_TIMEOUT, unknown_http_error};

/// The bucket through which coordinators expose parts of the store itself.
pub const STORE_BUCKET: &str = "cohort-own-store";

/// If a coordinator has not responded after this long, the next one is probed as well.
const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// Time limit for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after a successful probe, new connections reuse its result.
const PROBE_CACHE_TTL: Duration = Duration::from_secs(1);

/// Returns a configuration that accesses the store and buckets through any of the `coordinators`,
/// with the credential of an API key or a job. `url` is the URL of a coordinator's HTTP port, or
/// empty. Earlier releases serve the store only on that port.
pub fn coordinator_store_config(
    coordinators: &[Address],
    url: &str,
    tls: &TlsSection,
    credential: &Credential,
) -> StoreSection {
    // Without an endpoint, the S3 client would default to AWS.
    let first_coordinator =
        coordinators.first().map_or(CERTIFICATE_NAME.to_owned(), Address::to_string);
    let endpoint = match url {
        "" => format!("{}://{first_coordinator}", scheme(tls.is_enabled())),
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

/// Returns a client that trusts only the cluster's CA, and the URL to use instead of `server`. Each
/// connection goes to a live coordinator, so a retried request survives the loss of one.
pub(super) fn build_client(
    (coordinators, tls): &(Vec<Address>, TlsSection),
    server: &str,
) -> Result<(HttpClient, String), StoreError> {
    let settings_error = |problem: String| {
        StoreError::Settings(format!("cannot reach the cluster's store at `{server}`: {problem}"))
    };
    let tls_config =
        tls.is_enabled().then(|| Certificates::load(tls).and_then(|it| it.client_config()));
    let tls_config = tls_config.transpose().map_err(|error| settings_error(error.to_string()))?;

    let scheme_prefix = format!("{}://", scheme(tls_config.is_some()));
    let resolver = CoordinatorResolver {
        coordinators: coordinators.clone(),
        legacy_address: server.strip_prefix(&scheme_prefix).map(str::to_owned),
        // Every cluster certificate includes this name. The URL has no port, so the resolver's port
        // is used.
        url: format!("{scheme_prefix}{CERTIFICATE_NAME}"),
        tls_config,
        last_success: Arc::default(),
    };

    let build = |builder: ClientBuilder| {
        builder
            .build()
            .map(HttpTransport::from_client)
            .map_err(|error| settings_error(error.to_string()))
    };
    let builder = resolver.client_builder();
    let url = resolver.url.clone();
    let primary_client = build(builder.dns_resolver(Arc::new(resolver.clone())))?;
    if resolver.legacy_address.is_some() {
        return Ok((primary_client, url));
    }

    let plain_http_client = build(resolver.client_builder())?;
    let legacy_url = server.to_owned();
    Ok((
        HttpClient::new(PlainHttpFallback {
            primary_client,
            plain_http_client,
            legacy_url,
            use_fallback: AtomicBool::new(false),
        }),
        url,
    ))
}

/// Falls back to plain HTTP for a TLS cluster whose HTTP port is on loopback and therefore
/// unencrypted. Coordinators from earlier releases serve the store only on that port.
#[derive(Debug)]
struct PlainHttpFallback {
    primary_client: HttpClient,
    plain_http_client: HttpClient,
    /// The URL of the HTTP port.
    legacy_url: String,
    /// Whether the last request succeeded over plain HTTP.
    use_fallback: AtomicBool,
}

#[async_trait::async_trait]
impl HttpService for PlainHttpFallback {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut first_error = None;
        if !self.use_fallback.load(Ordering::Relaxed) {
            match self.primary_client.execute(request.clone()).await {
                Err(error) if error.kind() == HttpErrorKind::Connect => first_error = Some(error),
                response => return response,
            }
        }

        // The request was signed for this host name.
        request.headers_mut().insert(HOST, HeaderValue::from_static(CERTIFICATE_NAME));
        let path = request.uri().path_and_query().map_or("", |it| it.as_str());
        let url = format!("{}{path}", self.legacy_url);
        *request.uri_mut() = url.parse().map_err(unknown_http_error)?;

        let response = self.plain_http_client.execute(request).await;
        self.use_fallback.store(response.is_ok(), Ordering::Relaxed);
        response.map_err(|error| first_error.unwrap_or(error))
    }
}

/// A DNS resolver that returns the address of a live coordinator.
#[derive(Clone)]
struct CoordinatorResolver {
    coordinators: Vec<Address>,
    /// The HTTP address saved at login, used as a last resort.
    legacy_address: Option<String>,
    url: String,
    tls_config: Option<ClientConfig>,
    last_success: Arc<Mutex<Option<ProbeSuccess>>>,
}

/// A coordinator's index and address, and the time at which it responded.
type ProbeSuccess = (usize, SocketAddr, Instant);

impl CoordinatorResolver {
    fn client_builder(&self) -> ClientBuilder {
        let builder = Client::builder().no_proxy().connect_timeout(CONNECT_TIMEOUT);
        let builder = builder.tcp_user_timeout(IDLE_TIMEOUT);
        match self.tls_config.clone() {
            Some(tls_config) => builder.tls_backend_preconfigured(tls_config),
            None => builder,
        }
    }

    /// Probes a coordinator after `delay`. Returns its index and address if it serves the store.
    async fn probe(&self, index: usize, delay: Duration) -> Option<(usize, SocketAddr)> {
        tokio::time::sleep(delay).await;
        let addresses =
            Vec::from_iter(lookup_host(self.coordinators[index].to_string()).await.ok()?);
        let builder = self.client_builder().timeout(PROBE_TIMEOUT);
        let client = builder.resolve_to_addrs(CERTIFICATE_NAME, &addresses).build().ok()?;

        let response = client.get(format!("{}{HTTP_PROBE_PATH}", self.url)).send().await.ok()?;
        let address = response.remote_addr()?;
        (response.status() == StatusCode::NO_CONTENT).then_some((index, address))
    }

    async fn find_live_coordinator(&self) -> Result<Vec<SocketAddr>, String> {
        let last_success = *lock(&self.last_success);
        if let Some((_, address, _)) =
            last_success.filter(|(_, _, probed_at)| probed_at.elapsed() < PROBE_CACHE_TTL)
        {
            return Ok(vec![address]);
        }

        let start_index = last_success.map_or(0, |(index, ..)| index);
        let count = self.coordinators.len();
        let mut probes = FuturesUnordered::new();
        for attempt in 0..count {
            probes.push(self.probe((start_index + attempt) % count, HEDGE_DELAY * attempt as u32));
        }

        while let Some(result) = probes.next().await {
            if let Some((index, address)) = result {
                *lock(&self.last_success) = Some((index, address, Instant::now()));
                return Ok(vec![address]);
            }
        }

        if let Some(legacy_address) = self.legacy_address.clone()
            && let Ok(addresses) = lookup_host(legacy_address).await
        {
            return Ok(addresses.collect());
        }

        let address_list =
            Vec::from_iter(self.coordinators.iter().map(Address::to_string)).join(", ");
        Err(format!("none of the coordinators {address_list} offers it: see `cluster status`"))
    }
}

impl Resolve for CoordinatorResolver {
    fn resolve(&self, _: Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            let addresses: Addrs = Box::new(resolver.find_live_coordinator().await?.into_iter());
            Ok(addresses)
        })
    }
}

/// Builds the error for a coordinator's 403 response. Unlike with other servers, the message is
/// safe to show.
pub(super) fn access_denied_error(body: &str) -> StoreError {
    let message = body.split_once("<Message>").and_then(|(_, rest)| rest.split_once("</Message>"));
    // A response to HEAD has no body.
    let code = message.map_or("it is not in one of your projects", |(message, _)| message);
    let code = quick_xml::escape::unescape(code).map_or_else(|_| code.to_owned(), Into::into);
    StoreError::Denied { location: StoreLocation::Cluster, code }
}
