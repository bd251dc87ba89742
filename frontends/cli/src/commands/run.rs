//! `cluster run`: runs any program on the cluster, prints its output, and exits with its exit code.

mod file;
mod git;
mod spec;

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api::config::StoreSection;
use api::pb::LogLine;
use api::protocol::command::{Command, Recorded};
use api::protocol::events::JobEvent;
use api::protocol::session::ExitCause;
use api::records::{JobStatus, Phase, Workload};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::{Name, Secret};
use client::ClusterClient;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio_stream::StreamExt;
use worker::Executor;

pub use self::file::{command_in, of_file, of_table};
pub(super) use self::spec::secret;
use self::spec::spec;
pub(super) use self::spec::{active_shell, encrypt, shell};
pub use self::spec::{tag, variable};
use super::source;
use super::stored::adopt::Launched;
use super::stored::launch::Launcher;
use crate::args::{Global, Run, StartOnHost};
use crate::context::{Access, load_config, local_run_folder};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::output;
use crate::signals::{EXIT_INTERRUPTED, Signals};

/// Runs the program. Exits with the exit code of the process that failed first.
pub async fn run(global: &Global, args: &Run, resume: bool) -> Result<()> {
    if resume && args.name.is_none() {
        return Err(CliError::usage(
            "--resume finds a run by its name: add --name NAME, or `name` in [run]",
        ));
    }

    let (mut spec, secrets) = read(args)?;
    let mut signals = Signals::new()?;
    let dir = local_run_folder(global, spec.name.as_str(), resume);
    let launch = async |access: &Access,
                        client: &ClusterClient,
                        spec: CommandSpec,
                        signals: &mut Signals| {
        let launcher = Launcher { global, access, client };
        match args.name {
            Some(_) => launcher.launch(spec.into(), resume, Some(signals)).await,
            // A randomly named run has no earlier run to resume.
            None => launcher.submit(&spec.into()).await.map(Some),
        }
    };

    let status = if args.local {
        spec.shell = shell(args);
        let config = load_config(global)?;
        let slots = args.ranks.max().saturating_add(args.spares);
        let options = EmbeddedOptions::local(global, dir.clone(), config, slots);
        let work = async |access: Access, client: ClusterClient, signals: &mut Signals| {
            let spec = CommandSpec { secrets: encrypt(&access, &secrets).await?, ..spec.clone() };
            let Some(launched) = launch(&access, &client, spec, signals).await? else {
                return Ok(None);
            };
            follow(global, &client, &Started::of(&launched), signals, false).await.map(Some)
        };
        let Some(status) = Embedded::run(options, &mut signals, work).await? else { return Ok(()) };
        status
    } else {
        let (access, store, client) = Access::connected(global).await?;
        let spec = for_cluster(global, args, (spec.clone(), secrets), &access, &store).await?;
        let Some(launched) = launch(&access, &client, spec, &mut signals).await? else {
            return Ok(());
        };
        if args.detach {
            output::result(global, &launched.record, launched.record.id.as_str());
            return Ok(());
        }
        let can_continue = io::stdin().is_terminal() && io::stderr().is_terminal();
        follow(global, &client, &Started::of(&launched), &mut signals, can_continue).await?
    };

    // Keep the folder as if --dir had named it, so that the next --resume sees that the run
    // succeeded.
    let global =
        &Global { dir: resume.then(|| dir.clone()).or(global.dir.clone()), ..global.clone() };
    conclude(global, &spec.name, Some(&dir).filter(|_| args.local), status)
}

/// A command and its named secrets, which are not encrypted yet.
type Unsealed = (CommandSpec, Vec<(String, Secret)>);

/// Validates the arguments, builds the command and reads its secrets.
pub(super) fn read(args: &Run) -> Result<Unsealed> {
    let spec = spec(args)?;
    let mut secrets = args.secret.iter().map(|text| secret(text)).collect::<Result<Vec<_>>>()?;
    if let Some(file) = &args.requirements {
        secrets.extend(git::credentials(file)?);
    }
    Ok((spec, secrets))
}

/// Encrypts a command's secrets, and uploads its folder if the cluster is remote.
pub(super) async fn for_cluster(
    global: &Global,
    args: &Run,
    (mut spec, secrets): Unsealed,
    access: &Access,
    store: &StoreSection,
) -> Result<CommandSpec> {
    spec.secrets = encrypt(access, &secrets).await?;
    if access.is_here() {
        spec.shell = shell(args);
    } else if let Some(folder) = spec.folder.as_ref().filter(|_| !args.shared_folder) {
        let image = spec.image.as_ref().filter(|image| image.name.starts_with("./"));
        let image = image.map(|image| folder.join(&image.name[2..]));
        let sent = source::send(global, folder, image.as_deref(), access, store).await?;
        spec.source = Some(sent);
        spec.origin.git = store::git_state(folder).await;
    }
    Ok(spec)
}

/// Prints where the results are. Unless the run succeeded, exits with the code of the process that
/// failed first. `local_dir` is set for a local run.
pub(super) fn conclude(
    global: &Global,
    name: &Name,
    dir: Option<&PathBuf>,
    status: io::Result<JobStatus>,
) -> Result<()> {
    let status = status.unwrap_or_else(|error| output::end_unread(&error));
    if let Some(model) = status.model.as_ref().filter(|_| !global.json) {
        let version = status.model_version.unwrap_or(1);
        match dir {
            Some(dir) => {
                eprintln!("saved its model in {}", model_folder(dir, &model.key).display())
            }
            None => eprintln!(
                "saved model `{name}:{version}`; `cluster export {name} --format files` writes its files"
            ),
        }
    } else if let Some(dir) = dir.filter(|dir| global.dir.is_none() && is_empty(dir, &status)) {
        let _ = std::fs::remove_dir_all(dir);
        let _ = dir.ancestors().skip(1).take(2).try_for_each(std::fs::remove_dir);
    }

    // Print only the rules that could not be evaluated. The others' findings are in the log.
    for verdict in status.rules.iter().filter(|it| it.state == api::rules::RuleState::Unjudged) {
        if !global.json {
            eprintln!("{}", worker::plain(&verdict.to_string()));
        }
    }

    // Ignore failures from earlier generations, because the command has restarted since.
    let last = status.first_cause.filter(|failure| failure.generation == status.generation);
    let code = match (status.phase, last.map(|failure| failure.cause)) {
        (Phase::Succeeded, _) => return Ok(()),
        (_, Some(ExitCause::Code { code, .. })) => code,
        (_, Some(ExitCause::Signal { signal, .. })) => 128 + signal,
        (Phase::Stopped, _) => EXIT_INTERRUPTED,
        _ => 1,
    };

    if !global.json {
        eprintln!("`{name}` {}", crate::follow::sentence(status.phase, &status.reason));
    }
    std::process::exit(code)
}

/// Returns whether a local run succeeded without saving any files.
fn is_empty(dir: &Path, status: &JobStatus) -> bool {
    let entries = |path: PathBuf| path.read_dir().into_iter().flatten().flatten();
    let saved =
        entries(dir.join("worker-w1/runs")).flat_map(|run| entries(run.path().join("saved")));
    status.phase == Phase::Succeeded
        && saved.flat_map(|folder| entries(folder.path())).next().is_none()
}

/// Returns the folder in which a local run's worker keeps the model with this store key.
pub(super) fn model_folder(dir: &Path, key: &str) -> PathBuf {
    let id = key.split('/').nth(1).unwrap_or_default();
    dir.join("worker-w1/runs").join(id).join("model")
}

/// `cluster exec`: downloads a program's data, then replaces this process with the program.
pub fn exec() -> ExitCode {
    let plan = match Executor::read() {
        Ok(plan) => plan,
        Err(error) => return not_started(&error, error.exit_code()),
    };
    match trainer::localize_selected(plan.channels(), plan.selections(), plan.store()) {
        Ok(channels) => {
            let error = plan.exec(&channels);
            not_started(&error, error.exit_code())
        }
        Err(error) => {
            plan.report_setup_failure();
            not_started(&error, 1)
        }
    }
}

/// `cluster start-on-host`.
pub fn start_on_host(args: &StartOnHost) -> ExitCode {
    match worker::start_on_host(&args.hosts, &args.words) {
        Ok(code) => ExitCode::from(code),
        Err(error) => not_started(&error, 1),
    }
}

fn not_started(error: &dyn std::error::Error, code: u8) -> ExitCode {
    eprintln!("cluster: {error}");
    ExitCode::from(code)
}

/// Asks on the terminal whether to stop a command. A second Ctrl-C counts as "no".
async fn wants_to_stop(name: &Name, signals: &mut Signals) -> bool {
    eprint!("\nstop `{name}`? [y/N] ");
    let (mut answer, mut input) = (String::new(), BufReader::new(tokio::io::stdin()));
    tokio::select! {
        read = input.read_line(&mut answer) => read.is_ok() && answer.trim().eq_ignore_ascii_case("y"),
        () = signals.wait() => false,
    }
}

/// A submitted command whose output can be followed.
pub(super) struct Started {
    name: Name,
    /// The record id as `@ID`. The name is not enough, because a later command may reuse it.
    id: String,
    is_alone: bool,
    /// Output from this generation (restart) and earlier ones is old, and is skipped.
    known: u64,
}

impl Started {
    pub(super) async fn submit(client: &ClusterClient, spec: &CommandSpec) -> Result<Self> {
        let id = format!("@{}", client.submit(spec).await?.id);
        Ok(Self { name: spec.name.clone(), id, is_alone: spec.ranks.max() == 1, known: 0 })
    }

    pub(super) fn of(launched: &Launched) -> Self {
        let record = &launched.record;
        Self {
            name: record.name.clone(),
            id: format!("@{}", record.id),
            is_alone: matches!(&record.spec, Spec::Command(spec) if spec.ranks.max() == 1),
            known: launched.last_old_generation.0,
        }
    }

    /// Returns the record id without the `@`.
    pub(super) fn id(&self) -> &str {
        self.id.trim_start_matches('@')
    }

    /// Describes a restarted command, given its record from before the restart. Returns `None` if
    /// the workload is not a command.
    pub(super) fn again(found: &Workload<Spec>) -> Option<Self> {
        let Spec::Command(spec) = &found.spec else { return None };
        // A generation that was still running may have printed more since then.
        let is_new = u64::from(!found.status.phase.is_terminal());
        Some(Self {
            name: found.name.clone(),
            id: format!("@{}", found.id),
            is_alone: spec.ranks.max() == 1,
            known: found.status.generation.0.saturating_sub(is_new),
        })
    }
}

/// Prints a command's output until it ends. The inner error means that standard output could not be
/// written.
///
/// The first Ctrl-C stops the command, after asking for confirmation if `can_detach` is set. The
/// second exits only this process.
pub(super) async fn follow(
    global: &Global,
    client: &ClusterClient,
    started: &Started,
    signals: &mut Signals,
    can_continue: bool,
) -> Result<io::Result<JobStatus>> {
    let Started { name, id, is_alone, known } = started;
    let mut lines = client.logs(id, None, true).await?;
    let (mut is_stopping, mut is_whole) = (false, true);
    let (mut are_over, mut is_queued, mut told) = (false, false, String::new());
    let mut generation = *known;
    let mut tell = |reason: String| {
        if reason != told {
            eprintln!("`{name}` is queued: {reason}");
            told = reason;
        }
    };

    let command = Command::Get { kind: KIND_COMMAND.to_owned(), id: id.clone() };
    // The events explain why the command is waiting or restarting.
    let mut events = client.watch(id).await?;

    loop {
        tokio::select! {
            line = lines.next() => match line {
                Some(line) => {
                    let line = line?;
                    if line.generation <= *known {
                        continue;
                    }
                    is_whole &= line.stream != "gap";
                    if let Err(error) = show(global, *is_alone, &line) {
                        // As in a shell, the program is stopped if its output is no longer read.
                        client.stop::<CommandSpec>(KIND_COMMAND, id).await?;
                        return Ok(Err(error));
                    }
                }
                None => break,
            },
            event = events.next(), if !are_over => match event {
                Some(Ok(JobEvent::Note { is_warning: true, generation, text, .. }))
                    if generation.0 > started.known => eprintln!("{text}"),
                Some(Ok(JobEvent::Status(status))) => {
                    is_queued = status.phase == Phase::Queued;
                    let is_new = status.wait.is_none() && status.generation.0 == 0;
                    let has_survivors = status.gang.iter().any(|place| place.started_as.is_some());
                    if is_queued && !is_new {
                        tell(status.reason);
                    } else if has_survivors && status.phase == Phase::Starting && status.generation.0 > generation {
                        generation = status.generation.0;
                        eprintln!("`{name}`: {}", status.reason);
                    }
                }
                Some(_) => {}
                None => are_over = true,
            },
            why = crate::follow::next_reason(client, id), if is_queued => tell(why.reason),
            () = signals.wait() => {
                if std::mem::replace(&mut is_stopping, true) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                if can_continue && !wants_to_stop(name, signals).await {
                    eprintln!("`{name}` continues: `cluster logs {id} -f` shows its output");
                    std::process::exit(EXIT_INTERRUPTED);
                }
                eprintln!("stopping `{name}`; press Ctrl-C again to exit without waiting");
                client.stop::<CommandSpec>(KIND_COMMAND, id).await?;
            }
        }
    }

    let found: Recorded<Workload<CommandSpec>> = client.execute(&command).await?;
    let status = found.record.status;
    if !is_whole && status.phase == Phase::Succeeded {
        let text = format!("`{id}` succeeded, but some lines of its output are missing");
        return Err(CliError::internal(text).with_hint(format!(
            "`cluster logs {id}` shows the lines that were kept; write large outputs to a file"
        )));
    }
    Ok(Ok(status))
}

/// Prints a line of the program's output. Adds the rank if there are several processes.
fn show(global: &Global, is_alone: bool, line: &LogLine) -> io::Result<()> {
    if global.json {
        let json = serde_json::json!({
            "rank": line.rank, "stream": line.stream, "text": line.text, "time_ms": line.time_ms,
        });
        return writeln!(io::stdout(), "{json}");
    }

    let text = match is_alone {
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
