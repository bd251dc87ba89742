//! The runs table. Only the displayed fields are read, and all user choices are stored in the URL.

pub(crate) mod columns;
mod export;
mod hidden_runs;

use std::collections::BTreeSet;

use api::display::truncate;
use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::tracking::RUN_KINDS;
use client::{Experiment, ListEntry, WaitReasons};
use maud::{Html, html};
use serde::Deserialize;
use serde_json::Value;

use self::columns::{
    ExperimentTitles, GENERAL_COLUMNS, METRIC_PREFIX, PARAMETER_PREFIX, RunRow, TAG_PREFIX,
};
pub(crate) use self::export::export_csv;
use self::hidden_runs::AS_OF_PARAM;
pub(crate) use self::hidden_runs::HiddenRuns;
use crate::context::{FormFields, RequestContext};
use crate::list::ListView;
use crate::page::{Page, Result, format_command_line};
use crate::parts::{self, is_blank, record_path};
use crate::records::SHOW_TRIALS_PARAM;

const PATH: &str = "/runs";
const ASSETS: [&str; 2] = ["runs.css", "runs.js"];
const PARENT_FIELD: &str = "tags.mlflow.parentRunId";
/// The number of a run's rules that have found a problem.
const FINDINGS_FIELD: &str = "findings";
/// `discarded` is not a real state: it selects runs that were deleted through MLflow.
const STATES: [&str; 8] =
    ["queued", "starting", "running", "stopping", "stopped", "succeeded", "failed", "discarded"];
/// The column menu lists up to this many each of metrics, parameters and tags. Others can be typed
/// in.
const MAX_MENU_FIELDS: usize = 2_000;

/// Builds the query for the runs selected by the `experiment`, `state` and `filter` URL parameters.
pub(crate) fn build_query(fields: &FormFields) -> Result<Query> {
    let mut query = ListView { path: PATH, fields }.query(&RUN_KINDS)?;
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

/// Builds a query for the runs with these ids.
pub(crate) fn query_by_ids(ids: Vec<&str>) -> Query {
    let kinds = RUN_KINDS.map(str::to_owned);
    let filter = Condition::new("id", Operator::In, ids);
    Query { kinds: kinds.into(), filter: vec![filter], ..Query::default() }
}

/// Returns the URL parameters that determine which runs match.
pub(crate) fn selection_params(fields: &FormFields) -> FormFields {
    fields.select(&["experiment", "state", "filter"])
}

/// Reads `fields` for one page of runs. Also returns the next page's cursor.
pub(crate) async fn read_rows(
    context: &RequestContext,
    query: &Query,
    fields: &[String],
) -> Result<(Vec<RunRow>, Option<String>)> {
    let (rows, next_cursor) = context.client.run_field_values(query, fields).await?;
    Ok((rows.into_iter().map(RunRow).collect(), next_cursor))
}

fn experiment_titles(experiments: &[Experiment]) -> ExperimentTitles<'_> {
    experiments.iter().map(|it| (it.id.as_str(), it.title.as_str())).collect()
}

/// One page of the runs table.
struct RunsTable {
    query: Query,
    columns: Vec<String>,
    /// The fields that the matching runs have.
    available_fields: Vec<String>,
    rows: Vec<RunRow>,
    /// The parents of nested runs.
    parents: Vec<RunRow>,
    next_cursor: Option<String>,
    wait_reasons: WaitReasons,
    /// Whether to show each run's top quality metric, because the runs have no metric in common.
    shows_quality_column: bool,
    /// The URL parameters. The default columns depend on the rows of the page, so links repeat them
    /// in the `shown` parameter. This keeps the columns the same after paging or sorting.
    fields: FormFields,
}

impl RunsTable {
    /// Reads the page that `fields` selects. `extra_conditions` are filters that are not part of
    /// the URL.
    async fn read(
        context: &RequestContext,
        fields: &FormFields,
        extra_conditions: Vec<Condition>,
    ) -> Result<Self> {
        let mut query = build_query(fields)?;
        query.filter.extend(extra_conditions);

        let mut seen = BTreeSet::new();
        // `column` holds the user's own selection, and `shown` the defaults from an earlier page.
        let column_param = if fields.get("column").is_some() { "column" } else { "shown" };
        let selected_columns: Vec<&str> =
            fields.get_all(column_param).filter(|it| seen.insert(*it)).collect();
        columns::validate_selection(&selected_columns)?;

        let available_fields = context.client.run_field_names(&query).await?;
        let requested_fields = if selected_columns.is_empty() {
            columns::default_candidates(&query, &available_fields)
        } else {
            selected_columns.clone()
        };
        let quality_fields = if column_param == "column" {
            Vec::new()
        } else {
            columns::quality_fields(&available_fields)
        };
        let requested_fields = columns::with_required_fields(
            requested_fields
                .into_iter()
                .chain([PARENT_FIELD, FINDINGS_FIELD])
                .chain(quality_fields.iter().map(String::as_str)),
        );
        let (page_rows, next_cursor) = read_rows(context, &query, &requested_fields).await?;

        let mut columns: Vec<String> = selected_columns.iter().map(|it| (*it).to_owned()).collect();
        let mut fields = fields.clone();
        if selected_columns.is_empty() {
            columns = columns::choose_defaults(&query, &page_rows);
            fields.0.extend(columns.iter().map(|column| ("shown".to_owned(), column.clone())));
        }
        columns.retain(|column| column != "title" && column != "state");

        let parent_ids: Vec<&str> = page_rows
            .iter()
            .map(|row| row.text(PARENT_FIELD))
            .filter(|id| !id.is_empty())
            .collect();
        let parents = match parent_ids.is_empty() {
            true => Vec::new(),
            false => read_rows(context, &query_by_ids(parent_ids), &["title".to_owned()]).await?.0,
        };

        let shows_quality_column =
            !quality_fields.is_empty() && !columns.iter().any(|it| it.starts_with(METRIC_PREFIX));
        let has_queued = page_rows.iter().any(|row| row.text("state") == "queued");
        let wait_reasons = if has_queued {
            crate::annotations::wait_reasons(context).await
        } else {
            WaitReasons::default()
        };
        Ok(Self {
            query,
            columns,
            available_fields,
            rows: page_rows,
            parents,
            next_cursor,
            wait_reasons,
            shows_quality_column,
            fields,
        })
    }

    fn render_name_cell(&self, row: &RunRow) -> Html {
        let link = |row: &RunRow, max_chars| html! { a href=(record_path(row.text("kind"), row.text("id"))) { (parts::render_truncated(row.text("title"), max_chars)) } };
        let parent = self.parents.iter().find(|parent| parent.text("id") == row.text(PARENT_FIELD));
        html! {
            th.nested[parent.is_some()] scope="row" {
                (link(row, 48))
                @if let Some(parent) = parent { small.muted { " in " (link(parent, 20)) } }
            }
        }
    }

    fn render(&self, titles: &ExperimentTitles<'_>) -> Html {
        let list = ListView { path: PATH, fields: &self.fields };
        let heading = |field: &str, (name, category): (&str, Option<&str>)| {
            let order = Some(list.order()).filter(|(order, _)| *order == field);
            html! {
                th.number[columns::is_numeric(field)] scope="col"
                    aria-sort=[order.map(|(_, is_descending)| if is_descending { "descending" } else { "ascending" })] {
                    @if let Some(category) = category { small { (category) " " } }
                    (list.sortable_heading(parts::render_truncated(name, 32), field))
                }
            }
        };

        html! {
            form #runs action="/compare" {
                .card.flush { .scroll tabindex="0" role="group" aria-label="Runs" { table.runs {
                    thead { tr {
                        td { input #tick-page type="checkbox" aria-label="Select all runs on this page"; }
                        (heading("title", ("Name", None)))
                        (heading("state", ("State", None)))
                        @if self.shows_quality_column { th scope="col" { "Quality" } }
                        @for column in &self.columns { (heading(column, columns::heading(column))) }
                    } }
                    tbody { @for row in &self.rows {
                        tr id={ "run-" (row.text("id")) } {
                            td { input type="checkbox" name="run" value=(row.text("id")) aria-label={ "Tick " (truncate(row.text("title"), 80)) }; }
                            (self.render_name_cell(row))
                            td { @if let Ok(phase) = Phase::deserialize(Value::from(row.text("state"))) { (parts::state_badge(phase)) }
                                (render_findings(row))
                                @let wait_reason = self.wait_reasons.display_reason(row.text("kind"), row.text("id"), "");
                                @if !wait_reason.is_empty() { small.why { (parts::render_message(&truncate(&wait_reason, 300))) } }
                            }
                            @if self.shows_quality_column { td { (crate::quality::render_quality_cell(&row.0)) } }
                            @for column in &self.columns { (row.render_cell(column, titles)) }
                        }
                    } }
                } } }
                #ticked data-keep hidden {
                    span role="status" {}
                    button.primary { "Compare" }
                    button.quiet type="reset" { "Clear" }
                }
            }
            (list.pagination(self.next_cursor.as_deref()))
        }
    }

    fn render_actions(&self) -> Html {
        html! {
            a.button href=(selection_params(&self.fields).with("all", Some("1")).to_url("/compare")) { "Compare all that match" }
            a.button href=(self.fields.with("cursor", None).to_url("/runs.csv")) { "Export CSV" }
        }
    }

    fn render_column_menu(&self, fields: &FormFields) -> Html {
        let general_fields = GENERAL_COLUMNS.iter().map(|(field, _)| *field);
        let mut groups = vec![("Shown", Vec::from_iter(self.columns.iter().map(String::as_str)))];
        let is_hidden = |field: &&str| !self.columns.iter().any(|column| column == field);
        groups.push(("General", general_fields.filter(is_hidden).collect()));
        for (title, prefix) in
            [("Metrics", METRIC_PREFIX), ("Parameters", PARAMETER_PREFIX), ("Tags", TAG_PREFIX)]
        {
            let available_fields = self
                .available_fields
                .iter()
                .map(String::as_str)
                .filter(|field| field.starts_with(prefix));
            groups
                .push((title, available_fields.filter(is_hidden).take(MAX_MENU_FIELDS).collect()));
        }

        let other_params = fields.select(&[
            "experiment",
            "state",
            "filter",
            "sort",
            "cursor",
            SHOW_TRIALS_PARAM,
            AS_OF_PARAM,
        ]);
        html! {
            details.menu #columns {
                summary.button { "Columns" }
                form.card action=(PATH) {
                    (hidden_inputs(&other_params))
                    // Always submit one column, so that an empty selection does not fall back to
                    // the defaults.
                    input type="hidden" name="column" value="title";
                    input #find-column type="text" aria-label="Find a column" placeholder="Find a column" autocomplete="off";
                    .choices { @for (index, (title, fields)) in groups.iter().enumerate() { @if !fields.is_empty() {
                        fieldset {
                            legend { (title) }
                            @for field in fields {
                                label { input type="checkbox" name="column" value=(field) checked[index == 0]; (truncate(columns::heading(field).0, 80)) }
                            }
                        }
                    } } }
                    input type="text" name="column" aria-label="Another column" placeholder="Another one, such as tags.team";
                    .row { button.primary { "Apply" } a href=(other_params.to_url(PATH)) { "Default columns" } }
                }
            }
        }
    }
}

/// Marks a run whose rules have found a problem, and links to their evidence.
fn render_findings(row: &RunRow) -> Html {
    let count = row.0.get(FINDINGS_FIELD).and_then(Value::as_u64).unwrap_or_default();
    let path = record_path(row.text("kind"), row.text("id"));
    html! { @if count > 0 { " " a.state.warning href={ (path) "#rules" } { (api::format_count(count, "rule finding")) } } }
}

fn hidden_inputs(fields: &FormFields) -> Html {
    html! { @for (name, value) in &fields.0 { input type="hidden" name=(name) value=(value); } }
}

fn render_search_form(fields: &FormFields, experiments: &[Experiment]) -> Html {
    let experiment = fields.get("experiment");
    let state = fields.get("state");
    let is_selected = |it: &Experiment| Some(it.id.as_str()) == experiment;
    html! {
        form.row.grow role="search" action=(PATH) {
            select name="experiment" aria-label="Experiment" {
                option value="" { "All experiments" }
                @for candidate in experiments.iter().filter(|candidate| !candidate.is_discarded || is_selected(candidate)) {
                    option value=(candidate.id) selected[is_selected(candidate)] { (truncate(&candidate.title, 60)) }
                }
                @if let Some(unknown_id) = experiment.filter(|_| !experiments.iter().any(is_selected)) { option selected { (unknown_id) } }
            }
            select name="state" aria-label="State" {
                option value="" { "Any state" }
                @for state_name in STATES { option selected[state == Some(state_name)] { (state_name) } }
            }
            input.grow type="search" name="filter" aria-label="Filter" value=[fields.get("filter")] spellcheck="false"
                placeholder="A word, or metrics.loss < 0.5 and hyperparameters.lr = 0.01";
            (hidden_inputs(&fields.select(&["sort", "column"])))
            button { "Filter" }
        }
    }
}

/// Appends `--experiment` to `words`. A title such as `-a` needs the `=` form, or it would be
/// parsed as a flag.
fn with_experiment_flag(words: &[&str], title: &str) -> Vec<String> {
    let option = match title.starts_with('-') {
        true => vec![format!("--experiment={title}")],
        false => vec!["--experiment".to_owned(), title.to_owned()],
    };
    words.iter().map(|word| (*word).to_owned()).chain(option).collect()
}

fn cli_command(fields: &FormFields, titles: &ExperimentTitles<'_>) -> Vec<String> {
    let mut words = match fields.get("experiment") {
        Some(id) => with_experiment_flag(&["runs"], titles.get(id).copied().unwrap_or(id)),
        None => vec!["runs".to_owned()],
    };
    match fields.get("state") {
        Some("discarded") => words.push("--discarded".to_owned()),
        Some(state) => words.extend(["--state", state].map(str::to_owned)),
        None => {}
    }
    words.into_iter().chain(ListView { path: PATH, fields }.cli_flags()).collect()
}

pub(crate) async fn show_runs(context: RequestContext) -> Result<Page> {
    let fields = &context.query;
    let hidden_runs = HiddenRuns::read(&context, fields).await?;
    let (table, experiments, tuning_jobs) = tokio::join!(
        RunsTable::read(&context, &hidden_runs.fields, hidden_runs.conditions()),
        context.client.experiments(),
        hidden_runs.render_notice(&context),
    );
    let experiments = experiments?;
    let tuning_jobs = tuning_jobs?;

    let has_hidden_runs = !is_blank(&tuning_jobs);
    let titles = experiment_titles(&experiments);
    let non_empty_table = table.as_ref().ok().filter(|table| !table.rows.is_empty());
    let body = html! {
        @if table.is_ok() && non_empty_table.is_none() && fields.0.is_empty() && !has_hidden_runs {
            (parts::empty_state(
                "No runs yet",
                "Every job and every command is a run. MLflow's clients log here after `eval \"$(cluster env)\"`.",
                "cluster example digits\ncluster submit digits/job.toml --experiment digits\ncluster run -- python train.py",
            ))
        } @else {
            .toolbar data-keep { (render_search_form(fields, &experiments)) @if let Some(table) = non_empty_table { (table.render_column_menu(fields)) } }
            (tuning_jobs)
            @match (&table, non_empty_table) {
                (_, Some(table)) => (table.render(&titles)),
                (Ok(_), None) if has_hidden_runs => p.card.muted { "There are no other runs." },
                (Ok(_), None) => p.card.muted { "No run matches. " a href=(PATH) { "Show all runs" } },
                (Err(error), _) => {
                    (parts::error_notice(&error.message))
                    p.muted { @if fields.get("filter").is_some() { "To search for symbols such as < or =, put the text in quotes. " } a href=(PATH) { "Show all runs" } }
                }
            }
        }
    };

    let mut page =
        Page::new("Runs", body).with_section_and_command(PATH, cli_command(fields, &titles));
    page.assets = ASSETS.into();
    page.actions = html! {
        @if let Some(table) = non_empty_table { (table.render_actions()) }
        @if context.may_create() { a.button.primary href="/new/job" { "New job" } }
    };
    page.is_live = table.is_ok();
    Ok(Page { status: table.err().map_or(page.status, |error| error.status), ..page })
}

/// Fills an experiment's page with its newest runs.
pub(crate) async fn fill_experiment_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let fields = FormFields::default().with("experiment", Some(&entry.envelope.id));
    let hidden_runs = HiddenRuns::read(context, &FormFields::default()).await?;
    let mut table = RunsTable::read(context, &fields, hidden_runs.conditions()).await?;

    // Further pages are left to the main runs table, which hides no runs when filtered by
    // experiment.
    let has_more = table.next_cursor.take().is_some();
    let all_runs_query = build_query(&fields)?;
    let (all_rows, _) = read_rows(context, &all_runs_query, &["state".to_owned()]).await?;
    let has_hidden_runs =
        all_rows.iter().any(|row| table.rows.iter().all(|it| it.text("id") != row.text("id")));

    let title = entry.format_field("title");
    page.body = html! {
        @if table.rows.is_empty() && !has_hidden_runs {
            (parts::empty_state(
                "No runs to show",
                "Name the experiment when you start a run, or with `mlflow.set_experiment`.",
                &format_command_line(&with_experiment_flag(&["submit", "job.toml"], &title)),
            ))
        } @else {
            .row { h2 { "Runs" } .actions { a.button href=(fields.to_url(PATH)) { "Filter and choose columns" } (table.render_actions()) } }
            @if !table.rows.is_empty() { (table.render(&ExperimentTitles::new())) }
            @if has_more || has_hidden_runs {
                p.muted #folded {
                    @if has_hidden_runs { (hidden_runs::EXPLANATION) " " }
                    a href=(fields.to_url(PATH)) { "Show all runs of this experiment" }
                }
            }
        }
    };

    page.command = with_experiment_flag(&["runs"], &title);
    page.assets.extend(ASSETS);
    page.is_live = true;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn experiment_title_is_not_parsed_as_a_flag() {
        let fields = FormFields::parse(b"experiment=7&state=failed");
        assert_eq!(
            cli_command(&fields, &[("7", "-a")].into()).join(" "),
            "runs --experiment=-a --state failed"
        );
    }
}
