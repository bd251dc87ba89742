//! Uses a coordinator as the S3 server, for clients that have a cluster API key but no store
//! credentials.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::config::{S3Section, StoreSection, TlsSection};
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tls::Certificates;
use api::{Address, lock};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use object_store::client::HttpClient;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, ClientBuilder, StatusCode};
use rustls::ClientConfig;
use tokio::net::lookup_host;

use crate::Credential;
use crate::error::{StoreError, StoreLocation};
use crate::transport::{CONNECT_TIMEOUT, HttpTransport, IDLE_TIMEOUT};

/// The bucket through which coordinators expose parts of the store itself.
pub const STORE_BUCKET: &str = "cohort-own-store";

/// If a coordinator has not responded after this long, the next one is probed as well.
const HEDGE_DELAY: Duration = Duration::from_millis(300);
/// Time limit for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long after a successful probe, new connections reuse its result.
const PROBE_CACHE_TTL: Duration = Duration::from_secs(1);

/// Returns a configuration that accesses the store and buckets through any of the `coordinators`,
/// with the credential of an API key or a job.
pub fn coordinator_store_config(
    coordinators: &[Address],
    tls: &TlsSection,
    credential: &Credential,
) -> StoreSection {
    // Without an endpoint, the S3 client would default to AWS.
    let first_coordinator =
        coordinators.first().map_or(CERTIFICATE_NAME.to_owned(), Address::to_string);
    let endpoint = format!("{}://{first_coordinator}", scheme(tls.is_enabled()));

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

    let resolver = CoordinatorResolver {
        coordinators: coordinators.clone(),
        // Every cluster certificate includes this name. The URL has no port, so the resolver's port
        // is used.
        url: format!("{}://{CERTIFICATE_NAME}", scheme(tls_config.is_some())),
        tls_config,
        last_success: Arc::default(),
    };

    let url = resolver.url.clone();
    let client = resolver.client_builder().dns_resolver(Arc::new(resolver)).build();
    let client = client.map_err(|error| settings_error(error.to_string()))?;
    Ok((HttpTransport::from_client(client), url))
}

/// A DNS resolver that returns the address of a live coordinator.
#[derive(Clone)]
struct CoordinatorResolver {
    coordinators: Vec<Address>,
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
