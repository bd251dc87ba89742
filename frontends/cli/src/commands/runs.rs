//! `cluster runs` and `cluster experiments`. The run list combines jobs, commands and runs logged
//! from outside the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT, RUN_KINDS};
use clap::Args;
use client::{ClientError, ClusterClient, Experiment};
use coordinator_core::kinds::run::Run;
use coordinator_core::kinds::{RecordOf, experiment};
use serde_json::{Value, json};

use super::jobs::list::{differing_hyperparameters, find_shadowed_ids, format_values};
use super::listing::{ListEntry, ListFlags, ListLayout, MAX_IDS_PER_CONDITION, column_title};
use crate::args::GlobalArgs;
use crate::error::{ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// Longer names are truncated in tables.
const MAX_NAME_CHARS: usize = 40;
/// The number of metric columns, unless the user chooses the metrics.
const DEFAULT_METRIC_COLUMNS: usize = 3;

/// Arguments of `cluster runs`.
#[derive(Debug, Args)]
pub struct RunsArgs {
    /// List only runs whose name, id, program, algorithm or reason contains this text.
    text: Option<String>,
    /// List only this experiment's runs.
    #[arg(long, value_name = "NAME")]
    experiment: Option<String>,
    /// List the runs deleted through MLflow instead. MLflow can restore them.
    #[arg(long)]
    discarded: bool,
    #[command(flatten)]
    listing: ListFlags,
}

/// Arguments of `cluster experiments`.
#[derive(Debug, Args)]
pub struct ExperimentsArgs {
    /// List only experiments whose name contains this text.
    text: Option<String>,
    /// List the experiments deleted through MLflow instead. MLflow can restore them.
    #[arg(long)]
    discarded: bool,
    #[command(flatten)]
    listing: ListFlags,
}

/// Adds the filters that both commands share. Returns whether the user has filtered the list.
fn add_filters(query: &mut Query, text: Option<&str>, discarded: bool) -> bool {
    query.filter.extend(text.map(|text| Condition::new("text", Operator::Contains, text)));
    let is_filtered = discarded || !query.filter.is_empty();
    // "Discarded" means deleted through MLflow. Hide such records, unless the user filters on that.
    if discarded || query.filter.iter().all(|condition| condition.field != "discarded") {
        query.filter.push(Condition::new("discarded", Operator::Equal, discarded));
    }
    is_filtered
}

pub async fn list_runs(global: &GlobalArgs, args: &RunsArgs) -> Result<()> {
    let mut query = args.listing.to_query(&RUN_KINDS)?;
    let client = RecordReader::find(global).await?;
    if let Some(name) = &args.experiment {
        let lookup = match client.experiment_named(name).await {
            Err(not_found @ ClientError::NotFound(_)) => {
                client.experiment(name).await.or(Err(not_found))
            }
            result => result,
        };
        query.filter.push(Condition::new("experiment", Operator::Equal, lookup?.id));
    }

    let is_filtered = add_filters(&mut query, args.text.as_deref(), args.discarded);
    let table = RunTable { is_filtered, shows_experiment: args.experiment.is_none() };
    args.listing.print(global, &client, query, &table).await
}

struct RunTable {
    is_filtered: bool,
    shows_experiment: bool,
}

/// Returns the `--json` form of a run.
fn run_to_json(run: &Run) -> Value {
    let (metrics, not_finite) = api::metrics::split_non_finite(run.metrics.clone());
    json!({
        "kind": run.kind,
        "id": run.id,
        "name": run.name,
        "user": run.user,
        "experiment": run.experiment,
        "state": run.phase,
        "reason": run.reason,
        "created_ms": run.created_ms,
        "ended_ms": run.ended_ms,
        "parameters": run.parameters,
        "metrics": metrics,
        "not_finite": not_finite,
        "tags": run.tags,
    })
}

impl ListLayout for RunTable {
    fn to_json(&self, entry: &ListEntry) -> Result<Value> {
        let run = Run::from_json(&entry.kind, entry.json.get().as_bytes());
        Ok(run_to_json(&run.or_internal(format!("cannot read run `{}`", entry.envelope.id))?))
    }

    async fn print_table(
        &self,
        client: &ClusterClient,
        entries: &[ListEntry],
        fields: &[String],
    ) -> Result<()> {
        let mut fields: Vec<&str> = fields.iter().map(String::as_str).collect();
        fields.retain(|field| !["title", "experiment", "duration"].contains(field));
        if !fields.iter().any(|field| field.starts_with("metrics.")) {
            fields.extend(common_metrics(entries));
        }

        // An id that a newer run has reused as its name is shown as `@ID`.
        let shadowed_ids = find_shadowed_ids(client, entries).await?;
        let mut varying_parameters = differing_hyperparameters(entries);
        varying_parameters.retain(|name| !fields.contains(name));
        let titles =
            experiment_titles(client, if self.shows_experiment { entries } else { &[] }).await?;

        let mut header = vec!["name", "id", "kind"];
        header.extend(self.shows_experiment.then_some("experiment").into_iter().chain(["state"]));
        header.extend(fields.iter().map(|field| column_title(field)).chain(["created", "took"]));
        header.extend((!varying_parameters.is_empty()).then_some("parameters"));

        let format_row = |entry: &ListEntry| {
            let ListEntry { kind, envelope, row, .. } = entry;
            let clipped_cell =
                |text: &str| output::truncate(&output::sanitize(text), MAX_NAME_CHARS);
            let id_prefix =
                if shadowed_ids.contains(&(kind.clone(), envelope.id.clone())) { "@" } else { "" };
            let mut cells = vec![
                clipped_cell(&entry.format_field("title")),
                format!("{id_prefix}{}", envelope.id),
                kind.clone(),
            ];
            let experiment_id = entry.format_field("experiment");
            cells.extend(
                self.shows_experiment
                    .then(|| clipped_cell(titles.get(&experiment_id).unwrap_or(&experiment_id))),
            );
            cells.push(row.phase.to_string());
            cells.extend(fields.iter().map(|field| clipped_cell(&entry.format_field(field))));
            cells.extend([
                output::format_ago(row.created_ms),
                format_duration(row.created_ms, row.ended_ms),
            ]);
            let parameters =
                || format_values(entry, &varying_parameters).unwrap_or_else(|| "-".into());
            cells.extend((!varying_parameters.is_empty()).then(parameters));
            cells
        };

        let empty_message = match self.is_filtered {
            true => "no runs match",
            false => {
                "no runs: start one with `cluster submit` or `cluster run`, or log one with MLflow"
            }
        };
        let projects = entries.iter().map(|it| it.envelope.project());
        output::print_table_with_projects(
            &header,
            entries.iter().map(format_row).collect(),
            projects,
            empty_message,
        );
        Ok(())
    }
}

fn format_duration(created_ms: u64, ended_ms: Option<u64>) -> String {
    let format_span = |end_ms: u64| {
        output::format_duration(Duration::from_millis(end_ms.saturating_sub(created_ms)))
    };
    ended_ms.map_or_else(|| "-".into(), format_span)
}

/// Returns the metrics that the most runs have, preferring validation metrics in a tie.
fn common_metrics(entries: &[ListEntry]) -> impl Iterator<Item = &str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for field in entries.iter().flat_map(|entry| entry.row.columns.keys()) {
        if field.starts_with("metrics.") {
            *counts.entry(field).or_default() += 1;
        }
    }

    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(field, count)| Reverse((*count, column_title(field).contains("val"))));
    counts.into_iter().take(DEFAULT_METRIC_COLUMNS).map(|(field, _)| field)
}

/// Returns the titles of these runs' experiments, by experiment id.
async fn experiment_titles(
    client: &ClusterClient,
    entries: &[ListEntry],
) -> Result<BTreeMap<String, String>> {
    let ids: BTreeSet<String> =
        entries.iter().map(|entry| entry.format_field("experiment")).collect();
    let mut titles = BTreeMap::new();
    for ids in Vec::from_iter(ids).chunks(MAX_IDS_PER_CONDITION) {
        let filter = vec![Condition::new("id", Operator::In, ids)];
        let (page, _) = client.experiments_page(&Query { filter, ..Query::default() }).await?;
        titles.extend(page.into_iter().map(|experiment| (experiment.id, experiment.title)));
    }
    Ok(titles)
}

/// Returns the tracking details that `cluster job` prints for any run, other than its parameters
/// and metrics.
pub(super) async fn tracking_details(
    client: &ClusterClient,
    run: &Run,
) -> Result<Vec<(&'static str, String)>> {
    let mut details = Vec::new();
    details.extend(run.tracking.title.clone().map(|title| ("run name", title)));
    if run.experiment != DEFAULT_EXPERIMENT {
        details.push(("experiment", client.experiment(&run.experiment).await?.title));
    }
    details.extend(
        run.tracking.is_discarded.then(|| ("discarded", "yes; MLflow can restore it".into())),
    );
    Ok(details)
}

/// `cluster job` for a run outside the cluster.
pub(super) async fn show_external_run(
    global: &GlobalArgs,
    client: &ClusterClient,
    run: &Run,
) -> Result<()> {
    if global.json {
        output::print_json(&run_to_json(run));
        return Ok(());
    }

    let mut lines: Vec<(&str, String)> = vec![("id", run.id.clone())];
    lines.extend(tracking_details(client, run).await?);
    lines.extend([
        ("state", run.phase.to_string()),
        ("started", output::format_ago(run.created_ms)),
        ("user", run.user.clone()),
        ("tags", super::tag::format_tags(&run.tags)),
    ]);
    lines.extend(run.ended_ms.map(|_| ("took", format_duration(run.created_ms, run.ended_ms))));
    lines.extend(
        run.metrics.iter().map(|(name, value)| (name.as_str(), output::format_metric(*value))),
    );

    print_pairs(lines.into_iter().filter(|(_, text)| !text.is_empty()));
    print_parameters(&run.parameters);
    Ok(())
}

/// Prints one name and value per line.
pub(super) fn print_pairs(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) {
    for (key, value) in pairs {
        output::print_line(&format!(
            "{:<20} {}",
            output::sanitize(key.as_ref()),
            output::sanitize(value.as_ref())
        ));
    }
}

/// Prints the parameters after a blank line, if there are any.
pub(super) fn print_parameters(parameters: &BTreeMap<String, String>) {
    if !parameters.is_empty() {
        output::print_line("");
        print_pairs(parameters);
    }
}

pub async fn list_experiments(global: &GlobalArgs, args: &ExperimentsArgs) -> Result<()> {
    let mut query = args.listing.to_query(&[KIND_EXPERIMENT])?;
    add_filters(&mut query, None, args.discarded);
    // Filter on `title`, because the `text` field would also match ids and the reason.
    query
        .filter
        .extend(args.text.as_deref().map(|it| Condition::new("title", Operator::Contains, it)));

    // An experiment record's `name` holds its id. The name that users see is `title`.
    for field in query.filter.iter_mut().map(|it| &mut it.field).chain(&mut query.order) {
        if field == "name" {
            "title".clone_into(field);
        }
    }

    args.listing.print(global, &RecordReader::find(global).await?, query, &ExperimentTable).await
}

struct ExperimentTable;

impl ListLayout for ExperimentTable {
    fn to_json(&self, entry: &ListEntry) -> Result<Value> {
        let record: RecordOf<experiment::ExperimentKind> =
            entry.record().or_internal("cannot read an experiment")?;
        let Experiment { id, title, user, created_ms, updated_ms, is_discarded, tags, .. } =
            record.into();
        Ok(json!({
            "id": id,
            "name": title,
            "user": user,
            "created_ms": created_ms,
            "updated_ms": updated_ms,
            "discarded": is_discarded,
            "tags": tags,
        }))
    }

    async fn print_table(
        &self,
        _: &ClusterClient,
        entries: &[ListEntry],
        _: &[String],
    ) -> Result<()> {
        let format_row = |entry: &ListEntry| {
            let id = entry.envelope.id.clone();
            let tags = super::tag::format_tags(&entry.envelope.tags);
            let created = output::format_ago(entry.row.created_ms);
            let tags = output::truncate(&tags, 80);
            vec![entry.format_field("title"), id, entry.format_field("user"), created, tags]
        };

        let header = ["name", "id", "user", "created", "tags"];
        let rows = entries.iter().map(format_row).collect();
        let projects = entries.iter().map(|it| it.envelope.project());
        output::print_table_with_projects(&header, rows, projects, "no experiments match");
        Ok(())
    }
}
