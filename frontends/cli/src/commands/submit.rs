//! `cluster submit` and `cluster resume`, with and without a running cluster.

use std::path::PathBuf;
use std::time::Duration;

use api::JobSpec;
use api::job::PlanningMode;
use api::records::{JobStatus, KIND_JOB, Phase};
use client::ClusterClient;

use crate::args::{GlobalArgs, ResumeArgs, SubmitArgs};
use crate::commands::check::requirements;
use crate::commands::job_file::{MAX_CHECKED_BYTES, apply_resume_overrides, read_job_to_submit};
use crate::commands::plan::hosts::warn_about_capacity;
use crate::commands::stored::adopt::LaunchedRun;
use crate::commands::stored::launch::Launcher;
use crate::commands::stored::resume::resume_from_store;
use crate::commands::submitted_file::SubmittedFile;
use crate::commands::{cost, data, endpoints, jobs, library, registry, run, table, transform};
use crate::context::{ClusterAccess, free_run_folder, load_config, local_run_folder};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::{follow_job, job_outcome};
use crate::output;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::waiting::announce_if_slow;

/// The size limit for checking data up front with --local. The job reads the data again, and for
/// more data the extra read would take longer than starting the job.
const MAX_CHECKED_LOCAL_BYTES: u64 = 512 << 10;

/// How often to check whether a job has stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `cluster submit`.
pub async fn submit(global: &GlobalArgs, args: &SubmitArgs) -> Result<()> {
    let global = &GlobalArgs { is_local: args.local, ..global.clone() };
    let reject_resume = |content_description: &str| match args.resume {
        true => Err(CliError::usage(format!(
            "--resume is for jobs and commands, and this file has {content_description}: omit --resume"
        ))),
        false => Ok(()),
    };
    let cluster_command_options = |file, command: &str| {
        let options = table::take_command_table(args, file, command)?;
        reject_resume(&format!("[{command}]"))?;
        if args.local {
            return Err(CliError::usage(format!("[{command}] needs a cluster, not --local")));
        }
        Ok(options)
    };

    match SubmittedFile::read(&args.job.path) {
        SubmittedFile::Flow => {
            let flow = super::flow::args_from_submit(args);
            reject_resume("a flow")?;
            super::flow::run_flow(global, &flow).await
        }
        SubmittedFile::Pipeline => {
            reject_resume("a pipeline")?;
            super::pipeline::submit(global, args).await
        }
        SubmittedFile::Search => {
            let search = super::tune::args_from_file(args)?;
            reject_resume("a search")?;
            super::tune::tune(global, &search).await
        }
        SubmittedFile::Transform(file) => {
            let batch = transform::args_from_file(args, file)?;
            reject_resume("a transform")?;
            transform::transform(global, &batch).await
        }
        SubmittedFile::Trigger(file) => {
            let trigger = super::trigger::args_from_file(args, file)?;
            reject_resume("a trigger")?;
            super::trigger::create(global, &trigger).await
        }
        SubmittedFile::Run(file) => {
            run::run(global, &run::args_from_file(args, file)?, args.resume).await
        }
        SubmittedFile::Register(file) => {
            let (origin, keys) = cluster_command_options(file, "register")?;
            registry::register(global, &registry::parse_table(&origin, &keys)?).await
        }
        SubmittedFile::Deploy(file) => {
            let (origin, keys) = cluster_command_options(file, "deploy")?;
            endpoints::deploy(global, &endpoints::parse_table(&origin, &keys)?).await
        }
        SubmittedFile::Job => submit_job(global, args).await,
    }
}

async fn submit_job(global: &GlobalArgs, args: &SubmitArgs) -> Result<()> {
    let mut spec = read_job_to_submit(global, &args.job).await?;
    spec.experiment = args.experiment.clone().or(spec.experiment);
    if let Some(library) = library::for_job(&spec) {
        let command = library.build_command(&spec).map_err(CliError::usage)?;
        return library::submit(global, args, &command).await;
    }

    // With --follow or --local, the ranks' own data report is shown, so only small datasets are
    // checked here.
    let limit = if args.local { MAX_CHECKED_LOCAL_BYTES } else { MAX_CHECKED_BYTES };
    let data_reports = data::check_local_data(&spec, (args.local || args.follow).then_some(limit))?;

    let warnings = Box::pin(warn_about_capacity(global, &spec, None)).await;
    if global.json && (args.local || args.follow) && !warnings.is_empty() {
        output::print_json(&serde_json::json!({ "event": "warnings", "warnings": warnings }));
    }

    // In `spec`, the planner has already replaced this setting.
    let has_auto_plan = JobSpec::load(&args.job.path, &args.job.overrides)
        .is_ok_and(|job| job.parallel.plan == PlanningMode::Auto);

    if args.local {
        // A GPU that Cohort has chosen has passed this check already.
        if !spec.unset.device {
            requirements::check_gpu_requirements(&spec).await?;
        }
        let dir = local_run_folder(global, spec.name.as_str(), args.resume);
        // Spares are standby processes, which need slots too.
        let slots = spec.resources.ranks.max().saturating_add(spec.recovery.spares);
        return run_local(
            global,
            dir,
            slots,
            LocalRunSource::Submit { spec: &spec, resume: args.resume, has_auto_plan },
        )
        .await;
    }

    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let name = spec.name.as_str();
    let launcher = Launcher { global, access: &access, client: &client, has_auto_plan };
    let Some(launched_run) = launcher.launch(spec.clone().into(), args.resume, None).await? else {
        return Ok(());
    };
    if args.follow {
        let id = format!("@{}", launched_run.record.id);
        let status = follow_job(&client, &id, global.json).await?;
        return report_job_outcome(global, name, &status, &access).await;
    }

    let report_text = match &data_reports {
        Some(data_reports) => data_reports.iter().map(|report| format!("{report}\n")).collect(),
        None => {
            format!("the ranks will check the data; `cluster job {name}` shows the result\n")
        }
    };
    let verb = if launched_run.is_resumed { "continuing" } else { "submitted" };
    let state =
        if launched_run.is_resumed { launched_run.record.status.phase } else { Phase::Queued };
    let document = serde_json::json!({
        "job": name,
        "state": state,
        "data": data_reports,
        "warnings": warnings,
    });
    let text =
        format!("{report_text}{verb} job `{name}`; `cluster follow {name}` shows its progress");
    output::print_result(global, &document, &text);
    Ok(())
}

/// `cluster resume`.
pub async fn resume(global: &GlobalArgs, args: &ResumeArgs) -> Result<()> {
    let name = args.name.as_str();
    if args.local {
        let dir = folder_to_resume_in(global, name)?;
        // The job's rank count is not known yet, so offer a generous number of slots.
        return run_local(global, dir, api::job::MAX_LANES, LocalRunSource::Resume(args)).await;
    }

    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    if let Some(adopted_run) = Box::pin(resume_from_store(global, &access, &client, args)).await? {
        return follow_adopted(global, &access, &client, args, &adopted_run).await;
    }
    if args.attach {
        return attach(global, &client, name, args.allow_changed_data).await;
    }

    if let Some(job) =
        super::label::find_job(&client, name).await?.filter(|_| args.overrides.is_empty())
    {
        return super::label::resume(global, &client, job, args.follow).await;
    }
    let id = match transform::find(&client, name).await? {
        Some(transform_record) if args.follow => {
            transform::resume(&client, transform_record, &args.overrides).await?;
            return transform::watch(global, &client, name).await;
        }
        Some(transform_record) => {
            transform::resume(&client, transform_record, &args.overrides).await?;
            print_queued_again(global, name);
            return Ok(());
        }
        None => {
            resume_with_overrides(&client, name, &args.overrides, args.allow_changed_data).await?
        }
    };
    report_resumed(global, &access, &client, name, &id, args.follow).await
}

/// Returns the state folder for a local resume. The folder may be new if the store is configured
/// elsewhere.
fn folder_to_resume_in(global: &GlobalArgs, name: &str) -> Result<PathBuf> {
    let config = global.config.as_deref().map(crate::context::read_config).transpose()?;
    if config.is_some_and(|config| !config.store.uri.is_empty()) {
        let name: api::Name = name.trim_start_matches('@').parse()?;
        return Ok(global.dir.clone().unwrap_or_else(|| free_run_folder(name.as_str())));
    }

    let dir = global.dir.clone().ok_or_else(|| {
        CliError::usage("`cluster resume --local` needs --dir with the folder of the first run")
    })?;
    // Fails if no cluster has ever run in this folder.
    ClusterAccess::read(&dir)?;
    Ok(dir)
}

async fn follow_adopted(
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    args: &ResumeArgs,
    adopted_run: &LaunchedRun,
) -> Result<()> {
    let name = &adopted_run.record.name;
    let client = &client.in_project(adopted_run.record.project());
    if !args.attach {
        let id = &adopted_run.record.id;
        return report_resumed(global, access, client, name.as_str(), id, args.follow).await;
    }

    let final_status = run::follow_output(
        global,
        client,
        &run::SubmittedCommand::from_launched(adopted_run),
        &mut Signals::new()?,
        // `can_detach`: Ctrl-C stops the command without asking.
        false,
    )
    .await?;
    run::report_outcome(global, name, None, final_status)
}

/// Reports that a job or command is queued again, or follows it until it ends.
async fn report_resumed(
    global: &GlobalArgs,
    access: &ClusterAccess,
    client: &ClusterClient,
    name: &str,
    id: &api::Name,
    should_follow: bool,
) -> Result<()> {
    if !should_follow {
        print_queued_again(global, name);
        return Ok(());
    }

    let id = format!("@{id}");
    let is_job = super::record_lookup::none_unless_unavailable(client.job(&id).await)?.is_some();
    let status = follow_job(client, &id, global.json).await?;
    if !is_job {
        return job_outcome(name, &status);
    }
    report_job_outcome(global, name, &status, access).await
}

fn print_queued_again(global: &GlobalArgs, name: &str) {
    let document = serde_json::json!({ "job": name, "state": "queued" });
    output::print_result(global, &document, &format!("`{name}` is queued again"));
}

/// Resumes a command if necessary, then follows its output as `cluster run` does.
async fn attach(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
    allow_changed_data: bool,
) -> Result<()> {
    let mut signals = Signals::new()?;
    let record = jobs::find_workload(client, name, |workload| {
        matches!(workload.spec, api::WorkloadSpec::Command(_))
    })
    .await?;
    let submitted_command = run::SubmittedCommand::from_restarted(&record).ok_or_else(|| {
        CliError::usage(format!("--attach: `{name}` was not started with `cluster run`"))
            .with_hint("--follow shows the progress of a job")
    })?;

    resume_unless_done(client, &format!("@{}", record.id), &[], allow_changed_data).await?;
    let final_status =
        run::follow_output(global, client, &submitted_command, &mut signals, false).await?;
    run::report_outcome(global, &record.name, None, final_status)
}

/// How a local run gets its job.
#[derive(Clone, Copy)]
enum LocalRunSource<'a> {
    Submit {
        spec: &'a JobSpec,
        resume: bool,
        has_auto_plan: bool,
    },
    /// Resume an earlier job or command.
    Resume(&'a ResumeArgs),
}

/// Runs a job until it ends, on its own cluster in `dir`.
async fn run_local(
    global: &GlobalArgs,
    dir: PathBuf,
    slots: u32,
    source: LocalRunSource<'_>,
) -> Result<()> {
    let config = load_config(global)?;
    let mut signals = Signals::new()?;
    let options = EmbeddedOptions::local(global, dir.clone(), config, slots);

    let finished_command =
        EmbeddedCluster::run(options, &mut signals, async |access, client, signals| {
            let mut is_new = false;
            let name = &match source {
                LocalRunSource::Submit { spec, resume, has_auto_plan } => {
                    let launcher =
                        Launcher { global, access: &access, client: &client, has_auto_plan };
                    let launched_run =
                        launcher.launch(spec.clone().into(), resume, Some(signals)).await?;
                    let Some(launched_run) = launched_run else { return Ok(None) };
                    is_new = !launched_run.is_resumed;
                    spec.name.to_string()
                }
                LocalRunSource::Resume(args) => {
                    let adoption = Box::pin(resume_from_store(global, &access, &client, args));
                    let adopted_run = signals.or_exit(adoption).await?;
                    let name = adopted_run
                        .as_ref()
                        .map_or(args.name.clone(), |it| it.record.name.to_string());
                    let overrides = if adopted_run.is_some() { &[] } else { &args.overrides[..] };

                    let record = jobs::find_workload(&client, &name, |_| true).await?;
                    match spec_with_overrides(&client, &name, overrides).await? {
                        // Nothing will run: only the earlier result is printed.
                        None if record.status.phase == Phase::Succeeded => {}
                        spec => {
                            requirements::check_gpu_requirements(
                                spec.as_ref().unwrap_or(&record.spec),
                            )
                            .await?
                        }
                    }
                    if adopted_run.is_none() {
                        resume_unless_done(&client, &name, overrides, args.allow_changed_data)
                            .await?;
                    }
                    if let Some(submitted_command) = run::SubmittedCommand::from_restarted(&record)
                    {
                        let submitted_command = adopted_run
                            .as_ref()
                            .map_or(submitted_command, run::SubmittedCommand::from_launched);
                        let final_status =
                            run::follow_output(global, &client, &submitted_command, signals, false)
                                .await?;
                        return Ok(Some((record.name, final_status)));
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
            if let LocalRunSource::Submit { spec, .. } = source
                && is_new
                && status.phase == Phase::Failed
                && status.data.is_empty()
                && let Err(error) = data::check_local_data(spec, Some(MAX_CHECKED_BYTES))
            {
                client.delete(KIND_JOB, name).await?;
                return Err(error);
            }

            let result = report_job_outcome(&global.for_local_run(), name, &status, &access).await;
            if status.phase == Phase::Stopped && !global.json {
                eprintln!("continue with: cluster resume {name} --local --dir {}", dir.display());
            }
            result.map(|()| None)
        })
        .await?;

    match finished_command {
        Some((name, final_status)) => run::report_outcome(global, &name, Some(&dir), final_status),
        None => Ok(()),
    }
}

/// Follows a job. The first Ctrl-C stops the job, which saves a checkpoint. The second one ends
/// this process.
async fn follow_or_stop(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
    signals: &mut Signals,
) -> Result<JobStatus> {
    let id = format!("@{}", client.job(name).await?.1.id);
    let follow_future = follow_job(client, &id, global.json);
    tokio::pin!(follow_future);
    tokio::select! {
        status = &mut follow_future => return status,
        () = signals.wait() => {}
    }

    eprintln!("stopping, and saving a checkpoint; press Ctrl-C again to stop immediately");
    client.stop::<JobSpec>(KIND_JOB, name).await?;
    tokio::select! {
        status = &mut follow_future => status,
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
    allow_changed_data: bool,
) -> Result<()> {
    let fetch_phase =
        async || Ok::<_, CliError>(jobs::find_workload(client, name, |_| true).await?.status.phase);
    // The job may still be stopping if the previous process exited before it had stopped.
    let wait_for_stop = async {
        loop {
            match fetch_phase().await {
                Ok(Phase::Stopping) => tokio::time::sleep(STOP_POLL_INTERVAL).await,
                other => return other,
            }
        }
    };

    let current_phase = announce_if_slow("the job to stop", wait_for_stop).await?;
    if !overrides.is_empty() || current_phase.is_terminal() && current_phase != Phase::Succeeded {
        resume_with_overrides(client, name, overrides, allow_changed_data).await?;
    }
    Ok(())
}

/// Resumes a job or a command, and returns its id. A user's own program accepts no `overrides`.
async fn resume_with_overrides(
    client: &ClusterClient,
    name: &str,
    overrides: &[String],
    allow_changed_data: bool,
) -> Result<api::Name> {
    let spec = spec_with_overrides(client, name, overrides).await?;
    match client.resume_with_data_choice(name, spec, allow_changed_data).await {
        Err(error @ client::ClientError::NotFound(_)) => Err(CliError::from(error)
            .with_hint("`cluster store runs` lists the runs of other clusters")),
        result => Ok(result?.id),
    }
}

/// Returns the job's spec with `overrides` applied, or `None` if there are no overrides.
async fn spec_with_overrides(
    client: &ClusterClient,
    name: &str,
    overrides: &[String],
) -> Result<Option<api::WorkloadSpec>> {
    if overrides.is_empty() {
        return Ok(None);
    }

    // An algorithm of a Python library runs as a command.
    if let Ok(workload) = client.workload(api::records::KIND_WORKLOAD, name).await
        && let api::WorkloadSpec::Command(mut command) = workload.spec
        && python::LibraryAlgorithm::from_command(&command).is_some()
    {
        python::change_encodings(&mut command, overrides).map_err(CliError::usage)?;
        return Ok(Some(api::WorkloadSpec::Command(command)));
    }

    let job = client.job(name).await?.1.spec;
    let spec = apply_resume_overrides(&job, overrides)?;
    Ok(Some(spec.into()))
}

/// Prints where the model is and how to serve it. Returns an error if the job failed or was
/// stopped. With --json, the last line contains `state`, `model` and `sha256`.
pub(super) async fn report_job_outcome(
    global: &GlobalArgs,
    name: &str,
    status: &JobStatus,
    access: &ClusterAccess,
) -> Result<()> {
    let model_info = status.model.as_ref();
    let is_key_login = access.store_uri.is_empty();
    let store_uri = &match is_key_login {
        true => crate::context::store_and_project(global).await.0,
        false => access.store_uri.clone(),
    };
    // The store's root, as a local path or an S3 URI.
    let store_root = store_uri.strip_prefix("file://").unwrap_or(store_uri).trim_end_matches('/');
    let folder = model_info.map(|model_info| format!("{store_root}/{}", model_info.key));
    let is_sharded = model_info.is_some_and(|model_info| model_info.sharded);
    let weights_file = store::model_files::weights_name(is_sharded);

    if global.json {
        output::print_json(&serde_json::json!({
            "job": name,
            "state": status.phase,
            "reason": status.reason,
            "generation": status.generation,
            "restarts": status.restarts,
            "regroups": status.regroups,
            "goodput": status.goodput,
            "cost": cost::cost_json(status),
            "history": status.history,
            "model": folder.map(|folder| format!("{folder}/{weights_file}")),
            "sha256": model_info.map(|model_info| &model_info.sha256),
            "steps": model_info.map(|model_info| model_info.step),
            "metrics": model_info.map(|model_info| &model_info.metrics),
            "samples": model_info.map(|model_info| model_info.samples),
            "first_cause": status.first_cause,
        }));
    } else if let (Some(model_info), Some(folder)) = (model_info, folder) {
        let step = model_info.step.0;
        let metrics = output::format_metrics(&model_info.metrics);
        output::print_line(&format!("job `{name}` succeeded at step {step}: {metrics}"));

        // A user who is logged in with a key cannot open the store's files.
        let version = format!("{name}:{}", status.model_version.unwrap_or(1));
        let model = if is_key_login { version.clone() } else { format!("{folder}/{weights_file}") };
        let command = match is_key_login || (!global.is_local && status.model_version.is_some()) {
            true => format!("deploy {version}"),
            false => format!("serve {folder}"),
        };

        output::print_line(&format!("model: {model}"));
        output::print_line(&format!("sha256: {}", model_info.sha256));
        output::print_line(&format!("serve it with: cluster {command}"));
    }

    job_outcome(name, status).map_err(CliError::mark_reported_in_result)
}
