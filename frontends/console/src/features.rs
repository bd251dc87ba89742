//! The page of a feature group, and the search for features.

use api::units::Span;
use client::offline::{search, table_name};
use client::{ClientError, Entry};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{Feature, FeatureGroup, FeatureGroupRecord, title};
use maud::{Markup, html};
use serde_json::Value;

use crate::page::{Page, Result};
use crate::parts::{self, card, path_of};
use crate::visit::Visit;

/// Most features that a search shows.
const FOUND_MAX: usize = 500;

fn type_of(feature: &Feature) -> String {
    format!("{}{}", feature.kind, if feature.collection.is_some() { "[]" } else { "" })
}

fn about(feature: &Feature) -> Markup {
    html! { (feature.description) @for (key, value) in &feature.parameters { " " code { (key) "=" (value) } } }
}

pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let group: FeatureGroupRecord = entry.record()?;
    let (spec, name) = (&group.spec, title(&group));
    let id = visit.query.get("id").filter(|_| spec.online);
    let (mut record, mut mistake) = (None, None);
    if let Some(id) = id {
        match visit.client.read_features(name, vec![id.to_owned()], Vec::new()).await {
            Ok(mut all) => record = all.pop().flatten(),
            Err(ClientError::Invalid(text)) => mistake = Some(text),
            Err(error) => return Err(error.into()),
        }
    }
    let rows = html! {
        @for feature in &spec.features {
            tr {
                th scope="row" { (feature.name) }
                td {
                    (type_of(feature))
                    @if feature.name == spec.identifier { span.muted { ", the id" } }
                    @if feature.name == spec.event_time { span.muted { ", the event time" } }
                }
                @if let Some(record) = &record {
                    td { @match record.values.get(&feature.name) {
                        Some(Value::String(text)) => (parts::clipped(text, 200)),
                        Some(value) => (parts::clipped(&value.to_string(), 200)),
                        None => span.muted { "missing" },
                    } }
                }
                td.prose { (about(feature)) }
            }
        }
    };
    let header = ["Feature", "Type", "Value", "Description"];
    let header = header.into_iter().filter(|it| record.is_some() || *it != "Value");
    let features = html! {
        @if spec.online {
            form.row role="search" {
                input.grow type="search" name="id" aria-label="Id of a record" value=[id] placeholder={ "Show the record with this " (spec.identifier) };
                button { "Look up" }
            }
        }
        @if let Some(text) = &mistake { (parts::mistake(text)) }
        @else if id.is_some() && record.is_none() { p.notice { "The online store has no record with this id." } }
        (parts::table("Features", header, rows))
    };
    let expiry = spec.ttl_seconds.map(|it| format!("{} after the event", Span::seconds(it)));
    let mut facts = vec![("Records expire", expiry.unwrap_or_else(|| "never".into()))];
    let mut problem = None;
    if let Some(uri) = &group.status.offline_uri {
        facts.extend([("Offline files", uri.clone()), ("Table in Athena", table_name(&group))]);
        if let Ok(backlog) = visit.client.feature_backlog(name).await {
            facts.push(("Rows that wait for a file", backlog.rows.to_string()));
            problem = backlog.problem;
        }
    }
    page.body = html! {
        @if let Some(text) = &problem { (parts::mistake(text)) }
        (card("Features", features))
        (card("Stores", parts::facts(facts)))
    };
    let words = match id {
        Some(id) => vec!["features", "get", name, id],
        None => vec!["features", "show", name],
    };
    (page.command, page.is_live) = (words.into_iter().map(str::to_owned).collect(), false);
    Ok(())
}

/// The features of all groups that match some words.
pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let (all, words) = (visit.client.feature_groups().await?, visit.query.get("words"));
    let found = search(&all, words.unwrap_or_default());
    let rows = html! {
        @for (group, feature) in found.iter().take(FOUND_MAX) {
            tr {
                th scope="row" { (feature.name) }
                td { a href=(path_of(FeatureGroup::NAME, &group.id)) { (title(group)) } }
                td { (type_of(feature)) }
                td.prose { (about(feature)) }
            }
        }
    };
    let body = html! {
        form.row role="search" {
            input.grow type="search" name="words" aria-label="Words" value=[words] placeholder="Words in names, descriptions, parameters or tags";
            button { "Search" }
        }
        @if found.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Features", ["Feature", "Group", "Type", "Description"], rows)) } }
        @if found.len() > FOUND_MAX { p.muted { "These are the first " (FOUND_MAX) " of " (found.len()) "." } }
    };
    let command = words.map_or(vec!["features", "list"], |it| vec!["features", "search", it]);
    Ok(Page::new("Features", body).placed("/records/feature-group", command))
}
