//! Pipelines. They are those of the cluster (`kinds/pipeline` in the coordinators' core), and an execution is a run. The
//! record of a pipeline keeps the request besides the translated definition.

mod definition;
mod executions;
mod properties;
mod steps;

use std::collections::BTreeMap;
use std::io::{Read, Write};

use api::protocol::command::Expected;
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

use self::executions::Run;
pub(crate) use self::executions::start;
pub use self::properties::describe_step;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::experiments::documents::history;
use crate::resources::Tagged;
use crate::values::{self, Listing, id_of, present, seconds, text};

/// The operations that [`answer`] knows.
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
/// Largest definition, as on AWS.
const DEFINITION_BYTES_MAX: u64 = 1 << 20;
/// The length of a page unless the request names one. The SDK reads only the first.
const PAGE: u64 = 100;
/// The member of the kept request that has the text of the definition. It is compressed, because a record has at most 1 MiB.
const PACKED: &str = "PackedDefinition";

type Saved = RecordOf<Pipeline>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, "PipelineName");
    match operation {
        "CreatePipeline" => create(api, caller, request).await,
        "UpdatePipeline" => {
            let (id, given) = (find(api, caller, name).await?.id, read(api, request).await?);
            let change = |saved: &mut Saved| {
                let name = title(&saved.spec, &saved.id).to_owned();
                edit(api, caller, &mut saved.spec, &name, request, given.as_deref())
            };
            let saved = api.client.update::<Pipeline, ApiError>(&id, change).await?;
            Ok(json!({ "PipelineArn": arn(caller, &saved), "PipelineVersionId": saved.revision }))
        }
        "DeletePipeline" => {
            let saved = find(api, caller, name).await?;
            let runs = Condition::new("ended", Operator::Equal, Value::Null);
            if newest_run(api, &saved, Some(runs)).await?.is_some() {
                return Err(ApiError::validation(format!(
                    "Pipeline '{name}' has running executions: stop them before you delete it."
                )));
            }
            api.client.delete(KIND_PIPELINE, &saved.id).await?;
            Ok(json!({ "PipelineArn": arn(caller, &saved) }))
        }
        "DescribePipeline" => describe(api, caller, request).await,
        "ListPipelines" => list(api, caller, request).await,
        _ => executions::answer(call).await,
    }
}

/// `name`: `NAME` or `NAME/execution/ID`.
pub(crate) async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
    match arn {
        "pipeline" if name.contains('/') => {
            let run = executions::find(api, &caller.arn(arn, name)).await?;
            Ok(Some((KIND_PIPELINE_RUN, run.id, run.tags)))
        }
        "pipeline" => find(api, caller, name).await.map(|it| Some((KIND_PIPELINE, it.id, it.tags))),
        _ => Ok(None),
    }
}

/// A pipeline by its name or resource name.
async fn find(api: &Api, caller: &Caller, name: &str) -> Result<Saved> {
    let name = name.split_once(":pipeline/").map_or(name, |(_, name)| name);
    let found = api.client.record::<Pipeline>(id_of(name)?.as_str()).await.optional()?;
    found.ok_or_else(|| missing("Pipeline", &caller.arn("pipeline", name)))
}

fn missing(noun: &str, arn: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{noun} '{arn}' does not exist."))
}

/// What a record keeps of a request. That of a pipeline from `pipeline.toml` has no members.
fn kept(request: Option<&Value>) -> &Value {
    request.unwrap_or(&Value::Null)
}

/// The name with its capitals.
fn title<'a>(spec: &'a PipelineSpec, id: &'a str) -> &'a str {
    kept(spec.request.as_ref())["PipelineName"].as_str().unwrap_or(id)
}

fn arn(caller: &Caller, saved: &Saved) -> String {
    caller.arn("pipeline", title(&saved.spec, &saved.id))
}

/// Copies those of these members that a request has.
fn keep(kept: &mut Option<Value>, request: &Value, members: &[&str]) {
    for member in members.iter().filter(|member| !request[member].is_null()) {
        kept.get_or_insert_default()[member] = request[member].clone();
    }
}

/// The limit of parallel steps in a request.
fn parallel(request: &Value) -> Option<u32> {
    let steps = request["ParallelismConfiguration"]["MaxParallelExecutionSteps"].as_u64()?;
    Some(u32::try_from(steps).unwrap_or(u32::MAX))
}

async fn create(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let name = text(request, "PipelineName");
    let given = read(api, request).await?.ok_or_else(|| {
        ApiError::validation("expected PipelineDefinition or PipelineDefinitionS3Location")
    })?;
    let mut spec = PipelineSpec::default();
    edit(api, caller, &mut spec, name, request, Some(&given))?;
    keep(&mut spec.request, request, &["ClientRequestToken"]);
    let tags = values::tags(request);
    let saved =
        match api.client.apply::<Pipeline>(id_of(name)?, &spec, tags, Expected::Absent).await {
            Err(ClientError::Exists(_)) => {
                let saved = find(api, caller, name).await?;
                if kept(saved.spec.request.as_ref())["ClientRequestToken"]
                    != request["ClientRequestToken"]
                {
                    // The SDK's `upsert` looks for the last two words.
                    return Err(ApiError::validation(format!(
                        "Pipeline names must be unique within an AWS account and region. Pipeline \
                     with name ({name}) already exists."
                    )));
                }
                saved
            }
            created => created?,
        };
    Ok(json!({ "PipelineArn": arn(caller, &saved) }))
}

/// Changes what a request to create or update a pipeline names. `given`: the text of its definition.
fn edit(
    api: &Api,
    caller: &Caller,
    spec: &mut PipelineSpec,
    name: &str,
    request: &Value,
    given: Option<&str>,
) -> Result<()> {
    refuse_aliases(request)?;
    keep(&mut spec.request, request, &["PipelineDisplayName", "RoleArn"]);
    if let Some(description) = request["PipelineDescription"].as_str() {
        description.clone_into(&mut spec.description);
    }
    let parallel = parallel(request).or(spec.definition.parallel);
    if let Some(given) = given {
        let translated = definition::translate(&api.options.instance_types, given)?;
        let mut packed = DeflateEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(without_tokens(api, given).as_bytes())?;
        let kept = spec.request.get_or_insert_default();
        kept[PACKED] = BASE64_STANDARD.encode(packed.finish()?).into();
        kept["PipelineName"] = name.into();
        kept["PipelineExperimentConfig"] = translated.experiment;
        kept["SqsQueueUrls"] = translated.queues.into();
        let arn = caller.arn("pipeline", name);
        spec.variables = BTreeMap::from([
            ("PipelineName".to_owned(), name.to_owned()),
            ("PipelineExecutionArn".to_owned(), format!("{arn}/execution/{{id}}")),
            ("PipelineArn".to_owned(), arn),
        ]);
        (spec.definition, spec.sender) = (translated.definition, Some(caller.sender()));
    }
    spec.definition.parallel = parallel;
    Ok(())
}

/// The text of a definition as it is kept. While roles are on, its tokens of the hub are encrypted, as those of its steps.
fn without_tokens(api: &Api, given: &str) -> String {
    let mut kept = given.to_owned();
    let Some(pass) = api.pass.as_ref().filter(|_| api.are_roles_on) else { return kept };
    let (key, project) = (api.options.keys.current(), pass.rights().project());
    hub_tokens::each_plain(&mut serde_json::from_str(given).unwrap_or_default(), |name, token| {
        let digits = store::seal_alike(&key, project, name, token).unwrap_or_default();
        kept =
            kept.replace(&format!("\"{token}\""), &format!("\"{}{digits}\"", hub_tokens::SEALED));
    });
    kept
}

/// The text of the definition that a request has or names.
async fn read(api: &Api, request: &Value) -> Result<Option<String>> {
    let (inline, place) =
        (&request["PipelineDefinition"], &request["PipelineDefinitionS3Location"]);
    if place.is_null() {
        return Ok(inline.as_str().map(str::to_owned));
    }
    if !inline.is_null() {
        let text = "expected PipelineDefinition or PipelineDefinitionS3Location, but not both";
        return Err(ApiError::validation(text));
    }
    values::refuse(&[("VersionId", place["VersionId"].is_string())])?;
    let uri = format!("s3://{}/{}", text(place, "Bucket"), text(place, "ObjectKey"));
    let wrong = |what: &str| ApiError::validation(format!("the definition {uri} {what}"));
    let copy = tempfile::tempdir_in(&api.options.staging)?;
    let path = api.options.buckets.read(&uri, copy.path()).await?.filter(|path| path.is_file());
    let path = path.ok_or_else(|| wrong("does not exist"))?;
    let bytes = path.metadata()?.len();
    if bytes > DEFINITION_BYTES_MAX {
        return Err(wrong(&format!("has {bytes} bytes, expected at most {DEFINITION_BYTES_MAX}")));
    }
    String::from_utf8(tokio::fs::read(path).await?).map(Some).map_err(|_| wrong("is not UTF-8"))
}

/// The definition as it was sent. A pipeline from `pipeline.toml` has none.
fn original(spec: &PipelineSpec) -> Option<String> {
    let packed = BASE64_STANDARD.decode(kept(spec.request.as_ref())[PACKED].as_str()?).ok()?;
    // A character has up to four bytes.
    std::io::read_to_string(DeflateDecoder::new(&packed[..]).take(4 * DEFINITION_BYTES_MAX)).ok()
}

fn refuse_aliases(request: &Value) -> Result<()> {
    values::refuse(&[
        ("PipelineVersionAlias", request["PipelineVersionAlias"].is_string()),
        ("PipelineVersionAliases", request["PipelineVersionAliases"][0].is_string()),
    ])
}

/// Refuses a request for another version than the newest.
fn check_version(saved: &Saved, request: &Value) -> Result<()> {
    refuse_aliases(request)?;
    match request["PipelineVersionId"].as_u64().filter(|wanted| *wanted != saved.revision) {
        Some(wanted) => Err(ApiError::validation(format!(
            "PipelineVersionId is {wanted}, expected {}: only the newest version is kept",
            saved.revision
        ))),
        None => Ok(()),
    }
}

/// Selects the runs of a pipeline, but not those of a deleted one with its name.
fn runs_of(saved: &Saved) -> Vec<Condition> {
    vec![
        // With `Equal` it would be a name, which several projects can have.
        Condition::new("pipeline", Operator::In, vec![saved.id.as_str()]),
        Condition::new("created", Operator::GreaterOrEqual, saved.created_ms),
    ]
}

async fn newest_run(api: &Api, saved: &Saved, condition: Option<Condition>) -> Result<Option<Run>> {
    let query = Query {
        kinds: vec![KIND_PIPELINE_RUN.into()],
        filter: runs_of(saved).into_iter().chain(condition).collect(),
        descending: true,
        limit: Some(1),
        ..Query::default()
    };
    Ok(api.client.query(&query).await?.records.pop().map(|found| found.record))
}

/// `last_run`: the name of the member that says when it last ran.
async fn summary(
    api: &Api,
    caller: &Caller,
    saved: &Saved,
    last_run: &str,
) -> Result<Map<String, Value>> {
    let (kept, name) = (kept(saved.spec.request.as_ref()), title(&saved.spec, &saved.id));
    Ok(present(json!({
        "PipelineArn": arn(caller, saved),
        "PipelineName": name,
        "PipelineDisplayName": kept["PipelineDisplayName"].as_str().unwrap_or(name),
        "PipelineDescription": Some(&saved.spec.description).filter(|it| !it.is_empty()),
        "RoleArn": kept["RoleArn"],
        "CreationTime": seconds(saved.created_ms),
        "LastModifiedTime": seconds(saved.status.changed_ms),
        last_run: newest_run(api, saved, None).await?.map(|run| seconds(run.created_ms)),
    })))
}

async fn describe(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let saved = find(api, caller, text(request, "PipelineName")).await?;
    check_version(&saved, request)?;
    let mut reply = history(&saved.owner, saved.created_ms, saved.status.changed_ms);
    reply.extend(summary(api, caller, &saved, "LastRunTime").await?);
    let last_user = saved.spec.sender.as_ref().map_or(&saved.owner, |sender| &sender.user);
    reply.extend(present(json!({
        "PipelineStatus": "Active",
        "PipelineDefinition": original(&saved.spec),
        "LastModifiedBy": { "UserProfileName": last_user },
        "ParallelismConfiguration": parallelism(saved.spec.definition.parallel),
    })));
    Ok(reply.into())
}

fn parallelism(steps: Option<u32>) -> Option<Value> {
    steps.map(|steps| json!({ "MaxParallelExecutionSteps": steps }))
}

/// A request for a list, with the names that [`values::list`] knows.
fn for_listing(request: &Value) -> Value {
    json!({
        "CreationTimeAfter": request["CreatedAfter"],
        "CreationTimeBefore": request["CreatedBefore"],
        "SortBy": request["SortBy"],
        "SortOrder": request["SortOrder"],
        "NextToken": request["NextToken"],
        "MaxResults": request["MaxResults"].as_u64().unwrap_or(PAGE),
    })
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let prefix = &text(request, "PipelineNamePrefix").to_lowercase();
    let summaries = |page: Vec<Saved>| async move {
        let mut all = Vec::new();
        for saved in page.iter().filter(|_| request["ManagedBy"] != "AWS") {
            if title(&saved.spec, &saved.id).to_lowercase().starts_with(prefix) {
                all.push(summary(api, caller, saved, "LastExecutionTime").await?);
            }
        }
        Ok(all)
    };
    let listing = Listing::plain("Pipeline", &[KIND_PIPELINE], "PipelineSummaries");
    values::list_pages(api, &for_listing(request), &listing, summaries).await
}
