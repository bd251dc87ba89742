//! The routes of the console that lead a browser to the port of the apps.

use std::sync::Arc;

use api::{Name, now_ms};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Redirect, Response};
use gateway::AppsPort;
use maud::html;

use crate::guard;
use crate::page::{Page, Problem, Result};
use crate::visit::{ConsoleOptions, Visit};

/// For how long the link holds that a browser follows at once. The clocks of coordinators can differ.
const HAND_OVER_MS: u64 = 300_000;

/// `/apps/NAME`: opens an app for the user of the console's session.
pub(crate) async fn hand_over(
    visit: Visit,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response> {
    let name = name.parse::<Name>().map_err(|error| Problem::invalid(error.to_string()))?;
    super::allow(&visit.pass, name.as_str(), None).await?;
    let to = visit.query.only(&["to"]);
    // Otherwise the page of one app could get itself a session for any other.
    if request.headers().get("sec-fetch-site").is_some_and(|it| it != "same-origin" && it != "none")
    {
        let body = html! {
            section.card.narrow {
                p { "Another page has sent you here. Go on only if you wanted to open this app." }
                p { a href=(to.at(&format!("/apps/{name}"))) { "Open " (name) } }
            }
        };
        return Ok(Page::new(name.as_str(), body).into_response());
    }
    let link = store::app_link(
        &visit.options.keys.token(),
        name.as_str(),
        visit.pass.caller(),
        now_ms() + HAND_OVER_MS,
    );
    redirect(&visit.options, &request, &(link + &to.at("").replacen('?', "&", 1)))
}

/// `/open/NAME`: only the coordinator knows its port for apps, so signed links begin here.
pub(crate) async fn follow_link(
    State(options): State<Arc<ConsoleOptions>>,
    request: Request,
) -> Result<Response> {
    redirect(&options, &request, request.uri().path_and_query().map_or("/", |path| path.as_str()))
}

/// Keeps the host by which the browser has come, which may be the near end of `ssh -L`.
fn redirect(options: &ConsoleOptions, request: &Request, path: &str) -> Result<Response> {
    let Some(AppsPort(port)) = request.extensions().get::<AppsPort>() else {
        return Err(Problem::missing(
            "apps cannot be opened from this port: use that of http.listen",
        ));
    };
    let origin = match options.apps.url.as_str() {
        "" => {
            let (scheme, host) = (options.scheme(), guard::host(request));
            let name =
                host.rsplit_once(':').filter(|_| !host.ends_with(']')).map_or(host, |it| it.0);
            format!("{scheme}://{name}:{port}")
        }
        // The port leads on to the app's own host.
        url => url.replace('*', "open"),
    };
    Ok(Redirect::to(&format!("{origin}{path}")).into_response())
}
