//! `cluster monitor`: checks at regular times that a model still gets and answers what its baseline says.

pub mod analysis;
pub mod create;
mod labels;

use std::path::PathBuf;

use api::ExitClass;
use api::protocol::command::{Apply, Expected};
use api::protocol::query::Query;
use api::records::Phase;
use clap::Subcommand;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::monitor::{Input, Monitor, MonitorSpec};
use coordinator_core::kinds::{Kind, RecordOf};

use self::create::{Create, apply};
use super::pipeline;
use super::starter::{self, Named, say};
use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// Runs that `show` lists.
const RUNS_SHOWN: u32 = 10;

/// `cluster monitor …`.
#[derive(Debug, Subcommand)]
pub enum MonitorCommand {
    /// Watch an endpoint: compute a baseline, and compare the captured requests with it at regular times.
    Create(Box<Create>),
    /// Check what was captured since the last run now, and show the result.
    Run {
        /// The monitor.
        name: String,
        /// Return at once.
        #[arg(long, short)]
        detach: bool,
    },
    /// Show the violations that a monitor has found in its last run, or those of an analysis.
    Report(analysis::Report),
    /// Send the true answers to earlier requests, for the monitors of quality and bias.
    Labels {
        /// The monitor.
        name: String,
        /// A CSV file with two columns: the id that the request had in X-Amzn-SageMaker-Inference-Id, and its label. The
        /// first line names them.
        file: PathBuf,
    },
    /// Compare two tables, and name the columns that differ.
    Compare(Box<analysis::Compare>),
    /// List the monitors.
    List,
    /// Show a monitor with its last runs.
    Show(Named),
    /// Leave out its times. The next run after the pause checks all that was captured meanwhile.
    Pause(Named),
    /// Continue a monitor that was paused or stopped.
    Resume(Named),
}

/// Runs a subcommand.
pub async fn execute(global: &Global, command: MonitorCommand) -> Result<()> {
    let pause = |paused| move |spec: &mut MonitorSpec, _| spec.paused = paused;
    match command {
        MonitorCommand::Create(args) => create(global, &args).await,
        MonitorCommand::Run { name, detach } => run(global, &name, detach).await,
        MonitorCommand::Report(args) => analysis::report(global, &args).await,
        MonitorCommand::Labels { name, file } => labels::send(global, &name, &file).await,
        MonitorCommand::Compare(args) => analysis::compare(global, &args).await,
        MonitorCommand::List => list(global).await,
        MonitorCommand::Show(it) => show(global, &it.name).await,
        MonitorCommand::Pause(it) => {
            starter::change::<Monitor>(global, &it.name, pause(true)).await
        }
        MonitorCommand::Resume(it) => {
            starter::change::<Monitor>(global, &it.name, pause(false)).await
        }
    }
}

/// Waits until a monitor is as wanted. An error if it has failed, or is stopped or deleted.
async fn wait(
    client: &ClusterClient,
    id: &str,
    is_wanted: impl Fn(&RecordOf<Monitor>) -> bool,
) -> Result<RecordOf<Monitor>> {
    let has_ended = |it: &RecordOf<Monitor>| it.status.phase.is_terminal() || is_wanted(it);
    let bar = indicatif::ProgressBar::hidden();
    let found = tokio::select! {
        found = client.wait_until(Monitor::NAME, id, has_ended) => found?,
        never = crate::follow::tell_wait(client, &bar, Monitor::NAME, id, false) => match never {},
    };
    let deleted = || CliError::new(ExitClass::NotFound, format!("monitor `{id}` was deleted"));
    let found = found.ok_or_else(deleted)?;
    let text = format!("monitor `{id}`: {}", found.status.reason);
    match found.status.phase {
        Phase::Failed => Err(CliError::new(ExitClass::JobFailed, text)
            .with_hint("`cluster monitor create …` computes the baseline again")),
        Phase::Stopped => Err(CliError::new(ExitClass::JobStopped, text)),
        _ => Ok(found),
    }
}

async fn run(global: &Global, name: &str, detach: bool) -> Result<()> {
    let client = connect(global).await?;
    let ask = |spec: &mut MonitorSpec, was_stopped| {
        (spec.runs_now, spec.paused) = (true, spec.paused || was_stopped);
    };
    let asked = starter::changed::<Monitor>(&client, name, ask).await?;
    if detach {
        starter::tell::<Monitor>(global, &asked);
        return Ok(());
    }
    let is_answered = |it: &RecordOf<Monitor>| it.status.answered >= asked.status.asked;
    let monitor = wait(&client, &asked.id, is_answered).await?;
    let found = analysis::last_of(&client, &monitor).await?;
    analysis::tell(global, &found)?;
    if !global.json {
        output::line(&format!("the alarm `{}` is {}", monitor.name, monitor.status.alarm));
    }
    Ok(())
}

async fn list(global: &Global) -> Result<()> {
    let row = |RecordOf::<Monitor> { name, spec, status, .. }: &RecordOf<Monitor>| {
        let (alarm, runs) = (status.alarm.to_string(), status.runs.to_string());
        vec![name.to_string(), watched(spec), spec.when(), alarm, runs, status.reason.clone()]
    };
    let empty =
        "no monitors yet; `cluster monitor create ENDPOINT --baseline train.csv` creates one";
    let header = ["name", "watches", "when", "alarm", "runs", "state"];
    starter::list::<Monitor>(global, &header, row, empty).await
}

/// "data of churn".
fn watched(spec: &MonitorSpec) -> String {
    match &spec.input {
        Input::Endpoint(name) => format!("{} of {name}", spec.subject.name()),
        Input::Batches(uri) => format!("{} of the batches in {uri}", spec.subject.name()),
    }
}

async fn show(global: &Global, name: &str) -> Result<()> {
    let reader = Reader::find(global).await?;
    let record = reader.record::<Monitor>(name).await?;
    if global.json {
        output::json(&record);
        return Ok(());
    }
    let (spec, status) = (&record.spec, &record.status);
    say("monitor", &format!("{}: {}", record.name, status.reason));
    if let Some(why) = reader.waits().await.unwrap_or_default().of(Monitor::NAME, &record.id).as_deref() {
        say("waits", why);
    }
    say("watches", &format!("{}, {}", watched(spec), spec.when()));
    let starts = spec.on_violation.as_ref().map(|run| format!("; it starts `{}`", run.name()));
    say("alarm", &format!("{}{}", status.alarm, starts.unwrap_or_default()));
    status.baseline.iter().for_each(|(_, uri)| say("baseline", uri));
    spec.labels.iter().for_each(|uri| say("labels", uri));
    let query = Query::newest(Analysis::NAME, "monitor", record.id.as_str(), RUNS_SHOWN);
    let rows = reader.entries(&query).await?.0.into_iter().map(|entry| {
        let (window, outcome) = (entry.cell("window"), entry.cell("outcome"));
        vec![entry.envelope.id, window, outcome, entry.row.reason]
    });
    output::line("");
    output::table(&["analysis", "time", "outcome", "reason"], rows.collect(), "no runs yet");
    Ok(())
}

async fn create(global: &Global, args: &Create) -> Result<()> {
    // Before a pipeline is saved.
    apply(global, args, None).await?;
    analysis::check_exists(&args.baseline)?;
    let run = match &args.on_violation {
        Some(name) => Some(pipeline::child(global, name, &[], &[]).await?),
        None => None,
    };
    let (wanted, client) = (apply(global, args, run).await?, connect(global).await?);
    let expected = match args.update {
        true => Expected::Any,
        false => requests::monitor::replaceable(&client, &wanted.name).await,
    };
    let mut record = match client.applied::<Monitor>(Apply { expected, ..wanted }).await {
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) if !args.update => {
            return Err(
                CliError::from(error).with_hint("--update replaces the monitor of this name")
            );
        }
        applied => applied?,
    };
    if !args.detach {
        if !global.json {
            eprintln!("computing the baseline");
        }
        record = wait(&client, &record.id, |it| it.status.phase == Phase::Running).await?;
    }
    starter::tell::<Monitor>(global, &record);
    if let Some((id, _)) = record.status.baseline.as_ref().filter(|_| !global.json) {
        let baseline = client.record::<Analysis>(id).await?;
        baseline.status.findings.iter().for_each(analysis::print_reservations);
    }
    Ok(())
}
