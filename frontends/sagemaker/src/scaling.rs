//! Translates Application Auto Scaling for the variants of endpoints, and for inference components. Targets, policies and scheduled actions are a part of
//! the endpoint's specification, so they end with it.

mod actions;
mod policies;

use api::protocol::query::Query;
use api::records::KIND_ENDPOINT;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, AlarmRecord};
use coordinator_core::kinds::endpoint::{Endpoint, EndpointRecord, Scaling, Variant};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::endpoints::title;
use crate::error::{ApiError, Result};
use crate::values::{cut, refuse, seconds, text};

/// The only value that this member of a request can have here.
const NAMESPACE: (&str, &str) = ("ServiceNamespace", "sagemaker");
const DIMENSION: &str = "ScalableDimension";
/// Its values for a variant with instances, and for a serverless one.
const INSTANCES: &str = "sagemaker:variant:DesiredInstanceCount";
const PROVISIONED: &str = "sagemaker:variant:DesiredProvisionedConcurrency";
/// That for a component, and how its id begins.
const COPIES: &str = "sagemaker:inference-component:DesiredCopyCount";
const COMPONENT: &str = "inference-component/";
/// A limit of the service.
const PAGE_DEFAULT: u64 = 50;

/// A variant as the service names it.
struct Target<'a> {
    caller: &'a Caller,
    /// `endpoint/NAME/variant/NAME`, or `inference-component/NAME`.
    id: &'a str,
    endpoint: &'a str,
    variant: &'a Variant,
}

impl Target<'_> {
    fn dimension(&self) -> &'static str {
        match self.variant.spec.serving.serverless {
            _ if self.id.starts_with(COMPONENT) => COPIES,
            Some(_) => PROVISIONED,
            None => INSTANCES,
        }
    }

    fn arn(&self) -> String {
        let (region, id) = (&self.caller.region, self.id);
        format!("arn:aws:application-autoscaling:{region}:{ACCOUNT}:scalable-target/{id}")
    }

    /// `what`: `scalingPolicy` or `scheduledAction`. `name`: with the word before it.
    fn arn_of(&self, what: &str, name: &str) -> String {
        let (region, id) = (&self.caller.region, self.id);
        format!("arn:aws:autoscaling:{region}:{ACCOUNT}:{what}:0:resource/sagemaker/{id}:{name}")
    }

    fn missing(&self, what: &str) -> ApiError {
        missing(self.id, what)
    }
}

fn missing(id: &str, what: &str) -> ApiError {
    ApiError::new("ObjectNotFoundException", format!("{id} has no {what}"))
}

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    match operation {
        "DescribeScalableTargets"
        | "DescribeScalingPolicies"
        | "DescribeScheduledActions"
        | "DescribeScalingActivities" => {
            describe(api, caller, &operation["Describe".len()..], request).await
        }
        "RegisterScalableTarget"
        | "DeregisterScalableTarget"
        | "PutScalingPolicy"
        | "DeleteScalingPolicy"
        | "PutScheduledAction"
        | "DeleteScheduledAction" => change(call).await,
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the operation `{other}` of Application Auto Scaling is not available here"),
        )),
    }
}

async fn change(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    require(request, NAMESPACE)?;
    if request[DIMENSION] != PROVISIONED && request[DIMENSION] != COPIES {
        require(request, (DIMENSION, INSTANCES))?;
    }
    let id = text(request, "ResourceId");
    let names = id.strip_prefix("endpoint/").and_then(|rest| rest.split_once("/variant/"));
    let component = id.strip_prefix(COMPONENT);
    let (endpoint, variant) = names.or(component.map(|name| (name, ""))).ok_or_else(|| {
        ApiError::validation(format!(
            "ResourceId `{id}`: expected endpoint/NAME/variant/NAME or {COMPONENT}NAME"
        ))
    })?;
    let no_target = || match operation {
        "RegisterScalableTarget" => {
            ApiError::validation(format!("{id} does not exist, or is not in service yet"))
        }
        _ => missing(id, "scalable target"),
    };
    let mut reply = json!({});
    let edit = |EndpointRecord { spec, status, .. }: &mut EndpointRecord| {
        let found = match (component, &spec.component) {
            (None, None) => status.variant(variant),
            (Some(_), Some(_)) if request[DIMENSION] == COPIES => status.variants.first(),
            _ => None,
        };
        let target = Target { caller, id, endpoint, variant: found.ok_or_else(no_target)? };
        let variant = target.variant.spec.name.as_str();
        require(request, (DIMENSION, target.dimension()))?;
        let scaling = match (operation, spec.scaling.remove(variant)) {
            ("RegisterScalableTarget", known) => {
                reply = json!({ "ScalableTargetARN": target.arn() });
                register(&target, known, request)?
            }
            (_, None) => return Err(no_target()),
            ("DeregisterScalableTarget", Some(_)) => return Ok(()),
            (_, Some(mut scaling)) => {
                match operation {
                    "PutScalingPolicy" => reply = policies::put(&target, &mut scaling, request)?,
                    "DeleteScalingPolicy" => policies::delete(&target, &mut scaling, request)?,
                    "PutScheduledAction" => actions::put(&mut scaling, request)?,
                    _ => actions::delete(&target, &mut scaling, request)?,
                }
                scaling
            }
        };
        spec.scaling.insert(variant.to_owned(), scaling);
        Ok(())
    };
    match api.client.update::<Endpoint, ApiError>(&endpoint.to_lowercase(), edit).await {
        Err(error) if error.kind == "ResourceNotFound" => Err(no_target()),
        changed => changed.map(|_| reply),
    }
}

/// What the request leaves out stays as it is.
fn register(target: &Target<'_>, known: Option<Scaling>, request: &Value) -> Result<Scaling> {
    refuse(&[("Tags of a scalable target", !request["Tags"].is_null())])?;
    let (min, max) = (member(request, "MinCapacity")?, member(request, "MaxCapacity")?);
    let former = known.as_ref().map(|known| known.limits(&target.variant.trend));
    let limits = min.or(former.map(|it| it.0)).zip(max.or(former.map(|it| it.1)));
    let text = "a target needs MinCapacity, and a MaxCapacity that is at least MinCapacity";
    let limits =
        limits.filter(|(min, max)| min <= max).ok_or_else(|| ApiError::validation(text))?;
    let mut scaling = known.unwrap_or_default();
    scaling.set_limits(limits.0, limits.1);
    for (name, is_suspended) in [
        ("DynamicScalingInSuspended", &mut scaling.in_suspended),
        ("DynamicScalingOutSuspended", &mut scaling.out_suspended),
        ("ScheduledScalingSuspended", &mut scaling.schedule_suspended),
    ] {
        *is_suspended = member(&request["SuspendedState"], name)?.unwrap_or(*is_suspended);
    }
    Ok(scaling)
}

fn member<T: DeserializeOwned>(request: &Value, name: &str) -> Result<Option<T>> {
    let read = serde_json::from_value(request[name].clone());
    read.map_err(|error| ApiError::validation(format!("{name}: {error}")))
}

fn require(request: &Value, (name, only): (&str, &str)) -> Result<()> {
    match &request[name] {
        found if found == only => Ok(()),
        found => Err(ApiError::validation(format!(
            "{name} is {found}, but only {only} is available here"
        ))),
    }
}

/// The same object without the members that are `null`.
fn present(mut object: Value) -> Value {
    object.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !value.is_null()));
    object
}

/// `list`: the name of the list in the answer.
async fn describe(api: &Api, caller: &Caller, list: &str, request: &Value) -> Result<Value> {
    require(request, NAMESPACE)?;
    let (mut all, mut alarms) = (Vec::new(), Vec::new());
    let query = |kind: &str| Query { kinds: vec![kind.into()], ..Query::default() };
    if list == "ScalingPolicies" {
        let found = api.client.query_all::<AlarmRecord>(query(Alarm::NAME)).await?;
        alarms.extend(found.into_iter().map(|it| it.record));
    }
    for found in api.client.query_all::<EndpointRecord>(query(KIND_ENDPOINT)).await? {
        let (spec, endpoint) = (&found.record.spec, title(&found.record));
        for variant in &found.record.status.variants {
            let Some(scaling) = spec.scaling.get(&variant.spec.name) else { continue };
            let id = match spec.component {
                Some(_) => format!("{COMPONENT}{endpoint}"),
                None => format!("endpoint/{endpoint}/variant/{}", variant.spec.name),
            };
            let target = Target { caller, id: &id, endpoint, variant };
            let entries = match list {
                "ScalableTargets" => vec![(String::new(), summary(&target, scaling))],
                "ScalingPolicies" => policies::describe(&target, scaling, &alarms),
                "ScheduledActions" => actions::describe(&target, scaling),
                _ => activities(&target),
            };
            for (key, mut one) in entries {
                for (name, value) in
                    [NAMESPACE, (DIMENSION, target.dimension()), ("ResourceId", &id)]
                {
                    one[name] = value.into();
                }
                all.push((format!("{key} {id}"), one));
            }
        }
    }
    for name in ["ResourceId", "PolicyName", "ScheduledActionName", DIMENSION] {
        let mut wanted: Vec<String> = member(request, &format!("{name}s"))?.unwrap_or_default();
        wanted.extend(member::<String>(request, name)?);
        all.retain(|(_, one)| wanted.is_empty() || wanted.iter().any(|it| one[name] == *it));
    }
    cut(request, list, all, list != "ScalingActivities", PAGE_DEFAULT)
}

fn summary(target: &Target<'_>, scaling: &Scaling) -> Value {
    let (min, max) = scaling.limits(&target.variant.trend);
    json!({
        "ScalableTargetARN": target.arn(),
        "RoleARN": format!("arn:aws:iam::{ACCOUNT}:role/cohort"),
        "MinCapacity": min,
        "MaxCapacity": max,
        "CreationTime": seconds(scaling.created_ms.unwrap_or_default()),
        "SuspendedState": {
            "DynamicScalingInSuspended": scaling.in_suspended,
            "DynamicScalingOutSuspended": scaling.out_suspended,
            "ScheduledScalingSuspended": scaling.schedule_suspended,
        },
    })
}

fn activities(target: &Target<'_>) -> Vec<(String, Value)> {
    let each = target.variant.trend.activities.iter().map(|it| {
        let one = json!({
            "ActivityId": format!("{}-{}-{}", target.variant.workload, it.time_ms, it.to),
            "Description": format!("Setting desired instance count to {}.", it.to),
            "Cause": it.cause,
            "StartTime": seconds(it.time_ms),
            "EndTime": seconds(it.time_ms),
            "StatusCode": "Successful",
        });
        (format!("{:020} {}", it.time_ms, it.to), one)
    });
    each.collect()
}
