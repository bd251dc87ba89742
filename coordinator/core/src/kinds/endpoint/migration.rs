//! Migrates endpoint records from releases up to commit 2e51e9c. In those releases, replica
//! workloads had the record kind `endpoint`, and SageMaker endpoints had the kind `resource`.
//! Workloads keep their ids and placements, so no replica is restarted.

use std::collections::BTreeMap;

use api::ids::{ModelId, Name};
use api::records::{
    DesiredState, KIND_ENDPOINT, KIND_NAME, KIND_REPLICAS, Phase, Record, RecordRef,
    ReplicasRecord, ReplicasSpec,
};
use serde::{Deserialize, Serialize};
use serde_json::{Result, Value, from_slice, json};

use super::admit::live_replicas;
use super::record::{
    DeploymentChange, EndpointRecord, EndpointSpec, Variant, VariantSpec, VariantState,
};
use super::scaling::{ScalingConfig, TargetPolicy};
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

/// The timeout of a change made through the SageMaker API.
const CHANGE_TIMEOUT_SECONDS: u64 = 30 * 60;

fn put_record(kind: &str, id: &str, record: &impl Serialize) -> Result<RecordWrite> {
    Ok(RecordWrite::Put { key: RecordKey::new(kind, id), json: serde_json::to_vec(record)? })
}

/// Moves a workload from the kind `endpoint` to the kind `replicas`.
pub(crate) fn migrate_workload(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> Result<Vec<RecordWrite>> {
    // A record with a `deployment` is already a new-style endpoint. Only check that it parses.
    if from_slice::<Value>(json)?["spec"]["deployment"].is_object() {
        return from_slice::<EndpointRecord>(json).map(|_| Vec::new());
    }

    from_slice::<ReplicasRecord>(json)?;
    let put_replicas =
        RecordWrite::Put { key: RecordKey::new(KIND_REPLICAS, &key.id), json: json.to_vec() };
    Ok(vec![RecordWrite::Delete { key: key.clone() }, put_replicas])
}

/// Moves a workload's name record to the kind `replicas`.
pub(crate) fn migrate_name_record(
    _: &Records,
    key: &RecordKey,
    json: &[u8],
) -> Result<Vec<RecordWrite>> {
    let new_key = RecordKey::new(KIND_NAME, key.id.replacen(KIND_ENDPOINT, KIND_REPLICAS, 1));
    Ok(vec![
        RecordWrite::Delete { key: key.clone() },
        RecordWrite::Put { key: new_key, json: json.to_vec() },
    ])
}

#[derive(Deserialize)]
struct LegacyResource {
    request: Value,
    created_ms: u64,
    modified_ms: u64,
    state: LegacyState,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LegacyState {
    status: String,
    config: String,
    /// The configuration before the change.
    #[serde(rename = "former")]
    previous_config: Option<String>,
    failure: Option<String>,
    earlier_failure: Option<String>,
    variants: Vec<LegacyVariant>,
    #[serde(rename = "wanted")]
    desired_variants: Option<Vec<LegacyVariant>>,
    replaced: Option<Vec<LegacyVariant>>,
    is_deployed: bool,
    skips_check: bool,
    scaling: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct LegacyVariant {
    name: String,
    /// The name of the variant's replica workload.
    endpoint: Name,
    model: ModelId,
    weight: f64,
    replicas: u32,
}

impl LegacyVariant {
    fn to_variant(&self, state: VariantState) -> Variant {
        let weight = self.weight;
        let replicas = self.replicas;
        let spec =
            VariantSpec { weight, replicas, ..VariantSpec::new(&self.name, self.model.clone()) };
        Variant::new(spec, self.endpoint.clone(), state)
    }
}

/// Converts a SageMaker API endpoint, even in the middle of an update. Its workloads become
/// children of the new endpoint record.
pub(crate) fn migrate_sagemaker_endpoint(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
) -> Result<Vec<RecordWrite>> {
    let LegacyResource { request, created_ms, modified_ms, state } = from_slice(json)?;
    let title = String::deserialize(&request["EndpointName"])?;
    let name = Name::deserialize(json!(title.to_lowercase()))?;
    let spec = EndpointSpec { title: Some(title), ..EndpointSpec::default() };
    let mut record = Record::from_parts(name.to_string(), name, spec, Default::default());

    for tag in request["Tags"].as_array().into_iter().flatten() {
        record.tags.insert(String::deserialize(&tag["Key"])?, String::deserialize(&tag["Value"])?);
    }
    for (variant, target) in &state.scaling {
        record.spec.scaling.insert(variant.clone(), migrate_scaling(target)?);
    }

    let EndpointRecord { spec, status, .. } = &mut record;
    let convert_variants = |variants: &[LegacyVariant], state| -> Vec<Variant> {
        variants.iter().map(|variant| variant.to_variant(state)).collect()
    };
    spec.deployment.config = Some(state.config.clone());
    spec.deployment.limit_seconds = Some(CHANGE_TIMEOUT_SECONDS);
    status.config = state.previous_config.clone().or(Some(state.config.clone()));
    status.variants = convert_variants(&state.variants, VariantState::Submitted);
    status.failure = state.failure.clone().or(state.earlier_failure.clone());
    status.modified_ms = modified_ms;

    match (state.status.as_str(), &state.desired_variants, &state.replaced) {
        ("Deleting", ..) => record.desired_state = DesiredState::Stopped,
        ("InService" | "Failed", ..) => {
            // `cluster deploy` may have changed a workload.
            for variant in &mut status.variants {
                if let Some(live_workload) = live_replicas(records, &variant.workload) {
                    copy_workload_settings(&mut variant.spec, &live_workload.spec);
                }
            }
        }
        _ if state.failure.is_some() => {
            status.variants = convert_variants(&state.variants, VariantState::Pending)
        }
        (_, _, Some(replaced)) => {
            status.config = Some(state.config.clone());
            status.switched_ms = Some(modified_ms);
            status.replaced_workloads = replaced.iter().map(|old| old.endpoint.clone()).collect();
        }
        (_, Some(desired_variants), _) => {
            let variant_state =
                if state.is_deployed { VariantState::Submitted } else { VariantState::Pending };
            let variants = convert_variants(desired_variants, variant_state);
            let waits_for_replicas = !state.skips_check;
            status.change = Some(DeploymentChange {
                variants,
                waits_for_replicas,
                ..DeploymentChange::default()
            });
        }
        // The update had not imported its models yet, and cannot be resumed: only the API frontend
        // can locate the model data in S3, and an earlier import may be stale.
        _ => {
            status.failure = Some(
                "the cluster was upgraded before the models were read: update the endpoint again"
                    .into(),
            )
        }
    }

    let variant_lists =
        [Some(&state.variants), state.desired_variants.as_ref(), state.replaced.as_ref()];
    let names = variant_lists.into_iter().flatten().flatten().map(|variant| &variant.endpoint);
    let children = names.filter_map(|name| live_replicas(records, name));
    let children: BTreeMap<_, _> = children.map(|child| (child.id.clone(), child)).collect();

    let mut writes = adopt_workloads(Record { created_ms, ..record }, children.into_values())?;
    writes.push(RecordWrite::Delete { key: key.clone() });
    Ok(writes)
}

fn migrate_scaling(target: &Value) -> Result<ScalingConfig> {
    let mut limits = target.clone();
    let policy = limits.as_object_mut().and_then(|limits| limits.remove("policy"));
    let policy = policy.filter(Value::is_object).map(|policy| {
        let tracking = &policy["tracking"];
        api::json::convert::<TargetPolicy>(&json!({
            "name": policy["name"],
            "created_ms": policy["created_ms"],
            "target": tracking["TargetValue"],
            "out_cooldown": tracking["ScaleOutCooldown"],
            "in_cooldown": tracking["ScaleInCooldown"],
            "only_grows": tracking["DisableScaleIn"],
        }))
    });

    Ok(ScalingConfig {
        policies: Vec::from_iter(policy.transpose()?),
        ..api::json::convert::<ScalingConfig>(&limits)?
    })
}

/// Creates an endpoint for a live workload that `cluster deploy` started.
pub(crate) fn migrate_deployed_workload(
    records: &Records,
    _: &RecordKey,
    json: &[u8],
) -> Result<Vec<RecordWrite>> {
    let child: ReplicasRecord = from_slice(json)?;
    if child.parent.is_some() || child.status.phase.is_terminal() {
        return Ok(Vec::new());
    }

    // A SageMaker endpoint may have the same name, and is kept if it has variants. One without
    // variants failed because of this name conflict, and is overwritten.
    let existing_endpoint = records.get_live(KIND_ENDPOINT, child.name.as_str());
    let existing_endpoint = existing_endpoint
        .map(|existing_endpoint| from_slice::<EndpointRecord>(&existing_endpoint.json))
        .transpose()?;
    if existing_endpoint
        .is_some_and(|existing_endpoint| !existing_endpoint.status.variants.is_empty())
    {
        return Ok(Vec::new());
    }

    let name = child.name.clone();
    let mut record: EndpointRecord =
        Record::from_parts(name.to_string(), name.clone(), Default::default(), Default::default());
    record.owner = child.owner.clone();
    record.created_ms = child.status.submitted_ms;
    record.status.modified_ms = record.created_ms;
    record.spec.deploy(&record.status, child.spec.model.clone(), Some(child.spec.listen), None);

    let mut spec = record.spec.deployment.variants.remove(0);
    copy_workload_settings(&mut spec, &child.spec);
    let mut variant = Variant::new(spec, name, VariantState::Submitted);

    // The model that the workload would have rolled back to.
    let previous_model =
        from_slice::<Value>(json)?.pointer("/status/former/0").map(ModelId::deserialize);
    if previous_model.is_some() || child.status.started_ms.is_none() {
        let variants = vec![variant.clone()];
        record.status.change = Some(DeploymentChange {
            variants,
            waits_for_replicas: true,
            ..DeploymentChange::default()
        });
    }
    if child.status.started_ms.is_some() {
        variant.spec.model = previous_model.transpose()?.unwrap_or(variant.spec.model);
        record.status.variants.push(variant);
    }
    if child.status.phase == Phase::Stopping {
        record.desired_state = DesiredState::Stopped;
    }

    adopt_workloads(record, [child])
}

fn copy_workload_settings(variant: &mut VariantSpec, workload: &ReplicasSpec) {
    variant.model = workload.model.clone();
    variant.listen = workload.listen;
    variant.replicas = workload.replicas();
}

/// Records an endpoint as the parent of these workloads.
fn adopt_workloads(
    mut record: EndpointRecord,
    children: impl IntoIterator<Item = ReplicasRecord>,
) -> Result<Vec<RecordWrite>> {
    let status = &mut record.status;
    let variants = status.newest_variants().iter();
    record.spec.deployment.variants = variants.map(|variant| variant.spec.clone()).collect();
    status.phase = match (status.variants.is_empty(), status.is_changing()) {
        (false, _) => Phase::Running,
        (true, true) => Phase::Starting,
        (true, false) => Phase::Failed,
    };

    let parent = Some(RecordRef { kind: KIND_ENDPOINT.into(), id: record.id.clone() });
    let children = children.into_iter().map(|mut child| {
        let variant = record.status.all_variants().find(|variant| variant.workload == child.name);
        child.spec.variant = variant.map(|variant| variant.spec.name.clone());
        child.parent.clone_from(&parent);
        put_record(KIND_REPLICAS, child.id.as_str(), &child)
    });
    children.chain([put_record(KIND_ENDPOINT, &record.id, &record)]).collect()
}

#[cfg(test)]
mod tests;
