//! `cluster trigger`: starts runs or calls webhooks when new objects appear or the cluster's
//! records change.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Expected;
use api::records::Desired;
use api::units::Span;
use api::{JobSpec, Name};
use clap::{ArgGroup, Args, Subcommand};
use client::ClientError;
use coordinator_core::kinds::alarm::{self, Alarm};
use coordinator_core::kinds::starter::{Overlap, Pass};
use coordinator_core::kinds::trigger::{
    EVENT_TAG, Failure, OBJECTS_MAX, Objects, Source, TRIGGER_TAG, Target, Trigger, TriggerSpec,
    Watch,
};
use coordinator_core::kinds::{Kind, RecordOf};

use super::starter::{self, Named, change, say};
use super::{run, table, template};
use crate::args::{Global, JobFile, Submit};
use crate::context::Access;
use crate::error::{CliError, Result};
use crate::reader::Reader;
use crate::{output, waiting};

/// `cluster trigger …`.
#[derive(Debug, Subcommand)]
pub enum TriggerCommand {
    /// Start a run or call a webhook whenever new objects appear or records change.
    #[command(after_help = EXAMPLES)]
    Create(Box<Create>),
    /// List the triggers.
    List,
    /// Show a trigger with its last runs and its failures.
    Show(Named),
    /// Hold a trigger's events until it is resumed.
    Pause(Named),
    /// Continue a trigger that was paused or stopped.
    Resume(Named),
    /// Stop a trigger and its runs, and drop its pending events. The runs and their logs are kept.
    Stop(Named),
    /// Stop a trigger, and delete it with all its runs, their checkpoints and their logs. Models are kept.
    Delete(Named),
}

const EXAMPLES: &str = "Examples:
  cluster trigger create retrain --objects s3://data/in/ --submit pipeline.toml --pass input=uri
  cluster trigger create ship --on model --filter 'approval = approved' --pass MODEL=id -- ./ship.sh
  cluster trigger create alarm --on job,command --filter 'state = failed' --webhook https://host/hook --secret KEY";

/// Arguments of `cluster trigger create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["topic", "objects", "on", "alarm"]))]
#[command(group = ArgGroup::new("target").required(true).args(["submit", "webhook", "command"]))]
pub struct Create {
    /// The trigger's name.
    name: Name,
    /// Wait for new or changed objects: a folder, or s3://BUCKET/PREFIX.
    #[arg(long, value_name = "URI", help_heading = "New objects")]
    objects: Option<String>,
    /// Watch only objects whose names end with this suffix, such as .csv or _SUCCESS.
    #[arg(long, value_name = "TEXT", conflicts_with = "on", help_heading = "New objects")]
    suffix: Option<String>,
    /// How often to check for new objects.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "30s",
        conflicts_with = "on",
        help_heading = "New objects"
    )]
    every: Span,
    /// How long an object must stay unchanged before it counts.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "5s",
        conflicts_with = "on",
        help_heading = "New objects"
    )]
    settle: Span,
    /// The maximum objects per run [default: 1 if `uri`, `key` or `path` is passed, else 1000].
    #[arg(long, value_name = "NUMBER", conflicts_with = "on", help_heading = "New objects")]
    batch: Option<u32>,
    /// Treat the existing objects as new.
    #[arg(long, conflicts_with = "on", help_heading = "New objects")]
    existing: bool,
    /// Watch for changes to records of these kinds, such as job,command or model.
    #[arg(
        long,
        value_name = "KIND",
        value_delimiter = ',',
        help_heading = "Changes in the cluster"
    )]
    on: Vec<String>,
    /// Wait until this alarm is raised.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["suffix", "every", "settle", "batch", "existing", "filter", "changes"], help_heading = "Changes in the cluster")]
    alarm: Option<String>,
    /// Conditions that a record must meet after the change, as in `cluster get --filter`.
    #[arg(
        long,
        value_name = "CONDITIONS",
        conflicts_with = "objects",
        help_heading = "Changes in the cluster"
    )]
    filter: Option<String>,
    /// One of these fields must have changed [default: the filter's fields that can change, else
    /// state].
    #[arg(
        long,
        value_name = "FIELD",
        value_delimiter = ',',
        conflicts_with = "objects",
        help_heading = "Changes in the cluster"
    )]
    changes: Vec<String>,
    /// Forward asynchronous endpoints' notifications on this topic to the webhook.
    #[arg(long, requires = "webhook", conflicts_with_all = ["suffix", "every", "settle", "batch", "existing", "filter", "changes"], help_heading = "Webhooks")]
    topic: Option<String>,
    /// Run a job file, a pipeline file or a saved pipeline.
    #[arg(long, value_name = "FILE", help_heading = "Runs")]
    submit: Option<PathBuf>,
    /// Override a value in the job file. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", conflicts_with_all = ["webhook", "command"], help_heading = "Runs")]
    overrides: Vec<String>,
    /// Set a parameter of the pipeline. May be repeated.
    #[arg(long, value_name = "NAME=VALUE", conflicts_with_all = ["webhook", "command"], help_heading = "Runs")]
    param: Vec<String>,
    /// Pass an event field, such as uri or id, to a pipeline parameter, a channel, or a command's
    /// environment variable. May be repeated.
    #[arg(long, value_name = "NAME=FACT", conflicts_with = "webhook", help_heading = "Runs")]
    pass: Vec<String>,
    /// If the last run has not ended: drop the event, let it wait, stop the last run, or run both [default: wait].
    #[arg(long, value_parser = starter::overlap(), conflicts_with = "webhook", help_heading = "Runs")]
    overlap: Option<Overlap>,
    /// Send each event to this URL, as signed JSON.
    #[arg(long, value_name = "URL", requires = "secret", help_heading = "Webhooks")]
    webhook: Option<String>,
    /// The signing key: NAME reads it from this shell, NAME=FILE from a file. The key is stored
    /// encrypted.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["submit", "command"], help_heading = "Webhooks")]
    secret: Option<String>,
    /// Replace the trigger of this name. Its runs, its events and its history of seen objects are
    /// kept.
    #[arg(long)]
    update: bool,
    /// The program to run, which receives the event in $CLUSTER_EVENT.
    #[arg(last = true)]
    command: Vec<String>,
}

/// Runs a subcommand.
pub async fn execute(global: &Global, command: TriggerCommand) -> Result<()> {
    match command {
        TriggerCommand::Create(args) => create(global, &args).await,
        TriggerCommand::List => list(global).await,
        TriggerCommand::Show(it) => show(global, &it.name).await,
        TriggerCommand::Pause(it) => {
            change::<Trigger>(global, &it.name, |spec, _| spec.paused = true).await
        }
        TriggerCommand::Resume(it) => {
            change::<Trigger>(global, &it.name, |spec, _| spec.paused = false).await
        }
        TriggerCommand::Stop(it) => starter::stop::<Trigger>(global, it.name).await,
        TriggerCommand::Delete(it) => starter::delete::<Trigger>(global, it.name).await,
    }
}

/// The options in a file with the table `[trigger]`.
pub fn of_file(args: &Submit, file: toml::Table) -> Result<Create> {
    let (origin, mut table) = table::in_file(args, file, "trigger")?;
    let wrong = |problem: &str| CliError::usage(format!("{origin}: [trigger]: {problem}"));
    if args.local || args.follow || args.experiment.is_some() {
        return Err(wrong(
            "leave out --local, --follow and --experiment: a trigger runs nothing yet",
        ));
    }

    let name = table.remove("name").and_then(|name| name.as_str().map(str::to_owned));
    let name = name.ok_or_else(|| wrong("expected name = \"NAME\""))?;
    let command = run::command_in(&origin, &mut table)?;
    // The file is declarative, so it replaces any existing trigger.
    table.insert("update".into(), true.into());
    table::named(&origin, "trigger", Some(name), &table, command)
}

fn source(args: &Create, pass: &Pass) -> Result<Source> {
    // SageMaker clients identify a topic by its ARN.
    if let Some(topic) = args.topic.as_ref().and_then(|topic| topic.rsplit(':').next()) {
        return Ok(Source::Topic(topic.to_owned()));
    }

    if let Some(title) = &args.alarm {
        let filter = Some(format!("name = '{}' and alarm = ALARM", alarm::name_of(title)));
        return Ok(Source::Records(Watch {
            kinds: vec![Alarm::NAME.into()],
            filter,
            changes: Vec::new(),
        }));
    }

    let Some(uri) = &args.objects else {
        let (kinds, filter, changes) = (args.on.clone(), args.filter.clone(), args.changes.clone());
        return Ok(Source::Records(Watch { kinds, filter, changes }));
    };

    let uri = JobSpec::of_channel("objects", uri)?.channel_uris().into_values().collect();
    let is_single = pass.values().any(|fact| ["uri", "key", "path"].contains(&fact.as_str()));
    let batch = args.batch.unwrap_or(if is_single { 1 } else { OBJECTS_MAX });
    let (suffix, existing) = (args.suffix.clone().unwrap_or_default(), args.existing);
    Ok(Source::Objects(Objects {
        uri,
        suffix,
        every: args.every,
        settle: args.settle,
        batch,
        existing,
    }))
}

async fn target(global: &Global, args: &Create, pass: Pass, access: &Access) -> Result<Target> {
    if let Some((url, name)) = args.webhook.clone().zip(args.secret.as_ref()) {
        let (name, secret) = run::secret(name)?;
        let sealed_as = coordinator::task_handlers::webhook::sealed_as(&url, &secret);
        let sealed_as =
            sealed_as.map_err(|why| CliError::usage(format!("--secret {name}: {why}")))?;
        let secret = access.seal(&sealed_as, &secret).await?;
        return Ok(Target::Webhook { url, secret });
    }

    let run = match args.submit.clone() {
        Some(path) => {
            let job = JobFile { path, overrides: args.overrides.clone() };
            let file = Submit { job, experiment: None, local: false, follow: false, resume: false };
            template::of_file(global, &file, &args.param).await?
        }
        None => {
            let table = toml::Table::from_iter([("name".into(), args.name.as_str().into())]);
            let run = table::options("the command", "run", &table, args.command.clone())?;
            template::of_command(global, &run).await?
        }
    };
    Ok(Target::Start { run, pass, overlap: args.overlap.unwrap_or(Overlap::Wait) })
}

/// `cluster trigger create`. Waits until the trigger has listed the existing objects, so that every
/// later object counts as new.
pub async fn create(global: &Global, args: &Create) -> Result<()> {
    let (pass, (access, _)) = (starter::pass(&args.pass)?, Access::find(global)?);
    let (client, name, source) =
        (access.connect().await?, args.name.as_str(), source(args, &pass)?);
    let spec =
        TriggerSpec { source, target: target(global, args, pass, &access).await?, paused: false };

    let created =
        client.apply::<Trigger>(args.name.clone(), &spec, BTreeMap::new(), Expected::Absent);
    let mut record = match created.await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) if args.update => {
            let update = |former: &mut TriggerSpec, was_stopped| {
                *former = TriggerSpec { paused: former.paused || was_stopped, ..spec.clone() };
            };
            starter::changed::<Trigger>(&client, name, update).await?
        }
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            return Err(
                CliError::from(error).with_hint("--update replaces the trigger of this name")
            );
        }
        created => created?,
    };

    if args.objects.is_some() {
        let has_looked = |it: &RecordOf<Trigger>| {
            let is_over = it.status.seen.is_some() || it.status.problem.is_some();
            it.revision >= record.revision && is_over || it.desired != Desired::Running
        };
        let listed = client.wait_until(Trigger::NAME, name, has_looked);
        record = waiting::announce("the first listing of the watched objects", listed)
            .await?
            .unwrap_or(record);
    }

    if let Some(problem) = record.status.problem.as_ref().filter(|_| record.status.seen.is_none()) {
        if record.revision == 1 {
            client.delete(Trigger::NAME, name).await?;
        }
        return Err(CliError::usage(format!("trigger `{name}` {problem}")));
    }

    starter::tell::<Trigger>(global, &record);
    Ok(())
}

async fn list(global: &Global) -> Result<()> {
    let row = |RecordOf::<Trigger> { name, spec, status, .. }: &RecordOf<Trigger>| {
        let (runs, failed) =
            (status.runs.started.to_string(), (status.runs.refused + status.lost).to_string());
        vec![
            name.to_string(),
            spec.target.shown(),
            runs,
            failed,
            starter::last(&status.runs),
            status.reason.clone(),
        ]
    };

    let empty = "no triggers yet; `cluster trigger create --help` shows how to create one";
    let header = ["name", "action", "runs", "failed", "last run", "state"];
    starter::list::<Trigger>(global, &header, row, empty).await
}

async fn show(global: &Global, name: &str) -> Result<()> {
    let reader = Reader::find(global).await?;
    let record = reader.record::<Trigger>(name).await?;
    if global.json {
        output::json(&record);
        return Ok(());
    }

    let (spec, status, runs) = (&record.spec, &record.status, &record.status.runs);
    say("trigger", &format!("{}: {}", record.name, status.reason));
    say("when", &spec.source.shown());
    let done = match &spec.target {
        Target::Start { run, pass, overlap } => {
            starter::say_run(run, pass);
            say("overlap", &format!("{overlap:?}").to_lowercase());
            format!(
                "{}; left out: {} overlapping,",
                output::count(runs.started, "run"),
                runs.overlapped
            )
        }
        webhook => {
            say("action", &webhook.shown());
            if let Source::Topic(_) = spec.source {
                say(
                    "waiting",
                    "`cluster predict ENDPOINT --backlog` shows what is not delivered yet",
                );
                return Ok(());
            }
            format!("{} delivered,", runs.started)
        }
    };
    say("so far", &format!("{done} {} given up, {} lost", runs.refused, status.lost));

    let retries = status.retries.values().map(|retry| ("tried again", retry));
    let row = |(state, it): (&str, &Failure)| {
        vec![it.event.clone(), it.attempts.to_string(), state.to_owned(), it.reason.clone()]
    };
    let rows: Vec<_> =
        retries.chain(status.failures.iter().map(|it| ("given up", it))).map(row).collect();
    if !rows.is_empty() {
        output::line("");
        output::table(&["event", "attempts", "state", "failure"], rows, "");
    }

    let Target::Start { run, .. } = &spec.target else { return Ok(()) };
    starter::show_runs(&reader, run, TRIGGER_TAG, &record.id, "event", EVENT_TAG).await
}
