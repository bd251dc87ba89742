//! Endpoints: a name under which variants share the requests. Each variant is a workload of replicas.
//!
//! The record is removed when the endpoint has stopped. Its workloads stay, with their logs.

mod admit;
mod asynchronous;
mod components;
mod edit;
mod errors;
pub(crate) mod migration;
mod reconcile;
pub(super) mod record;
mod rollout;
mod scaling;
mod served;
mod settings;
mod shadow;
mod strategy;
mod usage;

use api::records::KIND_ENDPOINT;

pub use self::errors::Tally;
pub use self::record::{
    Caution, Change, Component, Deployment, Earlier, Edit, EndpointRecord, EndpointSpec,
    EndpointStatus, Pool, Role, Rollout, Variant, VariantSpec, VariantState,
};
pub use self::rollout::{GIVEN_UP, percent};
pub use self::scaling::{
    Activity, Adjustment, Count, CustomMetric, Metric, Policy, Scaling, Scheduled, Step,
    StepPolicy, Trend,
};
pub use self::strategy::{Shift, Size, Strategy};
pub use self::usage::Usage;
use super::hooks::{self, Hooks};
use super::kind::{Kind, Plan, Row};
use super::view::View;
use crate::decision::Refusal;

/// Models that are served under one name.
#[derive(Debug)]
pub struct Endpoint;

impl Kind for Endpoint {
    const NAME: &'static str = KIND_ENDPOINT;
    const COLUMNS: &'static [&'static str] =
        &["model", "variants", "replicas", "config", "changing", "failure", "component_of"];
    const FIRST: [&'static str; 2] = [
        "An endpoint serves a model over HTTP. Deploy one from its page, or with:",
        "cluster deploy MODEL",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        needs_budget: true,
        reconciled: served::note,
        removed: |draft, records, endpoint, _| super::team::bind_keys(draft, records, endpoint),
        // It checks this itself, because what it serves already may go on.
        skips_approval: true,
        rolls_out: true,
        activity: Some(hooks::Activity::Requests),
        ..Hooks::NONE
    };
    type Spec = EndpointSpec;
    type Status = EndpointStatus;

    fn admit(
        record: &mut EndpointRecord,
        former: Option<&EndpointRecord>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        admit::admit(record, former, view)
    }

    fn row(record: &EndpointRecord) -> Row {
        let (status, variants) = (&record.status, record.status.routes());
        let replicas: u64 = variants.iter().map(|one| u64::from(one.spec.replicas)).sum();
        let columns = [
            ("model", variants.first().map(|first| first.spec.model.to_string().into())),
            ("variants", Some(variants.len().into())),
            ("replicas", Some(replicas.into())),
            ("config", status.config.clone().map(Into::into)),
            ("changing", status.change.as_ref().map(|_| true.into())),
            ("component_of", record.spec.host().map(Into::into)),
            ("failure", status.failure.clone().map(Into::into)),
        ];
        let columns = columns.into_iter().filter_map(|(name, it)| Some((name, it?)));
        // One that has failed waits for its user to change or stop it, so it has no end.
        Row::new(status.phase, &status.reason, record.created_ms, None).with(columns)
    }

    fn reconcile(record: &mut EndpointRecord, view: &View<'_>) -> Plan {
        match record.spec.is_host() {
            true => components::reconcile(record, view),
            false => reconcile::reconcile(record, view),
        }
    }
}
