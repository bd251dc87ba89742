//! Authenticates gateway callers. The server's own Unix user and root are allowed on loopback, and
//! all others must send the cluster's token. The [`EndpointDirectory`] makes the final decision,
//! because it knows the keys and roles.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::caller::AuthMethod;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use store::SigningKeys;

use crate::directory::EndpointDirectory;
use crate::local_peer::ConnectionEnds;
use crate::rejection::reject;

/// A request extension: the caller presented the cluster's token or a user's key, or was
/// authenticated by a frontend.
#[derive(Clone, Copy, Debug)]
pub struct TrustedCaller;

/// Marks a synthetic request from a monitor. Such a request is not captured, counted or sent to a
/// shadow variant. If the value is `features`, a model made of several containers returns the input
/// of its last container instead of a prediction.
pub const PROBE_HEADER: HeaderName = HeaderName::from_static("x-cohort-probe");

/// A request extension: the caller may send [`PROBE_HEADER`]. The gateway strips that header from
/// all other requests.
#[derive(Clone, Copy, Debug)]
pub struct ProbePermission;

/// The result of authenticating a caller by the cluster's token or by a loopback address. User keys
/// are checked separately. The error is a message for the caller.
pub type ProofResult = Result<AuthMethod, &'static str>;

const OTHER_USER_ERROR: &str = "the caller is not the Unix user who runs this server, so every \
    request needs a key, or the contents of the coordinator's token file (cluster.token_file): \
    send `Authorization: Bearer TOKEN`";

/// The token verifier, and the directory that checks user keys. A worker's port has no directory.
type AuthState = (SigningKeys, Option<Arc<dyn EndpointDirectory>>);

/// Forwards an authorized request, and rejects any other.
pub(crate) async fn authorize_request(
    State(state): State<Arc<AuthState>>,
    ConnectInfo(caller): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let (keys, directory) = &*state;
    let (mut head, body) = request.into_parts();
    let mut proof = authenticate(keys, caller.ip(), &head.headers);
    // Health probes often run as another user, and `/ping` reveals nothing.
    if proof == Ok(AuthMethod::Named)
        && head.uri.path() != "/ping"
        && let Some(ends) = head.extensions.get::<ConnectionEnds>()
        && !ends.is_own_user().await
    {
        proof = Err(OTHER_USER_ERROR);
    }
    if proof == Ok(AuthMethod::Token) {
        head.extensions.insert(TrustedCaller);
    }

    let rejection = match directory {
        Some(directory) => directory.check_access(&mut head, proof).await,
        None => proof.err().map(unauthorized),
    };
    match rejection {
        Some(rejection) => rejection,
        None => next.run(Request::from_parts(head, body)).await,
    }
}

/// Builds a 401 response.
pub fn unauthorized(message: &str) -> Response {
    let mut response = reject(StatusCode::UNAUTHORIZED, message);
    let scheme = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
    response
}

/// Isolates user content from the console, which has the same origin: handlers get no session
/// cookie, and browsers run no scripts from the response.
pub(crate) async fn sandbox_user_content(mut request: Request, next: Next) -> Response {
    strip_session_cookies(request.headers_mut());
    let mut response = next.run(request).await;
    response
        .headers_mut()
        .append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response
}

/// Removes the console's and apps' session cookies from a request. The rest are merged into one
/// header, as HTTP/1.1 requires.
pub fn strip_session_cookies(headers: &mut HeaderMap) {
    let session = api::protocol::connect::SESSION_COOKIE.as_bytes();
    let cookie_headers = headers.get_all(header::COOKIE).iter();
    let cookies = cookie_headers
        .flat_map(|it| it.as_bytes().split(|byte| *byte == b';'))
        .map(<[u8]>::trim_ascii);
    let retained: Vec<&[u8]> = cookies.filter(|cookie| !cookie.starts_with(session)).collect();

    match HeaderValue::from_bytes(&retained.join(&b"; "[..]))
        .ok()
        .filter(|retained| !retained.is_empty())
    {
        Some(retained) => headers.insert(header::COOKIE, retained),
        None => headers.remove(header::COOKIE),
    };
}

fn authenticate(keys: &SigningKeys, caller: IpAddr, headers: &HeaderMap) -> ProofResult {
    let is_valid = |token: &str| keys.is_accepted_token(token.as_bytes());
    match bearer_token(headers).map(is_valid) {
        Some(true) => Ok(AuthMethod::Token),
        _ if caller.to_canonical().is_loopback() => Ok(AuthMethod::Named),
        Some(false)
            if bearer_token(headers).is_some_and(|it| keys.is_retired_token(it.as_bytes())) =>
        {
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

/// Returns a request's bearer token.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = str::from_utf8(headers.get(header::AUTHORIZATION)?.as_bytes()).ok()?;
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme.eq_ignore_ascii_case("bearer ").then(|| token.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn loopback_callers_of_an_unknown_user_need_the_token() {
        use tower::ServiceExt;

        let keys = SigningKeys::from_token(api::Secret::new("correct-horse"));
        let state: Arc<AuthState> = Arc::new((keys, None));
        let router: axum::Router = axum::Router::new()
            .fallback(|| async { StatusCode::OK })
            .layer(axum::middleware::from_fn_with_state(state, authorize_request));

        // No socket has port 0, so the caller's user cannot be found.
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        for (path, authorization, status) in [
            ("/metrics", "", 401),
            ("/metrics", "Bearer wrong", 401),
            ("/metrics", "Bearer correct-horse", 200),
            ("/ping", "", 200),
        ] {
            let request = axum::http::Request::get(path)
                .extension(ConnectInfo(address))
                .extension(ConnectionEnds::new(address, address))
                .header(header::AUTHORIZATION, authorization)
                .body(axum::body::Body::empty())
                .expect("a request");
            let response = router.clone().oneshot(request).await.expect("an answer");
            assert_eq!(response.status().as_u16(), status, "{path} {authorization}");
        }
    }

    #[test]
    fn callers_from_other_hosts_need_the_token() {
        let keys = SigningKeys::from_token(api::Secret::new("correct-horse"));
        let remote = "10.0.0.9";
        for (caller, authorization, is_allowed) in [
            ("127.0.0.1", None, true),
            ("::1", None, true),
            ("::ffff:127.0.0.1", None, true),
            (remote, None, false),
            ("::ffff:10.0.0.9", None, false),
            (remote, Some("Bearer correct-horse"), true),
            (remote, Some("bearer  correct-horse"), true),
            (remote, Some("Bearer correct-hors"), false),
            (remote, Some("Bearer "), false),
            (remote, Some("Basic correct-horse"), false),
            (remote, Some("correct-horse"), false),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(authorization) = authorization {
                headers.insert(header::AUTHORIZATION, HeaderValue::from_static(authorization));
            }

            let result = authenticate(&keys, caller.parse().expect("an address"), &headers);
            assert_eq!(result.is_ok(), is_allowed, "{caller} {authorization:?}");
            let message = result.err().unwrap_or("cluster.token_file");
            assert!(message.contains("cluster.token_file") && !message.contains("horse"));
        }
    }
}
