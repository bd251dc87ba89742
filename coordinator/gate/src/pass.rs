//! What a request of an admitted caller may do.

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
    /// Its action, for the audit log.
    pub(crate) what: String,
}

#[allow(clippy::missing_errors_doc, reason = "see `Refused`")]
impl Pass {
    /// The rights with which it was admitted.
    pub fn rights(&self) -> &Rights {
        &self.granted.rights
    }

    /// The caller, with its user.
    pub fn caller(&self) -> &Caller {
        &self.rights().caller
    }

    /// This coordinator's records.
    pub fn records(&self) -> Arc<Records> {
        self.gate.records()
    }

    /// Applies a rule, unless the caller is an administrator. `target`: what it is about, for the audit log.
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

    /// Decides about an action.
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

    /// The id of the endpoint that the caller means by a name.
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

    /// Decides about a call of an endpoint. `input`: the address of an object that the model is to get.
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

    /// Asks for a role in the project of an endpoint, or for a key for it.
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

    /// Refuses what nobody may do, whatever their roles are.
    pub fn refuse(&self, target: &str, message: impl Into<String>) -> Refused {
        self.gate.noted(self.caller(), &self.what, target, Refused::forbidden(message))
    }

    /// Writes to the audit log that the request has changed something.
    pub fn changed(&self, target: &str) {
        self.gate.audit().changed(self.changer(target), &self.what, target);
    }

    /// The same for changes that are too frequent for an entry each.
    pub fn counted(&self, target: &str) {
        self.gate.audit().counted(self.changer(target), &self.what, target);
    }

    /// The caller, with the project of what it has changed, or else its own.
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
