//! `cluster submit` and `cluster resume`, with and without a running cluster.

use std::path::PathBuf;
use std::time::Duration;

use api::JobSpec;
use api::records::{JobStatus, KIND_JOB, Phase};
use client::ClusterClient;

use crate::args::{Global, Resume, Submit};
use crate::commands::check::needs;
use crate::commands::job_file::{CHECKED_BYTES_MAX, read_job};
use crate::commands::{cost, data, endpoints, jobs, library, registry, run, table, transform};
use crate::context::{Access, free_run_folder, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::{follow, outcome};
use crate::output;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// With --local, reading more than this twice would take longer than starting the job.
const CHECKED_LOCAL_BYTES_MAX: u64 = 512 << 10;

/// How often to look whether a job has stopped.
const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// `cluster submit`.
pub async fn submit(global: &Global, args: &Submit) -> Result<()> {
    let global = &Global { is_local: args.local, ..global.clone() };
    if let Some(flow) = super::flow::of_file(args) {
        return super::flow::start(global, &flow).await;
    }
    if super::pipeline::is_file(&args.job.path) {
        return super::pipeline::submit(global, args).await;
    }
    if let Some(search) = super::tune::of_file(args)? {
        return super::tune::tune(global, &search).await;
    }
    if let Some(batch) = transform::of_file(args)? {
        return transform::transform(global, &batch).await;
    }
    if let Some(trigger) = super::trigger::of_file(args)? {
        return super::trigger::create(global, &trigger).await;
    }
    if let Some(run) = run::of_file(args)? {
        return run::run(global, &run).await;
    }
    for command in ["register", "deploy"] {
        let Some((origin, keys)) = table::in_file(args, command)? else { continue };
        return match command {
            _ if args.local => {
                Err(CliError::usage(format!("[{command}] needs a cluster, not --local")))
            }
            "register" => registry::register(global, &registry::of_table(&origin, &keys)?).await,
            _ => endpoints::deploy(global, &endpoints::of_table(&origin, &keys)?).await,
        };
    }
    let mut spec = read_job(global, &args.job).await?;
    spec.experiment = args.experiment.clone().or(spec.experiment);
    if let Some(library) = library::of(&spec) {
        let command = library.command(&spec).map_err(CliError::usage)?;
        return library::submit(global, args, &command).await;
    }
    // With --follow or --local, the output shows the report of the ranks, so only small data are
    // checked here.
    let limit = if args.local { CHECKED_LOCAL_BYTES_MAX } else { CHECKED_BYTES_MAX };
    let found = data::read(&spec, (args.local || args.follow).then_some(limit))?;
    if args.local {
        needs::admit(&spec).await?;
        let dir = global.dir.clone().unwrap_or_else(|| free_run_folder(spec.name.as_str()));
        let slots = spec.resources.ranks.max().saturating_add(spec.recovery.spares);
        return run_local(global, dir, slots, What::Submit(&spec)).await;
    }
    let (access, _, client) = Access::connected(global).await?;
    let name = spec.name.as_str();
    client.submit(&spec).await?;
    if args.follow {
        let status = follow(&client, name, global.json).await?;
        return conclude(global, name, &status, &access).await;
    }
    let reports = match &found {
        Some(found) => found.iter().map(|report| format!("{report}\n")).collect(),
        None => {
            format!("the ranks will check the data; `cluster job {name}` shows the result\n")
        }
    };
    let document = serde_json::json!({ "job": name, "state": "queued", "data": found });
    let text =
        format!("{reports}submitted job `{name}`; `cluster follow {name}` shows its progress");
    output::result(global, &document, &text);
    Ok(())
}

/// `cluster resume`.
pub async fn resume(global: &Global, args: &Resume) -> Result<()> {
    let name = args.name.as_str();
    if args.local {
        let dir = global.dir.clone().ok_or_else(|| {
            CliError::usage("`cluster resume --local` needs --dir with the folder of the first run")
        })?;
        // Fails if no cluster has ever run in this folder.
        Access::read(&dir)?;
        let what = What::Resume(name, &args.overrides);
        return run_local(global, dir, api::job::LANES_MAX, what).await;
    }
    let (access, _, client) = Access::connected(global).await?;
    if args.attach {
        return attach(global, &client, name).await;
    }
    if let Some(job) =
        super::label::find(&client, name).await?.filter(|_| args.overrides.is_empty())
    {
        return super::label::resume(global, &client, job, args.follow).await;
    }
    match transform::find(&client, name).await?.filter(|_| args.overrides.is_empty()) {
        Some(found) if args.follow => {
            transform::resume(&client, found).await?;
            return transform::watch(global, &client, name).await;
        }
        Some(found) => transform::resume(&client, found).await?,
        None => resume_changed(&client, name, &args.overrides).await?,
    }
    let is_job = super::named::if_any(client.job(name).await)?.is_some();
    if args.follow {
        let status = follow(&client, name, global.json).await?;
        if !is_job {
            return outcome(name, &status);
        }
        return conclude(global, name, &status, &access).await;
    }
    let document = serde_json::json!({ "job": name, "state": "queued" });
    output::result(global, &document, &format!("`{name}` is queued again"));
    Ok(())
}

/// Resumes a command if that is necessary, and continues as `cluster run` does.
async fn attach(global: &Global, client: &ClusterClient, name: &str) -> Result<()> {
    let mut signals = Signals::new()?;
    let found = jobs::find(client, name, |one| matches!(one.spec, api::Spec::Command(_))).await?;
    let started = run::Started::again(&found).ok_or_else(|| {
        CliError::usage(format!("--attach: `{name}` is not a command of `cluster run`"))
            .with_hint("--follow shows the progress of a job")
    })?;
    resume_unless_done(client, &format!("@{}", found.id), &[]).await?;
    let ended = run::follow(global, client, &started, &mut signals, false).await?;
    run::conclude(global, &found.name, None, ended)
}

/// The job of a local run.
#[derive(Clone, Copy)]
enum What<'a> {
    Submit(&'a JobSpec),
    /// A job of an earlier run, by its name, and the values to change.
    Resume(&'a str, &'a [String]),
}

/// Runs a job until it ends, on its own cluster in `dir`.
async fn run_local(global: &Global, dir: PathBuf, slots: u32, what: What<'_>) -> Result<()> {
    let name = match what {
        What::Submit(spec) => spec.name.as_str(),
        What::Resume(name, _) => name,
    };
    let config = load_config(global)?;
    let mut signals = Signals::new()?;
    let options = EmbeddedOptions::local(global, dir.clone(), config, slots);
    let command = Embedded::run(options, &mut signals, async |access, client, signals| {
        match what {
            What::Submit(spec) => drop(client.submit(spec).await?),
            What::Resume(_, overrides) => {
                let found = jobs::find(&client, name, |_| true).await?;
                match changed(&client, name, overrides).await? {
                    // Only its result is printed.
                    None if found.status.phase == Phase::Succeeded => {}
                    spec => needs::admit(spec.as_ref().unwrap_or(&found.spec)).await?,
                }
                resume_unless_done(&client, name, overrides).await?;
                if let Some(started) = run::Started::again(&found) {
                    let ended = run::follow(global, &client, &started, signals, false).await?;
                    return Ok(Some((found.name, ended)));
                }
            }
        }
        if !global.json {
            eprintln!("running job `{name}` in `{}`", dir.display());
        }
        let status = follow_or_stop(global, &client, name, signals).await?;
        // Bad data give the same error as a check before the job, and the name stays free.
        if let What::Submit(spec) = what
            && status.phase == Phase::Failed
            && status.data.is_empty()
            && let Err(error) = data::read(spec, Some(CHECKED_BYTES_MAX))
        {
            client.delete(KIND_JOB, name).await?;
            return Err(error);
        }
        let concluded = conclude(&global.local(), name, &status, &access).await;
        if status.phase == Phase::Stopped && !global.json {
            eprintln!("continue with: cluster resume {name} --local --dir {}", dir.display());
        }
        concluded.map(|()| None)
    })
    .await?;
    match command {
        Some((name, ended)) => run::conclude(global, &name, Some(&dir), ended),
        None => Ok(()),
    }
}

/// Follows a job. The first Ctrl-C stops the job, which saves a checkpoint. The second one ends
/// this process.
async fn follow_or_stop(
    global: &Global,
    client: &ClusterClient,
    name: &str,
    signals: &mut Signals,
) -> Result<JobStatus> {
    let watching = follow(client, name, global.json);
    tokio::pin!(watching);
    tokio::select! {
        status = &mut watching => return status,
        () = signals.wait() => {}
    }
    eprintln!("stopping, and saving a checkpoint; press Ctrl-C again to stop at once");
    client.stop::<JobSpec>(KIND_JOB, name).await?;
    tokio::select! {
        status = &mut watching => status,
        () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
    }
}

/// Resumes a job or command that failed or was stopped. If the whole cluster was interrupted, the job
/// continues without this. If the job has succeeded, only its result is printed again.
async fn resume_unless_done(
    client: &ClusterClient,
    name: &str,
    overrides: &[String],
) -> Result<()> {
    let phase = async || Ok::<_, CliError>(jobs::find(client, name, |_| true).await?.status.phase);
    let mut now = phase().await?;
    // It was told to stop, and the process ended before it had stopped.
    while now == Phase::Stopping {
        tokio::time::sleep(STOP_INTERVAL).await;
        now = phase().await?;
    }
    if !overrides.is_empty() || now.is_terminal() && now != Phase::Succeeded {
        resume_changed(client, name, overrides).await?;
    }
    Ok(())
}

/// Resumes a job or a command. Only the values of a job can change.
async fn resume_changed(client: &ClusterClient, name: &str, overrides: &[String]) -> Result<()> {
    crate::retired::warn_about_settings(None, overrides);
    client.resume(name, changed(client, name, overrides).await?).await?;
    Ok(())
}

/// A job with other values, if there are any.
async fn changed(
    client: &ClusterClient,
    name: &str,
    overrides: &[String],
) -> Result<Option<api::Spec>> {
    Ok(match overrides {
        [] => None,
        changes => Some(client.job(name).await?.1.spec.changed(changes)?.into()),
    })
}

/// Prints where the model is and how to serve it. Returns an error if the job failed or was
/// stopped. With --json, the last line contains `state`, `model` and `sha256`.
pub(super) async fn conclude(
    global: &Global,
    name: &str,
    status: &JobStatus,
    access: &Access,
) -> Result<()> {
    let (fact, is_login) = (status.model.as_ref(), access.store_uri.is_empty());
    let store_uri = &match is_login {
        true => crate::context::store_and_project(global).await.0,
        false => access.store_uri.clone(),
    };
    // The path of the weights file, or its URI on S3.
    let store = store_uri.strip_prefix("file://").unwrap_or(store_uri).trim_end_matches('/');
    let folder = fact.map(|fact| format!("{store}/{}", fact.key));
    if global.json {
        output::json(&serde_json::json!({
            "job": name,
            "state": status.phase,
            "reason": status.reason,
            "generation": status.generation,
            "restarts": status.restarts,
            "regroups": status.regroups,
            "goodput": status.goodput,
            "cost": cost::document(status),
            "history": status.history,
            "model": folder.map(|folder| format!("{folder}/model.safetensors")),
            "sha256": fact.map(|fact| &fact.sha256),
            "steps": fact.map(|fact| fact.step),
            "metrics": fact.map(|fact| &fact.metrics),
            "samples": fact.map(|fact| fact.samples),
            "first_cause": status.first_cause,
        }));
    } else if let (Some(fact), Some(folder)) = (fact, folder) {
        let (step, metrics) = (fact.step.0, output::metrics(&fact.metrics));
        output::line(&format!("job `{name}` succeeded at step {step}: {metrics}"));
        // A login cannot open the files of the store.
        let version = format!("{name}:{}", status.model_version.unwrap_or(1));
        let model = if is_login { version.clone() } else { format!("{folder}/model.safetensors") };
        let command = match is_login || (!global.is_local && status.model_version.is_some()) {
            true => format!("deploy {version}"),
            false => format!("serve {folder}"),
        };
        output::line(&format!("model: {model}"));
        output::line(&format!("sha256: {}", fact.sha256));
        output::line(&format!("serve it with: cluster {command}"));
    }
    outcome(name, status).map_err(CliError::told_by_result)
}
