//! Implements model packages as versions in the cluster's model registry: `model-package/NAME/3` is
//! the model `NAME:3`.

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

use self::request::{CLIENT_TOKEN_FIELD, DETAIL_PREFIX};
pub(crate) use self::request::{build_package_apply, ensure_servable};
use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::models;
use crate::resources::TagLookup;
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};

/// The operations that [`handle_operation`] supports.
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
const APPROVAL_STATUSES: [(&str, Approval); 3] = [
    ("PendingManualApproval", Approval::Pending),
    ("Approved", Approval::Approved),
    ("Rejected", Approval::Rejected),
];
/// The number of recent versions searched for a repeated `ClientToken`.
const IDEMPOTENCY_WINDOW: u32 = 20;
/// The fields included in list responses.
const SUMMARY_FIELDS: [&str; 10] = [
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

type PackageRecord = RecordOf<Model>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "ModelPackageName");
    let arn_response =
        |version: PackageRecord| json!({ "ModelPackageArn": package_arn(caller, &version) });
    match operation {
        "CreateModelPackage" => {
            let new_version = create_package(api, caller, request).await?;
            // Wait for the import, because the caller may overwrite the same URI with its next
            // model.
            models::wait_for_import(api, &new_version.id).await;
            Ok(arn_response(new_version))
        }
        "DescribeModelPackage" => describe_package(api, caller, name).await,
        "ListModelPackages" => list_packages(api, caller, request).await,
        "BatchDescribeModelPackage" => batch_describe(api, caller, request).await,
        "UpdateModelPackage" => {
            let record = find_package(api, caller, get_str(request, "ModelPackageArn")).await?;
            let edit = request::build_update(api, &record, request).await?;
            Ok(arn_response(api.client.edit_model(&record.id, edit).await?))
        }
        "DeleteModelPackage" => {
            // The version is retained while an endpoint serves it.
            let name = find_package(api, caller, name).await?.id;
            let delete = Command::Delete { kind: KIND_MODEL.into(), name, when_unused: true };
            Ok(api.client.execute::<String>(&delete).await.map(|_| json!({}))?)
        }
        _ => groups::handle_operation(call).await,
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    caller: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    match arn_type {
        "model-package" => {
            find_package(api, caller, name).await.map(|it| Some((KIND_MODEL, it.id, it.tags)))
        }
        "model-package-group" => groups::find_group(api, caller, name)
            .await
            .map(|it| Some(("model-group", it.id, it.tags))),
        _ => Ok(None),
    }
}

/// Returns the part of an ARN after the resource type. A plain name is returned unchanged.
fn name_from_arn(arn: &str) -> &str {
    arn.split_once('/').filter(|_| arn.starts_with("arn:")).map_or(arn, |(_, name)| name)
}

fn package_arn(caller: &ApiCaller, version: &PackageRecord) -> String {
    match version.spec.is_unversioned {
        true => caller.arn("model-package", version.name.as_str()),
        false => caller.arn("model-package", &version.id.replace(':', "/")),
    }
}

/// Finds a package by ARN, name, `GROUP/VERSION` or record ID.
pub(crate) async fn find_package(
    api: &ApiContext,
    caller: &ApiCaller,
    reference: &str,
) -> Result<PackageRecord> {
    let name = name_from_arn(reference).to_lowercase();
    let record = match name.split_once(['/', ':']) {
        Some((group, version_number)) => {
            let record = api
                .client
                .record::<Model>(&format!("{group}:{version_number}"))
                .await
                .optional()?;
            record.filter(is_in_registry)
        }
        None => {
            let versions = api.client.models(Some(&to_record_name(&name)?)).await?;
            versions
                .into_iter()
                .find(|candidate| candidate.spec.is_unversioned && is_in_registry(candidate))
        }
    };

    let arn = caller.arn("model-package", &name);
    record.ok_or_else(|| ApiError::validation(format!("ModelPackage {arn} does not exist.")))
}

async fn create_package(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<PackageRecord> {
    let apply = build_package_apply(api, caller, request).await?;
    if request["ModelPackageName"].is_null()
        && api.client.model_group_by_name(&apply.name).await?.is_none()
    {
        let arn = caller.arn("model-package-group", apply.name.as_str());
        return Err(ApiError::validation(format!(
            "Model Package Group does not exist. Create {arn} first."
        )));
    }

    if let Some(token) = request[CLIENT_TOKEN_FIELD].as_str() {
        let query = Query::newest(KIND_MODEL, "name", apply.name.as_str(), IDEMPOTENCY_WINDOW);
        let recent_versions = api.client.query::<PackageRecord>(&query).await?.records;
        let mut recent_versions = recent_versions.into_iter().map(|row| row.record);
        let is_duplicate = |candidate: &PackageRecord| {
            coordinator_core::full_name::is_same_name(&candidate.name, &apply.name)
                && *request::stored_field(candidate, CLIENT_TOKEN_FIELD) == *token
                && is_in_registry(candidate)
        };
        if let Some(existing_version) = recent_versions.find(is_duplicate) {
            return Ok(existing_version);
        }
    }

    let arn = caller.arn("model-package", apply.name.as_str());
    match api.client.apply_request::<Model>(apply).await {
        Err(ClientError::Exists(_)) => {
            Err(ApiError::validation(format!("Model Package already exists: {arn}")))
        }
        result => Ok(result?),
    }
}

/// Builds a `UserContext` object.
pub(crate) fn user_context(name: &str) -> Value {
    let arn = format!("arn:aws:iam::{AWS_ACCOUNT_ID}:user/{name}");
    json!({ "UserProfileName": name, "IamIdentity": { "Arn": arn } })
}

/// Handles `DescribeModelPackage`. See [`find_package`] for the accepted references.
pub(crate) async fn describe_package(
    api: &ApiContext,
    caller: &ApiCaller,
    reference: &str,
) -> Result<Value> {
    let version = find_package(api, caller, reference).await?;
    let group = api.client.model_group_by_name(&version.name).await?;
    let group = group.as_ref().map_or(version.name.as_str(), groups::display_name);
    Ok(build_description(api, caller, &version, group).into())
}

fn build_description(
    api: &ApiContext,
    caller: &ApiCaller,
    version: &PackageRecord,
    group: &str,
) -> Map<String, Value> {
    let annotations = &version.spec.annotations;
    let status = &version.status;
    let arn = package_arn(caller, version);
    let is_versioned = !version.spec.is_unversioned;
    let review = status.reviews.last();
    let version_number = model::id(version).version.filter(|_| is_versioned);
    let approval = APPROVAL_STATUSES.iter().find(|(_, it)| *it == model::approval(version));

    let state = if status.failure.is_some() { "Failed" } else { "Completed" };
    let mut validation_status = json!({ "Name": arn, "Status": state });
    if let Some(failure) = &status.failure {
        validation_status["FailureReason"] = failure.as_str().into();
    }
    // The package itself stays `Completed`, because it can be deployed.
    let failed_check = model::to_flat_record(version).fact.failed_check_reason().map(
        |reason| json!({ "Name": "quality-check", "Status": "Failed", "FailureReason": reason }),
    );
    let validation_statuses = Vec::from_iter([validation_status].into_iter().chain(failed_check));

    let inference_specification = models::files_url(api, version)
        .map(|url| json!({ "Containers": [{ "ModelDataUrl": url }] }));

    let fields = [
        // SDK version 3 uses this name to fetch the package again.
        (
            "ModelPackageName",
            json!(version_number.map_or(group.to_owned(), |it| format!("{group}/{it}"))),
        ),
        ("ModelPackageGroupName", json!(is_versioned.then_some(group))),
        ("ModelPackageVersion", json!(version_number)),
        ("ModelPackageArn", json!(arn)),
        ("ModelPackageDescription", json!(annotations.description)),
        ("CreationTime", to_epoch_seconds(version.created_ms)),
        ("CreatedBy", user_context(&version.owner)),
        ("LastModifiedTime", to_epoch_seconds(status.updated_ms.max(version.created_ms))),
        ("LastModifiedBy", json!(review.map(|last_review| user_context(&last_review.user)))),
        ("ModelPackageStatus", json!(state)),
        (
            "ModelPackageStatusDetails",
            json!({ "ValidationStatuses": validation_statuses, "ImageScanStatuses": [] }),
        ),
        (
            "ModelApprovalStatus",
            json!(approval.filter(|_| is_versioned || review.is_some()).map(|it| it.0)),
        ),
        ("ApprovalDescription", json!(review.map(|last_review| &last_review.reason))),
        (
            "CustomerMetadataProperties",
            json!(Some(&annotations.metadata).filter(|it| !it.is_empty())),
        ),
        ("CertifyForMarketplace", json!(false)),
        ("InferenceSpecification", json!(inference_specification)),
        (
            "SourceUri",
            json!(
                request::stored_field(version, "InferenceSpecification")
                    .is_null()
                    .then_some(&annotations.uri)
            ),
        ),
    ];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_null() && value != "");
    let mut description: Map<_, _> = fields.map(|(name, value)| (name.to_owned(), value)).collect();

    let stored_fields = annotations
        .details
        .iter()
        .filter_map(|(key, it)| Some((key.strip_prefix(DETAIL_PREFIX)?, it)));
    let stored_fields = stored_fields.filter(|(name, _)| *name != CLIENT_TOKEN_FIELD);
    description.extend(stored_fields.map(|(name, value)| (name.to_owned(), value.clone())));
    description
}

async fn batch_describe(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let mut summaries = Map::new();
    let mut errors = Map::new();
    let arns = request["ModelPackageArnList"].as_array().into_iter().flatten();
    for arn in arns.filter_map(Value::as_str) {
        match describe_package(api, caller, arn).await {
            Ok(Value::Object(mut fields)) => {
                fields.retain(|name, _| {
                    SUMMARY_FIELDS.contains(&&**name) || name == "InferenceSpecification"
                });
                summaries.insert(arn.to_owned(), fields.into());
            }
            Ok(_) => {}
            Err(error) if error.is_temporary() => return Err(error),
            Err(ApiError { kind, message, .. }) => {
                errors.insert(arn.into(), json!({ "ErrorCode": kind, "ErrorResponse": message }));
            }
        }
    }

    Ok(json!({ "ModelPackageSummaries": summaries, "BatchDescribeModelPackageErrorMap": errors }))
}

async fn list_packages(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let group =
        request["ModelPackageGroupName"].as_str().map(|it| to_record_name(name_from_arn(it)));
    let group = group.transpose()?;
    let default_type = if group.is_some() { "Versioned" } else { "Unversioned" };
    let package_type = request["ModelPackageType"].as_str().unwrap_or(default_type);

    let mut listing =
        ListOperation::unfiltered("ModelPackage", &[KIND_MODEL], "ModelPackageSummaryList");
    let groups = match &group {
        Some(name) => {
            listing.filter.push(Condition::new("name", Operator::Equal, name.as_str()));
            Vec::from_iter(api.client.model_group_by_name(name).await?)
        }
        None => api.client.model_groups().await?,
    };
    let groups: BTreeMap<_, _> =
        groups.iter().map(|it| (&it.name, groups::display_name(it))).collect();

    let mut request = request.clone();
    if package_type == "Unversioned" {
        listing.filter.push(Condition::new("registered", Operator::NotEqual, Value::Null));
        // Only unversioned packages default to ascending order. Versions are listed newest first,
        // contrary to the API reference, because AWS's templates deploy the first entry and expect
        // it to be the latest.
        if request["SortOrder"].is_null() {
            request["SortOrder"] = "Ascending".into();
        }
    }

    let summarize = |version: &PackageRecord| {
        let group_name = match version.spec.is_unversioned {
            true => {
                (package_type != "Versioned" && group.is_none()).then_some(version.name.as_str())
            }
            false => groups.get(&version.name).copied().filter(|_| package_type != "Unversioned"),
        };
        let mut fields = build_description(
            api,
            caller,
            version,
            group_name.filter(|_| is_in_registry(version))?,
        );
        fields.retain(|name, _| SUMMARY_FIELDS.contains(&name.as_str()));
        let approval = request.get("ModelApprovalStatus").filter(|it| !it.is_null());
        (approval.is_none() || fields.get("ModelApprovalStatus") == approval).then_some(fields)
    };

    let summaries =
        |page: Vec<PackageRecord>| ready(Ok(page.iter().filter_map(summarize).collect()));
    values::list_pages(api, &request, &listing, summaries).await
}
