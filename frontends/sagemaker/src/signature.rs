//! Checks the signatures of requests (AWS Signature Version 4). Those for S3 are checked by its own server.
//!
//! Source: "Create a signed AWS API request" in AWS's IAM user guide.

use std::collections::HashSet;

use api::caller::Caller;
use api::config::StoreSection;
use api::{Secret, hex};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use chrono::{DateTime, NaiveDateTime, Utc};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use store::{Credential, SigningKeys};
use subtle::ConstantTimeEq;

use crate::error::{ApiError, Result};
use crate::keys::{own_key, secret_key, user_of};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Largest difference between the clocks.
const SKEW_MINUTES: i64 = 15;

/// Who has signed a request, and for which service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scope<'a> {
    pub(crate) access_key: &'a str,
    date: &'a str,
    pub(crate) region: &'a str,
    /// Such as `sagemaker` or `s3`.
    pub(crate) service: &'a str,
    signed: &'a str,
    signature: &'a str,
}

impl<'a> Scope<'a> {
    /// What the `Authorization` header says. `None` if the request is not signed in this way.
    pub(crate) fn of(headers: &'a HeaderMap) -> Option<Self> {
        let text = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let fields = text.strip_prefix(ALGORITHM)?.split(',').map(str::trim);
        let field = |name: &str| {
            fields.clone().find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
        };
        let mut credential = field("Credential")?.rsplitn(5, '/').skip(1);
        let (service, region, date) = (credential.next()?, credential.next()?, credential.next()?);
        let access_key = credential.next()?;
        let (signed, signature) = (field("SignedHeaders")?, field("Signature")?);
        Some(Self { access_key, date, region, service, signed, signature })
    }

    /// Whether its access key has the form of those that the cluster makes.
    pub(crate) fn is_of_cluster(&self) -> bool {
        Credential::of(&Secret::new(""), self.access_key).is_some()
            || user_of(self.access_key).is_some()
    }

    /// Checks the signature. Returns whose it is.
    pub(crate) fn check(
        &self,
        keys: &SigningKeys,
        store: &StoreSection,
        head: &Parts,
        body: &[u8],
        now: DateTime<Utc>,
    ) -> Result<Caller> {
        let own = own_key(store).filter(|(key, _)| *key == self.access_key);
        let secret = |token: &Secret| secret_key(token, self.access_key);
        let named =
            |user: String| (Caller::named(&user), Vec::from_iter(keys.tokens().iter().map(secret)));
        let signer = match (own, keys.credential(self.access_key)) {
            (Some((_, secret)), _) => Some((Caller::named(""), vec![secret.clone()])),
            (None, Some(credential)) => Some((credential.caller(), vec![credential.secret])),
            (None, None) => user_of(self.access_key).map(named),
        };
        let (caller, secrets) = signer.ok_or_else(|| {
            ApiError::denied(
                "UnrecognizedClientException",
                "The security token included in the request is invalid. `cluster env` shows valid keys.",
            )
        })?;
        let wrong = |text: &str| ApiError::denied("InvalidSignatureException", text);
        // A repeated name would have its header hashed again each time.
        let mut signed = HashSet::new();
        if !self.signed.split(';').all(|name| signed.insert(name)) {
            return Err(wrong("SignedHeaders names a header twice"));
        }
        let is_signed = |name: &str| signed.contains(name);
        let must = |name: &&str| *name == "host" || name.starts_with("x-amz-");
        if let Some(name) =
            head.headers.keys().map(|name| name.as_str()).filter(must).find(|name| !is_signed(name))
        {
            return Err(wrong(&format!("the header {name} is not signed")));
        }
        let sent = head.headers.get("x-amz-date").and_then(|date| date.to_str().ok());
        let sent = sent.ok_or_else(|| wrong("The request has no x-amz-date"))?;
        let time = NaiveDateTime::parse_from_str(sent, "%Y%m%dT%H%M%SZ")
            .map_err(|_| wrong("x-amz-date has another format"))?;
        if (now - time.and_utc()).num_minutes().abs() > SKEW_MINUTES {
            return Err(wrong(
                "Signature expired: the clocks of client and server differ too much",
            ));
        }
        // Outside of S3, paths are encoded twice.
        let path = head.uri.path().replace('%', "%25");
        let request = self.canonical(head, &path, &hex(Sha256::digest(body)));
        match secrets.iter().any(|secret| self.is_signed_with(secret, sent, &request)) {
            true => Ok(caller),
            false => Err(wrong(
                "The request signature we calculated does not match the signature you provided. \
                 Check your AWS Secret Access Key and signing method.",
            )),
        }
    }

    /// While several tokens are accepted, the one from which the key of a request for S3 follows, if that only names a user.
    pub(crate) fn token_for_s3(&self, keys: &SigningKeys, head: &Parts) -> Option<Secret> {
        let tokens = Some(keys.tokens()).filter(|tokens| tokens.len() > 1)?;
        let header = |name: &str| head.headers.get(name)?.to_str().ok();
        let (sent, digest) = (header("x-amz-date")?, header("x-amz-content-sha256")?);
        // S3's own server checks this list later. Until then, it must not multiply the work.
        if user_of(self.access_key).is_none()
            || self.signed.split(';').count() > head.headers.len() + 1
        {
            return None;
        }
        let request = self.canonical(head, head.uri.path(), digest);
        let signs = |token: &Secret| {
            self.is_signed_with(&secret_key(token, self.access_key), sent, &request)
        };
        tokens.into_iter().find(signs)
    }

    fn is_signed_with(&self, secret: &Secret, sent: &str, canonical: &str) -> bool {
        let scope = format!("{}/{}/{}/aws4_request", self.date, self.region, self.service);
        let text = format!("{ALGORITHM}\n{sent}\n{scope}\n{}", hex(Sha256::digest(canonical)));
        let mut key = format!("AWS4{}", secret.reveal()).into_bytes();
        for part in [self.date, self.region, self.service, "aws4_request", &text] {
            let Ok(mut mac) = <Hmac<Sha256>>::new_from_slice(&key) else { return false };
            mac.update(part.as_bytes());
            key = mac.finalize().into_bytes().to_vec();
        }
        hex(&key).as_bytes().ct_eq(self.signature.as_bytes()).into()
    }

    /// The request in the form that is signed. `digest`: that of its body.
    fn canonical(&self, head: &Parts, path: &str, digest: &str) -> String {
        let mut query: Vec<String> = head
            .uri
            .query()
            .unwrap_or_default()
            .split('&')
            .map(|pair| {
                if pair.is_empty() || pair.contains('=') {
                    pair.to_owned()
                } else {
                    format!("{pair}=")
                }
            })
            .collect();
        query.sort();
        let headers = self.signed.split(';').map(|name| {
            let values = head.headers.get_all(name).iter().map(|value| {
                let text = String::from_utf8_lossy(value.as_bytes());
                text.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
            });
            format!("{name}:{}\n", values.collect::<Vec<_>>().join(","))
        });
        let (query, headers) = (query.join("&"), headers.collect::<String>());
        format!("{}\n{path}\n{query}\n{headers}\n{}\n{digest}", head.method, self.signed)
    }
}
