//! Finds and calls a coordinator's HTTP port. The port uses TLS unless it listens on loopback.

use std::error::Error;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use api::caller::Proof;
use api::config::TlsSection;
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tenant::http_url;
use api::protocol::tls::Certificates;
use api::{Address, ExitClass, Secret};
use client::{ClusterClient, CoordinatorView};
use reqwest::{Client, ClientBuilder, Method, RequestBuilder, StatusCode, Url};

use crate::context::Access;
use crate::error::{CliError, Context, Result};

/// The timeout for probing a port.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The message to show when there is no HTTP URL.
pub const NO_HTTP: &str = "no coordinator accepts HTTP requests";

/// Returns the URL for invoking an endpoint, or `None` if no coordinator serves HTTP.
pub async fn invocations(
    access: &Access,
    client: &ClusterClient,
    name: &str,
) -> Result<Option<String>> {
    let url = url_for_programs(access, client).await?;
    Ok(url.map(|url| format!("{url}/endpoints/{name}/invocations")))
}

/// Returns a coordinator's HTTP URL, such as `https://host1:7080`, or `None` if no coordinator
/// serves HTTP.
pub async fn url(access: &Access, client: &ClusterClient) -> Result<Option<String>> {
    Ok(find(access, client).await?.map(|(listen, reached)| url_with_warning(listen, &reached)))
}

/// Like [`base_url`], for programs that send the CLI's credentials. With an API key, they can also
/// use a coordinator's main port.
pub async fn url_for_programs(access: &Access, client: &ClusterClient) -> Result<Option<String>> {
    let proof = access.credential()?.map(|credential| credential.caller().proof);
    if matches!(proof, Some(Proof::Job(_))) && !access.http.is_empty() {
        return Ok(Some(access.http.clone()));
    }

    let Some((listen, reached)) = find(access, client).await? else { return Ok(None) };
    if proof.is_some() && access.tls.is_enabled() && is_closed(listen, &reached) {
        // Probe the main port first. It is unusable if the coordinator runs an earlier release, or
        // its certificate lacks this name.
        let (own, asking) = (format!("https://{reached}"), member(&access.tls)?);
        let asking =
            asking.timeout(CHECK_TIMEOUT).build().map_err(|error| no_answer(&own, &error))?;
        let answer = asking.get(format!("{own}{HTTP_PROBE_PATH}")).send().await;
        if answer.is_ok_and(|it| it.status() == StatusCode::NO_CONTENT) {
            return Ok(Some(own));
        }
    }

    Ok(Some(url_with_warning(listen, &reached)))
}

/// Finds a live coordinator that serves HTTP. Returns its HTTP listen address, and the address by
/// which this client reaches it.
async fn find(access: &Access, client: &ClusterClient) -> Result<Option<(SocketAddr, Address)>> {
    let (known, all) = (&access.coordinators, client.status().await?.coordinators);
    let is_direct = |one: &CoordinatorView| {
        one.http.is_some() && known.iter().any(|known| known.to_string() == one.address)
    };

    // The cluster knows its coordinators by other names, so try each address to see which is alive.
    if known.len() > 1 && !all.iter().any(is_direct) {
        for one in known.chunks(1) {
            let alone = ClusterClient::new(one, &access.tls, &access.token()?)?;
            if let Ok(status) = alone.status().await
                && let Some((listen, reached)) = choose(one, &status.coordinators)
            {
                return Ok(Some((listen, reached.clone())));
            }
        }
    }

    Ok(choose(known, &all).map(|(listen, reached)| (listen, reached.clone())))
}

/// Returns whether the HTTP port listens only on another host's loopback interface.
fn is_closed(listen: SocketAddr, reached: &Address) -> bool {
    // Only an address of this host can be bound.
    let is_elsewhere = |found: SocketAddr| UdpSocket::bind((found.ip(), 0)).is_err();
    listen.ip().is_loopback() && reached.resolve().is_ok_and(is_elsewhere)
}

fn url_with_warning(listen: SocketAddr, reached: &Address) -> String {
    if is_closed(listen, reached) {
        eprintln!(
            "warning: the HTTP port accepts only programs on `{}`: set http.listen = \"0.0.0.0:{}\" there, or \
             forward the port with ssh",
            host(reached),
            listen.port()
        );
    }
    http_url(listen, reached)
}

/// Returns the HTTP URL of one of these coordinators.
pub fn url_among(known: &[Address], coordinators: &[CoordinatorView]) -> Option<String> {
    choose(known, coordinators).map(|(listen, reached)| http_url(listen, reached))
}

/// Picks a coordinator's HTTP listen address and the `known` address that reaches it. Behind a
/// forwarded port no known address matches, so the first is used.
fn choose<'a>(
    known: &'a [Address],
    coordinators: &[CoordinatorView],
) -> Option<(SocketAddr, &'a Address)> {
    let listen = |one: &CoordinatorView| one.http.as_ref()?.parse::<SocketAddr>().ok();
    let direct = coordinators.iter().find_map(|one| {
        Some((listen(one)?, known.iter().find(|known| known.to_string() == one.address)?))
    });
    direct.or_else(|| coordinators.iter().find_map(listen).zip(known.first()))
}

fn host(address: &Address) -> String {
    let text = address.to_string();
    text.rsplit_once(':').map_or(&*text, |(host, _)| host).to_owned()
}

/// Returns a builder for a client that trusts only the cluster's certificate authority.
fn member(tls: &TlsSection) -> Result<ClientBuilder> {
    let tls = Certificates::load(tls).and_then(|found| found.client());
    Ok(Client::builder().no_proxy().tls_backend_preconfigured(tls.or_usage("cannot use [tls]")?))
}

/// Builds a POST request to a coordinator, authenticated with the API key or the cluster token.
pub fn post(access: &Access, url: &str) -> Result<RequestBuilder> {
    post_as(&access.tls, &access.token()?, url)
}

/// Builds a POST request with explicit certificates and token. An `http` URL must be on loopback.
pub fn post_as(tls: &TlsSection, token: &Secret, url: &str) -> Result<RequestBuilder> {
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
            .map_err(|error| no_answer(url, &error))?
            .request(method, url)
            .bearer_auth(token.reveal()));
    }

    let mut parsed = Url::parse(url).or_usage(url)?;
    let addresses = parsed.socket_addrs(|| None).map_err(|error| no_answer(url, &error))?;
    // This name is in every certificate of the cluster.
    parsed.set_host(Some(CERTIFICATE_NAME)).or_usage(url)?;
    let client = member(tls)?.resolve_to_addrs(CERTIFICATE_NAME, &addresses).build();
    let client = client.map_err(|error| no_answer(url, &error))?;
    Ok(client.request(method, parsed).bearer_auth(token.reveal()))
}

/// Warns if other programs cannot use `url`. Unlike this CLI, they check an `https` host against
/// the names in the certificate.
pub async fn check(access: &Access, url: &str) -> Result<()> {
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
pub async fn ping(access: &Access, url: &str) -> Result<Result<()>> {
    let is_plain = url.starts_with("http:");
    let client = if is_plain { Client::builder().no_proxy() } else { member(&access.tls)? };
    let client = client.timeout(CHECK_TIMEOUT).build().map_err(|error| no_answer(url, &error))?;
    let ping = client.get(format!("{url}/ping")).bearer_auth(access.token()?.reveal());
    Ok(ping.send().await.map(drop).map_err(|error| no_answer(url, &error)))
}

/// Builds the error for a failed request from its innermost cause.
pub fn no_answer(url: &str, error: &(dyn Error + 'static)) -> CliError {
    let cause = std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    CliError::new(ExitClass::Unavailable, format!("no answer from {url}: {cause}"))
}

#[cfg(test)]
mod tests {
    use api::NodeId;
    use client::CoordinatorState;

    use super::*;

    #[test]
    fn the_url_has_the_scheme_of_the_port_and_a_host_that_can_be_reached() {
        for (known, member, listen, expected) in [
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
                http: Some(listen.to_owned()),
            };
            let known = [known.parse().expect("an address")];

            let (listen, reached) = choose(&known, &[view]).expect("one serves HTTP");
            assert_eq!(http_url(listen, reached), expected);
        }
    }
}
