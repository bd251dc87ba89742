//! Signing in. Links and cookies are signed with the cluster's token, so every coordinator accepts them and none stores them.

use std::sync::Arc;

use api::protocol::connect::SESSION_COOKIE;
use api::{Secret, now_ms};
use axum::extract::{RawQuery, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{DOCTYPE, html};
use store::{Ticket, derive_secret};

use crate::page::Page;
use crate::visit::{ConsoleOptions, Fields, Visit};

/// For how long a link signs in.
pub const LINK_MINUTES: u64 = 5;
const SESSION_SECONDS: u64 = 14 * 86_400;

/// The path of a link that signs a user in.
pub fn sign_in_path(token: &Secret, user: &str, now_ms: u64) -> String {
    format!(
        "/sign-in?ticket={}",
        Ticket::ConsoleLink.issue(token, user, now_ms + LINK_MINUTES * 60_000)
    )
}

/// A page that leads a browser to a link.
pub fn forwarding_page(link: &str) -> String {
    html! { (DOCTYPE) title { "Cohort" } meta http-equiv="refresh" content={ "0; url=" (link) }; a href=(link) { "Open the console" } }
        .into_string()
}

/// All ports of a host share their cookies, so each cluster needs a name of its own.
fn cookie_name(token: &Secret) -> String {
    format!("{SESSION_COOKIE}{:.8}", derive_secret(token, "name of the cookie").reveal())
}

/// The value of `Set-Cookie` for a session. Those of the console and of apps differ in their paths.
pub(crate) fn cookie(options: &ConsoleOptions, path: &str, value: &str, seconds: u64) -> String {
    let (name, secure) =
        (cookie_name(&options.token), if options.is_encrypted { "; Secure" } else { "" });
    format!("{name}={value}; Path={path}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

fn set_cookie(options: &ConsoleOptions, value: &str, seconds: u64) -> Response {
    ([(header::SET_COOKIE, cookie(options, "/", value, seconds))], Redirect::to("/"))
        .into_response()
}

/// Who has sent a request with such a session.
pub(crate) fn user(
    options: &ConsoleOptions,
    session: Ticket<'_>,
    headers: &HeaderMap,
) -> Option<String> {
    let prefix = format!("{}=", cookie_name(&options.token));
    let sent =
        headers.get_all(header::COOKIE).iter().map(|it| String::from_utf8_lossy(it.as_bytes()));
    let sent = sent.collect::<Vec<_>>().join(";");
    sent.split(';').find_map(|cookie| {
        session.user(&options.token, cookie.trim().strip_prefix(&prefix)?, now_ms())
    })
}

/// Passes a request on with its [`Visit`], or says how to sign in.
pub(crate) async fn require(
    State(options): State<Arc<ConsoleOptions>>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(user) = user(&options, Ticket::ConsoleSession, request.headers()) else {
        return refuse("You are not signed in.");
    };
    let query = Fields::parse(request.uri().query().unwrap_or_default().as_bytes());
    let gateway = request.extensions().get().cloned();
    request.extensions_mut().insert(Visit {
        gateway,
        client: options.client.as_user(&user),
        user,
        options,
        query,
    });
    next.run(request).await
}

pub(crate) async fn sign_in(
    State(options): State<Arc<ConsoleOptions>>,
    RawQuery(query): RawQuery,
) -> Response {
    let query = Fields::parse(query.unwrap_or_default().as_bytes());
    let Some(user) =
        Ticket::ConsoleLink.user(&options.token, query.get("ticket").unwrap_or_default(), now_ms())
    else {
        return refuse(&format!(
            "This link is older than {LINK_MINUTES} minutes, incomplete, or for another cluster."
        ));
    };
    let session =
        Ticket::ConsoleSession.issue(&options.token, &user, now_ms() + SESSION_SECONDS * 1_000);
    set_cookie(&options, &session, SESSION_SECONDS)
}

pub(crate) async fn sign_out(visit: Visit) -> Response {
    set_cookie(&visit.options, "", 0)
}

fn refuse(why: &str) -> Response {
    let body = html! {
        section.card.narrow {
            p { (why) " Run this where you use the cluster:" }
            pre { code { "cluster console" } }
            p.muted { "It opens a browser. " code { "cluster console --print" } " prints a link for a browser on another machine." }
        }
    };
    Page { status: StatusCode::UNAUTHORIZED, ..Page::new("Sign in", body) }.into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_expires_and_is_no_session() {
        let token = Secret::new("a");
        let path = sign_in_path(&token, "ann lee", 1_000);
        let ticket = path.strip_prefix("/sign-in?ticket=").expect("a link");
        assert_eq!(Ticket::ConsoleLink.user(&token, ticket, 300_999).as_deref(), Some("ann lee"));
        assert_eq!(Ticket::ConsoleLink.user(&token, ticket, 301_000), None);
        assert_eq!(Ticket::ConsoleSession.user(&token, ticket, 1_000), None);
    }
}
