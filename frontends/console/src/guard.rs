//! Refuses requests that other sites can make a browser send, and tells the browser what the pages may do.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::visit::ConsoleOptions;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// An answer may have its own.
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would hide the origin of our own forms.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) async fn check(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match refusal(&options.hosts, &request) {
        // Plain text: such a browser would not get the styles either.
        Some(mistake) => (StatusCode::FORBIDDEN, mistake).into_response(),
        None => next.run(request).await,
    };
    for (name, value) in HEADERS {
        response
            .headers_mut()
            .entry(HeaderName::from_static(name))
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

/// The host and port that the browser has asked for.
pub(crate) fn host(request: &Request) -> &str {
    let header = request.headers().get(header::HOST).map(|it| it.to_str().unwrap_or_default());
    // HTTP/2 has the host in the address.
    header.or(request.uri().authority().map(Authority::as_str)).unwrap_or_default()
}

/// Why a request is refused.
pub(crate) fn refusal(hosts: &[String], request: &Request) -> Option<String> {
    let origin = request.headers().get(header::ORIGIN).map(|it| it.to_str().unwrap_or_default());
    let is_reading = [Method::GET, Method::HEAD].contains(request.method());
    mistake(hosts, host(request), origin, is_reading)
}

/// The host in an authority, without its port.
pub(crate) fn name_of(authority: &str) -> Option<String> {
    let parsed: Authority = authority.parse().ok().filter(|_| !authority.contains('@'))?;
    Some(parsed.host().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase())
}

/// Why a request is refused. Another site can point a name of its own at this machine, but not an IP address.
fn mistake(hosts: &[String], host: &str, origin: Option<&str>, is_reading: bool) -> Option<String> {
    let is_known = |name: String| {
        name == "localhost"
            || name.parse::<IpAddr>().is_ok()
            || hosts.iter().any(|it| name_of(it).as_ref() == Some(&name))
    };
    if !name_of(host).is_some_and(is_known) {
        return Some(format!(
            "the console does not answer under the name `{host:.100}`: use an IP address or the name of a coordinator, \
             or add the name to http.hosts in cluster.toml"
        ));
    }
    match origin {
        None if is_reading => None,
        Some(origin)
            if origin
                .split_once("://")
                .is_some_and(|(_, from)| from.eq_ignore_ascii_case(host)) =>
        {
            None
        }
        _ => Some(format!(
            "the request comes from `{:.100}`, expected a page at `{host}`; nothing was changed. A proxy \
             must pass on the header Host",
            origin.unwrap_or("no origin")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_hosts_and_the_own_origin_pass() {
        let hosts = ["C1:7070".to_owned(), "ml.example".to_owned()];
        for (host, origin, is_reading, passes) in [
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
                mistake(&hosts, host, origin, is_reading).is_none(),
                passes,
                "{host} {origin:?}"
            );
        }
    }
}
