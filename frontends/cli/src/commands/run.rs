//! `cluster run`: runs any program on the cluster, prints its output, and exits with its exit code.

mod file;
mod git;
mod site_bypass;
mod spec;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api::config::StoreSection;
use api::pb::LogLine;
use api::protocol::command::{Command, RecordWithVersion};
use api::protocol::events::JobEvent;
use api::protocol::session::ExitCause;
use api::records::{JobStatus, Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, Secret};
use client::ClusterClient;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_stream::StreamExt;
use worker::Executor;

pub use self::file::{args_from_file, args_from_table, take_command};
use self::site_bypass::check_recovery_can_load;
use self::spec::build_spec;
pub(super) use self::spec::read_secret;
pub(super) use self::spec::{active_shell_variables, encrypt_secrets, shell_variables};
pub use self::spec::{parse_tag, parse_variable};
use super::stored::adopt::LaunchedRun;
use super::stored::launch::Launcher;
use super::{binary, source};
use crate::args::{GlobalArgs, RunArgs, StartOnHostArgs};
use crate::context::{ClusterAccess, cluster_dir, load_config, local_run_folder};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::output;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Runs the program. Exits with the exit code of the process that failed first.
pub async fn run(global: &GlobalArgs, args: &RunArgs, resume: bool) -> Result<()> {
    if resume && args.name.is_none() {
        return Err(CliError::usage(
            "--resume finds a run by its name: add --name NAME, or `name` in [run]",
        ));
    }

    let (mut spec, secrets) = read_command(args)?;

    let mut signals = Signals::new()?;
    let dir = local_run_folder(global, spec.name.as_str(), resume);
    let launch = async |access: &ClusterAccess,
                        client: &ClusterClient,
                        mut spec: CommandSpec,
                        signals: &mut Signals| {
        if (args.local || access.is_local()) && !args.shared_folder {
            let state_dir = if args.local { dir.clone() } else { cluster_dir(global) };
            binary::keep_local_copy(&mut spec, &state_dir);
        }

        let launcher = Launcher { global, access, client, has_auto_plan: false };
        match args.name {
            Some(_) => launcher.launch(spec.into(), resume, Some(signals)).await,
            // A randomly named run has no earlier run to resume.
            None => launcher.submit(&spec.into()).await.map(Some),
        }
    };

    let status = if args.local {
        spec.shell = shell_variables(args);
        let config = load_config(global)?;
        // Spares are standby processes, which need slots too.
        let slots = args.ranks.max().saturating_add(args.spares);
        let options = EmbeddedOptions::local(global, dir.clone(), config, slots);
        let launch_and_follow = async |access: ClusterAccess,
                                       client: ClusterClient,
                                       signals: &mut Signals| {
            let spec =
                CommandSpec { secrets: encrypt_secrets(&access, &secrets).await?, ..spec.clone() };
            let Some(launched) = launch(&access, &client, spec, signals).await? else {
                return Ok(None);
            };
            follow_output(
                global,
                &client,
                &SubmittedCommand::from_launched(&launched),
                signals,
                // `can_detach`: a local run cannot continue without this process.
                false,
            )
            .await
            .map(Some)
        };
        let Some(status) = EmbeddedCluster::run(options, &mut signals, launch_and_follow).await?
        else {
            return Ok(());
        };
        status
    } else {
        let (access, store, client) = ClusterAccess::find_and_connect(global).await?;
        let spec =
            prepare_for_cluster(global, args, spec.clone(), secrets, &access, &store).await?;
        let Some(launched) = launch(&access, &client, spec, &mut signals).await? else {
            return Ok(());
        };
        if args.detach {
            output::print_result(global, &launched.record, launched.record.id.as_str());
            return Ok(());
        }
        let can_detach = io::stdin().is_terminal() && io::stderr().is_terminal();
        follow_output(
            global,
            &client,
            &SubmittedCommand::from_launched(&launched),
            &mut signals,
            can_detach,
        )
        .await?
    };

    // `report_outcome` deletes the folder of a successful run without files, unless --dir named it.
    // With --resume, act as if it had, so that the next --resume sees that the run succeeded.
    let global =
        &GlobalArgs { dir: resume.then(|| dir.clone()).or(global.dir.clone()), ..global.clone() };
    report_outcome(global, &spec.name, args.local.then_some(&dir), status)
}

/// A command and its named secrets, which are not encrypted yet.
type CommandWithSecrets = (CommandSpec, Vec<(String, Secret)>);

/// Validates the arguments, builds the command and reads its secrets.
pub(super) fn read_command(args: &RunArgs) -> Result<CommandWithSecrets> {
    let spec = build_spec(args)?;
    // The environments that emulate AWS images load the cluster's code in any case.
    if args.recover && args.image.is_none() {
        check_recovery_can_load(&args.command)?;
    }

    let mut secrets =
        args.secret.iter().map(|text| read_secret(text)).collect::<Result<Vec<_>>>()?;
    if let Some(file) = &args.requirements {
        secrets.extend(git::collect_credentials(file)?);
    }
    Ok((spec, secrets))
}

/// Encrypts a command's secrets, and uploads its folder if the cluster is remote.
pub(super) async fn prepare_for_cluster(
    global: &GlobalArgs,
    args: &RunArgs,
    mut spec: CommandSpec,
    secrets: Vec<(String, Secret)>,
    access: &ClusterAccess,
    store: &StoreSection,
) -> Result<CommandSpec> {
    spec.secrets = encrypt_secrets(access, &secrets).await?;
    if access.is_local() {
        spec.shell = shell_variables(args);
    } else if let Some(folder) = spec.folder.as_ref().filter(|_| !args.shared_folder) {
        let image = spec.image.as_ref().filter(|image| image.name.starts_with("./"));
        let image = image.map(|image| folder.join(&image.name[2..]));
        let binary = binary::binary_to_upload(&spec);
        let source_id = source::upload_folder(
            global,
            folder,
            image.as_deref(),
            binary.as_deref(),
            access,
            store,
        )
        .await?;
        spec.source = Some(source_id);
        spec.origin.git = store::git_state(folder).await;
    }
    Ok(spec)
}

/// Prints where the results are. Unless the run succeeded, exits with the code of the process that
/// failed first. `local_dir` is set for a local run.
pub(super) fn report_outcome(
    global: &GlobalArgs,
    name: &Name,
    local_dir: Option<&PathBuf>,
    status: io::Result<JobStatus>,
) -> Result<()> {
    let status = status.unwrap_or_else(|error| output::exit_on_write_error(&error));
    if let Some(model) = status.model.as_ref().filter(|_| !global.json) {
        let version = status.model_version.unwrap_or(1);
        match local_dir {
            Some(dir) => {
                eprintln!("saved its model in {}", model_folder(dir, &model.key).display())
            }
            None => eprintln!(
                "saved model `{name}:{version}`; `cluster export {name} --format files` writes its files"
            ),
        }
    } else if let Some(dir) =
        local_dir.filter(|dir| global.dir.is_none() && succeeded_without_files(dir, &status))
    {
        let _ = std::fs::remove_dir_all(dir);
        // Also remove its two parent folders, if they are now empty.
        let _ = dir.ancestors().skip(1).take(2).try_for_each(std::fs::remove_dir);
    }

    // Print only the run's rules that could not be evaluated. The findings of the other rules are
    // in the log.
    for verdict in status.rules.iter().filter(|it| it.state == api::rules::RuleState::Unjudged) {
        if !global.json {
            eprintln!("{}", worker::strip_escapes(&verdict.to_string()));
        }
    }

    // Each restart begins a new generation. Ignore failures from earlier generations.
    let last_failure = status.first_cause.filter(|failure| failure.generation == status.generation);
    let exit_code = match (status.phase, last_failure.map(|failure| failure.cause)) {
        (Phase::Succeeded, _) => return Ok(()),
        (_, Some(ExitCause::Code { code, .. })) => code,
        (_, Some(ExitCause::Signal { signal, .. })) => 128 + signal,
        (Phase::Stopped, _) => EXIT_INTERRUPTED,
        _ => 1,
    };

    if !global.json {
        eprintln!("`{name}` {}", crate::follow::format_status(status.phase, &status.reason));
    }
    std::process::exit(exit_code)
}

/// Returns whether a local run succeeded without saving any files.
fn succeeded_without_files(dir: &Path, status: &JobStatus) -> bool {
    let list_dir = |path: PathBuf| path.read_dir().into_iter().flatten().flatten();
    // `w1` is the only worker of a local run.
    let saved_folders =
        list_dir(dir.join("worker-w1/runs")).flat_map(|run| list_dir(run.path().join("saved")));
    status.phase == Phase::Succeeded
        && saved_folders.flat_map(|folder| list_dir(folder.path())).next().is_none()
}

/// Returns the folder in which a local run's worker keeps the model with this store key.
pub(super) fn model_folder(dir: &Path, key: &str) -> PathBuf {
    // The key starts with `jobs/ID/`.
    let id = key.split('/').nth(1).unwrap_or_default();
    dir.join("worker-w1/runs").join(id).join("model")
}

/// `cluster exec`: downloads a program's data, then replaces this process with the program.
pub fn exec() -> ExitCode {
    let error = match Executor::from_stdin() {
        Ok(executor) => executor.exec(),
        Err(error) => error,
    };
    report_start_failure(&error, error.exit_code())
}

/// `cluster start-on-host`: starts a program on a host, and returns its exit code.
pub fn start_on_host(args: &StartOnHostArgs) -> ExitCode {
    match worker::start_on_host(&args.hosts, &args.words) {
        Ok(code) => ExitCode::from(code),
        Err(error) => report_start_failure(&error, 1),
    }
}

fn report_start_failure(error: &dyn std::error::Error, code: u8) -> ExitCode {
    eprintln!("cluster: {error}");
    ExitCode::from(code)
}

/// Asks on the terminal whether to stop a command. A second Ctrl-C counts as "no".
async fn confirm_stop(name: &Name, signals: &mut Signals) -> bool {
    eprint!("\nstop `{name}`? [y/N] ");
    let mut answer = String::new();
    let mut input = BufReader::new(tokio::io::stdin());
    tokio::select! {
        read_result = input.read_line(&mut answer) => read_result.is_ok() && answer.trim().eq_ignore_ascii_case("y"),
        () = signals.wait() => false,
    }
}

/// A submitted command whose output can be followed.
pub(super) struct SubmittedCommand {
    name: Name,
    /// The record id as `@ID`. The name is not enough, because a later command may reuse it.
    id: String,
    is_single_rank: bool,
    /// Output from this generation (restart) and earlier ones is old, and is skipped.
    last_old_generation: u64,
}

impl SubmittedCommand {
    pub(super) async fn submit(client: &ClusterClient, spec: &CommandSpec) -> Result<Self> {
        let id = format!("@{}", client.submit(spec).await?.id);
        Ok(Self {
            name: spec.name.clone(),
            id,
            is_single_rank: spec.ranks.max() == 1,
            last_old_generation: 0,
        })
    }

    pub(super) fn from_launched(launched: &LaunchedRun) -> Self {
        let record = &launched.record;
        Self {
            name: record.name.clone(),
            id: format!("@{}", record.id),
            is_single_rank: matches!(&record.spec, WorkloadSpec::Command(spec) if spec.ranks.max() == 1),
            last_old_generation: launched.last_old_generation.0,
        }
    }

    /// Returns the record id without the `@`.
    pub(super) fn id(&self) -> &str {
        self.id.trim_start_matches('@')
    }

    /// Describes a restarted command, given its record from before the restart. Returns `None` if
    /// the workload is not a command.
    pub(super) fn from_restarted(record: &Workload<WorkloadSpec>) -> Option<Self> {
        let WorkloadSpec::Command(spec) = &record.spec else { return None };
        // A generation that was still running may have printed more since the record was read, so
        // it does not count as old.
        let running_generations = u64::from(!record.status.phase.is_terminal());
        Some(Self {
            name: record.name.clone(),
            id: format!("@{}", record.id),
            is_single_rank: spec.ranks.max() == 1,
            last_old_generation: record.status.generation.0.saturating_sub(running_generations),
        })
    }
}

/// Prints a command's output until it ends. The inner error means that standard output could not be
/// written.
///
/// The first Ctrl-C stops the command, after asking for confirmation if `can_detach` is set. The
/// second exits only this process.
pub(super) async fn follow_output(
    global: &GlobalArgs,
    client: &ClusterClient,
    submitted_command: &SubmittedCommand,
    signals: &mut Signals,
    can_detach: bool,
) -> Result<io::Result<JobStatus>> {
    let result = print_output(global, client, submitted_command, signals, can_detach).await;
    result.map_err(|error| error.while_following(&submitted_command.id))
}

async fn print_output(
    global: &GlobalArgs,
    client: &ClusterClient,
    submitted_command: &SubmittedCommand,
    signals: &mut Signals,
    can_detach: bool,
) -> Result<io::Result<JobStatus>> {
    let SubmittedCommand { name, id, is_single_rank, last_old_generation } = submitted_command;
    // Follow the logs of all ranks.
    let mut lines = client.logs(id, None, true).await?;
    let mut is_stopping = false;
    let mut is_output_complete = true;
    let mut events_finished = false;
    let mut is_queued = false;
    let mut last_reason = String::new();
    let mut last_reported_generation = *last_old_generation;
    let mut report_queue_reason = |reason: String| {
        if reason != last_reason {
            eprintln!("`{name}` is queued: {reason}");
            last_reason = reason;
        }
    };

    let get_record = Command::Get { kind: KIND_COMMAND.to_owned(), id: id.clone() };
    // The events explain why the command is waiting or restarting.
    let mut events = client.watch(id).await?;

    loop {
        tokio::select! {
            line = lines.next() => match line {
                Some(line) => {
                    let line = line?;
                    if line.generation <= *last_old_generation {
                        continue;
                    }
                    // A `gap` line marks a place where output was lost.
                    is_output_complete &= line.stream != "gap";
                    if let Err(error) = print_log_line(global, *is_single_rank, &line) {
                        // As in a shell, the program is stopped if its output is no longer read.
                        client.stop::<CommandSpec>(KIND_COMMAND, id).await?;
                        return Ok(Err(error));
                    }
                }
                None => break,
            },
            event = events.next(), if !events_finished => match event {
                Some(Ok(JobEvent::Note { is_warning: true, generation, text, .. }))
                    if generation.0 > submitted_command.last_old_generation => eprintln!("{text}"),
                Some(Ok(JobEvent::Status(status))) => {
                    is_queued = status.phase == Phase::Queued;
                    let is_just_submitted = status.wait.is_none() && status.generation.0 == 0;
                    let has_surviving_ranks = status.gang.iter().any(|member| member.started_as.is_some());
                    if is_queued && !is_just_submitted {
                        report_queue_reason(status.reason);
                    } else if has_surviving_ranks && status.phase == Phase::Starting && status.generation.0 > last_reported_generation {
                        last_reported_generation = status.generation.0;
                        eprintln!("`{name}`: {}", status.reason);
                    }
                }
                Some(_) => {}
                None => events_finished = true,
            },
            queue_explanation = crate::follow::poll_queue_entry(client, id), if is_queued => report_queue_reason(queue_explanation.reason),
            () = signals.wait() => {
                if std::mem::replace(&mut is_stopping, true) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                if can_detach && !confirm_stop(name, signals).await {
                    eprintln!("`{name}` is still running: `cluster logs {id} -f` shows its output");
                    std::process::exit(EXIT_INTERRUPTED);
                }
                eprintln!("stopping `{name}`; press Ctrl-C again to exit without waiting");
                client.stop::<CommandSpec>(KIND_COMMAND, id).await?;
            }
        }
    }

    let response: RecordWithVersion<Workload<CommandSpec>> = client.execute(&get_record).await?;
    let status = response.record.status;
    if !is_output_complete && status.phase == Phase::Succeeded {
        let message = format!("`{id}` succeeded, but some lines of its output are missing");
        return Err(CliError::internal(message).with_hint(format!(
            "`cluster logs {id}` shows the lines that were kept; write large outputs to a file"
        )));
    }
    Ok(Ok(status))
}

/// Prints a line of the program's output. Adds the rank if there are several processes.
fn print_log_line(global: &GlobalArgs, is_single_rank: bool, line: &LogLine) -> io::Result<()> {
    if global.json {
        let json = serde_json::json!({
            "rank": line.rank, "stream": line.stream, "text": line.text, "time_ms": line.time_ms,
        });
        return writeln!(io::stdout(), "{json}");
    }

    let text = match is_single_rank {
        true => line.text.clone(),
        false => format!("r{}: {}", line.rank, line.text),
    };
    if line.stream == "stdout" {
        return writeln!(io::stdout(), "{text}");
    }
    // The program continues even if its standard error is no longer read.
    let _ = writeln!(io::stderr(), "{text}");
    Ok(())
}
