//! `cluster pipeline`: saves, runs and inspects pipelines, whose steps depend on each other and
//! pass on files and values.

mod file;
mod placeholders;
mod report;
mod tables;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::protocol::command::{Command, Expected, Recorded};
use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use api::{ExitClass, Name};
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient, Entry};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::pipeline::{
    self, Answer, KIND_PIPELINE, KIND_PIPELINE_RUN, Pipeline, PipelineAnswer, PipelineRun, RunSpec,
    StepState,
};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use self::file::Checked;
pub use self::placeholders::literal;
pub use self::report::{bar, follow, watch};
use super::check::needs;
use crate::args::{Global, Submit};
use crate::context::{Access, DIR_DEFAULT, connect, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// The number of runs that `cluster pipeline runs` lists.
const RUNS_SHOWN: u32 = 50;
/// The minimum number of slots in a local run's embedded cluster.
const LOCAL_SLOTS: u32 = 4;

/// `cluster pipeline …`.
#[derive(Debug, Subcommand)]
pub enum PipelineCommand {
    /// Save a file and run it, or run a saved pipeline, and show the progress. Steps whose code and data have not changed
    /// are taken from the cache.
    Run(Start),
    /// Check a pipeline file and list its steps. Works without a cluster.
    Check(File),
    /// Save a pipeline file and its folder without running it. Schedules and triggers run the last
    /// saved version.
    Save(File),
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
    Answer(Reply),
}

/// Arguments that select a pipeline file.
#[derive(Debug, Args)]
#[group(skip)]
pub struct File {
    /// The pipeline file.
    #[arg(value_name = "FILE", default_value = "pipeline.toml")]
    path: PathBuf,
    /// Override a value in the file, such as `--set steps.train.run.gpus=1`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    overrides: Vec<String>,
}

/// Arguments of `cluster pipeline run`.
#[derive(Debug, Default, Args)]
pub struct Start {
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
pub struct Reply {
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

/// Runs a subcommand.
pub async fn execute(global: &Global, command: PipelineCommand) -> Result<()> {
    match command {
        PipelineCommand::Run(args) => run(global, &args).await,
        PipelineCommand::Check(File { path, overrides }) => {
            let checked = file::read(&global.local(), &path, &overrides).await?;
            report::show_pipeline(global, checked.name.as_str(), &checked.spec);
            Ok(())
        }
        PipelineCommand::Save(File { path, overrides }) => {
            let RecordOf::<Pipeline> { name, revision, .. } =
                save(global, &file::read(global, &path, &overrides).await?).await?;
            let text = format!("saved pipeline `{name}`; `cluster pipeline run {name}` runs it");
            output::result(global, &json!({ "pipeline": name, "revision": revision }), &text);
            Ok(())
        }
        PipelineCommand::List => list(global).await,
        PipelineCommand::Runs { pipeline } => list_runs(global, pipeline.as_deref()).await,
        PipelineCommand::Show { name } => {
            let client = Reader::find(global).await?;
            match client.record::<Pipeline>(&name).await {
                Ok(found) => report::show_pipeline(global, &name, &found.spec),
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
            client.applied::<PipelineRun>(spec.retry(id.parse()?, revision)).await?;
            attend(global, &client, &id, detach).await
        }
        PipelineCommand::Answer(args) => answer(global, args).await,
    }
}

/// Runs `cluster submit` for a pipeline file.
pub async fn submit(global: &Global, args: &Submit) -> Result<()> {
    if args.experiment.is_some() {
        return Err(CliError::usage(
            "--experiment: each step of a pipeline names its own experiment",
        ));
    }

    let (pipeline, overrides) =
        (args.job.path.to_string_lossy().into(), args.job.overrides.clone());
    let (local, detach) = (args.local, !args.local && !args.follow);
    run(global, &Start { pipeline, overrides, local, detach, ..Start::default() }).await
}

/// Builds the child record that starts a pipeline run. `pipeline` is a saved pipeline's name, or a
/// file, which is saved first. Each of `parameters` has the form `NAME=VALUE`.
pub async fn child(
    global: &Global,
    pipeline: &str,
    overrides: &[String],
    parameters: &[String],
) -> Result<Child> {
    let name = match read(global, pipeline, overrides).await? {
        Some(checked) => save(global, &checked).await?.name,
        None => connect(global).await?.record::<Pipeline>(pipeline).await?.name,
    };
    Ok(Child::Record(
        RunSpec { parameters: pairs("--param", parameters)?, ..RunSpec::new(name) }.start(),
    ))
}

/// Reads `pipeline` as a file. Returns `None` if it is the name of a saved pipeline instead.
async fn read(global: &Global, pipeline: &str, overrides: &[String]) -> Result<Option<Checked>> {
    if Path::new(pipeline).is_file() || pipeline.parse::<Name>().is_err() {
        return file::read(global, Path::new(pipeline), overrides).await.map(Some);
    }

    match overrides {
        [] => Ok(None),
        _ => {
            Err(CliError::usage(format!("--set changes a file, but there is no file `{pipeline}`")))
        }
    }
}

async fn save(global: &Global, checked: &Checked) -> Result<RecordOf<Pipeline>> {
    let (access, store, client) = Access::connected(global).await?;
    let spec = checked.send(global, &access, &store, &client).await?;
    Ok(client
        .apply::<Pipeline>(checked.name.clone(), &spec, BTreeMap::new(), Expected::Any)
        .await?)
}

fn pairs(option: &str, texts: &[String]) -> Result<BTreeMap<String, Value>> {
    let pair = |text: &String| {
        let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), value.into()));
        pair.ok_or_else(|| CliError::usage(format!("{option} {text}: expected NAME=VALUE")))
    };
    texts.iter().map(pair).collect()
}

/// Warns about parameters that name a file in the current folder, because steps resolve paths
/// against the pipeline's folder and would not find it.
fn warn_of_paths(file: &Path, parameters: &[String]) {
    let folder = file.parent().unwrap_or(Path::new(""));
    for (name, value) in parameters.iter().filter_map(|it| it.split_once('=')) {
        let [meant, read] =
            [PathBuf::from(value), folder.join(value)].map(|it| it.canonicalize().ok());
        if let Some(meant) = meant.filter(|it| it.is_file() && Some(it) != read.as_ref()) {
            let (folder, meant) = (folder.display(), meant.display());
            let text = format!(
                "paths start in the pipeline's folder `{folder}`; for the file in this folder, use -p {name}={meant}"
            );
            eprintln!("warning: {}", output::cell(&text));
        }
    }
}

async fn run(global: &Global, args: &Start) -> Result<()> {
    let global = &Global { is_local: args.local, ..global.clone() };
    let checked = read(global, &args.pipeline, &args.overrides).await?;
    if let Some(checked) = &checked {
        // Check the parameters before the file replaces the saved pipeline.
        let parameters = &checked.spec.definition.parameters;
        pipeline::parameters(parameters, &pairs("--param", &args.param)?)
            .map_err(CliError::usage)?;
        warn_of_paths(Path::new(&args.pipeline), &args.param);
    }

    if !args.local {
        let client = connect(global).await?;
        let id = start(global, &client, checked.as_ref(), args).await?;
        return attend(global, &client, &id, args.detach).await;
    }

    let name = checked.as_ref().map_or(args.pipeline.as_str(), |checked| checked.name.as_str());
    let dir = global.dir.clone().unwrap_or_else(|| Path::new(DIR_DEFAULT).join("runs").join(name));
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
    let options =
        EmbeddedOptions::local(global, dir.clone(), load_config(global)?, cores.max(LOCAL_SLOTS));
    let mut global = global.clone();
    (global.dir, global.config) = (Some(dir.clone()), None);

    Embedded::run(options, &mut Signals::new()?, async |_, client, signals| {
        let id = start(&global, &client, checked.as_ref(), args).await?;
        if !global.json {
            eprintln!("started run `{id}`; other commands need --dir {}", dir.display());
        }

        let mut watching = std::pin::pin!(watch(&global, &client, &id));
        tokio::select! {
            ended = &mut watching => return ended,
            () = signals.wait() => eprintln!("stopping; press Ctrl-C again to exit without waiting"),
        }

        let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: id.clone() };
        client.execute::<Recorded<IgnoredAny>>(&stop).await?;
        signals.or_exit(watching).await
    })
    .await
}

/// Saves a pipeline file and starts a run that bypasses the cache. Each of `parameters` has the
/// form `NAME=VALUE`. Returns the run id.
pub async fn start_fresh(
    global: &Global,
    client: &ClusterClient,
    path: &Path,
    param: Vec<String>,
) -> Result<String> {
    let checked = file::read(global, path, &[]).await?;
    start(global, client, Some(&checked), &Start { param, fresh: true, ..Start::default() }).await
}

/// Starts a run, saving `validated` first if present. Returns the run id.
async fn start(
    global: &Global,
    client: &ClusterClient,
    checked: Option<&Checked>,
    args: &Start,
) -> Result<String> {
    let pipeline = match checked {
        Some(checked) => save(global, checked).await?,
        None => client.record::<Pipeline>(&args.pipeline).await?,
    };

    if args.local {
        let steps = pipeline.spec.definition.steps.iter();
        let steps = steps.filter(|step| args.only.is_empty() || args.only.contains(&step.name));
        needs::admit(&Vec::from_iter(steps)).await?;
    }

    let reuse = match &args.reuse {
        None if !args.only.is_empty() => {
            let latest = runs(client, Some(pipeline.name.as_str()), RUNS_SHOWN).await?;
            let before = pipeline.spec.definition.before(&args.only);
            let has_all = |run: &RecordOf<PipelineRun>| {
                let mut needed =
                    before.iter().filter(|name| !args.only.iter().any(|it| it == *name));
                needed
                    .all(|name| run.status.steps.get(*name).is_some_and(|it| it.state.is_success()))
            };

            let mut found = None;
            for entry in latest {
                let run = client.record::<PipelineRun>(&entry.envelope.id).await?;
                if has_all(&run) {
                    found = Some(run.id);
                    break;
                }
            }
            found
        }
        reuse => reuse.clone(),
    };

    let spec = RunSpec {
        revision: Some(pipeline.revision).filter(|_| checked.is_some()),
        parameters: pairs("--param", &args.param)?,
        parallel: args.parallel,
        only: args.only.clone(),
        reuse,
        is_fresh: args.fresh,
        ..RunSpec::new(pipeline.name)
    };
    Ok(client.applied::<PipelineRun>(spec.start()).await?.id)
}

/// Follows a run's progress. With `detach`, only prints how to follow it.
async fn attend(global: &Global, client: &ClusterClient, id: &str, detach: bool) -> Result<()> {
    if detach {
        let document = json!({ "run": id, "state": Phase::Running });
        output::result(global, &document, &format!("started run `{id}`; {}", continues(id)));
        return Ok(());
    }

    let mut signals = Signals::new()?;
    if !global.json {
        eprintln!("started run `{id}`");
    }
    tokio::select! {
        ended = watch(global, client, id) => ended,
        () = signals.wait() => leave(id),
    }
}

fn continues(id: &str) -> String {
    format!("`cluster follow {id}` shows its progress, `cluster stop {id}` stops it")
}

/// Exits this process after Ctrl-C, while the run continues on the cluster.
pub fn leave(id: &str) -> ! {
    eprintln!("\nrun `{id}` continues: {}", continues(id));
    std::process::exit(EXIT_INTERRUPTED)
}

/// Returns the latest runs, newest first.
async fn runs(client: &ClusterClient, pipeline: Option<&str>, most: u32) -> Result<Vec<Entry>> {
    let filter = pipeline.map(|name| Condition::new("pipeline", Operator::Equal, name));
    runs_where(client, filter, most).await
}

async fn runs_where(
    client: &ClusterClient,
    filter: Option<Condition>,
    most: u32,
) -> Result<Vec<Entry>> {
    let (kinds, filter) = (vec![KIND_PIPELINE_RUN.into()], Vec::from_iter(filter));
    let query = Query { kinds, filter, descending: true, limit: Some(most), ..Query::default() };
    Ok(client.entries(&query).await?.0)
}

/// Finds the run with this id, or the latest run of the pipeline with this name.
async fn find_run(client: &ClusterClient, name: &str) -> Result<RecordOf<PipelineRun>> {
    let missing = match client.record::<PipelineRun>(name).await {
        Err(missing @ ClientError::NotFound(_)) => missing,
        found => return Ok(found?),
    };
    let latest = runs(client, Some(name), 1).await?.pop().ok_or(missing)?;
    Ok(client.record::<PipelineRun>(&latest.envelope.id).await?)
}

async fn list(global: &Global) -> Result<()> {
    let client = Reader::find(global).await?;
    let query = Query { kinds: vec![KIND_PIPELINE.into()], ..Query::default() };

    let (mut all, mut projects) = (Vec::new(), Vec::new());
    for listed in client.query_all::<RecordOf<Pipeline>>(query).await? {
        projects.push(listed.record.project().to_owned());
        let RecordOf::<Pipeline> { id, name, spec, status, revision, .. } = listed.record;
        // `Equal` would match by name, which several projects can share. `In` matches the id.
        let own = Condition::new("pipeline", Operator::In, vec![id]);
        let last = runs_where(&client, Some(own), 1).await?.pop();
        all.push(json!({
            "pipeline": name, "description": spec.description, "steps": spec.definition.steps.len(),
            "revision": revision, "saved_ms": status.changed_ms,
            "last_run": last.as_ref().map(|it| &it.envelope.id), "last_state": last.as_ref().map(|it| it.row.phase),
        }));
    }

    let row = |it: &Value| cells(it, &["pipeline", "steps", "saved_ms", "last_run", "last_state"]);
    let empty = "no pipelines yet; `cluster pipeline run pipeline.toml` saves and runs one";
    let header = ["pipeline", "steps", "saved", "last run", "state"];
    output::list_of_projects(
        global,
        &all,
        &header,
        row,
        projects.iter().map(String::as_str),
        empty,
    );
    Ok(())
}

async fn list_runs(global: &Global, pipeline: Option<&str>) -> Result<()> {
    let client = Reader::find(global).await?;
    let mut found = runs(&client, pipeline, RUNS_SHOWN).await?;
    let waits = client.explain(&mut found).await;
    let all = Vec::from_iter(found.iter().map(|Entry { kind, envelope, row, .. }| {
        let mut document = json!({
            "run": envelope.id, "pipeline": row.columns.get("pipeline"), "user": envelope.owner, "state": row.phase,
            "reason": row.reason, "started_ms": row.created_ms, "ended_ms": row.ended_ms,
        });
        waits.add_to(&mut document, kind, &envelope.id);
        document
    }));

    let row = |it: &Value| {
        // The reason is not truncated, because it ends with advice on what to do.
        let reason = pipeline::text(&it["reason"]);
        [cells(it, &["run", "pipeline", "started_ms", "state"]), vec![reason]].concat()
    };
    output::list_of_projects(
        global,
        &all,
        &["run", "pipeline", "started", "state", "reason"],
        row,
        found.iter().map(|it| it.envelope.project()),
        "no runs yet",
    );

    if all.len() == RUNS_SHOWN as usize && !global.json {
        output::line(&format!("`cluster get {KIND_PIPELINE_RUN}` lists all runs"));
    }
    Ok(())
}

fn cells(document: &Value, keys: &[&str]) -> Vec<String> {
    let cell = |key: &&str| match &document[*key] {
        Value::Null => String::new(),
        time if key.ends_with("_ms") => output::ago(time.as_u64().unwrap_or_default()),
        value => output::clip(&pipeline::text(value), 100),
    };
    keys.iter().map(cell).collect()
}

async fn answer(global: &Global, args: Reply) -> Result<()> {
    let client = connect(global).await?;
    let is_token = args.run.len() == 10 && args.run.bytes().all(|it| it.is_ascii_hexdigit());
    let token = match find_run(&client, &args.run).await {
        Err(missing) if is_token && missing.class() == ExitClass::NotFound => args.run.clone(),
        found => token_of(found?, args.step.as_deref())?,
    };

    let (note, outputs) = (args.reason.unwrap_or_default(), pairs("--output", &args.output)?);
    let answer =
        Answer { failure: args.reject.then(|| note.clone()), outputs, note, ..Answer::default() };
    let apply = answer.to(token.parse()?);
    let Answer { run, step, .. } = client.applied::<PipelineAnswer>(apply).await?.spec;

    let verb = if args.reject { "rejected" } else { "answered" };
    let document = json!({ "run": run, "step": step, "rejected": args.reject });
    output::result(global, &document, &format!("{verb} step `{step}` of run `{run}`"));
    Ok(())
}

fn token_of(run: RecordOf<PipelineRun>, step: Option<&str>) -> Result<String> {
    let waiting = run.status.steps.iter().filter(|(_, it)| it.state == StepState::Waiting);
    let names = Vec::from_iter(waiting.clone().map(|(name, _)| name.as_str())).join(", ");
    let mut meant = waiting.filter(|(name, _)| step.is_none_or(|step| step == *name));

    let id = &run.id;
    Err(match (meant.next(), meant.next()) {
        (Some((_, only)), None) => return Ok(only.token.clone().unwrap_or_default()),
        _ if names.is_empty() => {
            let state = crate::follow::sentence(run.status.phase, &run.status.reason);
            CliError::new(
                ExitClass::NotFound,
                format!("no step of run `{id}` waits for an answer ({state})"),
            )
        }
        _ => CliError::usage(format!("name one of the steps of run `{id}` that wait: {names}")),
    })
}
