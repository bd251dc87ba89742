//! The model registry pages: a version with its approvals and endpoints, and a group with its
//! versions.

use std::collections::BTreeMap;

use api::protocol::query::Query;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::tracking::KIND_RUN;
use api::{Name, display};
use client::ListEntry;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Approval, Model};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::{Kind, RecordOf};
use maud::{Html, html};

use crate::context::{FormFields, RequestContext};
use crate::model_status::{
    FAILED_CHECK_COLUMN, failed_check_badge, failed_check_notice, is_approval_relevant,
};
use crate::page::{Page, Result};
use crate::parts::{self, card, is_blank, record_path};

/// Maximum number of versions listed on a page.
const MAX_VERSIONS: u32 = 30;
/// Maximum number of metrics in the versions table.
const MAX_METRIC_COLUMNS: usize = 3;

/// Columns omitted from lists. Some exist only for filtering, and the others repeat information
/// from the ID or the lineage.
pub(crate) const HIDDEN_COLUMNS: [&str; 11] = {
    let [a, b, c, d, e, f] = model::HIDDEN_COLUMNS;
    [a, b, c, d, e, f, "version", "from", "job", "run", FAILED_CHECK_COLUMN]
};

type VersionRecord = RecordOf<Model>;
type GroupRecord = RecordOf<ModelGroup>;

/// Fills a model version's page.
pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let version: VersionRecord = entry.record()?;
    let group = context.client.model_group_by_name(&version.name).await?;
    let spec = &version.spec;
    let status = &version.status;
    let metrics = model::metrics(&version);
    let serving_endpoints = model::serving_endpoints(&version);
    let approval = model::approval(&version);
    let endpoints = crate::endpoint::list_endpoints(context).await?;
    let artifact = model::to_flat_record(&version).fact;
    let plots =
        crate::pictures::render_section(context, KIND_MODEL, &version.id, &artifact.key).await;
    let failed_check = artifact.failed_check_reason();
    let chain = artifact.chain;

    let lineage_facts = [
        ("Group", group.as_ref().map(|it| record_link(ModelGroup::NAME, &it.id))),
        ("Aliases", Some(aliases(&version, group.as_ref())).filter(|it| !is_blank(it))),
        ("Registered from", spec.from.as_ref().map(|from| record_link(KIND_MODEL, from))),
        (
            "Files from",
            Some(model::source_uri(&version)).filter(|it| !it.is_empty()).map(|it| html! { (it) }),
        ),
        (
            "Created by",
            Some(match (&spec.job, spec.annotations.run.as_str()) {
                (Some(job), _) => record_link(KIND_JOB, job.as_str()),
                (None, "") if chain.is_some() && spec.source.is_none() => {
                    html! { code { "cluster combine" } }
                }
                (None, "") => html! { "an import" },
                (None, run) => record_link(KIND_RUN, run),
            }),
        ),
        (
            "Served by",
            Some(
                html! { (endpoint_links(&serving_endpoints)) @if serving_endpoints.is_empty() { span.muted { "no endpoint" } } },
            ),
        ),
    ];

    let review_rows = html! {
        @for review in status.reviews.iter().rev() {
            tr { th scope="row" { (approval_badge(review.approval)) } td { (review.user) } td { (parts::time_ago(review.time_ms)) } td.prose { (review.reason) } }
        }
    };
    let deployment_rows = html! {
        @for deployment in status.serving_periods.iter().rev() {
            @let endpoint = endpoints.iter().find(|it| it.name == deployment.endpoint);
            tr {
                th scope="row" { @if endpoint.is_some() { (record_link(KIND_ENDPOINT, deployment.endpoint.as_str())) } @else { (deployment.endpoint) } }
                td { (parts::time_ago(deployment.from_ms)) }
                td { @match deployment.until_ms { Some(time) => (parts::time_ago(time)), None => { "now " @if let Some(it) = endpoint { (rollback_button(context, it)) } } } }
            }
        }
    };

    page.is_live = true;
    page.assets.extend(["charts.css"].into_iter().chain(crate::pictures::ASSETS));
    page.title_badge = html! {
        (page.title_badge)
        @if is_approval_relevant(&version, group.as_ref()) { (approval_badge(approval)) }
        (failed_check_badge(failed_check.as_deref()))
    };
    page.actions = html! { (review_buttons(context, &version)) (page.actions) };
    page.command = vec!["models".into(), version.id.clone()];
    page.body = html! {
        (failed_check_notice(failed_check.as_deref()))
        @if approval == Approval::Rejected && !serving_endpoints.is_empty() {
            p.notice.warning { "It was rejected, but still receives requests from " (endpoint_links(&serving_endpoints)) "." }
        }
        @if !spec.annotations.description.is_empty() { p { (spec.annotations.description) } }
        .columns {
            (card("Lineage", parts::definition_list(lineage_facts.into_iter().filter_map(|(name, it)| Some((name, it?))))))
            @if !metrics.is_empty() {
                (card("Metrics", parts::definition_list(metrics.iter().map(|(name, value)| (name, display::format_metric(*value))))))
            }
            @if !spec.annotations.metadata.is_empty() { (card("Metadata", parts::definition_list(&spec.annotations.metadata))) }
        }
        (plots)
        @if let Some(chain) = &chain { (crate::endpoint::containers::section(&version.id, chain)) }
        .columns {
            @if !status.reviews.is_empty() { (card("Approval", parts::table("Approval", ["Decision", "By", "When", "Why"], review_rows))) }
            @if !status.serving_periods.is_empty() { (card("Endpoints", parts::table("Endpoints", ["Endpoint", "From", "Until"], deployment_rows))) }
        }
        (versions_card(context, &version.name, group.as_ref()).await?)
    };
    Ok(())
}

/// Fills a model group's page.
pub(crate) async fn fill_group_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let group: GroupRecord = entry.record()?;
    let mut endpoints = crate::endpoint::list_endpoints(context).await?;
    endpoints.retain(|it| {
        it.status.variants.iter().any(|variant| variant.spec.model.name == group.name)
    });
    let wait_reasons = crate::annotations::wait_reasons(context).await;

    let rows = html! {
        @for endpoint in &endpoints {
            tr {
                th scope="row" { (record_link(KIND_ENDPOINT, &endpoint.id)) }
                td.prose { (parts::render_message(&wait_reasons.display_reason(KIND_ENDPOINT, &endpoint.id, &endpoint.status.reason))) }
                td { (rollback_button(context, endpoint)) }
            }
        }
    };

    page.title_badge = html! {};
    page.section = format!("/records/{KIND_MODEL}");
    page.command = vec!["models".into(), group.id.clone()];
    page.body = html! {
        @if !group.spec.description.is_empty() { p { (group.spec.description) } }
        (versions_card(context, &group.name, Some(&group)).await?)
        @if !endpoints.is_empty() { (card("Endpoints", parts::table("Endpoints", ["Endpoint", "State", "Action"], rows))) }
    };
    Ok(())
}

/// Renders a table that compares the newest versions of a model.
async fn versions_card(
    context: &RequestContext,
    name: &Name,
    group: Option<&GroupRecord>,
) -> Result<Html> {
    let query = Query::newest(KIND_MODEL, "name", name.as_str(), MAX_VERSIONS);
    let page = context.client.query::<VersionRecord>(&query).await?;
    // Check the name again, because the query compares names such as `1` and `01` as numbers.
    let records: Vec<_> =
        page.records.iter().map(|it| &it.record).filter(|it| it.name == *name).collect();
    if records.is_empty() {
        let command = format!("cluster register MODEL --group {name}");
        return Ok(parts::empty_state(
            "No versions yet",
            "Register the result of a job.",
            &command,
        ));
    }

    // Prefer metrics that a user added, which are more informative than training metrics.
    let all_metrics: BTreeMap<String, f64> =
        records.iter().flat_map(|it| model::metrics(it)).collect();
    let mut metrics = Vec::from_iter(all_metrics.keys().cloned());
    let ranked_metrics = crate::quality::top_quality_metrics(&all_metrics);
    metrics.sort_by_key(|name| {
        let is_user_metric =
            records.iter().any(|it| it.spec.annotations.metrics.contains_key(name));
        (
            !is_user_metric,
            ranked_metrics.iter().position(|(it, _)| it == name).unwrap_or(ranked_metrics.len()),
        )
    });
    metrics.truncate(MAX_METRIC_COLUMNS);

    let rows = html! {
        @for version in records {
            @let values = model::metrics(version);
            tr id={ "version-" (version.id) } {
                @let failed_check = model::to_flat_record(version).fact.failed_check_reason();
                th scope="row" { (record_link(KIND_MODEL, &version.id)) (failed_check_badge(failed_check.as_deref())) }
                @if let Some(group) = group {
                    td { @if is_approval_relevant(version, Some(group)) { (approval_badge(model::approval(version))) } @else { span.muted { "not required" } } }
                    td { (aliases(version, Some(group))) }
                }
                td { (endpoint_links(&model::serving_endpoints(version))) }
                @for name in &metrics { td { @if let Some(value) = values.get(name) { (display::format_metric(*value)) } } }
                td { (parts::time_ago(version.created_ms)) }
                @if group.is_some() { td { .row { (review_buttons(context, version)) } } }
            }
        }
    };

    let group_columns =
        |names: &'static [&'static str]| names.iter().copied().filter(|_| group.is_some());
    let header =
        ["Version"].into_iter().chain(group_columns(&["Approval", "Aliases"])).chain(["Serving"]);
    let header = header.chain(["Created"]).chain(group_columns(&["Action"]));
    let mut header: Vec<&str> = header.collect();
    // Insert the metrics after the "Serving" column.
    let first_metric_column = if group.is_some() { 4 } else { 2 };
    header.splice(first_metric_column..first_metric_column, metrics.iter().map(String::as_str));

    let all_versions_query =
        FormFields::default().with("filter", Some(&format!("name = '{name}'")));
    Ok(card(
        "Versions",
        html! {
            (parts::table("Versions", header, rows))
            @if page.cursor.is_some() { p { a href=(all_versions_query.to_url("/records/model")) { "Show all" } } }
        },
    ))
}

fn record_link(kind: &str, id: &str) -> Html {
    html! { a href=(record_path(kind, id)) { (id) } }
}

fn endpoint_links(endpoints: &[&str]) -> Html {
    html! { @for (index, name) in endpoints.iter().enumerate() { @if index > 0 { ", " } (record_link(KIND_ENDPOINT, name)) } }
}

fn aliases(version: &VersionRecord, group: Option<&GroupRecord>) -> Html {
    let group_and_number = group.zip(model::id(version).version);
    html! { @for alias in group_and_number.iter().flat_map(|(group, number)| group.status.aliases_of(*number)) { code { "@" (alias) } " " } }
}

/// Renders an approval status, reusing the colours of the run states.
fn approval_badge(approval: Approval) -> Html {
    let class = match approval {
        Approval::Pending => "state queued",
        Approval::Approved => "state succeeded",
        Approval::Rejected => "state failed",
    };
    html! { span class=(class) { (approval) } }
}

/// Renders Approve and Reject buttons, omitting the one that is already in effect.
fn review_buttons(context: &RequestContext, version: &VersionRecord) -> Html {
    if !context.has_role_for(api::caller::Role::Approver, KIND_MODEL, &version.id) {
        return html! {};
    }

    let path = record_path(KIND_MODEL, &version.id);
    let approval = model::approval(version);
    html! {
        @if approval != Approval::Approved { a.button href={ (path) "/approve" } { "Approve" } }
        @if approval != Approval::Rejected { a.button href={ (path) "/reject" } { "Reject" } }
    }
}

/// Renders a rollback link, if the endpoint has served another model or is rolling one out.
pub(crate) fn rollback_button(context: &RequestContext, endpoint: &EndpointRecord) -> Html {
    let can_roll_back = !endpoint.status.history.is_empty() || endpoint.status.rollout().is_some();
    html! { @if can_roll_back && context.may_change(KIND_ENDPOINT, &endpoint.id) { a.button href={ (record_path(KIND_ENDPOINT, &endpoint.id)) "/rollback" } { "Roll back" } } }
}
