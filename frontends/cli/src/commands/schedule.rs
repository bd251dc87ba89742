//! `cluster schedule`: runs jobs, commands and pipelines at regular times.

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use api::units::Span;
use clap::{Args, Subcommand};
use client::ClientError;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::schedule::{
    Missed, SCHEDULE_TAG, Schedule, ScheduleSpec, TIME_TAG, Times, Timing,
};
use coordinator_core::kinds::starter::Overlap;

use super::starter::{self, Named, one_of, say};
use super::template;
use crate::args::{Global, JobFile, Run, Submit};
use crate::commands::submitted_file::SubmittedFile;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

const UTC: &str = "UTC";

/// `cluster schedule …`.
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Submit a job file, a pipeline file or a saved pipeline at regular times. The schedule is
    /// named after what it runs.
    Submit {
        #[command(flatten)]
        job: JobFile,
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
        when: When,
    },
    /// Run a command at regular times, with the options of `cluster run`.
    #[command(mut_arg("local", |it| it.hide(true)), mut_arg("detach", |it| it.hide(true)))]
    #[group(id = "scheduled")]
    Run {
        #[command(flatten)]
        when: When,
        #[command(flatten)]
        run: Box<Run>,
    },
    /// List the schedules.
    List,
    /// Show a schedule with its next times and its last runs.
    Show(Named),
    /// Skip scheduled times until the schedule is resumed. Runs that are already due continue.
    Pause(Named),
    /// Resume a paused or stopped schedule from its next scheduled time.
    Resume(Named),
    /// Start an extra run now, or after the current one if runs may not overlap.
    Trigger(Named),
    /// Stop a schedule and its runs. The runs and their logs are kept.
    Stop(Named),
    /// Stop a schedule, and delete it with all its runs, their checkpoints and their logs. Models are kept.
    Delete(Named),
}

/// Arguments that set a schedule's times and policies.
#[derive(Debug, Args)]
pub struct When {
    /// The times, as in a crontab: 'MINUTE HOUR DAY MONTH WEEKDAY', such as '30 2 * * mon-fri', or '@daily'. AWS's
    /// 'cron(30 2 ? * MON-FRI *)' works, too.
    #[arg(long, value_name = "EXPRESSION", required_unless_present_any = ["every", "at"])]
    cron: Option<String>,
    /// The time between two runs, such as 15m or 1d. The first run is that long from now.
    #[arg(long, value_name = "TIME", conflicts_with = "cron", value_parser = interval)]
    every: Option<Span>,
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
    #[arg(long, value_parser = one_of::<Missed>(&["skip", "latest", "all"]))]
    missed: Option<Missed>,
    /// If the previous run has not ended: skip the new one, let it wait, stop the previous one, or
    /// run both [default: skip].
    #[arg(long, value_parser = starter::overlap())]
    overlap: Option<Overlap>,
    /// Update the existing schedule of this name. Its runs are kept, as are its time zone and
    /// policies unless you set them.
    #[arg(long)]
    update: bool,
}

fn interval(text: &str) -> Result<Span, String> {
    let hint = "a week is 7d, and --cron takes @daily, @weekly and @monthly";
    text.parse::<Span>().map_err(|error| format!("{error}; {hint}"))
}

/// Runs a subcommand.
pub async fn execute(global: &Global, command: ScheduleCommand) -> Result<()> {
    if let ScheduleCommand::Submit { when, .. } | ScheduleCommand::Run { when, .. } = &command {
        // Validate the times before uploading a folder.
        let zone = when.time_zone.as_deref().unwrap_or(UTC);
        let [cron, at, start, end] =
            [&when.cron, &when.at, &when.start, &when.end].map(Option::as_deref);
        Times::parse(Timing { cron, every: when.every, at, start, end, zone })
            .map_err(CliError::usage)?;
    }

    match command {
        ScheduleCommand::Submit { job, experiment, param, name, when } => {
            let args = Submit { job, experiment, local: false, follow: false, resume: false };
            create(global, name, template::of_file(global, &args, &param).await?, when).await?;
            if !global.json && SubmittedFile::read(&args.job.path).is_pipeline() {
                let file = output::cell(&args.job.path.to_string_lossy());
                eprintln!(
                    "note: it runs a copy of the pipeline and its files; after an edit, `cluster pipeline save {file}` updates that"
                );
            }
            Ok(())
        }
        ScheduleCommand::Run { when, run } => {
            create(global, None, template::of_command(global, &run).await?, when).await
        }
        ScheduleCommand::List => list(global).await,
        ScheduleCommand::Show(Named { name }) => show(global, &name).await,
        ScheduleCommand::Pause(it) => change(global, &it.name, |spec, _| spec.paused = true).await,
        ScheduleCommand::Resume(it) => {
            change(global, &it.name, |spec, _| spec.paused = false).await
        }
        ScheduleCommand::Trigger(Named { name }) => {
            let trigger = |spec: &mut ScheduleSpec, was_stopped| {
                spec.triggers += 1;
                spec.paused |= was_stopped;
            };
            change(global, &name, trigger).await?;
            if !global.json {
                output::line(&format!(
                    "one more run is due; `cluster schedule show {name}` lists it"
                ));
            }
            Ok(())
        }
        ScheduleCommand::Stop(it) => starter::stop::<Schedule>(global, it.name).await,
        ScheduleCommand::Delete(it) => starter::delete::<Schedule>(global, it.name).await,
    }
}

async fn create(global: &Global, name: Option<api::Name>, run: Child, when: When) -> Result<()> {
    let (client, name) = (connect(global).await?, name.unwrap_or_else(|| run.name().clone()));
    let pass = starter::pass(&when.pass)?;
    let spec = |former: Option<&ScheduleSpec>| ScheduleSpec {
        run: run.clone(),
        pass: pass.clone(),
        cron: when.cron.clone(),
        every: when.every,
        at: when.at.clone(),
        start: when.start.clone(),
        end: when.end.clone(),
        time_zone: when
            .time_zone
            .as_deref()
            .or(former.map(|it| &*it.time_zone))
            .unwrap_or(UTC)
            .into(),
        missed: when.missed.or(former.map(|it| it.missed)).unwrap_or_default(),
        overlap: when.overlap.or(former.map(|it| it.overlap)).unwrap_or_default(),
        paused: former.is_some_and(|it| it.paused),
        triggers: former.map_or(0, |it| it.triggers),
        request: None,
    };

    if when.update {
        let update = |former: &mut ScheduleSpec, was_stopped| {
            *former = spec(Some(former));
            former.paused |= was_stopped;
        };
        return change(global, name.as_str(), update).await;
    }

    match client.apply::<Schedule>(name, &spec(None), BTreeMap::new(), Expected::Absent).await {
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            Err(CliError::from(error).with_hint("--update changes the schedule of this name"))
        }
        created => Ok(created.map(|record| starter::tell::<Schedule>(global, &record))?),
    }
}

async fn change(global: &Global, name: &str, edit: impl Fn(&mut ScheduleSpec, bool)) -> Result<()> {
    starter::change::<Schedule>(global, name, edit).await
}

async fn list(global: &Global) -> Result<()> {
    let row = |RecordOf::<Schedule> { name, spec, status, .. }: &RecordOf<Schedule>| {
        let left_out = status.missed + status.runs.overlapped + status.runs.refused;
        let (runs, reason) = (status.runs.started.to_string(), status.reason.clone());
        vec![
            name.to_string(),
            spec.timing().to_string(),
            runs,
            left_out.to_string(),
            starter::last(&status.runs),
            reason,
        ]
    };

    let empty = "no schedules yet; `cluster schedule submit job.toml --every 1d` creates one";
    let header = ["name", "when", "runs", "left out", "last run", "state"];
    starter::list::<Schedule>(global, &header, row, empty).await
}

async fn show(global: &Global, name: &str) -> Result<()> {
    let reader = Reader::find(global).await?;
    let record = reader.record::<Schedule>(name).await?;
    if global.json {
        output::json(&record);
        return Ok(());
    }

    let (spec, status) = (&record.spec, &record.status);
    say("schedule", &format!("{}: {}", record.name, status.reason));
    starter::say_run(&spec.run, &spec.pass);
    let rules = format!("missed: {:?}, overlap: {:?}", spec.missed, spec.overlap).to_lowercase();
    say("when", &format!("{}; {rules}", spec.timing()));
    if let (Ok(times), Some(_)) = (spec.times(), status.next_ms) {
        let next = std::iter::successors(status.next_ms, |time| times.after(*time));
        say("next", &next.take(3).map(|time| times.show(time)).collect::<Vec<_>>().join(", "));
    }

    let (runs, missed, overlapped) =
        (output::count(status.runs.started, "run"), status.missed, status.runs.overlapped);
    let refused = status.runs.refused;
    say(
        "so far",
        &format!("{runs}; left out: {missed} missed, {overlapped} overlapping, {refused} refused"),
    );
    if let Some(last) = status.runs.last.as_ref().filter(|last| last.id.is_none()) {
        say("last", &last.reason);
    }

    starter::show_runs(&reader, &spec.run, SCHEDULE_TAG, &record.id, "scheduled for", TIME_TAG)
        .await
}
