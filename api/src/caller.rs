//! Identifies who is calling the cluster. `coordinator/core/src/permissions.rs` decides what a caller
//! may do.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::ids::TaskId;

/// The gRPC metadata key that carries the caller. Unless the request also has the cluster token,
/// only the `project` field is trusted.
const CALLER_KEY: &str = "cohort-caller-bin";

/// The sender of a request, as identified by its credentials. Contains no secrets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Caller {
    /// The user's name. If the caller authenticated with an access key or job credentials, the name
    /// is looked up in the cluster's records.
    pub user: String,
    /// How the caller authenticated.
    #[serde(rename = "proof")]
    pub auth_method: AuthMethod,
    /// The project that the caller selected. Empty if none.
    pub project: String,
    /// The frontend that received the request.
    #[serde(rename = "front")]
    pub frontend: Frontend,
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// For job credentials, the identity of the worker that obtained them. The credentials expire
    /// together with that worker identity. Empty if the worker uses the cluster token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
    /// Whether the caller is only checking that a name is free. If so, a record in another project
    /// is reported as missing instead of forbidden.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_probing")]
    pub is_name_check: bool,
}

/// How a caller authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuthMethod {
    /// The cluster's token, which may do everything.
    Token,
    /// The caller only states a user name, or connects over loopback without credentials. Such a
    /// caller may do everything until access roles are enabled, and nothing after that.
    #[default]
    Named,
    /// The key with this id.
    Key(String),
    /// A session of the user, which ends when the user is removed.
    Session {
        /// When the session began.
        since_ms: u64,
    },
    /// The credentials of a task. They are valid for its project while its workload runs.
    Job(TaskId),
    /// The lead coordinator itself, acting for a record (such as a pipeline) in the selected
    /// project.
    Leader,
    /// The key of the worker with this name. It can only ask whether a workload has ended.
    Worker(crate::ids::Name),
}

/// The frontend through which a request arrives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the variant names are self-explanatory")]
pub enum Frontend {
    #[default]
    #[serde(rename = "cli")]
    CommandLine,
    Console,
    SageMaker,
    S3,
    Mlflow,
    Endpoint,
    Features,
    Metrics,
    Cluster,
    Registry,
}

/// A user's permission level. Each role includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads everything in a project.
    Viewer,
    /// Also runs, changes and deletes things, and calls endpoints.
    Member,
    /// Also approves and rejects models.
    Approver,
    /// Does everything, in the whole cluster.
    Administrator,
}

impl Caller {
    /// Creates a caller whose credentials only name a user.
    pub fn from_user_name(user: &str) -> Self {
        Self { user: user.to_owned(), ..Self::default() }
    }

    /// Creates a caller that holds the cluster token.
    pub fn with_cluster_token(user: &str) -> Self {
        Self { auth_method: AuthMethod::Token, ..Self::from_user_name(user) }
    }

    /// Creates the caller that the lead coordinator uses when it acts for a record owned by this
    /// user and project.
    pub fn for_leader(user: &str, project: &str) -> Self {
        let project = crate::records::project_name(project).to_owned();
        Self {
            auth_method: AuthMethod::Leader,
            project,
            frontend: Frontend::Cluster,
            ..Self::from_user_name(user)
        }
    }

    /// Sets the frontend and the client address.
    #[must_use]
    pub fn with_source(self, frontend: Frontend, address: Option<IpAddr>) -> Self {
        Self { frontend, address, ..self }
    }

    /// Adds this caller to the metadata of a gRPC call.
    pub fn write_to_metadata(&self, metadata: &mut MetadataMap) {
        // If encoding fails, an empty value is sent, which the coordinator rejects.
        let json = serde_json::to_vec(self).unwrap_or_default();
        metadata.insert_bin(CALLER_KEY, MetadataValue::from_bytes(&json));
    }

    /// Returns the caller in the metadata of a gRPC call, if there is one.
    ///
    /// # Errors
    /// Fails if the caller cannot be decoded.
    pub fn from_metadata(metadata: &MetadataMap) -> serde_json::Result<Option<Self>> {
        let json = metadata.get_bin(CALLER_KEY).map(|value| value.to_bytes().unwrap_or_default());
        json.map(|json| serde_json::from_slice(&json)).transpose()
    }
}

api_job::impl_display_via_serde!(Frontend);

api_job::impl_display_via_serde!(Role);

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        serde_json::from_value(text.into()).map_err(|_| {
            let escaped = text.escape_debug().to_string();
            format!("`{escaped:.80}` is not a project role: expected viewer, member or approver")
        })
    }
}
