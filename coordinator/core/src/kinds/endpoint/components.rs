//! SageMaker's inference components. Each component is a separate endpoint that refers to its
//! *host*: an endpoint whose variants have no model.
//!
//! Invariant: a component stops with its host, and the record of the host stays until its last component is gone.

use api::records::{DesiredState, KIND_ENDPOINT, Phase};

use super::isolation;
use super::record::{EndpointRecord, EndpointSpec};
use crate::decision::Rejection;
use crate::kinds::kind::ReconcilePlan;
use crate::kinds::view::ReconcileView;
use crate::text::{quoted, truncate_for_record};

impl EndpointSpec {
    /// Returns whether the endpoint hosts inference components instead of models.
    pub fn is_host(&self) -> bool {
        // Pools are a host's variants without a model.
        !self.deployment.pools.is_empty()
    }

    /// Returns the id of the host endpoint, if this endpoint is a component.
    pub fn host_id(&self) -> Option<&str> {
        self.component.as_ref().map(|it| it.host.as_str())
    }
}

fn list_components(host: &EndpointRecord, view: &ReconcileView<'_>) -> Vec<EndpointRecord> {
    let mut endpoints: Vec<EndpointRecord> = view.list_live(KIND_ENDPOINT);
    endpoints
        .retain(|it| it.project == host.project && it.spec.host_id() == Some(host.id.as_str()));
    endpoints
}

/// Returns whether the endpoint is a component whose host is stopping or gone.
pub(super) fn is_host_endpoint_gone(record: &EndpointRecord, view: &ReconcileView<'_>) -> bool {
    record.spec.host_id().is_some_and(|id| {
        let host = view.get::<EndpointRecord>(KIND_ENDPOINT, id);
        host.is_none_or(|host| {
            (host.id.as_str(), &host.project, host.desired_state)
                != (id, &record.project, DesiredState::Running)
                || !host.spec.is_host()
        })
    })
}

/// Validates the rules for hosts and components. Returns `Ok(true)` for a host, which has no
/// replicas to start.
pub(super) fn admit(
    record: &mut EndpointRecord,
    previous: Option<&EndpointRecord>,
    view: &ReconcileView<'_>,
) -> Result<bool, Rejection> {
    let reject =
        |reason: String| Err(Rejection::Invalid(format!("endpoint `{}` {reason}", record.name)));
    let spec = &record.spec;
    let deployment = &record.spec.deployment;
    let was_host = previous.map_or(spec.is_host(), |it| it.spec.is_host());
    let has_models = !deployment.variants.is_empty() || deployment.shadow.is_some();

    // Reusing a name updates the existing endpoint, and an update cannot change its type. The
    // errors therefore suggest another name.
    if was_host && (has_models || !spec.is_host() || spec.component.is_some()) {
        return reject("is for inference components, so it cannot have a model of its own: create a component, or choose another name".into());
    }
    if spec.is_host() && !was_host {
        return reject("serves models, so it cannot get variants for inference components: create another endpoint".into());
    }
    if previous.is_some_and(|it| it.spec.host_id() != spec.host_id()) {
        return reject(
            "cannot become a component, or move to another endpoint: choose another name".into(),
        );
    }
    if let Some(host) = spec.host_id().filter(|_| is_host_endpoint_gone(record, view)) {
        let host = quoted(host);
        return reject(format!(
            "is a component of {host}, which is not a running endpoint for components"
        ));
    }

    if !was_host {
        return Ok(false);
    }

    let components = list_components(record, view);
    for component in &components {
        // A component has one variant, named after the host variant that it runs on.
        let mut used_variants =
            component.spec.deployment.variants.iter().take(1).map(|it| &it.name);
        if let Some(name) =
            used_variants.find(|name| deployment.pools.iter().all(|it| it.name != **name))
        {
            return reject(format!(
                "needs its variant {name} for the component `{}`: keep it, or delete the component",
                component.id
            ));
        }
    }

    isolation::track_components(record, &components);
    record.status.modified_ms = view.now.0;
    Ok(true)
}

/// Updates a host endpoint's status from its components.
pub(super) fn reconcile(host: &mut EndpointRecord, view: &ReconcileView<'_>) -> ReconcilePlan {
    let components = list_components(host, view);
    isolation::track_components(host, &components);

    let names = Vec::from_iter(components.iter().map(|it| format!("`{}`", it.id)));
    let status = &mut host.status;
    let has_components = !names.is_empty();
    if host.desired_state != DesiredState::Running {
        // Pass through `Stopping` first, as any endpoint does. The response to the stop request
        // contains the record, so the record must not be removed at once.
        let can_remove_record = host.desired_state == DesiredState::Stopped
            && status.phase == Phase::Stopping
            && !has_components;
        status.phase = Phase::Stopping;
        status.reason = "stopping its components".into();
        return ReconcilePlan {
            remove_record: can_remove_record,
            blocks_deletion: has_components,
            ..ReconcilePlan::default()
        };
    }

    status.reason = match has_components {
        true => truncate_for_record(&format!(
            "requests must specify an inference component: {}",
            names.join(", ")
        )),
        false => "it has no inference component yet".into(),
    };
    status.phase = Phase::Running;
    status.config.clone_from(&host.spec.deployment.config);
    ReconcilePlan::default()
}
