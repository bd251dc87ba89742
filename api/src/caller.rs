//! Who calls the cluster. `coordinator/core/src/rights.rs` decides what a caller may do.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::ids::TaskId;

/// The gRPC metadata key of the caller. Without the cluster's token, only its project counts.
const CALLER_KEY: &str = "cohort-caller-bin";

/// The sender of a request, as far as its credentials tell. It contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Caller {
    /// The user. That of a key or a job comes from the records.
    pub user: String,
    /// What it has shown.
    pub proof: Proof,
    /// The project that it has chosen; empty: none.
    pub project: String,
    /// Where the request has arrived.
    pub front: Front,
    /// Where it has come from.
    pub address: Option<IpAddr>,
    /// For a job: the identity of the worker that got its credentials, which end with it. Empty: that has the token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub worker: String,
    /// It asks whether a name is free, so a record that only another project has is absent instead of refused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_probing: bool,
}

/// What a caller has shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Proof {
    /// The cluster's token, which may do everything.
    Token,
    /// Credentials that only name a user, or none on loopback. They may do everything until roles are on, and then nothing.
    #[default]
    Named,
    /// The key with this id.
    Key(String),
    /// A session of the user, which ends when the user is removed.
    Session {
        /// When it began.
        since_ms: u64,
    },
    /// The credentials of a process. They hold for its project, while its workload runs.
    Job(TaskId),
    /// The leader works for a record of the chosen project.
    Leader,
    /// The key of the worker with this name. It can only ask whether a workload has ended.
    Worker(crate::ids::Name),
}

/// Where a request arrives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum Front {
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

/// What a user may do. Each role includes those before it.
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
    /// One with credentials that only name a user.
    pub fn named(user: &str) -> Self {
        Self { user: user.to_owned(), ..Self::default() }
    }

    /// One with the cluster's token.
    pub fn token(user: &str) -> Self {
        Self { proof: Proof::Token, ..Self::named(user) }
    }

    /// The leader, while it works for a record of this user and project.
    pub fn leader(user: &str, project: &str) -> Self {
        let project = crate::records::project_name(project).to_owned();
        Self { proof: Proof::Leader, project, front: Front::Cluster, ..Self::named(user) }
    }

    /// The same at a front.
    #[must_use]
    pub fn at(self, front: Front, address: Option<IpAddr>) -> Self {
        Self { front, address, ..self }
    }

    /// Names it in a call.
    pub fn attach(&self, metadata: &mut MetadataMap) {
        // If it could not be encoded, the coordinator refuses the empty value.
        let json = serde_json::to_vec(self).unwrap_or_default();
        metadata.insert_bin(CALLER_KEY, MetadataValue::from_bytes(&json));
    }

    /// The one that a call names, if it names any.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn attached(metadata: &MetadataMap) -> serde_json::Result<Option<Self>> {
        let json = metadata.get_bin(CALLER_KEY).map(|value| value.to_bytes().unwrap_or_default());
        json.map(|json| serde_json::from_slice(&json)).transpose()
    }
}

api_job::displayed_as_written!(Front);

api_job::displayed_as_written!(Role);

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        serde_json::from_value(text.into()).map_err(|_| {
            let found = text.escape_debug().to_string();
            format!("`{found:.80}` is no role in a project: expected viewer, member or approver")
        })
    }
}
