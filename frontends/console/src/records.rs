//! Generic list and detail pages for every record kind (a resource type, such as `model` or
//! `endpoint`). The table in `lib.rs` holds the per-kind additions.

use api::WorkloadSpec;
use api::display::truncate;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_MODEL, KIND_REPLICAS, Record};
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, RUN_KINDS};
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use client::ListEntry;
use coordinator_core::kinds::tuning::TUNING_TAG;
use coordinator_core::kinds::{self, KINDS, team};
use maud::{Html, html};

use crate::annotations::{self, EXPERIMENT_TITLE_COLUMN};
use crate::context::{FormFields, RequestContext};
use crate::list::ListView;
use crate::page::{self, Page, Result};
use crate::parts::{self, capitalize, card, is_blank, record_path, record_title};
use crate::{actions, look, pictures_of};

/// The query parameter that includes tuning trials in a list.
pub(crate) const SHOW_TRIALS_PARAM: &str = "unfolded";
pub(crate) const KIND_TUNING: &str = "tuning";
const MAX_TUNING_JOBS: u32 = 5;
/// The column for a model's top quality metric. It is computed rather than stored, so it is not
/// sortable.
const QUALITY_COLUMN: &str = "quality";

/// Per-kind customization of the list and detail pages.
pub(crate) struct KindLayout {
    /// Columns to omit, because the kind's own page content shows them or they exist only for
    /// filtering.
    pub(crate) hidden_columns: &'static [&'static str],
    /// The kinds of child records to list on the detail page. `None` lists all kinds.
    pub(crate) child_kinds: Option<&'static [&'static str]>,
    /// The URL and label of each button above the list.
    pub(crate) links: &'static [[&'static str; 2]],
    /// The URL and label of the button that opens the creation form.
    pub(crate) create_link: Option<[&'static str; 2]>,
    pub(crate) has_lineage: bool,
}

pub(crate) const DEFAULT_LAYOUT: KindLayout = KindLayout {
    hidden_columns: &[],
    child_kinds: None,
    links: &[],
    create_link: None,
    has_lineage: false,
};

/// Kinds grouped by workflow stage. A kind that is neither here nor internal is listed under
/// "Others".
const KINDS_BY_STAGE: [(&str, &[&str]); 7] = [
    ("Prepare data", &["notebook", "flow", "feature-group", "labeling"]),
    ("Train", &["experiment", "tuning", "image"]),
    ("Keep models", &["model", "model-group", "logged-model", "optimization"]),
    ("Serve", &["endpoint", "transform", "recommendation"]),
    ("Monitor", &["monitor", "analysis", "alarm"]),
    ("Automate", &["pipeline", "pipeline-run", "schedule", "trigger", "function"]),
    ("Team", &["user", "project", "key", "bucket"]),
];
/// Kinds that exist only to support other records or the SageMaker API. The run kinds are here too:
/// their generic lists show every run, including those that the Runs page hides.
const INTERNAL_KINDS: [&str; 22] = [
    "job",
    "command",
    "run",
    "replicas",
    "event",
    "tuning-page",
    "pipeline-copy",
    "pipeline-answer",
    "trial",
    "artifact",
    "lineage-entity",
    "association",
    "model-card",
    "endpoint-config",
    "monitor-definition",
    "lifecycle-config",
    "iam-role",
    "iam-policy",
    "roles",
    "places",
    "worker-identity",
    "invitation",
];

/// Returns a kind's capitalized plural, such as "Endpoint configs".
fn plural_title(kind: &str) -> String {
    let kind = if kind == KIND_TUNING { "tuning job" } else { kind };
    let regular_plural = format!("{kind}{}", if kind.ends_with('s') { "" } else { "s" });
    capitalize(kinds::by_name(kind).and_then(|it| it.plural()).unwrap_or(&regular_plural))
}

pub(crate) async fn show_kinds() -> Page {
    let link = |kind: &str| html! { a.card.tile href={ "/records/" (kind) } { strong { (plural_title(kind)) } code { "cluster get " (kind) } } };
    let is_categorized = |kind: &&str| {
        INTERNAL_KINDS.contains(kind)
            || KINDS_BY_STAGE.iter().any(|(_, kinds)| kinds.contains(kind))
    };
    let other_kinds =
        Vec::from_iter(KINDS.iter().map(|kind| kind.name()).filter(|kind| !is_categorized(kind)));
    let tiles = |kinds: &[&str]| html! { .tiles { @for kind in kinds { (link(kind)) } } };

    let body = html! {
        @for (stage, kinds) in KINDS_BY_STAGE { section { h2 { (stage) } (tiles(kinds)) } }
        @if !other_kinds.is_empty() { section { h2 { "Others" } (tiles(&other_kinds)) } }
        details #internal { summary { "Internal records, and all runs by kind" } (tiles(&INTERNAL_KINDS)) }
    };
    Page::new("All kinds of records", body).with_section_and_command("/records", ["get", "--help"])
}

pub(crate) async fn list_records(
    context: RequestContext,
    Path(kind): Path<String>,
) -> Result<Page> {
    let kind_info = page::find_kind(&kind)?;
    let fields = &context.query;
    let path = format!("/records/{kind}");
    let filter_text = fields.get("filter");
    let list = ListView { path: &path, fields };

    // An explicit filter returns every match, including the models of trials and pipeline steps.
    let hides_trials =
        kind == KIND_MODEL && filter_text.is_none() && fields.get(SHOW_TRIALS_PARAM).is_none();
    let exclude_step_results = match hides_trials {
        true => crate::model_status::exclude_registered_results(&context).await?,
        false => None,
    };
    let hides_step_results = exclude_step_results.is_some();
    let result = async {
        let mut query = list.query(&[&kind])?;
        let exclude_trials =
            Condition::new(&format!("tags.{TUNING_TAG}"), Operator::Equal, serde_json::Value::Null);
        query.filter.extend(hides_trials.then_some(exclude_trials));
        query.filter.extend(exclude_step_results);
        annotations::list_annotated(&context, &query).await
    };
    let result = result.await;

    let tuning_jobs = if hides_trials {
        render_tuning_jobs(&context, None).await?
    } else {
        html! {}
    };
    let has_no_records = is_blank(&tuning_jobs)
        && fields.0.is_empty()
        && result.as_ref().is_ok_and(|(entries, _)| entries.is_empty());

    let [advice, commands] = kind_info.empty_list_help();
    let body = html! {
        @if has_no_records { (parts::empty_state(&format!("No {} yet", plural_title(&kind).to_lowercase()), advice, commands)) }
        @else {
            form.row role="search" {
                input.grow type="search" name="filter" aria-label="Filter" value=[filter_text] placeholder="text contains digits and state = succeeded";
                input type="hidden" name="sort" value=[fields.get("sort")];
                button { "Filter" }
            }
            @match &result {
                Err(error) => (parts::error_notice(&error.message)),
                Ok((entries, _)) if entries.is_empty() => p.muted { (if hides_trials { "There are only the models of trials." } else { "Nothing matches." }) },
                Ok((entries, next_page)) => {
                    section.card.flush { (render_table(&kind, entries, Some(list))) }
                    (list.pagination(next_page.as_deref()))
                }
            }
            @if !is_blank(&tuning_jobs) || hides_step_results {
                (tuning_jobs)
                p.muted #folded {
                    @if !is_blank(&tuning_jobs) { "The models of trials are listed under their tuning job. " }
                    @if hides_step_results { "The models that a pipeline has registered are listed only under their registered name. " }
                    "Filters include them. "
                    a href=(fields.select(&["sort"]).with(SHOW_TRIALS_PARAM, Some("1")).to_url(&path)) { "List them here too" }
                }
            }
        }
    };

    let command = ["get".to_owned(), kind.clone()].into_iter().chain(list.cli_flags());
    let page = Page { is_live: result.is_ok(), ..Page::new(plural_title(&kind), body) }
        .with_section_and_command(&path, command);
    let KindLayout { links, create_link, .. } = look(&kind);
    let actions = html! {
        @for [href, text] in links { a.button href=(href) { (text) } }
        @if let Some([href, text]) = create_link.filter(|_| context.may_create()) { a.button.primary href=(href) { (text) } }
    };
    Ok(Page { actions, status: result.err().map_or(page.status, |error| error.status), ..page })
}

/// Renders the newest tuning jobs that match `condition`. The markup is empty if there are none.
pub(crate) async fn render_tuning_jobs(
    context: &RequestContext,
    condition: Option<Condition>,
) -> Result<Html> {
    let kinds = vec![KIND_TUNING.to_owned()];
    let filter = Vec::from_iter(condition);
    let query =
        Query { kinds, filter, descending: true, limit: Some(MAX_TUNING_JOBS), ..Query::default() };
    let (tuning_jobs, next_page) = annotations::list_annotated(context, &query).await?;

    Ok(html! {
        @if !tuning_jobs.is_empty() {
            section.card #searches {
                h2 { "Tuning jobs" }
                (render_table(KIND_TUNING, &tuning_jobs, None))
                @if next_page.is_some() { p { a href="/records/tuning" { "Show all" } } }
            }
        }
    })
}

/// Returns the columns to display for a kind.
fn visible_columns(kind: &str) -> Vec<&'static str> {
    let all_columns = kinds::by_name(kind).map_or(&[][..], |kind| kind.columns()).iter().copied();
    let unhidden_columns = all_columns.filter(|column| !look(kind).hidden_columns.contains(column));
    unhidden_columns
        // A name that ends in `.`, such as `metrics.`, is a prefix for many fields.
        .filter(|column| !column.ends_with('.') && !["title", "key", "listed"].contains(column))
        .collect()
}

fn column_name(column: &str) -> String {
    match column {
        "bytes" => "Size".into(),
        "gpus" => "GPUs".into(),
        other => capitalize(other),
    }
}

/// Renders one field of a record. References to other records become links.
fn render_cell(entry: &ListEntry, column: &str) -> Html {
    let value = entry.row.columns.get(column);
    let text = entry.format_field(column);
    match (column, value.and_then(|value| value.as_u64())) {
        ("bytes", Some(bytes)) => html! { (api::display::format_bytes(bytes)) },
        (QUALITY_COLUMN, _) => crate::quality::render_quality_cell(&entry.row.columns),
        ("alarm", _) if ["alarm", "monitor"].contains(&entry.kind.as_str()) => {
            crate::alarm::state_badge(&text)
        }
        ("updated", Some(time)) => parts::time_ago(time),
        ("expires", time) if entry.kind == "key" => html! { (crate::team::format_expiry(time)) },
        ("cost", _) => {
            html! { (api::spending::format_optional_money(value.and_then(|it| it.as_f64()))) }
        }
        ("duration", Some(ms)) => html! { (parts::format_duration(ms)) },
        ("experiment", _) if entry.row.columns.contains_key(EXPERIMENT_TITLE_COLUMN) => {
            html! { a href=(record_path(column, &text)) { (truncate(&entry.format_field(EXPERIMENT_TITLE_COLUMN), 60)) } }
        }
        ("experiment" | "run" | "job" | "model", _)
            if value.is_some() && entry.kind != KIND_REPLICAS =>
        {
            html! { a href=(record_path(column, &text)) { (truncate(&text, 60)) } }
        }
        _ if value.is_some_and(serde_json::Value::is_f64) => parts::render_rounded(&text, 60),
        _ => html! { (truncate(&text, 60)) },
    }
}

/// Returns false for purely descriptive records, such as experiments.
fn has_state(kind: &str) -> bool {
    WorkloadSpec::KINDS.contains(&kind)
        || kind == KIND_RUN
        || kinds::by_name(kind).is_some_and(|it| it.is_reconciled())
            && !team::is_access_control_kind(kind)
}

/// Renders records of one kind. If `list` is set, the column headings are sort links.
pub(crate) fn render_table(kind: &str, entries: &[ListEntry], list: Option<ListView<'_>>) -> Html {
    let mut columns = visible_columns(kind);
    columns.retain(|column| entries.iter().any(|entry| entry.row.columns.contains_key(*column)));
    if [KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind) {
        columns.insert(0, QUALITY_COLUMN);
    }
    let spans_projects =
        entries.iter().any(|it| it.envelope.project != entries[0].envelope.project);
    if spans_projects && !team::CLUSTER_WIDE_KINDS.contains(&kind) {
        columns.push("project");
    }
    if entries.iter().any(|entry| !entry.envelope.owner.is_empty()) {
        columns.push("user");
    }

    let heading = |field: &str| {
        let name = column_name(field);
        list.filter(|_| field != QUALITY_COLUMN)
            .map_or_else(|| html! { (name) }, |list| list.sortable_heading(&name, field))
    };
    let name_column = if kinds::by_name(kind).is_some_and(|it| it.columns().contains(&"title")) {
        "title"
    } else {
        "name"
    };
    let fields = [name_column, "state"]
        .into_iter()
        .chain(columns.iter().copied())
        .chain(["created", "reason"]);
    let fields = fields.filter(|field| has_state(kind) || !["state", "reason"].contains(field));

    let rows = html! {
        @for entry in entries {
            tr id={ (kind) "-" (entry.envelope.id) } {
                th scope="row" { a href=(record_path(kind, &entry.envelope.id)) { (truncate(record_title(entry), 80)) } }
                @if has_state(kind) { td { (parts::state_badge(entry.row.phase)) (crate::model_status::failed_check_badge(crate::model_status::failed_check_of(entry))) } }
                @for column in &columns {
                    @let is_absent = *column != QUALITY_COLUMN && entry.format_field(column) == "-";
                    td.absent[is_absent] data-label=(column_name(column)) { (render_cell(entry, column)) }
                }
                td { (parts::time_ago(entry.row.created_ms)) }
                @if has_state(kind) { td.prose { (parts::render_message(&truncate(&entry.row.reason, 300))) } }
            }
        }
    };
    html! { .stacked { (parts::table(&plural_title(kind), fields.map(heading), rows)) } }
}

pub(crate) async fn show_record(
    context: RequestContext,
    Path((kind, id)): Path<(String, String)>,
) -> Result<Response> {
    if RUN_KINDS.contains(&kind.as_str()) {
        return Ok(Redirect::to(&record_path(&kind, &id)).into_response());
    }
    if kind == "flow" {
        return Ok(Redirect::to(&crate::flow::editor_path(&id)).into_response());
    }

    let mut entry = actions::find_record(&context, &kind, &id).await?;
    annotations::annotate(&context, std::slice::from_mut(&mut entry)).await;
    let Record { id, tags, parent, .. } = &entry.envelope;
    let row = &entry.row;

    let mut page = Page::new(record_title(&entry), html! {})
        .with_section_and_command(&format!("/records/{kind}"), ["get", &kind, id]);
    page.title_badge = html! { @if has_state(&kind) { (parts::state_badge(row.phase)) } };
    page.actions = actions::action_buttons(&context, &kind, id, row.phase);
    page.is_live = row.ended_ms.is_none();
    // Add the content that is specific to this kind.
    pictures_of(&context, &entry, &mut page).await?;

    let mut details = vec![
        ("Created".to_owned(), parts::time_ago(row.created_ms)),
        ("User".to_owned(), html! { (entry.format_field("user")) }),
    ];
    if !entry.envelope.project.is_empty() && !team::CLUSTER_WIDE_KINDS.contains(&kind.as_str()) {
        details.push(("Project".to_owned(), html! { (entry.envelope.project) }));
    }
    details.extend(parent.iter().map(|owner| {
        (
            "Belongs to".to_owned(),
            html! { a href=(record_path(&owner.kind, &owner.id)) { (owner) } },
        )
    }));
    let present_columns =
        visible_columns(&kind).into_iter().filter(|column| row.columns.contains_key(*column));
    details
        .extend(present_columns.map(|column| (column_name(column), render_cell(&entry, column))));

    let record: serde_json::Value = entry.record()?;
    let children = render_children(&context, &entry).await?;
    page.body = html! {
        @if has_state(&kind) { p.lead { (parts::render_message(&row.reason)) } }
        (parts::ignored_settings(&entry.envelope.ignored_settings))
        (page.body)
        (children)
        .columns {
            (card("Details", parts::definition_list(details)))
            @if !tags.is_empty() { (card("Tags", parts::definition_list(tags))) }
        }
        details.card { summary { "Full record" } pre tabindex="0" { code { (format!("{record:#}")) } } }
    };
    Ok(page.into_response())
}

/// Renders a record's newest children, grouped by kind.
async fn render_children(context: &RequestContext, entry: &ListEntry) -> Result<Html> {
    let kinds = match look(&entry.kind).child_kinds {
        Some([]) => return Ok(html! {}),
        Some(kinds) => kinds.iter().map(|kind| (*kind).to_owned()).collect(),
        None => KINDS.iter().map(|kind| kind.name().to_owned()).collect(),
    };

    let parent = format!("{}/{}", entry.kind, entry.envelope.id);
    let query = Query {
        kinds,
        filter: vec![Condition::new("parent", Operator::Equal, parent.as_str())],
        descending: true,
        limit: Some(20),
        ..Query::default()
    };
    let (mut entries, next_page) = annotations::list_annotated(context, &query).await?;
    entries.sort_by(|a, b| a.kind.cmp(&b.kind));

    let all_children_query =
        FormFields::default().with("filter", Some(&format!("parent = '{parent}'")));
    Ok(html! {
        @for group in entries.chunk_by(|a, b| a.kind == b.kind) {
            @let kind = &group[0].kind;
            (card(&plural_title(kind), html! {
                (render_table(kind, group, None))
                @if next_page.is_some() { p { a href=(all_children_query.to_url(&format!("/records/{kind}"))) { "Show all" } } }
            }))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_kind_exists() {
        for kind in KINDS_BY_STAGE.iter().flat_map(|(_, kinds)| *kinds).chain(&INTERNAL_KINDS) {
            assert!(kinds::by_name(kind).is_some(), "{kind}");
        }
    }
}
