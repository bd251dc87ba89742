//! Authorization checks for a request whose caller has been admitted.

use std::sync::Arc;

use api::audit::AuditActor;
use api::caller::{Caller, Role};
use api::lock;
use api::records::{KIND_ENDPOINT, KIND_REPLICAS};
use coordinator_core::permissions::{AccessRequest, Permissions};
use coordinator_core::{Records, Rejection, find_record};

use crate::error::AccessError;
use crate::gate::{AccessGate, CachedPermissions, project_of_target};

/// An admitted request.
#[derive(Clone)]
pub struct AuthorizedRequest {
    pub(crate) gate: AccessGate,
    /// The caller as its credentials describe it.
    pub(crate) presented_caller: Caller,
    pub(crate) cached_permissions: Arc<CachedPermissions>,
    /// The request's action, for the audit log.
    pub(crate) audit_action: String,
}

#[allow(clippy::missing_errors_doc, reason = "see `AccessError`")]
impl AuthorizedRequest {
    /// Returns the permissions with which the request was admitted.
    pub fn permissions(&self) -> &Permissions {
        &self.cached_permissions.permissions
    }

    /// Returns the caller, with its user resolved.
    pub fn caller(&self) -> &Caller {
        &self.permissions().caller
    }

    /// Returns this coordinator's records.
    pub fn records(&self) -> Arc<Records> {
        self.gate.records()
    }

    /// Applies `rule`, unless the caller is an administrator. `target` names the affected resource
    /// in the audit log.
    pub async fn authorize_with(
        &self,
        target: &str,
        rule: impl Fn(&Permissions, &Records) -> Result<(), AccessError>,
    ) -> Result<(), AccessError> {
        if self.permissions().is_administrator {
            return Ok(());
        }

        let evaluate = || {
            let cached_permissions = self.gate.permissions_for(&self.presented_caller)?;
            let records = self.records();
            let decision = rule(&cached_permissions.permissions, &records);
            records
                .check_archive_reads()
                .map_err(|error| AccessError::unavailable(Rejection::from(error).to_string()))?;
            decision
        };

        let decision = self.gate.retry_if_stale(evaluate).await;
        decision.map_err(|rejection| {
            self.gate.audit_rejection(self.caller(), &self.audit_action, target, rejection)
        })
    }

    /// Checks that the caller may perform `action`.
    pub async fn authorize(&self, action: AccessRequest<'_>) -> Result<(), AccessError> {
        let target = match action {
            AccessRequest::Record(_, kind, id) => format!("{kind}/{id}"),
            AccessRequest::Workload(_, id) => format!("run/{id}"),
            AccessRequest::Uri(_, uri) => uri.to_owned(),
            _ => String::new(),
        };
        self.authorize_with(&target, |permissions, records| {
            Ok(permissions.authorize(records, action)?)
        })
        .await
    }

    /// Rejects a caller that cannot write to any project, before any work is done for it.
    pub async fn require_write_access(&self) -> Result<(), AccessError> {
        let rule = |permissions: &Permissions, records: &Records| {
            let highest_role = permissions.roles.iter().max_by_key(|(_, role)| **role);
            let project =
                highest_role.map_or(permissions.project(), |(project, _)| project.as_str());
            Ok(permissions.authorize(records, AccessRequest::InProject(Role::Member, project))?)
        };
        self.authorize_with("", rule).await
    }

    /// Returns the id of the endpoint that `name` refers to for this caller.
    pub fn resolve_endpoint(&self, name: &str) -> Result<String, AccessError> {
        if !self.gate.is_name_shared(KIND_ENDPOINT, name) {
            return Ok(name.to_owned());
        }

        let permissions = self.permissions();
        let records = self.records();
        if permissions.endpoint.is_some() {
            return Ok(permissions.resolve_url_name(&records, KIND_ENDPOINT, name));
        }

        permissions.resolve_id(&records.live_only(), KIND_ENDPOINT, name).map_err(|error| {
            match error {
                Rejection::NotFound(_) => AccessError::not_found("endpoint", name),
                other => AccessError::forbidden(other.to_string()),
            }
        })
    }

    /// Checks that the caller may invoke an endpoint. `input_uri` is an object to pass to the
    /// model, which the caller must be able to read.
    pub async fn authorize_invocation(
        &self,
        name: &str,
        input_uri: Option<&str>,
    ) -> Result<(), AccessError> {
        let is_already_allowed = self.permissions().is_administrator
            || lock(&self.cached_permissions.allowed_endpoints).contains(name);
        if !is_already_allowed {
            self.authorize_endpoint(Role::Member, name).await?;
            lock(&self.cached_permissions.allowed_endpoints).insert(name.to_owned());
        }

        match input_uri.filter(|uri| !uri.is_empty()) {
            Some(uri) => self.authorize(AccessRequest::Uri(Role::Viewer, uri)).await,
            None => Ok(()),
        }
    }

    /// Requires `role` in the endpoint's project, or a key scoped to that endpoint.
    pub async fn authorize_endpoint(&self, role: Role, name: &str) -> Result<(), AccessError> {
        let rule = |permissions: &Permissions, records: &Records| {
            let exists = records.get_live(KIND_ENDPOINT, name).is_some();
            let not_found = || AccessError::not_found("endpoint", name);
            match (permissions.endpoint.is_some(), exists) {
                (true, _) => {
                    permissions.authorize(records, AccessRequest::Invoke(name))?;
                    exists.then_some(()).ok_or_else(not_found)
                }
                (false, true) => Ok(permissions
                    .authorize(records, AccessRequest::Record(role, KIND_ENDPOINT, name))?),
                // There is no such endpoint, but the gateway also accepts the name of a variant's
                // replicas workload.
                (false, false) => {
                    let workload =
                        find_record(records, KIND_REPLICAS, name).map_err(|_| not_found())?;
                    Ok(permissions
                        .authorize(records, AccessRequest::Workload(role, &workload.id))?)
                }
            }
        };
        self.authorize_with(&format!("{KIND_ENDPOINT}/{name}"), rule).await
    }

    /// Rejects an action that nobody may perform, whatever their roles.
    pub fn reject(&self, target: &str, message: impl Into<String>) -> AccessError {
        self.gate.audit_rejection(
            self.caller(),
            &self.audit_action,
            target,
            AccessError::forbidden(message),
        )
    }

    /// Writes to the audit log that the request has changed something.
    pub fn audit_change(&self, target: &str) {
        self.gate.audit().record_change(self.audit_actor(target), &self.audit_action, target);
    }

    /// Counts a change that is too frequent for its own audit log entry.
    pub fn audit_frequent_change(&self, target: &str) {
        self.gate.audit().record_frequent_change(
            self.audit_actor(target),
            &self.audit_action,
            target,
        );
    }

    /// Returns the caller for the audit log, with the target's project or else the caller's own.
    fn audit_actor(&self, target: &str) -> AuditActor {
        let permissions = self.permissions();
        // This coordinator may not know a new bucket's owner yet, so trust the target's project
        // only if the caller can write to it.
        let target_project = project_of_target(&self.records(), target);
        let target_project =
            target_project.filter(|project| permissions.has_role(Role::Member, project));
        let project = target_project.unwrap_or_else(|| match permissions.roles.len() {
            1 => permissions.project().to_owned(),
            _ => permissions.caller.project.clone(),
        });
        AuditActor { project, ..AuditActor::from(self.caller()) }
    }
}
