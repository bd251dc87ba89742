//! User-created artifacts and their associations with trial components. The SDK uses them to log
//! charts.

use std::collections::BTreeMap;

use api::now_ms;
use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator};
use api::tracking::RunEdit;
use client::lineage::Direction;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::links::LineageNode;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::documents::{COMPONENT_ARN_TYPE, audit_fields, none_if_not_found, not_found};
use super::reserved::ARTIFACT_TAG_PREFIX;
use super::runs;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::lineage;
use crate::resources::without_tags;
use crate::values::{
    self, get_str, non_null_fields, paginate_entries, to_epoch_seconds, to_record_name,
};

/// A run's `details` map stores its associations with an artifact under this prefix plus the
/// artifact id. The value is JSON encoded as a string, so that it is indexed.
const ASSOCIATION_KEY_PREFIX: &str = "sagemaker.association.";

pub(super) async fn answer(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    // As in SageMaker, there is one artifact per source URI.
    let source_id = LineageNode::Data(get_str(&request["Source"], "SourceUri").into())
        .artifact_id()
        .unwrap_or_default();
    let id = request["ArtifactArn"].as_str().and_then(id_from_arn).unwrap_or(&source_id);
    let arn = caller.arn(Artifact::NAME, id);

    match operation {
        "CreateArtifact" => {
            let spec = ArtifactSpec { request: without_tags(request) };
            let tags = values::parse_tags(request);
            api.client
                .apply::<Artifact>(to_record_name(id)?, &spec, tags, Precondition::Any)
                .await?;
        }
        "DescribeArtifact" => {
            let description = match none_if_not_found(find(api, id).await)? {
                Some(record) => Some(describe(caller, record)),
                None => lineage::describe_entity(api, caller, &arn).await?,
            };
            return description.map(Value::from).ok_or_else(|| not_found(Artifact::NAME, id));
        }
        "DeleteArtifact" => {
            if let Some(run) = associated_runs(api, &find(api, id).await?.id).await?.first() {
                return Err(ApiError::validation(format!(
                    "Artifact '{id}' is associated with '{}': delete the association first.",
                    runs::component_name(run)
                )));
            }
            api.client.delete(Artifact::NAME, id).await?;
        }
        "ListAssociations" => return list_associations(api, caller, request).await,
        _ => return set_association(api, request, operation == "AddAssociation").await,
    }
    Ok(json!({ "ArtifactArn": arn }))
}

fn describe(caller: &ApiCaller, artifact: RecordOf<Artifact>) -> Map<String, Value> {
    let mut fields = audit_fields(&artifact.owner, artifact.created_ms, artifact.created_ms);
    fields.extend(non_null_fields(artifact.spec.request));
    fields.insert("ArtifactArn".into(), caller.arn(Artifact::NAME, &artifact.id).into());
    fields
}

/// Lists the user-created artifacts, or only the one with `uri`.
pub(crate) async fn list_user_artifacts(
    api: &ApiContext,
    caller: &ApiCaller,
    uri: Option<&str>,
) -> Result<Vec<Map<String, Value>>> {
    let filter = uri.map(|it| Condition::new("title", Operator::Equal, it));
    let mut records = api.client.records(Artifact::NAME, Vec::from_iter(filter)).await?;
    // Tracking servers and CodeBuild projects are stored as artifact records too.
    records
        .retain(|it| !crate::tracking_servers::is_server(it) && !crate::codebuild::is_project(it));
    Ok(records.into_iter().map(|it| describe(caller, it)).collect())
}

fn id_from_arn(arn: &str) -> Option<&str> {
    arn.split_once(":artifact/").map(|(_, id)| id)
}

async fn find(api: &ApiContext, id: &str) -> Result<RecordOf<Artifact>> {
    let record = none_if_not_found(api.client.record::<Artifact>(id).await)?;
    record.ok_or_else(|| not_found(Artifact::NAME, id))
}

/// Returns the runs associated with an artifact.
async fn associated_runs(api: &ApiContext, id: &str) -> Result<Vec<Run>> {
    let is_linked = Condition::new(
        &format!("details.{ASSOCIATION_KEY_PREFIX}{id}"),
        Operator::NotEqual,
        Value::Null,
    );
    let mut query = runs::components_query(vec![is_linked]);
    let mut matching_runs = Vec::new();
    loop {
        let (runs, cursor) = api.client.runs(&query).await?;
        matching_runs.extend(runs);
        query.cursor = cursor;
        if query.cursor.is_none() {
            return Ok(matching_runs);
        }
    }
}

/// Returns the runs associated with any artifact.
async fn all_associated_runs(api: &ApiContext) -> Result<Vec<Run>> {
    let mut runs_by_id = BTreeMap::new();
    for artifact in api.client.all_records::<Artifact>().await? {
        runs_by_id.extend(
            associated_runs(api, &artifact.id).await?.into_iter().map(|run| (run.id.clone(), run)),
        );
    }
    Ok(runs_by_id.into_values().collect())
}

async fn set_association(api: &ApiContext, request: &Value, is_add: bool) -> Result<Value> {
    let source = get_str(request, "SourceArn");
    let destination = get_str(request, "DestinationArn");
    let is_output = id_from_arn(destination).is_some();
    let (run, artifact) = if is_output { (source, destination) } else { (destination, source) };
    let (Some(run), Some(artifact)) = (runs::component_name_from_arn(run), id_from_arn(artifact))
    else {
        let message =
            "only associations between a trial component and an artifact are available here";
        return Err(ApiError::validation(message));
    };

    let run = runs::find(api, &run).await?;
    let artifact = find(api, artifact).await?;
    let artifact_request = &artifact.spec.request;
    let name = artifact_request["ArtifactName"].as_str().unwrap_or(&artifact.id);
    let key = format!("{ASSOCIATION_KEY_PREFIX}{}", artifact.id);

    let mut links = read_associations(&run).remove(artifact.id.as_str()).unwrap_or_default();
    links.retain(|link| link["is_output"] != is_output);
    links.extend(is_add.then(|| {
        json!({
            "is_output": is_output,
            "time_ms": now_ms(),
            "association": request["AssociationType"],
            "name": name,
            "type": artifact_request["ArtifactType"],
        })
    }));

    let uri = get_str(&artifact_request["Source"], "SourceUri").to_owned();
    let has_links = !links.is_empty();
    let run_edit = RunEdit {
        run: run.id,
        tags: [(format!("{ARTIFACT_TAG_PREFIX}{name}"), has_links.then_some(uri))].into(),
        details: [(key, has_links.then(|| json!(links).to_string()).into())].into(),
        ..RunEdit::default()
    };
    api.client.log_run(run_edit).await?;
    Ok(json!({ "SourceArn": source, "DestinationArn": destination }))
}

/// Returns a run's associations by artifact id. An artifact can be both an input and an output.
fn read_associations(run: &Run) -> BTreeMap<&str, Vec<Value>> {
    let details = run.tracking.details.iter();
    let links = details.filter_map(|(key, links)| {
        Some((
            key.strip_prefix(ASSOCIATION_KEY_PREFIX)?,
            serde_json::from_str(links.as_str()?).ok()?,
        ))
    });
    links.collect()
}

async fn list_associations(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let arn = request["SourceArn"].as_str().or(request["DestinationArn"].as_str());
    let direction = if request["SourceArn"].is_string() { Direction::Down } else { Direction::Up };
    let lineage_associations = lineage::list_associations(api, caller, arn, direction).await?;
    let runs = match (arn.and_then(id_from_arn), arn.and_then(runs::component_name_from_arn)) {
        _ if arn.is_none() => all_associated_runs(api).await?,
        (Some(id), _) if lineage_associations.is_some() => associated_runs(api, id).await?,
        (Some(id), _) => associated_runs(api, &find(api, id).await?.id).await?,
        (_, Some(name)) if !name.ends_with(lineage::TRANSFORM_SUFFIX) => {
            vec![runs::find(api, &name).await?]
        }
        _ => Vec::new(),
    };

    let mut summaries = lineage_associations.unwrap_or_default();
    for run in &runs {
        let name = runs::component_name(run);
        for (id, link) in read_associations(run)
            .iter()
            .flat_map(|(id, entries)| entries.iter().map(move |it| (id, it)))
        {
            let (run_side, artifact_side) = match link["is_output"] == true {
                true => ("Source", "Destination"),
                false => ("Destination", "Source"),
            };
            summaries.push(Value::from(non_null_fields(json!({
                format!("{run_side}Arn"): caller.arn(COMPONENT_ARN_TYPE, &name),
                format!("{run_side}Name"): name,
                format!("{artifact_side}Arn"): caller.arn(Artifact::NAME, id),
                format!("{artifact_side}Name"): link["name"],
                format!("{artifact_side}Type"): link["type"],
                "AssociationType": link["association"],
                "CreationTime": to_epoch_seconds(link["time_ms"].as_u64().unwrap_or_default()),
            }))));
        }
    }

    let filter_fields =
        ["SourceArn", "DestinationArn", "SourceType", "DestinationType", "AssociationType"];
    let mut keyed_summaries = Vec::new();
    for summary in summaries {
        let matches_filter = |member: &&str| {
            let filter_value = request[member].as_str();
            filter_value.is_none_or(|it| it.eq_ignore_ascii_case(get_str(&summary, member)))
        };
        let creation_time = summary["CreationTime"].as_f64().unwrap_or_default();
        if filter_fields.iter().all(matches_filter)
            && lineage::is_in_time_range(request, "Created", creation_time)?
        {
            let [sort_value, source_arn, destination_arn] =
                [get_str(request, "SortBy"), filter_fields[0], filter_fields[1]]
                    .map(|it| get_str(&summary, it));
            keyed_summaries.push((
                format!("{sort_value} {creation_time:020.3} {source_arn} {destination_arn}"),
                summary,
            ));
        }
    }

    paginate_entries(
        request,
        "AssociationSummaries",
        keyed_summaries,
        request["SortOrder"] == "Ascending",
        // The default page size.
        10,
    )
}
