//! Implements SageMaker Pipelines on top of cluster pipelines (`kinds/pipeline` in the coordinator
//! core). An execution is a pipeline run. A pipeline's record stores both the original request and
//! the translated definition.

pub(crate) mod definition;
mod executions;
mod properties;
mod steps;

use std::collections::BTreeMap;
use std::io::{Read, Write};

use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator, Query};
use base64::prelude::{BASE64_STANDARD, Engine};
use client::{ClientError, Optional};
use coordinator_core::hub_tokens;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{KIND_PIPELINE, KIND_PIPELINE_RUN, Pipeline, PipelineSpec};
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde_json::{Map, Value, json};

use self::executions::RunRecord;
pub(crate) use self::executions::build_start_apply;
pub use self::properties::describe_step;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::experiments::documents::audit_fields;
use crate::resources::TagLookup;
use crate::values::{
    self, ListOperation, get_str, non_null_fields, to_epoch_seconds, to_record_id,
};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 16] = [
    "CreatePipeline",
    "DeletePipeline",
    "DescribePipeline",
    "DescribePipelineDefinitionForExecution",
    "DescribePipelineExecution",
    "ListPipelineExecutionSteps",
    "ListPipelineExecutions",
    "ListPipelineParametersForExecution",
    "ListPipelines",
    "RetryPipelineExecution",
    "SendPipelineExecutionStepFailure",
    "SendPipelineExecutionStepSuccess",
    "StartPipelineExecution",
    "StopPipelineExecution",
    "UpdatePipeline",
    "UpdatePipelineExecution",
];
/// The size limit for a definition, as on AWS.
const MAX_DEFINITION_BYTES: u64 = 1 << 20;
/// The page size when the request sets none. The SDK reads only the first page.
const DEFAULT_PAGE_SIZE: u64 = 100;
/// The field in the stored request that holds the definition JSON, compressed because records are
/// limited to 1 MiB.
const COMPRESSED_DEFINITION_FIELD: &str = "PackedDefinition";

type PipelineRecord = RecordOf<Pipeline>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, "PipelineName");
    match operation {
        "CreatePipeline" => create_pipeline(api, caller, request).await,
        "UpdatePipeline" => {
            let id = find_pipeline(api, caller, name).await?.id;
            let definition_json = read_definition(api, request).await?;
            let change = |pipeline: &mut PipelineRecord| {
                let name = display_name(&pipeline.spec, &pipeline.id).to_owned();
                apply_request(
                    api,
                    caller,
                    &mut pipeline.spec,
                    &name,
                    request,
                    definition_json.as_deref(),
                )
            };
            let pipeline = api.client.update::<Pipeline, ApiError>(&id, change).await?;
            Ok(
                json!({ "PipelineArn": pipeline_arn(caller, &pipeline), "PipelineVersionId": pipeline.revision }),
            )
        }
        "DeletePipeline" => {
            let pipeline = find_pipeline(api, caller, name).await?;
            let still_running = Condition::new("ended", Operator::Equal, Value::Null);
            if find_latest_run(api, &pipeline, Some(still_running)).await?.is_some() {
                return Err(ApiError::validation(format!(
                    "Pipeline '{name}' has running executions: stop them before you delete it."
                )));
            }
            api.client.delete(KIND_PIPELINE, &pipeline.id).await?;
            Ok(json!({ "PipelineArn": pipeline_arn(caller, &pipeline) }))
        }
        "DescribePipeline" => describe_pipeline(api, caller, request).await,
        "ListPipelines" => list_pipelines(api, caller, request).await,
        _ => executions::handle_operation(call).await,
    }
}

/// Resolves an ARN for tagging. `name` is either `NAME` or `NAME/execution/ID`.
pub(crate) async fn find_tags(
    api: &ApiContext,
    caller: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    match arn_type {
        "pipeline" if name.contains('/') => {
            let run = executions::find_execution(api, &caller.arn(arn_type, name)).await?;
            Ok(Some((KIND_PIPELINE_RUN, run.id, run.tags)))
        }
        "pipeline" => {
            find_pipeline(api, caller, name).await.map(|it| Some((KIND_PIPELINE, it.id, it.tags)))
        }
        _ => Ok(None),
    }
}

/// Finds a pipeline by name or ARN.
pub(crate) async fn find_pipeline(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
) -> Result<PipelineRecord> {
    let name = name.split_once(":pipeline/").map_or(name, |(_, name)| name);
    let pipeline = api.client.record::<Pipeline>(to_record_id(name)?.as_str()).await.optional()?;
    pipeline.ok_or_else(|| not_found("Pipeline", &caller.arn("pipeline", name)))
}

fn not_found(resource_label: &str, arn: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{resource_label} '{arn}' does not exist."))
}

/// Returns a record's stored request, or JSON null for a pipeline created from `pipeline.toml`.
fn stored_request(request: Option<&Value>) -> &Value {
    request.unwrap_or(&Value::Null)
}

/// Returns the pipeline's name with its original capitalization.
fn display_name<'a>(spec: &'a PipelineSpec, id: &'a str) -> &'a str {
    stored_request(spec.request.as_ref())["PipelineName"].as_str().unwrap_or(id)
}

fn pipeline_arn(caller: &ApiCaller, pipeline: &PipelineRecord) -> String {
    caller.arn("pipeline", display_name(&pipeline.spec, &pipeline.id))
}

/// Copies each of `fields` that is set in the request.
fn copy_fields(stored_fields: &mut Option<Value>, request: &Value, fields: &[&str]) {
    for field in fields.iter().filter(|field| !request[field].is_null()) {
        stored_fields.get_or_insert_default()[field] = request[field].clone();
    }
}

/// Reads the request's limit on parallel steps.
fn parse_max_parallel_steps(request: &Value) -> Option<u32> {
    let steps = request["ParallelismConfiguration"]["MaxParallelExecutionSteps"].as_u64()?;
    Some(u32::try_from(steps).unwrap_or(u32::MAX))
}

async fn create_pipeline(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let name = get_str(request, "PipelineName");
    let definition_json = read_definition(api, request).await?.ok_or_else(|| {
        ApiError::validation("expected PipelineDefinition or PipelineDefinitionS3Location")
    })?;

    let mut spec = PipelineSpec::default();
    apply_request(api, caller, &mut spec, name, request, Some(&definition_json))?;
    copy_fields(&mut spec.request, request, &["ClientRequestToken"]);

    let tags = values::parse_tags(request);
    let pipeline = match api
        .client
        .apply::<Pipeline>(to_record_id(name)?, &spec, tags, Precondition::Absent)
        .await
    {
        Err(ClientError::Exists(_)) => {
            let pipeline = find_pipeline(api, caller, name).await?;
            // The same token means that the client retried its own request, which is not an error.
            if stored_request(pipeline.spec.request.as_ref())["ClientRequestToken"]
                != request["ClientRequestToken"]
            {
                // The SDK's `upsert` matches on "already exists".
                return Err(ApiError::validation(format!(
                    "Pipeline names must be unique within an AWS account and region. Pipeline \
                     with name ({name}) already exists."
                )));
            }
            pipeline
        }
        result => result?,
    };

    Ok(json!({ "PipelineArn": pipeline_arn(caller, &pipeline) }))
}

/// Applies a create or update request to `spec`. Omitted settings keep their values.
fn apply_request(
    api: &ApiContext,
    caller: &ApiCaller,
    spec: &mut PipelineSpec,
    name: &str,
    request: &Value,
    definition_json: Option<&str>,
) -> Result<()> {
    reject_version_aliases(request)?;
    copy_fields(&mut spec.request, request, &["PipelineDisplayName", "RoleArn"]);
    if let Some(description) = request["PipelineDescription"].as_str() {
        description.clone_into(&mut spec.description);
    }

    let max_parallel_steps = parse_max_parallel_steps(request).or(spec.definition.parallel);
    if let Some(definition_json) = definition_json {
        let translation = definition::translate(&api.options.instance_types, definition_json)?;
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(seal_hub_tokens(api, definition_json).as_bytes())?;

        let stored_fields = spec.request.get_or_insert_default();
        stored_fields[COMPRESSED_DEFINITION_FIELD] =
            BASE64_STANDARD.encode(encoder.finish()?).into();
        stored_fields["PipelineName"] = name.into();
        stored_fields["PipelineExperimentConfig"] = translation.experiment_config;
        stored_fields["SqsQueueUrls"] = translation.queue_urls.into();

        let arn = caller.arn("pipeline", name);
        spec.variables = BTreeMap::from([
            ("PipelineName".to_owned(), name.to_owned()),
            ("PipelineExecutionArn".to_owned(), format!("{arn}/execution/{{id}}")),
            ("PipelineArn".to_owned(), arn),
        ]);
        spec.definition = translation.definition;
        spec.sender = Some(caller.to_sender());
    }
    spec.definition.parallel = max_parallel_steps;
    Ok(())
}

/// Prepares a definition for storage. Its secret variables are encrypted, like those in the
/// translated steps.
fn seal_hub_tokens(api: &ApiContext, definition_json: &str) -> String {
    let Some(authorized_request) = &api.authorization else { return definition_json.to_owned() };
    let key = api.options.keys.current_key();
    let project = authorized_request.permissions().project();

    let mut definition: Value = serde_json::from_str(definition_json).unwrap_or_default();
    let mut has_secrets = false;
    hub_tokens::visit_plaintext_tokens(&mut definition, |name, value| {
        let ciphertext = store::seal_project_secret(&key, project, name, value).unwrap_or_default();
        *value = format!("{}{ciphertext}", hub_tokens::SEALED_PREFIX);
        has_secrets = true;
    });
    if has_secrets { definition.to_string() } else { definition_json.to_owned() }
}

/// Reads the definition JSON, which is either inline or in S3.
pub(crate) async fn read_definition(api: &ApiContext, request: &Value) -> Result<Option<String>> {
    let inline_definition = &request["PipelineDefinition"];
    let s3_location = &request["PipelineDefinitionS3Location"];
    if s3_location.is_null() {
        return Ok(inline_definition.as_str().map(str::to_owned));
    }
    if !inline_definition.is_null() {
        let message = "expected PipelineDefinition or PipelineDefinitionS3Location, but not both";
        return Err(ApiError::validation(message));
    }
    values::reject_if_used(&[("VersionId", s3_location["VersionId"].is_string())])?;

    let uri =
        format!("s3://{}/{}", get_str(s3_location, "Bucket"), get_str(s3_location, "ObjectKey"));
    let invalid_definition =
        |problem: &str| ApiError::validation(format!("the definition {uri} {problem}"));
    let download_dir = tempfile::tempdir_in(&api.options.staging_dir)?;
    let path = api
        .options
        .buckets
        .materialize(&uri, download_dir.path())
        .await?
        .filter(|path| path.is_file());
    let path = path.ok_or_else(|| invalid_definition("does not exist"))?;

    let bytes = path.metadata()?.len();
    if bytes > MAX_DEFINITION_BYTES {
        return Err(invalid_definition(&format!(
            "has {bytes} bytes, expected at most {MAX_DEFINITION_BYTES}"
        )));
    }
    String::from_utf8(tokio::fs::read(path).await?)
        .map(Some)
        .map_err(|_| invalid_definition("is not UTF-8"))
}

/// Returns the definition as it was submitted, or `None` for a pipeline created from
/// `pipeline.toml`.
pub(crate) fn original_definition(spec: &PipelineSpec) -> Option<String> {
    let compressed_bytes = BASE64_STANDARD
        .decode(stored_request(spec.request.as_ref())[COMPRESSED_DEFINITION_FIELD].as_str()?)
        .ok()?;
    // The limit on an inline definition counts characters, and each takes up to four bytes in
    // UTF-8.
    std::io::read_to_string(
        DeflateDecoder::new(&compressed_bytes[..]).take(4 * MAX_DEFINITION_BYTES),
    )
    .ok()
}

fn reject_version_aliases(request: &Value) -> Result<()> {
    values::reject_if_used(&[
        ("PipelineVersionAlias", request["PipelineVersionAlias"].is_string()),
        ("PipelineVersionAliases", request["PipelineVersionAliases"][0].is_string()),
    ])
}

/// Rejects a request for any version but the newest.
fn check_version(pipeline: &PipelineRecord, request: &Value) -> Result<()> {
    reject_version_aliases(request)?;
    match request["PipelineVersionId"]
        .as_u64()
        .filter(|requested_version| *requested_version != pipeline.revision)
    {
        Some(requested_version) => Err(ApiError::validation(format!(
            "PipelineVersionId is {requested_version}, expected {}: only the newest version is kept",
            pipeline.revision
        ))),
        None => Ok(()),
    }
}

/// Returns a filter for a pipeline's runs that excludes the runs of a deleted pipeline with the
/// same name.
fn run_filter(pipeline: &PipelineRecord) -> Vec<Condition> {
    vec![
        // `Equal` would treat the ID as a name, and names are not unique across projects.
        Condition::new("pipeline", Operator::In, vec![pipeline.id.as_str()]),
        Condition::new("created", Operator::GreaterOrEqual, pipeline.created_ms),
    ]
}

async fn find_latest_run(
    api: &ApiContext,
    pipeline: &PipelineRecord,
    condition: Option<Condition>,
) -> Result<Option<RunRecord>> {
    let query = Query {
        kinds: vec![KIND_PIPELINE_RUN.into()],
        filter: run_filter(pipeline).into_iter().chain(condition).collect(),
        descending: true,
        limit: Some(1),
        ..Query::default()
    };
    Ok(api.client.query(&query).await?.records.pop().map(|row| row.record))
}

/// Builds a pipeline summary, with the time of the latest run in the field `last_run_field`.
async fn summarize_pipeline(
    api: &ApiContext,
    caller: &ApiCaller,
    pipeline: &PipelineRecord,
    last_run_field: &str,
) -> Result<Map<String, Value>> {
    let stored_fields = stored_request(pipeline.spec.request.as_ref());
    let name = display_name(&pipeline.spec, &pipeline.id);
    Ok(non_null_fields(json!({
        "PipelineArn": pipeline_arn(caller, pipeline),
        "PipelineName": name,
        "PipelineDisplayName": stored_fields["PipelineDisplayName"].as_str().unwrap_or(name),
        "PipelineDescription": Some(&pipeline.spec.description).filter(|it| !it.is_empty()),
        "RoleArn": stored_fields["RoleArn"],
        "CreationTime": to_epoch_seconds(pipeline.created_ms),
        "LastModifiedTime": to_epoch_seconds(pipeline.status.changed_ms),
        last_run_field: find_latest_run(api, pipeline, None).await?.map(|run| to_epoch_seconds(run.created_ms)),
    })))
}

async fn describe_pipeline(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let pipeline = find_pipeline(api, caller, get_str(request, "PipelineName")).await?;
    check_version(&pipeline, request)?;

    let mut response =
        audit_fields(&pipeline.owner, pipeline.created_ms, pipeline.status.changed_ms);
    response.extend(summarize_pipeline(api, caller, &pipeline, "LastRunTime").await?);
    let last_user = pipeline.spec.sender.as_ref().map_or(&pipeline.owner, |sender| &sender.user);
    response.extend(non_null_fields(json!({
        "PipelineStatus": "Active",
        "PipelineDefinition": original_definition(&pipeline.spec),
        "LastModifiedBy": { "UserProfileName": last_user },
        "ParallelismConfiguration": parallelism_config(pipeline.spec.definition.parallel),
    })));
    Ok(response.into())
}

fn parallelism_config(steps: Option<u32>) -> Option<Value> {
    steps.map(|steps| json!({ "MaxParallelExecutionSteps": steps }))
}

/// Renames a list request's fields to those that [`values::list_records`] expects.
fn normalize_list_request(request: &Value) -> Value {
    json!({
        "CreationTimeAfter": request["CreatedAfter"],
        "CreationTimeBefore": request["CreatedBefore"],
        "SortBy": request["SortBy"],
        "SortOrder": request["SortOrder"],
        "NextToken": request["NextToken"],
        "MaxResults": request["MaxResults"].as_u64().unwrap_or(DEFAULT_PAGE_SIZE),
    })
}

async fn list_pipelines(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let prefix = &get_str(request, "PipelineNamePrefix").to_lowercase();
    let summaries = |page: Vec<PipelineRecord>| async move {
        let mut entries = Vec::new();
        for pipeline in page.iter().filter(|_| request["ManagedBy"] != "AWS") {
            if display_name(&pipeline.spec, &pipeline.id).to_lowercase().starts_with(prefix) {
                entries.push(summarize_pipeline(api, caller, pipeline, "LastExecutionTime").await?);
            }
        }
        Ok(entries)
    };

    let listing = ListOperation::unfiltered("Pipeline", &[KIND_PIPELINE], "PipelineSummaries");
    values::list_pages(api, &normalize_list_request(request), &listing, summaries).await
}
