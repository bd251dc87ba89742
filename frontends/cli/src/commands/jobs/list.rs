//! `cluster jobs`: lists jobs and commands.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, retired};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::Envelope;
use coordinator_core::kinds::command::LISTED;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::args::Global;
use crate::commands::library;
use crate::commands::listing::{Entry, IDS_MAX, Layout, Listing, title};
use crate::error::{Context, Result};
use crate::output;
use crate::reader::Reader;

const KINDS: [&str; 2] = [KIND_JOB, KIND_COMMAND];
/// The maximum width of a command line in the table.
const RUNS_CHARS_MAX: usize = 40;
/// The maximum width of one hyperparameter value.
const VALUE_CHARS_MAX: usize = 24;
/// The maximum width of the whole hyperparameters column.
const HYPERPARAMETERS_CHARS_MAX: usize = 120;

/// Arguments of `cluster jobs`.
#[derive(Debug, Args)]
pub struct Jobs {
    /// List only jobs whose name, program, algorithm or reason contains this text.
    text: Option<String>,
    /// Also list commands that have ended. Runs of algorithms such as XGBoost are always listed.
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    listing: Listing,
}

pub async fn list(global: &Global, args: &Jobs) -> Result<()> {
    let mut query = args.listing.query(&KINDS)?;
    query
        .filter
        .extend(args.text.as_deref().map(|text| Condition::new("text", Operator::Contains, text)));

    let client = Reader::find(global).await?;
    let with_ended = args.all || !query.filter.is_empty() || !client.is_live();
    let table = Table { with_ended };
    if with_ended {
        return args.listing.print(global, &client, query, &table).await;
    }

    let only = |field: &str, value: Value| {
        let own = Condition::new(field, Operator::Equal, value);
        let filter = vec![Condition { kind: Some(KIND_COMMAND.into()), ..own }];
        Query { filter, ..query.clone() }
    };
    match args.listing.print(global, &client, only(LISTED, true.into()), &table).await {
        // A coordinator running an older release does not have the `LISTED` column.
        Err(error) if error.class() == ExitClass::Usage => {
            args.listing.print(global, &client, only("ended", Value::Null), &table).await
        }
        printed => printed,
    }
}

struct Table {
    with_ended: bool,
}

fn workload(entry: &Entry) -> Result<Workload<Spec>> {
    let what = format!("cannot read {} `{}`", entry.kind, entry.envelope.id);
    entry.record().or_internal(&what)
}

impl Layout for Table {
    fn json(&self, entry: &Entry) -> Result<Value> {
        workload(entry).map(|one| retired::workload(&one))
    }

    async fn table(
        &self,
        client: &ClusterClient,
        entries: &[Entry],
        fields: &[String],
    ) -> Result<()> {
        if entries.is_empty() {
            let any =
                Query { kinds: KINDS.map(String::from).into(), limit: Some(1), ..Query::default() };
            output::line(
                match (client.query::<IgnoredAny>(&any).await?.records.is_empty(), self.with_ended)
                {
                    (true, _) => "no jobs",
                    (false, false) => "no jobs; --all lists the commands that have ended",
                    (false, true) => "no jobs match",
                },
            );
            return Ok(());
        }

        let (hidden, mut differing) = (hidden(client, entries).await?, differing(entries));
        differing.retain(|name| !fields.iter().any(|field| field == name));
        let has_models = entries.iter().any(|entry| entry.row.columns.contains_key("model"));

        let mut header = vec!["name", "kind", "runs", "state"];
        header.extend(fields.iter().map(|field| title(field)).chain(["ranks", "checkpoint"]));
        header.extend(has_models.then_some("model"));
        header.extend((!differing.is_empty()).then_some("hyperparameters"));
        header.extend(["submitted", "reason"]);

        let row = |entry: &Entry| {
            let (Entry { kind, envelope, row, .. }, one) = (entry, workload(entry)?);
            let mark = if hidden.contains(&(kind.clone(), envelope.id.clone())) { "@" } else { "" };
            let mut cells = vec![
                format!("{mark}{}", envelope.id),
                if library::algorithm(&one.spec).is_some() {
                    KIND_JOB.into()
                } else {
                    kind.clone()
                },
                output::clip(&output::cell(runs(entry)), RUNS_CHARS_MAX),
                row.phase.to_string(),
            ];
            cells.extend(fields.iter().map(|field| entry.cell(field)));
            cells.push(match &one.spec {
                Spec::Job(job) => job.resources.ranks.to_string(),
                Spec::Replicas(replicas) => replicas.replicas().to_string(),
                Spec::Command(command) => command.ranks.to_string(),
            });

            let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".into());
            cells.push(or_none(one.status.checkpoint.map(|it| format!("step {}", it.step.0))));
            let model = one.status.model_version.map(|version| format!("{}:{version}", one.name));
            cells.extend(has_models.then(|| or_none(model)));
            cells.extend((!differing.is_empty()).then(|| or_none(values(entry, &differing))));
            cells.extend([output::ago(row.created_ms), row.reason.clone()]);
            Ok(cells)
        };

        let rows = entries.iter().map(row).collect::<Result<_>>()?;
        output::table_of_projects(
            &header,
            rows,
            entries.iter().map(|it| it.envelope.project()),
            "",
        );
        Ok(())
    }
}

fn runs(entry: &Entry) -> &str {
    let columns = &entry.row.columns;
    columns.get("algorithm").or(columns.get("program")).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the hyperparameters that have several values, or that only some runs of the same
/// algorithm or script set.
pub fn differing(entries: &[Entry]) -> Vec<&str> {
    let mut runs_of: BTreeMap<&str, usize> = BTreeMap::new();
    // For each hyperparameter: its distinct values, and how many runs of each script set it.
    let mut found: BTreeMap<&str, (BTreeSet<String>, BTreeMap<&str, usize>)> = BTreeMap::new();
    for entry in entries {
        let script = runs(entry).split(" --").next().unwrap_or_default();
        *runs_of.entry(script).or_default() += 1;

        // Skip the hyperparameters that SageMaker's SDK adds, such as the job name.
        let is_users = |field: &&String| {
            field.starts_with("hyperparameters.") && !title(field).starts_with("sagemaker_")
        };
        for field in entry.row.columns.keys().filter(is_users) {
            let ((values, having), text) = (found.entry(field).or_default(), entry.cell(field));
            values.insert(
                text.parse::<f64>()
                    .ok()
                    .filter(|it| it.abs() < 1e15)
                    .map_or(text, |it| it.to_string()),
            );
            *having.entry(script).or_default() += 1;
        }
    }

    found.retain(|_, (values, having)| {
        values.len() > 1 || having.iter().any(|(script, count)| *count < runs_of[script])
    });
    found.into_keys().collect()
}

/// Formats the entry's values for `fields`, such as "lr=0.01 width=64".
pub fn values(entry: &Entry, fields: &[&str]) -> Option<String> {
    let own = fields.iter().filter(|field| entry.row.columns.contains_key(**field));
    let pair = |field: &&str| {
        format!("{}={}", title(field), output::clip(&entry.cell(field), VALUE_CHARS_MAX))
    };
    let pairs: Vec<String> = own.map(pair).collect();
    (!pairs.is_empty()).then(|| output::clip(&pairs.join(" "), HYPERPARAMETERS_CHARS_MAX))
}

/// Returns the `(kind, id)` of the entries that must be shown as `@ID`. Their id equals their name,
/// but a newer workload has reused that name, and a name always refers to the newest workload.
pub async fn hidden(
    client: &ClusterClient,
    entries: &[Entry],
) -> Result<BTreeSet<(String, String)>> {
    let mut hidden = BTreeSet::new();
    for kind in KINDS {
        let own = entries
            .iter()
            .filter(|it| it.kind == kind && it.envelope.id == it.envelope.name.as_str());
        for names in Vec::from_iter(own.map(|it| it.envelope.id.clone())).chunks(IDS_MAX) {
            let mut names = names.to_vec();
            while !names.is_empty() {
                let filter = [("name", Operator::In), ("id", Operator::NotIn)];
                let filter = filter
                    .map(|(field, operator)| Condition::new(field, operator, names.clone()))
                    .into();
                let query = Query {
                    kinds: vec![kind.into()],
                    filter,
                    limit: Some(100),
                    ..Query::default()
                };

                let newer = client.query::<Envelope>(&query).await?;
                hidden.extend(
                    newer.records.into_iter().map(|it| (it.kind, it.record.name.to_string())),
                );
                names.retain(|name| {
                    newer.cursor.is_some() && !hidden.contains(&(kind.to_owned(), name.clone()))
                });
            }
        }
    }

    Ok(hidden)
}
