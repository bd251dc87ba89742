//! Model packages. They are the versions of the cluster's registry, so `model-package/NAME/3` is the model `NAME:3`.

mod groups;
mod request;

use std::collections::BTreeMap;
use std::future::ready;

use api::protocol::command::Command;
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_MODEL;
use client::{ClientError, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Approval, Model, is_in_registry};
use serde_json::{Map, Value, json};

use self::request::{DETAIL, TOKEN};
pub(crate) use self::request::{package, servable};
use crate::context::{ACCOUNT, Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::models;
use crate::resources::Tagged;
use crate::values::{self, Listing, name_of, seconds, text};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 13] = [
    "BatchDescribeModelPackage",
    "CreateModelPackage",
    "CreateModelPackageGroup",
    "DeleteModelPackage",
    "DeleteModelPackageGroup",
    "DeleteModelPackageGroupPolicy",
    "DescribeModelPackage",
    "DescribeModelPackageGroup",
    "GetModelPackageGroupPolicy",
    "ListModelPackageGroups",
    "ListModelPackages",
    "PutModelPackageGroupPolicy",
    "UpdateModelPackage",
];
/// The values of `ModelApprovalStatus`.
const APPROVALS: [(&str, Approval); 3] = [
    ("PendingManualApproval", Approval::Pending),
    ("Approved", Approval::Approved),
    ("Rejected", Approval::Rejected),
];
/// A repeated request is recognised among so many of the newest versions.
const REPEATED_MAX: u32 = 20;
/// The members that lists have.
const LISTED: [&str; 10] = [
    "ModelPackageName",
    "ModelPackageGroupName",
    "ModelPackageVersion",
    "ModelPackageArn",
    "ModelPackageDescription",
    "CreationTime",
    "ModelPackageStatus",
    "ModelApprovalStatus",
    "ModelLifeCycle",
    "ModelPackageRegistrationType",
];

type Version = RecordOf<Model>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "ModelPackageName");
    let named = |version: Version| json!({ "ModelPackageArn": arn(caller, &version) });
    match operation {
        "CreateModelPackage" => {
            let created = create(api, caller, request).await?;
            // The caller may write the next model to the same address.
            models::imported(api, &created.id).await;
            Ok(named(created))
        }
        "DescribeModelPackage" => describe(api, caller, name).await,
        "ListModelPackages" => list(api, caller, request).await,
        "BatchDescribeModelPackage" => describe_all(api, caller, request).await,
        "UpdateModelPackage" => {
            let found = find(api, caller, text(request, "ModelPackageArn")).await?;
            let edit = request::update(api, &found, request).await?;
            Ok(named(api.client.edit_model(&found.id, edit).await?))
        }
        "DeleteModelPackage" => {
            // Endpoints keep what they serve.
            let name = find(api, caller, name).await?.id;
            let delete = Command::Delete { kind: KIND_MODEL.into(), name, when_unused: true };
            Ok(api.client.execute::<String>(&delete).await.map(|_| json!({}))?)
        }
        _ => groups::answer(call).await,
    }
}

pub(crate) async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
    match arn {
        "model-package" => {
            find(api, caller, name).await.map(|it| Some((KIND_MODEL, it.id, it.tags)))
        }
        "model-package-group" => {
            groups::find(api, caller, name).await.map(|it| Some(("model-group", it.id, it.tags)))
        }
        _ => Ok(None),
    }
}

/// What follows the kind in an ARN. A name stays as it is.
fn name_in(arn: &str) -> &str {
    arn.split_once('/').filter(|_| arn.starts_with("arn:")).map_or(arn, |(_, name)| name)
}

fn arn(caller: &Caller, version: &Version) -> String {
    match version.spec.is_unversioned {
        true => caller.arn("model-package", version.name.as_str()),
        false => caller.arn("model-package", &version.id.replace(':', "/")),
    }
}

/// A package by its ARN, its name, `GROUP/VERSION`, or the id of its record.
pub(crate) async fn find(api: &Api, caller: &Caller, text: &str) -> Result<Version> {
    let name = name_in(text).to_lowercase();
    let found = match name.split_once(['/', ':']) {
        Some((group, number)) => {
            let found =
                api.client.record::<Model>(&format!("{group}:{number}")).await.optional()?;
            found.filter(is_in_registry)
        }
        None => {
            let all = api.client.models(Some(&name_of(&name)?)).await?;
            all.into_iter().find(|one| one.spec.is_unversioned && is_in_registry(one))
        }
    };
    let arn = caller.arn("model-package", &name);
    found.ok_or_else(|| ApiError::validation(format!("ModelPackage {arn} does not exist.")))
}

async fn create(api: &Api, caller: &Caller, request: &Value) -> Result<Version> {
    let apply = package(api, request).await?;
    if request["ModelPackageName"].is_null() && api.client.group_of(&apply.name).await?.is_none() {
        let arn = caller.arn("model-package-group", apply.name.as_str());
        return Err(ApiError::validation(format!(
            "Model Package Group does not exist. Create {arn} first."
        )));
    }
    if let Some(token) = request[TOKEN].as_str() {
        let query = Query::newest(KIND_MODEL, "name", apply.name.as_str(), REPEATED_MAX);
        let newest = api.client.query::<Version>(&query).await?.records;
        let mut newest = newest.into_iter().map(|found| found.record);
        let is_same = |one: &Version| {
            coordinator_core::full_name::same(&one.name, &apply.name)
                && *request::member(one, TOKEN) == *token
                && is_in_registry(one)
        };
        if let Some(same) = newest.find(is_same) {
            return Ok(same);
        }
    }
    let arn = caller.arn("model-package", apply.name.as_str());
    match api.client.applied::<Model>(apply).await {
        Err(ClientError::Exists(_)) => {
            Err(ApiError::validation(format!("Model Package already exists: {arn}")))
        }
        created => Ok(created?),
    }
}

/// A `UserContext`.
pub(crate) fn user(name: &str) -> Value {
    let arn = format!("arn:aws:iam::{ACCOUNT}:user/{name}");
    json!({ "UserProfileName": name, "IamIdentity": { "Arn": arn } })
}

/// The answer to `DescribeModelPackage`, see [`find`].
pub(crate) async fn describe(api: &Api, caller: &Caller, text: &str) -> Result<Value> {
    let version = find(api, caller, text).await?;
    let group = api.client.group_of(&version.name).await?;
    let group = group.as_ref().map_or(version.name.as_str(), groups::shown_name);
    Ok(document(api, caller, &version, group).into())
}

fn document(api: &Api, caller: &Caller, version: &Version, group: &str) -> Map<String, Value> {
    let (about, status, arn) = (&version.spec.about, &version.status, arn(caller, version));
    let (is_versioned, review) = (!version.spec.is_unversioned, status.reviews.last());
    let number = model::id(version).version.filter(|_| is_versioned);
    let approval = APPROVALS.iter().find(|(_, it)| *it == model::approval(version));
    let state = if status.failure.is_some() { "Failed" } else { "Completed" };
    let mut check = json!({ "Name": arn, "Status": state });
    if let Some(failure) = &status.failure {
        check["FailureReason"] = failure.as_str().into();
    }
    let files = models::files_url(api, version)
        .map(|url| json!({ "Containers": [{ "ModelDataUrl": url }] }));
    let members = [
        // Version 3 of the SDK asks for a package again by this name.
        ("ModelPackageName", json!(number.map_or(group.to_owned(), |it| format!("{group}/{it}")))),
        ("ModelPackageGroupName", json!(is_versioned.then_some(group))),
        ("ModelPackageVersion", json!(number)),
        ("ModelPackageArn", json!(arn)),
        ("ModelPackageDescription", json!(about.description)),
        ("CreationTime", seconds(version.created_ms)),
        ("CreatedBy", user(&version.owner)),
        ("LastModifiedTime", seconds(status.updated_ms.max(version.created_ms))),
        ("LastModifiedBy", json!(review.map(|last| user(&last.user)))),
        ("ModelPackageStatus", json!(state)),
        (
            "ModelPackageStatusDetails",
            json!({ "ValidationStatuses": [check], "ImageScanStatuses": [] }),
        ),
        (
            "ModelApprovalStatus",
            json!(approval.filter(|_| is_versioned || review.is_some()).map(|it| it.0)),
        ),
        ("ApprovalDescription", json!(review.map(|last| &last.reason))),
        ("CustomerMetadataProperties", json!(Some(&about.metadata).filter(|it| !it.is_empty()))),
        ("CertifyForMarketplace", json!(false)),
        ("InferenceSpecification", json!(files)),
        (
            "SourceUri",
            json!(
                Some(&about.uri)
                    .filter(|_| request::member(version, "InferenceSpecification").is_null())
            ),
        ),
    ];
    let members = members.into_iter().filter(|(_, value)| !value.is_null() && value != "");
    let mut document: Map<_, _> = members.map(|(name, value)| (name.to_owned(), value)).collect();
    let sent = about.details.iter().filter_map(|(key, it)| Some((key.strip_prefix(DETAIL)?, it)));
    let sent = sent.filter(|(name, _)| *name != TOKEN);
    document.extend(sent.map(|(name, value)| (name.to_owned(), value.clone())));
    document
}

async fn describe_all(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let (mut found, mut errors) = (Map::new(), Map::new());
    let arns = request["ModelPackageArnList"].as_array().into_iter().flatten();
    for arn in arns.filter_map(Value::as_str) {
        match describe(api, caller, arn).await {
            Ok(Value::Object(mut one)) => {
                one.retain(|name, _| LISTED.contains(&&**name) || name == "InferenceSpecification");
                found.insert(arn.to_owned(), one.into());
            }
            Ok(_) => {}
            Err(error) if error.is_temporary() => return Err(error),
            Err(ApiError { kind, message, .. }) => {
                errors.insert(arn.into(), json!({ "ErrorCode": kind, "ErrorResponse": message }));
            }
        }
    }
    Ok(json!({ "ModelPackageSummaries": found, "BatchDescribeModelPackageErrorMap": errors }))
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let group = request["ModelPackageGroupName"].as_str().map(|it| name_of(name_in(it)));
    let group = group.transpose()?;
    let usual = if group.is_some() { "Versioned" } else { "Unversioned" };
    let wanted = request["ModelPackageType"].as_str().unwrap_or(usual);
    let mut listing = Listing::plain("ModelPackage", &[KIND_MODEL], "ModelPackageSummaryList");
    let groups = match &group {
        Some(name) => {
            listing.filter.push(Condition::new("name", Operator::Equal, name.as_str()));
            Vec::from_iter(api.client.group_of(name).await?)
        }
        None => api.client.groups().await?,
    };
    let groups: BTreeMap<_, _> =
        groups.iter().map(|it| (&it.name, groups::shown_name(it))).collect();
    let mut request = request.clone();
    if wanted == "Unversioned" {
        listing.filter.push(Condition::new("registered", Operator::NotEqual, Value::Null));
        // Versions begin with the newest, although the reference says otherwise: AWS's templates deploy the first one.
        if request["SortOrder"].is_null() {
            request["SortOrder"] = "Ascending".into();
        }
    }
    let summary = |version: &Version| {
        let shown = match version.spec.is_unversioned {
            true => (wanted != "Versioned" && group.is_none()).then_some(version.name.as_str()),
            false => groups.get(&version.name).copied().filter(|_| wanted != "Unversioned"),
        };
        let mut members =
            document(api, caller, version, shown.filter(|_| is_in_registry(version))?);
        members.retain(|name, _| LISTED.contains(&name.as_str()));
        let approval = request.get("ModelApprovalStatus").filter(|it| !it.is_null());
        (approval.is_none() || members.get("ModelApprovalStatus") == approval).then_some(members)
    };
    let summaries = |page: Vec<Version>| ready(Ok(page.iter().filter_map(summary).collect()));
    values::list_pages(api, &request, &listing, summaries).await
}
