//! Finds and calls a coordinator's HTTP port. The port uses TLS unless it listens on loopback.

use std::error::Error;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use api::caller::AuthMethod;
use api::config::TlsSection;
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tenant::http_url;
use api::protocol::tls::Certificates;
use api::{Address, ExitClass, Secret};
use client::{ClusterClient, CoordinatorView};
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, StatusCode, Url};

use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};

/// The timeout for probing a port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The message to show when there is no HTTP URL.
pub const NO_HTTP_MESSAGE: &str = "no coordinator accepts HTTP requests";

/// Returns the URL for invoking an endpoint, or `None` if no coordinator serves HTTP.
pub async fn invocations_url(
    access: &ClusterAccess,
    client: &ClusterClient,
    name: &str,
) -> Result<Option<String>> {
    let url = url_for_programs(access, client).await?;
    Ok(url.map(|url| format!("{url}/endpoints/{name}/invocations")))
}

/// Returns a coordinator's HTTP URL, such as `https://host1:7080`, or `None` if no coordinator
/// serves HTTP.
pub async fn base_url(access: &ClusterAccess, client: &ClusterClient) -> Result<Option<String>> {
    Ok(find_http_coordinator(access, client).await?.map(|(listen_address, reachable_address)| {
        url_with_warning(listen_address, &reachable_address)
    }))
}

/// Like [`base_url`], for programs that send the CLI's credentials. A program with an API key can
/// also send HTTP to a coordinator's main port (7070 by default). That port is used if the HTTP
/// port is unreachable from this host.
pub async fn url_for_programs(
    access: &ClusterAccess,
    client: &ClusterClient,
) -> Result<Option<String>> {
    let auth_method = access.credential()?.map(|credential| credential.caller().auth_method);
    if matches!(auth_method, Some(AuthMethod::Job(_))) && !access.http.is_empty() {
        return Ok(Some(access.http.clone()));
    }

    let Some((listen_address, reachable_address)) = find_http_coordinator(access, client).await?
    else {
        return Ok(None);
    };
    if auth_method.is_some()
        && access.tls.is_enabled()
        && is_remote_loopback(listen_address, &reachable_address)
    {
        // Probe the main port first. It is unusable if the coordinator's certificate lacks the host
        // name in this URL.
        let main_port_url = format!("https://{reachable_address}");
        let client_builder = cluster_tls_client(&access.tls)?;
        let http_client = client_builder
            .timeout(PROBE_TIMEOUT)
            .build()
            .map_err(|error| no_response_error(&main_port_url, &error))?;
        let response = http_client.get(format!("{main_port_url}{HTTP_PROBE_PATH}")).send().await;
        if response.is_ok_and(|it| it.status() == StatusCode::NO_CONTENT) {
            return Ok(Some(main_port_url));
        }
    }

    Ok(Some(url_with_warning(listen_address, &reachable_address)))
}

/// Finds a live coordinator that serves HTTP. Returns its HTTP listen address, and the address by
/// which this client reaches it.
async fn find_http_coordinator(
    access: &ClusterAccess,
    client: &ClusterClient,
) -> Result<Option<(SocketAddr, Address)>> {
    let known_addresses = &access.coordinators;
    let coordinators = client.status().await?.coordinators;
    let serves_http_at_known_address = |coordinator: &CoordinatorView| {
        coordinator.http.is_some()
            && known_addresses.iter().any(|address| address.to_string() == coordinator.address)
    };

    // No known address matches an advertised one, so the status does not show which known address
    // is alive. Try each of them.
    if known_addresses.len() > 1 && !coordinators.iter().any(serves_http_at_known_address) {
        for single_address in known_addresses.chunks(1) {
            let single_client = ClusterClient::new(single_address, &access.tls, &access.token()?)?;
            if let Ok(status) = single_client.status().await
                && let Some((listen_address, reachable_address)) =
                    choose_coordinator(single_address, &status.coordinators)
            {
                return Ok(Some((listen_address, reachable_address.clone())));
            }
        }
    }

    Ok(choose_coordinator(known_addresses, &coordinators)
        .map(|(listen_address, reachable_address)| (listen_address, reachable_address.clone())))
}

/// Returns whether the HTTP port listens only on another host's loopback interface.
fn is_remote_loopback(listen_address: SocketAddr, reachable_address: &Address) -> bool {
    // Binding succeeds only for an address of this host, so a failure means that the address is
    // remote.
    let is_remote = |address: SocketAddr| UdpSocket::bind((address.ip(), 0)).is_err();
    listen_address.ip().is_loopback() && reachable_address.resolve().is_ok_and(is_remote)
}

fn url_with_warning(listen_address: SocketAddr, reachable_address: &Address) -> String {
    if is_remote_loopback(listen_address, reachable_address) {
        eprintln!(
            "warning: the HTTP port only accepts local connections on `{}`: set http.listen = \
             \"0.0.0.0:{}\" there, or forward the port with ssh",
            host_name(reachable_address),
            listen_address.port()
        );
    }
    http_url(listen_address, reachable_address)
}

/// Returns the HTTP URL of one of these coordinators.
pub fn url_among(known_addresses: &[Address], coordinators: &[CoordinatorView]) -> Option<String> {
    choose_coordinator(known_addresses, coordinators)
        .map(|(listen_address, reachable_address)| http_url(listen_address, reachable_address))
}

/// Picks a coordinator's HTTP listen address and the known address that reaches it. Behind a
/// forwarded port no known address matches, so the first is used.
fn choose_coordinator<'a>(
    known_addresses: &'a [Address],
    coordinators: &[CoordinatorView],
) -> Option<(SocketAddr, &'a Address)> {
    let listen_address =
        |coordinator: &CoordinatorView| coordinator.http.as_ref()?.parse::<SocketAddr>().ok();
    let direct_match = coordinators.iter().find_map(|coordinator| {
        Some((
            listen_address(coordinator)?,
            known_addresses.iter().find(|address| address.to_string() == coordinator.address)?,
        ))
    });
    direct_match
        .or_else(|| coordinators.iter().find_map(listen_address).zip(known_addresses.first()))
}

fn host_name(address: &Address) -> String {
    let text = address.to_string();
    text.rsplit_once(':').map_or(&*text, |(host, _)| host).to_owned()
}

/// Returns a builder for a client that trusts only the cluster's certificate authority.
fn cluster_tls_client(tls: &TlsSection) -> Result<ClientBuilder> {
    let tls = Certificates::load(tls).and_then(|certificates| certificates.client_config());
    Ok(Client::builder().no_proxy().tls_backend_preconfigured(tls.or_usage("cannot use [tls]")?))
}

/// Builds a POST request to a coordinator, authenticated with the API key or the cluster token.
pub fn post(access: &ClusterAccess, url: &str) -> Result<RequestBuilder> {
    post_with_credentials(&access.tls, &access.token()?, url)
}

/// Builds a POST request with explicit certificates and token. An `http` URL must be on loopback.
pub fn post_with_credentials(
    tls: &TlsSection,
    token: &Secret,
    url: &str,
) -> Result<RequestBuilder> {
    request(Method::POST, tls, token, url)
}

/// Builds a request with any method, with the same requirements as [`post_with_credentials`].
pub fn request(
    method: Method,
    tls: &TlsSection,
    token: &Secret,
    url: &str,
) -> Result<RequestBuilder> {
    if url.starts_with("http:") {
        let client = Client::builder().no_proxy().build();
        return Ok(client
            .map_err(|error| no_response_error(url, &error))?
            .request(method, url)
            .bearer_auth(token.reveal()));
    }

    let mut parsed_url = Url::parse(url).or_usage(url)?;
    let addresses =
        parsed_url.socket_addrs(|| None).map_err(|error| no_response_error(url, &error))?;
    // The URL's host may be missing from the certificate. Use the name that all of the cluster's
    // certificates have, and resolve it to the host's addresses.
    parsed_url.set_host(Some(CERTIFICATE_NAME)).or_usage(url)?;
    let client = cluster_tls_client(tls)?.resolve_to_addrs(CERTIFICATE_NAME, &addresses).build();
    let client = client.map_err(|error| no_response_error(url, &error))?;
    Ok(client.request(method, parsed_url).bearer_auth(token.reveal()))
}

/// Warns if other programs cannot use `url`. Unlike this CLI, they check an `https` host against
/// the names in the certificate.
pub async fn warn_if_unreachable(access: &ClusterAccess, url: &str) -> Result<()> {
    if let Err(mut error) = ping(access, url).await? {
        if error.message().contains("not valid for name") {
            error = error.with_hint(
                "add this name to the coordinator's certificate with `cluster certs --names`",
            );
        }
        eprintln!("warning: {error}");
    }
    Ok(())
}

/// Checks whether an HTTP port responds at `url`. The outer error is a problem with this machine's
/// certificates or token.
pub async fn ping(access: &ClusterAccess, url: &str) -> Result<Result<()>> {
    let is_plain_http = url.starts_with("http:");
    let client =
        if is_plain_http { Client::builder().no_proxy() } else { cluster_tls_client(&access.tls)? };
    let client =
        client.timeout(PROBE_TIMEOUT).build().map_err(|error| no_response_error(url, &error))?;
    let ping = client.get(format!("{url}/ping")).bearer_auth(access.token()?.reveal());
    Ok(ping.send().await.map(drop).map_err(|error| no_response_error(url, &error)))
}

/// Builds the error for a failed request from its innermost cause.
pub fn no_response_error(url: &str, error: &(dyn Error + 'static)) -> CliError {
    let cause = std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    CliError::new(ExitClass::Unavailable, format!("no response from {url}: {cause}"))
}

#[cfg(test)]
mod tests {
    use api::NodeId;
    use client::CoordinatorState;

    use super::*;

    #[test]
    fn url_has_the_ports_scheme_and_a_reachable_host() {
        for (known_address, member, listen_address, expected) in [
            ("127.0.0.1:7070", "127.0.0.1:7070", "127.0.0.1:7080", "http://127.0.0.1:7080"),
            ("c1:7070", "c1:7070", "0.0.0.0:7080", "https://c1:7080"),
            ("[fd00::1]:7070", "[fd00::1]:7070", "[::]:7080", "https://[fd00::1]:7080"),
            ("c1:7070", "c1:7070", "10.0.0.1:7080", "https://10.0.0.1:7080"),
            ("127.0.0.1:7070", "pod-0.cohort:7070", "0.0.0.0:7080", "https://127.0.0.1:7080"),
        ] {
            let view = CoordinatorView {
                node: NodeId(1),
                address: member.to_owned(),
                state: CoordinatorState::Leader,
                http: Some(listen_address.to_owned()),
            };
            let known_addresses = [known_address.parse().expect("an address")];

            let (listen_address, reachable_address) =
                choose_coordinator(&known_addresses, &[view]).expect("one serves HTTP");
            assert_eq!(http_url(listen_address, reachable_address), expected);
        }
    }
}
