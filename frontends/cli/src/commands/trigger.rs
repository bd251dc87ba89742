//! `cluster trigger`: starts runs or calls webhooks when new objects appear or the cluster's
//! records change.

use std::collections::BTreeMap;
use std::path::PathBuf;

use api::protocol::command::Precondition;
use api::records::DesiredState;
use api::units::TimeSpan;
use api::{JobSpec, Name};
use clap::{ArgGroup, Args, Subcommand};
use client::ClientError;
use coordinator_core::kinds::alarm::{self, Alarm};
use coordinator_core::kinds::starter::{OverlapPolicy, ParameterBindings};
use coordinator_core::kinds::trigger::{
    EVENT_TAG, EventFailure, MAX_OBJECTS_PER_EVENT, ObjectWatch, RecordWatch, TRIGGER_TAG, Trigger,
    TriggerSource, TriggerSpec, TriggerTarget,
};
use coordinator_core::kinds::{Kind, RecordOf};

use super::starter::{self, NameArg, print_field, update_and_print};
use super::{run, table, template};
use crate::args::{GlobalArgs, JobFileArgs, SubmitArgs};
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::reader::RecordReader;
use crate::{output, waiting};

/// `cluster trigger …`.
#[derive(Debug, Subcommand)]
pub enum TriggerCommand {
    /// Start a run or call a webhook whenever new objects appear or records change.
    #[command(after_help = EXAMPLES)]
    Create(Box<CreateTriggerArgs>),
    /// List the triggers.
    List,
    /// Show a trigger with its last runs and its failures.
    Show(NameArg),
    /// Hold a trigger's events until it is resumed.
    Pause(NameArg),
    /// Continue a trigger that was paused or stopped.
    Resume(NameArg),
    /// Stop a trigger and its runs, and drop its pending events. The runs and their logs are kept.
    Stop(NameArg),
    /// Stop a trigger, and delete it with all its runs, their checkpoints and their logs. Models are kept.
    Delete(NameArg),
}

const EXAMPLES: &str = "Examples:
  cluster trigger create retrain --objects s3://data/in/ --submit pipeline.toml --pass input=uri
  cluster trigger create ship --on model --filter 'approval = approved' --pass MODEL=id -- ./ship.sh
  cluster trigger create alarm --on job,command --filter 'state = failed' --webhook https://host/hook --secret KEY";

/// Arguments of `cluster trigger create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true).args(["topic", "objects", "on", "alarm"]))]
#[command(group = ArgGroup::new("target").required(true).args(["submit", "webhook", "command"]))]
pub struct CreateTriggerArgs {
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
    every: TimeSpan,
    /// How long an object must stay unchanged before it counts.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "5s",
        conflicts_with = "on",
        help_heading = "New objects"
    )]
    settle: TimeSpan,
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
    #[arg(long, value_parser = starter::overlap_parser(), conflicts_with = "webhook", help_heading = "Runs")]
    overlap: Option<OverlapPolicy>,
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
pub async fn execute(global: &GlobalArgs, command: TriggerCommand) -> Result<()> {
    match command {
        TriggerCommand::Create(args) => create(global, &args).await,
        TriggerCommand::List => list_triggers(global).await,
        TriggerCommand::Show(trigger) => show_trigger(global, &trigger.name).await,
        TriggerCommand::Pause(trigger) => {
            update_and_print::<Trigger>(global, &trigger.name, |spec, _| spec.paused = true).await
        }
        TriggerCommand::Resume(trigger) => {
            update_and_print::<Trigger>(global, &trigger.name, |spec, _| spec.paused = false).await
        }
        TriggerCommand::Stop(trigger) => starter::stop::<Trigger>(global, trigger.name).await,
        TriggerCommand::Delete(trigger) => starter::delete::<Trigger>(global, trigger.name).await,
    }
}

/// Parses a submitted file's `[trigger]` table.
pub fn args_from_file(args: &SubmitArgs, file: toml::Table) -> Result<CreateTriggerArgs> {
    let (origin, mut table) = table::take_command_table(args, file, "trigger")?;
    let usage_error = |problem: &str| CliError::usage(format!("{origin}: [trigger]: {problem}"));
    if args.local || args.follow || args.experiment.is_some() {
        return Err(usage_error(
            "omit --local, --follow and --experiment: creating a trigger runs nothing yet",
        ));
    }

    let name = table.remove("name").and_then(|name| name.as_str().map(str::to_owned));
    let name = name.ok_or_else(|| usage_error("expected name = \"NAME\""))?;
    let command = run::take_command(&origin, &mut table)?;
    // The file is declarative, so it replaces any existing trigger.
    table.insert("update".into(), true.into());
    table::parse_named_options(&origin, "trigger", Some(name), &table, command)
}

fn build_source(
    args: &CreateTriggerArgs,
    passed_values: &ParameterBindings,
) -> Result<TriggerSource> {
    // SageMaker clients identify a topic by its ARN, so keep only the name after the last `:`.
    if let Some(topic) = args.topic.as_ref().and_then(|topic| topic.rsplit(':').next()) {
        return Ok(TriggerSource::Topic(topic.to_owned()));
    }

    if let Some(title) = &args.alarm {
        let filter = Some(format!("name = '{}' and alarm = ALARM", alarm::name_from_title(title)));
        return Ok(TriggerSource::Records(RecordWatch {
            kinds: vec![Alarm::NAME.into()],
            filter,
            changes: Vec::new(),
        }));
    }

    let Some(uri) = &args.objects else {
        let kinds = args.on.clone();
        let filter = args.filter.clone();
        let changes = args.changes.clone();
        return Ok(TriggerSource::Records(RecordWatch { kinds, filter, changes }));
    };

    let uri = JobSpec::from_channel("objects", uri)?.channel_uris().into_values().collect();
    let needs_single_object = passed_values
        .values()
        .any(|event_field| ["uri", "key", "path"].contains(&event_field.as_str()));
    let batch = args.batch.unwrap_or(if needs_single_object { 1 } else { MAX_OBJECTS_PER_EVENT });
    let suffix = args.suffix.clone().unwrap_or_default();
    let existing = args.existing;
    Ok(TriggerSource::Objects(ObjectWatch {
        uri,
        suffix,
        scan_interval: args.every,
        settle_time: args.settle,
        batch_size: batch,
        include_existing: existing,
    }))
}

async fn build_target(
    global: &GlobalArgs,
    args: &CreateTriggerArgs,
    passed_values: ParameterBindings,
    access: &ClusterAccess,
) -> Result<TriggerTarget> {
    if let Some((url, name)) = args.webhook.clone().zip(args.secret.as_ref()) {
        let (name, secret) = run::read_secret(name)?;
        let encryption_name = coordinator::task_handlers::webhook::secret_name(&url, &secret);
        let encryption_name = encryption_name
            .map_err(|reason| CliError::usage(format!("--secret {name}: {reason}")))?;
        let secret = access.encrypt_secret(&encryption_name, &secret).await?;
        return Ok(TriggerTarget::Webhook { url, secret });
    }

    let run = match args.submit.clone() {
        Some(path) => {
            let job = JobFileArgs { path, overrides: args.overrides.clone() };
            let submit_args =
                SubmitArgs { job, experiment: None, local: false, follow: false, resume: false };
            template::from_file(global, &submit_args, &args.param).await?
        }
        None => {
            let table = toml::Table::from_iter([("name".into(), args.name.as_str().into())]);
            let run = table::parse_options("the command", "run", &table, args.command.clone())?;
            template::from_command(global, &run).await?
        }
    };
    Ok(TriggerTarget::Start {
        run,
        bindings: passed_values,
        overlap: args.overlap.unwrap_or(OverlapPolicy::Wait),
    })
}

/// `cluster trigger create`. Waits until the trigger has listed the existing objects, so that every
/// later object counts as new.
pub async fn create(global: &GlobalArgs, args: &CreateTriggerArgs) -> Result<()> {
    let passed_values = starter::parse_passed_values(&args.pass)?;
    let (access, _) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let name = args.name.as_str();
    let source = build_source(args, &passed_values)?;
    let spec = TriggerSpec {
        source,
        target: build_target(global, args, passed_values, &access).await?,
        paused: false,
    };

    let create_request =
        client.apply::<Trigger>(args.name.clone(), &spec, BTreeMap::new(), Precondition::Absent);
    let mut record = match create_request.await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) if args.update => {
            let update = |previous: &mut TriggerSpec, was_stopped| {
                *previous = TriggerSpec { paused: previous.paused || was_stopped, ..spec.clone() };
            };
            starter::update_spec::<Trigger>(&client, name, update).await?
        }
        Err(error @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            return Err(CliError::from(error).with_hint("--update replaces the existing trigger"));
        }
        result => result?,
    };

    if args.objects.is_some() {
        let has_listed_objects = |trigger: &RecordOf<Trigger>| {
            let listing_finished =
                trigger.status.seen_list_key.is_some() || trigger.status.scan_error.is_some();
            trigger.revision >= record.revision && listing_finished
                || trigger.desired_state != DesiredState::Running
        };
        let first_listing = client.wait_until(Trigger::NAME, name, has_listed_objects);
        record =
            waiting::announce_if_slow("the first listing of the watched objects", first_listing)
                .await?
                .unwrap_or(record);
    }

    // `seen_list_key` is set by the first successful listing, so this one has never worked.
    if let Some(problem) =
        record.status.scan_error.as_ref().filter(|_| record.status.seen_list_key.is_none())
    {
        // Revision 1 means that this command created the trigger, rather than updating it.
        if record.revision == 1 {
            client.delete(Trigger::NAME, name).await?;
        }
        return Err(CliError::usage(format!("trigger `{name}` {problem}")));
    }

    starter::print_status::<Trigger>(global, &record);
    Ok(())
}

async fn list_triggers(global: &GlobalArgs) -> Result<()> {
    let format_row = |RecordOf::<Trigger> { name, spec, status, .. }: &RecordOf<Trigger>| {
        let runs = status.runs.started_count.to_string();
        let failure_count = (status.runs.rejected_count + status.dropped_events).to_string();
        vec![
            name.to_string(),
            spec.target.describe(),
            runs,
            failure_count,
            starter::format_last_run(&status.runs),
            status.reason.clone(),
        ]
    };

    let empty_message = "no triggers yet; `cluster trigger create --help` shows how to create one";
    let header = ["name", "action", "runs", "failed", "last run", "state"];
    starter::list::<Trigger>(global, &header, format_row, empty_message).await
}

async fn show_trigger(global: &GlobalArgs, name: &str) -> Result<()> {
    let reader = RecordReader::find(global).await?;
    let record = reader.record::<Trigger>(name).await?;
    if global.json {
        output::print_json(&record);
        return Ok(());
    }

    let spec = &record.spec;
    let status = &record.status;
    let runs = &record.status.runs;
    print_field("trigger", &format!("{}: {}", record.name, status.reason));
    print_field("when", &spec.source.describe());
    let run_summary = match &spec.target {
        TriggerTarget::Start { run, bindings: passed_values, overlap } => {
            starter::print_run_template(run, passed_values);
            print_field("overlap", &format!("{overlap:?}").to_lowercase());
            format!(
                "{}; skipped: {} overlapping,",
                output::format_count(runs.started_count, "run"),
                runs.overlap_skips
            )
        }
        webhook => {
            print_field("action", &webhook.describe());
            if let TriggerSource::Topic(_) = spec.source {
                print_field(
                    "waiting",
                    "`cluster predict ENDPOINT --backlog` shows pending deliveries",
                );
                return Ok(());
            }
            format!("{} delivered,", runs.started_count)
        }
    };
    print_field(
        "so far",
        &format!("{run_summary} {} given up, {} lost", runs.rejected_count, status.dropped_events),
    );

    let retries = status.retries.values().map(|retry| ("retried", retry));
    let format_row = |(state, failure): (&str, &EventFailure)| {
        vec![
            failure.event.clone(),
            failure.attempts.to_string(),
            state.to_owned(),
            failure.reason.clone(),
        ]
    };
    let rows: Vec<_> =
        retries.chain(status.failures.iter().map(|it| ("given up", it))).map(format_row).collect();
    if !rows.is_empty() {
        output::print_line("");
        output::print_table(&["event", "attempts", "state", "failure"], rows, "");
    }

    let TriggerTarget::Start { run, .. } = &spec.target else { return Ok(()) };
    starter::show_runs(&reader, run, TRIGGER_TAG, &record.id, "event", EVENT_TAG).await
}
