//! Keeps an app within its prefix. Browsers do not separate cookies by ports, so that must be done here.

use api::protocol::connect::SESSION_COOKIE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

/// With these, an answer would have an effect on the console or on other apps.
const FORBIDDEN: [&str; 4] =
    ["access-control-", "clear-site-data", "service-worker-allowed", "strict-transport-security"];
/// Pages on other ports of the host would get these with the session.
const ADDED: [(&str, &str); 2] =
    [("cross-origin-resource-policy", "same-origin"), ("x-frame-options", "SAMEORIGIN")];

/// Changes the headers of an answer of the app with this prefix.
pub(super) fn confine(headers: &mut HeaderMap, prefix: &str) {
    let is_forbidden =
        |name: &&HeaderName| FORBIDDEN.iter().any(|it| name.as_str().starts_with(it));
    let forbidden: Vec<HeaderName> = headers.keys().filter(is_forbidden).cloned().collect();
    let cookies = headers.get_all(header::SET_COOKIE).iter();
    let cookies: Vec<_> = cookies.filter_map(|it| cookie(it.to_str().ok()?, prefix)).collect();
    for name in forbidden.into_iter().chain([header::SET_COOKIE]) {
        headers.remove(name);
    }
    for cookie in cookies {
        headers.append(header::SET_COOKIE, cookie);
    }
    let location = headers.get(header::LOCATION).and_then(|it| it.to_str().ok());
    let location = location.filter(|it| it.starts_with('/') && !it.starts_with("//"));
    if let Some(location) = location.and_then(|it| HeaderValue::from_str(&within(prefix, it)).ok())
    {
        headers.insert(header::LOCATION, location);
    }
    for (name, value) in ADDED {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// An absolute path with the prefix in front, unless it has it.
pub(super) fn within(prefix: &str, path: &str) -> String {
    match path.starts_with(prefix) || prefix.strip_suffix('/') == Some(path) {
        true => path.to_owned(),
        false => format!("{prefix}{}", path.trim_start_matches('/')),
    }
}

fn cookie(set: &str, prefix: &str) -> Option<HeaderValue> {
    let mut parts = set.split(';').map(str::trim);
    let pair = parts.next().filter(|pair| !pair.contains(SESSION_COOKIE))?;
    let is_kept = |part: &&str| {
        let name = part.split('=').next().unwrap_or_default().trim();
        !name.eq_ignore_ascii_case("path") && !name.eq_ignore_ascii_case("domain")
    };
    let kept: Vec<&str> = [pair].into_iter().chain(parts.filter(is_kept)).collect();
    HeaderValue::from_str(&format!("{}; Path={prefix}", kept.join("; "))).ok()
}
