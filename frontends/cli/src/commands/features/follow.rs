//! `cluster features follow` starts a command that feeds a feature group from a Kinesis stream.
//! `python/cohort/features/follow.py` is its program.

use api::records::Workload;
use api::spec::WorkloadSpec;
use api::spec::buckets::{SAVED_CHECKPOINTS, SourceId};
use api::spec::command::{CommandSpec, FOLLOW_MODULE, KIND_COMMAND};
use api::{ExitClass, Name, format_count};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::feature_group::{FeatureGroupRecord, display_title, name_from_title};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;
use store::{FileTree, Store, save_source};

use crate::args::GlobalArgs;
use crate::commands::run::{self, SubmittedCommand};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::signals::Signals;
use crate::{follow, output};

/// The checkpoint in which the program keeps its position in each shard.
const POSITION_FILE: &str = "position.json";

/// Arguments of `cluster features follow`.
#[derive(Debug, Args)]
pub struct FollowStreamArgs {
    /// The feature group.
    group: String,
    /// The name or ARN of the Kinesis stream. Each record is a JSON object with the values of features.
    stream: String,
    /// Where to begin if there is no saved position: oldest, now, or a time such as 2024-01-31T12:00:00Z.
    #[arg(long, value_name = "WHEN", default_value = "oldest", value_parser = parse_start)]
    start: Start,
    /// Ignore the position that an earlier command with this name has saved.
    #[arg(long)]
    restart: bool,
    /// Exit when all shards have been read to their current end.
    #[arg(long)]
    once: bool,
    /// Leave a field of the records out. May be repeated.
    #[arg(long, value_name = "FIELD")]
    without: Vec<String>,
    /// Fail instead of skipping more than this many invalid records.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    max_rejected: u32,
    /// The stream's AWS region [default: that of the ARN, or the worker's].
    #[arg(long)]
    region: Option<String>,
    /// The URL of Kinesis [default: the worker's AWS_ENDPOINT_URL, or AWS].
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// A secret variable, such as AWS_SECRET_ACCESS_KEY: NAME takes its value from this shell, NAME=FILE from a file.
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// The name of the command [default: follow-GROUP-STREAM].
    #[arg(long)]
    name: Option<Name>,
    /// Print the command's name and return at once.
    #[arg(long, short)]
    detach: bool,
}

/// The arrival time of the first record to read, or `None` for the oldest record.
#[derive(Clone, Copy, Debug)]
struct Start(Option<Timestamp>);

/// The counts in the position file, which include those of the commands that it continues.
#[derive(Default, Deserialize)]
struct Totals {
    written: u64,
    rejected: u64,
}

fn parse_start(text: &str) -> Result<Start, &'static str> {
    match text {
        "oldest" => Ok(Start(None)),
        // A fixed time, so that a restart before the first checkpoint skips nothing.
        "now" => Ok(Start(Some(Timestamp::now()))),
        _ => match text.parse() {
            Ok(time) => Ok(Start(Some(time))),
            Err(_) => Err("expected oldest, now, or a time such as 2024-01-31T12:00:00Z"),
        },
    }
}

impl FollowStreamArgs {
    fn command_name(&self, group: &FeatureGroupRecord) -> Name {
        let stream_name = self.stream.rsplit('/').next().unwrap_or_default();
        let default_title = format!("follow-{}-{stream_name}", display_title(group));
        self.name.clone().unwrap_or_else(|| name_from_title(&default_title))
    }

    fn build_command(&self, group: &FeatureGroupRecord) -> Result<CommandSpec> {
        let required_features = [&group.spec.identifier, &group.spec.event_time];
        if let Some(name) = self.without.iter().find(|it| required_features.contains(it)) {
            return Err(CliError::usage(format!("--without {name}: each record needs it")));
        }
        if self.endpoint.as_ref().is_some_and(|url| url.contains('@')) {
            return Err(CliError::usage("--endpoint is stored, so it cannot contain a password"));
        }

        let settings = json!({
            "group": display_title(group),
            "group_created_ms": group.created_ms,
            "stream": self.stream,
            "consumer": api::random::random_hex::<16>().or_internal("cannot generate an id")?,
            "start_seconds": self.start.0.map(|time| time.as_millisecond() as f64 / 1e3),
            "once": self.once,
            "without": self.without,
            "max_rejected": self.max_rejected,
            "region": self.region,
            "endpoint": self.endpoint,
        });
        let name = self.command_name(group);
        Ok(CommandSpec::from_module(name, FOLLOW_MODULE, [settings.to_string()]))
    }
}

pub(super) async fn follow_stream(global: &GlobalArgs, args: &FollowStreamArgs) -> Result<()> {
    let secrets = args.secret.iter().map(|it| run::read_secret(it)).collect::<Result<Vec<_>>>()?;
    let (access, store_config, client) = ClusterAccess::find_and_connect(global).await?;
    let store = Store::open(&store_config, &store_config.uri)?;

    let mut command = args.build_command(&client.feature_group(&args.group).await?)?;
    command.secrets = run::encrypt_secrets(&access, &secrets).await?;
    let name = command.name.clone();

    let earlier_command = find_earlier_command(&client, &name).await?;
    if let Some(earlier_command) = earlier_command.filter(|_| !args.restart)
        && let Some(position) = read_position(&store, &earlier_command).await?
    {
        command.checkpoints = Some(upload_position(&client, &store, &position).await?);
    }

    let mut signals = Signals::new()?;
    let submission = SubmittedCommand::submit(&client, &command).await?;
    let id = submission.id();
    if args.detach {
        let text = format!("started `{name}`; `cluster logs {name} -f` shows its progress");
        let document = json!({ "command": name, "id": id, "state": "queued" });
        output::print_result(global, &document, &text);
        return Ok(());
    }

    // `false` is `can_detach`: Ctrl-C stops the command, which saves its position.
    let status = run::follow_output(global, &client, &submission, &mut signals, false).await?;
    let status = status.unwrap_or_else(|error| output::exit_on_write_error(&error));
    follow::job_outcome(name.as_str(), &status)?;

    let record = client.workload(KIND_COMMAND, &format!("@{id}")).await?;
    let position = read_position(&store, &record).await?.unwrap_or_default();
    let Totals { written, rejected } = serde_json::from_slice(&position).unwrap_or_default();
    let text = format!(
        "`{}` is up to date: {} written and {rejected} rejected in total",
        args.group,
        format_count(written, "record")
    );
    let document = json!({
        "command": name, "id": id, "state": "succeeded", "written": written, "rejected": rejected,
    });
    output::print_result(global, &document, &text);
    Ok(())
}

/// Returns the project's newest command with this name, if it has followed a stream.
async fn find_earlier_command(
    client: &ClusterClient,
    name: &Name,
) -> Result<Option<Workload<WorkloadSpec>>> {
    let record = match client.for_name_check().workload(KIND_COMMAND, name.as_str()).await {
        Err(ClientError::NotFound(_) | ClientError::Denied(_)) => return Ok(None),
        result => result?,
    };

    let is_follower =
        matches!(&record.spec, WorkloadSpec::Command(it) if it.module() == Some(FOLLOW_MODULE));
    if !is_follower || record.project() != client.project().await? {
        return Ok(None);
    }
    if !record.status.phase.is_terminal() {
        return Err(CliError::new(ExitClass::Conflict, format!("`{name}` is already running"))
            .with_hint(format!("`cluster stop {name}` stops it, and keeps its position")));
    }
    Ok(Some(record))
}

async fn read_position(store: &Store, record: &Workload<WorkloadSpec>) -> Result<Option<Vec<u8>>> {
    let mut checkpoints = FileTree::load_saved(store, &record.id).await?.subtree(SAVED_CHECKPOINTS);

    // A command that never started has only the position that it was given.
    if checkpoints.files().next().is_none()
        && let WorkloadSpec::Command(spec) = &record.spec
        && let Some(initial_checkpoints) = &spec.checkpoints
    {
        checkpoints = FileTree::load_source(store, initial_checkpoints).await?;
    }

    let file = checkpoints.files().find(|(path, _)| *path == POSITION_FILE);
    let Some(key) = file.map(|(_, file)| file.key.clone()) else { return Ok(None) };
    Ok(Some(store.get(&key).await?.to_vec()))
}

async fn upload_position(
    client: &ClusterClient,
    store: &Store,
    position: &[u8],
) -> Result<SourceId> {
    let write_error = "cannot write a temporary file";
    let folder = tempfile::tempdir().or_internal(write_error)?;
    std::fs::write(folder.path().join(POSITION_FILE), position).or_internal(write_error)?;

    let store = store.clone().for_project(&client.store_prefix().await?);
    let tree = FileTree::scan_folder(folder.path())?;
    Ok(save_source(&store, folder.path(), tree, |_| (), &mut |_| ()).await?)
}
