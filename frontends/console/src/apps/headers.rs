//! Rewrites a proxied app's response headers to confine it to its URL prefix. Browsers do not
//! separate cookies by port, so the proxy has to.

use api::protocol::connect::SESSION_COOKIE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

/// Response headers that could affect the console or other apps.
const STRIPPED_HEADER_PREFIXES: [&str; 4] =
    ["access-control-", "clear-site-data", "service-worker-allowed", "strict-transport-security"];
/// Without these headers, pages on other ports of the host could embed the app's responses using
/// the user's session.
const ISOLATION_HEADERS: [(&str, &str); 2] =
    [("cross-origin-resource-policy", "same-origin"), ("x-frame-options", "SAMEORIGIN")];

/// Rewrites the response headers of the app at `prefix`.
pub(super) fn confine_response_headers(headers: &mut HeaderMap, prefix: &str) {
    let is_forbidden = |name: &&HeaderName| {
        STRIPPED_HEADER_PREFIXES.iter().any(|it| name.as_str().starts_with(it))
    };
    let forbidden_names: Vec<HeaderName> = headers.keys().filter(is_forbidden).cloned().collect();
    let cookies = headers.get_all(header::SET_COOKIE).iter();
    let cookies: Vec<_> =
        cookies.filter_map(|it| scope_cookie(it.to_str().ok()?, prefix)).collect();

    for name in forbidden_names.into_iter().chain([header::SET_COOKIE]) {
        headers.remove(name);
    }
    for cookie in cookies {
        headers.append(header::SET_COOKIE, cookie);
    }

    let location = headers.get(header::LOCATION).and_then(|it| it.to_str().ok());
    let location = location.filter(|it| it.starts_with('/') && !it.starts_with("//"));
    if let Some(location) =
        location.and_then(|it| HeaderValue::from_str(&with_prefix(prefix, it)).ok())
    {
        headers.insert(header::LOCATION, location);
    }

    for (name, value) in ISOLATION_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Prepends `prefix` to an absolute path, unless it is already there.
pub(super) fn with_prefix(prefix: &str, path: &str) -> String {
    match path.starts_with(prefix) || prefix.strip_suffix('/') == Some(path) {
        true => path.to_owned(),
        false => format!("{prefix}{}", path.trim_start_matches('/')),
    }
}

fn scope_cookie(set_cookie: &str, prefix: &str) -> Option<HeaderValue> {
    let mut parts = set_cookie.split(';').map(str::trim);
    let pair = parts.next().filter(|pair| !pair.contains(SESSION_COOKIE))?;
    let is_allowed_attribute = |part: &&str| {
        let name = part.split('=').next().unwrap_or_default().trim();
        !name.eq_ignore_ascii_case("path") && !name.eq_ignore_ascii_case("domain")
    };

    let cookie_parts: Vec<&str> =
        [pair].into_iter().chain(parts.filter(is_allowed_attribute)).collect();
    HeaderValue::from_str(&format!("{}; Path={prefix}", cookie_parts.join("; "))).ok()
}
