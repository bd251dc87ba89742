//! Console sign-in and sessions. Links and cookies are signed with the cluster token, so any
//! coordinator can verify them without storing them.
//!
//! A session only identifies the caller. On every request, the gate (the access control shared by
//! all frontends) checks that the user or key still exists.

use std::sync::Arc;

use api::caller::{AuthMethod, Caller, Frontend, Role};
use api::protocol::connect::SESSION_COOKIE;
use api::records::DEFAULT_PROJECT;
use api::{Secret, now_ms};
use axum::body::Bytes;
use axum::extract::{FromRequestParts, RawQuery, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Project, User};
use coordinator_core::permissions::AccessRequest;
use gate::{AccessError, AccessGate, AuthorizedRequest};
use maud::{DOCTYPE, html};
use store::{TicketKind, derive_secret};

use crate::context::{ConsoleOptions, FormFields, RequestContext};
use crate::page::{Page, PageError, SIGNED_IN};
use crate::{openid, parts};

/// How long a sign-in link is valid.
pub const LINK_MINUTES: u64 = 5;
pub(crate) const SESSION_SECONDS: u64 = 14 * 86_400;
/// The name suffix of the cookie that holds the selected project. The cookie is only a preference,
/// so it is not signed.
pub(crate) const PROJECT_COOKIE_SUFFIX: &str = "-project";

/// Returns the path of a sign-in link for `caller`. `signer` is the cluster token or the caller's
/// key.
pub fn sign_in_path(signer: &Secret, caller: &Caller, now_ms: u64) -> String {
    let ticket = TicketKind::ConsoleLink.issue(signer, caller, now_ms + LINK_MINUTES * 60_000);
    format!("/sign-in?ticket={ticket}")
}

/// Returns an HTML page that redirects the browser to `link`.
pub fn forwarding_page(link: &str) -> String {
    html! { (DOCTYPE) title { "Cohort" } meta http-equiv="refresh" content={ "0; url=" (link) }; a href=(link) { "Open the console" } }
        .into_string()
}

/// Derives a cookie name that is unique to the cluster, because all ports of a host share cookies.
fn cookie_name(token: &Secret, suffix: &str) -> String {
    format!("{SESSION_COOKIE}{:.8}{suffix}", derive_secret(token, "name of the cookie").reveal())
}

/// Formats a `Set-Cookie` value. Session cookies have no `suffix`; console and app sessions differ
/// by path.
pub(crate) fn format_cookie(
    options: &ConsoleOptions,
    suffix: &str,
    path: &str,
    value: &str,
    seconds: u64,
) -> String {
    // Use the oldest key, so that the cookie's name survives a renewal of the token.
    let name = cookie_name(&options.keys.key_at(0), suffix);
    let secure = if options.is_encrypted { "; Secure" } else { "" };
    format!("{name}={value}; Path={path}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

/// Returns the values of this cluster's cookies with the given name suffix.
pub(crate) fn cookie_values(
    options: &ConsoleOptions,
    suffix: &str,
    headers: &HeaderMap,
) -> Vec<String> {
    let prefix = format!("{}=", cookie_name(&options.keys.key_at(0), suffix));
    let cookie_headers =
        headers.get_all(header::COOKIE).iter().map(|it| String::from_utf8_lossy(it.as_bytes()));
    let joined_cookies = cookie_headers.collect::<Vec<_>>().join(";");
    joined_cookies
        .split(';')
        .filter_map(|it| it.trim().strip_prefix(&prefix))
        .map(str::to_owned)
        .collect()
}

/// Returns the caller identified by a valid session cookie of type `session`.
pub(crate) fn session_caller(
    options: &ConsoleOptions,
    session: TicketKind<'_>,
    headers: &HeaderMap,
) -> Option<Caller> {
    cookie_values(options, "", headers)
        .iter()
        .find_map(|it| session.authenticate(&options.keys, it, now_ms()))
}

/// A request whose caller is not known yet.
pub(crate) struct UnauthenticatedRequest {
    pub(crate) options: Arc<ConsoleOptions>,
    pub(crate) gate: AccessGate,
    /// A caller with only the client's address filled in.
    pub(crate) anonymous_caller: Caller,
    /// The method and path, for the audit log.
    action: String,
}

impl FromRequestParts<Arc<ConsoleOptions>> for UnauthenticatedRequest {
    type Rejection = PageError;

    async fn from_request_parts(
        parts: &mut Parts,
        options: &Arc<ConsoleOptions>,
    ) -> Result<Self, PageError> {
        Ok(Self {
            options: Arc::clone(options),
            gate: AccessGate::from_extensions(&parts.extensions)?,
            anonymous_caller: Caller::default()
                .with_source(Frontend::Console, gate::peer_ip(&parts.extensions)),
            action: format!("{} {}", parts.method, parts.uri.path()),
        })
    }
}

impl UnauthenticatedRequest {
    /// Rejects the request's credentials and records this in the audit log.
    pub(crate) fn reject(&self, reason: &str) -> AccessError {
        self.gate.reject_unauthenticated(&self.anonymous_caller, &self.action, reason)
    }

    /// Authorizes a ticket's caller, if the user or key is still valid.
    pub(crate) async fn authorize(
        &self,
        claimed_caller: &Caller,
    ) -> Result<AuthorizedRequest, AccessError> {
        // Whoever holds an API key or a job's key can sign a ticket with any username. Ignore the
        // name in such tickets, because the key identifies the user.
        let trusts_name =
            !matches!(claimed_caller.auth_method, AuthMethod::Key(_) | AuthMethod::Job(_));
        let user = if trusts_name { claimed_caller.user.clone() } else { String::new() };
        let caller = Caller {
            user,
            auth_method: claimed_caller.auth_method.clone(),
            ..self.anonymous_caller.clone()
        };

        let authorization = self.gate.admit(caller, &self.action).await?;
        authorization.authorize(AccessRequest::AnyUser).await?;
        Ok(authorization)
    }

    /// Starts a session that lasts `seconds`.
    pub(crate) async fn sign_in(
        &self,
        claimed_caller: Result<Caller, AccessError>,
        seconds: u64,
    ) -> Response {
        let authorization = match async { self.authorize(&claimed_caller?).await }.await {
            Ok(authorization) => authorization,
            Err(rejection) => return self.sign_in_page(rejection),
        };
        authorization.audit_change("session");

        let expires_ms = now_ms() + seconds * 1_000;
        let session = TicketKind::ConsoleSession.issue(
            &self.options.keys.current_token(),
            authorization.caller(),
            expires_ms,
        );
        redirect_with_cookie(&self.options, &session, seconds)
    }

    /// Renders the reason for the rejection, with instructions for signing in.
    pub(crate) fn sign_in_page(&self, rejection: AccessError) -> Response {
        if rejection.status != StatusCode::UNAUTHORIZED {
            return PageError::from(rejection).into_response();
        }

        let has_users = self.gate.records().count(User::NAME) > 0;
        let body = html! {
            section.card.narrow {
                p { (parts::render_message(&rejection.message)) }
                (openid::sign_in_button(&self.options))
                p { "In a terminal with access to the cluster, run:" }
                pre { code { "cluster console" } }
                p.muted { "It opens a browser. " code { "cluster console --print" } " prints a link for a browser on another machine." }
            }
            @if has_users {
                form.card.narrow method="post" action="/sign-in" {
                    label { "Or enter your key" input type="password" name="key" required autocomplete="off"; }
                    button { "Sign in with a key" }
                }
            }
        };
        Page { status: rejection.status, ..Page::new("Sign in", body) }.into_response()
    }
}

fn redirect_with_cookie(options: &ConsoleOptions, value: &str, seconds: u64) -> Response {
    ([(header::SET_COOKIE, format_cookie(options, "", "/", value, seconds))], Redirect::to("/"))
        .into_response()
}

/// Returns the user's selected project, provided that it exists and the user has a role in it.
fn selected_project(
    options: &ConsoleOptions,
    authorization: &AuthorizedRequest,
    headers: &HeaderMap,
) -> String {
    let is_accessible = |project: &String| {
        authorization.permissions().has_role(Role::Viewer, project)
            && (project == DEFAULT_PROJECT
                || authorization.records().get_live(Project::NAME, project).is_some())
    };
    cookie_values(options, PROJECT_COOKIE_SUFFIX, headers)
        .into_iter()
        .find(is_accessible)
        .unwrap_or_default()
}

/// Middleware that attaches the request context to a signed-in request, and otherwise shows the
/// sign-in page.
pub(crate) async fn require_session(
    incoming: UnauthenticatedRequest,
    mut request: Request,
    next: Next,
) -> Response {
    let options = Arc::clone(&incoming.options);
    let auth_result = match session_caller(&options, TicketKind::ConsoleSession, request.headers())
    {
        Some(caller) => incoming.authorize(&caller).await,
        None => Err(incoming.reject("You are not signed in.")),
    };
    let authorization = match auth_result {
        Ok(authorization) => authorization,
        Err(rejection) => return incoming.sign_in_page(rejection),
    };

    let project = selected_project(&options, &authorization, request.headers());
    let caller = Caller { project, ..authorization.caller().clone() };
    let query = FormFields::parse(request.uri().query().unwrap_or_default().as_bytes());
    let gateway = request.extensions().get().cloned();
    let client = options.client.as_caller(caller.clone());
    let host = crate::guard::request_host(&request).to_owned();

    request.extensions_mut().insert(RequestContext {
        gateway,
        client,
        authorization,
        options,
        query,
        host,
    });
    SIGNED_IN.scope(caller, next.run(request)).await
}

/// Handles `GET /sign-in`, the link from `cluster console`.
pub(crate) async fn sign_in_with_link(
    incoming: UnauthenticatedRequest,
    RawQuery(query): RawQuery,
) -> Response {
    let query = FormFields::parse(query.unwrap_or_default().as_bytes());
    let ticket = query.get("ticket").unwrap_or_default();
    let claimed_caller = TicketKind::ConsoleLink
        .authenticate(&incoming.options.keys, ticket, now_ms())
        .ok_or_else(|| {
            incoming.reject(&format!(
            "This link is older than {LINK_MINUTES} minutes, incomplete, or for another cluster."
        ))
        });
    incoming.sign_in(claimed_caller, SESSION_SECONDS).await
}

/// Handles `POST /sign-in`, the form that takes a key.
pub(crate) async fn sign_in_with_key(incoming: UnauthenticatedRequest, form: Bytes) -> Response {
    let form = FormFields::parse(&form);
    let is_stray_pasted_char =
        |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '"' | '\'');
    let claimed_caller = incoming
        .gate
        .identify_caller(form.get("key").unwrap_or_default().trim_matches(is_stray_pasted_char));
    let claimed_caller = claimed_caller.ok_or_else(|| {
        incoming.reject("This is not a complete key for this cluster: expected the line that `cluster key create` prints.")
    });
    incoming.sign_in(claimed_caller, SESSION_SECONDS).await
}

pub(crate) async fn sign_out(context: RequestContext) -> Response {
    redirect_with_cookie(&context.options, "", 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_in_link_expires_and_is_not_valid_as_a_session() {
        let token = Secret::new("a");
        let ann = Caller::with_cluster_token("ann lee");
        let keys = store::SigningKeys::from_token(token.clone());
        let path = sign_in_path(&token, &ann, 1_000);
        let ticket = path.strip_prefix("/sign-in?ticket=").expect("a link");

        assert_eq!(TicketKind::ConsoleLink.authenticate(&keys, ticket, 300_999), Some(ann));
        assert_eq!(TicketKind::ConsoleLink.authenticate(&keys, ticket, 301_000), None);
        assert_eq!(TicketKind::ConsoleSession.authenticate(&keys, ticket, 1_000), None);
    }
}
