//! `cluster submit` and `cluster resume`, with and without a running cluster.

use std::path::PathBuf;
use std::time::Duration;

use api::JobSpec;
use api::records::{JobStatus, KIND_JOB, Phase};
use client::ClusterClient;

use crate::args::{Global, Resume, Submit};
use crate::commands::check::needs;
use crate::commands::job_file::{CHECKED_BYTES_MAX, read_job};
use crate::commands::stored::adopt::Launched;
use crate::commands::stored::launch::Launcher;
use crate::commands::stored::resume::from_store;
use crate::commands::submitted_file::SubmittedFile;
use crate::commands::{cost, data, endpoints, jobs, library, registry, run, table, transform};
use crate::context::{Access, free_run_folder, load_config, local_run_folder};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::{follow, outcome};
use crate::output;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::waiting::announce;

/// The most data to check up front with --local. Reading more twice would take longer than starting
/// the job.
const CHECKED_LOCAL_BYTES_MAX: u64 = 512 << 10;

/// How often to check whether a job has stopped.
const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// `cluster submit`.
pub async fn submit(global: &Global, args: &Submit) -> Result<()> {
    let global = &Global { is_local: args.local, ..global.clone() };
    let refuse_resume = |found: &str| match args.resume {
        true => Err(CliError::usage(format!(
            "--resume is for jobs and commands, and this file has {found}: leave it out"
        ))),
        false => Ok(()),
    };
    let cluster_command_options = |file, command: &str| {
        let options = table::in_file(args, file, command)?;
        refuse_resume(&format!("[{command}]"))?;
        if args.local {
            return Err(CliError::usage(format!("[{command}] needs a cluster, not --local")));
        }
        Ok(options)
    };

    match SubmittedFile::read(&args.job.path) {
        SubmittedFile::Flow => {
            let flow = super::flow::of_file(args);
            refuse_resume("a flow")?;
            super::flow::start(global, &flow).await
        }
        SubmittedFile::Pipeline => {
            refuse_resume("a pipeline")?;
            super::pipeline::submit(global, args).await
        }
        SubmittedFile::Search => {
            let search = super::tune::of_file(args)?;
            refuse_resume("a search")?;
            super::tune::tune(global, &search).await
        }
        SubmittedFile::Transform(file) => {
            let batch = transform::of_file(args, file)?;
            refuse_resume("a transform")?;
            transform::transform(global, &batch).await
        }
        SubmittedFile::Trigger(file) => {
            let trigger = super::trigger::of_file(args, file)?;
            refuse_resume("a trigger")?;
            super::trigger::create(global, &trigger).await
        }
        SubmittedFile::Run(file) => run::run(global, &run::of_file(args, file)?, args.resume).await,
        SubmittedFile::Register(file) => {
            let (origin, keys) = cluster_command_options(file, "register")?;
            registry::register(global, &registry::of_table(&origin, &keys)?).await
        }
        SubmittedFile::Deploy(file) => {
            let (origin, keys) = cluster_command_options(file, "deploy")?;
            endpoints::deploy(global, &endpoints::of_table(&origin, &keys)?).await
        }
        SubmittedFile::Job => submit_job(global, args).await,
    }
}

async fn submit_job(global: &Global, args: &Submit) -> Result<()> {
    let mut spec = read_job(global, &args.job).await?;
    spec.experiment = args.experiment.clone().or(spec.experiment);
    if let Some(library) = library::of(&spec) {
        let command = library.command(&spec).map_err(CliError::usage)?;
        return library::submit(global, args, &command).await;
    }

    // With --follow or --local, the ranks' own data report is shown, so only small datasets are
    // checked here.
    let limit = if args.local { CHECKED_LOCAL_BYTES_MAX } else { CHECKED_BYTES_MAX };
    let found = data::read(&spec, (args.local || args.follow).then_some(limit))?;
    if args.local {
        needs::admit(&spec).await?;
        let dir = local_run_folder(global, spec.name.as_str(), args.resume);
        let slots = spec.resources.ranks.max().saturating_add(spec.recovery.spares);
        return run_local(global, dir, slots, What::Submit { spec: &spec, resume: args.resume })
            .await;
    }

    let (access, _, client) = Access::connected(global).await?;
    let name = spec.name.as_str();
    let launcher = Launcher { global, access: &access, client: &client };
    let Some(launched) = launcher.launch(spec.clone().into(), args.resume, None).await? else {
        return Ok(());
    };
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
    let verb = if launched.is_resumed { "continuing" } else { "submitted" };
    let state = if launched.is_resumed { launched.record.status.phase } else { Phase::Queued };
    let document = serde_json::json!({ "job": name, "state": state, "data": found });
    let text = format!("{reports}{verb} job `{name}`; `cluster follow {name}` shows its progress");
    output::result(global, &document, &text);
    Ok(())
}

/// `cluster resume`.
pub async fn resume(global: &Global, args: &Resume) -> Result<()> {
    let name = args.name.as_str();
    if args.local {
        let dir = folder_to_resume_in(global, name)?;
        return run_local(global, dir, api::job::LANES_MAX, What::Resume(args)).await;
    }

    let (access, _, client) = Access::connected(global).await?;
    if let Some(adopted) = Box::pin(from_store(global, &access, &client, args)).await? {
        return follow_adopted(global, &access, &client, args, &adopted).await;
    }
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
    report_resumed(global, &access, &client, name, args.follow).await
}

/// Returns the state folder for a local resume. The folder may be new if the store is configured
/// elsewhere.
fn folder_to_resume_in(global: &Global, name: &str) -> Result<PathBuf> {
    let config = global.config.as_deref().map(crate::context::read_config).transpose()?;
    if config.is_some_and(|config| !config.store.uri.is_empty()) {
        let name: api::Name = name.trim_start_matches('@').parse()?;
        return Ok(global.dir.clone().unwrap_or_else(|| free_run_folder(name.as_str())));
    }

    let dir = global.dir.clone().ok_or_else(|| {
        CliError::usage("`cluster resume --local` needs --dir with the folder of the first run")
    })?;
    // Fails if no cluster has ever run in this folder.
    Access::read(&dir)?;
    Ok(dir)
}

async fn follow_adopted(
    global: &Global,
    access: &Access,
    client: &ClusterClient,
    args: &Resume,
    adopted: &Launched,
) -> Result<()> {
    let name = &adopted.record.name;
    let client = &client.in_project(adopted.record.project());
    if !args.attach {
        return report_resumed(global, access, client, name.as_str(), args.follow).await;
    }

    let ended =
        run::follow(global, client, &run::Started::of(adopted), &mut Signals::new()?, false)
            .await?;
    run::conclude(global, name, None, ended)
}

/// Reports that a job or command is queued again, or follows it until it ends.
async fn report_resumed(
    global: &Global,
    access: &Access,
    client: &ClusterClient,
    name: &str,
    follows: bool,
) -> Result<()> {
    let is_job = super::named::if_any(client.job(name).await)?.is_some();
    if follows {
        let status = follow(client, name, global.json).await?;
        if !is_job {
            return outcome(name, &status);
        }
        return conclude(global, name, &status, access).await;
    }

    let document = serde_json::json!({ "job": name, "state": "queued" });
    output::result(global, &document, &format!("`{name}` is queued again"));
    Ok(())
}

/// Resumes a command if necessary, then follows its output as `cluster run` does.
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

/// How a local run gets its job.
#[derive(Clone, Copy)]
enum What<'a> {
    Submit {
        spec: &'a JobSpec,
        resume: bool,
    },
    /// Resume an earlier job or command.
    Resume(&'a Resume),
}

/// Runs a job until it ends, on its own cluster in `dir`.
async fn run_local(global: &Global, dir: PathBuf, slots: u32, what: What<'_>) -> Result<()> {
    let config = load_config(global)?;
    let mut signals = Signals::new()?;
    let options = EmbeddedOptions::local(global, dir.clone(), config, slots);

    let command = Embedded::run(options, &mut signals, async |access, client, signals| {
        let mut is_new = false;
        let name = &match what {
            What::Submit { spec, resume } => {
                let launcher = Launcher { global, access: &access, client: &client };
                let launched = launcher.launch(spec.clone().into(), resume, Some(signals)).await?;
                let Some(launched) = launched else { return Ok(None) };
                is_new = !launched.is_resumed;
                spec.name.to_string()
            }
            What::Resume(args) => {
                let adopting = Box::pin(from_store(global, &access, &client, args));
                let adopted = signals.or_exit(adopting).await?;
                let name =
                    adopted.as_ref().map_or(args.name.clone(), |it| it.record.name.to_string());
                let overrides = if adopted.is_some() { &[] } else { &args.overrides[..] };

                let found = jobs::find(&client, &name, |_| true).await?;
                match changed(&client, &name, overrides).await? {
                    // Nothing will run: only the earlier result is printed.
                    None if found.status.phase == Phase::Succeeded => {}
                    spec => needs::admit(spec.as_ref().unwrap_or(&found.spec)).await?,
                }
                if adopted.is_none() {
                    resume_unless_done(&client, &name, overrides).await?;
                }
                if let Some(started) = run::Started::again(&found) {
                    let started = adopted.as_ref().map_or(started, run::Started::of);
                    let ended = run::follow(global, &client, &started, signals, false).await?;
                    return Ok(Some((found.name, ended)));
                }
                name
            }
        };

        if !global.json {
            eprintln!("running job `{name}` in `{}`", dir.display());
        }
        let status = follow_or_stop(global, &client, name, signals).await?;

        // If the job failed on bad data, report the same error as an up-front check would, and free
        // the name.
        if let What::Submit { spec, .. } = what
            && is_new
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

/// Resumes a job or command that failed or was stopped. A job that was interrupted along with the
/// whole cluster continues by itself. For a job that has succeeded, only the result is printed
/// again.
async fn resume_unless_done(
    client: &ClusterClient,
    name: &str,
    overrides: &[String],
) -> Result<()> {
    let phase = async || Ok::<_, CliError>(jobs::find(client, name, |_| true).await?.status.phase);
    // The job may still be stopping if the previous process exited before it had stopped.
    let stopped = async {
        loop {
            match phase().await {
                Ok(Phase::Stopping) => tokio::time::sleep(STOP_INTERVAL).await,
                other => return other,
            }
        }
    };

    let now = announce("the job to stop", stopped).await?;
    if !overrides.is_empty() || now.is_terminal() && now != Phase::Succeeded {
        resume_changed(client, name, overrides).await?;
    }
    Ok(())
}

/// Resumes a job or a command. Only jobs accept `overrides`.
async fn resume_changed(client: &ClusterClient, name: &str, overrides: &[String]) -> Result<()> {
    crate::retired::warn_about_settings(None, overrides);
    match client.resume(name, changed(client, name, overrides).await?).await {
        Err(error @ client::ClientError::NotFound(_)) => Err(CliError::from(error)
            .with_hint("`cluster store runs` lists the runs of other clusters")),
        resumed => Ok(resumed.map(drop)?),
    }
}

/// Returns the job's spec with `overrides` applied, or `None` if there are no overrides.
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

        // A user who is logged in with a key cannot open the store's files.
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
