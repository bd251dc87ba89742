//! The feature group page and the feature search page.

use api::units::TimeSpan;
use client::offline::{search_features, table_name};
use client::{ClientError, ListEntry};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{
    Feature, FeatureGroup, FeatureGroupRecord, display_title,
};
use maud::{Html, html};
use serde_json::Value;

use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path};

const MAX_SEARCH_RESULTS: usize = 500;

fn format_type(feature: &Feature) -> String {
    format!("{}{}", feature.kind, if feature.collection.is_some() { "[]" } else { "" })
}

fn describe_feature(feature: &Feature) -> Html {
    html! { (feature.description) @for (key, value) in &feature.parameters { " " code { (key) "=" (value) } } }
}

pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let group: FeatureGroupRecord = entry.record()?;
    let spec = &group.spec;
    let name = display_title(&group);
    let id = context.query.get("id").filter(|_| spec.online);
    let mut record = None;
    let mut lookup_error = None;
    if let Some(id) = id {
        match context.client.read_features(name, vec![id.to_owned()], Vec::new()).await {
            Ok(mut records) => record = records.pop().flatten(),
            Err(ClientError::Invalid(text)) => lookup_error = Some(text),
            Err(error) => return Err(error.into()),
        }
    }

    let rows = html! {
        @for feature in &spec.features {
            tr {
                th scope="row" { (feature.name) }
                td {
                    (format_type(feature))
                    @if feature.name == spec.identifier { span.muted { ", the id" } }
                    @if feature.name == spec.event_time { span.muted { ", the event time" } }
                }
                @if let Some(record) = &record {
                    td { @match record.values.get(&feature.name) {
                        Some(Value::String(text)) => (parts::render_truncated(text, 200)),
                        Some(value) => (parts::render_truncated(&value.to_string(), 200)),
                        None => span.muted { "missing" },
                    } }
                }
                td.prose { (describe_feature(feature)) }
            }
        }
    };
    let header = ["Feature", "Type", "Value", "Description"];
    let header = header.into_iter().filter(|it| record.is_some() || *it != "Value");

    let features = html! {
        @if spec.online {
            form.row role="search" {
                input.grow type="search" name="id" aria-label="Record id" value=[id] placeholder={ "Show the record with this " (spec.identifier) };
                button { "Look up" }
            }
        }
        @if let Some(text) = &lookup_error { (parts::error_notice(text)) }
        @else if id.is_some() && record.is_none() { p.notice { "The online store has no record with this id." } }
        (parts::table("Features", header, rows))
    };

    let expiry = spec.ttl_seconds.map(|it| format!("{} after the event", TimeSpan::seconds(it)));
    let mut facts = vec![("Records expire", expiry.unwrap_or_else(|| "never".into()))];
    let mut backlog_problem = None;
    if let Some(uri) = &group.status.offline_uri {
        facts.extend([("Offline files", uri.clone()), ("Table in Athena", table_name(&group))]);
        if let Ok(backlog) = context.client.feature_backlog(name).await {
            facts.push(("Rows waiting to be written", backlog.rows.to_string()));
            backlog_problem = backlog.problem;
        }
    }

    page.body = html! {
        @if let Some(text) = &backlog_problem { (parts::error_notice(text)) }
        (card("Features", features))
        (card("Stores", parts::definition_list(facts)))
    };

    let command = match id {
        Some(id) => vec!["features", "get", name, id],
        None => vec!["features", "show", name],
    };
    page.command = command.into_iter().map(str::to_owned).collect();
    page.is_live = false;
    Ok(())
}

/// Shows the features, across all groups, that match the search text.
pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let groups = context.client.feature_groups().await?;
    let search_text = context.query.get("words");
    let matches = search_features(&groups, search_text.unwrap_or_default());

    let rows = html! {
        @for (group, feature) in matches.iter().take(MAX_SEARCH_RESULTS) {
            tr {
                th scope="row" { (feature.name) }
                td { a href=(record_path(FeatureGroup::NAME, &group.id)) { (display_title(group)) } }
                td { (format_type(feature)) }
                td.prose { (describe_feature(feature)) }
            }
        }
    };

    let body = html! {
        form.row role="search" {
            input.grow type="search" name="words" aria-label="Words" value=[search_text] placeholder="Search names, descriptions, parameters or tags";
            button { "Search" }
        }
        @if matches.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Features", ["Feature", "Group", "Type", "Description"], rows)) } }
        @if matches.len() > MAX_SEARCH_RESULTS { p.muted { "These are the first " (MAX_SEARCH_RESULTS) " of " (matches.len()) "." } }
    };

    let command = search_text.map_or(vec!["features", "list"], |it| vec!["features", "search", it]);
    Ok(Page::new("Features", body).with_section_and_command("/records/feature-group", command))
}
