//! Authorization checks for a request whose caller has been admitted.

use std::sync::Arc;

use api::audit::Who;
use api::caller::{Caller, Role};
use api::lock;
use api::records::{KIND_ENDPOINT, KIND_REPLICAS};
use coordinator_core::rights::{Action, Rights};
use coordinator_core::{Records, Refusal, find};

use crate::gate::{Gate, Granted, project_of_target};
use crate::refused::Refused;

/// An admitted request.
#[derive(Clone)]
pub struct Pass {
    pub(crate) gate: Gate,
    /// The caller as its credentials describe it.
    pub(crate) shown: Caller,
    pub(crate) granted: Arc<Granted>,
    /// The request's action, for the audit log.
    pub(crate) what: String,
}

#[allow(clippy::missing_errors_doc, reason = "see `Refused`")]
impl Pass {
    /// Returns the permissions with which the request was admitted.
    pub fn rights(&self) -> &Rights {
        &self.granted.rights
    }

    /// Returns the caller, with its user resolved.
    pub fn caller(&self) -> &Caller {
        &self.rights().caller
    }

    /// Returns this coordinator's records.
    pub fn records(&self) -> Arc<Records> {
        self.gate.records()
    }

    /// Applies `rule`, unless the caller is an administrator. `target` names the affected resource
    /// in the audit log.
    pub async fn decide(
        &self,
        target: &str,
        rule: impl Fn(&Rights, &Records) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        if self.rights().is_administrator {
            return Ok(());
        }

        let decide = || {
            let (granted, records) = (self.gate.granted(&self.shown)?, self.records());
            let decision = rule(&granted.rights, &records);
            records
                .sound()
                .map_err(|fault| Refused::unavailable(Refusal::from(fault).to_string()))?;
            decision
        };

        let decision = self.gate.patiently(decide).await;
        decision.map_err(|refused| self.gate.noted(self.caller(), &self.what, target, refused))
    }

    /// Checks that the caller may perform `action`.
    pub async fn allow(&self, action: Action<'_>) -> Result<(), Refused> {
        let target = match action {
            Action::Record(_, kind, id) => format!("{kind}/{id}"),
            Action::Workload(_, id) => format!("run/{id}"),
            Action::Address(_, uri) => uri.to_owned(),
            _ => String::new(),
        };
        self.decide(&target, |rights, records| Ok(rights.allow(records, action)?)).await
    }

    /// Refuses a caller that can change nothing in any project, before any work is done for it.
    pub async fn allow_changes(&self) -> Result<(), Refused> {
        let rule = |rights: &Rights, records: &Records| {
            let best = rights.roles.iter().max_by_key(|(_, role)| **role);
            let project = best.map_or(rights.project(), |(project, _)| project.as_str());
            Ok(rights.allow(records, Action::In(Role::Member, project))?)
        };
        self.decide("", rule).await
    }

    /// Returns the id of the endpoint that `name` refers to for this caller.
    pub fn endpoint_named(&self, name: &str) -> Result<String, Refused> {
        if !self.gate.is_shared(KIND_ENDPOINT, name) {
            return Ok(name.to_owned());
        }

        let (rights, records) = (self.rights(), self.records());
        if rights.endpoint.is_some() {
            return Ok(rights.addressed(&records, KIND_ENDPOINT, name));
        }

        rights.id_of(&records.live_only(), KIND_ENDPOINT, name).map_err(|refusal| match refusal {
            Refusal::NotFound(_) => Refused::missing("endpoint", name),
            other => Refused::forbidden(other.to_string()),
        })
    }

    /// Checks that the caller may invoke an endpoint. `input_uri` is an object to pass to the
    /// model, which the caller must be able to read.
    pub async fn allow_call(&self, name: &str, input: Option<&str>) -> Result<(), Refused> {
        let is_known =
            self.rights().is_administrator || lock(&self.granted.endpoints).contains(name);
        if !is_known {
            self.allow_endpoint(Role::Member, name).await?;
            lock(&self.granted.endpoints).insert(name.to_owned());
        }

        match input.filter(|uri| !uri.is_empty()) {
            Some(uri) => self.allow(Action::Address(Role::Viewer, uri)).await,
            None => Ok(()),
        }
    }

    /// Requires `role` in the endpoint's project, or a key scoped to that endpoint.
    pub async fn allow_endpoint(&self, role: Role, name: &str) -> Result<(), Refused> {
        let rule = |rights: &Rights, records: &Records| {
            let is_there = records.get_live(KIND_ENDPOINT, name).is_some();
            let missing = || Refused::missing("endpoint", name);
            match (rights.endpoint.is_some(), is_there) {
                (true, _) => {
                    rights.allow(records, Action::Invoke(name))?;
                    is_there.then_some(()).ok_or_else(missing)
                }
                (false, true) => {
                    Ok(rights.allow(records, Action::Record(role, KIND_ENDPOINT, name))?)
                }
                // The gateway also finds the workload of a variant by its name.
                (false, false) => {
                    let workload = find(records, KIND_REPLICAS, name).map_err(|_| missing())?;
                    Ok(rights.allow(records, Action::Workload(role, &workload.id))?)
                }
            }
        };
        self.decide(&format!("{KIND_ENDPOINT}/{name}"), rule).await
    }

    /// Refuses an action that nobody may perform, whatever their roles.
    pub fn refuse(&self, target: &str, message: impl Into<String>) -> Refused {
        self.gate.noted(self.caller(), &self.what, target, Refused::forbidden(message))
    }

    /// Writes to the audit log that the request has changed something.
    pub fn changed(&self, target: &str) {
        self.gate.audit().changed(self.changer(target), &self.what, target);
    }

    /// Counts a change that is too frequent for its own audit log entry.
    pub fn counted(&self, target: &str) {
        self.gate.audit().counted(self.changer(target), &self.what, target);
    }

    /// Returns the caller for the audit log, with the target's project or else the caller's own.
    fn changer(&self, target: &str) -> Who {
        let rights = self.rights();
        // This coordinator may not know the owner of a new bucket yet.
        let found = project_of_target(&self.records(), target);
        let found = found.filter(|project| rights.has(Role::Member, project));
        let project = found.unwrap_or_else(|| match rights.roles.len() {
            1 => rights.project().to_owned(),
            _ => rights.caller.project.clone(),
        });
        Who { project, ..Who::from(self.caller()) }
    }
}
