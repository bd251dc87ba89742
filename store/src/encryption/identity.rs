//! Credentials for MLflow clients. They are signed with a secret of the cluster, so they need not
//! be stored.

use api::{Secret, TaskId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::secrets::{sign, verify};

const SIGNING_PURPOSE: &str = "tracking";

/// The caller of the MLflow API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackingIdentity {
    /// The user.
    pub user: String,
    /// The calling task, or `None` for a client outside the cluster.
    pub task: Option<TaskId>,
    /// See [`api::caller::Caller::worker`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

impl TrackingIdentity {
    /// The prefix that distinguishes these credentials from those of other MLflow servers.
    pub const PREFIX: &str = "cohort-";
    /// The environment variable that holds the tracking server's URL.
    pub const URI_VARIABLE: &str = "MLFLOW_TRACKING_URI";
    /// The environment variable that holds the credentials.
    pub const TOKEN_VARIABLE: &str = "MLFLOW_TRACKING_TOKEN";

    /// Returns the environment variables that make MLflow clients log to `url`. They contain a
    /// secret.
    pub fn env_vars(&self, signing_secret: &Secret, url: &str) -> [(&'static str, String); 3] {
        [
            (Self::URI_VARIABLE, url.to_owned()),
            (Self::TOKEN_VARIABLE, self.credentials(signing_secret).reveal().to_owned()),
            ("MLFLOW_DISABLE_TELEMETRY", "true".to_owned()),
        ]
    }

    /// Returns this identity's signed credentials.
    pub fn credentials(&self, signing_secret: &Secret) -> Secret {
        Secret::new(format!(
            "{}{}",
            Self::PREFIX,
            sign(signing_secret, SIGNING_PURPOSE, &json!(self).to_string())
        ))
    }

    /// Verifies `credentials` and returns their identity, or `None` if they were not signed with
    /// `signing_secret`.
    pub fn from_credentials(signing_secret: &Secret, credentials: &str) -> Option<Self> {
        serde_json::from_str(&verify(
            signing_secret,
            SIGNING_PURPOSE,
            credentials.strip_prefix(Self::PREFIX)?,
        )?)
        .ok()
    }
}
