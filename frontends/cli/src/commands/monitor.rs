//! `cluster monitor` periodically compares a model's requests and responses with a baseline. Each
//! check is recorded as an *analysis*.

pub mod analysis;
pub mod create;
mod labels;

use std::path::PathBuf;

use api::ExitClass;
use api::protocol::command::{ApplyRequest, Precondition};
use api::protocol::query::Query;
use api::records::Phase;
use clap::Subcommand;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::monitor::{Monitor, MonitorInput, MonitorSpec};
use coordinator_core::kinds::{Kind, RecordOf};

use self::create::{CreateMonitorArgs, build_request};
use super::pipeline;
use super::starter::{self, NameArg, print_field};
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// The number of recent runs that `cluster monitor show` lists.
const MAX_SHOWN_RUNS: u32 = 10;

/// Subcommands of `cluster monitor`.
#[derive(Debug, Subcommand)]
pub enum MonitorCommand {
    /// Monitor an endpoint: compute a baseline, and periodically compare the captured requests with
    /// it.
    Create(Box<CreateMonitorArgs>),
    /// Check the requests captured since the last run right now, and show the result.
    Run {
        /// The monitor.
        name: String,
        /// Return at once.
        #[arg(long, short)]
        detach: bool,
    },
    /// Show the violations from a monitor's last run, or from an analysis.
    Report(analysis::ReportArgs),
    /// Upload ground truth labels for earlier requests, for quality and bias monitors.
    Labels {
        /// The monitor.
        name: String,
        /// A CSV file with a header line and two columns: the request's id from
        /// X-Amzn-SageMaker-Inference-Id, and its label.
        file: PathBuf,
    },
    /// Compare two tables, and name the columns that differ.
    Compare(Box<analysis::CompareTablesArgs>),
    /// List the monitors.
    List,
    /// Show a monitor with its last runs.
    Show(NameArg),
    /// Skip a monitor's scheduled runs. The first run after the pause checks everything that was
    /// captured in the meantime.
    Pause(NameArg),
    /// Resume a monitor that was paused or stopped.
    Resume(NameArg),
}

/// Runs a `cluster monitor` subcommand.
pub async fn execute(global: &GlobalArgs, command: MonitorCommand) -> Result<()> {
    let set_paused = |paused| move |spec: &mut MonitorSpec, _| spec.paused = paused;
    match command {
        MonitorCommand::Create(args) => create_monitor(global, &args).await,
        MonitorCommand::Run { name, detach } => run_now(global, &name, detach).await,
        MonitorCommand::Report(args) => analysis::show_report(global, &args).await,
        MonitorCommand::Labels { name, file } => labels::upload_labels(global, &name, &file).await,
        MonitorCommand::Compare(args) => analysis::compare(global, &args).await,
        MonitorCommand::List => list_monitors(global).await,
        MonitorCommand::Show(args) => show_monitor(global, &args.name).await,
        MonitorCommand::Pause(args) => {
            starter::update_and_print::<Monitor>(global, &args.name, set_paused(true)).await
        }
        MonitorCommand::Resume(args) => {
            starter::update_and_print::<Monitor>(global, &args.name, set_paused(false)).await
        }
    }
}

/// Waits until `condition` holds for the monitor. Returns an error if the monitor fails, or is
/// stopped or deleted.
async fn wait_for_monitor(
    client: &ClusterClient,
    id: &str,
    condition: impl Fn(&RecordOf<Monitor>) -> bool,
) -> Result<RecordOf<Monitor>> {
    let is_settled = |it: &RecordOf<Monitor>| it.status.phase.is_terminal() || condition(it);
    let bar = indicatif::ProgressBar::hidden();
    let record = tokio::select! {
        record = client.wait_until(Monitor::NAME, id, is_settled) => record?,
        never = crate::follow::report_wait_reasons(client, &bar, Monitor::NAME, id, false) => match never {},
    };

    let deleted_error =
        || CliError::new(ExitClass::NotFound, format!("monitor `{id}` was deleted"));
    let record = record.ok_or_else(deleted_error)?;

    let message = format!("monitor `{id}`: {}", record.status.reason);
    match record.status.phase {
        Phase::Failed => Err(CliError::new(ExitClass::JobFailed, message)
            .with_hint("`cluster monitor create …` recomputes the baseline")),
        Phase::Stopped => Err(CliError::new(ExitClass::JobStopped, message)),
        _ => Ok(record),
    }
}

async fn run_now(global: &GlobalArgs, name: &str, detach: bool) -> Result<()> {
    let client = connect(global).await?;
    let request_run = |spec: &mut MonitorSpec, was_stopped| {
        // A stopped monitor becomes paused, so that this one run does not restart its schedule.
        (spec.runs_now, spec.paused) = (true, spec.paused || was_stopped);
    };
    let updated_monitor = starter::update_spec::<Monitor>(&client, name, request_run).await?;
    if detach {
        starter::print_status::<Monitor>(global, &updated_monitor);
        return Ok(());
    }

    let has_completed_run = |it: &RecordOf<Monitor>| {
        it.status.requests_completed >= updated_monitor.status.runs_requested
    };
    let monitor = wait_for_monitor(&client, &updated_monitor.id, has_completed_run).await?;
    let last_analysis = analysis::latest_analysis(&client, &monitor).await?;
    analysis::report_outcome(global, &last_analysis)?;
    if !global.json {
        output::print_line(&format!("the alarm `{}` is {}", monitor.name, monitor.status.alarm));
    }
    Ok(())
}

async fn list_monitors(global: &GlobalArgs) -> Result<()> {
    let format_row = |RecordOf::<Monitor> { name, spec, status, .. }: &RecordOf<Monitor>| {
        let alarm = status.alarm.to_string();
        let runs = status.runs.to_string();
        vec![
            name.to_string(),
            describe_subject(spec),
            spec.describe_schedule(),
            alarm,
            runs,
            status.reason.clone(),
        ]
    };
    let empty_message =
        "no monitors yet; `cluster monitor create ENDPOINT --baseline train.csv` creates one";
    let header = ["name", "watches", "when", "alarm", "runs", "state"];
    starter::list::<Monitor>(global, &header, format_row, empty_message).await
}

/// Describes what a monitor watches, such as "data of churn".
fn describe_subject(spec: &MonitorSpec) -> String {
    match &spec.input {
        MonitorInput::Endpoint(name) => format!("{} of {name}", spec.subject.name()),
        MonitorInput::Batches(uri) => format!("{} of the batches in {uri}", spec.subject.name()),
    }
}

async fn show_monitor(global: &GlobalArgs, name: &str) -> Result<()> {
    let reader = RecordReader::find(global).await?;
    let record = reader.record::<Monitor>(name).await?;
    if global.json {
        output::print_json(&record);
        return Ok(());
    }

    let spec = &record.spec;
    let status = &record.status;
    print_field("monitor", &format!("{}: {}", record.name, status.reason));
    if let Some(reason) = reader
        .wait_reasons()
        .await
        .unwrap_or_default()
        .message_for(Monitor::NAME, &record.id)
        .as_deref()
    {
        print_field("waits", reason);
    }
    print_field("watches", &format!("{}, {}", describe_subject(spec), spec.describe_schedule()));
    let action_note = spec.on_violation.as_ref().map(|run| format!("; it starts `{}`", run.name()));
    print_field("alarm", &format!("{}{}", status.alarm, action_note.unwrap_or_default()));
    status.baseline.iter().for_each(|(_, uri)| print_field("baseline", uri));
    spec.labels.iter().for_each(|uri| print_field("labels", uri));

    let query = Query::newest(Analysis::NAME, "monitor", record.id.as_str(), MAX_SHOWN_RUNS);
    let rows = reader.entries(&query).await?.0.into_iter().map(|entry| {
        let window = entry.format_field("window");
        let outcome = entry.format_field("outcome");
        vec![entry.envelope.id, window, outcome, entry.row.reason]
    });
    output::print_line("");
    output::print_table(&["analysis", "time", "outcome", "reason"], rows.collect(), "no runs yet");
    Ok(())
}

async fn create_monitor(global: &GlobalArgs, args: &CreateMonitorArgs) -> Result<()> {
    // Validate the arguments first, so that no pipeline is saved for an invalid monitor.
    build_request(global, args, None).await?;
    analysis::check_path_exists(&args.baseline)?;

    let on_violation = match &args.on_violation {
        Some(name) => Some(pipeline::to_child_record(global, name, &[], &[]).await?),
        None => None,
    };

    let request = build_request(global, args, on_violation).await?;
    let client = connect(global).await?;
    let expected = match args.update {
        true => Precondition::Any,
        false => requests::monitor::creation_precondition(&client, &request.name).await,
    };
    let mut record = match client
        .apply_request::<Monitor>(ApplyRequest { expected, ..request })
        .await
    {
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) if !args.update => {
            return Err(CliError::from(error).with_hint("--update replaces the existing monitor"));
        }
        result => result?,
    };

    if !args.detach {
        if !global.json {
            eprintln!("computing the baseline");
        }
        record =
            wait_for_monitor(&client, &record.id, |it| it.status.phase == Phase::Running).await?;
    }

    starter::print_status::<Monitor>(global, &record);
    if let Some((id, _)) = record.status.baseline.as_ref().filter(|_| !global.json) {
        let baseline = client.record::<Analysis>(id).await?;
        baseline.status.findings.iter().for_each(analysis::print_caveats);
    }
    Ok(())
}
