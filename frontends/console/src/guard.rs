//! Protects the console from cross-site request forgery and DNS rebinding, and adds security
//! headers.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::context::ConsoleOptions;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Default headers, which a response may override.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would hide the origin of our own forms.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) async fn guard_request(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match rejection_reason(&options.hosts, &request) {
        // Use plain text, because the browser's requests for stylesheets would be rejected too.
        Some(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
        None => next.run(request).await,
    };

    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .entry(HeaderName::from_static(name))
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Returns the host and port that the browser requested.
pub(crate) fn request_host(request: &Request) -> &str {
    let header = request.headers().get(header::HOST).map(|it| it.to_str().unwrap_or_default());
    // HTTP/2 puts the host in the URI.
    header.or(request.uri().authority().map(Authority::as_str)).unwrap_or_default()
}

/// Returns the reason to reject a request, if any.
pub(crate) fn rejection_reason(hosts: &[String], request: &Request) -> Option<String> {
    let origin = request.headers().get(header::ORIGIN).map(|it| it.to_str().unwrap_or_default());
    let is_read_only = [Method::GET, Method::HEAD].contains(request.method());
    host_or_origin_error(hosts, request_host(request), origin, is_read_only)
}

/// Returns the host in an authority, without its port.
pub(crate) fn host_name(authority: &str) -> Option<String> {
    let parsed: Authority = authority.parse().ok().filter(|_| !authority.contains('@'))?;
    Some(parsed.host().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase())
}

/// Checks the `Host` and `Origin` headers. IP addresses are always allowed as hosts, because DNS
/// rebinding needs a domain name.
fn host_or_origin_error(
    hosts: &[String],
    host: &str,
    origin: Option<&str>,
    is_read_only: bool,
) -> Option<String> {
    let is_known = |name: String| {
        name == "localhost"
            || name.parse::<IpAddr>().is_ok()
            || hosts.iter().any(|it| host_name(it).as_ref() == Some(&name))
    };
    if !host_name(host).is_some_and(is_known) {
        return Some(format!(
            "the console does not respond under the name `{host:.100}`: use an IP address or the name of a coordinator, \
             or add the name to http.hosts in cluster.toml"
        ));
    }

    match origin {
        None if is_read_only => None,
        Some(origin)
            if origin
                .split_once("://")
                .is_some_and(|(_, origin_host)| origin_host.eq_ignore_ascii_case(host)) =>
        {
            None
        }
        _ => Some(format!(
            "the request comes from `{:.100}`, expected a page at `{host}`; nothing was changed. \
             A proxy must forward the Host header",
            origin.unwrap_or("no origin")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_hosts_and_same_origin_requests_are_accepted() {
        let hosts = ["C1:7070".to_owned(), "ml.example".to_owned()];
        for (host, origin, is_read_only, is_accepted) in [
            ("127.0.0.1:7080", None, true, true),
            ("[::1]:7080", Some("http://[::1]:7080"), false, true),
            ("localhost:9000", Some("http://localhost:9000"), false, true),
            ("c1:7080", Some("https://c1:7080"), false, true),
            ("ml.example", Some("https://ml.example"), false, true),
            ("other.example:7080", None, true, false),
            ("localhost.other.example", None, true, false),
            ("other@localhost", None, true, false),
            ("", None, true, false),
            ("localhost:7080", None, false, false),
            ("localhost:7080", Some("null"), false, false),
            ("localhost:7080", Some("http://localhost:8888"), false, false),
            ("localhost:7080", Some("http://other.example"), true, false),
        ] {
            assert_eq!(
                host_or_origin_error(&hosts, host, origin, is_read_only).is_none(),
                is_accepted,
                "{host} {origin:?}"
            );
        }
    }
}
