//! Verifies request signatures (AWS Signature Version 4). S3 requests are verified by the S3 server
//! instead.
//!
//! Source: "Create a signed AWS API request" in AWS's IAM user guide.

use std::borrow::Cow;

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
use crate::keys::{secret_key, store_credentials, user_from_access_key};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The last part of every credential scope.
const SCOPE_END: &str = "aws4_request";
const TYPICAL_CANONICAL_REQUEST_BYTES: usize = 512;
/// The largest allowed difference between the client's and the server's clocks.
const MAX_CLOCK_SKEW_MINUTES: i64 = 15;

/// A parsed `Authorization` header: who signed the request, and for which service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequestSignature<'a> {
    pub(crate) access_key: &'a str,
    date: &'a str,
    pub(crate) region: &'a str,
    /// The service name, such as `sagemaker` or `s3`.
    pub(crate) service: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
}

impl<'a> RequestSignature<'a> {
    /// Parses the `Authorization` header. Returns `None` if it does not hold a Version 4 signature.
    pub(crate) fn from_headers(headers: &'a HeaderMap) -> Option<Self> {
        let text = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let fields = text.strip_prefix(ALGORITHM)?.split(',').map(str::trim);
        let field = |name: &str| {
            fields.clone().find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
        };

        // The format is `KEY/DATE/REGION/SERVICE/aws4_request`, which is read from the right.
        let mut credential = field("Credential")?.rsplitn(5, '/').skip(1);
        let service = credential.next()?;
        let region = credential.next()?;
        let date = credential.next()?;
        let access_key = credential.next()?;
        let signed_headers = field("SignedHeaders")?;
        let signature = field("Signature")?;
        Some(Self { access_key, date, region, service, signed_headers, signature })
    }

    /// Returns whether the access key has the format of a key issued by the cluster.
    pub(crate) fn has_cluster_key(&self) -> bool {
        Credential::derive(&Secret::new(""), self.access_key).is_some()
            || user_from_access_key(self.access_key).is_some()
    }

    /// Verifies the signature and returns the caller who signed.
    pub(crate) fn verify(
        &self,
        keys: &SigningKeys,
        store: &StoreSection,
        request_parts: &Parts,
        body: &[u8],
        now: DateTime<Utc>,
    ) -> Result<Caller> {
        let store_key = store_credentials(store).filter(|(key, _)| *key == self.access_key);
        let derive_secret = |token: &Secret| secret_key(token, self.access_key);
        let signer_for_user = |user: String| {
            (
                Caller::from_user_name(&user),
                Vec::from_iter(keys.accepted_tokens().iter().map(derive_secret)),
            )
        };
        let signer = match (store_key, keys.credential(self.access_key)) {
            (Some((_, secret)), _) => Some((Caller::from_user_name(""), vec![secret.clone()])),
            (None, Some(credential)) => Some((credential.caller(), vec![credential.secret])),
            (None, None) => user_from_access_key(self.access_key).map(signer_for_user),
        };
        let (caller, secrets) = signer.ok_or_else(|| {
            ApiError::denied(
                "UnrecognizedClientException",
                "The security token included in the request is invalid. `cluster env` shows valid keys.",
            )
        })?;

        let invalid_signature =
            |message: &str| ApiError::denied("InvalidSignatureException", message);
        // Reject duplicate names. Each repeat would hash its header again, so a small request could
        // cause a lot of work.
        let mut signed_headers = Vec::from_iter(self.signed_headers.split(';'));
        signed_headers.sort_unstable();
        if signed_headers.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(invalid_signature("SignedHeaders lists a header twice"));
        }

        let is_signed = |name: &str| signed_headers.binary_search(&name).is_ok();
        let must_be_signed = |name: &&str| *name == "host" || name.starts_with("x-amz-");
        if let Some(name) = request_parts
            .headers
            .keys()
            .map(|name| name.as_str())
            .filter(must_be_signed)
            .find(|name| !is_signed(name))
        {
            return Err(invalid_signature(&format!("the header {name} is not signed")));
        }

        let timestamp = request_parts.headers.get("x-amz-date").and_then(|date| date.to_str().ok());
        let timestamp =
            timestamp.ok_or_else(|| invalid_signature("The request has no x-amz-date"))?;
        let time = NaiveDateTime::parse_from_str(timestamp, "%Y%m%dT%H%M%SZ")
            .map_err(|_| invalid_signature("x-amz-date has an invalid format"))?;
        if (now - time.and_utc()).num_minutes().abs() > MAX_CLOCK_SKEW_MINUTES {
            return Err(invalid_signature(
                "Signature expired: the client and server clocks differ too much",
            ));
        }

        // Services other than S3 percent-encode the path twice.
        let path = request_parts.uri.path().replace('%', "%25");
        let request = self.canonical_request(request_parts, &path, &hex(Sha256::digest(body)));
        match secrets.iter().any(|secret| self.is_signed_with(secret, timestamp, &request)) {
            true => Ok(caller),
            false => Err(invalid_signature(
                "The request signature we calculated does not match the signature you provided. \
                 Check your AWS Secret Access Key and signing method.",
            )),
        }
    }

    /// Finds the cluster token from which an S3 request's per-user key was derived. Returns `None`
    /// if the key is not a per-user key. Also returns `None` if the cluster accepts only one token,
    /// because there is then nothing to choose.
    pub(crate) fn token_for_s3(&self, keys: &SigningKeys, request_parts: &Parts) -> Option<Secret> {
        let tokens = Some(keys.accepted_tokens()).filter(|tokens| tokens.len() > 1)?;
        let header = |name: &str| request_parts.headers.get(name)?.to_str().ok();
        let timestamp = header("x-amz-date")?;
        let body_digest = header("x-amz-content-sha256")?;

        // The S3 server validates `SignedHeaders` later. Bound its length here to limit the hashing
        // work.
        if user_from_access_key(self.access_key).is_none()
            || self.signed_headers.split(';').count() > request_parts.headers.len() + 1
        {
            return None;
        }

        let request = self.canonical_request(request_parts, request_parts.uri.path(), body_digest);
        let matches_signature = |token: &Secret| {
            self.is_signed_with(&secret_key(token, self.access_key), timestamp, &request)
        };
        tokens.into_iter().find(matches_signature)
    }

    fn is_signed_with(&self, secret: &Secret, timestamp: &str, canonical_request: &str) -> bool {
        let Self { date, region, service, .. } = *self;
        let mut key = hmac_sha256(["AWS4", secret.reveal()].concat().as_bytes(), date);
        for part in [region, service, SCOPE_END] {
            key = hmac_sha256(&key, part);
        }

        let scope = [date, region, service, SCOPE_END].join("/");
        let request_digest = hex(Sha256::digest(canonical_request));
        let string_to_sign = [ALGORITHM, timestamp, &scope, &request_digest].join("\n");
        hex(hmac_sha256(&key, &string_to_sign)).as_bytes().ct_eq(self.signature.as_bytes()).into()
    }

    /// Builds the canonical request, which is the form that clients sign.
    fn canonical_request(&self, request_parts: &Parts, path: &str, body_digest: &str) -> String {
        let mut text = String::with_capacity(TYPICAL_CANONICAL_REQUEST_BYTES);
        text.extend([request_parts.method.as_str(), "\n", path, "\n"]);
        push_canonical_query(&mut text, request_parts.uri.query().unwrap_or_default());
        text.push('\n');

        for name in self.signed_headers.split(';') {
            push_canonical_header(&mut text, name, &request_parts.headers);
        }
        text.extend(["\n", self.signed_headers, "\n", body_digest]);
        text
    }
}

fn hmac_sha256(key: &[u8], message: &str) -> [u8; 32] {
    let mut mac = <Hmac<Sha256>>::new_from_slice(key).expect("HMAC accepts keys of any length");
    mac.update(message.as_bytes());
    mac.finalize().into_bytes().into()
}

/// Appends the query's parameters in sorted order, each with an `=`.
fn push_canonical_query(text: &mut String, query: &str) {
    let parameters = query.split('&').map(|pair| match pair.is_empty() || pair.contains('=') {
        true => Cow::Borrowed(pair),
        false => Cow::Owned(format!("{pair}=")),
    });
    let mut parameters = Vec::from_iter(parameters);
    parameters.sort_unstable();
    text.push_str(&parameters.join("&"));
}

/// Appends a header's line. Commas separate its values, and single spaces their words.
fn push_canonical_header(text: &mut String, name: &str, headers: &HeaderMap) {
    text.extend([name, ":"]);
    for (value_index, value) in headers.get_all(name).iter().enumerate() {
        text.extend((value_index > 0).then_some(','));

        let value = String::from_utf8_lossy(value.as_bytes());
        for (word_index, word) in value.split_ascii_whitespace().enumerate() {
            text.extend((word_index > 0).then_some(' '));
            text.push_str(word);
        }
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn the_canonical_request_sorts_the_query_and_normalizes_the_headers() {
        let authorization =
            "AWS4-HMAC-SHA256 Credential=K/d/r/s/aws4_request, SignedHeaders=a;b;c, Signature=0";
        let request = Request::get("/path?z=1&flag&b=2")
            .header(header::AUTHORIZATION, authorization)
            .header("a", " one   two ")
            .header("a", "three")
            .header("b", "");
        let (head, ()) = request.body(()).expect("a request").into_parts();

        let signature = RequestSignature::from_headers(&head.headers).expect("a signature");
        assert_eq!(
            signature.canonical_request(&head, "/path", "digest"),
            "GET\n/path\nb=2&flag=&z=1\na:one two,three\nb:\nc:\n\na;b;c\ndigest"
        );
    }
}
