//! Implements Application Auto Scaling for endpoint variants and inference components. Targets,
//! policies and scheduled actions are stored in the endpoint's spec, so they are deleted with it.

mod actions;
mod policies;
mod tags;

use api::protocol::query::Query;
use api::records::KIND_ENDPOINT;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::alarm::{Alarm, AlarmRecord};
use coordinator_core::kinds::endpoint::{Endpoint, EndpointRecord, ScalingConfig, Variant};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::endpoints::title;
use crate::error::{ApiError, Result};
use crate::values::{get_str, paginate_entries, to_epoch_seconds};

const NAMESPACE_FIELD: &str = "ServiceNamespace";
/// The only supported namespace.
const NAMESPACE: &str = "sagemaker";
const DIMENSION_FIELD: &str = "ScalableDimension";
/// The dimensions for an instance-backed variant and, below, for a serverless variant.
const INSTANCE_COUNT_DIMENSION: &str = "sagemaker:variant:DesiredInstanceCount";
const CONCURRENCY_DIMENSION: &str = "sagemaker:variant:DesiredProvisionedConcurrency";
/// The dimension for an inference component.
const COPY_COUNT_DIMENSION: &str = "sagemaker:inference-component:DesiredCopyCount";
const COMPONENT_ID_PREFIX: &str = "inference-component/";
/// The page size limit on AWS.
const DEFAULT_PAGE_SIZE: u64 = 50;

/// An endpoint variant as Application Auto Scaling identifies it.
struct ScalableTarget<'a> {
    caller: &'a ApiCaller,
    /// `endpoint/NAME/variant/NAME`, or `inference-component/NAME`.
    id: &'a str,
    endpoint: &'a str,
    variant: &'a Variant,
}

impl ScalableTarget<'_> {
    fn dimension(&self) -> &'static str {
        match self.variant.spec.serving.serverless {
            _ if self.id.starts_with(COMPONENT_ID_PREFIX) => COPY_COUNT_DIMENSION,
            Some(_) => CONCURRENCY_DIMENSION,
            None => INSTANCE_COUNT_DIMENSION,
        }
    }

    fn arn(&self) -> String {
        let region = &self.caller.region;
        let id = self.id;
        format!("arn:aws:application-autoscaling:{region}:{AWS_ACCOUNT_ID}:scalable-target/{id}")
    }

    /// Builds the ARN of a `scalingPolicy` or `scheduledAction`. `name` includes its label, as in
    /// `scheduledActionName/NAME`.
    fn child_arn(&self, resource_type: &str, name: &str) -> String {
        let region = &self.caller.region;
        let id = self.id;
        format!(
            "arn:aws:autoscaling:{region}:{AWS_ACCOUNT_ID}:{resource_type}:0:resource/sagemaker/{id}:{name}"
        )
    }

    fn not_found(&self, missing_item: &str) -> ApiError {
        not_found(self.id, missing_item)
    }
}

fn not_found(id: &str, missing_item: &str) -> ApiError {
    ApiError::new("ObjectNotFoundException", format!("{id} has no {missing_item}"))
}

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    match operation {
        "DescribeScalableTargets"
        | "DescribeScalingPolicies"
        | "DescribeScheduledActions"
        | "DescribeScalingActivities" => {
            describe_resources(api, caller, &operation["Describe".len()..], request).await
        }
        "RegisterScalableTarget"
        | "DeregisterScalableTarget"
        | "PutScalingPolicy"
        | "DeleteScalingPolicy"
        | "PutScheduledAction"
        | "DeleteScheduledAction" => update_scaling(call).await,
        "ListTagsForResource" | "TagResource" | "UntagResource" => {
            tags::handle_operation(call).await
        }
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the Application Auto Scaling operation `{other}` is not available here"),
        )),
    }
}

async fn update_scaling(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    require_value(request, NAMESPACE_FIELD, NAMESPACE)?;
    if request[DIMENSION_FIELD] != CONCURRENCY_DIMENSION
        && request[DIMENSION_FIELD] != COPY_COUNT_DIMENSION
    {
        require_value(request, DIMENSION_FIELD, INSTANCE_COUNT_DIMENSION)?;
    }

    let id = get_str(request, "ResourceId");
    let names = id.strip_prefix("endpoint/").and_then(|rest| rest.split_once("/variant/"));
    let component = id.strip_prefix(COMPONENT_ID_PREFIX);
    let (endpoint, variant) = names.or(component.map(|name| (name, ""))).ok_or_else(|| {
        ApiError::validation(format!(
            "ResourceId `{id}`: expected endpoint/NAME/variant/NAME or {COMPONENT_ID_PREFIX}NAME"
        ))
    })?;

    let no_target = || match operation {
        "RegisterScalableTarget" => {
            ApiError::validation(format!("{id} does not exist, or is not in service yet"))
        }
        _ => not_found(id, "scalable target"),
    };

    let mut response = json!({});
    let edit = |EndpointRecord { spec, status, .. }: &mut EndpointRecord| {
        let matching_variant = match (component, &spec.component) {
            (None, None) => status.variant(variant),
            (Some(_), Some(_)) if request[DIMENSION_FIELD] == COPY_COUNT_DIMENSION => {
                status.variants.first()
            }
            _ => None,
        };
        let target = ScalableTarget {
            caller,
            id,
            endpoint,
            variant: matching_variant.ok_or_else(no_target)?,
        };
        let variant = target.variant.spec.name.as_str();
        require_value(request, DIMENSION_FIELD, target.dimension())?;

        let scaling = match (operation, spec.scaling.remove(variant)) {
            ("RegisterScalableTarget", existing_scaling) => {
                response = json!({ "ScalableTargetARN": target.arn() });
                register_target(&target, existing_scaling, request)?
            }
            (_, None) => return Err(no_target()),
            ("DeregisterScalableTarget", Some(_)) => return Ok(()),
            (_, Some(mut scaling)) => {
                match operation {
                    "PutScalingPolicy" => response = policies::put(&target, &mut scaling, request)?,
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
        result => result.map(|_| response),
    }
}

/// Creates or updates a scalable target. Settings omitted from the request keep their values.
fn register_target(
    target: &ScalableTarget<'_>,
    existing_scaling: Option<ScalingConfig>,
    request: &Value,
) -> Result<ScalingConfig> {
    let min = parse_field(request, "MinCapacity")?;
    let max = parse_field(request, "MaxCapacity")?;
    let previous_limits = existing_scaling
        .as_ref()
        .map(|existing_scaling| existing_scaling.limits(&target.variant.scaling_state));
    let limits = min.or(previous_limits.map(|it| it.0)).zip(max.or(previous_limits.map(|it| it.1)));
    let message = "a target needs MinCapacity, and a MaxCapacity that is at least MinCapacity";
    let limits =
        limits.filter(|(min, max)| min <= max).ok_or_else(|| ApiError::validation(message))?;

    let mut scaling = existing_scaling.unwrap_or_default();
    scaling.set_limits(limits.0, limits.1);
    tags::add_tags(&mut scaling, request)?;
    for (name, is_suspended) in [
        ("DynamicScalingInSuspended", &mut scaling.scale_in_suspended),
        ("DynamicScalingOutSuspended", &mut scaling.scale_out_suspended),
        ("ScheduledScalingSuspended", &mut scaling.schedule_suspended),
    ] {
        *is_suspended = parse_field(&request["SuspendedState"], name)?.unwrap_or(*is_suspended);
    }
    Ok(scaling)
}

fn parse_field<T: DeserializeOwned>(request: &Value, name: &str) -> Result<Option<T>> {
    let result = serde_json::from_value(request[name].clone());
    result.map_err(|error| ApiError::validation(format!("{name}: {error}")))
}

fn require_value(request: &Value, name: &str, expected: &str) -> Result<()> {
    match &request[name] {
        actual if actual == expected => Ok(()),
        actual => Err(ApiError::validation(format!(
            "{name} is {actual}, but only {expected} is available here"
        ))),
    }
}

/// Removes an object's `null` fields.
fn without_nulls(mut object: Value) -> Value {
    object.as_object_mut().into_iter().for_each(|it| it.retain(|_, value| !value.is_null()));
    object
}

/// Handles the `Describe…` operations. `list_field` names the response field, and selects what is
/// listed.
async fn describe_resources(
    api: &ApiContext,
    caller: &ApiCaller,
    list_field: &str,
    request: &Value,
) -> Result<Value> {
    require_value(request, NAMESPACE_FIELD, NAMESPACE)?;
    let mut all_entries = Vec::new();
    let mut alarms = Vec::new();
    let query = |kind: &str| Query { kinds: vec![kind.into()], ..Query::default() };
    if list_field == "ScalingPolicies" {
        let rows = api.client.query_all::<AlarmRecord>(query(Alarm::NAME)).await?;
        alarms.extend(rows.into_iter().map(|it| it.record));
    }

    for row in api.client.query_all::<EndpointRecord>(query(KIND_ENDPOINT)).await? {
        let spec = &row.record.spec;
        let endpoint = title(&row.record);
        for variant in &row.record.status.variants {
            let Some(scaling) = spec.scaling.get(&variant.spec.name) else { continue };
            let id = match spec.component {
                Some(_) => format!("{COMPONENT_ID_PREFIX}{endpoint}"),
                None => format!("endpoint/{endpoint}/variant/{}", variant.spec.name),
            };
            let target = ScalableTarget { caller, id: &id, endpoint, variant };
            let entries = match list_field {
                "ScalableTargets" => vec![(String::new(), summarize_target(&target, scaling))],
                "ScalingPolicies" => policies::describe(&target, scaling, &alarms),
                "ScheduledActions" => actions::describe(&target, scaling),
                _ => list_activities(&target),
            };
            for (key, mut entry) in entries {
                for (name, value) in [
                    (NAMESPACE_FIELD, NAMESPACE),
                    (DIMENSION_FIELD, target.dimension()),
                    ("ResourceId", &id),
                ] {
                    entry[name] = value.into();
                }
                all_entries.push((format!("{key} {id}"), entry));
            }
        }
    }

    // A request can filter by one value (`ResourceId`) or by a list (`ResourceIds`).
    for name in ["ResourceId", "PolicyName", "ScheduledActionName", DIMENSION_FIELD] {
        let mut filter_values: Vec<String> =
            parse_field(request, &format!("{name}s"))?.unwrap_or_default();
        filter_values.extend(parse_field::<String>(request, name)?);
        all_entries.retain(|(_, entry)| {
            filter_values.is_empty() || filter_values.iter().any(|it| entry[name] == *it)
        });
    }

    paginate_entries(
        request,
        list_field,
        all_entries,
        // Ascending order, except that activities are listed newest first.
        list_field != "ScalingActivities",
        DEFAULT_PAGE_SIZE,
    )
}

fn summarize_target(target: &ScalableTarget<'_>, scaling: &ScalingConfig) -> Value {
    let (min, max) = scaling.limits(&target.variant.scaling_state);
    json!({
        "ScalableTargetARN": target.arn(),
        "RoleARN": format!("arn:aws:iam::{AWS_ACCOUNT_ID}:role/cohort"),
        "MinCapacity": min,
        "MaxCapacity": max,
        "CreationTime": to_epoch_seconds(scaling.created_ms.unwrap_or_default()),
        "SuspendedState": {
            "DynamicScalingInSuspended": scaling.scale_in_suspended,
            "DynamicScalingOutSuspended": scaling.scale_out_suspended,
            "ScheduledScalingSuspended": scaling.schedule_suspended,
        },
    })
}

fn list_activities(target: &ScalableTarget<'_>) -> Vec<(String, Value)> {
    let entries = target.variant.scaling_state.activities.iter().map(|activity| {
        let entry = json!({
            "ActivityId": format!("{}-{}-{}", target.variant.workload, activity.time_ms, activity.to),
            "Description": format!("Setting desired instance count to {}.", activity.to),
            "Cause": activity.cause,
            "StartTime": to_epoch_seconds(activity.time_ms),
            "EndTime": to_epoch_seconds(activity.time_ms),
            "StatusCode": "Successful",
        });
        (format!("{:020} {}", activity.time_ms, activity.to), entry)
    });
    entries.collect()
}
