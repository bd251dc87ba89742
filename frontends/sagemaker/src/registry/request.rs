//! Converts `CreateModelPackage` and `UpdateModelPackage` requests into model registry changes.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use coordinator_core::kinds::model::{
    self, Approval, ModelAnnotations, ModelEdit, ModelSpec, SageMakerSource,
};
use serde_json::{Value, json};

use super::{APPROVAL_STATUSES, PackageRecord, find_package, groups, name_from_arn};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{self, get_str, to_record_name};
use crate::{hosting, models};

/// Request fields that only this API reads are stored in a version's `details` (a free-form JSON
/// map) under this prefix.
pub(super) const DETAIL_PREFIX: &str = "sagemaker:";
pub(super) const CLIENT_TOKEN_FIELD: &str = "ClientToken";
const INFERENCE_SPEC_FIELD: &str = "InferenceSpecification";
const CARD_FIELD: &str = "ModelCard";
const ADDITIONAL_SPECS_FIELD: &str = "AdditionalInferenceSpecifications";
/// The fields that map to registry concepts and are therefore not stored in `details`.
const TRANSLATED_FIELDS: [&str; 9] = [
    "AdditionalInferenceSpecificationsToAdd",
    "ApprovalDescription",
    "CustomerMetadataProperties",
    "CustomerMetadataPropertiesToRemove",
    "ModelApprovalStatus",
    "ModelPackageArn",
    "ModelPackageDescription",
    "ModelPackageGroupName",
    "Tags",
];
/// The size limit for a model quality report from which metrics are extracted.
const MAX_REPORT_BYTES: u64 = 1 << 20;
const MAX_METRICS: usize = 100;

/// Returns a request field stored with a package, or `null`.
pub(super) fn stored_field<'a>(version: &'a PackageRecord, name: &str) -> &'a Value {
    version.spec.annotations.details.get(&format!("{DETAIL_PREFIX}{name}")).unwrap_or(&Value::Null)
}

/// Builds the `Apply` command for `CreateModelPackage`. The command creates the group if necessary.
pub(crate) async fn build_package_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    // A source outside this cluster, such as a model on AWS, stays a plain reference.
    match translate_with_source(api, caller, request).await? {
        Some(apply) => Ok(apply),
        None => translate_create_request(api, request).await,
    }
}

/// Translates a request without containers, whose `SourceUri` is the ARN of a package or a model.
/// As on AWS, the new package gets the containers of that source.
async fn translate_with_source(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<Option<ApplyRequest>> {
    if !request[INFERENCE_SPEC_FIELD].is_null() {
        return Ok(None);
    }

    let source_uri = get_str(request, "SourceUri");
    let inference_spec = if source_uri.starts_with(&caller.arn("model-package", "")) {
        let package = find_package(api, caller, source_uri).await?;
        stored_field(&package, INFERENCE_SPEC_FIELD).clone()
    } else if source_uri.starts_with(&caller.arn("model", "")) {
        let model = models::find_model(api, caller, name_from_arn(source_uri)).await?;
        let Some(source) = &model.spec.source else { return Ok(None) };
        json!({ "Containers": hosting::parse_containers(&source.request)? })
    } else {
        Value::Null
    };
    if inference_spec.is_null() {
        return Ok(None);
    }

    let mut completed_request = request.clone();
    completed_request[INFERENCE_SPEC_FIELD] = inference_spec;
    translate_create_request(api, &completed_request).await.map(Some)
}

async fn translate_create_request(api: &ApiContext, request: &Value) -> Result<ApplyRequest> {
    let names = (request["ModelPackageName"].as_str(), request["ModelPackageGroupName"].as_str());
    let (title, is_unversioned) = match names {
        (Some(name), None) => (name, true),
        (None, Some(group)) => (name_from_arn(group), false),
        (None, None) => {
            let message = "Missing ARN. Give a ModelPackageGroupName or a ModelPackageName.";
            return Err(ApiError::validation(message));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::validation(
                "Both ModelPackageName and ModelPackageGroupName are provided in the input. Give only one.",
            ));
        }
    };

    let from_algorithm = !request["SourceAlgorithmSpecification"].is_null();
    values::reject_if_used(&[("SourceAlgorithmSpecification", from_algorithm)])?;

    let name = to_record_name(title)?;
    let mut edit = ModelEdit { group: groups::new_group_spec(title), ..build_common_edit(request) };
    edit.approval = edit.approval.filter(|it| is_unversioned || *it != Approval::Pending);
    edit.description = request["ModelPackageDescription"].as_str().map(str::to_owned);
    let report_uri = get_str(&request["ModelMetrics"]["ModelQuality"]["Statistics"], "S3Uri");
    edit.metrics = read_report_metrics(api, report_uri).await?;

    let data_uri = request[INFERENCE_SPEC_FIELD]["Containers"][0]["ModelDataUrl"].as_str();
    let uri = data_uri.unwrap_or(get_str(request, "SourceUri")).to_owned();
    let source = source_to_import(api, &name, &request[INFERENCE_SPEC_FIELD]).await?;
    let annotations = ModelAnnotations { uri, ..ModelAnnotations::default() };
    let spec = ModelSpec { source, is_unversioned, annotations, ..ModelSpec::default() };
    Ok(ApplyRequest { tags: values::parse_tags(request), ..edit.into_register_request(name, spec) })
}

/// Builds the registry edit for `UpdateModelPackage`.
pub(super) async fn build_update(
    api: &ApiContext,
    version: &PackageRecord,
    request: &Value,
) -> Result<ModelEdit> {
    let mut edit = build_common_edit(request);
    edit.details.remove(&format!("{DETAIL_PREFIX}{CLIENT_TOKEN_FIELD}"));
    if !edit.reason.is_empty() {
        edit.approval.get_or_insert(model::approval(version));
    }

    // The SDK updates a card's content and its status in separate requests.
    if let Some(changes) = request[CARD_FIELD].as_object() {
        let mut card = stored_field(version, CARD_FIELD).as_object().cloned().unwrap_or_default();
        card.extend(changes.clone());
        edit.details.insert(format!("{DETAIL_PREFIX}{CARD_FIELD}"), card.into());
    }

    if let Some(new_specs) = request["AdditionalInferenceSpecificationsToAdd"].as_array() {
        let existing_specs =
            stored_field(version, ADDITIONAL_SPECS_FIELD).as_array().into_iter().flatten();
        let retained_specs = existing_specs.filter(|existing_spec| {
            new_specs.iter().all(|new_spec| new_spec["Name"] != existing_spec["Name"])
        });
        edit.details.insert(
            format!("{DETAIL_PREFIX}{ADDITIONAL_SPECS_FIELD}"),
            retained_specs.chain(new_specs).cloned().collect(),
        );
    }

    let containers = &request[INFERENCE_SPEC_FIELD]["Containers"];
    if !containers.is_null()
        && *containers != stored_field(version, INFERENCE_SPEC_FIELD)["Containers"]
    {
        if version.spec.files.is_some() || version.spec.source.is_some() {
            return Err(ApiError::validation(format!(
                "The containers of model `{}` cannot change: create another version.",
                version.id
            )));
        }
        edit.source = source_to_import(api, &version.name, &request[INFERENCE_SPEC_FIELD]).await?;
    }
    Ok(edit)
}

/// Translates the fields that create and update requests share.
fn build_common_edit(request: &Value) -> ModelEdit {
    let entries = |name: &str| request[name].as_object().into_iter().flatten();
    let removals = request["CustomerMetadataPropertiesToRemove"].as_array().into_iter().flatten();
    let removals = removals.filter_map(Value::as_str).map(|key| (key.to_owned(), None));
    let updates = entries("CustomerMetadataProperties");
    let updates = updates.map(|(key, value)| (key.clone(), value.as_str().map(str::to_owned)));
    let details = request.as_object().into_iter().flatten();
    let details = details.filter(|(name, _)| !TRANSLATED_FIELDS.contains(&name.as_str()));

    ModelEdit {
        approval: APPROVAL_STATUSES
            .iter()
            .find(|it| request["ModelApprovalStatus"] == it.0)
            .map(|it| it.1),
        reason: get_str(request, "ApprovalDescription").to_owned(),
        metadata: updates.chain(removals).collect(),
        details: details.map(|(name, it)| (format!("{DETAIL_PREFIX}{name}"), it.clone())).collect(),
        ..ModelEdit::default()
    }
}

/// Builds a `CreateModel` request for a package's containers. Fails if they cannot be served.
fn model_request(api: &ApiContext, name: &Name, inference_spec: &Value) -> Result<Value> {
    let request = json!({ "ModelName": name, "Containers": inference_spec["Containers"] });
    models::validate_containers(api, &request).map(|()| request)
}

/// Fails if the package has containers that cannot be served.
pub(crate) fn ensure_servable(api: &ApiContext, version: &PackageRecord) -> Result<()> {
    match stored_field(version, INFERENCE_SPEC_FIELD) {
        Value::Null => Ok(()),
        inference_spec => model_request(api, &version.name, inference_spec).map(drop),
    }
}

/// Returns the data to import, or `None` if the package cannot be served. Such a package is still
/// registered.
async fn source_to_import(
    api: &ApiContext,
    name: &Name,
    inference_spec: &Value,
) -> Result<Option<SageMakerSource>> {
    for container in inference_spec["Containers"].as_array().into_iter().flatten() {
        hosting::reject_empty_data(&api.options, container).await?;
    }
    let Ok(request) = model_request(api, name, inference_spec) else { return Ok(None) };
    let fingerprint = Some(hosting::require_fingerprint(&api.options.buckets, &request).await?);
    Ok(Some(SageMakerSource { request, fingerprint, ..SageMakerSource::default() }))
}

/// Extracts the numbers from a report such as `{"regression_metrics": {"mse": {"value": 4.9}}}`. A
/// missing or non-JSON report yields no metrics.
async fn read_report_metrics(api: &ApiContext, uri: &str) -> Result<BTreeMap<String, Value>> {
    let buckets = &api.options.buckets;
    let objects = buckets.list_objects(uri).await.map_err(ApiError::from);
    let objects = objects.or_else(|e| if e.is_temporary() { Err(e) } else { Ok(Vec::new()) })?;
    if !matches!(&objects[..], [object] if object.bytes <= MAX_REPORT_BYTES) {
        return Ok(BTreeMap::new());
    }

    let download_dir = tempfile::tempdir_in(&api.options.staging_dir)?;
    let bytes = buckets
        .materialize(uri, download_dir.path())
        .await?
        .and_then(|path| std::fs::read(path).ok());
    let report: Value = serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default();

    let sections = report.as_object().into_iter().flatten();
    let sections = sections.filter(|(name, _)| name.ends_with("metrics")).map(|(_, it)| it);
    let entries = [&report].into_iter().chain(sections).filter_map(Value::as_object).flatten();
    let numbers = entries.map(|(name, it)| (name.clone(), it.get("value").unwrap_or(it).clone()));
    Ok(numbers.filter(|(name, it)| it.is_number() && !name.is_empty()).take(MAX_METRICS).collect())
}
