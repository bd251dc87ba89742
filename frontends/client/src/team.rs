//! Who a client is, and what only the cluster's token can compute for it.

use api::caller::{Caller, Proof};
use api::protocol::command::{Apply, Command};
use api::records::project_name;
use api::{Name, Secret};
use coordinator_core::kinds::team::{Key, KeySpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::rights::Rights;
use serde::Deserialize;

use crate::client::ClusterClient;
use crate::error::Result;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// A client with the rights of a caller whom a front has authenticated. Coordinators believe this only with the cluster's
    /// token.
    #[must_use]
    pub fn as_caller(&self, caller: Caller) -> Self {
        let mut client = self.clone();
        client.coordinators.caller = caller.into();
        client
    }

    /// The same for credentials that only name a user. While roles are on, they are refused.
    #[must_use]
    pub fn as_user(&self, user: &str) -> Self {
        self.as_caller(Caller::named(user))
    }

    /// The same caller with this project for new records and lists; empty: none.
    #[must_use]
    pub fn in_project(&self, project: &str) -> Self {
        self.as_caller(Caller { project: project.to_owned(), ..self.caller().clone() })
    }

    /// The same caller before it creates a record: a name that only another project has is `NotFound`, not `Denied`.
    #[must_use]
    pub fn probing(&self) -> Self {
        self.as_caller(Caller { is_probing: true, ..self.caller().clone() })
    }

    /// Who it is.
    pub fn caller(&self) -> &Caller {
        &self.coordinators.caller
    }

    /// What it may do.
    pub async fn whoami(&self) -> Result<Rights> {
        self.execute(&Command::Whoami).await
    }

    /// The [prefix](api::spec::prefix) for the source folders and models that it stores.
    pub async fn store_prefix(&self) -> Result<String> {
        Ok(self.whoami().await?.store_prefix)
    }

    /// The project of its new records.
    pub async fn project(&self) -> Result<String> {
        match self.caller() {
            Caller { proof: Proof::Token | Proof::Named | Proof::Leader, project, .. } => {
                Ok(project_name(project).to_owned())
            }
            _ => Ok(self.whoami().await?.project().to_owned()),
        }
    }

    /// Creates a key. Its text cannot be read again.
    pub async fn create_key(&self, label: Name, spec: &KeySpec) -> Result<(RecordOf<Key>, Secret)> {
        #[derive(Deserialize)]
        struct Created {
            record: RecordOf<Key>,
            secret: Secret,
        }
        let apply = Apply::new(Key::NAME, label, serde_json::json!(spec));
        let Created { record, secret } = self.execute(&Command::Apply(apply)).await?;
        Ok((record, secret))
    }

    /// Has a secret of a command or a webhook encrypted.
    pub async fn seal(&self, name: &str, value: &Secret) -> Result<String> {
        self.execute(&Command::Seal { name: name.to_owned(), value: value.clone() }).await
    }
}
