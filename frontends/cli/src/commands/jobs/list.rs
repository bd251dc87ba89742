//! `cluster jobs`: lists jobs and commands.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::Envelope;
use coordinator_core::kinds::command::LISTED_COLUMN;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::args::GlobalArgs;
use crate::commands::library;
use crate::commands::listing::{
    ListEntry, ListFlags, ListLayout, MAX_IDS_PER_CONDITION, column_title,
};
use crate::error::{ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

const KINDS: [&str; 2] = [KIND_JOB, KIND_COMMAND];
/// The maximum width of a command line in the table.
const MAX_PROGRAM_CHARS: usize = 40;
/// The maximum width of one hyperparameter value.
const MAX_VALUE_CHARS: usize = 24;
/// The maximum width of the whole hyperparameters column.
const MAX_HYPERPARAMETERS_CHARS: usize = 120;

/// Arguments of `cluster jobs`.
#[derive(Debug, Args)]
pub struct JobsArgs {
    /// List only jobs whose name, program, algorithm or reason contains this text.
    text: Option<String>,
    /// Also list commands that have ended. Runs of algorithms such as XGBoost are always listed.
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    listing: ListFlags,
}

pub async fn list(global: &GlobalArgs, args: &JobsArgs) -> Result<()> {
    let mut query = args.listing.to_query(&KINDS)?;
    query
        .filter
        .extend(args.text.as_deref().map(|text| Condition::new("text", Operator::Contains, text)));

    let client = RecordReader::find(global).await?;
    let include_finished = args.all || !query.filter.is_empty() || !client.is_live();
    let layout = JobsLayout { include_finished };
    if include_finished {
        return args.listing.print(global, &client, query, &layout).await;
    }

    let is_listed = Condition::new(LISTED_COLUMN, Operator::Equal, Value::Bool(true));
    let filter = vec![Condition { kind: Some(KIND_COMMAND.into()), ..is_listed }];
    args.listing.print(global, &client, Query { filter, ..query }, &layout).await
}

struct JobsLayout {
    include_finished: bool,
}

fn parse_workload(entry: &ListEntry) -> Result<Workload<WorkloadSpec>> {
    let error_context = format!("cannot read {} `{}`", entry.kind, entry.envelope.id);
    entry.record().or_internal(&error_context)
}

impl ListLayout for JobsLayout {
    fn to_json(&self, entry: &ListEntry) -> Result<Value> {
        parse_workload(entry).map(|record| serde_json::json!(record))
    }

    async fn print_table(
        &self,
        client: &ClusterClient,
        entries: &[ListEntry],
        fields: &[String],
    ) -> Result<()> {
        if entries.is_empty() {
            let any_job_query =
                Query { kinds: KINDS.map(String::from).into(), limit: Some(1), ..Query::default() };
            output::print_line(
                match (
                    client.query::<IgnoredAny>(&any_job_query).await?.records.is_empty(),
                    self.include_finished,
                ) {
                    (true, _) => "no jobs",
                    (false, false) => "no jobs; --all lists finished commands",
                    (false, true) => "no jobs match",
                },
            );
            return Ok(());
        }

        let shadowed_ids = find_shadowed_ids(client, entries).await?;
        let mut differing_fields = differing_hyperparameters(entries);
        differing_fields.retain(|name| !fields.iter().any(|field| field == name));
        let has_models = entries.iter().any(|entry| entry.row.columns.contains_key("model"));

        let mut header = vec!["name", "kind", "runs", "state"];
        header
            .extend(fields.iter().map(|field| column_title(field)).chain(["ranks", "checkpoint"]));
        header.extend(has_models.then_some("model"));
        header.extend((!differing_fields.is_empty()).then_some("hyperparameters"));
        header.extend(["submitted", "reason"]);

        let format_row = |entry: &ListEntry| {
            let ListEntry { kind, envelope, row, .. } = entry;
            let record = parse_workload(entry)?;
            let id_prefix =
                if shadowed_ids.contains(&(kind.clone(), envelope.id.clone())) { "@" } else { "" };
            let mut cells = vec![
                format!("{id_prefix}{}", envelope.id),
                if library::algorithm_name(&record.spec).is_some() {
                    KIND_JOB.into()
                } else {
                    kind.clone()
                },
                output::truncate(&output::sanitize(algorithm_or_program(entry)), MAX_PROGRAM_CHARS),
                row.phase.to_string(),
            ];
            cells.extend(fields.iter().map(|field| entry.format_field(field)));
            cells.push(match &record.spec {
                WorkloadSpec::Job(job) => job.resources.ranks.to_string(),
                WorkloadSpec::Replicas(replicas) => replicas.replicas().to_string(),
                WorkloadSpec::Command(command) => command.ranks.to_string(),
            });

            let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
            cells.push(or_dash(record.status.checkpoint.map(|it| format!("step {}", it.step.0))));
            let model =
                record.status.model_version.map(|version| format!("{}:{version}", record.name));
            cells.extend(has_models.then(|| or_dash(model)));
            cells.extend(
                (!differing_fields.is_empty())
                    .then(|| or_dash(format_values(entry, &differing_fields))),
            );
            cells.extend([output::format_ago(row.created_ms), row.reason.clone()]);
            Ok(cells)
        };

        let rows = entries.iter().map(format_row).collect::<Result<_>>()?;
        output::print_table_with_projects(
            &header,
            rows,
            entries.iter().map(|it| it.envelope.project()),
            "",
        );
        Ok(())
    }
}

fn algorithm_or_program(entry: &ListEntry) -> &str {
    let columns = &entry.row.columns;
    columns.get("algorithm").or(columns.get("program")).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the hyperparameters that have several values, or that only some runs of the same
/// algorithm or script set.
pub fn differing_hyperparameters(entries: &[ListEntry]) -> Vec<&str> {
    let mut run_counts: BTreeMap<&str, usize> = BTreeMap::new();
    // For each hyperparameter: its distinct values, and how many runs of each script set it.
    let mut hyperparameters: BTreeMap<&str, (BTreeSet<String>, BTreeMap<&str, usize>)> =
        BTreeMap::new();
    for entry in entries {
        let script = algorithm_or_program(entry).split(" --").next().unwrap_or_default();
        *run_counts.entry(script).or_default() += 1;

        // Skip the hyperparameters that SageMaker's SDK adds, such as the job name.
        let is_user_hyperparameter = |field: &&String| {
            field.starts_with("hyperparameters.") && !column_title(field).starts_with("sagemaker_")
        };
        for field in entry.row.columns.keys().filter(is_user_hyperparameter) {
            let (values, counts_by_script) = hyperparameters.entry(field).or_default();
            let text = entry.format_field(field);
            // Normalize numbers, so that `1.0` equals `1`. Very large ones would lose digits as
            // `f64`.
            values.insert(
                text.parse::<f64>()
                    .ok()
                    .filter(|it| it.abs() < 1e15)
                    .map_or(text, |it| it.to_string()),
            );
            *counts_by_script.entry(script).or_default() += 1;
        }
    }

    hyperparameters.retain(|_, (values, counts_by_script)| {
        values.len() > 1
            || counts_by_script.iter().any(|(script, count)| *count < run_counts[script])
    });
    hyperparameters.into_keys().collect()
}

/// Formats the entry's values for `fields`, such as "lr=0.01 width=64".
pub fn format_values(entry: &ListEntry, fields: &[&str]) -> Option<String> {
    let present_fields = fields.iter().filter(|field| entry.row.columns.contains_key(**field));
    let format_pair = |field: &&str| {
        format!(
            "{}={}",
            column_title(field),
            output::truncate(&entry.format_field(field), MAX_VALUE_CHARS)
        )
    };
    let pairs: Vec<String> = present_fields.map(format_pair).collect();
    (!pairs.is_empty()).then(|| output::truncate(&pairs.join(" "), MAX_HYPERPARAMETERS_CHARS))
}

/// Returns the `(kind, id)` of the entries that must be shown as `@ID`. Their id equals their name,
/// but a newer workload has reused that name, and a name always refers to the newest workload.
pub async fn find_shadowed_ids(
    client: &ClusterClient,
    entries: &[ListEntry],
) -> Result<BTreeSet<(String, String)>> {
    let mut shadowed_ids = BTreeSet::new();
    for kind in KINDS {
        let candidates = entries
            .iter()
            .filter(|it| it.kind == kind && it.envelope.id == it.envelope.name.as_str());
        for names in Vec::from_iter(candidates.map(|it| it.envelope.id.clone()))
            .chunks(MAX_IDS_PER_CONDITION)
        {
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

                let newer_workloads = client.query::<Envelope>(&query).await?;
                shadowed_ids.extend(
                    newer_workloads
                        .records
                        .into_iter()
                        .map(|it| (it.kind, it.record.name.to_string())),
                );
                // If there are more pages, query again for the names that were not found yet.
                names.retain(|name| {
                    newer_workloads.cursor.is_some()
                        && !shadowed_ids.contains(&(kind.to_owned(), name.clone()))
                });
            }
        }
    }

    Ok(shadowed_ids)
}
