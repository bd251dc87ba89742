//! Sends an event to a webhook, signed as <https://www.standardwebhooks.com> describes.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use api::Secret;
use base64::prelude::{BASE64_STANDARD, Engine};
use coordinator_core::kinds::team::webhooks;
use coordinator_core::kinds::trigger::WebhookDelivery;
use hmac::{Hmac, KeyInit, Mac};
use reqwest::{Client, Url, redirect};
use sha2::Sha256;
use store::SigningKeys;

/// The time limit for a whole delivery attempt.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Validates a webhook secret and returns the name under which it is encrypted. Decryption needs
/// the same name, which includes the URL, so the secret cannot be used to sign requests to another
/// URL. The error is a message for the user.
pub fn secret_name(url: &str, secret: &Secret) -> Result<String, WebhookSecretError> {
    decode_signing_key(secret).map(|_| format!("webhook {url}"))
}

fn decode_signing_key(secret: &Secret) -> Result<Vec<u8>, WebhookSecretError> {
    let text = secret.reveal().trim();
    let key = BASE64_STANDARD.decode(text.strip_prefix("whsec_").unwrap_or(text)).ok();
    key.filter(|key| (24..=64).contains(&key.len())).ok_or(WebhookSecretError::Malformed)
}

fn signature(secret: &Secret, id: &str, timestamp: u64, body: &str) -> Result<String, String> {
    let mut mac = Hmac::<Sha256>::new_from_slice(&decode_signing_key(secret)?)
        .map_err(|error| error.to_string())?;
    mac.update(format!("{id}.{timestamp}.{body}").as_bytes());
    Ok(format!("v1,{}", BASE64_STANDARD.encode(mac.finalize().into_bytes())))
}

/// Handles [`DELIVER_TASK`](coordinator_core::kinds::trigger::DELIVER_TASK). Errors reveal neither
/// the URL nor the response body.
pub(super) async fn deliver(
    keys: &SigningKeys,
    WebhookDelivery { url, secret, id, body, allowlist }: WebhookDelivery,
) -> Result<(), String> {
    let secret = keys
        .decrypt_secret(&format!("webhook {url}"), &secret)
        .ok_or("its secret was encrypted for another URL or token: set it again with --update")?;

    let url = Url::parse(&url).map_err(|error| format!("its address is invalid: {error}"))?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback =
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());

    let client =
        Client::builder().user_agent("cohort").redirect(redirect::Policy::none()).timeout(TIMEOUT);
    let client = match allowlist {
        // Connect only to the addresses that passed the allowlist. A second DNS lookup, by the
        // client or by a proxy, could return different addresses.
        Some(allowlist) => {
            let port = url.port_or_known_default().unwrap_or_default();
            client
                .no_proxy()
                .resolve_to_addrs(host, &resolve_allowed_addresses(&allowlist, host, port).await?)
        }
        None if is_loopback => client.no_proxy(),
        None => client,
    };
    // Skip loading root certificates for plain HTTP, since this host may have none.
    let client = if url.scheme() == "http" { client.tls_certs_only([]) } else { client };

    let timestamp = api::now_ms() / 1_000;
    let request = (client.build().map_err(describe_error)?.post(url))
        .header("content-type", "application/json")
        .header("webhook-id", &id)
        .header("webhook-timestamp", timestamp)
        .header("webhook-signature", signature(&secret, &id, timestamp, &body)?);

    match request.body(body).send().await.map_err(describe_error)?.status() {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => {
            Err(format!("the webhook returned {status}, and redirects are not followed"))
        }
        status => Err(format!("the webhook returned {status}")),
    }
}

/// Resolves a host and returns the addresses that the allowlist permits.
async fn resolve_allowed_addresses(
    allowlist: &[String],
    host: &str,
    port: u16,
) -> Result<Vec<SocketAddr>, String> {
    let lookup = tokio::time::timeout(TIMEOUT, tokio::net::lookup_host((host, port))).await;
    let addresses = lookup.ok().and_then(Result::ok).into_iter().flatten();
    let allowed_addresses =
        Vec::from_iter(addresses.filter(|it| webhooks::allows(allowlist, host, it.ip(), port)));

    // Do not reveal the resolved addresses, which may belong to a private network.
    let text = "the webhook's host has no address that is allowed for webhooks: check its name, \
                or ask an administrator to run `cluster roles allow-webhooks`";
    if allowed_addresses.is_empty() { Err(text.into()) } else { Ok(allowed_addresses) }
}

fn describe_error(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("the webhook did not respond within {} s", TIMEOUT.as_secs());
    }
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    format!("cannot reach the webhook: {}", causes.last().unwrap_or(&error))
}

/// A secret cannot sign webhook requests.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum WebhookSecretError {
    /// The secret is not a base64 key of a supported length.
    #[error(
        "expected `whsec_` and 24 to 64 bytes in base64, for example from `echo whsec_$(openssl \
         rand -base64 32)`"
    )]
    Malformed,
}

api::error_into_message!(WebhookSecretError);

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from the Python library `standardwebhooks`.
    #[test]
    fn signature_matches_standard_webhooks() {
        let secret = Secret::new("whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYX");
        assert_eq!(
            signature(&secret, "msg_1", 1_700_000_000, r#"{"a":"ä"}"#).as_deref(),
            Ok("v1,ILkrjvz5nx0uon2x7LNeR83xqBO0KMPDQZaAva0kKmQ=")
        );

        assert!(
            decode_signing_key(&Secret::new("whsec_c2hvcnQ=")).is_err()
                && decode_signing_key(&Secret::new("not base64")).is_err()
        );
    }
}
