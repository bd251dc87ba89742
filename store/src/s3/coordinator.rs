//! A coordinator as the S3 server, for those who have a key of the cluster and none of its store.

use api::config::{S3Section, StoreSection, TlsSection};
use api::protocol::connect::CERTIFICATE_NAME;
use api::protocol::tls::Certificates;
use reqwest::{Client, Url};

use super::link::{CONNECT_TIMEOUT, SILENCE_MAX};
use crate::Credential;
use crate::error::{Place, StoreError};

/// The bucket in which coordinators offer parts of the store itself.
pub const STORE_BUCKET: &str = "cohort-own-store";

/// The store and the buckets as the HTTP port at `url` offers them to a key or a job.
pub fn through_coordinator(url: &str, tls: &TlsSection, credential: &Credential) -> StoreSection {
    let s3 = S3Section {
        endpoint: url.to_owned(),
        region: "us-east-1".to_owned(),
        access_key_id: credential.id.clone(),
        secret_access_key: Some(credential.secret.clone()),
        coordinator: Some(tls.clone()),
        ..S3Section::default()
    };
    StoreSection { uri: format!("s3://{STORE_BUCKET}"), s3, ..StoreSection::default() }
}

/// A client that trusts only the cluster's authority, and the address that it must use in place of `server`.
pub(super) fn client(tls: &TlsSection, server: &str) -> Result<(Client, String), StoreError> {
    let unusable = |problem: String| {
        StoreError::Settings(format!("cannot reach the cluster's store at `{server}`: {problem}"))
    };
    let mut builder =
        Client::builder().no_proxy().connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(SILENCE_MAX);
    let mut address = server.to_owned();
    if server.starts_with("https:") {
        let url = Url::parse(server).map_err(|error| unusable(error.to_string()))?;
        let found = url.socket_addrs(|| None).map_err(|error| unusable(error.to_string()))?;
        let config = Certificates::load(tls).and_then(|found| found.client());
        let config = config.map_err(|error| unusable(error.to_string()))?;
        // This name is in every certificate of the cluster.
        builder =
            builder.tls_backend_preconfigured(config).resolve_to_addrs(CERTIFICATE_NAME, &found);
        address = format!("https://{CERTIFICATE_NAME}:{}", url.port().unwrap_or(443));
    }
    Ok((builder.build().map_err(|error| unusable(error.to_string()))?, address))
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
