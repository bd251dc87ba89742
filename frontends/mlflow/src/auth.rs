//! Authenticates MLflow requests by their `Authorization` header. Cookies are ignored, so that a
//! web page cannot act as a user who is signed in to the console.

use api::TaskId;
use api::caller::{self, AuthMethod, Frontend};
use api::records::DEFAULT_PROJECT;
use axum::extract::FromRequestParts;
use axum::http::header;
use axum::http::request::Parts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::ClusterClient;
use coordinator_core::permissions::{AccessRequest, project_of_workload, roles_enabled};
use gate::{AccessGate, AuthorizedRequest};
use store::{Store, TrackingIdentity};

use crate::MlflowOptions;
use crate::error::{MlflowError, Result};

/// An authenticated caller.
pub(crate) struct MlflowCaller {
    /// A client that acts as this user.
    pub(crate) client: ClusterClient,
    pub(crate) user: String,
    /// The store that holds the artifacts.
    pub(crate) store: Store,
    /// Checks permissions for artifact requests, which do not go through the leader.
    pub(crate) authorization: AuthorizedRequest,
    /// The calling process, if it belongs to a workload on the cluster. `None` for an outside
    /// client.
    pub(crate) task: Option<TaskId>,
}

impl FromRequestParts<MlflowOptions> for MlflowCaller {
    type Rejection = MlflowError;

    async fn from_request_parts(head: &mut Parts, options: &MlflowOptions) -> Result<Self> {
        let gate = AccessGate::from_extensions(&head.extensions)?;
        let path = head.uri.path();
        // Truncate the path, or each rejected artifact would get its own audit log entry.
        let action =
            format!("{} {}", head.method, Vec::from_iter(path.split('/').take(5)).join("/"));
        let with_origin = |caller: caller::Caller| {
            caller.with_source(Frontend::Mlflow, gate::peer_ip(&head.extensions))
        };
        // Do not send `WWW-Authenticate`: a browser would prompt for a password and then attach it
        // to any page's requests.
        let reject = |reason: &str| {
            let message =
                format!("{reason}: run `eval \"$(cluster env)\"` before you start the program");
            gate.reject_unauthenticated(&with_origin(caller::Caller::default()), &action, &message)
        };

        let auth_header = head.headers.get(header::AUTHORIZATION);
        let auth_header =
            auth_header.ok_or_else(|| reject("The request has no credentials"))?.to_str();
        let (scheme, value) = auth_header.unwrap_or_default().split_once(' ').unwrap_or_default();
        let unknown_credentials = "The credentials are not valid for this cluster, or a job did not send them \
                       to its MLFLOW_TRACKING_URI";
        let (credential, failure_message) = match scheme.to_ascii_lowercase().as_str() {
            "bearer" => (value.trim().to_owned(), unknown_credentials),
            // MLflow's client sends a configured password instead of the token, so a leftover
            // password gets its own hint.
            "basic" => (
                parse_basic_password(value).unwrap_or_default(),
                "The password is not valid for this cluster. Remove MLFLOW_TRACKING_PASSWORD or \
                 ~/.mlflow/credentials",
            ),
            _ => (String::new(), unknown_credentials),
        };

        let identity = options
            .keys
            .verification_secrets()
            .iter()
            .find_map(|key| TrackingIdentity::from_credentials(key, &credential));
        let (claimed_caller, task) = match (gate.identify_caller(&credential), identity) {
            (Some(claimed_caller), _) => (claimed_caller, None),
            (None, Some(identity)) => {
                gate.wait_until_ready().await?;
                (caller_from_identity(&gate, &identity), identity.task)
            }
            (None, None) => return Err(reject(failure_message).into()),
        };

        let authorization = gate.admit(with_origin(claimed_caller), &action).await?;
        // Some read-only MLflow routes use POST.
        match head.method.is_safe() || path.contains("/search") || path.contains("/get-") {
            true => authorization.authorize(AccessRequest::AnyUser).await?,
            false => authorization.require_write_access().await?,
        }

        let client = options.client.as_caller(authorization.caller().clone());
        Ok(Self {
            client,
            store: options.store.clone(),
            user: authorization.caller().user.clone(),
            authorization,
            task,
        })
    }
}

/// Converts signed credentials to a caller. A job's process gets the job's permissions. If
/// role-based access control is disabled, it is unrestricted instead.
fn caller_from_identity(
    gate: &AccessGate,
    TrackingIdentity { user, task, worker }: &TrackingIdentity,
) -> caller::Caller {
    let named_caller = caller::Caller::from_user_name(user);
    let Some(task) = task else { return named_caller };

    let records = gate.records();
    if roles_enabled(&records) {
        return caller::Caller {
            auth_method: AuthMethod::Job(task.clone()),
            worker: worker.clone(),
            ..named_caller
        };
    }

    let project = project_of_workload(&records, task.workload.as_str());
    caller::Caller {
        project: project.filter(|it| it != DEFAULT_PROJECT).unwrap_or_default(),
        ..named_caller
    }
}

fn parse_basic_password(encoded: &str) -> Option<String> {
    let pair = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    Some(pair.rsplit_once(':')?.1.to_owned())
}
