//! The secrets of one task. The leader makes them, so that a worker needs none of the cluster's.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::Secret;

/// The end of an encrypted value is its tag, which tells it from every other.
const TAG_DIGITS: usize = 32;

/// What a task needs of the cluster's secrets. A secret that it does not need is empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskSecrets {
    /// Its secret variables in plain text, by [`TaskSecrets::label`]. One that it may not read is missing.
    pub variables: BTreeMap<String, Secret>,
    /// The id of its credential.
    pub credential_id: String,
    /// The secret of that credential.
    pub credential: Secret,
    /// The replicas of an endpoint show it to each other.
    pub replicas: Secret,
    /// The processes of `mpirun` show it to each other.
    pub mpi: Secret,
    /// The fronts show it to an app.
    pub app: Secret,
    /// Its credentials for MLflow's API.
    pub tracking: Secret,
}

impl Default for TaskSecrets {
    fn default() -> Self {
        let none = || Secret::new("");
        Self {
            variables: BTreeMap::new(),
            credential_id: String::new(),
            credential: none(),
            replicas: none(),
            mpi: none(),
            app: none(),
            tracking: none(),
        }
    }
}

impl TaskSecrets {
    /// The containers of a model can have different values for one name.
    pub fn label(name: &str, sealed: &str) -> String {
        let tag = sealed.get(sealed.len().saturating_sub(TAG_DIGITS)..).unwrap_or_default();
        format!("{name} {tag}")
    }

    /// The plain text of an encrypted variable.
    pub fn variable(&self, name: &str, sealed: &str) -> Option<&Secret> {
        self.variables.get(&Self::label(name, sealed))
    }
}
