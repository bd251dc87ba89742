//! The pictures of the registry: a version with its approvals and endpoints, and a group with its versions.

use std::collections::BTreeMap;

use api::protocol::query::Query;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL};
use api::tracking::KIND_RUN;
use api::{Name, shown};
use client::Entry;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::model::{self, Approval, Model};
use coordinator_core::kinds::model_group::ModelGroup;
use coordinator_core::kinds::{Kind, RecordOf};
use maud::{Markup, html};

use crate::page::{Page, Result};
use crate::parts::{self, card, path_of};
use crate::visit::{Fields, Visit};

/// The newest versions that a page lists.
const VERSIONS_MAX: u32 = 30;
/// The metrics that their table has.
const METRICS_MAX: usize = 3;

/// The columns that lists leave out: those for filters, and those that the id or the lineage shows.
pub(crate) const HIDDEN: [&str; 10] = {
    let [a, b, c, d, e, f] = model::UNLISTED;
    [a, b, c, d, e, f, "version", "from", "job", "run"]
};

type Version = RecordOf<Model>;
type Group = RecordOf<ModelGroup>;

/// The page of a version.
pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let version: Version = entry.record()?;
    let group = visit.client.group_of(&version.name).await?;
    let (spec, status, metrics) = (&version.spec, &version.status, model::metrics(&version));
    let (serving, approval) = (model::serving(&version), model::approval(&version));
    let endpoints = crate::endpoint::all(visit).await?;
    let fact = model::flat(&version).fact;
    let drawn = crate::pictures::section(visit, (KIND_MODEL, &version.id), &fact.key).await;
    let chain = fact.chain;
    let origin = [
        ("Group", group.as_ref().map(|it| link(ModelGroup::NAME, &it.id))),
        ("Aliases", Some(aliases(&version, group.as_ref())).filter(|it| !it.0.is_empty())),
        ("Registered from", spec.from.as_ref().map(|from| link(KIND_MODEL, from))),
        (
            "Files from",
            Some(model::uri(&version)).filter(|it| !it.is_empty()).map(|it| html! { (it) }),
        ),
        (
            "Made by",
            Some(match (&spec.job, spec.about.run.as_str()) {
                (Some(job), _) => link(KIND_JOB, job.as_str()),
                (None, "") if chain.is_some() && spec.source.is_none() => {
                    html! { code { "cluster combine" } }
                }
                (None, "") => html! { "an import" },
                (None, run) => link(KIND_RUN, run),
            }),
        ),
        (
            "Served by",
            Some(
                html! { (links(&serving)) @if serving.is_empty() { span.muted { "no endpoint" } } },
            ),
        ),
    ];
    let reviews = html! {
        @for review in status.reviews.iter().rev() {
            tr { th scope="row" { (badge(review.approval)) } td { (review.user) } td { (parts::ago(review.time_ms)) } td.prose { (review.reason) } }
        }
    };
    let served = html! {
        @for served in status.served.iter().rev() {
            @let endpoint = endpoints.iter().find(|it| it.name == served.endpoint);
            tr {
                th scope="row" { @if endpoint.is_some() { (link(KIND_ENDPOINT, served.endpoint.as_str())) } @else { (served.endpoint) } }
                td { (parts::ago(served.from_ms)) }
                td { @match served.until_ms { Some(time) => (parts::ago(time)), None => { "now " @if let Some(it) = endpoint { (rollback(visit, it)) } } } }
            }
        }
    };
    page.is_live = true;
    page.assets.extend(["charts.css"].into_iter().chain(crate::pictures::ASSETS));
    if model::has_approval(&version) || group.is_some() {
        page.beside = html! { (page.beside) (badge(approval)) };
    }
    page.actions = html! { (decisions(visit, &version)) (page.actions) };
    page.command = vec!["models".into(), version.id.clone()];
    page.body = html! {
        @if approval == Approval::Rejected && !serving.is_empty() {
            p.notice.warning { "It was rejected, but still gets the requests of " (links(&serving)) "." }
        }
        @if !spec.about.description.is_empty() { p { (spec.about.description) } }
        .columns {
            (card("Lineage", parts::facts(origin.into_iter().filter_map(|(name, it)| Some((name, it?))))))
            @if !metrics.is_empty() {
                (card("Metrics", parts::facts(metrics.iter().map(|(name, value)| (name, shown::metric(*value))))))
            }
            @if !spec.about.metadata.is_empty() { (card("Metadata", parts::facts(&spec.about.metadata))) }
        }
        (drawn)
        @if let Some(chain) = &chain { (crate::endpoint::containers::section(&version.id, chain)) }
        .columns {
            @if !status.reviews.is_empty() { (card("Approval", parts::table("Approval", ["Decision", "By", "When", "Why"], reviews))) }
            @if !status.served.is_empty() { (card("Endpoints", parts::table("Endpoints", ["Endpoint", "From", "Until"], served))) }
        }
        (versions(visit, &version.name, group.as_ref()).await?)
    };
    Ok(())
}

/// The page of a group.
pub(crate) async fn group_pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let group: Group = entry.record()?;
    let mut endpoints = crate::endpoint::all(visit).await?;
    endpoints.retain(|it| it.status.variants.iter().any(|one| one.spec.model.name == group.name));
    let waits = crate::explained::waits(visit).await;
    let rows = html! {
        @for endpoint in &endpoints {
            tr {
                th scope="row" { (link(KIND_ENDPOINT, &endpoint.id)) }
                td.prose { (parts::sentence(&waits.reason(KIND_ENDPOINT, &endpoint.id, &endpoint.status.reason))) }
                td { (rollback(visit, endpoint)) }
            }
        }
    };
    (page.beside, page.section) = (html! {}, format!("/records/{KIND_MODEL}"));
    page.command = vec!["models".into(), group.id.clone()];
    page.body = html! {
        @if !group.spec.description.is_empty() { p { (group.spec.description) } }
        (versions(visit, &group.name, Some(&group)).await?)
        @if !endpoints.is_empty() { (card("Endpoints", parts::table("Endpoints", ["Endpoint", "State", "Action"], rows))) }
    };
    Ok(())
}

/// The newest versions of a name, side by side.
async fn versions(visit: &Visit, name: &Name, group: Option<&Group>) -> Result<Markup> {
    let query = Query::newest(KIND_MODEL, "name", name.as_str(), VERSIONS_MAX);
    let page = visit.client.query::<Version>(&query).await?;
    // A filter compares names such as `1` and `01` as numbers.
    let all: Vec<_> =
        page.records.iter().map(|it| &it.record).filter(|it| it.name == *name).collect();
    if all.is_empty() {
        let command = format!("cluster register MODEL --group {name}");
        return Ok(parts::empty("No versions yet", "Register the result of a job.", &command));
    }
    // Those that a user has added say more than those of the training.
    let known: BTreeMap<String, f64> = all.iter().flat_map(|it| model::metrics(it)).collect();
    let (mut metrics, best) =
        (Vec::from_iter(known.keys().cloned()), crate::quality::quality(&known));
    metrics.sort_by_key(|name| {
        let is_added = all.iter().any(|it| it.spec.about.metrics.contains_key(name));
        (!is_added, best.iter().position(|(it, _)| it == name).unwrap_or(best.len()))
    });
    metrics.truncate(METRICS_MAX);
    let rows = html! {
        @for version in all {
            @let values = model::metrics(version);
            tr id={ "version-" (version.id) } {
                th scope="row" { (link(KIND_MODEL, &version.id)) }
                @if let Some(group) = group {
                    td { (badge(model::approval(version))) }
                    td { (aliases(version, Some(group))) }
                }
                td { (links(&model::serving(version))) }
                @for name in &metrics { td { @if let Some(value) = values.get(name) { (shown::metric(*value)) } } }
                td { (parts::ago(version.created_ms)) }
                @if group.is_some() { td { .row { (decisions(visit, version)) } } }
            }
        }
    };
    let of_group =
        |names: &'static [&'static str]| names.iter().copied().filter(|_| group.is_some());
    let header =
        ["Version"].into_iter().chain(of_group(&["Approval", "Aliases"])).chain(["Serving"]);
    let header = header.chain(["Created"]).chain(of_group(&["Action"]));
    let mut header: Vec<&str> = header.collect();
    let place = if group.is_some() { 4 } else { 2 };
    header.splice(place..place, metrics.iter().map(String::as_str));
    let older = Fields::default().with("filter", Some(&format!("name = '{name}'")));
    Ok(card(
        "Versions",
        html! {
            (parts::table("Versions", header, rows))
            @if page.cursor.is_some() { p { a href=(older.at("/records/model")) { "Show all" } } }
        },
    ))
}

fn link(kind: &str, id: &str) -> Markup {
    html! { a href=(path_of(kind, id)) { (id) } }
}

fn links(endpoints: &[&str]) -> Markup {
    html! { @for (place, name) in endpoints.iter().enumerate() { @if place > 0 { ", " } (link(KIND_ENDPOINT, name)) } }
}

fn aliases(version: &Version, group: Option<&Group>) -> Markup {
    let of = group.zip(model::id(version).version);
    html! { @for alias in of.iter().flat_map(|(group, number)| group.status.aliases_of(*number)) { code { "@" (alias) } " " } }
}

/// In the colours of the states.
fn badge(approval: Approval) -> Markup {
    let class = match approval {
        Approval::Pending => "state queued",
        Approval::Approved => "state succeeded",
        Approval::Rejected => "state failed",
    };
    html! { span class=(class) { (approval) } }
}

/// Links to the decisions that would change something.
fn decisions(visit: &Visit, version: &Version) -> Markup {
    if !visit.may(api::caller::Role::Approver, KIND_MODEL, &version.id) {
        return html! {};
    }
    let (path, approval) = (path_of(KIND_MODEL, &version.id), model::approval(version));
    html! {
        @if approval != Approval::Approved { a.button href={ (path) "/approve" } { "Approve" } }
        @if approval != Approval::Rejected { a.button href={ (path) "/reject" } { "Reject" } }
    }
}

/// A link to the rollback of an endpoint, if it has served another model or is trying one.
pub(crate) fn rollback(visit: &Visit, endpoint: &EndpointRecord) -> Markup {
    let can = !endpoint.status.earlier.is_empty() || endpoint.status.rollout().is_some();
    html! { @if can && visit.may_change(KIND_ENDPOINT, &endpoint.id) { a.button href={ (path_of(KIND_ENDPOINT, &endpoint.id)) "/rollback" } { "Roll back" } } }
}
