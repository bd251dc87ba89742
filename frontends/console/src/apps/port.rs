//! The port of the apps. Each app has a prefix there, and a session of its own whose cookie is sent only below it.

use std::sync::Arc;

use api::protocol::app::prefix;
use api::{Name, now_ms};
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use maud::{DOCTYPE, html};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use store::Ticket;

use super::headers::{confine, within};
use super::origin::{self, Origin};
use super::{NoAnswer, send};
use crate::session::Arrival;
use crate::visit::{ConsoleOptions, Fields};
use crate::{guard, session};

const SESSION_SECONDS: u64 = 12 * 3_600;
/// How often the page of an app that does not answer is loaded again.
const RETRY_SECONDS: &str = "2";
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ');
const HOW_TO_OPEN: &str = "Open the app from the console, or with a new link.";
const NO_ORIGIN: &str = "With strict roles, each app needs a host name of its own. An administrator sets http.apps_url \
                         in cluster.toml to an address such as https://*.apps.example.org:7085. Or forward the ports \
                         with ssh, and open the console at localhost.";

/// All that answers at the port of the apps.
pub fn apps_router(options: ConsoleOptions) -> Router {
    Router::new().fallback(answer).with_state(Arc::new(options))
}

async fn answer(arrival: Arrival, request: Request) -> Response {
    // WebSockets have an origin, too.
    let (options, host) = (&*arrival.options, [guard::host(&request).to_owned()]);
    let is_of_app = origin::is_of_app(&options.apps.url, &host[0]);
    let hosts = if is_of_app { &host[..] } else { &options.hosts[..] };
    if let Some(mistake) = guard::refusal(hosts, &request) {
        return page(StatusCode::FORBIDDEN, &mistake);
    }
    let path = request.uri().path();
    let opened = path.strip_prefix("/open/").and_then(|name| name.parse::<Name>().ok());
    let is_link = opened.is_some();
    let Some(name) = opened.or_else(|| app_of(path)) else { return stray(&request) };
    let origin = origin::of(options, &arrival.gate.records(), &request, name.as_str());
    match origin {
        Origin::Here if is_link => enter(&arrival, name.as_str(), request.uri()),
        Origin::Here => pass(&arrival, name.as_str(), request).await,
        Origin::At(origin) => {
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            Redirect::temporary(&format!("{origin}{path}")).into_response()
        }
        Origin::Unknown => wait(&format!("there is no app `{name}`")),
        Origin::Unavailable => page(StatusCode::CONFLICT, NO_ORIGIN),
    }
}

fn wait(why: &str) -> Response {
    let text = format!("{why}. This page opens it as soon as it answers.");
    ([(header::REFRESH, RETRY_SECONDS)], page(StatusCode::SERVICE_UNAVAILABLE, &text))
        .into_response()
}

/// The app in whose prefix a path is.
fn app_of(path: &str) -> Option<Name> {
    path.strip_prefix("/apps/")?.split_once('/')?.0.parse().ok()
}

/// Exchanges a link for a session.
fn enter(arrival: &Arrival, name: &str, uri: &Uri) -> Response {
    let options = &*arrival.options;
    let query = Fields::parse(uri.query().unwrap_or_default().as_bytes());
    let ticket = query.get("ticket").unwrap_or_default();
    let Some(caller) = Ticket::AppLink(name).caller(&options.keys, ticket, now_ms()) else {
        let text = format!(
            "This link has expired, is incomplete, or is for another cluster. {HOW_TO_OPEN}"
        );
        return refusal(&arrival.refuse(&text));
    };
    let (prefix, until_ms) = (prefix(name), now_ms() + SESSION_SECONDS * 1_000);
    let session = Ticket::AppSession(name).issue(&options.keys.token(), &caller, until_ms);
    let to = query.get("to").unwrap_or_default().trim_start_matches('/');
    let to = format!("{prefix}{}", utf8_percent_encode(to, ESCAPED));
    let cookie = session::cookie(options, ("", &prefix), &session, SESSION_SECONDS);
    ([(header::SET_COOKIE, cookie)], Redirect::to(&to)).into_response()
}

async fn pass(arrival: &Arrival, name: &str, mut request: Request) -> Response {
    let options = &*arrival.options;
    let Some(caller) = session::caller(options, Ticket::AppSession(name), request.headers()) else {
        let text = format!("You are not signed in to `{name}`. {HOW_TO_OPEN}");
        return refusal(&arrival.refuse(&text));
    };
    let pass = match arrival.admit(&caller).await {
        Ok(pass) => pass,
        Err(refused) => return refusal(&refused),
    };
    gateway::drop_sessions(request.headers_mut());
    let scheme = origin::scheme(options);
    request.headers_mut().insert("x-forwarded-proto", HeaderValue::from_static(scheme));
    match send(options, &pass, name, &caller.user, request).await {
        Ok(mut answer) => {
            confine(answer.headers_mut(), &prefix(name));
            answer
        }
        Err(NoAnswer::Refused(refused)) => refusal(&refused),
        Err(NoAnswer::Failed(text)) => page(StatusCode::BAD_GATEWAY, &text),
        Err(NoAnswer::Starting(text) | NoAnswer::Ended(text)) => wait(&text),
    }
}

/// Some programs, such as Label Studio, leave their prefix out of a few links. The page that has the link tells whose it is.
fn stray(request: &Request) -> Response {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let referer = request.headers().get(header::REFERER);
    let referer = referer.and_then(|it| Uri::try_from(it.as_bytes()).ok());
    let to = match app_of(&format!("{}/", request.uri().path())) {
        Some(name) => prefix(name.as_str()),
        None => match referer.and_then(|referer| app_of(referer.path())) {
            Some(name) => within(&prefix(name.as_str()), path),
            None => {
                return page(
                    StatusCode::NOT_FOUND,
                    &format!("This port has only apps. {HOW_TO_OPEN}"),
                );
            }
        },
    };
    Redirect::temporary(&to).into_response()
}

fn refusal(refused: &gate::Refused) -> Response {
    page(refused.status, &refused.message)
}

/// The styles of the console are not at this port.
fn page(status: StatusCode, text: &str) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta name="color-scheme" content="light dark"; title { "Cohort" } }
            body { p role="status" { (text) } }
        }
    };
    let headers = [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'"),
    ];
    (status, headers, Html(page.into_string())).into_response()
}
