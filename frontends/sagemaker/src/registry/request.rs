//! Turns the requests `CreateModelPackage` and `UpdateModelPackage` into changes of the registry.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Apply;
use coordinator_core::kinds::model::{self, About, Approval, Edit, ModelSpec, Source};
use serde_json::{Value, json};

use super::{APPROVALS, Version, groups, name_in};
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::{self, name_of, text};
use crate::{hosting, models};

/// The members that only this API reads are details of a version, with this before their names.
pub(super) const DETAIL: &str = "sagemaker:";
pub(super) const TOKEN: &str = "ClientToken";
const INFERENCE: &str = "InferenceSpecification";
const ADDITIONAL: &str = "AdditionalInferenceSpecifications";
/// The members that are no details.
const TRANSLATED: [&str; 9] = [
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
/// Largest report of a model's quality whose numbers become metrics, and the most that are taken.
const REPORT_BYTES_MAX: u64 = 1 << 20;
const METRICS_MAX: usize = 100;

/// A member that was sent for a package, or `null`.
pub(super) fn member<'a>(version: &'a Version, name: &str) -> &'a Value {
    version.spec.about.details.get(&format!("{DETAIL}{name}")).unwrap_or(&Value::Null)
}

/// What `CreateModelPackage` applies. It creates the group if there is none.
pub(crate) async fn package(api: &Api, request: &Value) -> Result<Apply> {
    let names = (request["ModelPackageName"].as_str(), request["ModelPackageGroupName"].as_str());
    let (title, is_unversioned) = match names {
        (Some(name), None) => (name, true),
        (None, Some(group)) => (name_in(group), false),
        (None, None) => {
            let text = "Missing ARN. Give a ModelPackageGroupName or a ModelPackageName.";
            return Err(ApiError::validation(text));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::validation(
                "Both ModelPackageName and ModelPackageGroupName are provided in the input. Give only one.",
            ));
        }
    };
    let from_algorithm = !request["SourceAlgorithmSpecification"].is_null();
    values::refuse(&[("SourceAlgorithmSpecification", from_algorithm)])?;
    let name = name_of(title)?;
    let mut edit = Edit { group: groups::new(title), ..edit(request) };
    edit.approval = edit.approval.filter(|it| is_unversioned || *it != Approval::Pending);
    edit.description = request["ModelPackageDescription"].as_str().map(str::to_owned);
    let report = text(&request["ModelMetrics"]["ModelQuality"]["Statistics"], "S3Uri");
    edit.metrics = metrics(api, report).await?;
    let data = request[INFERENCE]["Containers"][0]["ModelDataUrl"].as_str();
    let uri = data.unwrap_or(text(request, "SourceUri")).to_owned();
    let (source, about) =
        (source(api, &name, &request[INFERENCE]).await?, About { uri, ..About::default() });
    let spec = ModelSpec { source, is_unversioned, about, ..ModelSpec::default() };
    Ok(Apply { tags: values::tags(request), ..edit.register(name, spec) })
}

/// What `UpdateModelPackage` changes.
pub(super) async fn update(api: &Api, version: &Version, request: &Value) -> Result<Edit> {
    let mut edit = edit(request);
    edit.details.remove(&format!("{DETAIL}{TOKEN}"));
    if !edit.reason.is_empty() {
        edit.approval.get_or_insert(model::approval(version));
    }
    if let Some(added) = request["AdditionalInferenceSpecificationsToAdd"].as_array() {
        let known = member(version, ADDITIONAL).as_array().into_iter().flatten();
        let kept = known.filter(|known| added.iter().all(|new| new["Name"] != known["Name"]));
        edit.details.insert(format!("{DETAIL}{ADDITIONAL}"), kept.chain(added).cloned().collect());
    }
    let containers = &request[INFERENCE]["Containers"];
    if !containers.is_null() && *containers != member(version, INFERENCE)["Containers"] {
        if version.spec.files.is_some() || version.spec.source.is_some() {
            return Err(ApiError::validation(format!(
                "The containers of model `{}` cannot change: create another version.",
                version.id
            )));
        }
        edit.source = source(api, &version.name, &request[INFERENCE]).await?;
    }
    Ok(edit)
}

/// What both requests have.
fn edit(request: &Value) -> Edit {
    let members = |name: &str| request[name].as_object().into_iter().flatten();
    let removed = request["CustomerMetadataPropertiesToRemove"].as_array().into_iter().flatten();
    let removed = removed.filter_map(Value::as_str).map(|key| (key.to_owned(), None));
    let set = members("CustomerMetadataProperties");
    let set = set.map(|(key, value)| (key.clone(), value.as_str().map(str::to_owned)));
    let details = request.as_object().into_iter().flatten();
    let details = details.filter(|(name, _)| !TRANSLATED.contains(&name.as_str()));
    Edit {
        approval: APPROVALS.iter().find(|it| request["ModelApprovalStatus"] == it.0).map(|it| it.1),
        reason: text(request, "ApprovalDescription").to_owned(),
        metadata: set.chain(removed).collect(),
        details: details.map(|(name, it)| (format!("{DETAIL}{name}"), it.clone())).collect(),
        ..Edit::default()
    }
}

/// The request `CreateModel` for the containers of a package, or why they cannot be served.
fn model_request(api: &Api, name: &Name, inference: &Value) -> Result<Value> {
    let request = json!({ "ModelName": name, "Containers": inference["Containers"] });
    models::check(api, &request).map(|()| request)
}

/// Says why the containers of a package cannot be served, if it has some.
pub(crate) fn servable(api: &Api, version: &Version) -> Result<()> {
    match member(version, INFERENCE) {
        Value::Null => Ok(()),
        inference => model_request(api, &version.name, inference).map(drop),
    }
}

/// The data to import. A package that cannot be served here is registered all the same.
async fn source(api: &Api, name: &Name, inference: &Value) -> Result<Option<Source>> {
    for container in inference["Containers"].as_array().into_iter().flatten() {
        hosting::refuse_empty(&api.options, container).await?;
    }
    let Ok(request) = model_request(api, name, inference) else { return Ok(None) };
    let fingerprint = Some(hosting::present_fingerprint(&api.options.buckets, &request).await?);
    Ok(Some(Source { request, fingerprint, ..Source::default() }))
}

/// The numbers in a report such as `{"regression_metrics": {"mse": {"value": 4.9}}}`. It need not exist, or be JSON.
async fn metrics(api: &Api, uri: &str) -> Result<BTreeMap<String, Value>> {
    let buckets = &api.options.buckets;
    let objects = buckets.objects(uri).await.map_err(ApiError::from);
    let objects = objects.or_else(|e| if e.is_temporary() { Err(e) } else { Ok(Vec::new()) })?;
    if !matches!(&objects[..], [one] if one.bytes <= REPORT_BYTES_MAX) {
        return Ok(BTreeMap::new());
    }
    let copy = tempfile::tempdir_in(&api.options.staging)?;
    let bytes = buckets.read(uri, copy.path()).await?.and_then(|path| std::fs::read(path).ok());
    let report: Value = serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default();
    let sections = report.as_object().into_iter().flatten();
    let sections = sections.filter(|(name, _)| name.ends_with("metrics")).map(|(_, it)| it);
    let all = [&report].into_iter().chain(sections).filter_map(Value::as_object).flatten();
    let numbers = all.map(|(name, it)| (name.clone(), it.get("value").unwrap_or(it).clone()));
    Ok(numbers.filter(|(name, it)| it.is_number() && !name.is_empty()).take(METRICS_MAX).collect())
}
