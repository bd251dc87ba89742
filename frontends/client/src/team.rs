//! Selects the client's identity and project, and requests operations that need the cluster's
//! token, such as creating keys and encrypting secrets.

use api::caller::{AuthMethod, Caller};
use api::protocol::command::{ApplyRequest, Command};
use api::records::project_name;
use api::{Name, Secret};
use coordinator_core::kinds::team::{ApiKey, ApiKeySpec};
use coordinator_core::kinds::{Kind, RecordOf};
use coordinator_core::permissions::Permissions;
use serde::Deserialize;

use crate::client::ClusterClient;
use crate::error::Result;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns a client with the permissions of a caller whom a frontend has authenticated.
    /// Coordinators accept this only from a client with the cluster's token.
    #[must_use]
    pub fn as_caller(&self, caller: Caller) -> Self {
        let mut client = self.clone();
        client.coordinators.caller = caller.into();
        client
    }

    /// Like `as_caller`, for credentials that carry only a user name. The cluster rejects such
    /// callers while role-based access control is enabled.
    #[must_use]
    pub fn as_user(&self, user: &str) -> Self {
        self.as_caller(Caller::from_user_name(user))
    }

    /// Returns a client that uses `project` for new records and lists. An empty string selects no
    /// project.
    #[must_use]
    pub fn in_project(&self, project: &str) -> Self {
        self.as_caller(Caller { project: project.to_owned(), ..self.caller().clone() })
    }

    /// Returns a client for checking whether a name is free. A name that exists only in another
    /// project gives `NotFound` instead of `Denied`.
    #[must_use]
    pub fn for_name_check(&self) -> Self {
        self.as_caller(Caller { is_name_check: true, ..self.caller().clone() })
    }

    /// Returns the client's identity.
    pub fn caller(&self) -> &Caller {
        &self.coordinators.caller
    }

    /// Returns the caller's permissions.
    pub async fn whoami(&self) -> Result<Permissions> {
        self.execute(&Command::Whoami).await
    }

    /// Returns the [prefix](api::spec::prefix) for the caller's source folders and models in the
    /// store.
    pub async fn store_prefix(&self) -> Result<String> {
        Ok(self.whoami().await?.store_prefix)
    }

    /// Returns the project in which the caller's new records are created.
    pub async fn project(&self) -> Result<String> {
        match self.caller() {
            Caller {
                auth_method: AuthMethod::Token | AuthMethod::Named | AuthMethod::Leader,
                project,
                ..
            } => Ok(project_name(project).to_owned()),
            _ => Ok(self.whoami().await?.project().to_owned()),
        }
    }

    /// Creates an API key. Its secret cannot be retrieved again.
    pub async fn create_key(
        &self,
        label: Name,
        spec: &ApiKeySpec,
    ) -> Result<(RecordOf<ApiKey>, Secret)> {
        #[derive(Deserialize)]
        struct CreateKeyResponse {
            record: RecordOf<ApiKey>,
            secret: Secret,
        }

        let apply = ApplyRequest::new(ApiKey::NAME, label, serde_json::json!(spec));
        let CreateKeyResponse { record, secret } = self.execute(&Command::Apply(apply)).await?;
        Ok((record, secret))
    }

    /// Asks the cluster to encrypt a command's or webhook's secret.
    pub async fn encrypt_secret(&self, name: &str, value: &Secret) -> Result<String> {
        self.execute(&Command::Seal { name: name.to_owned(), value: value.clone() }).await
    }
}
