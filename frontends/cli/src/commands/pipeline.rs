//! `cluster pipeline`: saves, runs and inspects pipelines, whose steps depend on each other and
//! pass on files and values.

mod file;
mod ignored;
mod placeholders;
mod report;
mod tables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::ignored::IgnoredSettingsChange;
use api::protocol::command::{ApplyRequest, Command, RecordWithVersion};
use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient, ListEntry};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::pipeline::{
    self, CallbackResponse, CallbackResponseKind, KIND_PIPELINE, KIND_PIPELINE_RUN, Pipeline,
    PipelineRun, PipelineRunSpec, StepState,
};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use self::file::ValidatedPipeline;
pub use self::placeholders::escape_placeholders;
pub use self::report::{follow_run, progress_bar, watch};
use super::check::requirements;
use crate::args::{GlobalArgs, SubmitArgs};
use crate::context::{ClusterAccess, DEFAULT_DIR, connect, load_config};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// The number of runs that `cluster pipeline runs` lists.
const MAX_SHOWN_RUNS: u32 = 50;
/// The minimum number of slots (concurrent tasks) in the in-process cluster of a `--local` run.
const MIN_LOCAL_SLOTS: u32 = 4;

/// Subcommands of `cluster pipeline`.
#[derive(Debug, Subcommand)]
pub enum PipelineCommand {
    /// Save a file and run it, or run a saved pipeline, and show the progress. Steps whose code and data have not changed
    /// are taken from the cache.
    Run(PipelineRunArgs),
    /// Check a pipeline file and list its steps. Works without a cluster.
    Check(PipelineFileArgs),
    /// Save a pipeline file and its folder without running it. Schedules and triggers run the last
    /// saved version.
    Save(PipelineFileArgs),
    /// List the saved pipelines.
    List,
    /// List the latest runs.
    Runs {
        /// List only this pipeline's runs.
        pipeline: Option<String>,
    },
    /// Show the steps of a run, or of a saved pipeline.
    Show {
        /// The id of the run, or the name of the pipeline.
        name: String,
    },
    /// Continue a run that has failed or was stopped, with the same code. Steps that have succeeded do not run again.
    Retry {
        /// The id of the run, or the name of a pipeline for its latest run.
        run: String,
        /// Do not wait for the run.
        #[arg(long, short)]
        detach: bool,
    },
    /// Complete or reject a step that is waiting for a callback.
    Answer(CallbackReplyArgs),
}

/// Arguments that select a pipeline file.
#[derive(Debug, Args)]
#[group(skip)]
pub struct PipelineFileArgs {
    /// The pipeline file.
    #[arg(value_name = "FILE", default_value = "pipeline.toml")]
    path: PathBuf,
    /// Override a value in the file, such as `--set steps.train.run.gpus=1`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
}

/// Arguments of `cluster pipeline run`.
#[derive(Debug, Default, Args)]
pub struct PipelineRunArgs {
    /// The file, or the name of a saved pipeline.
    #[arg(value_name = "FILE|NAME", default_value = "pipeline.toml")]
    pipeline: String,
    /// Override a value in the file, such as `--set steps.train.run.gpus=1`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
    /// The value of a parameter. May be repeated.
    #[arg(long, short, value_name = "NAME=VALUE")]
    param: Vec<String>,
    /// Run only these steps, reusing the upstream steps' results from an earlier run.
    #[arg(long, value_name = "STEP", value_delimiter = ',')]
    only: Vec<String>,
    /// The run whose results --only reuses [default: the latest].
    #[arg(long, value_name = "RUN", requires = "only")]
    reuse: Option<String>,
    /// Run every step, even if the cache has its result.
    #[arg(long)]
    fresh: bool,
    /// The maximum number of concurrent steps [default: the file's `parallel`, or no limit].
    #[arg(long, value_name = "N")]
    parallel: Option<u32>,
    /// Do not wait for the run.
    #[arg(long, short, conflicts_with = "local")]
    detach: bool,
    /// Run on this machine without a cluster. Files and the cache go to `.cohort/runs/NAME`, or to
    /// the --dir folder.
    #[arg(long)]
    local: bool,
}

/// Arguments of `cluster pipeline answer`.
#[derive(Debug, Args)]
pub struct CallbackReplyArgs {
    /// The id of the run, the name of a pipeline for its latest run, or the token of the callback.
    run: String,
    /// The step [default: the only waiting step].
    step: Option<String>,
    /// A value that the step asks for. May be repeated.
    #[arg(long, value_name = "NAME=VALUE", conflicts_with = "reject")]
    output: Vec<String>,
    /// Fail the step.
    #[arg(long)]
    reject: bool,
    /// The reason, which is recorded with your name.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

/// Runs a `cluster pipeline` subcommand.
pub async fn execute(global: &GlobalArgs, command: PipelineCommand) -> Result<()> {
    match command {
        PipelineCommand::Run(args) => run_pipeline(global, &args).await,
        PipelineCommand::Check(PipelineFileArgs { path, overrides }) => {
            let validated = file::read_pipeline(&global.for_local_run(), &path, &overrides).await?;
            report::show_pipeline(global, validated.name.as_str(), &validated.spec);
            Ok(())
        }
        PipelineCommand::Save(PipelineFileArgs { path, overrides }) => {
            let RecordOf::<Pipeline> { name, revision, .. } =
                save_pipeline(global, &file::read_pipeline(global, &path, &overrides).await?)
                    .await?;
            let message = format!("saved pipeline `{name}`; `cluster pipeline run {name}` runs it");
            output::print_result(
                global,
                &json!({ "pipeline": name, "revision": revision }),
                &message,
            );
            Ok(())
        }
        PipelineCommand::List => list_pipelines(global).await,
        PipelineCommand::Runs { pipeline } => list_runs(global, pipeline.as_deref()).await,
        PipelineCommand::Show { name } => {
            let client = RecordReader::find(global).await?;
            match client.record::<Pipeline>(&name).await {
                Ok(record) => report::show_pipeline(global, &name, &record.spec),
                Err(ClientError::NotFound(_)) => {
                    report::show_run(global, &client, &find_run(&client, &name).await?).await?;
                }
                Err(error) => return Err(error.into()),
            }
            Ok(())
        }
        PipelineCommand::Retry { run, detach } => {
            let client = connect(global).await?;
            let RecordOf::<PipelineRun> { id, revision, spec, .. } =
                find_run(&client, &run).await?;
            client.apply_request::<PipelineRun>(spec.retry_request(id.parse()?, revision)).await?;
            follow_unless_detached(global, &client, &id, detach).await
        }
        PipelineCommand::Answer(args) => answer_callback(global, args).await,
    }
}

/// Runs `cluster submit` for a pipeline file.
pub async fn submit(global: &GlobalArgs, args: &SubmitArgs) -> Result<()> {
    if args.experiment.is_some() {
        return Err(CliError::usage("--experiment: each pipeline step sets its own experiment"));
    }

    let pipeline = args.job.path.to_string_lossy().into();
    let overrides = args.job.overrides.clone();
    let local = args.local;
    let detach = !args.local && !args.follow;
    run_pipeline(
        global,
        &PipelineRunArgs { pipeline, overrides, local, detach, ..PipelineRunArgs::default() },
    )
    .await
}

/// Builds the request with which a schedule, trigger or monitor starts a pipeline run. `pipeline`
/// is a saved pipeline's name, or a file, which is saved first. Each of `parameters` has the form
/// `NAME=VALUE`.
pub async fn to_child_record(
    global: &GlobalArgs,
    pipeline: &str,
    overrides: &[String],
    parameters: &[String],
) -> Result<ChildSpec> {
    let name = match read_if_file(global, pipeline, overrides).await? {
        Some(validated) => save_pipeline(global, &validated).await?.name,
        None => connect(global).await?.record::<Pipeline>(pipeline).await?.name,
    };
    Ok(ChildSpec::Record(
        PipelineRunSpec {
            parameters: parse_assignments("--param", parameters)?,
            ..PipelineRunSpec::new(name)
        }
        .start_request(),
    ))
}

/// Reads `pipeline` as a file. Returns `None` if it is the name of a saved pipeline instead.
async fn read_if_file(
    global: &GlobalArgs,
    pipeline: &str,
    overrides: &[String],
) -> Result<Option<ValidatedPipeline>> {
    if Path::new(pipeline).is_file() || pipeline.parse::<Name>().is_err() {
        return file::read_pipeline(global, Path::new(pipeline), overrides).await.map(Some);
    }

    match overrides {
        [] => Ok(None),
        _ => {
            Err(CliError::usage(format!("--set changes a file, but there is no file `{pipeline}`")))
        }
    }
}

async fn save_pipeline(
    global: &GlobalArgs,
    validated: &ValidatedPipeline,
) -> Result<RecordOf<Pipeline>> {
    let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
    let spec = validated.upload(global, &access, &store, &client).await?;
    let request = ApplyRequest::new(KIND_PIPELINE, validated.name.clone(), json!(spec));
    let add = validated.ignored_settings.clone();
    let ignored_settings = IgnoredSettingsChange { clear: true, add, remove: Vec::new() };
    Ok(client.apply_request::<Pipeline>(ApplyRequest { ignored_settings, ..request }).await?)
}

fn parse_assignments(option: &str, assignments: &[String]) -> Result<BTreeMap<String, Value>> {
    let parse_assignment = |text: &String| {
        let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), value.into()));
        pair.ok_or_else(|| CliError::usage(format!("{option} {text}: expected NAME=VALUE")))
    };
    assignments.iter().map(parse_assignment).collect()
}

/// Warns about parameters that name a file in the current folder, because steps resolve paths
/// against the pipeline's folder and would not find it.
fn warn_about_paths(file: &Path, parameters: &[String]) {
    let folder = file.parent().unwrap_or(Path::new(""));
    for (name, value) in parameters.iter().filter_map(|it| it.split_once('=')) {
        let [local_path, pipeline_path] =
            [PathBuf::from(value), folder.join(value)].map(|it| it.canonicalize().ok());
        if let Some(local_path) =
            local_path.filter(|it| it.is_file() && Some(it) != pipeline_path.as_ref())
        {
            let folder = folder.display();
            let local_path = local_path.display();
            let message = format!(
                "paths are relative to the pipeline's folder `{folder}`; for the file in this folder, use -p {name}={local_path}"
            );
            eprintln!("warning: {}", output::sanitize(&message));
        }
    }
}

async fn run_pipeline(global: &GlobalArgs, args: &PipelineRunArgs) -> Result<()> {
    let global = &GlobalArgs { is_local: args.local, ..global.clone() };
    let validated = read_if_file(global, &args.pipeline, &args.overrides).await?;
    if let Some(validated) = &validated {
        // Check the parameters before the file replaces the saved pipeline.
        let parameters = &validated.spec.definition.parameters;
        pipeline::resolve_parameters(parameters, &parse_assignments("--param", &args.param)?)
            .map_err(CliError::usage)?;
        warn_about_paths(Path::new(&args.pipeline), &args.param);
    }

    if !args.local {
        let client = connect(global).await?;
        let id = start_run(global, &client, validated.as_ref(), args).await?;
        return follow_unless_detached(global, &client, &id, args.detach).await;
    }

    let name =
        validated.as_ref().map_or(args.pipeline.as_str(), |validated| validated.name.as_str());
    let dir = global.dir.clone().unwrap_or_else(|| Path::new(DEFAULT_DIR).join("runs").join(name));
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
    let options = EmbeddedOptions::local(
        global,
        dir.clone(),
        load_config(global)?,
        cores.max(MIN_LOCAL_SLOTS),
    );
    let mut global = global.clone();
    global.dir = Some(dir.clone());
    global.config = None;

    EmbeddedCluster::run(options, &mut Signals::new()?, async |_, client, signals| {
        let id = start_run(&global, &client, validated.as_ref(), args).await?;
        if !global.json {
            eprintln!("started run `{id}`; other commands need --dir {}", dir.display());
        }

        let mut progress = std::pin::pin!(watch(&global, &client, &id));
        tokio::select! {
            result = &mut progress => return result,
            () = signals.wait() => eprintln!("stopping; press Ctrl-C again to exit without waiting"),
        }

        let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: id.clone() };
        client.execute::<RecordWithVersion<IgnoredAny>>(&stop).await?;
        signals.or_exit(progress).await
    })
    .await
}

/// Saves a pipeline file and starts a run that bypasses the cache. Each of `parameters` has the
/// form `NAME=VALUE`. Returns the run id.
pub async fn start_without_cache(
    global: &GlobalArgs,
    client: &ClusterClient,
    path: &Path,
    parameters: Vec<String>,
) -> Result<String> {
    let validated = file::read_pipeline(global, path, &[]).await?;
    start_run(
        global,
        client,
        Some(&validated),
        &PipelineRunArgs { param: parameters, fresh: true, ..PipelineRunArgs::default() },
    )
    .await
}

/// Starts a run, saving `validated` first if present. Returns the run id.
async fn start_run(
    global: &GlobalArgs,
    client: &ClusterClient,
    validated: Option<&ValidatedPipeline>,
    args: &PipelineRunArgs,
) -> Result<String> {
    let pipeline = match validated {
        Some(validated) => save_pipeline(global, validated).await?,
        None => client.record::<Pipeline>(&args.pipeline).await?,
    };

    if args.local {
        let steps = pipeline.spec.definition.steps.iter();
        let steps = steps.filter(|step| args.only.is_empty() || args.only.contains(&step.name));
        requirements::check_gpu_requirements(&Vec::from_iter(steps)).await?;
    }

    let run_to_reuse = match &args.reuse {
        // For --only without --reuse, pick the newest run in which all upstream steps succeeded.
        None if !args.only.is_empty() => {
            let recent_runs =
                latest_runs(client, Some(pipeline.name.as_str()), MAX_SHOWN_RUNS).await?;
            let upstream_steps = pipeline.spec.definition.transitive_dependencies(&args.only);
            let has_upstream_results = |run: &RecordOf<PipelineRun>| {
                let mut required_steps =
                    upstream_steps.iter().filter(|name| !args.only.iter().any(|it| it == *name));
                required_steps
                    .all(|name| run.status.steps.get(*name).is_some_and(|it| it.state.is_success()))
            };

            let mut reusable_run = None;
            for entry in recent_runs {
                let run = client.record::<PipelineRun>(&entry.envelope.id).await?;
                if has_upstream_results(&run) {
                    reusable_run = Some(run.id);
                    break;
                }
            }
            reusable_run
        }
        run_to_reuse => run_to_reuse.clone(),
    };

    let spec = PipelineRunSpec {
        revision: validated.is_some().then_some(pipeline.revision),
        parameters: parse_assignments("--param", &args.param)?,
        parallel: args.parallel,
        selected_steps: args.only.clone(),
        source_run: run_to_reuse,
        bypass_cache: args.fresh,
        ..PipelineRunSpec::new(pipeline.name)
    };
    Ok(client.apply_request::<PipelineRun>(spec.start_request()).await?.id)
}

/// Follows a run's progress. With `detach`, only prints how to follow it.
async fn follow_unless_detached(
    global: &GlobalArgs,
    client: &ClusterClient,
    id: &str,
    detach: bool,
) -> Result<()> {
    if detach {
        let document = json!({ "run": id, "state": Phase::Running });
        output::print_result(
            global,
            &document,
            &format!("started run `{id}`; {}", follow_hint(id)),
        );
        return Ok(());
    }

    let mut signals = Signals::new()?;
    if !global.json {
        eprintln!("started run `{id}`");
    }
    tokio::select! {
        result = watch(global, client, id) => result,
        () = signals.wait() => exit_leaving_run(id),
    }
}

fn follow_hint(id: &str) -> String {
    format!("`cluster follow {id}` shows its progress, `cluster stop {id}` stops it")
}

/// Exits this process after Ctrl-C, while the run continues on the cluster.
pub fn exit_leaving_run(id: &str) -> ! {
    eprintln!("\nrun `{id}` is still running: {}", follow_hint(id));
    std::process::exit(EXIT_INTERRUPTED)
}

/// Returns the latest runs, newest first.
async fn latest_runs(
    client: &ClusterClient,
    pipeline: Option<&str>,
    limit: u32,
) -> Result<Vec<ListEntry>> {
    let filter = pipeline.map(|name| Condition::new("pipeline", Operator::Equal, name));
    query_runs(client, filter, limit).await
}

async fn query_runs(
    client: &ClusterClient,
    filter: Option<Condition>,
    limit: u32,
) -> Result<Vec<ListEntry>> {
    let kinds = vec![KIND_PIPELINE_RUN.into()];
    let filter = Vec::from_iter(filter);
    let query = Query { kinds, filter, descending: true, limit: Some(limit), ..Query::default() };
    Ok(client.entries(&query).await?.0)
}

/// Finds the run with this id, or the latest run of the pipeline with this name.
async fn find_run(client: &ClusterClient, name: &str) -> Result<RecordOf<PipelineRun>> {
    let not_found = match client.record::<PipelineRun>(name).await {
        Err(not_found @ ClientError::NotFound(_)) => not_found,
        result => return Ok(result?),
    };
    let latest_run = latest_runs(client, Some(name), 1).await?.pop().ok_or(not_found)?;
    Ok(client.record::<PipelineRun>(&latest_run.envelope.id).await?)
}

async fn list_pipelines(global: &GlobalArgs) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let query = Query { kinds: vec![KIND_PIPELINE.into()], ..Query::default() };

    let mut documents = Vec::new();
    let mut projects = Vec::new();
    for entry in client.query_all::<RecordOf<Pipeline>>(query).await? {
        projects.push(entry.record.project().to_owned());
        let RecordOf::<Pipeline> { id, name, spec, status, revision, .. } = entry.record;
        // `Equal` would match by name, which several projects can share. `In` matches the id.
        let by_pipeline_id = Condition::new("pipeline", Operator::In, vec![id]);
        let last_run = query_runs(&client, Some(by_pipeline_id), 1).await?.pop();
        documents.push(json!({
            "pipeline": name, "description": spec.description, "steps": spec.definition.steps.len(),
            "revision": revision, "saved_ms": status.changed_ms,
            "last_run": last_run.as_ref().map(|it| &it.envelope.id), "last_state": last_run.as_ref().map(|it| it.row.phase),
        }));
    }

    let format_row =
        |it: &Value| format_cells(it, &["pipeline", "steps", "saved_ms", "last_run", "last_state"]);
    let empty_message = "no pipelines yet; `cluster pipeline run pipeline.toml` saves and runs one";
    let header = ["pipeline", "steps", "saved", "last run", "state"];
    output::print_list_with_projects(
        global,
        &documents,
        &header,
        format_row,
        projects.iter().map(String::as_str),
        empty_message,
    );
    Ok(())
}

async fn list_runs(global: &GlobalArgs, pipeline: Option<&str>) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let mut entries = latest_runs(&client, pipeline, MAX_SHOWN_RUNS).await?;
    let wait_reasons = client.annotate_wait_reasons(&mut entries).await;
    let documents = Vec::from_iter(entries.iter().map(|ListEntry { kind, envelope, row, .. }| {
        let mut document = json!({
            "run": envelope.id, "pipeline": row.columns.get("pipeline"), "user": envelope.owner, "state": row.phase,
            "reason": row.reason, "started_ms": row.created_ms, "ended_ms": row.ended_ms,
        });
        wait_reasons.add_to_json(&mut document, kind, &envelope.id);
        document
    }));

    let format_row = |document: &Value| {
        // The reason is not truncated, because it ends with advice on what to do.
        let reason = pipeline::to_plain_string(&document["reason"]);
        [format_cells(document, &["run", "pipeline", "started_ms", "state"]), vec![reason]].concat()
    };
    output::print_list_with_projects(
        global,
        &documents,
        &["run", "pipeline", "started", "state", "reason"],
        format_row,
        entries.iter().map(|it| it.envelope.project()),
        "no runs yet",
    );

    if documents.len() == MAX_SHOWN_RUNS as usize && !global.json {
        output::print_line(&format!("`cluster get {KIND_PIPELINE_RUN}` lists all runs"));
    }
    Ok(())
}

fn format_cells(document: &Value, keys: &[&str]) -> Vec<String> {
    let format_cell = |key: &&str| match &document[*key] {
        Value::Null => String::new(),
        time if key.ends_with("_ms") => output::format_ago(time.as_u64().unwrap_or_default()),
        value => output::truncate(&pipeline::to_plain_string(value), 100),
    };
    keys.iter().map(format_cell).collect()
}

async fn answer_callback(global: &GlobalArgs, args: CallbackReplyArgs) -> Result<()> {
    let client = connect(global).await?;
    // A callback token has 10 hexadecimal digits.
    let looks_like_callback_token =
        args.run.len() == 10 && args.run.bytes().all(|it| it.is_ascii_hexdigit());
    let token = match find_run(&client, &args.run).await {
        Err(not_found) if looks_like_callback_token && not_found.class() == ExitClass::NotFound => {
            args.run.clone()
        }
        result => callback_token(result?, args.step.as_deref())?,
    };

    let note = args.reason.unwrap_or_default();
    let outputs = parse_assignments("--output", &args.output)?;
    let reply = CallbackResponse {
        failure: args.reject.then(|| note.clone()),
        outputs,
        note,
        ..CallbackResponse::default()
    };
    let request = reply.to_request(token.parse()?);
    let CallbackResponse { run, step, .. } =
        client.apply_request::<CallbackResponseKind>(request).await?.spec;

    let verb = if args.reject { "rejected" } else { "answered" };
    let document = json!({ "run": run, "step": step, "rejected": args.reject });
    output::print_result(global, &document, &format!("{verb} step `{step}` of run `{run}`"));
    Ok(())
}

fn callback_token(run: RecordOf<PipelineRun>, step: Option<&str>) -> Result<String> {
    let waiting_steps = run.status.steps.iter().filter(|(_, it)| it.state == StepState::Waiting);
    let waiting_step_names =
        Vec::from_iter(waiting_steps.clone().map(|(name, _)| name.as_str())).join(", ");
    let mut candidates = waiting_steps.filter(|(name, _)| step.is_none_or(|step| step == *name));

    let id = &run.id;
    Err(match (candidates.next(), candidates.next()) {
        (Some((_, step_status)), None) => return Ok(step_status.token.clone().unwrap_or_default()),
        _ if waiting_step_names.is_empty() => {
            let state = crate::follow::format_status(run.status.phase, &run.status.reason);
            CliError::new(
                ExitClass::NotFound,
                format!("no step of run `{id}` is waiting for an answer ({state})"),
            )
        }
        _ => CliError::usage(format!(
            "specify one of the steps of run `{id}` that are waiting: {waiting_step_names}"
        )),
    })
}
