//! Adds, deletes and lists associations. An association that a user adds is a record of its own,
//! unless `run_artifacts.rs` stores it in a run.

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator};
use client::Optional;
use client::lineage::Direction;
use coordinator_core::kinds::lineage::{Association, AssociationSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use super::entity::{Entity, LineageType, Link, arn_path};
use super::run_artifacts::{self, RunArtifact};
use super::{DEFAULT_PAGE_SIZE, automatic, created, find_entity, require_entity};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{get_str, is_in_time_range, paginate_entries};

fn record_name(source_path: &str, destination_path: &str) -> Result<Name> {
    created::hashed_name("link", &format!("{source_path} {destination_path}"))
}

fn echo_ends(request: &Value) -> Value {
    json!({ "SourceArn": request["SourceArn"], "DestinationArn": request["DestinationArn"] })
}

async fn find_end(api: &ApiContext, caller: &ApiCaller, arn: &str) -> Result<Entity> {
    if arn_path(arn).starts_with("experiment/") {
        return Err(ApiError::validation(format!(
            "'{arn}' is an experiment, expected an artifact, an action, a context or a trial \
             component: associate one of the experiment's trial components instead."
        )));
    }
    require_entity(api, caller, arn).await
}

/// Handles `AddAssociation`. Adding an association again replaces its type.
pub(super) async fn add(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let source = find_end(api, caller, get_str(request, "SourceArn")).await?;
    let destination = find_end(api, caller, get_str(request, "DestinationArn")).await?;
    if source.key() == destination.key() {
        let message = format!("'{}' cannot be associated with itself.", source.path);
        return Err(ApiError::validation(message));
    }

    if let Some(ends) = RunArtifact::find(api, &source, &destination).await? {
        ends.associate(api, &request["AssociationType"]).await?;
        return Ok(echo_ends(request));
    }

    let name = record_name(&source.path, &destination.path)?;
    let spec = AssociationSpec {
        source: source.to_end(),
        destination: destination.to_end(),
        association_type: request["AssociationType"].as_str().map(str::to_owned),
    };
    api.client.apply::<Association>(name, &spec, BTreeMap::new(), Precondition::Any).await?;
    Ok(echo_ends(request))
}

/// Deletes the record of an association, and returns whether there was one.
async fn delete_record(api: &ApiContext, source: &str, destination: &str) -> Result<bool> {
    let name = record_name(source, destination)?;
    Ok(api.client.delete(Association::NAME, name.as_str()).await.optional()?.is_some())
}

/// Handles `DeleteAssociation`.
pub(super) async fn delete(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let source_arn = get_str(request, "SourceArn");
    let destination_arn = get_str(request, "DestinationArn");

    // This comes first, because an end may no longer exist.
    if delete_record(api, arn_path(source_arn), arn_path(destination_arn)).await? {
        return Ok(echo_ends(request));
    }

    // The request may name a job or an endpoint instead of its entity.
    let source = find_end(api, caller, source_arn).await?;
    let destination = find_end(api, caller, destination_arn).await?;
    if delete_record(api, &source.path, &destination.path).await? {
        return Ok(echo_ends(request));
    }
    if let Some(ends) = RunArtifact::find(api, &source, &destination).await? {
        ends.disassociate(api).await?;
        return Ok(echo_ends(request));
    }

    let pair = format!("from '{}' to '{}'", source.path, destination.path);
    let derived_links = automatic::traverse(api, caller, &source, Direction::Down, 1).await?.links;
    if derived_links.iter().any(|link| link.key() == (source.key(), destination.key())) {
        return Err(ApiError::validation(format!(
            "The association {pair} is derived from the cluster's jobs, models and endpoints, and \
             cannot be deleted."
        )));
    }
    Err(ApiError::new("ResourceNotFound", format!("There is no association {pair}.")))
}

fn from_record(record: RecordOf<Association>) -> Link {
    let AssociationSpec { source, destination, association_type } = record.spec;
    Link {
        source: Entity::from_end(source, record.created_ms),
        destination: Entity::from_end(destination, record.created_ms),
        association_type,
        created_ms: record.created_ms,
    }
}

/// Returns the associations that users added and that lead from an entity in one direction.
pub(super) async fn added_links(
    api: &ApiContext,
    path: &str,
    direction: Direction,
) -> Result<Vec<Link>> {
    let key = path.to_lowercase();
    let column = if direction == Direction::Down { "source" } else { "destination" };
    let filter = vec![Condition::new(column, Operator::Equal, key.as_str())];
    let records = api.client.records(Association::NAME, filter).await?;

    let mut links = run_artifacts::links_around(api, path).await?;
    links.retain(|link| link.ends(direction).0.key() == key);
    links.extend(records.into_iter().map(from_record));
    Ok(links)
}

/// Returns the derived associations of an entity in one direction, followed by the added ones.
async fn links_of(
    api: &ApiContext,
    caller: &ApiCaller,
    arn: &str,
    direction: Direction,
) -> Result<Vec<Link>> {
    let Some(entity) = find_entity(api, caller, arn).await? else {
        // A deleted job or endpoint keeps the associations that users added.
        let path = arn_path(arn);
        let links = added_links(api, path, direction).await?;
        return match LineageType::split_path(path) {
            Some((lineage_type, _)) if links.is_empty() && lineage_type != LineageType::Context => {
                Err(lineage_type.not_found(path))
            }
            _ => Ok(links),
        };
    };

    let mut links = automatic::traverse(api, caller, &entity, direction, 1).await?.links;
    links.retain(|link| link.ends(direction).0.key() == entity.key());
    links.extend(added_links(api, &entity.path, direction).await?);
    Ok(links)
}

async fn all_links(api: &ApiContext, caller: &ApiCaller) -> Result<Vec<Link>> {
    let mut links = automatic::newest_links(api, caller).await?;
    links.extend(run_artifacts::all_links(api).await?);
    links.extend(api.client.all_records::<Association>().await?.into_iter().map(from_record));
    Ok(links)
}

/// Handles `ListAssociations`.
pub(super) async fn list(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let links = match (request["SourceArn"].as_str(), request["DestinationArn"].as_str()) {
        (Some(source), None) => links_of(api, caller, source, Direction::Down).await?,
        (None, Some(destination)) => links_of(api, caller, destination, Direction::Up).await?,
        (Some(source), Some(destination)) => {
            let mut links = links_of(api, caller, source, Direction::Down).await?;
            links.retain(|link| link.destination.path.eq_ignore_ascii_case(arn_path(destination)));
            links
        }
        (None, None) => all_links(api, caller).await?,
    };

    // An added association replaces a derived one between the same entities.
    let links: BTreeMap<_, Link> = links.into_iter().map(|link| (link.key(), link)).collect();

    let mut entries = Vec::new();
    for ((source, destination), link) in links {
        let summary = link.summary(caller);
        let matches_filter = |member: &str| {
            let wanted = request[member].as_str();
            wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(get_str(&summary, member)))
        };
        let created_at = link.created_ms as f64 / 1e3;

        if ["SourceType", "DestinationType", "AssociationType"].into_iter().all(matches_filter)
            && is_in_time_range(request, "Created", created_at)?
        {
            let sort_value = get_str(&summary, get_str(request, "SortBy"));
            let sort_key = format!("{sort_value} {created_at:020.3} {source} {destination}");
            entries.push((sort_key, summary));
        }
    }

    let is_ascending = request["SortOrder"] == "Ascending";
    paginate_entries(request, "AssociationSummaries", entries, is_ascending, DEFAULT_PAGE_SIZE)
}
