//! A list and a page for every kind of record. The table in `lib.rs` says what a kind adds.

use api::Spec;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_MODEL, KIND_REPLICAS, Record};
use api::shown::clip;
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, RUN_KINDS};
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use client::Entry;
use coordinator_core::kinds::tuning::TUNING_TAG;
use coordinator_core::kinds::{self, KINDS, team};
use maud::{Markup, html};

use crate::explained::{self, EXPERIMENT_TITLE};
use crate::list::List;
use crate::page::{self, Page, Result};
use crate::parts::{self, capital, card, path_of, title};
use crate::visit::{Fields, Visit};
use crate::{actions, look, pictures_of};

/// The field of an address that asks for the trials, too.
pub(crate) const UNFOLDED: &str = "unfolded";
pub(crate) const KIND_TUNING: &str = "tuning";
const SEARCHES_MAX: u32 = 5;
/// The column with the first metric of a model. No record has it, so it cannot sort.
const QUALITY: &str = "quality";

/// How the list and the page of a kind differ from those of others.
pub(crate) struct Look {
    /// The columns that are left out, because its pictures show them or they are only for filters.
    pub(crate) hidden: &'static [&'static str],
    /// The kinds of the children that its page lists. `None`: all.
    pub(crate) children: Option<&'static [&'static str]>,
    /// The addresses and texts of the buttons above its list.
    pub(crate) links: &'static [[&'static str; 2]],
    /// The same for the form that creates one.
    pub(crate) form: Option<[&'static str; 2]>,
    pub(crate) has_lineage: bool,
}

pub(crate) const PLAIN: Look =
    Look { hidden: &[], children: None, links: &[], form: None, has_lineage: false };

/// The kinds by the stage of the work. One that is neither here nor internal is listed after them.
const STAGES: [(&str, &[&str]); 7] = [
    ("Prepare data", &["notebook", "flow", "feature-group", "labeling"]),
    ("Train", &["experiment", "tuning", "image"]),
    ("Keep models", &["model", "model-group", "logged-model", "optimization"]),
    ("Serve", &["endpoint", "transform", "recommendation"]),
    ("Monitor", &["monitor", "analysis", "alarm"]),
    ("Automate", &["pipeline", "pipeline-run", "schedule", "trigger", "function"]),
    ("Team", &["user", "project", "key", "bucket"]),
];
/// The kinds that the cluster keeps for other records or for SageMaker's API, and those of runs, whose lists fold nothing.
const INTERNAL: [&str; 18] = [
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
    "model-card",
    "endpoint-config",
    "monitor-definition",
    "lifecycle-config",
    "roles",
    "places",
    "worker-identity",
    "invitation",
];

/// "Endpoint configs".
fn plural(kind: &str) -> String {
    let kind = if kind == KIND_TUNING { "tuning job" } else { kind };
    let regular = format!("{kind}{}", if kind.ends_with('s') { "" } else { "s" });
    capital(kinds::named(kind).and_then(|it| it.plural()).unwrap_or(&regular))
}

pub(crate) async fn kinds() -> Page {
    let link = |kind: &str| html! { a.card.tile href={ "/records/" (kind) } { strong { (plural(kind)) } code { "cluster get " (kind) } } };
    let is_placed = |kind: &&str| {
        INTERNAL.contains(kind) || STAGES.iter().any(|(_, kinds)| kinds.contains(kind))
    };
    let others =
        Vec::from_iter(KINDS.iter().map(|kind| kind.name()).filter(|kind| !is_placed(kind)));
    let tiles = |kinds: &[&str]| html! { .tiles { @for kind in kinds { (link(kind)) } } };
    let body = html! {
        @for (stage, kinds) in STAGES { section { h2 { (stage) } (tiles(kinds)) } }
        @if !others.is_empty() { section { h2 { "Others" } (tiles(&others)) } }
        details #internal { summary { "Internal records, and all runs by kind" } (tiles(&INTERNAL)) }
    };
    Page::new("All kinds of records", body).placed("/records", ["get", "--help"])
}

pub(crate) async fn list(visit: Visit, Path(kind): Path<String>) -> Result<Page> {
    let known = page::check_kind(&kind)?;
    let (fields, path) = (&visit.query, format!("/records/{kind}"));
    let (text, list) = (fields.get("filter"), List { path: &path, fields });
    // Whoever filters gets all that match.
    let is_folded = kind == KIND_MODEL && text.is_none() && fields.get(UNFOLDED).is_none();
    let found = async {
        let mut query = list.query(&[&kind])?;
        let no_trial =
            Condition::new(&format!("tags.{TUNING_TAG}"), Operator::Equal, serde_json::Value::Null);
        query.filter.extend(is_folded.then_some(no_trial));
        explained::entries(&visit, &query).await
    };
    let found = found.await;
    let searches = if is_folded {
        searches(&visit, None).await?
    } else {
        html! {}
    };
    let is_new = searches.0.is_empty()
        && fields.0.is_empty()
        && found.as_ref().is_ok_and(|(entries, _)| entries.is_empty());
    let [advice, commands] = known.first();
    let body = html! {
        @if is_new { (parts::empty(&format!("No {} yet", plural(&kind).to_lowercase()), advice, commands)) }
        @else {
            form.row role="search" {
                input.grow type="search" name="filter" aria-label="Filter" value=[text] placeholder="text contains digits and state = succeeded";
                input type="hidden" name="sort" value=[fields.get("sort")];
                button { "Filter" }
            }
            @match &found {
                Err(problem) => (parts::mistake(&problem.message)),
                Ok((entries, _)) if entries.is_empty() => p.muted { (if is_folded { "There are only the models of trials." } else { "Nothing matches." }) },
                Ok((entries, next)) => {
                    section.card.flush { (table(&kind, entries, Some(list))) }
                    (list.pages(next.as_deref()))
                }
            }
            @if !searches.0.is_empty() {
                (searches)
                p.muted #folded {
                    "The models of trials are listed under their tuning job. Filters include them. "
                    a href=(fields.only(&["sort"]).with(UNFOLDED, Some("1")).at(&path)) { "List them here too" }
                }
            }
        }
    };
    let command = ["get".to_owned(), kind.clone()].into_iter().chain(list.flags());
    let page =
        Page { is_live: found.is_ok(), ..Page::new(plural(&kind), body) }.placed(&path, command);
    let Look { links, form, .. } = look(&kind);
    let actions = html! {
        @for [href, text] in links { a.button href=(href) { (text) } }
        @if let Some([href, text]) = form.filter(|_| visit.may_create()) { a.button.primary href=(href) { (text) } }
    };
    Ok(Page { actions, status: found.err().map_or(page.status, |problem| problem.status), ..page })
}

/// The newest searches that meet a condition. Empty if there are none.
pub(crate) async fn searches(visit: &Visit, condition: Option<Condition>) -> Result<Markup> {
    let (kinds, filter) = (vec![KIND_TUNING.to_owned()], Vec::from_iter(condition));
    let query =
        Query { kinds, filter, descending: true, limit: Some(SEARCHES_MAX), ..Query::default() };
    let (searches, next) = explained::entries(visit, &query).await?;
    Ok(html! {
        @if !searches.is_empty() {
            section.card #searches {
                h2 { "Tuning jobs" }
                (table(KIND_TUNING, &searches, None))
                @if next.is_some() { p { a href="/records/tuning" { "Show all" } } }
            }
        }
    })
}

/// The columns of a kind that people want to see.
fn columns(kind: &str) -> Vec<&'static str> {
    let all = kinds::named(kind).map_or(&[][..], |kind| kind.columns()).iter().copied();
    let all = all.filter(|column| !look(kind).hidden.contains(column));
    all.filter(|column| !column.ends_with('.') && !["title", "key", "listed"].contains(column))
        .collect()
}

fn column_name(column: &str) -> String {
    match column {
        "bytes" => "Size".into(),
        "gpus" => "GPUs".into(),
        other => capital(other),
    }
}

/// A field. One that names another record is a link.
fn cell(entry: &Entry, column: &str) -> Markup {
    let (value, text) = (entry.row.columns.get(column), entry.cell(column));
    match (column, value.and_then(|value| value.as_u64())) {
        ("bytes", Some(bytes)) => html! { (api::shown::bytes(bytes)) },
        (QUALITY, _) => crate::quality::cell(&entry.row.columns),
        ("alarm", _) if ["alarm", "monitor"].contains(&entry.kind.as_str()) => {
            crate::alarm::badge(&text)
        }
        ("updated", Some(time)) => parts::ago(time),
        ("expires", time) if entry.kind == "key" => html! { (crate::team::expiry(time)) },
        ("cost", _) => {
            html! { (api::spending::money(value.and_then(|it| it.as_f64()))) }
        }
        ("duration", Some(ms)) => html! { (parts::span(ms)) },
        ("experiment", _) if entry.row.columns.contains_key(EXPERIMENT_TITLE) => {
            html! { a href=(path_of(column, &text)) { (clip(&entry.cell(EXPERIMENT_TITLE), 60)) } }
        }
        ("experiment" | "run" | "job" | "model", _)
            if value.is_some() && entry.kind != KIND_REPLICAS =>
        {
            html! { a href=(path_of(column, &text)) { (clip(&text, 60)) } }
        }
        _ if value.is_some_and(serde_json::Value::is_f64) => parts::rounded(&text, 60),
        _ => html! { (clip(&text, 60)) },
    }
}

/// False for records that only describe something, such as experiments.
fn has_state(kind: &str) -> bool {
    Spec::KINDS.contains(&kind)
        || kind == KIND_RUN
        || kinds::named(kind).is_some_and(|it| it.is_active()) && !team::has_kind(kind)
}

/// Records of one kind. The headings of a `list` sort it.
pub(crate) fn table(kind: &str, entries: &[Entry], list: Option<List<'_>>) -> Markup {
    let mut columns = columns(kind);
    columns.retain(|column| entries.iter().any(|entry| entry.row.columns.contains_key(*column)));
    if [KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind) {
        columns.insert(0, QUALITY);
    }
    let is_mixed = entries.iter().any(|it| it.envelope.project != entries[0].envelope.project);
    if is_mixed && !team::SHARED.contains(&kind) {
        columns.push("project");
    }
    if entries.iter().any(|entry| !entry.envelope.owner.is_empty()) {
        columns.push("user");
    }
    let heading = |field: &str| {
        let name = column_name(field);
        list.filter(|_| field != QUALITY)
            .map_or_else(|| html! { (name) }, |list| list.heading(&name, field))
    };
    let first = if kinds::named(kind).is_some_and(|it| it.columns().contains(&"title")) {
        "title"
    } else {
        "name"
    };
    let fields =
        [first, "state"].into_iter().chain(columns.iter().copied()).chain(["created", "reason"]);
    let fields = fields.filter(|field| has_state(kind) || !["state", "reason"].contains(field));
    let rows = html! {
        @for entry in entries {
            tr id={ (kind) "-" (entry.envelope.id) } {
                th scope="row" { a href=(path_of(kind, &entry.envelope.id)) { (clip(title(entry), 80)) } }
                @if has_state(kind) { td { (parts::state(entry.row.phase)) } }
                @for column in &columns {
                    @let is_absent = *column != QUALITY && entry.cell(column) == "-";
                    td.absent[is_absent] data-label=(column_name(column)) { (cell(entry, column)) }
                }
                td { (parts::ago(entry.row.created_ms)) }
                @if has_state(kind) { td.prose { (parts::sentence(&clip(&entry.row.reason, 300))) } }
            }
        }
    };
    html! { .stacked { (parts::table(&plural(kind), fields.map(heading), rows)) } }
}

pub(crate) async fn show(
    visit: Visit,
    Path((kind, id)): Path<(String, String)>,
) -> Result<Response> {
    if RUN_KINDS.contains(&kind.as_str()) {
        return Ok(Redirect::to(&path_of(&kind, &id)).into_response());
    }
    if kind == "flow" {
        return Ok(Redirect::to(&crate::flow::path(&id)).into_response());
    }
    let mut entry = actions::find(&visit, &kind, &id).await?;
    explained::complete(&visit, std::slice::from_mut(&mut entry)).await;
    let (Record { id, tags, parent, .. }, row) = (&entry.envelope, &entry.row);
    let mut page =
        Page::new(title(&entry), html! {}).placed(&format!("/records/{kind}"), ["get", &kind, id]);
    page.beside = html! { @if has_state(&kind) { (parts::state(row.phase)) } };
    page.actions = actions::buttons(&visit, &kind, id, row.phase);
    page.is_live = row.ended_ms.is_none();
    pictures_of(&visit, &entry, &mut page).await?;
    let mut facts = vec![
        ("Created".to_owned(), parts::ago(row.created_ms)),
        ("User".to_owned(), html! { (entry.cell("user")) }),
    ];
    if !entry.envelope.project.is_empty() && !team::SHARED.contains(&kind.as_str()) {
        facts.push(("Project".to_owned(), html! { (entry.envelope.project) }));
    }
    facts.extend(parent.iter().map(|it| {
        ("Belongs to".to_owned(), html! { a href=(path_of(&it.kind, &it.id)) { (it) } })
    }));
    let known = columns(&kind).into_iter().filter(|column| row.columns.contains_key(*column));
    facts.extend(known.map(|column| (column_name(column), cell(&entry, column))));
    let record: serde_json::Value = entry.record()?;
    let children = children(&visit, &entry).await?;
    page.body = html! {
        @if has_state(&kind) { p.lead { (parts::sentence(&row.reason)) } }
        (page.body)
        (children)
        .columns {
            (card("Details", parts::facts(facts)))
            @if !tags.is_empty() { (card("Tags", parts::facts(tags))) }
        }
        details.card { summary { "The whole record" } pre tabindex="0" { code { (format!("{record:#}")) } } }
    };
    Ok(page.into_response())
}

/// The newest records that it has started, by kind.
async fn children(visit: &Visit, entry: &Entry) -> Result<Markup> {
    let kinds = match look(&entry.kind).children {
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
    let (mut entries, next) = explained::entries(visit, &query).await?;
    entries.sort_by(|a, b| a.kind.cmp(&b.kind));
    let all = Fields::default().with("filter", Some(&format!("parent = '{parent}'")));
    Ok(html! {
        @for group in entries.chunk_by(|a, b| a.kind == b.kind) {
            @let kind = &group[0].kind;
            (card(&plural(kind), html! {
                (table(kind, group, None))
                @if next.is_some() { p { a href=(all.at(&format!("/records/{kind}"))) { "Show all" } } }
            }))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stages_have_only_kinds() {
        for kind in STAGES.iter().flat_map(|(_, kinds)| *kinds).chain(&INTERNAL) {
            assert!(kinds::named(kind).is_some(), "{kind}");
        }
    }
}
