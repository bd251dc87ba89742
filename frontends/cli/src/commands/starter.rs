//! Code shared by `cluster schedule` and `cluster trigger`. Schedules and triggers are both
//! *starters*: records that start runs.

use api::protocol::command::{Command, RecordWithVersion};
use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::spec::WorkloadSpec;
use clap::Args;
use clap::builder::TypedValueParser;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::starter::{OverlapPolicy, ParameterBindings, RunTracker};
use coordinator_core::kinds::{Kind, RecordOf};

use super::delete::DeleteArgs;
pub use super::table::enum_parser;
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// The number of runs that `show` lists.
const MAX_RUNS_SHOWN: u32 = 10;

/// The argument that selects a schedule or a trigger.
#[derive(Debug, Args)]
#[group(skip)]
pub struct NameArg {
    /// The name.
    pub name: String,
}

/// Returns the parser for `--overlap`.
pub fn overlap_parser() -> impl TypedValueParser<Value = OverlapPolicy> {
    enum_parser(&["skip", "wait", "replace", "allow"])
}

/// Parses the `NAME=FACT` values of `--pass`. A fact describes why a run started, such as its
/// scheduled time. It is passed to the run as parameter or variable NAME.
pub fn parse_passed_values(values: &[String]) -> Result<ParameterBindings> {
    let parse_pair = |text: &String| {
        let pair = text.split_once('=').map(|(name, fact)| (name.to_owned(), fact.to_owned()));
        pair.ok_or_else(|| CliError::usage(format!("--pass {text}: expected NAME=FACT")))
    };
    values.iter().map(parse_pair).collect()
}

/// Runs [`update_spec`] and prints the resulting status.
pub async fn update_and_print<K: Kind>(
    global: &GlobalArgs,
    name: &str,
    edit: impl Fn(&mut K::Spec, bool),
) -> Result<()> {
    print_status::<K>(global, &update_spec::<K>(&connect(global).await?, name, edit).await?);
    Ok(())
}

/// Updates a record's spec. The second argument of `edit` is whether the record was stopped.
pub async fn update_spec<K: Kind>(
    client: &ClusterClient,
    name: &str,
    edit: impl Fn(&mut K::Spec, bool),
) -> Result<RecordOf<K>> {
    let edit = |record: &mut RecordOf<K>| {
        let was_stopped = matches!(K::row(record).phase, Phase::Stopping | Phase::Stopped);
        edit(&mut record.spec, was_stopped);
        Ok::<_, ClientError>(())
    };
    Ok(client.update::<K, _>(name, edit).await?)
}

/// Prints the record's current status.
pub fn print_status<K: Kind>(global: &GlobalArgs, record: &RecordOf<K>) {
    let text = format!("{} `{}`: {}", K::NAME, record.name, K::row(record).reason);
    output::print_result(global, record, &text);
}

/// Runs the `stop NAME` subcommand.
pub async fn stop<K: Kind>(global: &GlobalArgs, name: String) -> Result<()> {
    let command = Command::Stop { kind: K::NAME.into(), name };
    let response: RecordWithVersion<_> = connect(global).await?.execute(&command).await?;
    print_status::<K>(global, &response.record);
    Ok(())
}

/// Runs the `delete NAME` subcommand.
pub async fn delete<K: Kind>(global: &GlobalArgs, name: String) -> Result<()> {
    super::delete::delete(global, &DeleteArgs { names: vec![name], kind: Some(K::NAME.into()) })
        .await
}

/// Returns all records of kind `K`.
pub async fn fetch_all<K: Kind>(global: &GlobalArgs) -> Result<Vec<RecordOf<K>>> {
    Ok(RecordReader::find(global).await?.records(K::NAME, Vec::new()).await?)
}

/// Prints all records of kind `K`. The last cell of each row must be the status reason. If the
/// record's work is queued, the cause of the wait is added to that cell.
pub async fn list<K: Kind>(
    global: &GlobalArgs,
    header: &[&str],
    format_row: impl Fn(&RecordOf<K>) -> Vec<String>,
    empty_message: &str,
) -> Result<()> {
    let reader = RecordReader::find(global).await?;
    let records: Vec<RecordOf<K>> = reader.records(K::NAME, Vec::new()).await?;
    let wait_reasons = reader.wait_reasons().await.unwrap_or_default();

    if global.json {
        for record in &records {
            let mut document = serde_json::json!(record);
            wait_reasons.add_to_json(&mut document, K::NAME, &record.id);
            output::print_json(&document);
        }
        return Ok(());
    }

    let rows = records.iter().map(|record| {
        let mut cells = format_row(record);
        if let Some(reason) = cells.last_mut() {
            *reason = wait_reasons.display_reason(K::NAME, &record.id, reason);
        }
        cells
    });
    output::print_table_with_projects(
        header,
        rows.collect(),
        records.iter().map(|it| it.project()),
        empty_message,
    );
    Ok(())
}

/// Formats the last run's outcome, such as "failed 3 min ago".
pub fn format_last_run(runs: &RunTracker) -> String {
    let last_run = runs.last.as_ref();
    last_run
        .map(|last_run| format!("{} {}", last_run.phase, output::format_ago(last_run.ended_ms)))
        .unwrap_or_default()
}

/// Prints one labelled line of `show` output.
pub fn print_field(label: &str, text: &str) {
    output::print_line(&format!("{label:<10}{}", output::sanitize(text)));
}

/// Prints what the schedule or trigger runs, and which values it passes on.
pub fn print_run_template(run: &ChildSpec, passed_values: &ParameterBindings) {
    match run {
        ChildSpec::Workload(WorkloadSpec::Command(command)) => {
            print_field("runs", &command.argv.join(" "))
        }
        other => print_field("runs", &format!("the {} `{}`", other.kind(), other.name())),
    }
    if !passed_values.is_empty() {
        print_field(
            "passes",
            &Vec::from_iter(passed_values.iter().map(|(name, fact)| format!("{name}={fact}")))
                .join(", "),
        );
    }
}

/// Lists the latest runs whose `owner_tag` is `owner_id`. The column titled `cause_heading` shows
/// each run's `cause_tag`, which records why it started.
pub async fn show_runs(
    client: &ClusterClient,
    run: &ChildSpec,
    owner_tag: &str,
    owner_id: &str,
    cause_heading: &str,
    cause_tag: &str,
) -> Result<()> {
    let filter = vec![Condition::new(&format!("tags.{owner_tag}"), Operator::Equal, owner_id)];
    let (kinds, id_prefix) = match run {
        ChildSpec::Workload(_) => (WorkloadSpec::KINDS.map(str::to_owned).into(), "@"),
        ChildSpec::Record(apply) => (vec![apply.kind.clone()], ""),
    };
    let query =
        Query { kinds, filter, descending: true, limit: Some(MAX_RUNS_SHOWN), ..Query::default() };
    let (mut entries, next_page) = client.entries(&query).await?;
    client.annotate_wait_reasons(&mut entries).await;

    let rows = entries.into_iter().map(|entry| {
        let id = &entry.envelope.id;
        let cause = entry.format_field(&format!("tags.{cause_tag}"));
        vec![format!("{id_prefix}{id}"), cause, entry.row.phase.to_string(), entry.row.reason]
    });
    output::print_line("");
    output::print_table(&["run", cause_heading, "state", "reason"], rows.collect(), "no runs yet");
    if next_page.is_some() {
        output::print_line(&format!(
            "`cluster get {} --filter 'tags.{owner_tag} = {owner_id}'` lists all runs",
            run.kind()
        ));
    }
    Ok(())
}
