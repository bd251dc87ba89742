//! Signing in. Links and cookies are signed with the cluster's token, so every coordinator accepts them and none stores them.
//! A session only says who calls. The gate checks at each request that this user or key still exists.

use std::sync::Arc;

use api::caller::{Caller, Front, Proof, Role};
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
use coordinator_core::rights::Action;
use gate::{Gate, Pass, Refused};
use maud::{DOCTYPE, html};
use store::{Ticket, derive_secret};

use crate::page::{Page, Problem, SIGNED_IN};
use crate::visit::{ConsoleOptions, Fields, Visit};
use crate::{openid, parts};

/// For how long a link signs in.
pub const LINK_MINUTES: u64 = 5;
pub(crate) const SESSION_SECONDS: u64 = 14 * 86_400;
/// How the name of the cookie with the chosen project ends. It is only a choice, so it is not signed.
pub(crate) const CHOICE: &str = "-project";

/// The path of a link that signs a caller in. `signer`: the cluster's token, or the caller's key.
pub fn sign_in_path(signer: &Secret, caller: &Caller, now_ms: u64) -> String {
    let ticket = Ticket::ConsoleLink.issue(signer, caller, now_ms + LINK_MINUTES * 60_000);
    format!("/sign-in?ticket={ticket}")
}

/// A page that leads a browser to a link.
pub fn forwarding_page(link: &str) -> String {
    html! { (DOCTYPE) title { "Cohort" } meta http-equiv="refresh" content={ "0; url=" (link) }; a href=(link) { "Open the console" } }
        .into_string()
}

/// All ports of a host share their cookies, so each cluster needs names of its own.
fn cookie_name(token: &Secret, ending: &str) -> String {
    format!("{SESSION_COOKIE}{:.8}{ending}", derive_secret(token, "name of the cookie").reveal())
}

/// The value of `Set-Cookie`. The names of sessions have no `ending`; those of the console and of apps differ in their paths.
pub(crate) fn cookie(
    options: &ConsoleOptions,
    (ending, path): (&str, &str),
    value: &str,
    seconds: u64,
) -> String {
    let (name, secure) = (
        cookie_name(&options.keys.at(0), ending),
        if options.is_encrypted { "; Secure" } else { "" },
    );
    format!("{name}={value}; Path={path}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

/// The values of the cookies whose name has this ending.
pub(crate) fn cookies(options: &ConsoleOptions, ending: &str, headers: &HeaderMap) -> Vec<String> {
    let prefix = format!("{}=", cookie_name(&options.keys.at(0), ending));
    let sent =
        headers.get_all(header::COOKIE).iter().map(|it| String::from_utf8_lossy(it.as_bytes()));
    let sent = sent.collect::<Vec<_>>().join(";");
    sent.split(';').filter_map(|it| it.trim().strip_prefix(&prefix)).map(str::to_owned).collect()
}

/// Who has sent a request with such a session.
pub(crate) fn caller(
    options: &ConsoleOptions,
    session: Ticket<'_>,
    headers: &HeaderMap,
) -> Option<Caller> {
    cookies(options, "", headers).iter().find_map(|it| session.caller(&options.keys, it, now_ms()))
}

/// A request whose caller is not known yet.
pub(crate) struct Arrival {
    pub(crate) options: Arc<ConsoleOptions>,
    pub(crate) gate: Gate,
    /// Nobody, at its address.
    pub(crate) unknown: Caller,
    /// Its action, for the audit log.
    what: String,
}

impl FromRequestParts<Arc<ConsoleOptions>> for Arrival {
    type Rejection = Problem;

    async fn from_request_parts(
        parts: &mut Parts,
        options: &Arc<ConsoleOptions>,
    ) -> Result<Self, Problem> {
        Ok(Self {
            options: Arc::clone(options),
            gate: Gate::of(&parts.extensions)?,
            unknown: Caller::default().at(Front::Console, gate::address(&parts.extensions)),
            what: format!("{} {}", parts.method, parts.uri.path()),
        })
    }
}

impl Arrival {
    /// Refuses it for its credentials, and notes that in the audit log.
    pub(crate) fn refuse(&self, why: &str) -> Refused {
        self.gate.refuse(&self.unknown, &self.what, why)
    }

    /// Lets in the caller of a ticket, if its user or key still holds.
    pub(crate) async fn admit(&self, shown: &Caller) -> Result<Pass, Refused> {
        // A key can sign any name.
        let is_named = !matches!(shown.proof, Proof::Key(_) | Proof::Job(_));
        let user = if is_named { shown.user.clone() } else { String::new() };
        let caller = Caller { user, proof: shown.proof.clone(), ..self.unknown.clone() };
        let pass = self.gate.admit(caller, &self.what).await?;
        pass.allow(Action::Enter).await?;
        Ok(pass)
    }

    /// Begins a session.
    pub(crate) async fn sign_in(&self, shown: Result<Caller, Refused>, seconds: u64) -> Response {
        let pass = match async { self.admit(&shown?).await }.await {
            Ok(pass) => pass,
            Err(refused) => return self.sign_in_page(refused),
        };
        pass.changed("session");
        let until_ms = now_ms() + seconds * 1_000;
        let session =
            Ticket::ConsoleSession.issue(&self.options.keys.token(), pass.caller(), until_ms);
        set_cookie(&self.options, &session, seconds)
    }

    /// Says why it was refused, and how to sign in.
    pub(crate) fn sign_in_page(&self, refused: Refused) -> Response {
        if refused.status != StatusCode::UNAUTHORIZED {
            return Problem::from(refused).into_response();
        }
        let has_users = self.gate.records().count(User::NAME) > 0;
        let body = html! {
            section.card.narrow {
                p { (parts::sentence(&refused.message)) }
                (openid::button(&self.options))
                p { "In a terminal that can use the cluster, run:" }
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
        Page { status: refused.status, ..Page::new("Sign in", body) }.into_response()
    }
}

fn set_cookie(options: &ConsoleOptions, value: &str, seconds: u64) -> Response {
    ([(header::SET_COOKIE, cookie(options, ("", "/"), value, seconds))], Redirect::to("/"))
        .into_response()
}

/// The project that the user has chosen, while it exists and the user has a role in it.
fn chosen(options: &ConsoleOptions, pass: &Pass, headers: &HeaderMap) -> String {
    let holds = |project: &String| {
        pass.rights().has(Role::Viewer, project)
            && (project == DEFAULT_PROJECT
                || pass.records().get_live(Project::NAME, project).is_some())
    };
    cookies(options, CHOICE, headers).into_iter().find(holds).unwrap_or_default()
}

/// Passes a request on with its [`Visit`], or says how to sign in.
pub(crate) async fn require(arrival: Arrival, mut request: Request, next: Next) -> Response {
    let options = Arc::clone(&arrival.options);
    let admitted = match caller(&options, Ticket::ConsoleSession, request.headers()) {
        Some(caller) => arrival.admit(&caller).await,
        None => Err(arrival.refuse("You are not signed in.")),
    };
    let pass = match admitted {
        Ok(pass) => pass,
        Err(refused) => return arrival.sign_in_page(refused),
    };
    let project = chosen(&options, &pass, request.headers());
    let caller = Caller { project, ..pass.caller().clone() };
    let query = Fields::parse(request.uri().query().unwrap_or_default().as_bytes());
    let (gateway, client) =
        (request.extensions().get().cloned(), options.client.as_caller(caller.clone()));
    let host = crate::guard::host(&request).to_owned();
    request.extensions_mut().insert(Visit { gateway, client, pass, options, query, host });
    SIGNED_IN.scope(caller, next.run(request)).await
}

/// `GET /sign-in`: with the link of `cluster console`.
pub(crate) async fn with_link(arrival: Arrival, RawQuery(query): RawQuery) -> Response {
    let query = Fields::parse(query.unwrap_or_default().as_bytes());
    let ticket = query.get("ticket").unwrap_or_default();
    let shown =
        Ticket::ConsoleLink.caller(&arrival.options.keys, ticket, now_ms()).ok_or_else(|| {
            arrival.refuse(&format!(
            "This link is older than {LINK_MINUTES} minutes, incomplete, or for another cluster."
        ))
        });
    arrival.sign_in(shown, SESSION_SECONDS).await
}

/// `POST /sign-in`: with a key.
pub(crate) async fn with_key(arrival: Arrival, form: Bytes) -> Response {
    let form = Fields::parse(&form);
    let is_noise = |it: char| it.is_whitespace() || matches!(it, '\u{feff}' | '"' | '\'');
    let shown = arrival.gate.identify(form.get("key").unwrap_or_default().trim_matches(is_noise));
    let shown = shown.ok_or_else(|| {
        arrival.refuse("This is not a whole key of this cluster: expected the line that `cluster key create` prints.")
    });
    arrival.sign_in(shown, SESSION_SECONDS).await
}

pub(crate) async fn sign_out(visit: Visit) -> Response {
    set_cookie(&visit.options, "", 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_expires_and_is_no_session() {
        let (token, ann) = (Secret::new("a"), Caller::token("ann lee"));
        let keys = store::SigningKeys::of_token(token.clone());
        let path = sign_in_path(&token, &ann, 1_000);
        let ticket = path.strip_prefix("/sign-in?ticket=").expect("a link");
        assert_eq!(Ticket::ConsoleLink.caller(&keys, ticket, 300_999), Some(ann));
        assert_eq!(Ticket::ConsoleLink.caller(&keys, ticket, 301_000), None);
        assert_eq!(Ticket::ConsoleSession.caller(&keys, ticket, 1_000), None);
    }
}
