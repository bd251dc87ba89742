//! The table of all runs. It reads only the fields that it shows, and everything that the user chooses is in its address.

pub(crate) mod columns;
mod export;
mod folded;

use std::collections::BTreeSet;

use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::shown::clip;
use api::tracking::RUN_KINDS;
use client::{Entry, Experiment, Waits};
use maud::{Markup, html};
use serde::Deserialize;
use serde_json::Value;

use self::columns::{GENERAL, METRICS, PARAMETERS, Row, TAGS, Titles};
pub(crate) use self::export::export;
use self::folded::AS_OF;
pub(crate) use self::folded::Folded;
use crate::list::List;
use crate::page::{Page, Result, command_line};
use crate::parts::{self, path_of};
use crate::records::UNFOLDED;
use crate::visit::{Fields, Visit};

const PATH: &str = "/runs";
const ASSETS: [&str; 2] = ["runs.css", "runs.js"];
const PARENT: &str = "tags.mlflow.parentRunId";
/// The last one is no state: it stands for the runs that were deleted with MLflow.
const STATES: [&str; 8] =
    ["queued", "starting", "running", "stopping", "stopped", "succeeded", "failed", "discarded"];
/// Metrics, parameters and tags that the menu offers of each. Others can be typed.
const OFFERED_MAX: usize = 2_000;

/// Asks for the runs that the fields `experiment`, `state` and `filter` select.
pub(crate) fn query(fields: &Fields) -> Result<Query> {
    let mut query = List { path: PATH, fields }.query(&RUN_KINDS)?;
    let is_discarded = fields.get("state") == Some("discarded");
    if !query.filter.iter().any(|condition| condition.field == "discarded") || is_discarded {
        let operator = if is_discarded { Operator::NotEqual } else { Operator::Equal };
        query.filter.push(Condition::new("discarded", operator, Value::Null));
    }
    for field in ["experiment", "state"] {
        let value = fields.get(field).filter(|_| field != "state" || !is_discarded);
        query.filter.extend(value.map(|value| Condition::new(field, Operator::Equal, value)));
    }
    Ok(query)
}

/// Asks for the runs with these ids.
pub(crate) fn query_ids(ids: Vec<&str>) -> Query {
    let (kinds, filter) = (RUN_KINDS.map(str::to_owned), Condition::new("id", Operator::In, ids));
    Query { kinds: kinds.into(), filter: vec![filter], ..Query::default() }
}

/// Those fields of an address that say which runs match.
pub(crate) fn matching(fields: &Fields) -> Fields {
    fields.only(&["experiment", "state", "filter"])
}

/// Some fields of one page of runs, and the cursor of the next page.
pub(crate) async fn rows(
    visit: &Visit,
    query: &Query,
    fields: &[String],
) -> Result<(Vec<Row>, Option<String>)> {
    let (rows, next) = visit.client.cells(query, fields).await?;
    Ok((rows.into_iter().map(Row).collect(), next))
}

fn titles(experiments: &[Experiment]) -> Titles<'_> {
    experiments.iter().map(|it| (it.id.as_str(), it.title.as_str())).collect()
}

/// One page.
struct Table {
    query: Query,
    columns: Vec<String>,
    /// The fields that its runs have.
    known: Vec<String>,
    rows: Vec<Row>,
    /// The runs in which they are nested.
    parents: Vec<Row>,
    next: Option<String>,
    waits: Waits,
    /// Whether it shows the first metric of each run, because they have none in common.
    has_quality: bool,
    /// Its address. Links keep the default columns in `shown`, so that these do not change with the page or the order.
    fields: Fields,
}

impl Table {
    /// `also`: conditions that are not in the address.
    async fn read(visit: &Visit, fields: &Fields, also: Vec<Condition>) -> Result<Self> {
        let mut query = query(fields)?;
        query.filter.extend(also);
        let mut seen = BTreeSet::new();
        let name = if fields.get("column").is_some() { "column" } else { "shown" };
        let chosen: Vec<&str> = fields.all(name).filter(|it| seen.insert(*it)).collect();
        columns::check(&chosen)?;
        let known = visit.client.fields(&query).await?;
        let wanted =
            if chosen.is_empty() { columns::candidates(&query, &known) } else { chosen.clone() };
        let scores = if name == "column" { Vec::new() } else { columns::of_quality(&known) };
        let wanted = columns::fields_for(
            wanted.into_iter().chain([PARENT]).chain(scores.iter().map(String::as_str)),
        );
        let (page, next) = rows(visit, &query, &wanted).await?;
        let mut columns: Vec<String> = chosen.iter().map(|it| (*it).to_owned()).collect();
        let mut fields = fields.clone();
        if chosen.is_empty() {
            columns = columns::defaults(&query, &page);
            fields.0.extend(columns.iter().map(|column| ("shown".to_owned(), column.clone())));
        }
        columns.retain(|column| column != "title" && column != "state");
        let parents: Vec<&str> =
            page.iter().map(|row| row.text(PARENT)).filter(|id| !id.is_empty()).collect();
        let parents = match parents.is_empty() {
            true => Vec::new(),
            false => rows(visit, &query_ids(parents), &["title".to_owned()]).await?.0,
        };
        let has_quality = !scores.is_empty() && !columns.iter().any(|it| it.starts_with(METRICS));
        let has_queued = page.iter().any(|row| row.text("state") == "queued");
        let waits =
            if has_queued { crate::explained::waits(visit).await } else { Waits::default() };
        Ok(Self { query, columns, known, rows: page, parents, next, waits, has_quality, fields })
    }

    fn name(&self, row: &Row) -> Markup {
        let link = |row: &Row, chars| html! { a href=(path_of(row.text("kind"), row.text("id"))) { (parts::clipped(row.text("title"), chars)) } };
        let parent = self.parents.iter().find(|parent| parent.text("id") == row.text(PARENT));
        html! {
            th.nested[parent.is_some()] scope="row" {
                (link(row, 48))
                @if let Some(parent) = parent { small.muted { " in " (link(parent, 20)) } }
            }
        }
    }

    fn show(&self, titles: &Titles<'_>) -> Markup {
        let list = List { path: PATH, fields: &self.fields };
        let heading = |field: &str, (name, sort): (&str, Option<&str>)| {
            let order = Some(list.order()).filter(|(order, _)| *order == field);
            html! {
                th.number[columns::is_numeric(field)] scope="col"
                    aria-sort=[order.map(|(_, is_down)| if is_down { "descending" } else { "ascending" })] {
                    @if let Some(sort) = sort { small { (sort) " " } }
                    (list.heading(parts::clipped(name, 32), field))
                }
            }
        };
        html! {
            form #runs action="/compare" {
                .card.flush { .scroll tabindex="0" role="group" aria-label="Runs" { table.runs {
                    thead { tr {
                        td { input #tick-page type="checkbox" aria-label="Tick all runs of this page"; }
                        (heading("title", ("Name", None)))
                        (heading("state", ("State", None)))
                        @if self.has_quality { th scope="col" { "Quality" } }
                        @for column in &self.columns { (heading(column, columns::heading(column))) }
                    } }
                    tbody { @for row in &self.rows {
                        tr id={ "run-" (row.text("id")) } {
                            td { input type="checkbox" name="run" value=(row.text("id")) aria-label={ "Tick " (clip(row.text("title"), 80)) }; }
                            (self.name(row))
                            td { @if let Ok(phase) = Phase::deserialize(Value::from(row.text("state"))) { (parts::state(phase)) }
                                @let wait_reason = self.waits.reason(row.text("kind"), row.text("id"), "");
                                @if !wait_reason.is_empty() { small.why { (parts::sentence(&clip(&wait_reason, 300))) } }
                            }
                            @if self.has_quality { td { (crate::quality::cell(&row.0)) } }
                            @for column in &self.columns { (row.cell(column, titles)) }
                        }
                    } }
                } } }
                #ticked data-keep hidden {
                    span role="status" {}
                    button.primary { "Compare" }
                    button.quiet type="reset" { "Clear" }
                }
            }
            (list.pages(self.next.as_deref()))
        }
    }

    fn actions(&self) -> Markup {
        html! {
            a.button href=(matching(&self.fields).with("all", Some("1")).at("/compare")) { "Compare all that match" }
            a.button href=(self.fields.with("cursor", None).at("/runs.csv")) { "Export CSV" }
        }
    }

    fn menu(&self, fields: &Fields) -> Markup {
        let general = GENERAL.iter().map(|(field, _)| *field);
        let mut groups = vec![("Shown", Vec::from_iter(self.columns.iter().map(String::as_str)))];
        let is_hidden = |field: &&str| !self.columns.iter().any(|column| column == field);
        groups.push(("General", general.filter(is_hidden).collect()));
        for (title, prefix) in [("Metrics", METRICS), ("Parameters", PARAMETERS), ("Tags", TAGS)] {
            let known =
                self.known.iter().map(String::as_str).filter(|field| field.starts_with(prefix));
            groups.push((title, known.filter(is_hidden).take(OFFERED_MAX).collect()));
        }
        let others =
            fields.only(&["experiment", "state", "filter", "sort", "cursor", UNFOLDED, AS_OF]);
        html! {
            details.menu #columns {
                summary.button { "Columns" }
                form.card action=(PATH) {
                    (hidden(&others))
                    // With it, a choice of no column is a choice, too.
                    input type="hidden" name="column" value="title";
                    input #find-column type="text" aria-label="Find a column" placeholder="Find a column" autocomplete="off";
                    .choices { @for (index, (title, fields)) in groups.iter().enumerate() { @if !fields.is_empty() {
                        fieldset {
                            legend { (title) }
                            @for field in fields {
                                label { input type="checkbox" name="column" value=(field) checked[index == 0]; (clip(columns::heading(field).0, 80)) }
                            }
                        }
                    } } }
                    input type="text" name="column" aria-label="Another column" placeholder="Another one, such as tags.team";
                    .row { button.primary { "Apply" } a href=(others.at(PATH)) { "Default columns" } }
                }
            }
        }
    }
}

fn hidden(fields: &Fields) -> Markup {
    html! { @for (name, value) in &fields.0 { input type="hidden" name=(name) value=(value); } }
}

fn search(fields: &Fields, experiments: &[Experiment]) -> Markup {
    let (experiment, state) = (fields.get("experiment"), fields.get("state"));
    let is_chosen = |it: &Experiment| Some(it.id.as_str()) == experiment;
    html! {
        form.row.grow role="search" action=(PATH) {
            select name="experiment" aria-label="Experiment" {
                option value="" { "All experiments" }
                @for it in experiments.iter().filter(|it| !it.is_discarded || is_chosen(it)) {
                    option value=(it.id) selected[is_chosen(it)] { (clip(&it.title, 60)) }
                }
                @if let Some(other) = experiment.filter(|_| !experiments.iter().any(is_chosen)) { option selected { (other) } }
            }
            select name="state" aria-label="State" {
                option value="" { "Any state" }
                @for it in STATES { option selected[state == Some(it)] { (it) } }
            }
            input.grow type="search" name="filter" aria-label="Filter" value=[fields.get("filter")] spellcheck="false"
                placeholder="A word, or metrics.loss < 0.5 and hyperparameters.lr = 0.01";
            (hidden(&fields.only(&["sort", "column"])))
            button { "Filter" }
        }
    }
}

/// These words and the option that names an experiment. Without `=`, a title such as `-a` would be an option.
fn in_experiment(words: &[&str], title: &str) -> Vec<String> {
    let option = match title.starts_with('-') {
        true => vec![format!("--experiment={title}")],
        false => vec!["--experiment".to_owned(), title.to_owned()],
    };
    words.iter().map(|word| (*word).to_owned()).chain(option).collect()
}

fn command(fields: &Fields, titles: &Titles<'_>) -> Vec<String> {
    let mut words = match fields.get("experiment") {
        Some(id) => in_experiment(&["runs"], titles.get(id).copied().unwrap_or(id)),
        None => vec!["runs".to_owned()],
    };
    match fields.get("state") {
        Some("discarded") => words.push("--discarded".to_owned()),
        Some(state) => words.extend(["--state", state].map(str::to_owned)),
        None => {}
    }
    words.into_iter().chain(List { path: PATH, fields }.flags()).collect()
}

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let fields = &visit.query;
    let folded = Folded::read(&visit, fields).await?;
    let (table, experiments, searches) = tokio::join!(
        Table::read(&visit, &folded.fields, folded.conditions()),
        visit.client.experiments(),
        folded.show(&visit),
    );
    let (experiments, searches) = (experiments?, searches?);
    let is_folded = !searches.0.is_empty();
    let titles = titles(&experiments);
    let filled = table.as_ref().ok().filter(|table| !table.rows.is_empty());
    let body = html! {
        @if table.is_ok() && filled.is_none() && fields.0.is_empty() && !is_folded {
            (parts::empty(
                "No runs yet",
                "Every job and every command is a run. MLflow's clients log here after `eval \"$(cluster env)\"`.",
                "cluster example digits\ncluster submit digits/job.toml --experiment digits\ncluster run -- python train.py",
            ))
        } @else {
            .toolbar data-keep { (search(fields, &experiments)) @if let Some(table) = filled { (table.menu(fields)) } }
            (searches)
            @match (&table, filled) {
                (_, Some(table)) => (table.show(&titles)),
                (Ok(_), None) if is_folded => p.card.muted { "There are no other runs." },
                (Ok(_), None) => p.card.muted { "No run matches. " a href=(PATH) { "Show all runs" } },
                (Err(problem), _) => {
                    (parts::mistake(&problem.message))
                    p.muted { @if fields.get("filter").is_some() { "To search for signs such as < or =, put the text in quotes. " } a href=(PATH) { "Show all runs" } }
                }
            }
        }
    };
    let mut page = Page::new("Runs", body).placed(PATH, command(fields, &titles));
    page.assets = ASSETS.into();
    page.actions = html! {
        @if let Some(table) = filled { (table.actions()) }
        @if visit.may_create() { a.button.primary href="/new/job" { "New job" } }
    };
    page.is_live = table.is_ok();
    Ok(Page { status: table.err().map_or(page.status, |problem| problem.status), ..page })
}

/// The pictures of an experiment: its newest runs.
pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let fields = Fields::default().with("experiment", Some(&entry.envelope.id));
    let folded = Folded::read(visit, &Fields::default()).await?;
    let mut table = Table::read(visit, &fields, folded.conditions()).await?;
    // The next pages are those of the table of all runs, which folds nothing in an experiment.
    let has_more = table.next.take().is_some();
    let all = query(&fields)?;
    let (all, _) = rows(visit, &all, &["state".to_owned()]).await?;
    let has_folded =
        all.iter().any(|one| table.rows.iter().all(|it| it.text("id") != one.text("id")));
    let title = entry.cell("title");
    page.body = html! {
        @if table.rows.is_empty() && !has_folded {
            (parts::empty(
                "No runs to show",
                "Name the experiment when you start a run, or with `mlflow.set_experiment`.",
                &command_line(&in_experiment(&["submit", "job.toml"], &title)),
            ))
        } @else {
            .row { h2 { "Runs" } .actions { a.button href=(fields.at(PATH)) { "Filter and choose columns" } (table.actions()) } }
            @if !table.rows.is_empty() { (table.show(&Titles::new())) }
            @if has_more || has_folded {
                p.muted #folded {
                    @if has_folded { "Trials are listed under their tuning job, and checks under their monitor. " }
                    a href=(fields.at(PATH)) { "Show all runs of this experiment" }
                }
            }
        }
    };
    page.command = in_experiment(&["runs"], &title);
    page.assets.extend(ASSETS);
    page.is_live = true;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_title_of_an_experiment_is_no_option() {
        let fields = Fields::parse(b"experiment=7&state=failed");
        assert_eq!(
            command(&fields, &[("7", "-a")].into()).join(" "),
            "runs --experiment=-a --state failed"
        );
    }
}
