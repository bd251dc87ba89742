//! The credentials of MLflow's clients. They are signed with the cluster's token, so nobody has to store them.

use api::{Secret, TaskId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::secrets::{sign, verify};

const PURPOSE: &str = "tracking";

/// Who calls MLflow's API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The user.
    pub user: String,
    /// The process of a command; absent: a program outside the cluster.
    pub task: Option<TaskId>,
    /// See [`api::caller::Caller::worker`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub worker: String,
}

impl Identity {
    /// Credentials begin with this, which tells them from those of other servers.
    pub const PREFIX: &str = "cohort-";
    /// The variable with the address of the server.
    pub const URI_VARIABLE: &str = "MLFLOW_TRACKING_URI";
    /// The variable with the credentials.
    pub const TOKEN_VARIABLE: &str = "MLFLOW_TRACKING_TOKEN";

    /// The variables with which MLflow's clients log to `url`. They contain a secret.
    pub fn variables(&self, token: &Secret, url: &str) -> [(&'static str, String); 3] {
        [
            (Self::URI_VARIABLE, url.to_owned()),
            (Self::TOKEN_VARIABLE, self.credentials(token).reveal().to_owned()),
            ("MLFLOW_DISABLE_TELEMETRY", "true".to_owned()),
        ]
    }

    /// Only the credentials.
    pub fn credentials(&self, token: &Secret) -> Secret {
        Secret::new(format!("{}{}", Self::PREFIX, sign(token, PURPOSE, &json!(self).to_string())))
    }

    /// Whose credentials these are. `None`: they were not made with this token.
    pub fn of(token: &Secret, credentials: &str) -> Option<Self> {
        serde_json::from_str(&verify(token, PURPOSE, credentials.strip_prefix(Self::PREFIX)?)?).ok()
    }
}
