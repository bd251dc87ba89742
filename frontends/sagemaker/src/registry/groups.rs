//! Implements model package groups. As on AWS, versions in a group created through this API require
//! approval.

use api::protocol::command::Precondition;
use client::ClientError;
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::{name_from_arn, user_context};
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};

const RESOURCE_TYPE: &str = "model-package-group";
/// The key in `details` for the resource policy, which is stored but not enforced.
const POLICY_DETAIL_KEY: &str = "sagemaker:ResourcePolicy";

type GroupRecord = RecordOf<ModelGroup>;

pub(super) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    if operation == "ListModelPackageGroups" {
        return list_groups(api, caller, request).await;
    }

    let title = get_str(request, "ModelPackageGroupName");
    let name = to_record_name(name_from_arn(title))?;
    let arn = caller.arn(RESOURCE_TYPE, name.as_str());
    if operation == "CreateModelPackageGroup" {
        let description = get_str(request, "ModelPackageGroupDescription").to_owned();
        let spec = ModelGroupSpec { description, ..new_group_spec(title) };
        let tags = values::parse_tags(request);
        return match api.client.apply::<ModelGroup>(name, &spec, tags, Precondition::Absent).await {
            Err(ClientError::Exists(_)) => {
                Err(ApiError::validation(format!("Model Package Group already exists: {arn}")))
            }
            result => Ok(result.map(|_| json!({ "ModelPackageGroupArn": arn }))?),
        };
    }

    let group = find_group(api, caller, title).await?;
    match operation {
        "DescribeModelPackageGroup" => {
            let mut response = summarize_group(caller, &group);
            response.insert("CreatedBy".into(), user_context(&group.owner));
            Ok(response.into())
        }
        "DeleteModelPackageGroup" => match api.client.delete(ModelGroup::NAME, &group.id).await {
            Err(ClientError::Conflict(_)) => Err(ApiError::validation(format!(
                "Model Package Group {arn} cannot be deleted because it still contains Model Packages."
            ))),
            result => Ok(result.map(|_| json!({}))?),
        },
        "GetModelPackageGroupPolicy" => match group.spec.details.get(POLICY_DETAIL_KEY) {
            Some(policy) => Ok(json!({ "ResourcePolicy": policy })),
            None => Err(ApiError::validation(format!("Cannot find resource policy for: {arn}"))),
        },
        // `PutModelPackageGroupPolicy`, or `DeleteModelPackageGroupPolicy`, whose request has no
        // policy.
        _ => {
            let policy = request.get("ResourcePolicy");
            let set_policy = |group: &mut GroupRecord| {
                group.spec.details.remove(POLICY_DETAIL_KEY);
                group
                    .spec
                    .details
                    .extend(policy.map(|it| (POLICY_DETAIL_KEY.to_owned(), it.clone())));
                Ok(())
            };
            api.client.update::<ModelGroup, ApiError>(&group.id, set_policy).await?;
            Ok(policy.map_or(json!({}), |_| json!({ "ModelPackageGroupArn": arn })))
        }
    }
}

/// Returns the default spec for a group created through this API.
pub(super) fn new_group_spec(title: &str) -> ModelGroupSpec {
    ModelGroupSpec { title: title.to_owned(), requires_approval: true, ..ModelGroupSpec::default() }
}

/// Finds a group by name or ARN.
pub(crate) async fn find_group(
    api: &ApiContext,
    caller: &ApiCaller,
    name_or_arn: &str,
) -> Result<GroupRecord> {
    let name = to_record_name(name_from_arn(name_or_arn))?;
    let arn = caller.arn(RESOURCE_TYPE, name.as_str());
    let not_found = || ApiError::validation(format!("ModelPackageGroup {arn} does not exist."));
    api.client.model_group_by_name(&name).await?.ok_or_else(not_found)
}

/// Returns the group's title, or its ID if MLflow has set a title that this API cannot look up.
pub(super) fn display_name(group: &GroupRecord) -> &str {
    if group.spec.title.eq_ignore_ascii_case(&group.id) { &group.spec.title } else { &group.id }
}

fn summarize_group(caller: &ApiCaller, group: &GroupRecord) -> Map<String, Value> {
    let fields = [
        ("ModelPackageGroupName", display_name(group).into()),
        ("ModelPackageGroupArn", caller.arn(RESOURCE_TYPE, &group.id).into()),
        ("ModelPackageGroupDescription", group.spec.description.as_str().into()),
        ("ModelPackageGroupStatus", "Completed".into()),
        ("CreationTime", to_epoch_seconds(group.created_ms)),
    ];
    fields.into_iter().filter(|(_, it)| it != "").map(|(name, it)| (name.into(), it)).collect()
}

async fn list_groups(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    const LIST_FIELD: &str = "ModelPackageGroupSummaryList";
    if request["CrossAccountFilterOption"] == "CrossAccount" {
        return Ok(json!({ LIST_FIELD: [] }));
    }
    let listing = ListOperation::unfiltered("ModelPackageGroup", &[ModelGroup::NAME], LIST_FIELD);
    values::list_records(api, request, &listing, |group| summarize_group(caller, &group)).await
}
