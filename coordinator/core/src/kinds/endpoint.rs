//! Endpoints, which split their requests between variants. Each variant is a workload of replicas.
//!
//! The record is removed when the endpoint has stopped. Its workloads stay, with their logs.

mod admit;
mod asynchronous;
mod components;
mod edit;
mod errors;
mod isolation;
pub(crate) mod migration;
mod reconcile;
pub(super) mod record;
mod rollout;
mod scaling;
mod serving_periods;
mod settings;
mod shadow;
mod strategy;
mod usage;
mod warnings;

use api::records::KIND_ENDPOINT;

pub use self::errors::RequestCounts;
pub use self::record::{
    ComponentPool, ComponentSpec, Deployment, DeploymentChange, EndpointEdit, EndpointRecord,
    EndpointSpec, EndpointStatus, PastDeployment, Rollout, TrialMode, Variant, VariantSpec,
    VariantState, WorkloadRole,
};
pub use self::rollout::{ROLLOUT_ABANDONED, format_percent};
pub use self::scaling::{
    AdjustmentType, CustomMetric, ReplicaCount, ScalingActivity, ScalingConfig, ScalingState,
    ScheduledAction, StepAdjustment, StepPolicy, TargetPolicy, TrackedMetric,
};
pub use self::strategy::{RolloutStrategy, StepSize, TrafficShift};
pub use self::usage::VariantUsage;
pub use self::warnings::ALLOW_FAILED_CHECK_TAG;
use super::hooks::{self, KindHooks};
use super::kind::{Kind, ListRow, ReconcilePlan};
use super::view::ReconcileView;
use crate::decision::Rejection;

/// The `endpoint` record kind: models that are served under one name.
#[derive(Debug)]
pub struct Endpoint;

impl Kind for Endpoint {
    const NAME: &'static str = KIND_ENDPOINT;
    const COLUMNS: &'static [&'static str] =
        &["model", "variants", "replicas", "config", "changing", "failure", "component_of"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "An endpoint serves a model over HTTP. Deploy one from its page, or with:",
        "cluster deploy MODEL",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        needs_budget: true,
        served_models: |endpoint| {
            let Ok(EndpointSpec { deployment, .. }) = api::json::convert(&endpoint.spec) else {
                return Vec::new();
            };
            let variants = deployment.variants.iter().chain(&deployment.shadow);
            variants.map(|variant| variant.model.to_string()).collect()
        },
        on_reconciled: serving_periods::record_serving_periods,
        on_removed: |decision, records, endpoint, _| {
            super::team::bind_endpoint_keys_to_project(decision, records, endpoint)
        },
        // Skip the generic model approval check. Endpoints do their own, which lets a model that is
        // already being served continue.
        skips_approval: true,
        rolls_out: true,
        activity: Some(hooks::ActivitySignal::Requests),
        ..KindHooks::NONE
    };
    type Spec = EndpointSpec;
    type Status = EndpointStatus;

    fn admit(
        record: &mut EndpointRecord,
        previous: Option<&EndpointRecord>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        admit::admit(record, previous, view)
    }

    fn row(record: &EndpointRecord) -> ListRow {
        let status = &record.status;
        let variants = record.status.routed_variants();
        let replicas: u64 = variants.iter().map(|variant| u64::from(variant.spec.replicas)).sum();

        let columns = [
            ("model", variants.first().map(|first| first.spec.model.to_string().into())),
            ("variants", Some(variants.len().into())),
            ("replicas", Some(replicas.into())),
            ("config", status.config.clone().map(Into::into)),
            ("changing", status.change.as_ref().map(|_| true.into())),
            ("component_of", record.spec.host_id().map(Into::into)),
            ("failure", status.failure.clone().map(Into::into)),
        ];
        let columns = columns.into_iter().filter_map(|(name, value)| Some((name, value?)));

        // A failed endpoint waits for its user to change or stop it, so the row has no end time.
        ListRow::new(status.phase, &status.reason, record.created_ms, None).with_columns(columns)
    }

    fn reconcile(record: &mut EndpointRecord, view: &ReconcileView<'_>) -> ReconcilePlan {
        // A host endpoint serves no model itself. It only groups inference components.
        match record.spec.is_host() {
            true => components::reconcile(record, view),
            false => reconcile::reconcile(record, view),
        }
    }
}
