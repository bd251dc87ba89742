//! Application Auto Scaling for the variants of endpoints.
//!
//! Targets and policies are a part of the endpoint's record, so they end with it. Every coordinator adds the requests that it has
//! seen to this record and decides in the same write. So no coordinator is special, and two cannot both act.

mod target;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::Name;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::endpoints::{self, State, is_changing, state};
use crate::error::ApiError;
use crate::front::{ACCOUNT, Api, Caller};
use crate::hosting::refuse;
use crate::resources::{ENDPOINT, Resource, now_ms};
use crate::values::{cut, seconds, text};
pub(crate) use target::Target;
use target::{Policy, Tracking};

/// How often a coordinator records its requests and decides.
const INTERVAL: Duration = Duration::from_secs(10);
/// The only values that these members of a request can have here.
const NAMESPACE: (&str, &str) = ("ServiceNamespace", "sagemaker");
const DIMENSION: (&str, &str) = ("ScalableDimension", "sagemaker:variant:DesiredInstanceCount");
const POLICY_TYPE: (&str, &str) = ("PolicyType", "TargetTrackingScaling");
const METRIC: (&str, &str) = ("PredefinedMetricType", "SageMakerVariantInvocationsPerInstance");
/// The member with the settings of a policy.
const TRACKING: &str = "TargetTrackingScalingPolicyConfiguration";
/// Limits of the service.
const PAGE_DEFAULT: u64 = 50;
const NAME_CHARS_MAX: usize = 256;

/// The requests that this coordinator has not recorded yet, by the endpoints of the cluster.
#[derive(Default)]
pub(crate) struct Invocations(Mutex<HashMap<Name, u64>>);

impl Invocations {
    pub(crate) fn count(&self, endpoint: &Name) {
        *self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(endpoint.clone())
            .or_default() += 1;
    }

    fn take(&self) -> HashMap<Name, u64> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

pub(crate) async fn answer(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    match operation {
        "DescribeScalableTargets" => describe(api, caller, "ScalableTargets", request).await,
        "DescribeScalingPolicies" => describe(api, caller, "ScalingPolicies", request).await,
        "RegisterScalableTarget"
        | "DeregisterScalableTarget"
        | "PutScalingPolicy"
        | "DeleteScalingPolicy" => loop {
            match change(api, caller, operation, request).await {
                Err(error) if error.is_overtaken() => {}
                answered => return answered,
            }
        },
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the operation `{other}` of Application Auto Scaling is not available here"),
        )),
    }
}

async fn change(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    require(request, NAMESPACE)?;
    require(request, DIMENSION)?;
    let id = text(request, "ResourceId");
    let names = id.strip_prefix("endpoint/").and_then(|rest| rest.split_once("/variant/"));
    let (endpoint, variant) = names.ok_or_else(|| {
        ApiError::validation(format!("ResourceId `{id}`: expected endpoint/NAME/variant/NAME"))
    })?;
    let missing = |what: &str| match operation {
        "RegisterScalableTarget" => {
            ApiError::validation(format!("{id} does not exist, or is not in service yet"))
        }
        _ => ApiError::new("ObjectNotFoundException", format!("{id} has no {what}")),
    };
    let mut resource =
        ENDPOINT.read(api, endpoint).await?.ok_or_else(|| missing("scalable target"))?;
    let mut state = state(&resource)?;
    let is_there = state.variants.iter().any(|known| known.name == variant);
    let name = text(request, "PolicyName");
    let (target, reply) = match (operation, state.scaling.remove(variant)) {
        ("RegisterScalableTarget", known) if is_there => (
            Some(register(known, request)?),
            json!({ "ScalableTargetARN": target_arn(caller, id) }),
        ),
        ("PutScalingPolicy", Some(mut target)) => {
            if let Some(other) = target.policy.as_ref().filter(|other| other.name != name) {
                let text = format!("{id} already has the policy `{}` for this metric", other.name);
                return Err(ApiError::validation(text));
            }
            target.policy = Some(policy(request)?);
            (Some(target), json!({ "PolicyARN": policy_arn(caller, id, name), "Alarms": [] }))
        }
        ("DeleteScalingPolicy", Some(mut target)) => {
            let deleted = target.policy.take_if(|policy| policy.name == name);
            deleted.ok_or_else(|| missing(&format!("policy `{name}`")))?;
            (Some(target), json!({}))
        }
        ("DeregisterScalableTarget", Some(_)) => (None, json!({})),
        _ => return Err(missing("scalable target")),
    };
    state.scaling.extend(target.map(|target| (variant.to_owned(), target)));
    decide(api, &mut resource, state, &HashMap::new()).await.map(|()| reply)
}

/// What the request leaves out stays as it is.
fn register(known: Option<Target>, request: &Value) -> Result<Target, ApiError> {
    refuse(&[("Tags of a scalable target", !request["Tags"].is_null())])?;
    let mut target = known.unwrap_or(Target { created_ms: now_ms(), ..Target::default() });
    target.min = member(request, "MinCapacity")?.unwrap_or(target.min);
    target.max = member(request, "MaxCapacity")?.unwrap_or(target.max);
    let suspended = &request["SuspendedState"];
    target.in_suspended =
        member(suspended, "DynamicScalingInSuspended")?.unwrap_or(target.in_suspended);
    target.out_suspended =
        member(suspended, "DynamicScalingOutSuspended")?.unwrap_or(target.out_suspended);
    match (1..=target.max).contains(&target.min) {
        true => Ok(target),
        false => Err(ApiError::validation(
            "MinCapacity must be at least 1, and MaxCapacity at least MinCapacity",
        )),
    }
}

fn policy(request: &Value) -> Result<Policy, ApiError> {
    require(request, POLICY_TYPE)?;
    let is_custom = !request[TRACKING]["CustomizedMetricSpecification"].is_null();
    refuse(&[("CustomizedMetricSpecification", is_custom)])?;
    require(&request[TRACKING]["PredefinedMetricSpecification"], METRIC)?;
    let tracking = member::<Tracking>(request, TRACKING)?.filter(|it| it.target_value > 0.0);
    let tracking = tracking.ok_or_else(|| ApiError::validation("TargetValue must be above 0"))?;
    let name = text(request, "PolicyName");
    match name.chars().count() {
        1..=NAME_CHARS_MAX => Ok(Policy::new(name, tracking, now_ms())),
        _ => Err(ApiError::validation(format!(
            "PolicyName must have 1 to {NAME_CHARS_MAX} characters"
        ))),
    }
}

fn member<T: DeserializeOwned>(request: &Value, name: &str) -> Result<Option<T>, ApiError> {
    let read = serde_json::from_value(request[name].clone());
    read.map_err(|error| ApiError::validation(format!("{name}: {error}")))
}

fn require(request: &Value, (name, only): (&str, &str)) -> Result<(), ApiError> {
    match &request[name] {
        found if found == only => Ok(()),
        found => Err(ApiError::validation(format!(
            "{name} is {found}, but only {only} is available here"
        ))),
    }
}

fn target_arn(caller: &Caller, id: &str) -> String {
    format!("arn:aws:application-autoscaling:{}:{ACCOUNT}:scalable-target/{id}", caller.region)
}

fn policy_arn(caller: &Caller, id: &str, name: &str) -> String {
    let region = &caller.region;
    format!(
        "arn:aws:autoscaling:{region}:{ACCOUNT}:scalingPolicy:0:resource/sagemaker/{id}:policyName/{name}"
    )
}

/// `list`: the name of the list in the answer.
async fn describe(
    api: &Api,
    caller: &Caller,
    list: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    require(request, NAMESPACE)?;
    let mut all = Vec::new();
    for resource in ENDPOINT.all(api).await? {
        for (variant, target) in state(&resource)?.scaling {
            let id =
                format!("endpoint/{}/variant/{variant}", text(&resource.request, "EndpointName"));
            let mut one = match (list, &target.policy) {
                ("ScalableTargets", _) => json!({
                    "ScalableTargetARN": target_arn(caller, &id),
                    "RoleARN": format!("arn:aws:iam::{ACCOUNT}:role/cohort"),
                    "MinCapacity": target.min,
                    "MaxCapacity": target.max,
                    "CreationTime": seconds(target.created_ms),
                    "SuspendedState": {
                        "DynamicScalingInSuspended": target.in_suspended,
                        "DynamicScalingOutSuspended": target.out_suspended,
                    },
                }),
                (_, Some(policy)) => {
                    let mut tracking = json!(policy.tracking);
                    tracking["PredefinedMetricSpecification"] = json!({ METRIC.0: METRIC.1 });
                    json!({
                        "PolicyARN": policy_arn(caller, &id, &policy.name),
                        "PolicyName": policy.name,
                        POLICY_TYPE.0: POLICY_TYPE.1,
                        TRACKING: tracking,
                        "Alarms": [],
                        "CreationTime": seconds(policy.created_ms),
                    })
                }
                (_, None) => continue,
            };
            for (name, value) in [NAMESPACE, DIMENSION, ("ResourceId", &id)] {
                one[name] = value.into();
            }
            all.push((id, one));
        }
    }
    for name in ["ResourceId", "PolicyName", DIMENSION.0] {
        let mut wanted: Vec<String> = member(request, &format!("{name}s"))?.unwrap_or_default();
        wanted.extend(member::<String>(request, name)?);
        all.retain(|(_, one)| wanted.is_empty() || wanted.iter().any(|it| one[name] == *it));
    }
    cut(request, list, all, true, PAGE_DEFAULT)
}

/// Scales the endpoints for as long as this coordinator runs.
pub(crate) async fn run(api: Arc<Api>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = step(&api).await {
            tracing::debug!(error = error.message, "cannot scale endpoints at the moment");
        }
    }
}

async fn step(api: &Arc<Api>) -> Result<(), ApiError> {
    // Requests that cannot be recorded now are dropped. Later they would look like a burst.
    let seen = api.invocations.take();
    for mut resource in ENDPOINT.all(api).await? {
        // An unreadable one is logged, and does not hold up the others.
        while let Some(state) = state(&resource).ok().filter(|state| !state.scaling.is_empty()) {
            match decide(api, &mut resource, state, &seen).await {
                Ok(()) => break,
                Err(error) if !error.is_overtaken() => {
                    tracing::debug!(
                        error = error.message,
                        "cannot scale an endpoint at the moment"
                    );
                    break;
                }
                Err(_) => {}
            }
            let Some(newer) = Resource::read(api, &resource.id).await? else { break };
            resource = newer;
        }
    }
    Ok(())
}

/// Records the state of an endpoint, and changes the number of its replicas if its targets want that.
async fn decide(
    api: &Arc<Api>,
    resource: &mut Resource,
    mut state: State,
    seen: &HashMap<Name, u64>,
) -> Result<(), ApiError> {
    let mut wanted = state.variants.clone();
    // During a change, each write would make the coordinator that attends to it repeat a step.
    if !is_changing(&state) {
        for variant in &mut wanted {
            if let Some(target) = state.scaling.get_mut(&variant.name) {
                let requests = seen.get(&variant.endpoint).copied().unwrap_or(0);
                variant.replicas = target.decide(variant.replicas, requests, now_ms());
            }
        }
    }
    if wanted != state.variants {
        return endpoints::scale(api, resource, &mut state, wanted).await;
    }
    let before = std::mem::replace(&mut resource.state, json!(state));
    if before == resource.state { Ok(()) } else { resource.write(api).await }
}
