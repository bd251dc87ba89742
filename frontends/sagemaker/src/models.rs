//! Implements the SageMaker model operations. Cluster models are versioned, but this API exposes
//! one version per name.

use std::collections::BTreeSet;

use api::caller::AuthMethod;
use api::ids::ModelId;
use api::ignored::IgnoredSettingsChange;
use api::protocol::command::{ApplyRequest, Command, Precondition};
use api::protocol::query::{Condition, Operator};
use api::records::{DesiredState, KIND_MODEL};
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{
    self, Approval, Model, ModelEdit, ModelSpec, ModelState, SageMakerSource,
};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::automl::containers::remove_placeholders;
use crate::buckets::BucketBackend;
use crate::context::{ApiCaller, ApiContext, LONG_POLL_TIMEOUT, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{self, ApiResource, TagLookup, VALIDATION_ERROR, without_tags};
use crate::values::{self, ListOperation, get_str, to_record_name};
use crate::{hosting, images, registry};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateModel", "DeleteModel", "DescribeModel", "ListModels"];
const MODEL: ApiResource<Model> = ApiResource {
    not_found_error: (VALIDATION_ERROR, "Could not find model \"{arn}\"."),
    name_taken_error: Some((VALIDATION_ERROR, "Cannot create already existing model \"{arn}\".")),
    ..ApiResource::new("Model", "model", "Models")
};

type ModelRecord = RecordOf<Model>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "ModelName");
    match operation {
        "CreateModel" => {
            MODEL.submit_apply(call, build_model_apply(api, caller, request).await?).await
        }
        "DeleteModel" => delete_model(api, caller, name).await.map(|()| json!({})),
        "DescribeModel" => {
            let record = find_model(api, caller, name).await?;
            let mut response = describe_model(api, caller, &record);
            response["DeploymentRecommendation"] =
                crate::deployment_recommendation::recommend_instance(api, &record, &response);
            Ok(response)
        }
        _ => list_models(api, caller, request).await,
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    caller: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type != MODEL.arn_type {
        return Ok(None);
    }
    find_model(api, caller, name).await.map(|it| Some((KIND_MODEL, it.id, it.tags)))
}

/// Finds the version that this API exposes for a model name.
pub(crate) async fn find_model(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
) -> Result<ModelRecord> {
    let versions = api.client.models(Some(&to_record_name(name)?)).await?;
    model::sagemaker_version(&versions).cloned().ok_or_else(|| MODEL.not_found(caller, name))
}

/// Returns the version to deploy. Its import may still be running.
pub(crate) async fn resolve_version(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
) -> Result<ModelId> {
    let record = find_model(api, caller, name).await?;
    if let Some(package) = record.spec.source.as_ref().and(record.spec.from.as_ref()) {
        // The model was created from a model package, so deploy that package. Fall back to the
        // model's own version if the package was deleted, if the model adds environment variables
        // or network isolation, or if the model was rejected.
        let is_rejected = model::approval(&record) == Approval::Rejected;
        return match registry::find_package(api, caller, package).await {
            Ok(package) if model::state(&package) == model::state(&record) && !is_rejected => {
                Ok(model::id(&package))
            }
            Err(error) if error.is_temporary() => Err(error),
            _ => Ok(model::id(&record)),
        };
    }

    let Some(source) = &record.spec.source else { return Ok(model::id(&record)) };
    hosting::check_etags(&api.options.buckets, &source.request).await?;

    let fingerprint = hosting::fingerprint_sources(&api.options.buckets, &source.request).await;
    // Leave permanent errors for the import to report.
    let fingerprint = fingerprint.or_else(|e| if e.is_temporary() { Err(e) } else { Ok(None) })?;
    let fingerprint = fingerprint.unwrap_or_else(|| "missing".to_owned());
    Ok(model::id(&reimport_if_changed(&api.client, record, fingerprint).await?))
}

/// Returns the model version that matches the data currently in S3, starting a new import if the
/// data has changed. Returns `record` itself if this process cannot see the data.
///
/// # Errors
/// Fails if a request to the cluster fails.
pub async fn current_model(
    client: &ClusterClient,
    buckets: &BucketBackend,
    record: ModelRecord,
) -> Result<ModelRecord, ClientError> {
    // A package's files never change.
    let has_immutable_files = record.spec.from.is_some()
        || (record.spec.is_registered && !matches!(model::state(&record), ModelState::Failed(_)));
    let Some(source) = record.spec.source.as_ref().filter(|_| !has_immutable_files) else {
        return Ok(record);
    };

    match hosting::fingerprint_sources(buckets, &source.request).await {
        Ok(Some(current_fingerprint))
            if !record.spec.is_registered
                || source.fingerprint.as_ref() == Some(&current_fingerprint) =>
        {
            reimport_if_changed(client, record, current_fingerprint).await
        }
        _ => Ok(record),
    }
}

/// Requests a new import unless the version already has, or is importing, data with this
/// fingerprint.
async fn reimport_if_changed(
    client: &ClusterClient,
    record: ModelRecord,
    fingerprint: String,
) -> Result<ModelRecord, ClientError> {
    let has_failed = matches!(model::state(&record), ModelState::Failed(_));
    if model::fingerprint(&record) == Some(&fingerprint) && !has_failed {
        return Ok(record);
    }

    let source =
        record.spec.source.map(|it| SageMakerSource { fingerprint: Some(fingerprint), ..it });
    if record.spec.is_registered {
        return client.edit_model(&record.id, ModelEdit { source, ..ModelEdit::default() }).await;
    }

    let spec = ModelSpec { source, ..ModelSpec::default() };
    // Act as the previous version's owner, so that the new version has the same owner. Callers
    // authenticated by a key or session keep their own identity.
    let mut caller = client.caller().clone();
    if !record.owner.is_empty()
        && matches!(caller.auth_method, AuthMethod::Token | AuthMethod::Named | AuthMethod::Leader)
    {
        caller.user = record.owner;
    }
    let client = client.as_caller(caller);
    let change = IgnoredSettingsChange { add: record.ignored_settings, ..Default::default() };
    let client = client.with_ignored_settings(&[KIND_MODEL.to_owned()], change);
    client.apply::<Model>(record.name, &spec, record.tags, Precondition::Any).await
}

/// Checks that the containers in a `CreateModel` request can be served.
pub(crate) fn validate_containers(api: &ApiContext, request: &Value) -> Result<()> {
    remove_placeholders(hosting::parse_containers(request)?, hosting::is_direct_mode(request))?;

    let mut names = BTreeSet::new();
    for (index, container) in hosting::parse_containers(request)?.into_iter().enumerate() {
        let is_package = container["ModelPackageName"].is_string();
        values::reject_if_used(&[
            ("AdditionalModelDataSources", container["AdditionalModelDataSources"][0].is_object()),
            ("A ModelPackageName as one of several containers", is_package),
        ])?;
        images::ensure_supported(&api.options, get_str(container, "Image"))?;
        hosting::check_text_generation(container)?;
        if let Some(name) = names.replace(hosting::container_hostname(container, index)) {
            return Err(ApiError::validation(format!(
                "Two containers have the ContainerHostname {name}: give each a unique name."
            )));
        }
    }
    Ok(())
}

/// Builds the `Apply` command for `CreateModel`.
pub(crate) async fn build_model_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    // The same container in both fields is accepted for compatibility with release 2e51e9c.
    let primary_container = &request["PrimaryContainer"];
    let containers = &request["Containers"];
    if primary_container.is_object()
        && containers[0].is_object()
        && (containers[0] != *primary_container || containers[1].is_object())
    {
        let message =
            "A model cannot have both a PrimaryContainer and Containers: specify only one.";
        return Err(ApiError::validation(message));
    }

    let (spec, fingerprint) = if let [container] = hosting::parse_containers(request)?[..]
        && container["ModelPackageName"].is_string()
    {
        values::reject_if_used(&[(
            "Direct mode for a model package",
            hosting::is_direct_mode(request),
        )])?;
        let is_isolated = request["EnableNetworkIsolation"] == true;
        (spec_from_package(api, caller, container, is_isolated).await?, Some(String::new()))
    } else {
        validate_containers(api, request)?;
        // The data does not have to exist until the model is deployed.
        let fingerprint = hosting::fingerprint_sources(&api.options.buckets, request).await;
        (ModelSpec::default(), fingerprint.unwrap_or_default())
    };

    let source = Some(SageMakerSource {
        request: without_tags(request),
        fingerprint,
        ..SageMakerSource::default()
    });
    let name = get_str(request, "ModelName");
    let tags = values::parse_tags(request);
    resources::build_create_apply::<Model>(name, &ModelSpec { source, ..spec }, tags)
}

/// Builds the `Apply` command for a pipeline's model step. The data must exist, or the step would
/// wait forever.
pub(crate) async fn build_step_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    hosting::require_fingerprint(&api.options.buckets, request).await?;
    build_model_apply(api, caller, request).await
}

/// Waits for an import to finish. Returns `None` if it takes longer than a response may be delayed.
pub(crate) async fn wait_for_import(
    api: &ApiContext,
    id: &str,
) -> Option<Result<Option<ModelRecord>, ClientError>> {
    let has_finished = |version: &ModelRecord| model::state(version) != ModelState::Importing;
    timeout(LONG_POLL_TIMEOUT, api.client.wait_until(KIND_MODEL, id, has_finished)).await.ok()
}

/// Builds a model that shares a package's files. The leader checks the package's approval status.
async fn spec_from_package(
    api: &ApiContext,
    caller: &ApiCaller,
    container: &Value,
    is_isolated: bool,
) -> Result<ModelSpec> {
    if !container["Image"].is_null() || !container["ModelDataUrl"].is_null() {
        let message = "A container with a ModelPackageName cannot have an Image or a ModelDataUrl.";
        return Err(ApiError::validation(message));
    }
    let has_specification_name = !container["InferenceSpecificationName"].is_null();
    values::reject_if_used(&[("InferenceSpecificationName", has_specification_name)])?;

    let record =
        registry::find_package(api, caller, get_str(container, "ModelPackageName")).await?;
    registry::ensure_servable(api, &record)?;
    let id = current_model(&api.client, &api.options.buckets, record).await?.id;
    let importing_message =
        format!("the data of model `{id}` is still being imported: try again later");
    let package = wait_for_import(api, &id)
        .await
        .ok_or_else(|| ApiError::unavailable(&importing_message))??;
    let package =
        package.ok_or_else(|| ApiError::validation(format!("model `{id}` was deleted")))?;

    let mut files = match model::state(&package) {
        ModelState::Ready(files) => files.clone(),
        ModelState::Importing => return Err(ApiError::unavailable(&importing_message)),
        ModelState::Failed(reason) => {
            return Err(ApiError::validation(format!("model `{id}` has no files: {reason}")));
        }
    };

    let package_containers =
        package.spec.source.as_ref().map(|source| hosting::parse_containers(&source.request));
    // The SDK resends the variables of the package's first container, so only those that differ
    // count as added.
    let first_container =
        package_containers.transpose()?.map_or(&Value::Null, |containers| containers[0]);
    let package_environment = &first_container["Environment"];
    let variables = container["Environment"].as_object().into_iter().flatten();
    for (name, value) in
        variables.filter(|(name, value)| package_environment[name.as_str()] != **value)
    {
        if name == hosting::SUBMIT_DIRECTORY_VARIABLE {
            return Err(ApiError::validation(format!(
                "{name} would change the code of model `{id}`: register another version"
            )));
        }
        hosting::validate_added_variable(
            first_container,
            name,
            value.as_str().unwrap_or_default(),
        )?;
        files
            .artifact
            .environment_mut()
            .extend(value.as_str().map(|it| (name.clone(), it.to_owned())));
    }

    if is_isolated {
        model::isolate_model(&package, &mut files.artifact);
    }
    Ok(ModelSpec { from: Some(id), files: Some(files), ..ModelSpec::default() })
}

/// Deletes the versions created by `CreateModel`, once no endpoint serves them.
///
/// Versions created in other ways are only hidden from this API. They may be the only copy of a
/// job's output, and scripts often delete a model just to reuse its name.
pub(crate) async fn delete_model(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<()> {
    let mut all_versions = api.client.models(Some(&to_record_name(name)?)).await?;
    model::sagemaker_version(&all_versions).ok_or_else(|| MODEL.not_found(caller, name))?;
    all_versions.retain(|candidate| {
        candidate.desired_state != DesiredState::Deleted
            && (!candidate.spec.is_registered || candidate.spec.files.is_some())
    });

    let (api_versions, cluster_versions): (Vec<_>, _) =
        all_versions.into_iter().partition(|candidate| candidate.spec.source.is_some());
    if let Some(visible_version) = model::sagemaker_version(&cluster_versions) {
        let tags = [(model::HIDDEN_TAG.to_owned(), "true".to_owned())];
        api.client.tag(KIND_MODEL, &visible_version.id, tags.into(), Vec::new()).await?;
    }

    for candidate in api_versions {
        let delete =
            Command::Delete { kind: KIND_MODEL.into(), name: candidate.id, when_unused: true };
        api.client.execute::<String>(&delete).await.optional()?;
    }
    Ok(())
}

fn summarize_model(caller: &ApiCaller, model: &ModelRecord) -> Map<String, Value> {
    match &model.spec.source {
        Some(source) => MODEL.summary(
            caller,
            get_str(&source.request, "ModelName"),
            source.created_ms,
            Value::Null,
        ),
        None => MODEL.summary(caller, model.name.as_str(), model.created_ms, Value::Null),
    }
}

/// Returns the URI of a version's files in the cluster's store.
pub(crate) fn files_url(api: &ApiContext, model: &ModelRecord) -> Option<String> {
    let ModelState::Ready(files) = model::state(model) else { return None };
    Some(format!("{}/{}/", api.options.store.uri.trim_end_matches('/'), files.artifact.key))
}

fn describe_model(api: &ApiContext, caller: &ApiCaller, model: &ModelRecord) -> Value {
    let mut response = match &model.spec.source {
        Some(source) => source.request.clone(),
        None => json!({ "PrimaryContainer": { "ModelDataUrl": files_url(api, model) } }),
    };
    if let Value::Object(response) = &mut response {
        response.extend(summarize_model(caller, model));
    }
    response
}

async fn list_models(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let listing = ListOperation::unfiltered("Model", &[KIND_MODEL], "Models");
    let summaries = |page: Vec<ModelRecord>| async move {
        let names: Value = page.iter().map(|candidate| candidate.name.as_str()).collect();
        let filter = vec![Condition::new("name", Operator::In, names)];
        let all_versions = api.client.records::<ModelRecord>(KIND_MODEL, filter).await?;
        let is_visible = |candidate: &&ModelRecord| {
            let versions = all_versions.iter().filter(|other| other.name == candidate.name);
            model::sagemaker_version(versions)
                .is_some_and(|visible_version| visible_version.id == candidate.id)
        };
        Ok(page
            .iter()
            .filter(is_visible)
            .map(|candidate| summarize_model(caller, candidate))
            .collect())
    };
    values::list_pages(api, request, &listing, summaries).await
}
