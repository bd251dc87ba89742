//! The HTTP port that serves apps, such as JupyterLab. Each app has its own path prefix, and a
//! session cookie scoped to that prefix.

use std::sync::Arc;

use api::protocol::app::path_prefix;
use api::{Name, now_ms};
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use maud::{DOCTYPE, html};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use store::TicketKind;

use super::headers::{confine_response_headers, with_prefix};
use super::origin::{self, AppOrigin};
use super::{AppError, forward_request};
use crate::context::{ConsoleOptions, FormFields};
use crate::session::UnauthenticatedRequest;
use crate::{guard, session};

const SESSION_SECONDS: u64 = 12 * 3_600;
/// The reload interval of the page shown while an app is not responding.
const RETRY_SECONDS: &str = "2";
const PATH_ESCAPE_SET: &AsciiSet = &CONTROLS.add(b' ');
const OPEN_APP_HINT: &str = "Open the app from the console, or with a new link.";
const NO_ORIGIN_MESSAGE: &str = "With strict roles, each app needs its own hostname. An administrator can \
                         set http.apps_url in cluster.toml to a URL such as \
                         https://*.apps.example.org:7085. Or forward the ports with ssh, and open \
                         the console at localhost.";

/// Builds the router for the apps port.
pub fn apps_router(options: ConsoleOptions) -> Router {
    Router::new().fallback(handle_request).with_state(Arc::new(options))
}

async fn handle_request(auth_context: UnauthenticatedRequest, request: Request) -> Response {
    // The host and origin check also covers WebSockets.
    let options = &*auth_context.options;
    let host = [guard::request_host(&request).to_owned()];
    let is_app_host = origin::is_app_host(&options.apps.url, &host[0]);
    // An app's own host name is not in the configured list, so allow it explicitly.
    let hosts = if is_app_host { &host[..] } else { &options.hosts[..] };
    if let Some(reason) = guard::rejection_reason(hosts, &request) {
        return message_page(StatusCode::FORBIDDEN, &reason);
    }

    let path = request.uri().path();
    let linked_app = path.strip_prefix("/open/").and_then(|name| name.parse::<Name>().ok());
    let is_link = linked_app.is_some();
    let Some(name) = linked_app.or_else(|| app_from_path(path)) else {
        return redirect_unprefixed(&request);
    };

    let origin = origin::resolve(options, &auth_context.gate.records(), &request, name.as_str());
    match origin {
        AppOrigin::Current if is_link => start_session(&auth_context, name.as_str(), request.uri()),
        AppOrigin::Current => proxy_to_app(&auth_context, name.as_str(), request).await,
        AppOrigin::Redirect(origin) => {
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            Redirect::temporary(&format!("{origin}{path}")).into_response()
        }
        AppOrigin::Unknown => waiting_page(&format!("there is no app `{name}`")),
        AppOrigin::Unavailable => message_page(StatusCode::CONFLICT, NO_ORIGIN_MESSAGE),
    }
}

fn waiting_page(reason: &str) -> Response {
    let message = format!("{reason}. This page opens it as soon as it responds.");
    ([(header::REFRESH, RETRY_SECONDS)], message_page(StatusCode::SERVICE_UNAVAILABLE, &message))
        .into_response()
}

/// Returns the app whose prefix `path` is under.
fn app_from_path(path: &str) -> Option<Name> {
    path.strip_prefix("/apps/")?.split_once('/')?.0.parse().ok()
}

/// Exchanges a signed link for a session cookie.
fn start_session(auth_context: &UnauthenticatedRequest, name: &str, uri: &Uri) -> Response {
    let options = &*auth_context.options;
    let query = FormFields::parse(uri.query().unwrap_or_default().as_bytes());
    let ticket = query.get("ticket").unwrap_or_default();
    let Some(caller) = TicketKind::AppLink(name).authenticate(&options.keys, ticket, now_ms())
    else {
        let message = format!(
            "This link has expired, is incomplete, or is for another cluster. {OPEN_APP_HINT}"
        );
        return rejection_page(&auth_context.reject(&message));
    };

    let prefix = path_prefix(name);
    let expires_ms = now_ms() + SESSION_SECONDS * 1_000;
    let session =
        TicketKind::AppSession(name).issue(&options.keys.current_token(), &caller, expires_ms);
    let target = query.get("to").unwrap_or_default().trim_start_matches('/');
    let target = format!("{prefix}{}", utf8_percent_encode(target, PATH_ESCAPE_SET));
    let cookie = session::format_cookie(options, "", &prefix, &session, SESSION_SECONDS);
    ([(header::SET_COOKIE, cookie)], Redirect::to(&target)).into_response()
}

async fn proxy_to_app(
    auth_context: &UnauthenticatedRequest,
    name: &str,
    mut request: Request,
) -> Response {
    let options = &*auth_context.options;
    let Some(caller) =
        session::session_caller(options, TicketKind::AppSession(name), request.headers())
    else {
        let message = format!("You are not signed in to `{name}`. {OPEN_APP_HINT}");
        return rejection_page(&auth_context.reject(&message));
    };
    let authorization = match auth_context.authorize(&caller).await {
        Ok(authorization) => authorization,
        Err(rejection) => return rejection_page(&rejection),
    };

    gateway::strip_session_cookies(request.headers_mut());
    let scheme = origin::scheme(options);
    request.headers_mut().insert("x-forwarded-proto", HeaderValue::from_static(scheme));

    match forward_request(options, &authorization, name, &caller.user, request).await {
        Ok(mut response) => {
            confine_response_headers(response.headers_mut(), &path_prefix(name));
            response
        }
        Err(AppError::Forbidden(rejection)) => rejection_page(&rejection),
        Err(AppError::Failed(message)) => message_page(StatusCode::BAD_GATEWAY, &message),
        Err(AppError::Starting(message) | AppError::Gone(message)) => waiting_page(&message),
    }
}

/// Redirects a path without an app prefix. Some apps, such as Label Studio, omit the prefix from a
/// few links, so the app is inferred from the referrer.
fn redirect_unprefixed(request: &Request) -> Response {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let referer = request.headers().get(header::REFERER);
    let referer = referer.and_then(|it| Uri::try_from(it.as_bytes()).ok());

    let target = match app_from_path(&format!("{}/", request.uri().path())) {
        Some(name) => path_prefix(name.as_str()),
        None => match referer.and_then(|referer| app_from_path(referer.path())) {
            Some(name) => with_prefix(&path_prefix(name.as_str()), path),
            None => {
                return message_page(
                    StatusCode::NOT_FOUND,
                    &format!("This port only serves apps. {OPEN_APP_HINT}"),
                );
            }
        },
    };
    Redirect::temporary(&target).into_response()
}

fn rejection_page(rejection: &gate::AccessError) -> Response {
    message_page(rejection.status, &rejection.message)
}

/// Renders an unstyled message, because this port does not serve the console's stylesheets.
fn message_page(status: StatusCode, message: &str) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta name="color-scheme" content="light dark"; title { "Cohort" } }
            body { p role="status" { (message) } }
        }
    };

    let headers = [
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'"),
    ];
    (status, headers, Html(page.into_string())).into_response()
}
