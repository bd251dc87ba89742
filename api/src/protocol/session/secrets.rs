//! The secrets of one task. The leader derives them, so that a worker needs no cluster-wide
//! secrets.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::Secret;

/// The number of digits in the authentication tag that ends each ciphertext. The tag identifies the
/// ciphertext uniquely.
const TAG_DIGITS: usize = 32;

/// The secrets that a task needs. Unneeded ones are empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskSecrets {
    /// The decrypted secret variables, keyed by [`TaskSecrets::variable_key`]. Variables that the
    /// task may not read are omitted.
    pub variables: BTreeMap<String, Secret>,
    /// The id of the task's credential.
    pub credential_id: String,
    /// The secret of that credential.
    pub credential: Secret,
    /// Authenticates an endpoint's replicas to each other.
    pub replicas: Secret,
    /// Authenticates the processes of `mpirun` to each other.
    pub mpi: Secret,
    /// Authenticates frontends, such as the web console, to an app, such as a notebook.
    pub app: Secret,
    /// The task's credentials for the MLflow API.
    pub tracking: Secret,
    /// Authenticates the workers that exchange a command's in-memory checkpoints. It is the same in
    /// all generations, and programs never see it.
    #[serde(default = "empty_secret")]
    pub snapshots: Secret,
}

fn empty_secret() -> Secret {
    Secret::new("")
}

impl Default for TaskSecrets {
    fn default() -> Self {
        Self {
            variables: BTreeMap::new(),
            credential_id: String::new(),
            credential: empty_secret(),
            replicas: empty_secret(),
            mpi: empty_secret(),
            app: empty_secret(),
            tracking: empty_secret(),
            snapshots: empty_secret(),
        }
    }
}

impl TaskSecrets {
    /// Returns a variable's key in `variables`. It includes the encrypted value's tag, because a
    /// model's containers can have different values for one name.
    pub fn variable_key(name: &str, ciphertext: &str) -> String {
        let tag = ciphertext.get(ciphertext.len().saturating_sub(TAG_DIGITS)..).unwrap_or_default();
        format!("{name} {tag}")
    }

    /// Returns the plain text of an encrypted variable.
    pub fn variable(&self, name: &str, ciphertext: &str) -> Option<&Secret> {
        self.variables.get(&Self::variable_key(name, ciphertext))
    }
}
