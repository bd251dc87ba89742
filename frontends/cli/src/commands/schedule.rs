//! `cluster schedule`: runs jobs, commands and pipelines at regular times.

use std::collections::BTreeMap;

use api::protocol::command::Precondition;
use api::units::TimeSpan;
use clap::{Args, Subcommand};
use client::ClientError;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::schedule::{
    MissedRunPolicy, SCHEDULE_TAG, Schedule, ScheduleSpec, ScheduleTimes, ScheduleTiming, TIME_TAG,
};
use coordinator_core::kinds::starter::OverlapPolicy;

use super::starter::{self, NameArg, enum_parser, print_field};
use super::template;
use crate::args::{GlobalArgs, JobFileArgs, RunArgs, SubmitArgs};
use crate::commands::submitted_file::SubmittedFile;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

const UTC: &str = "UTC";

/// `cluster schedule …`.
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Submit a job file, a pipeline file or a saved pipeline at regular times. The schedule is
    /// named after what it runs.
    Submit {
        #[command(flatten)]
        job: JobFileArgs,
        /// The experiment for the scheduled runs. The first run creates it.
        #[arg(long, value_name = "NAME")]
        experiment: Option<String>,
        /// Set a parameter of the pipeline. May be repeated.
        #[arg(long, value_name = "NAME=VALUE")]
        param: Vec<String>,
        /// Give the schedule another name, so that a pipeline can have several.
        #[arg(long)]
        name: Option<api::Name>,
        #[command(flatten)]
        when: ScheduleTimingArgs,
    },
    /// Run a command at regular times, with the options of `cluster run`.
    #[command(mut_arg("local", |it| it.hide(true)), mut_arg("detach", |it| it.hide(true)))]
    #[group(id = "scheduled")]
    Run {
        #[command(flatten)]
        when: ScheduleTimingArgs,
        #[command(flatten)]
        run: Box<RunArgs>,
    },
    /// List the schedules.
    List,
    /// Show a schedule with its next times and its last runs.
    Show(NameArg),
    /// Skip scheduled times until the schedule is resumed. Runs that are already due continue.
    Pause(NameArg),
    /// Resume a paused or stopped schedule from its next scheduled time.
    Resume(NameArg),
    /// Start an extra run now, or after the current one if runs may not overlap.
    Trigger(NameArg),
    /// Stop a schedule and its runs. The runs and their logs are kept.
    Stop(NameArg),
    /// Stop a schedule, and delete it with all its runs, their checkpoints and their logs. Models are kept.
    Delete(NameArg),
}

/// Arguments that set a schedule's times and policies.
#[derive(Debug, Args)]
pub struct ScheduleTimingArgs {
    /// The times, as in a crontab: 'MINUTE HOUR DAY MONTH WEEKDAY', such as '30 2 * * mon-fri', or '@daily'. AWS's
    /// 'cron(30 2 ? * MON-FRI *)' works, too.
    #[arg(long, value_name = "EXPRESSION", required_unless_present_any = ["every", "at"])]
    cron: Option<String>,
    /// The time between two runs, such as 15m or 1d. The first run is that long from now.
    #[arg(long, value_name = "TIME", conflicts_with = "cron", value_parser = parse_interval)]
    every: Option<TimeSpan>,
    /// Run only once, at a time such as 2026-03-30T02:30.
    #[arg(long, value_name = "TIME", conflicts_with_all = ["cron", "every", "start", "end"])]
    at: Option<String>,
    /// Start no run before this time. With --every, this is the time of the first run.
    #[arg(long, value_name = "TIME")]
    start: Option<String>,
    /// Start no run after this time.
    #[arg(long, value_name = "TIME")]
    end: Option<String>,
    /// Pass the scheduled time to a pipeline parameter or a command's environment variable:
    /// NAME=time, or NAME=utc.
    #[arg(long, value_name = "NAME=FACT")]
    pass: Vec<String>,
    /// The time zone for reading and displaying times, such as Europe/Berlin [default: UTC].
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// How to make up for times missed while the cluster was down: no run, one run, or a run for
    /// each [default: latest].
    #[arg(long, value_parser = enum_parser::<MissedRunPolicy>(&["skip", "latest", "all"]))]
    missed: Option<MissedRunPolicy>,
    /// If the previous run has not ended: skip the new one, let it wait, stop the previous one, or
    /// run both [default: skip].
    #[arg(long, value_parser = starter::overlap_parser())]
    overlap: Option<OverlapPolicy>,
    /// Update the existing schedule of this name. Its runs are kept, as are its time zone and
    /// policies unless you set them.
    #[arg(long)]
    update: bool,
}

fn parse_interval(text: &str) -> Result<TimeSpan, String> {
    let hint = "a week is 7d, and --cron takes @daily, @weekly and @monthly";
    text.parse::<TimeSpan>().map_err(|error| format!("{error}; {hint}"))
}

/// Runs a subcommand.
pub async fn execute(global: &GlobalArgs, command: ScheduleCommand) -> Result<()> {
    if let ScheduleCommand::Submit { when, .. } | ScheduleCommand::Run { when, .. } = &command {
        // Validate the times before uploading a folder.
        let zone = when.time_zone.as_deref().unwrap_or(UTC);
        let [cron, at, start, end] =
            [&when.cron, &when.at, &when.start, &when.end].map(Option::as_deref);
        ScheduleTimes::parse(ScheduleTiming { cron, every: when.every, at, start, end, zone })
            .map_err(CliError::usage)?;
    }

    match command {
        ScheduleCommand::Submit { job, experiment, param, name, when } => {
            let args = SubmitArgs { job, experiment, local: false, follow: false, resume: false };
            create_schedule(global, name, template::from_file(global, &args, &param).await?, when)
                .await?;
            if !global.json && SubmittedFile::read(&args.job.path).is_pipeline() {
                let file = output::sanitize(&args.job.path.to_string_lossy());
                eprintln!(
                    "note: it runs a copy of the pipeline and its files; after an edit, `cluster pipeline save {file}` updates the copy"
                );
            }
            Ok(())
        }
        ScheduleCommand::Run { when, run } => {
            create_schedule(global, None, template::from_command(global, &run).await?, when).await
        }
        ScheduleCommand::List => list_schedules(global).await,
        ScheduleCommand::Show(NameArg { name }) => show_schedule(global, &name).await,
        ScheduleCommand::Pause(target) => {
            update_schedule(global, &target.name, |spec, _| spec.paused = true).await
        }
        ScheduleCommand::Resume(target) => {
            update_schedule(global, &target.name, |spec, _| spec.paused = false).await
        }
        ScheduleCommand::Trigger(NameArg { name }) => {
            let trigger = |spec: &mut ScheduleSpec, was_stopped| {
                spec.triggers += 1;
                // A stopped schedule becomes paused, so that only this extra run starts.
                spec.paused |= was_stopped;
            };
            update_schedule(global, &name, trigger).await?;
            if !global.json {
                output::print_line(&format!(
                    "one more run is due; `cluster schedule show {name}` lists it"
                ));
            }
            Ok(())
        }
        ScheduleCommand::Stop(target) => starter::stop::<Schedule>(global, target.name).await,
        ScheduleCommand::Delete(target) => starter::delete::<Schedule>(global, target.name).await,
    }
}

async fn create_schedule(
    global: &GlobalArgs,
    name: Option<api::Name>,
    run: ChildSpec,
    timing: ScheduleTimingArgs,
) -> Result<()> {
    let client = connect(global).await?;
    let name = name.unwrap_or_else(|| run.name().clone());
    let passed_values = starter::parse_passed_values(&timing.pass)?;
    let build_spec = |previous: Option<&ScheduleSpec>| ScheduleSpec {
        run: run.clone(),
        bindings: passed_values.clone(),
        cron: timing.cron.clone(),
        every: timing.every,
        at: timing.at.clone(),
        start: timing.start.clone(),
        end: timing.end.clone(),
        time_zone: timing
            .time_zone
            .as_deref()
            .or(previous.map(|it| &*it.time_zone))
            .unwrap_or(UTC)
            .into(),
        missed: timing.missed.or(previous.map(|it| it.missed)).unwrap_or_default(),
        overlap: timing.overlap.or(previous.map(|it| it.overlap)).unwrap_or_default(),
        paused: previous.is_some_and(|it| it.paused),
        triggers: previous.map_or(0, |it| it.triggers),
        request: None,
    };

    if timing.update {
        let update = |previous: &mut ScheduleSpec, was_stopped| {
            *previous = build_spec(Some(previous));
            previous.paused |= was_stopped;
        };
        return update_schedule(global, name.as_str(), update).await;
    }

    match client
        .apply::<Schedule>(name, &build_spec(None), BTreeMap::new(), Precondition::Absent)
        .await
    {
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            Err(CliError::from(error).with_hint("--update changes the existing schedule"))
        }
        result => Ok(result.map(|record| starter::print_status::<Schedule>(global, &record))?),
    }
}

/// Applies `edit` to the spec. Its second argument says whether the schedule was stopped.
async fn update_schedule(
    global: &GlobalArgs,
    name: &str,
    edit: impl Fn(&mut ScheduleSpec, bool),
) -> Result<()> {
    starter::update_and_print::<Schedule>(global, name, edit).await
}

async fn list_schedules(global: &GlobalArgs) -> Result<()> {
    let format_row = |RecordOf::<Schedule> { name, spec, status, .. }: &RecordOf<Schedule>| {
        let skipped_count =
            status.missed_count + status.runs.overlap_skips + status.runs.rejected_count;
        let runs = status.runs.started_count.to_string();
        let reason = status.reason.clone();
        vec![
            name.to_string(),
            spec.timing().to_string(),
            runs,
            skipped_count.to_string(),
            starter::format_last_run(&status.runs),
            reason,
        ]
    };

    let empty_message =
        "no schedules yet; `cluster schedule submit job.toml --every 1d` creates one";
    let header = ["name", "when", "runs", "skipped", "last run", "state"];
    starter::list::<Schedule>(global, &header, format_row, empty_message).await
}

async fn show_schedule(global: &GlobalArgs, name: &str) -> Result<()> {
    let reader = RecordReader::find(global).await?;
    let record = reader.record::<Schedule>(name).await?;
    if global.json {
        output::print_json(&record);
        return Ok(());
    }

    let spec = &record.spec;
    let status = &record.status;
    print_field("schedule", &format!("{}: {}", record.name, status.reason));
    starter::print_run_template(&spec.run, &spec.bindings);
    let policies = format!("missed: {:?}, overlap: {:?}", spec.missed, spec.overlap).to_lowercase();
    print_field("when", &format!("{}; {policies}", spec.timing()));
    if let (Ok(times), Some(_)) = (spec.parse_schedule(), status.next_ms) {
        let next_times = std::iter::successors(status.next_ms, |time| times.next_after(*time));
        print_field(
            "next",
            &next_times.take(3).map(|time| times.format_local(time)).collect::<Vec<_>>().join(", "),
        );
    }

    let runs = output::format_count(status.runs.started_count, "run");
    let missed = status.missed_count;
    let overlapped = status.runs.overlap_skips;
    let rejected = status.runs.rejected_count;
    print_field(
        "so far",
        &format!("{runs}; skipped: {missed} missed, {overlapped} overlapping, {rejected} refused"),
    );
    if let Some(last_run) = status.runs.last.as_ref().filter(|last_run| last_run.id.is_none()) {
        print_field("last", &last_run.reason);
    }

    starter::show_runs(&reader, &spec.run, SCHEDULE_TAG, &record.id, "scheduled for", TIME_TAG)
        .await
}
