//! Who may call the gateway: everybody on its host, and callers from other hosts that send the
//! cluster's token.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::Secret;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use subtle::ConstantTimeEq;

use crate::refusal::refuse;

/// An extension of a request whose caller has shown the cluster's token, or has proved to a front who it is.
#[derive(Clone, Copy, Debug)]
pub struct Trusted;

/// Passes a request on, or answers 401.
pub(crate) async fn check(
    State(token): State<Arc<Secret>>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    if has_token(&token, request.headers()) == Some(true) {
        request.extensions_mut().insert(Trusted);
    }
    let Err(message) = may_call(&token, caller.ip(), request.headers()) else {
        return next.run(request).await;
    };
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

fn may_call(token: &Secret, caller: IpAddr, headers: &HeaderMap) -> Result<(), &'static str> {
    if caller.to_canonical().is_loopback() {
        return Ok(());
    }
    match has_token(token, headers) {
        Some(true) => Ok(()),
        Some(false) => {
            Err("the token in the request is wrong: send the contents of the coordinator's \
             token file (cluster.token_file)")
        }
        None => Err("the request has no token: callers on other hosts must send `Authorization: \
             Bearer TOKEN` with the contents of the coordinator's token file (cluster.token_file)"),
    }
}

/// `None`: the request has none at all.
fn has_token(token: &Secret, headers: &HeaderMap) -> Option<bool> {
    let sent = bearer(headers.get(header::AUTHORIZATION)?.as_bytes())?;
    Some(token.reveal().as_bytes().ct_eq(sent).into())
}

fn bearer(value: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_from_other_hosts_need_the_token() {
        let token = Secret::new("correct-horse");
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
            let checked = may_call(&token, caller.parse().expect("an address"), &headers);
            assert_eq!(checked.is_ok(), passes, "{caller} {sent:?}");
            let message = checked.err().unwrap_or("cluster.token_file");
            assert!(message.contains("cluster.token_file") && !message.contains("horse"));
        }
    }
}
