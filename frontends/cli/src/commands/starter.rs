//! Code shared by `cluster schedule` and `cluster trigger`. Schedules and triggers are both
//! *starters*: records that start runs.

use api::protocol::command::{Command, Recorded};
use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::spec::Spec;
use clap::Args;
use clap::builder::TypedValueParser;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::starter::{Overlap, Pass, Runs};
use coordinator_core::kinds::{Kind, RecordOf};

use super::delete::Delete;
pub use super::table::one_of;
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// The number of runs that `show` lists.
const RUNS_SHOWN: u32 = 10;

/// The argument that selects a schedule or a trigger.
#[derive(Debug, Args)]
#[group(skip)]
pub struct Named {
    /// The name.
    pub name: String,
}

/// Returns the parser for `--overlap`.
pub fn overlap() -> impl TypedValueParser<Value = Overlap> {
    one_of(&["skip", "wait", "replace", "allow"])
}

/// Parses the `NAME=FACT` values of `--pass`.
pub fn pass(texts: &[String]) -> Result<Pass> {
    let pair = |text: &String| {
        let pair = text.split_once('=').map(|(name, fact)| (name.to_owned(), fact.to_owned()));
        pair.ok_or_else(|| CliError::usage(format!("--pass {text}: expected NAME=FACT")))
    };
    texts.iter().map(pair).collect()
}

/// Runs [`update_spec`] and prints the resulting status.
pub async fn change<K: Kind>(
    global: &Global,
    name: &str,
    edit: impl Fn(&mut K::Spec, bool),
) -> Result<()> {
    tell::<K>(global, &changed::<K>(&connect(global).await?, name, edit).await?);
    Ok(())
}

/// Updates a record's spec. The second argument of `edit` is whether the record was stopped.
pub async fn changed<K: Kind>(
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
pub fn tell<K: Kind>(global: &Global, record: &RecordOf<K>) {
    let text = format!("{} `{}`: {}", K::NAME, record.name, K::row(record).reason);
    output::result(global, record, &text);
}

/// `stop NAME`.
pub async fn stop<K: Kind>(global: &Global, name: String) -> Result<()> {
    let stop = Command::Stop { kind: K::NAME.into(), name };
    let stopped: Recorded<_> = connect(global).await?.execute(&stop).await?;
    tell::<K>(global, &stopped.record);
    Ok(())
}

/// `delete NAME`.
pub async fn delete<K: Kind>(global: &Global, name: String) -> Result<()> {
    super::delete::delete(global, &Delete { names: vec![name], kind: Some(K::NAME.into()) }).await
}

/// Returns all records of kind `K`.
pub async fn all<K: Kind>(global: &Global) -> Result<Vec<RecordOf<K>>> {
    Ok(Reader::find(global).await?.records(K::NAME, Vec::new()).await?)
}

/// Prints all records of kind `K`. The last cell of each row must be the status reason, which is
/// extended with why the record's work is waiting.
pub async fn list<K: Kind>(
    global: &Global,
    header: &[&str],
    row: impl Fn(&RecordOf<K>) -> Vec<String>,
    empty: &str,
) -> Result<()> {
    let reader = Reader::find(global).await?;
    let all: Vec<RecordOf<K>> = reader.records(K::NAME, Vec::new()).await?;
    let waits = reader.waits().await.unwrap_or_default();

    if global.json {
        for record in &all {
            let mut document = serde_json::json!(record);
            waits.add_to(&mut document, K::NAME, &record.id);
            output::json(&document);
        }
        return Ok(());
    }

    let rows = all.iter().map(|record| {
        let mut cells = row(record);
        if let Some(reason) = cells.last_mut() {
            *reason = waits.reason(K::NAME, &record.id, reason);
        }
        cells
    });
    output::table_of_projects(header, rows.collect(), all.iter().map(|it| it.project()), empty);
    Ok(())
}

/// Formats the last run's outcome, such as "failed 3 min ago".
pub fn last(runs: &Runs) -> String {
    let last = runs.last.as_ref();
    last.map(|last| format!("{} {}", last.phase, output::ago(last.ended_ms))).unwrap_or_default()
}

/// Prints one labelled line of `show` output.
pub fn say(label: &str, text: &str) {
    output::line(&format!("{label:<10}{}", output::cell(text)));
}

/// Prints what the schedule or trigger runs, and which values it passes on.
pub fn say_run(run: &Child, pass: &Pass) {
    match run {
        Child::Workload(Spec::Command(command)) => say("runs", &command.argv.join(" ")),
        other => say("runs", &format!("the {} `{}`", other.kind(), other.name())),
    }
    if !pass.is_empty() {
        say(
            "passes",
            &Vec::from_iter(pass.iter().map(|(name, fact)| format!("{name}={fact}"))).join(", "),
        );
    }
}

/// Lists the latest runs whose `owner_tag` is `owner_id`. The column titled `cause_heading` shows
/// each run's `cause_tag`, which records why it started.
pub async fn show_runs(
    client: &ClusterClient,
    run: &Child,
    tag: &str,
    id: &str,
    cause_heading: &str,
    cause_tag: &str,
) -> Result<()> {
    let filter = vec![Condition::new(&format!("tags.{tag}"), Operator::Equal, id)];
    let (kinds, at) = match run {
        Child::Workload(_) => (Spec::KINDS.map(str::to_owned).into(), "@"),
        Child::Record(apply) => (vec![apply.kind.clone()], ""),
    };
    let query =
        Query { kinds, filter, descending: true, limit: Some(RUNS_SHOWN), ..Query::default() };
    let (mut entries, next) = client.entries(&query).await?;
    client.explain(&mut entries).await;

    let rows = entries.into_iter().map(|entry| {
        let id = &entry.envelope.id;
        let cause = entry.cell(&format!("tags.{cause_tag}"));
        vec![format!("{at}{id}"), cause, entry.row.phase.to_string(), entry.row.reason]
    });
    output::line("");
    output::table(&["run", cause_heading, "state", "reason"], rows.collect(), "no runs yet");
    if next.is_some() {
        output::line(&format!(
            "`cluster get {} --filter 'tags.{tag} = {id}'` lists all runs",
            run.kind()
        ));
    }
    Ok(())
}
