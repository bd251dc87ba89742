//! Searches the registered models and their versions.

use std::collections::BTreeMap;

use api::Name;
use axum::Json;
use axum::response::{IntoResponse, Response};
use client::ClusterClient;

use super::{
    GroupRecord, PROMPT_TAG, VersionRecord, find_optional, implicit_group, list_versions, source,
    versions,
};
use crate::auth::MlflowCaller;
use crate::entities::PagedResponse;
use crate::error::Result;
use crate::filter::{
    self, FieldEntity, FieldType, FieldValue, FilterClause, Predicate, SearchField, SearchSchema,
    Searchable, SortOrder,
};
use crate::request::RequestFields;

const fn schema_with(attributes: &'static [(&'static str, FieldType)]) -> SearchSchema {
    SearchSchema { attributes, aliases: &[], entities: &[FieldEntity::Tag], allows_lists: false }
}

const NAME: (&str, FieldType) = ("name", FieldType::Id);
const VERSION_NUMBER: (&str, FieldType) = ("version_number", FieldType::Number);
const LAST_UPDATED: (&str, FieldType) = ("last_updated_timestamp", FieldType::Number);
const GROUP_FILTER_SCHEMA: SearchSchema = schema_with(&[NAME]);
const GROUP_ORDER_SCHEMA: SearchSchema = SearchSchema {
    aliases: &[("timestamp", LAST_UPDATED.0)],
    entities: &[],
    ..schema_with(&[NAME, LAST_UPDATED])
};
const VERSION_FILTER_SCHEMA: SearchSchema = schema_with(&[
    NAME,
    VERSION_NUMBER,
    ("run_id", FieldType::Id),
    ("source_path", FieldType::Text),
]);
const VERSION_ORDER_SCHEMA: SearchSchema = SearchSchema {
    entities: &[],
    ..schema_with(&[NAME, VERSION_NUMBER, LAST_UPDATED, ("creation_timestamp", FieldType::Number)])
};

impl Searchable for &(GroupRecord, Vec<VersionRecord>) {
    fn value(&self, field: &SearchField) -> FieldValue<'_> {
        match field.parts() {
            (FieldEntity::Tag, key) => self.0.tags.get(key).into(),
            (_, "name") => Some(&self.0.spec.title).into(),
            _ => FieldValue::Number(self.0.status.updated_ms as f64),
        }
    }
}

impl Searchable for (&GroupRecord, &VersionRecord) {
    fn value(&self, field: &SearchField) -> FieldValue<'_> {
        let (group, version) = self;
        match field.parts() {
            (FieldEntity::Tag, key) => version.tags.get(key).into(),
            (_, "name") => Some(&group.spec.title).into(),
            (_, "run_id") => FieldValue::Text(versions::source_run_id(version).into()),
            (_, "source_path") => FieldValue::Text(source::source_uri(version).into()),
            (_, "version_number") => FieldValue::Number(versions::version_number(version).into()),
            (_, "creation_timestamp") => FieldValue::Number(version.created_ms as f64),
            _ => FieldValue::Number(versions::updated_ms(version) as f64),
        }
    }
}

/// Parses the filter. Clients add a clause that excludes prompts by their tag. That clause would
/// also exclude models without the tag, so it is dropped. The registry holds no prompts anyway.
fn parse_clauses(schema: &SearchSchema, fields: &RequestFields) -> Result<Vec<FilterClause>> {
    let mut clauses = schema.parse_filter(fields.string("filter")?.unwrap_or_default())?;
    clauses.retain(|it| {
        it.field.parts() != (FieldEntity::Tag, PROMPT_TAG) || !it.predicate.accepts("false")
    });
    Ok(clauses)
}

/// Parses `order_by` and appends `tie_breakers`, which make the order total.
fn parse_orders(
    schema: &SearchSchema,
    order_by: &[&str],
    tie_breakers: &[&str],
) -> Result<Vec<SortOrder>> {
    Ok([schema.parse_order_by(order_by)?, schema.parse_order_by(tie_breakers)?].concat())
}

/// Reads the registered models that may match the filter, with their versions.
async fn read_candidates(
    client: &ClusterClient,
    clauses: &[FilterClause],
) -> Result<Vec<(GroupRecord, Vec<VersionRecord>)>> {
    let exact_title =
        clauses.iter().find_map(|clause| match (clause.field.parts(), &clause.predicate) {
            ((FieldEntity::Attribute, "name"), Predicate::In(titles)) if titles.len() == 1 => {
                titles.first()
            }
            _ => None,
        });
    if let Some(title) = exact_title {
        let Some(group) = find_optional(client, title).await? else { return Ok(Vec::new()) };
        let versions = list_versions(client, Some(&group.name)).await?;
        return Ok(vec![(group, versions)]);
    }

    let mut by_name = BTreeMap::<Name, Vec<VersionRecord>>::new();
    for version in list_versions(client, None).await? {
        by_name.entry(version.name.clone()).or_default().push(version);
    }

    let mut models = Vec::new();
    for group in client.model_groups().await? {
        let versions = by_name.remove(&group.name).unwrap_or_default();
        models.push((group, versions));
    }

    // A group whose title equals an ungrouped model's name hides that model.
    for (group, _) in &models {
        group.spec.title.parse::<Name>().ok().and_then(|name| by_name.remove(&name));
    }
    models.extend(
        by_name.into_values().filter_map(|versions| Some((implicit_group(&versions)?, versions))),
    );
    Ok(models)
}

pub(super) async fn search_models(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    // The arguments are the default and the maximum page size.
    let limit = fields.max_results(100, 1_000)?;
    let clauses = parse_clauses(&GROUP_FILTER_SCHEMA, &fields)?;
    let orders = parse_orders(&GROUP_ORDER_SCHEMA, &fields.strings("order_by")?, &["name"])?;

    let models = read_candidates(&caller.client, &clauses).await?;
    let matches =
        models.iter().filter(|it| clauses.iter().all(|clause| clause.matches(it))).collect();
    let (matches, token) = filter::paginate(matches, &orders, limit, fields.string("page_token")?)?;
    let items: Vec<_> =
        matches.iter().map(|(group, versions)| super::to_entity(group, versions)).collect();
    Ok(Json(PagedResponse { name: "registered_models", items, token }).into_response())
}

pub(super) async fn search_versions(
    caller: MlflowCaller,
    fields: RequestFields,
) -> Result<Response> {
    let limit = fields.max_results(200_000, 200_000)?;
    let clauses = parse_clauses(&VERSION_FILTER_SCHEMA, &fields)?;
    let mut order_by = fields.strings("order_by")?;
    order_by.extend(order_by.is_empty().then_some("last_updated_timestamp DESC"));
    let orders = parse_orders(&VERSION_ORDER_SCHEMA, &order_by, &["name", "version_number DESC"])?;

    let models = read_candidates(&caller.client, &clauses).await?;
    let pairs =
        models.iter().flat_map(|(group, versions)| versions.iter().map(move |it| (group, it)));
    let matches = pairs.filter(|it| clauses.iter().all(|clause| clause.matches(it))).collect();
    let (matches, token) = filter::paginate(matches, &orders, limit, fields.string("page_token")?)?;
    let items: Vec<_> =
        matches.iter().map(|(group, it)| versions::to_entity(group, it, false)).collect();
    Ok(Json(PagedResponse { name: "model_versions", items, token }).into_response())
}
