//! Apps: commands whose programs answer HTTP, such as JupyterLab. This file finds them and sends them requests.
//!
//! Browsers reach them at a second port ([`port`]), so their scripts cannot act as the console. [`entry`] leads there.

mod entry;
mod headers;
mod origin;
mod port;

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::caller::Role;
use api::config::TlsSection;
use api::protocol::app::{SECRET_HEADER, USER_HEADER, prefix};
use api::spec::command::KIND_COMMAND;
use api::{Name, Secret, Spec};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use client::ClientError;
use coordinator_core::Records;
use coordinator_core::rights::{Action, Rights};
use gate::{Pass, Refused};
use gateway::{Failure, Relay, TlsError};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

pub(crate) use self::entry::{follow_link, hand_over};
pub use self::port::apps_router;
use crate::visit::{ConsoleOptions, Visit};

/// For how long the place of an app is used without asking the leader again.
const FRESH: Duration = Duration::from_secs(2);
/// How long to wait for the leader then. Apps that run need none.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// The way to the apps of a cluster.
pub struct Apps {
    relay: Relay,
    /// `http.apps_url`, without a `/` at its end.
    url: String,
    known: Mutex<HashMap<String, (Instant, Place)>>,
}

#[derive(Clone)]
struct Place {
    /// The id of its command.
    id: Name,
    address: SocketAddr,
    secret: Secret,
}

/// Why an app gives no answer.
#[derive(Debug)]
pub(crate) enum NoAnswer {
    /// It may answer soon.
    Starting(String),
    /// It has ended, or there is none.
    Ended(String),
    /// The request may have reached it.
    Failed(String),
    /// The caller may not use it.
    Refused(Refused),
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Starting(text)
        | Self::Ended(text)
        | Self::Failed(text)
        | Self::Refused(Refused { message: text, .. })) = self;
        f.write_str(text)
    }
}

impl Apps {
    /// `url`: `http.apps_url` of cluster.toml.
    ///
    /// # Errors
    /// If the certificates cannot be used.
    pub fn new(tls: &TlsSection, url: &str) -> Result<Self, TlsError> {
        let url = url.trim_end_matches('/').to_owned();
        Ok(Self { relay: Relay::new(tls)?, url, known: Mutex::default() })
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, (Instant, Place)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Asks the leader where an app answers.
async fn look_up(options: &ConsoleOptions, name: &str) -> Result<Place, NoAnswer> {
    let command =
        options.client.workload(KIND_COMMAND, name).await.map_err(|error| match error {
            // Its message suggests the names of all projects.
            ClientError::NotFound(_) => NoAnswer::Ended(format!("there is no app `{name}`")),
            error => NoAnswer::Failed(error.to_string()),
        })?;
    if !matches!(&command.spec, Spec::Command(spec) if spec.app && spec.name.as_str() == name) {
        return Err(NoAnswer::Ended(format!("the command `{name}` is not an app")));
    }
    let status = &command.status;
    let state = format!("{}: {}", status.phase, status.reason);
    match status.app {
        _ if status.phase.is_terminal() => {
            Err(NoAnswer::Ended(format!("`{name}` has ended ({state})")))
        }
        None => Err(NoAnswer::Starting(format!("`{name}` is not ready yet ({state})"))),
        Some(address) => {
            let key = options.keys.at(status.submitted_ms);
            let secret = store::app_secret(&key, &command.id, status.generation);
            Ok(Place { id: command.id, address, secret })
        }
    }
}

async fn find(options: &ConsoleOptions, name: &str) -> Result<Place, NoAnswer> {
    let known = options.apps.known().get(name).cloned();
    let found = match known {
        Some((when, place)) if when.elapsed() < FRESH => return Ok(place),
        Some((_, place)) => match tokio::time::timeout(LEADER_WAIT, look_up(options, name)).await {
            Err(_) | Ok(Err(NoAnswer::Failed(_))) => Ok(place),
            Ok(found) => found,
        },
        None => look_up(options, name).await,
    };
    match &found {
        Ok(place) => options.apps.known().insert(name.to_owned(), (Instant::now(), place.clone())),
        Err(_) => options.apps.known().remove(name),
    };
    found
}

/// An app runs code in its project, so it needs the role member. `id`: that of its command, if that has answered.
async fn allow(pass: &Pass, name: &str, id: Option<&Name>) -> Result<(), Refused> {
    let rule = |rights: &Rights, records: &Records| {
        let named = || coordinator_core::locate(records, KIND_COMMAND, name).map(|key| key.id);
        match id.map(Name::to_string).or_else(named) {
            Some(id) => Ok(rights.allow(records, Action::Workload(Role::Member, &id))?),
            None => Ok(()),
        }
    };
    pass.decide(&format!("{KIND_COMMAND}/{name}"), rule).await
}

/// Sends a request whose path has the app's prefix. `user`: who the app is told has sent it.
async fn send(
    options: &ConsoleOptions,
    pass: &Pass,
    name: &str,
    user: &str,
    mut request: Request,
) -> Result<Response, NoAnswer> {
    let found = find(options, name).await;
    allow(pass, name, found.as_ref().ok().map(|place| &place.id))
        .await
        .map_err(NoAnswer::Refused)?;
    let Place { address, secret, .. } = found?;
    let user = utf8_percent_encode(user, NON_ALPHANUMERIC).to_string();
    for (header, value) in [(SECRET_HEADER, secret.reveal()), (USER_HEADER, user.as_str())] {
        let value = HeaderValue::from_str(value).map_err(|it| NoAnswer::Failed(it.to_string()))?;
        request.headers_mut().insert(header, value);
    }
    options.apps.relay.pass(address, request).await.map_err(|failure| {
        let text = format!("`{name}` {failure}");
        let Failure::Unreachable(_) = failure else { return NoAnswer::Failed(text) };
        options.apps.known().remove(name);
        NoAnswer::Starting(text)
    })
}

impl Visit {
    /// Sends a request to the app with this name. Its path gets the app's prefix.
    pub(crate) async fn ask_app(
        &self,
        name: &str,
        mut request: Request,
    ) -> Result<Response, NoAnswer> {
        let path = request.uri().path_and_query().map_or("", |path| path.as_str());
        let path = format!("{}{}", prefix(name), path.trim_start_matches('/'));
        *request.uri_mut() =
            path.parse().map_err(|_| NoAnswer::Failed(format!("`{path}` is not a valid path")))?;
        send(&self.options, &self.pass, name, &self.pass.caller().user, request).await
    }
}
