//! Who may call the gateway: everybody on its host, and callers from other hosts that send the
//! cluster's token. The [`Directory`] has the last word, because it knows keys and roles.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::caller::Proof;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use store::SigningKeys;

use crate::directory::Directory;
use crate::refusal::refuse;

/// An extension of a request whose caller has shown the cluster's token or a user's key, or has proved to a front who it is.
#[derive(Clone, Copy, Debug)]
pub struct Trusted;

/// The header of a request that a monitor has made up. It is not captured, counted or sent to a shadow. With the value
/// `features`, a chain answers with what its last container would get.
pub const PROBE_HEADER: HeaderName = HeaderName::from_static("x-cohort-probe");

/// An extension of a request whose caller may send [`PROBE_HEADER`]. The gateway removes the header from all others.
#[derive(Clone, Copy, Debug)]
pub struct MayProbe;

/// What a caller has shown, unless it is a key: the token, or that it is on this host. The error is a message for it.
pub type Shown = Result<Proof, &'static str>;

/// The token, and who knows the keys. A worker's port has only the former.
type Checks = (SigningKeys, Option<Arc<dyn Directory>>);

/// Passes a request on, or refuses it.
pub(crate) async fn check(
    State(state): State<Arc<Checks>>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let ((keys, directory), (mut head, body)) = (&*state, request.into_parts());
    let shown = may_call(keys, caller.ip(), &head.headers);
    if shown == Ok(Proof::Token) {
        head.extensions.insert(Trusted);
    }
    let refusal = match directory {
        Some(directory) => directory.refusal(&mut head, shown).await,
        None => shown.err().map(unauthorized),
    };
    match refusal {
        Some(refusal) => refusal,
        None => next.run(Request::from_parts(head, body)).await,
    }
}

/// The answer 401.
pub fn unauthorized(message: &str) -> Response {
    let mut response = refuse(StatusCode::UNAUTHORIZED, message);
    let scheme = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
    response
}

/// Keeps what users have stored or programmed away from the console, which has the same origin: it gets no session, and a
/// browser runs none of its scripts.
pub(crate) async fn isolate(mut request: Request, next: Next) -> Response {
    drop_sessions(request.headers_mut());
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response
}

/// Removes the cookies of the console and of apps from a request. The others become one header, as HTTP/1.1 wants.
pub fn drop_sessions(headers: &mut HeaderMap) {
    let session = api::protocol::connect::SESSION_COOKIE.as_bytes();
    let sent = headers.get_all(header::COOKIE).iter();
    let sent =
        sent.flat_map(|it| it.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii);
    let kept: Vec<&[u8]> = sent.filter(|cookie| !cookie.starts_with(session)).collect();
    match HeaderValue::from_bytes(&kept.join(&b"; "[..])).ok().filter(|kept| !kept.is_empty()) {
        Some(kept) => headers.insert(header::COOKIE, kept),
        None => headers.remove(header::COOKIE),
    };
}

fn may_call(keys: &SigningKeys, caller: IpAddr, headers: &HeaderMap) -> Shown {
    let is_right = |sent: &str| keys.is_token(sent.as_bytes());
    match bearer(headers).map(is_right) {
        Some(true) => Ok(Proof::Token),
        _ if caller.to_canonical().is_loopback() => Ok(Proof::Named),
        Some(false) if bearer(headers).is_some_and(|it| keys.is_retired_token(it.as_bytes())) => {
            Err("the token in the request was retired: send the contents of the coordinator's \
             token file (cluster.token_file), or a key")
        }
        Some(false) => {
            Err("the token in the request is wrong: send the contents of the coordinator's \
             token file (cluster.token_file), or a key")
        }
        None => Err("the request has no token: callers on other hosts must send `Authorization: \
             Bearer TOKEN` with the contents of the coordinator's token file (cluster.token_file), or a key"),
    }
}

/// The bearer token of a request.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = str::from_utf8(headers.get(header::AUTHORIZATION)?.as_bytes()).ok()?;
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme.eq_ignore_ascii_case("bearer ").then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_from_other_hosts_need_the_token() {
        let keys = SigningKeys::of_token(api::Secret::new("correct-horse"));
        let far = "10.0.0.9";
        for (caller, sent, passes) in [
            ("127.0.0.1", None, true),
            ("::1", None, true),
            ("::ffff:127.0.0.1", None, true),
            (far, None, false),
            ("::ffff:10.0.0.9", None, false),
            (far, Some("Bearer correct-horse"), true),
            (far, Some("bearer  correct-horse"), true),
            (far, Some("Bearer correct-hors"), false),
            (far, Some("Bearer "), false),
            (far, Some("Basic correct-horse"), false),
            (far, Some("correct-horse"), false),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(sent) = sent {
                headers.insert(header::AUTHORIZATION, HeaderValue::from_static(sent));
            }
            let checked = may_call(&keys, caller.parse().expect("an address"), &headers);
            assert_eq!(checked.is_ok(), passes, "{caller} {sent:?}");
            let message = checked.err().unwrap_or("cluster.token_file");
            assert!(message.contains("cluster.token_file") && !message.contains("horse"));
        }
    }
}
