//! Artifacts that users create, and their associations with trial components. The SDK logs charts in this way.

use std::collections::BTreeMap;

use api::now_ms;
use api::protocol::command::Expected;
use api::protocol::query::{Condition, Operator};
use api::tracking::Log;
use client::lineage::Direction;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::links::Node;
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};

use super::documents::{COMPONENT, history, missing, optional};
use super::reserved::TAG;
use super::runs;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::lineage;
use crate::resources::without_tags;
use crate::values::{self, cut, name_of, present, seconds, text};

/// With the id of an artifact, the detail of a run that describes their association, as JSON text for the index.
const LINK: &str = "sagemaker.association.";

pub(super) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    // As on SageMaker, an address has one artifact.
    let of_source =
        Node::Data(text(&request["Source"], "SourceUri").into()).hash().unwrap_or_default();
    let id = request["ArtifactArn"].as_str().and_then(id_in).unwrap_or(&of_source);
    let arn = caller.arn(Artifact::NAME, id);
    match operation {
        "CreateArtifact" => {
            let (spec, tags) =
                (ArtifactSpec { request: without_tags(request) }, values::tags(request));
            api.client.apply::<Artifact>(name_of(id)?, &spec, tags, Expected::Any).await?;
        }
        "DescribeArtifact" => {
            let described = match optional(find(api, id).await)? {
                Some(found) => Some(document(caller, found)),
                None => lineage::describe(api, caller, &arn).await?,
            };
            return described.map(Value::from).ok_or_else(|| missing(Artifact::NAME, id));
        }
        "DeleteArtifact" => {
            if let Some(run) = users(api, &find(api, id).await?.id).await?.first() {
                return Err(ApiError::validation(format!(
                    "Artifact '{id}' is associated with '{}': delete the association first.",
                    runs::name(run)
                )));
            }
            api.client.delete(Artifact::NAME, id).await?;
        }
        "ListAssociations" => return list(api, caller, request).await,
        _ => return associate(api, request, operation == "AddAssociation").await,
    }
    Ok(json!({ "ArtifactArn": arn }))
}

fn document(caller: &Caller, artifact: RecordOf<Artifact>) -> Map<String, Value> {
    let mut members = history(&artifact.owner, artifact.created_ms, artifact.created_ms);
    members.extend(present(artifact.spec.request));
    members.insert("ArtifactArn".into(), caller.arn(Artifact::NAME, &artifact.id).into());
    members
}

/// The artifacts that users have created, or the one with this address.
pub(crate) async fn created(
    api: &Api,
    caller: &Caller,
    address: Option<&str>,
) -> Result<Vec<Map<String, Value>>> {
    let filter = address.map(|it| Condition::new("title", Operator::Equal, it));
    let mut all = api.client.records(Artifact::NAME, Vec::from_iter(filter)).await?;
    all.retain(|it| !crate::tracking_servers::is_server(it) && !crate::codebuild::is_project(it));
    Ok(all.into_iter().map(|it| document(caller, it)).collect())
}

fn id_in(arn: &str) -> Option<&str> {
    arn.split_once(":artifact/").map(|(_, id)| id)
}

async fn find(api: &Api, id: &str) -> Result<RecordOf<Artifact>> {
    let found = optional(api.client.record::<Artifact>(id).await)?;
    found.ok_or_else(|| missing(Artifact::NAME, id))
}

/// The runs that are associated with an artifact.
async fn users(api: &Api, id: &str) -> Result<Vec<Run>> {
    let is_linked = Condition::new(&format!("details.{LINK}{id}"), Operator::NotEqual, Value::Null);
    let (mut query, mut all) = (runs::query(vec![is_linked]), Vec::new());
    loop {
        let (runs, cursor) = api.client.runs(&query).await?;
        all.extend(runs);
        query.cursor = cursor;
        if query.cursor.is_none() {
            return Ok(all);
        }
    }
}

/// The runs that are associated with any artifact.
async fn all_users(api: &Api) -> Result<Vec<Run>> {
    let mut all = BTreeMap::new();
    for artifact in api.client.all::<Artifact>().await? {
        all.extend(users(api, &artifact.id).await?.into_iter().map(|run| (run.id.clone(), run)));
    }
    Ok(all.into_values().collect())
}

async fn associate(api: &Api, request: &Value, adds: bool) -> Result<Value> {
    let (source, destination) = (text(request, "SourceArn"), text(request, "DestinationArn"));
    let is_output = id_in(destination).is_some();
    let (run, artifact) = if is_output { (source, destination) } else { (destination, source) };
    let (Some(run), Some(artifact)) = (runs::name_in(run), id_in(artifact)) else {
        let text = "only associations between a trial component and an artifact are available here";
        return Err(ApiError::validation(text));
    };
    let (run, artifact) = (runs::find(api, &run).await?, find(api, artifact).await?);
    let described = &artifact.spec.request;
    let name = described["ArtifactName"].as_str().unwrap_or(&artifact.id);
    let key = format!("{LINK}{}", artifact.id);
    let mut links = links(&run).remove(artifact.id.as_str()).unwrap_or_default();
    links.retain(|link| link["is_output"] != is_output);
    links.extend(adds.then(|| {
        json!({
            "is_output": is_output,
            "time_ms": now_ms(),
            "association": request["AssociationType"],
            "name": name,
            "type": described["ArtifactType"],
        })
    }));
    let address = text(&described["Source"], "SourceUri").to_owned();
    let remains = !links.is_empty();
    let log = Log {
        run: run.id,
        tags: [(format!("{TAG}{name}"), remains.then_some(address))].into(),
        details: [(key, remains.then(|| json!(links).to_string()).into())].into(),
        ..Log::default()
    };
    api.client.log(log).await?;
    Ok(json!({ "SourceArn": source, "DestinationArn": destination }))
}

/// The associations of a run, by the ids of the artifacts. An artifact can be both input and output.
fn links(run: &Run) -> BTreeMap<&str, Vec<Value>> {
    let details = run.tracking.details.iter();
    let links = details.filter_map(|(key, links)| {
        Some((key.strip_prefix(LINK)?, serde_json::from_str(links.as_str()?).ok()?))
    });
    links.collect()
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let arn = request["SourceArn"].as_str().or(request["DestinationArn"].as_str());
    let side = if request["SourceArn"].is_string() { Direction::Down } else { Direction::Up };
    let recorded = lineage::associations(api, caller, arn, side).await?;
    let runs = match (arn.and_then(id_in), arn.and_then(runs::name_in)) {
        _ if arn.is_none() => all_users(api).await?,
        (Some(id), _) if recorded.is_some() => users(api, id).await?,
        (Some(id), _) => users(api, &find(api, id).await?.id).await?,
        (_, Some(name)) if !name.ends_with(lineage::TRANSFORM) => {
            vec![runs::find(api, &name).await?]
        }
        _ => Vec::new(),
    };
    let mut summaries = recorded.unwrap_or_default();
    for run in &runs {
        let name = runs::name(run);
        for (id, link) in links(run).iter().flat_map(|(id, all)| all.iter().map(move |it| (id, it)))
        {
            let (own, other) = match link["is_output"] == true {
                true => ("Source", "Destination"),
                false => ("Destination", "Source"),
            };
            summaries.push(Value::from(present(json!({
                format!("{own}Arn"): caller.arn(COMPONENT, &name),
                format!("{own}Name"): name,
                format!("{other}Arn"): caller.arn(Artifact::NAME, id),
                format!("{other}Name"): link["name"],
                format!("{other}Type"): link["type"],
                "AssociationType": link["association"],
                "CreationTime": seconds(link["time_ms"].as_u64().unwrap_or_default()),
            }))));
        }
    }
    let members =
        ["SourceArn", "DestinationArn", "SourceType", "DestinationType", "AssociationType"];
    let mut all = Vec::new();
    for summary in summaries {
        let fits = |member: &&str| {
            let wanted = request[member].as_str();
            wanted.is_none_or(|it| it.eq_ignore_ascii_case(text(&summary, member)))
        };
        let created = summary["CreationTime"].as_f64().unwrap_or_default();
        if members.iter().all(fits) && lineage::is_within(request, "Created", created)? {
            let [first, from, to] =
                [text(request, "SortBy"), members[0], members[1]].map(|it| text(&summary, it));
            all.push((format!("{first} {created:020.3} {from} {to}"), summary));
        }
    }
    cut(request, "AssociationSummaries", all, request["SortOrder"] == "Ascending", 10)
}
