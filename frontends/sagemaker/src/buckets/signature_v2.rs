//! Lets `s3s` accept the dates of clients that sign with version 2 in the `Authorization` header.
//!
//! Such clients send an RFC 2822 date in `x-amz-date` or `Date`, but `s3s` parses only some of
//! these. The signature covers the date, so a correctly signed request is signed again.

use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use chrono::DateTime;
use s3s::auth::S3Auth;
use s3s_sigv2::{AuthorizationV2, Mode};
use subtle::ConstantTimeEq;

const DATE_HEADER: &str = "x-amz-date";

/// Rewrites the date of a version 2 request in the format of version 4. A wrong signature stays
/// wrong, and other requests are left alone.
pub(super) async fn normalize_date(head: &mut Parts, keys: &impl S3Auth) -> Option<()> {
    let authorization = head.headers.get(header::AUTHORIZATION)?.clone();
    let authorization = AuthorizationV2::parse(authorization.to_str().ok()?).ok()?;
    let date = head.headers.get(DATE_HEADER).or(head.headers.get(header::DATE))?;
    let date = DateTime::parse_from_rfc2822(date.to_str().ok()?).ok()?.to_utc();
    let secret = keys.get_secret_key(authorization.access_key).await.ok();

    let is_correct = |signature: String| -> bool {
        signature.as_bytes().ct_eq(authorization.signature.as_bytes()).into()
    };
    let verified_secret = secret.filter(|secret| is_correct(sign(head, secret.expose())));

    let date = date.format("%Y%m%dT%H%M%SZ").to_string();
    head.headers.try_insert(DATE_HEADER, HeaderValue::try_from(date).ok()?).ok()?;

    let signature = sign(head, verified_secret?.expose());
    let authorization = format!("AWS {}:{signature}", authorization.access_key);
    let authorization = HeaderValue::try_from(authorization).ok()?;
    head.headers.try_insert(header::AUTHORIZATION, authorization).ok()?;
    Some(())
}

fn sign(head: &Parts, secret: &str) -> String {
    let query = head.uri.query().unwrap_or_default();
    let mut parameters = Vec::from_iter(form_urlencoded::parse(query.as_bytes()).into_owned());
    parameters.sort_by(|(left, _), (right, _)| left.cmp(right));

    let headers = head
        .headers
        .iter()
        .filter_map(|(name, value)| Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)));
    let text = s3s_sigv2::create_string_to_sign(
        Mode::HeaderAuth,
        head.method.as_str(),
        head.uri.path(),
        Some(&parameters),
        &Vec::from_iter(headers),
        None,
    );
    s3s_sigv2::calculate_signature(secret, &text)
}
