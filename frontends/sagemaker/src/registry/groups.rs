//! Model package groups. As on AWS, the versions of one that this API has created need approval.

use api::protocol::command::Expected;
use client::ClientError;
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::{name_in, user};
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::values::{self, Listing, name_of, seconds, text};

const ARN: &str = "model-package-group";
/// The detail with the resource policy. It is kept, and has no effect.
const POLICY: &str = "sagemaker:ResourcePolicy";

type Group = RecordOf<ModelGroup>;

pub(super) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    if operation == "ListModelPackageGroups" {
        return list(api, caller, request).await;
    }
    let title = text(request, "ModelPackageGroupName");
    let name = name_of(name_in(title))?;
    let arn = caller.arn(ARN, name.as_str());
    if operation == "CreateModelPackageGroup" {
        let description = text(request, "ModelPackageGroupDescription").to_owned();
        let (spec, tags) = (ModelGroupSpec { description, ..new(title) }, values::tags(request));
        return match api.client.apply::<ModelGroup>(name, &spec, tags, Expected::Absent).await {
            Err(ClientError::Exists(_)) => {
                Err(ApiError::validation(format!("Model Package Group already exists: {arn}")))
            }
            created => Ok(created.map(|_| json!({ "ModelPackageGroupArn": arn }))?),
        };
    }
    let group = find(api, caller, title).await?;
    match operation {
        "DescribeModelPackageGroup" => {
            let mut reply = summary(caller, &group);
            reply.insert("CreatedBy".into(), user(&group.owner));
            Ok(reply.into())
        }
        "DeleteModelPackageGroup" => match api.client.delete(ModelGroup::NAME, &group.id).await {
            Err(ClientError::Conflict(_)) => Err(ApiError::validation(format!(
                "Model Package Group {arn} cannot be deleted because it still contains Model Packages."
            ))),
            deleted => Ok(deleted.map(|_| json!({}))?),
        },
        "GetModelPackageGroupPolicy" => match group.spec.details.get(POLICY) {
            Some(policy) => Ok(json!({ "ResourcePolicy": policy })),
            None => Err(ApiError::validation(format!("Cannot find resource policy for: {arn}"))),
        },
        _ => {
            let policy = request.get("ResourcePolicy");
            let set = |group: &mut Group| {
                group.spec.details.remove(POLICY);
                group.spec.details.extend(policy.map(|it| (POLICY.to_owned(), it.clone())));
                Ok(())
            };
            api.client.update::<ModelGroup, ApiError>(&group.id, set).await?;
            Ok(policy.map_or(json!({}), |_| json!({ "ModelPackageGroupArn": arn })))
        }
    }
}

/// A group of this API.
pub(super) fn new(title: &str) -> ModelGroupSpec {
    ModelGroupSpec { title: title.to_owned(), requires_approval: true, ..ModelGroupSpec::default() }
}

/// A group by its name or ARN.
pub(crate) async fn find(api: &Api, caller: &Caller, text: &str) -> Result<Group> {
    let name = name_of(name_in(text))?;
    let arn = caller.arn(ARN, name.as_str());
    let missing = || ApiError::validation(format!("ModelPackageGroup {arn} does not exist."));
    api.client.group_of(&name).await?.ok_or_else(missing)
}

/// Its title, unless MLflow has given it one by which this API does not find it.
pub(super) fn shown_name(group: &Group) -> &str {
    if group.spec.title.eq_ignore_ascii_case(&group.id) { &group.spec.title } else { &group.id }
}

fn summary(caller: &Caller, group: &Group) -> Map<String, Value> {
    let members = [
        ("ModelPackageGroupName", shown_name(group).into()),
        ("ModelPackageGroupArn", caller.arn(ARN, &group.id).into()),
        ("ModelPackageGroupDescription", group.spec.description.as_str().into()),
        ("ModelPackageGroupStatus", "Completed".into()),
        ("CreationTime", seconds(group.created_ms)),
    ];
    members.into_iter().filter(|(_, it)| it != "").map(|(name, it)| (name.into(), it)).collect()
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    const MEMBER: &str = "ModelPackageGroupSummaryList";
    if request["CrossAccountFilterOption"] == "CrossAccount" {
        return Ok(json!({ MEMBER: [] }));
    }
    let listing = Listing::plain("ModelPackageGroup", &[ModelGroup::NAME], MEMBER);
    values::list(api, request, &listing, |group| summary(caller, &group)).await
}
