//! SageMaker's inference components. Each is an endpoint of its own that names its *host*: an endpoint whose variants have no model.
//!
//! Invariant: a component stops with its host, and the record of the host stays until its last component is gone.

use api::records::{Desired, KIND_ENDPOINT, Phase};

use super::record::{EndpointRecord, EndpointSpec};
use crate::decision::Refusal;
use crate::kinds::kind::Plan;
use crate::kinds::view::View;
use crate::text::{clip, quoted};

impl EndpointSpec {
    /// Whether it has components instead of models.
    pub fn is_host(&self) -> bool {
        !self.deployment.pools.is_empty()
    }

    /// The id of its host, if it is a component.
    pub fn host(&self) -> Option<&str> {
        self.component.as_ref().map(|it| it.host.as_str())
    }
}

fn components(host: &EndpointRecord, view: &View<'_>) -> Vec<EndpointRecord> {
    let mut all: Vec<EndpointRecord> = view.live(KIND_ENDPOINT);
    all.retain(|it| it.project == host.project && it.spec.host() == Some(host.id.as_str()));
    all
}

/// Whether it is a component whose host stops or is gone.
pub(super) fn has_lost_host(record: &EndpointRecord, view: &View<'_>) -> bool {
    record.spec.host().is_some_and(|id| {
        let host = view.get::<EndpointRecord>(KIND_ENDPOINT, id);
        host.is_none_or(|it| {
            (it.id.as_str(), &it.project, it.desired) != (id, &record.project, Desired::Running)
                || !it.spec.is_host()
        })
    })
}

/// Checks what concerns hosts and components. `Ok(true)`: it is a host, so there is nothing to start.
pub(super) fn admit(
    record: &mut EndpointRecord,
    former: Option<&EndpointRecord>,
    view: &View<'_>,
) -> Result<bool, Refusal> {
    let refuse = |why: String| Err(Refusal::Invalid(format!("endpoint `{}` {why}", record.name)));
    let (spec, wanted) = (&record.spec, &record.spec.deployment);
    let was_host = former.map_or(spec.is_host(), |it| it.spec.is_host());
    let has_models = !wanted.variants.is_empty() || wanted.shadow.is_some();
    if was_host && (has_models || !spec.is_host() || spec.component.is_some()) {
        return refuse("is for inference components, so it cannot have a model of its own: create a component, or choose another name".into());
    }
    if spec.is_host() && !was_host {
        return refuse("serves models, so it cannot get variants for inference components: create another endpoint".into());
    }
    if former.is_some_and(|it| it.spec.host() != spec.host()) {
        return refuse(
            "cannot become a component, or move to another endpoint: choose another name".into(),
        );
    }
    if let Some(host) = spec.host().filter(|_| has_lost_host(record, view)) {
        let host = quoted(host);
        return refuse(format!(
            "is a component of {host}, which is no running endpoint for components"
        ));
    }
    if !was_host {
        return Ok(false);
    }
    for component in components(record, view) {
        let mut used = component.spec.deployment.variants.iter().take(1).map(|it| &it.name);
        if let Some(name) = used.find(|name| wanted.pools.iter().all(|it| it.name != **name)) {
            return refuse(format!(
                "needs its variant {name} for the component `{}`: keep it, or delete the component",
                component.id
            ));
        }
    }
    record.status.modified_ms = view.now.0;
    Ok(true)
}

/// One look at a host.
pub(super) fn reconcile(host: &mut EndpointRecord, view: &View<'_>) -> Plan {
    let names = Vec::from_iter(components(host, view).iter().map(|it| format!("`{}`", it.id)));
    let (status, holds) = (&mut host.status, !names.is_empty());
    if host.desired != Desired::Running {
        // As for any endpoint, the user who stops it gets the record as the answer.
        let is_over = host.desired == Desired::Stopped && status.phase == Phase::Stopping && !holds;
        (status.phase, status.reason) = (Phase::Stopping, "stopping its components".into());
        return Plan { is_over, holds, ..Plan::default() };
    }
    status.reason = match holds {
        true => clip(&format!("requests must name an inference component: {}", names.join(", "))),
        false => "it has no inference component yet".into(),
    };
    status.phase = Phase::Running;
    status.config.clone_from(&host.spec.deployment.config);
    Plan::default()
}
