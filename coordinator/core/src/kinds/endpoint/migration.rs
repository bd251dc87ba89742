//! The endpoints of the releases up to 2e51e9c. The workloads had the kind `endpoint` there, and SageMaker's endpoints were
//! records of the kind `resource`. Workloads keep their ids and places, so no replica is restarted.

use std::collections::BTreeMap;

use api::ids::{ModelId, Name};
use api::records::{
    Desired, KIND_ENDPOINT, KIND_NAME, KIND_REPLICAS, Phase, Record, Reference, ReplicasRecord,
    ReplicasSpec,
};
use serde::{Deserialize, Serialize};
use serde_json::{Result, Value, from_slice, json};

use super::admit::live_replicas;
use super::record::{Change, EndpointRecord, EndpointSpec, Variant, VariantSpec, VariantState};
use super::scaling::{Policy, Scaling};
use crate::records::Records;
use crate::transaction::{RecordKey, Write};

/// The time limit of SageMaker's changes.
const LIMIT_SECONDS: u64 = 30 * 60;

fn put(kind: &str, id: &str, record: &impl Serialize) -> Result<Write> {
    Ok(Write::Put { key: RecordKey::new(kind, id), json: serde_json::to_vec(record)? })
}

/// A workload gets its new kind.
pub(crate) fn workload(_: &Records, key: &RecordKey, json: &[u8]) -> Result<Vec<Write>> {
    if from_slice::<Value>(json)?["spec"]["deployment"].is_object() {
        return from_slice::<EndpointRecord>(json).map(|_| Vec::new());
    }
    from_slice::<ReplicasRecord>(json)?;
    let moved = Write::Put { key: RecordKey::new(KIND_REPLICAS, &key.id), json: json.to_vec() };
    Ok(vec![Write::Delete { key: key.clone() }, moved])
}

/// So does the record of its name.
pub(crate) fn name(_: &Records, key: &RecordKey, json: &[u8]) -> Result<Vec<Write>> {
    let moved = RecordKey::new(KIND_NAME, key.id.replacen(KIND_ENDPOINT, KIND_REPLICAS, 1));
    Ok(vec![Write::Delete { key: key.clone() }, Write::Put { key: moved, json: json.to_vec() }])
}

#[derive(Deserialize)]
struct Resource {
    request: Value,
    created_ms: u64,
    modified_ms: u64,
    state: State,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct State {
    status: String,
    config: String,
    /// The configuration before the change.
    former: Option<String>,
    failure: Option<String>,
    earlier_failure: Option<String>,
    variants: Vec<FormerVariant>,
    wanted: Option<Vec<FormerVariant>>,
    replaced: Option<Vec<FormerVariant>>,
    is_deployed: bool,
    skips_check: bool,
    scaling: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct FormerVariant {
    name: String,
    endpoint: Name,
    model: ModelId,
    weight: f64,
    replicas: u32,
}

impl FormerVariant {
    fn upgraded(&self, state: VariantState) -> Variant {
        let (weight, replicas) = (self.weight, self.replicas);
        let spec =
            VariantSpec { weight, replicas, ..VariantSpec::new(&self.name, self.model.clone()) };
        Variant::new(spec, self.endpoint.clone(), state)
    }
}

/// An endpoint of SageMaker's API, also in the middle of a change. Its workloads become its children.
pub(crate) fn resource(records: &Records, key: &RecordKey, json: &[u8]) -> Result<Vec<Write>> {
    let Resource { request, created_ms, modified_ms, state } = from_slice(json)?;
    let title = String::deserialize(&request["EndpointName"])?;
    let name = Name::deserialize(json!(title.to_lowercase()))?;
    let spec = EndpointSpec { title: Some(title), ..EndpointSpec::default() };
    let mut record = Record::of(name.to_string(), name, spec, Default::default());
    for tag in request["Tags"].as_array().into_iter().flatten() {
        record.tags.insert(String::deserialize(&tag["Key"])?, String::deserialize(&tag["Value"])?);
    }
    for (variant, target) in &state.scaling {
        record.spec.scaling.insert(variant.clone(), scaling(target)?);
    }
    let EndpointRecord { spec, status, .. } = &mut record;
    let all = |variants: &[FormerVariant], state| -> Vec<Variant> {
        variants.iter().map(|variant| variant.upgraded(state)).collect()
    };
    (spec.deployment.config, spec.deployment.limit_seconds) =
        (Some(state.config.clone()), Some(LIMIT_SECONDS));
    status.config = state.former.clone().or(Some(state.config.clone()));
    status.variants = all(&state.variants, VariantState::Submitted);
    status.failure = state.failure.clone().or(state.earlier_failure.clone());
    status.modified_ms = modified_ms;
    match (state.status.as_str(), &state.wanted, &state.replaced) {
        ("Deleting", ..) => record.desired = Desired::Stopped,
        ("InService" | "Failed", ..) => {
            // `cluster deploy` may have changed a workload.
            for variant in &mut status.variants {
                if let Some(live) = live_replicas(records, &variant.workload) {
                    take_over(&mut variant.spec, &live.spec);
                }
            }
        }
        _ if state.failure.is_some() => {
            status.variants = all(&state.variants, VariantState::Wanted)
        }
        (_, _, Some(replaced)) => {
            (status.config, status.switched_ms) = (Some(state.config.clone()), Some(modified_ms));
            status.replaced = replaced.iter().map(|old| old.endpoint.clone()).collect();
        }
        (_, Some(wanted), _) => {
            let state_of_all =
                if state.is_deployed { VariantState::Submitted } else { VariantState::Wanted };
            let (variants, is_checked) = (all(wanted, state_of_all), !state.skips_check);
            status.change = Some(Change { variants, is_checked, ..Change::default() });
        }
        // Only the API can look for the data in S3. An earlier import may be stale.
        _ => {
            status.failure = Some(
                "the cluster was upgraded before the models were read: update the endpoint again"
                    .into(),
            )
        }
    }
    let parts = [Some(&state.variants), state.wanted.as_ref(), state.replaced.as_ref()];
    let names = parts.into_iter().flatten().flatten().map(|variant| &variant.endpoint);
    let children = names.filter_map(|name| live_replicas(records, name));
    let children: BTreeMap<_, _> = children.map(|child| (child.id.clone(), child)).collect();
    let mut writes = adopt(Record { created_ms, ..record }, children.into_values())?;
    writes.push(Write::Delete { key: key.clone() });
    Ok(writes)
}

fn scaling(target: &Value) -> Result<Scaling> {
    let mut limits = target.clone();
    let policy = limits.as_object_mut().and_then(|limits| limits.remove("policy"));
    let policy = policy.filter(Value::is_object).map(|policy| {
        let tracking = &policy["tracking"];
        api::json::convert::<Policy>(&json!({
            "name": policy["name"],
            "created_ms": policy["created_ms"],
            "target": tracking["TargetValue"],
            "out_cooldown": tracking["ScaleOutCooldown"],
            "in_cooldown": tracking["ScaleInCooldown"],
            "only_grows": tracking["DisableScaleIn"],
        }))
    });
    Ok(Scaling {
        policies: Vec::from_iter(policy.transpose()?),
        ..api::json::convert::<Scaling>(&limits)?
    })
}

/// A workload of `cluster deploy` that has not ended gets an endpoint.
pub(crate) fn deployed(records: &Records, _: &RecordKey, json: &[u8]) -> Result<Vec<Write>> {
    let child: ReplicasRecord = from_slice(json)?;
    if child.parent.is_some() || child.status.phase.is_terminal() {
        return Ok(Vec::new());
    }
    // One of SageMaker can have the same name. If it has no variant, it has failed for this reason.
    let other = records.get_live(KIND_ENDPOINT, child.name.as_str());
    let other = other.map(|other| from_slice::<EndpointRecord>(&other.json)).transpose()?;
    if other.is_some_and(|other| !other.status.variants.is_empty()) {
        return Ok(Vec::new());
    }
    let name = child.name.clone();
    let mut record: EndpointRecord =
        Record::of(name.to_string(), name.clone(), Default::default(), Default::default());
    (record.owner, record.created_ms) = (child.owner.clone(), child.status.submitted_ms);
    record.status.modified_ms = record.created_ms;
    record.spec.deploy(&record.status, child.spec.model.clone(), Some(child.spec.listen), None);
    let mut spec = record.spec.deployment.variants.remove(0);
    take_over(&mut spec, &child.spec);
    let mut variant = Variant::new(spec, name, VariantState::Submitted);
    // The model to which the workload would have returned.
    let former = from_slice::<Value>(json)?.pointer("/status/former/0").map(ModelId::deserialize);
    if former.is_some() || child.status.started_ms.is_none() {
        let variants = vec![variant.clone()];
        record.status.change = Some(Change { variants, is_checked: true, ..Change::default() });
    }
    if child.status.started_ms.is_some() {
        variant.spec.model = former.transpose()?.unwrap_or(variant.spec.model);
        record.status.variants.push(variant);
    }
    if child.status.phase == Phase::Stopping {
        record.desired = Desired::Stopped;
    }
    adopt(record, [child])
}

fn take_over(variant: &mut VariantSpec, workload: &ReplicasSpec) {
    (variant.model, variant.listen) = (workload.model.clone(), workload.listen);
    variant.replicas = workload.replicas();
}

/// Records an endpoint as the parent of these workloads.
fn adopt(
    mut record: EndpointRecord,
    children: impl IntoIterator<Item = ReplicasRecord>,
) -> Result<Vec<Write>> {
    let status = &mut record.status;
    let variants = status.newest_variants().iter();
    record.spec.deployment.variants = variants.map(|variant| variant.spec.clone()).collect();
    status.phase = match (status.variants.is_empty(), status.is_changing()) {
        (false, _) => Phase::Running,
        (true, true) => Phase::Starting,
        (true, false) => Phase::Failed,
    };
    let parent = Some(Reference { kind: KIND_ENDPOINT.into(), id: record.id.clone() });
    let children = children.into_iter().map(|mut child| {
        let variant = record.status.all_variants().find(|variant| variant.workload == child.name);
        child.spec.variant = variant.map(|variant| variant.spec.name.clone());
        child.parent.clone_from(&parent);
        put(KIND_REPLICAS, child.id.as_str(), &child)
    });
    children.chain([put(KIND_ENDPOINT, &record.id, &record)]).collect()
}

#[cfg(test)]
mod tests;
