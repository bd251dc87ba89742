//! Changes of an endpoint whose sender need not have read it, such as a step of a pipeline.

use api::ids::Name;
use api::protocol::command::Apply;
use api::records::{Desired, KIND_ENDPOINT};
use api::spec::serving::{Serverless, Serving};
use serde_json::{Value, json};

use super::record::{Caution, Edit, EndpointRecord, EndpointSpec, Variant, VariantSpec};
use super::scaling::{self, Metric, Policy};
use super::shadow;
use crate::decision::Refusal;
use crate::kinds::model::{self, State};
use crate::records::Records;

impl Edit {
    /// The request for the endpoint with this name.
    pub fn of(self, endpoint: Name) -> Apply {
        let spec = EndpointSpec { edit: Some(self), ..EndpointSpec::default() };
        Apply::new(KIND_ENDPOINT, endpoint, json!(spec))
    }

    /// Changes the specification. Returns the place in `status.earlier` to which the endpoint returns.
    pub(super) fn make(
        self,
        endpoint: &mut EndpointRecord,
        records: &Records,
    ) -> Result<Option<usize>, Refusal> {
        let (spec, status) = (&mut endpoint.spec, &endpoint.status);
        match self {
            Self::Deploy {
                model,
                listen,
                replicas,
                target_requests,
                mut targets,
                gpus,
                mut serving,
                caution,
            } => {
                if matches!(caution, Some(Caution::Shadow(_))) {
                    shadow::check_settled(&endpoint.name, status)?;
                }
                let before = spec.clone();
                let model = model::id(&model::find(records, &model)?);
                spec.deploy(status, model, listen, replicas);
                let first = &mut spec.deployment.variants[0];
                first.gpus = gpus.or(first.gpus);
                let was_serverless = first.serving.serverless.is_some();
                if replicas.is_some() {
                    first.serving.serverless = None;
                }
                let [sets_idle, sets_capture] =
                    ["idle", "capture"].map(|it| serving.contains_key(it));
                if let Some(Value::Object(capture)) = serving.get_mut("capture")
                    && let Some(uri) = capture.remove("first_uri")
                    && first.serving.capture.is_none()
                {
                    capture.entry("uri").or_insert(uri);
                }
                let mut settings = json!(first.serving);
                merge(&mut settings, serving.into());
                first.serving = api::json::convert(&settings)
                    .map_err(|error| Refusal::Invalid(error.to_string()))?;
                targets.extend(target_requests.map(|it| Policy::new(Metric::Requests, it.into())));
                scaling::deploy(spec, was_serverless, replicas, targets, sets_idle)
                    .map_err(Refusal::Invalid)?;
                let next = &mut spec.deployment;
                // As in SageMaker, it is a setting of the whole endpoint. A new shadow changes nothing else.
                if sets_capture && !matches!(caution, Some(Caution::Shadow(_))) {
                    let capture = next.variants[0].serving.capture.clone();
                    let all = next.variants.iter_mut().chain(&mut next.shadow);
                    all.for_each(|variant| variant.serving.capture.clone_from(&capture));
                }
                // Deploying the model of the shadow promotes it.
                next.shadow.take_if(|shadow| shadow.model == next.variants[0].model);
                match caution {
                    Some(Caution::Rollout(strategy)) => next.strategy = Some(strategy),
                    Some(Caution::Shadow(percent)) => {
                        shadow::split_off(spec, &before, status, percent, replicas.is_some())?;
                    }
                    None => {}
                }
            }
            Self::EndShadow => {
                shadow::check_settled(&endpoint.name, status)?;
                spec.next_deployment(status).shadow = None;
            }
            Self::Replace(wanted) => {
                spec.replace(status, wanted);
            }
            Self::Rollback => return roll_back(endpoint, records),
        }
        Ok(None)
    }
}

fn merge(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else { return *target = patch };
    let mut members = target.as_object_mut().map(std::mem::take).unwrap_or_default();
    for (name, value) in patch {
        match value {
            Value::Null => drop(members.remove(&name)),
            value => merge(members.entry(name).or_insert(Value::Null), value),
        }
    }
    *target = members.into();
}

/// Only the model returns, with what it needs to compute. The load, the callers and the capture are those of today.
fn keep_settings(earlier: &mut VariantSpec, present: &[VariantSpec]) {
    let same = present.iter().find(|it| it.name == earlier.name);
    (earlier.replicas, earlier.listen) =
        same.map_or((earlier.replicas.max(1), earlier.listen), |it| (it.replicas, it.listen));
    let Some(today) = same.or(present.first()) else { return };
    let Serving { serverless, idle, asynchronous, capture, .. } = today.serving.clone();
    let memory = earlier.serving.serverless.as_ref().and_then(|it| it.memory);
    let serverless = serverless.map(|it| Serverless { memory, ..it });
    earlier.serving =
        Serving { serverless, idle, asynchronous, capture, ..earlier.serving.clone() };
}

fn roll_back(endpoint: &mut EndpointRecord, records: &Records) -> Result<Option<usize>, Refusal> {
    let (name, spec, status) = (&endpoint.name, &mut endpoint.spec, &endpoint.status);
    // A change needs a replica, also if the variant is idle.
    let awake = |it: &Variant| VariantSpec { replicas: it.spec.replicas.max(1), ..it.spec.clone() };
    let present: Vec<_> = status.variants.iter().map(awake).collect();
    let wanted: Vec<_> = status.newest_variants().iter().map(awake).collect();
    let next = spec.next_deployment(status);
    // Asking twice must not bring back the model from which it returns.
    let is_returning = status.change.as_ref().is_some_and(|change| change.returns_to.is_some());
    let shadow = status.change.as_ref().and_then(|change| change.shadow.as_ref());
    let has_shadow =
        |new: &Variant| status.shadow.as_ref().is_some_and(|it| it.workload == new.workload);
    let is_same = status.rollout().is_none()
        && shadow.is_none_or(has_shadow)
        && VariantSpec::have_same_models(&present, &wanted);
    if !(present.is_empty() || is_returning || is_same) {
        (next.variants, next.config) = (present, status.config.clone());
        return Ok(None);
    }
    let check = |variant: &VariantSpec| {
        let found = model::find(records, &variant.model.to_string())?;
        match model::state(&found) {
            State::Ready(_) if found.desired != Desired::Deleted => {
                model::check_approved(records, &found)
            }
            _ => Err(Refusal::NotFound(String::new())),
        }
    };
    let mut obstacle = None;
    for (place, earlier) in status.earlier.iter().enumerate().rev() {
        if VariantSpec::have_same_models(&earlier.variants, &present) {
            continue;
        }
        let refused = earlier.variants.iter().find_map(|it| Some((&it.model, check(it).err()?)));
        let why = match refused {
            Some((model, Refusal::NotFound(_))) => format!("model `{model}` was deleted"),
            Some((_, Refusal::Invalid(why))) => why,
            Some((_, refusal)) => return Err(refusal),
            None => {
                (next.variants, next.config) = (earlier.variants.clone(), earlier.config.clone());
                next.variants.iter_mut().for_each(|variant| keep_settings(variant, &present));
                return Ok(Some(place));
            }
        };
        obstacle.get_or_insert(why);
    }
    let why = obstacle.unwrap_or_else(|| {
        format!("it has no earlier model; `cluster deploy MODEL --name {name}` deploys any")
    });
    Err(Refusal::Invalid(format!("endpoint `{name}` cannot be rolled back: {why}")))
}
