//! Makes inference components follow the network isolation of their *host*: the endpoint whose
//! configuration asks for it.
//!
//! When an update of the host changes the isolation, each component replaces its replicas. The host
//! counts as changing until they have all done so, and names a component that could not.

use api::records::{DesiredState, KIND_ENDPOINT};

use super::record::{DeploymentChange, EndpointRecord, Variant, VariantState};
use crate::kinds::view::ReconcileView;
use crate::text::truncate_for_record;

/// Returns whether the isolation of a component's variant differs from what the host asks for.
fn differs_from_host(variant: &Variant, host: &EndpointRecord) -> bool {
    let pool = host.spec.deployment.pools.iter().find(|pool| pool.name == variant.spec.name);
    pool.is_some_and(|pool| pool.network_isolation != variant.spec.serving.network_isolation)
}

/// Starts or amends a component's change, so that its new replicas get the host's isolation.
pub(super) fn follow_host(component: &mut EndpointRecord, view: &ReconcileView<'_>) {
    let Some(host_id) = component.spec.host_id() else { return };
    let Some(host) = view.get::<EndpointRecord>(KIND_ENDPOINT, host_id) else { return };
    let status = &mut component.status;
    if !status.newest_variants().iter().any(|variant| differs_from_host(variant, &host)) {
        return;
    }

    // A failed change is not repeated until the host or the component is updated again.
    let host_deployment = Some(host.spec.deployment.number);
    if status.change.is_none() {
        if status.followed_host_deployment == host_deployment {
            return;
        }
        status.failure = None;
        status.modified_ms = view.now.0;
    }
    status.followed_host_deployment = host_deployment;

    let change = status.change.get_or_insert_with(|| DeploymentChange {
        variants: status.variants.clone(),
        ..DeploymentChange::default()
    });
    change.waits_for_replicas = true;
    for variant in change.variants.iter_mut().filter(|variant| differs_from_host(variant, &host)) {
        variant.spec.serving.network_isolation = !variant.spec.serving.network_isolation;
        // A change needs a replica, even if the component has scaled to zero.
        variant.spec.replicas = variant.spec.replicas.max(1);
        variant.state = VariantState::Pending;
    }
}

/// Records in a host's status whether its components still serve with the previous isolation.
pub(super) fn track_components(host: &mut EndpointRecord, components: &[EndpointRecord]) {
    let mut is_waiting = false;
    let mut failure = None;
    for component in components.iter().filter(|it| it.desired_state == DesiredState::Running) {
        let status = &component.status;
        if !status.variants.iter().any(|variant| differs_from_host(variant, host)) {
            continue;
        }

        let has_tried = status.followed_host_deployment == Some(host.spec.deployment.number);
        if has_tried && status.change.is_none() {
            let reason = status.failure.as_deref().unwrap_or(&status.reason);
            failure = Some(truncate_for_record(&format!(
                "the component `{}` still has its previous network isolation: {reason}",
                component.id
            )));
        } else {
            is_waiting = true;
        }
    }

    host.status.change = is_waiting.then(DeploymentChange::default);
    host.status.failure = failure;
}
