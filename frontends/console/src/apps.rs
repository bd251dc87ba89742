//! Locates apps and forwards requests to them. An app is a command (a workload that runs a user's
//! program) that serves HTTP, such as JupyterLab.
//!
//! Browsers reach apps on a separate port, which the [`port`] module serves, so that an app's
//! scripts cannot act as the console. The routes in [`entry`] redirect to that port.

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
use api::protocol::app::{SECRET_HEADER, USER_HEADER, path_prefix};
use api::spec::command::KIND_COMMAND;
use api::{Name, Secret, WorkloadSpec};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::response::Response;
use client::ClientError;
use coordinator_core::Records;
use coordinator_core::permissions::{AccessRequest, Permissions};
use gate::{AccessError, AuthorizedRequest};
use gateway::{ReplicaError, ReverseProxy, TlsError};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

pub(crate) use self::entry::{follow_link, open_app};
pub use self::port::apps_router;
use crate::context::{ConsoleOptions, RequestContext};

/// How long an app's location is cached before the leader is queried again.
const LOCATION_CACHE_TTL: Duration = Duration::from_secs(2);
/// How long a refresh waits for the leader before reusing the cached location. Running apps do not
/// need a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Proxies requests to the cluster's apps.
pub struct AppProxy {
    reverse_proxy: ReverseProxy,
    /// `http.apps_url`, without a trailing `/`.
    url: String,
    /// The cached location of each app by name, with the time at which it was cached.
    locations: Mutex<HashMap<String, (Instant, AppLocation)>>,
}

#[derive(Clone)]
struct AppLocation {
    /// The ID of the command that runs the app.
    id: Name,
    address: SocketAddr,
    secret: Secret,
}

/// The reason a request to an app got no response.
#[derive(Debug)]
pub(crate) enum AppError {
    /// The app is not ready yet.
    Starting(String),
    /// The app has exited or does not exist.
    Gone(String),
    /// The request failed, but may have reached the app.
    Failed(String),
    /// The caller may not use the app.
    Forbidden(AccessError),
}

impl fmt::Display for AppError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Starting(message)
        | Self::Gone(message)
        | Self::Failed(message)
        | Self::Forbidden(AccessError { message, .. })) = self;
        f.write_str(message)
    }
}

impl AppProxy {
    /// Creates a proxy. `url` is `http.apps_url` from cluster.toml.
    ///
    /// # Errors
    /// If the certificates cannot be used.
    pub fn new(tls: &TlsSection, url: &str) -> Result<Self, TlsError> {
        let url = url.trim_end_matches('/').to_owned();
        Ok(Self { reverse_proxy: ReverseProxy::new(tls)?, url, locations: Mutex::default() })
    }

    fn lock_locations(&self) -> MutexGuard<'_, HashMap<String, (Instant, AppLocation)>> {
        self.locations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Queries the leader for an app's location.
async fn query_leader(options: &ConsoleOptions, name: &str) -> Result<AppLocation, AppError> {
    let command =
        options.client.workload(KIND_COMMAND, name).await.map_err(|error| match error {
            // Replace the original message, whose suggestions would leak names from other projects.
            ClientError::NotFound(_) => AppError::Gone(format!("there is no app `{name}`")),
            error => AppError::Failed(error.to_string()),
        })?;
    if !matches!(&command.spec, WorkloadSpec::Command(spec) if spec.serves_pages() && spec.name.as_str() == name)
    {
        return Err(AppError::Gone(format!("the command `{name}` is not an app")));
    }

    let status = &command.status;
    let state = format!("{}: {}", status.phase, status.reason);
    match status.app {
        _ if status.phase.is_terminal() => {
            Err(AppError::Gone(format!("`{name}` has finished ({state})")))
        }
        None => Err(AppError::Starting(format!("`{name}` is not ready yet ({state})"))),
        Some(address) => {
            let key = options.keys.key_at(status.submitted_ms);
            let secret = store::app_secret(&key, &command.id, status.generation);
            Ok(AppLocation { id: command.id, address, secret })
        }
    }
}

async fn locate_app(options: &ConsoleOptions, name: &str) -> Result<AppLocation, AppError> {
    let cached = options.apps.lock_locations().get(name).cloned();
    let lookup = match cached {
        Some((cached_at, location)) if cached_at.elapsed() < LOCATION_CACHE_TTL => {
            return Ok(location);
        }
        Some((_, location)) => {
            match tokio::time::timeout(LEADER_TIMEOUT, query_leader(options, name)).await {
                Err(_) | Ok(Err(AppError::Failed(_))) => Ok(location),
                Ok(lookup) => lookup,
            }
        }
        None => query_leader(options, name).await,
    };

    match &lookup {
        Ok(location) => options
            .apps
            .lock_locations()
            .insert(name.to_owned(), (Instant::now(), location.clone())),
        Err(_) => options.apps.lock_locations().remove(name),
    };
    lookup
}

/// Requires the member role, because an app runs code in its project. `id` is the ID of the app's
/// command, if it was located.
async fn authorize(
    auth: &AuthorizedRequest,
    name: &str,
    id: Option<&Name>,
) -> Result<(), AccessError> {
    let rule = |permissions: &Permissions, records: &Records| {
        let id_by_name =
            || coordinator_core::locate_record(records, KIND_COMMAND, name).map(|key| key.id);
        match id.map(Name::to_string).or_else(id_by_name) {
            Some(id) => {
                Ok(permissions.authorize(records, AccessRequest::Workload(Role::Member, &id))?)
            }
            None => Ok(()),
        }
    };
    auth.authorize_with(&format!("{KIND_COMMAND}/{name}"), rule).await
}

/// Forwards a request whose path already has the app's prefix. `user` is reported to the app as the
/// sender.
async fn forward_request(
    options: &ConsoleOptions,
    auth: &AuthorizedRequest,
    name: &str,
    user: &str,
    mut request: Request,
) -> Result<Response, AppError> {
    let lookup = locate_app(options, name).await;
    authorize(auth, name, lookup.as_ref().ok().map(|location| &location.id))
        .await
        .map_err(AppError::Forbidden)?;

    let AppLocation { address, secret, .. } = lookup?;
    let user = utf8_percent_encode(user, NON_ALPHANUMERIC).to_string();
    for (header, value) in [(SECRET_HEADER, secret.reveal()), (USER_HEADER, user.as_str())] {
        let value =
            HeaderValue::from_str(value).map_err(|error| AppError::Failed(error.to_string()))?;
        request.headers_mut().insert(header, value);
    }

    options.apps.reverse_proxy.forward(address, request).await.map_err(|failure| {
        let message = format!("`{name}` {failure}");
        let ReplicaError::Unreachable(_) = failure else { return AppError::Failed(message) };
        options.apps.lock_locations().remove(name);
        AppError::Starting(message)
    })
}

impl RequestContext {
    /// Sends a request to the app `name`, prepending the app's prefix to the path.
    pub(crate) async fn send_to_app(
        &self,
        name: &str,
        mut request: Request,
    ) -> Result<Response, AppError> {
        let path = request.uri().path_and_query().map_or("", |path| path.as_str());
        let path = format!("{}{}", path_prefix(name), path.trim_start_matches('/'));
        *request.uri_mut() =
            path.parse().map_err(|_| AppError::Failed(format!("`{path}` is not a valid path")))?;
        forward_request(
            &self.options,
            &self.authorization,
            name,
            &self.authorization.caller().user,
            request,
        )
        .await
    }
}
