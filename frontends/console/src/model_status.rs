//! What lists and pages say about a model version: its approval, its failed check, and whether it
//! is listed under another name.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_MODEL;
use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::Model;
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::pipeline::KIND_PIPELINE_RUN;
use maud::{Html, html};
use serde_json::Value;

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts;

/// Why a version failed its quality check. Lists show a badge instead.
pub(crate) const FAILED_CHECK_COLUMN: &str = "failed_check";

/// Returns a list condition that hides the models of pipeline steps that have been registered.
/// Each would otherwise appear twice: under the step's name and under the registered one.
pub(crate) async fn exclude_registered_results(
    context: &RequestContext,
) -> Result<Option<Condition>> {
    let read_newest = async |filter: Vec<Condition>| {
        let kinds = vec![KIND_MODEL.to_owned()];
        let query = Query { kinds, filter, descending: true, ..Query::default() };
        context.client.run_field_values(&query, &["from".to_owned()]).await.map(|(rows, _)| rows)
    };

    let is_from_pipeline =
        Condition::new(&format!("tags.{KIND_PIPELINE_RUN}"), Operator::NotEqual, Value::Null);
    let is_registered = Condition::new("registered", Operator::NotEqual, Value::Null);
    let registered = read_newest(vec![is_registered]).await?;
    let step_results = read_newest(vec![
        is_from_pipeline,
        Condition::new("registered", Operator::Equal, Value::Null),
        Condition::new("serving", Operator::Equal, Value::Null),
    ])
    .await?;

    let originals: BTreeSet<&str> =
        registered.iter().filter_map(|row| row.get("from")?.as_str()).collect();
    let mut hidden_ids: Vec<&str> =
        step_results.iter().filter_map(|row| row.get("id")?.as_str()).collect();
    hidden_ids.retain(|id| originals.contains(id));
    Ok((!hidden_ids.is_empty()).then(|| Condition::new("id", Operator::NotIn, hidden_ids)))
}

/// Returns whether a version's approval status means anything. A version that nobody has reviewed
/// is "pending", but can be deployed unless its group requires approval.
pub(crate) fn is_approval_relevant(
    version: &RecordOf<Model>,
    group: Option<&RecordOf<ModelGroup>>,
) -> bool {
    !version.status.reviews.is_empty() || group.is_some_and(|group| group.spec.requires_approval)
}

/// Removes the `approval` column from the versions for which [`is_approval_relevant`] is false.
pub(crate) async fn drop_irrelevant_approvals(context: &RequestContext, entries: &mut [ListEntry]) {
    let mut groups = BTreeMap::new();
    for entry in entries.iter_mut().filter(|entry| entry.kind == KIND_MODEL) {
        let Ok(version) = entry.record::<RecordOf<Model>>() else { continue };
        if !entry.row.columns.contains_key("approval") {
            continue;
        }
        if !groups.contains_key(&version.name) {
            let Ok(group) = context.client.model_group_by_name(&version.name).await else {
                continue;
            };
            groups.insert(version.name.clone(), group);
        }

        if !is_approval_relevant(&version, groups[&version.name].as_ref()) {
            entry.row.columns.remove("approval");
        }
    }
}

/// Returns why a listed version failed its quality check, if it did.
pub(crate) fn failed_check_of(entry: &ListEntry) -> Option<&str> {
    entry.row.columns.get(FAILED_CHECK_COLUMN).and_then(Value::as_str)
}

pub(crate) fn failed_check_badge(reason: Option<&str>) -> Html {
    html! { @if let Some(reason) = reason { " " span.state.warning title=(reason) { "failed its check" } } }
}

pub(crate) fn failed_check_notice(reason: Option<&str>) -> Html {
    html! {
        @if let Some(reason) = reason {
            p.notice.warning #failed-check { strong { "This model failed its check: " } (parts::render_message(reason)) "." }
        }
    }
}
