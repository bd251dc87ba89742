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

use super::jobs::list::{differing, hidden, values};
use super::listing::{Entry, IDS_MAX, Layout, Listing, title};
use crate::args::Global;
use crate::error::{Context, Result};
use crate::output;
use crate::reader::Reader;

/// Longer names are truncated in tables.
const NAME_CHARS_MAX: usize = 40;
/// The number of metric columns, unless the user chooses the metrics.
const METRICS_SHOWN: usize = 3;

/// Arguments of `cluster runs`.
#[derive(Debug, Args)]
pub struct Runs {
    /// List only runs whose name, id, program, algorithm or reason contains this text.
    text: Option<String>,
    /// List only this experiment's runs.
    #[arg(long, value_name = "NAME")]
    experiment: Option<String>,
    /// List the runs deleted through MLflow instead. MLflow can restore them.
    #[arg(long)]
    discarded: bool,
    #[command(flatten)]
    listing: Listing,
}

/// Arguments of `cluster experiments`.
#[derive(Debug, Args)]
pub struct Experiments {
    /// List only experiments whose name contains this text.
    text: Option<String>,
    /// List the experiments deleted through MLflow instead. MLflow can restore them.
    #[arg(long)]
    discarded: bool,
    #[command(flatten)]
    listing: Listing,
}

/// Adds the filters that both commands share. Returns whether the user has filtered the list.
fn narrow(query: &mut Query, text: Option<&str>, discarded: bool) -> bool {
    query.filter.extend(text.map(|text| Condition::new("text", Operator::Contains, text)));
    let is_narrowed = discarded || !query.filter.is_empty();
    if discarded || query.filter.iter().all(|condition| condition.field != "discarded") {
        query.filter.push(Condition::new("discarded", Operator::Equal, discarded));
    }
    is_narrowed
}

pub async fn list(global: &Global, args: &Runs) -> Result<()> {
    let mut query = args.listing.query(&RUN_KINDS)?;
    let client = Reader::find(global).await?;
    if let Some(name) = &args.experiment {
        let found = match client.experiment_named(name).await {
            Err(missing @ ClientError::NotFound(_)) => {
                client.experiment(name).await.or(Err(missing))
            }
            found => found,
        };
        query.filter.push(Condition::new("experiment", Operator::Equal, found?.id));
    }

    let is_narrowed = narrow(&mut query, args.text.as_deref(), args.discarded);
    let table = RunTable { is_narrowed, shows_experiment: args.experiment.is_none() };
    args.listing.print(global, &client, query, &table).await
}

struct RunTable {
    is_narrowed: bool,
    shows_experiment: bool,
}

/// Returns the `--json` form of a run.
fn document(run: &Run) -> Value {
    let (metrics, not_finite) = api::metrics::split(run.metrics.clone());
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

impl Layout for RunTable {
    fn json(&self, entry: &Entry) -> Result<Value> {
        let run = Run::read(&entry.kind, entry.json.get().as_bytes());
        Ok(document(&run.or_internal(format!("cannot read run `{}`", entry.envelope.id))?))
    }

    async fn table(
        &self,
        client: &ClusterClient,
        entries: &[Entry],
        fields: &[String],
    ) -> Result<()> {
        let mut fields: Vec<&str> = fields.iter().map(String::as_str).collect();
        fields.retain(|field| !["title", "experiment", "duration"].contains(field));
        if !fields.iter().any(|field| field.starts_with("metrics.")) {
            fields.extend(common_metrics(entries));
        }

        let (hidden, mut differing) = (hidden(client, entries).await?, differing(entries));
        differing.retain(|name| !fields.contains(name));
        let titles = titles(client, if self.shows_experiment { entries } else { &[] }).await?;

        let mut header = vec!["name", "id", "kind"];
        header.extend(self.shows_experiment.then_some("experiment").into_iter().chain(["state"]));
        header.extend(fields.iter().map(|field| title(field)).chain(["created", "took"]));
        header.extend((!differing.is_empty()).then_some("parameters"));

        let row = |entry: &Entry| {
            let Entry { kind, envelope, row, .. } = entry;
            let short = |text: &str| output::clip(&output::cell(text), NAME_CHARS_MAX);
            let mark = if hidden.contains(&(kind.clone(), envelope.id.clone())) { "@" } else { "" };
            let mut cells =
                vec![short(&entry.cell("title")), format!("{mark}{}", envelope.id), kind.clone()];
            let id = entry.cell("experiment");
            cells.extend(self.shows_experiment.then(|| short(titles.get(&id).unwrap_or(&id))));
            cells.push(row.phase.to_string());
            cells.extend(fields.iter().map(|field| short(&entry.cell(field))));
            cells.extend([output::ago(row.created_ms), took(row.created_ms, row.ended_ms)]);
            let parameters = || values(entry, &differing).unwrap_or_else(|| "-".into());
            cells.extend((!differing.is_empty()).then(parameters));
            cells
        };

        let empty = match self.is_narrowed {
            true => "no runs match",
            false => {
                "no runs: start one with `cluster submit` or `cluster run`, or log one with MLflow"
            }
        };
        let projects = entries.iter().map(|it| it.envelope.project());
        output::table_of_projects(&header, entries.iter().map(row).collect(), projects, empty);
        Ok(())
    }
}

fn took(created_ms: u64, ended_ms: Option<u64>) -> String {
    let span = |ended: u64| output::span(Duration::from_millis(ended.saturating_sub(created_ms)));
    ended_ms.map_or_else(|| "-".into(), span)
}

/// Returns the metrics that the most runs have, preferring validation metrics in a tie.
fn common_metrics(entries: &[Entry]) -> impl Iterator<Item = &str> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for field in entries.iter().flat_map(|entry| entry.row.columns.keys()) {
        if field.starts_with("metrics.") {
            *counts.entry(field).or_default() += 1;
        }
    }

    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(field, count)| Reverse((*count, title(field).contains("val"))));
    counts.into_iter().take(METRICS_SHOWN).map(|(field, _)| field)
}

/// Returns the titles of these runs' experiments, by experiment id.
async fn titles(client: &ClusterClient, entries: &[Entry]) -> Result<BTreeMap<String, String>> {
    let ids: BTreeSet<String> = entries.iter().map(|entry| entry.cell("experiment")).collect();
    let mut titles = BTreeMap::new();
    for ids in Vec::from_iter(ids).chunks(IDS_MAX) {
        let filter = vec![Condition::new("id", Operator::In, ids)];
        let (found, _) = client.experiments_page(&Query { filter, ..Query::default() }).await?;
        titles.extend(found.into_iter().map(|one| (one.id, one.title)));
    }
    Ok(titles)
}

/// Returns the tracking details that `cluster job` prints for any run, other than its parameters
/// and metrics.
pub(super) async fn facts(
    client: &ClusterClient,
    run: &Run,
) -> Result<Vec<(&'static str, String)>> {
    let mut facts = Vec::new();
    facts.extend(run.tracking.title.clone().map(|title| ("run name", title)));
    if run.experiment != DEFAULT_EXPERIMENT {
        facts.push(("experiment", client.experiment(&run.experiment).await?.title));
    }
    facts.extend(
        run.tracking.is_discarded.then(|| ("discarded", "yes; MLflow can restore it".into())),
    );
    Ok(facts)
}

/// `cluster job` for a run outside the cluster.
pub(super) async fn show(global: &Global, client: &ClusterClient, run: &Run) -> Result<()> {
    if global.json {
        output::json(&document(run));
        return Ok(());
    }

    let mut lines: Vec<(&str, String)> = vec![("id", run.id.clone())];
    lines.extend(facts(client, run).await?);
    lines.extend([
        ("state", run.phase.to_string()),
        ("started", output::ago(run.created_ms)),
        ("user", run.user.clone()),
        ("tags", super::tag::text(&run.tags)),
    ]);
    lines.extend(run.ended_ms.map(|_| ("took", took(run.created_ms, run.ended_ms))));
    lines.extend(run.metrics.iter().map(|(name, value)| (name.as_str(), output::metric(*value))));

    print_pairs(lines.into_iter().filter(|(_, text)| !text.is_empty()));
    print_parameters(&run.parameters);
    Ok(())
}

/// Prints one name and value per line.
pub(super) fn print_pairs(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) {
    for (key, value) in pairs {
        output::line(&format!(
            "{:<20} {}",
            output::cell(key.as_ref()),
            output::cell(value.as_ref())
        ));
    }
}

/// Prints the parameters after a blank line, if there are any.
pub(super) fn print_parameters(parameters: &BTreeMap<String, String>) {
    if !parameters.is_empty() {
        output::line("");
        print_pairs(parameters);
    }
}

pub async fn experiments(global: &Global, args: &Experiments) -> Result<()> {
    let mut query = args.listing.query(&[KIND_EXPERIMENT])?;
    narrow(&mut query, None, args.discarded);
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

    args.listing.print(global, &Reader::find(global).await?, query, &ExperimentTable).await
}

struct ExperimentTable;

impl Layout for ExperimentTable {
    fn json(&self, entry: &Entry) -> Result<Value> {
        let record: RecordOf<experiment::Experiments> =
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

    async fn table(&self, _: &ClusterClient, entries: &[Entry], _: &[String]) -> Result<()> {
        let row = |entry: &Entry| {
            let (id, tags) = (entry.envelope.id.clone(), super::tag::text(&entry.envelope.tags));
            let (created, tags) = (output::ago(entry.row.created_ms), output::clip(&tags, 80));
            vec![entry.cell("title"), id, entry.cell("user"), created, tags]
        };

        let header = ["name", "id", "user", "created", "tags"];
        let (rows, projects) =
            (entries.iter().map(row).collect(), entries.iter().map(|it| it.envelope.project()));
        output::table_of_projects(&header, rows, projects, "no experiments match");
        Ok(())
    }
}
