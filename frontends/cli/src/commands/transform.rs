//! `cluster transform`: batch inference over all records in a set of files.

use std::num::NonZeroU32;

use api::Name;
use api::job::RankCount;
use api::json_path::JsonPath;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{DesiredState, Phase, Record};
use api::resources::TaskResources;
use api::spec::limit::TimeLimit;
use api::spec::transform::{AssemblyMode, BatchConfig, CsvHeaderMode, KIND_TRANSFORM, SplitType};
use api::units::{ByteSize, TimeSpan};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::transform::{Transform as Kind, TransformSpec};
use serde_json::json;

use super::run::{parse_tag, parse_variable};
use super::table::enum_parser;
use super::{models, table};
use crate::args::{GlobalArgs, ResourceFlags, SubmitArgs};
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::{follow, output};

const GPUS_HELP: &str =
    "GPUs per instance [default: same as a model replica, unless --cpus or --memory is given]";

/// Arguments of `cluster transform`.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("gpus", |gpus| gpus.help(GPUS_HELP)))]
pub struct Transform {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS.
    model: String,
    /// A file or a folder, as a path or as s3://bucket/key.
    #[arg(long, value_name = "URI")]
    data: String,
    /// The output folder, which gets NAME.out for each file. For a single input file, this can be a
    /// file name such as scores.csv.
    #[arg(long, value_name = "URI")]
    output: String,
    /// The name of the transform [default: the model's name with a random suffix].
    #[arg(long)]
    name: Option<Name>,
    /// Number of processes that share the data, or a range such as 1..4 [default: 1].
    #[arg(long, value_name = "N")]
    instances: Option<RankCount>,
    /// The part of each record that the model gets, such as '$[1:]', "$['age','income']" or '$.features'.
    #[arg(long, value_name = "PATH")]
    input_filter: Option<JsonPath>,
    /// Write each input record together with its prediction.
    #[arg(long)]
    join: bool,
    /// The part of each result that is written, such as '$[0,-1]'.
    #[arg(long, value_name = "PATH")]
    output_filter: Option<JsonPath>,
    /// Whether CSV data has a header row; `repeat` sends it with each request [default: yes if
    /// there are names above numbers].
    #[arg(long, value_parser = enum_parser::<CsvHeaderMode>(&["yes", "no", "repeat"]))]
    header: Option<CsvHeaderMode>,
    /// The content type of the data [default: inferred from each file name].
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// The content type of the responses [default: the model's choice].
    #[arg(long, value_name = "TYPE")]
    accept: Option<String>,
    /// How to split files into records; `none` sends each file whole [default: by content type].
    #[arg(long, value_parser = enum_parser::<SplitType>(&["none", "line", "recordio", "tfrecord"]))]
    split: Option<SplitType>,
    /// `line` writes one line per record; `none` writes the responses as they are, unchecked
    /// [default: line, unless files are sent whole].
    #[arg(long, value_parser = enum_parser::<AssemblyMode>(&["line", "none"]))]
    assemble: Option<AssemblyMode>,
    /// The maximum records per request [default: as many as fit].
    #[arg(long, value_name = "N")]
    records: Option<NonZeroU32>,
    /// The maximum request size, such as 1MiB [default: up to 256 KiB, or one larger record].
    #[arg(long, value_name = "SIZE")]
    payload: Option<ByteSize>,
    /// Concurrent requests per process [default: depends on the model].
    #[arg(long, value_name = "N")]
    concurrency: Option<NonZeroU32>,
    /// The timeout for each request [default: 10m].
    #[arg(long, value_name = "TIME")]
    timeout: Option<TimeSpan>,
    /// How many times to retry a request after a timeout or a server error [default: 3].
    #[arg(long, value_name = "N")]
    retries: Option<u32>,
    #[command(flatten)]
    resources: ResourceFlags,
    /// Stop the transform after it has run this long.
    #[arg(long, value_name = "TIME")]
    max_time: Option<TimeSpan>,
    /// Set an environment variable for the model's program.
    #[arg(long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Write the list of processed files to this folder, for a monitor to check. The data and the
    /// output must be in S3.
    #[arg(long, value_name = "S3_URI")]
    capture: Option<String>,
    /// Give the transform a tag.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Vec<String>,
    /// Print the transform's name and return without waiting.
    #[arg(long, short)]
    detach: bool,
}

/// Parses a submitted file's `[transform]` table.
pub fn args_from_file(args: &SubmitArgs, file: toml::Table) -> Result<Transform> {
    let (origin, table) = table::take_command_table(args, file, "transform")?;
    if args.local || args.experiment.is_some() {
        return Err(CliError::usage("a transform takes neither --local nor --experiment"));
    }
    Ok(Transform { detach: !args.follow, ..args_from_table(&origin, &table)? })
}

/// Parses a `[transform]` table. `origin` locates the table in error messages.
pub fn args_from_table(origin: &str, table: &toml::Table) -> Result<Transform> {
    table::parse_options_with_model(origin, "transform", table)
}

/// Converts a path to an absolute URI. A path that begins with a placeholder, which is filled in
/// later, is left unchanged.
pub(super) fn absolute_uri(name: &str, text: &str) -> Result<String> {
    Ok(requests::options::absolute_uri(name, text)?)
}

/// Builds the transform that a pipeline, schedule or trigger starts. Neither the model nor the data
/// need exist yet.
#[allow(clippy::unused_async, reason = "matches the builders for the other step types")]
pub async fn build_child(_: &GlobalArgs, args: &Transform) -> Result<ChildSpec> {
    Ok(ChildSpec::Record(build_apply_request(args.clone())?))
}

fn build_apply_request(args: Transform) -> Result<ApplyRequest> {
    let name = args
        .name
        .map_or_else(|| super::record_lookup::generate_name(&args.model, "transform"), Ok)?;
    let batch = BatchConfig {
        data: absolute_uri("data", &args.data)?,
        output: absolute_uri("output", &args.output)?,
        content_type: args.content_type,
        accept: args.accept,
        split: args.split,
        header: args.header,
        records: args.records,
        payload: args.payload,
        concurrency: args.concurrency,
        timeout: args.timeout,
        retries: args.retries,
        input_filter: args.input_filter,
        joins_input: args.join,
        output_filter: args.output_filter,
        assemble: args.assemble,
        ..BatchConfig::default()
    };

    let spec = TransformSpec {
        model: args.model,
        batch,
        instances: args.instances,
        capture: args.capture,
        resources: args
            .resources
            .is_any_set()
            .then(|| args.resources.with_defaults(&TaskResources::default())),
        environment: args.env.iter().map(|text| parse_variable(text)).collect::<Result<_>>()?,
        limits: args.max_time.map(|time| (TimeLimit::Running, time)).into_iter().collect(),
        ..TransformSpec::default()
    };
    spec.validate().map_err(CliError::usage)?;

    let tags = args.tag.iter().map(|text| parse_tag(text)).collect::<Result<_>>()?;
    Ok(ApplyRequest {
        tags,
        expected: Precondition::Absent,
        ..ApplyRequest::new(KIND_TRANSFORM, name, json!(spec))
    })
}

/// `cluster transform`.
pub async fn transform(global: &GlobalArgs, args: &Transform) -> Result<()> {
    let mut request = build_apply_request(args.clone())?;
    let client = connect(global).await?;
    // Resolve the version now. For a model from the SageMaker API, this picks up changes to its
    // data in S3.
    request.spec["model"] =
        json!(models::resolve_deployable_id(global, &client, &args.model).await?);
    let record = client.apply_request::<Kind>(request).await?;

    if args.detach {
        record.status.warnings.iter().for_each(|it| eprintln!("warning: {}", output::sanitize(it)));
        let message =
            format!("started transform `{0}`; `cluster follow {0}` shows its progress", record.id);
        output::print_result(global, &record, &message);
        return Ok(());
    }
    watch(global, &client, &record.id).await
}

/// Shows a transform's progress and result. Ctrl-C leaves the transform running.
pub async fn watch(global: &GlobalArgs, client: &ClusterClient, name: &str) -> Result<()> {
    let final_entry =
        follow::follow_or_detach(client, KIND_TRANSFORM, name, global.json, "shows its progress")
            .await?;
    let record: RecordOf<Kind> =
        final_entry.record().map_err(|error| CliError::internal(error.to_string()))?;

    follow::record_outcome(&final_entry).map_err(|error| match record.status.command {
        Some(_) => error.with_hint(format!(
            "`cluster logs {name}` shows the model output; `cluster resume {name}` continues with the same options, \
             unless you add `--set header=yes`, `--set header=no` or `--set content-type=TYPE`"
        )),
        None => error,
    })?;

    for warning in record.status.warnings.iter().chain(&record.status.warning) {
        eprintln!("warning: {}", output::sanitize(warning));
    }
    let reason = &record.status.reason;
    let output_uri = &record.spec.batch.output;
    let output_uri = output::sanitize(output_uri.strip_prefix("file://").unwrap_or(output_uri));
    output::print_result(global, &record, &format!("transform `{name}` {reason}: {output_uri}"));
    Ok(())
}

/// Finds the transform with this name, unless a later job or command has reused the name.
pub async fn find(client: &ClusterClient, name: &str) -> Result<Option<RecordOf<Kind>>> {
    let record = match client.record::<Kind>(name).await {
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => return Ok(None),
        result => result?,
    };

    let newest = super::record_lookup::none_unless_unavailable(
        client.workload(api::records::KIND_WORKLOAD, name).await,
    )?;
    let belongs_to_transform =
        |id: &Name| record.status.command.as_ref().is_none_or(|command_id| command_id == id);
    let is_current = newest.is_none_or(|workload| belongs_to_transform(&workload.id));
    Ok(is_current.then_some(record))
}

/// Applies one `--set` of `cluster resume`.
fn apply_override(batch: &mut BatchConfig, text: &str) -> Result<()> {
    match text.split_once('=') {
        Some(("header", "yes")) => batch.header = Some(CsvHeaderMode::Yes),
        Some(("header", "no")) => batch.header = Some(CsvHeaderMode::No),
        Some(("header", "repeat")) => batch.header = Some(CsvHeaderMode::Repeat),
        Some(("content-type" | "content_type", value)) if !value.is_empty() => {
            batch.content_type = Some(value.to_owned());
        }
        _ => {
            return Err(CliError::usage(format!(
                "--set {text}: a resumed transform takes only `header=yes`, `header=no`, \
                 `header=repeat` and `content-type=TYPE`; start a new transform instead"
            )));
        }
    }
    Ok(())
}

/// Continues a transform that has failed or was stopped.
pub async fn resume(
    client: &ClusterClient,
    record: RecordOf<Kind>,
    overrides: &[String],
) -> Result<()> {
    let Record { id, name, mut spec, status, desired_state: desired, .. } = record;
    let Some(command) = status.command.filter(|_| status.phase != Phase::Succeeded) else {
        let message =
            format!("transform `{id}` has nothing to resume ({}): start another one", status.phase);
        return Err(CliError::new(api::ExitClass::Conflict, message));
    };

    overrides.iter().try_for_each(|text| apply_override(&mut spec.batch, text))?;

    // Applying the spec again also clears the stop request.
    if (desired == DesiredState::Stopped || !overrides.is_empty()) && status.phase.is_terminal() {
        client.apply::<Kind>(name, &spec, Default::default(), Precondition::Any).await?;
    }
    client.resume(format!("@{command}"), None).await?;

    let has_restarted = move |current: &RecordOf<Kind>| current.status.ended_ms != status.ended_ms;
    client.wait_until(KIND_TRANSFORM, &id, has_restarted).await?;
    Ok(())
}
