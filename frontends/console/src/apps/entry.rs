//! Console routes that redirect a browser to the separate port that serves apps, such as
//! JupyterLab.

use std::sync::Arc;

use api::{Name, now_ms};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Redirect, Response};
use gateway::AppsPort;
use maud::html;

use crate::context::{ConsoleOptions, RequestContext};
use crate::guard;
use crate::page::{Page, PageError, Result};

/// The lifetime of the signed link. The browser follows it immediately, but coordinator clocks can
/// differ.
const LINK_LIFETIME_MS: u64 = 300_000;

/// Handles `/apps/NAME`: opens an app for the signed-in user.
pub(crate) async fn open_app(
    context: RequestContext,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response> {
    let name = name.parse::<Name>().map_err(|error| PageError::invalid(error.to_string()))?;
    super::authorize(&context.authorization, name.as_str(), None).await?;

    let target_query = context.query.select(&["to"]);
    // Require a click for cross-origin requests. Otherwise, one app's page could obtain a session
    // for any other app.
    if request.headers().get("sec-fetch-site").is_some_and(|it| it != "same-origin" && it != "none")
    {
        let body = html! {
            section.card.narrow {
                p { "Another page sent you here. Continue only if you wanted to open this app." }
                p { a href=(target_query.to_url(&format!("/apps/{name}"))) { "Open " (name) } }
            }
        };
        return Ok(Page::new(name.as_str(), body).into_response());
    }

    let link = store::app_link(
        &context.options.keys.current_token(),
        name.as_str(),
        context.authorization.caller(),
        now_ms() + LINK_LIFETIME_MS,
    );
    redirect_to_apps_port(
        &context.options,
        &request,
        &(link + &target_query.to_url("").replacen('?', "&", 1)),
    )
}

/// Handles `/open/NAME`. Signed links point to this console route, which redirects them, because
/// only the coordinator knows the number of its apps port.
pub(crate) async fn follow_link(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
) -> Result<Response> {
    redirect_to_apps_port(
        &options,
        &request,
        request.uri().path_and_query().map_or("/", |path| path.as_str()),
    )
}

/// Redirects to the apps port. By default this keeps the host that the browser used, which may be
/// the local end of `ssh -L`.
fn redirect_to_apps_port(
    options: &ConsoleOptions,
    request: &Request,
    path: &str,
) -> Result<Response> {
    let Some(AppsPort(port)) = request.extensions().get::<AppsPort>() else {
        return Err(PageError::not_found(
            "apps cannot be opened from this port: use the http.listen port",
        ));
    };

    let origin = match options.apps.url.as_str() {
        "" => {
            let scheme = options.scheme();
            let host = guard::request_host(request);
            let host_name =
                host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(host, |it| it.0);
            format!("{scheme}://{host_name}:{port}")
        }
        // Any subdomain works, because the apps port redirects to the app's own host.
        url => url.replace('*', "open"),
    };
    Ok(Redirect::to(&format!("{origin}{path}")).into_response())
}
