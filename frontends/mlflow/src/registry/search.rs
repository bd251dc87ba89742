//! Searches the registered models and their versions.

use std::collections::BTreeMap;

use api::Name;
use axum::Json;
use axum::response::{IntoResponse, Response};
use client::ClusterClient;

use super::{Group, PROMPT_TAG, Version, implied, look_up, source, versions, versions_of};
use crate::auth::Caller;
use crate::entities::Paged;
use crate::error::Result;
use crate::filter::{self, Clause, Entity, Field, Language, Order, Searched, Test, Type, Value};
use crate::request::Fields;

const fn language(attributes: &'static [(&'static str, Type)]) -> Language {
    Language { attributes, aliases: &[], entities: &[Entity::Tag], lists: false }
}

const NAME: (&str, Type) = ("name", Type::Id);
const NUMBER: (&str, Type) = ("version_number", Type::Number);
const UPDATED: (&str, Type) = ("last_updated_timestamp", Type::Number);
const GROUPS: Language = language(&[NAME]);
const GROUPS_SORTED: Language =
    Language { aliases: &[("timestamp", UPDATED.0)], entities: &[], ..language(&[NAME, UPDATED]) };
const VERSIONS: Language =
    language(&[NAME, NUMBER, ("run_id", Type::Id), ("source_path", Type::Text)]);
const VERSIONS_SORTED: Language = Language {
    entities: &[],
    ..language(&[NAME, NUMBER, UPDATED, ("creation_timestamp", Type::Number)])
};

impl Searched for &(Group, Vec<Version>) {
    fn value(&self, field: &Field) -> Value<'_> {
        match field.parts() {
            (Entity::Tag, key) => self.0.tags.get(key).into(),
            (_, "name") => Some(&self.0.spec.title).into(),
            _ => Value::Number(self.0.status.updated_ms as f64),
        }
    }
}

impl Searched for (&Group, &Version) {
    fn value(&self, field: &Field) -> Value<'_> {
        let (group, version) = self;
        match field.parts() {
            (Entity::Tag, key) => version.tags.get(key).into(),
            (_, "name") => Some(&group.spec.title).into(),
            (_, "run_id") => Value::Text(versions::run_of(version).into()),
            (_, "source_path") => Value::Text(source::of(version).into()),
            (_, "version_number") => Value::Number(versions::number(version).into()),
            (_, "creation_timestamp") => Value::Number(version.created_ms as f64),
            _ => Value::Number(versions::updated_ms(version) as f64),
        }
    }
}

/// Clients add a clause that leaves out prompts. It holds for what lacks the tag, too.
fn clauses(language: &Language, fields: &Fields) -> Result<Vec<Clause>> {
    let mut clauses = language.filter(fields.text("filter")?.unwrap_or_default())?;
    clauses.retain(|it| it.field.parts() != (Entity::Tag, PROMPT_TAG) || !it.test.accepts("false"));
    Ok(clauses)
}

/// Those of a request, and then `last`, which tell all things apart.
fn orders(language: &Language, texts: &[&str], last: &[&str]) -> Result<Vec<Order>> {
    Ok([language.orders(texts)?, language.orders(last)?].concat())
}

/// The registered models that can pass a filter, with their versions.
async fn candidates(
    client: &ClusterClient,
    clauses: &[Clause],
) -> Result<Vec<(Group, Vec<Version>)>> {
    let only = clauses.iter().find_map(|clause| match (clause.field.parts(), &clause.test) {
        ((Entity::Attribute, "name"), Test::Among(titles)) if titles.len() == 1 => titles.first(),
        _ => None,
    });
    if let Some(title) = only {
        let Some(group) = look_up(client, title).await? else { return Ok(Vec::new()) };
        let versions = versions_of(client, Some(&group.name)).await?;
        return Ok(vec![(group, versions)]);
    }
    let mut by_name = BTreeMap::<Name, Vec<Version>>::new();
    for version in versions_of(client, None).await? {
        by_name.entry(version.name.clone()).or_default().push(version);
    }
    let mut all = Vec::new();
    for group in client.groups().await? {
        let versions = by_name.remove(&group.name).unwrap_or_default();
        all.push((group, versions));
    }
    // A group that has the name as its title hides it.
    for (group, _) in &all {
        group.spec.title.parse::<Name>().ok().and_then(|name| by_name.remove(&name));
    }
    all.extend(by_name.into_values().filter_map(|versions| Some((implied(&versions)?, versions))));
    Ok(all)
}

pub(super) async fn groups(caller: Caller, fields: Fields) -> Result<Response> {
    let (limit, clauses) = (fields.max_results(100, 1_000)?, clauses(&GROUPS, &fields)?);
    let orders = orders(&GROUPS_SORTED, &fields.texts("order_by")?, &["name"])?;
    let all = candidates(&caller.client, &clauses).await?;
    let found = all.iter().filter(|it| clauses.iter().all(|clause| clause.holds(it))).collect();
    let (found, token) = filter::page(found, &orders, limit, fields.text("page_token")?)?;
    let items: Vec<_> =
        found.iter().map(|(group, versions)| super::written(group, versions)).collect();
    Ok(Json(Paged { name: "registered_models", items, token }).into_response())
}

pub(super) async fn versions(caller: Caller, fields: Fields) -> Result<Response> {
    let (limit, clauses) = (fields.max_results(200_000, 200_000)?, clauses(&VERSIONS, &fields)?);
    let mut texts = fields.texts("order_by")?;
    texts.extend(texts.is_empty().then_some("last_updated_timestamp DESC"));
    let orders = orders(&VERSIONS_SORTED, &texts, &["name", "version_number DESC"])?;
    let all = candidates(&caller.client, &clauses).await?;
    let pairs = all.iter().flat_map(|(group, versions)| versions.iter().map(move |it| (group, it)));
    let found = pairs.filter(|it| clauses.iter().all(|clause| clause.holds(it))).collect();
    let (found, token) = filter::page(found, &orders, limit, fields.text("page_token")?)?;
    let items: Vec<_> =
        found.iter().map(|(group, it)| versions::written(group, it, false)).collect();
    Ok(Json(Paged { name: "model_versions", items, token }).into_response())
}
