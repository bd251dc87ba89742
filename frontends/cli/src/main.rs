//! Cohort's `cluster` binary, which contains every server role and every command.

#![forbid(unsafe_code)]

/// Replaces the standard macro, which panics if the terminal has closed. Jobs must still save their
/// checkpoints in that case.
macro_rules! eprintln {
    ($($text:tt)*) => {{
        let line = format!($($text)*) + "\n";
        let _ = std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes());
    }};
}

mod api_options;
mod args;
mod certificates;
mod commands;
mod context;
mod embedded;
mod error;
mod follow;
mod frontends;
mod http;
mod hub;
mod ignored;
mod native_algorithms;
mod output;
mod plot;
mod processes;
mod python_package;
mod reader;
mod signals;
mod slow_cluster;
mod staging;
mod task_handlers;
mod waiting;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use api::ExitClass;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::args::GlobalArgs;
use crate::commands::{Command, spelling};
use crate::error::ErrorContext;

/// The cap when raising the open file limit. Some programs start slowly if the limit is much
/// higher.
const MAX_OPEN_FILES: u64 = 1 << 16;
/// The flags that take `true`, `false` or nothing.
const OPTIONAL_BOOL_FLAGS: [&str; 2] = ["--administrator", "--require-approval"];

fn main() -> ExitCode {
    python::register_files(include!(concat!(env!("OUT_DIR"), "/python.rs")));
    // Must come before any use of TLS.
    api::protocol::tls::install_crypto_provider();
    raise_file_limit();

    let parse_result = spelling::parse_command_line(std::env::args_os().collect());
    let parse_result =
        parse_result.or_else(|_| spelling::parse_command_line(args_with_joined_bool_values()));
    let (cli, note) = parse_result.unwrap_or_else(|error| error.exit());
    if let Some(note) = note {
        eprintln!("note: {note}");
    }

    start_logging(&cli.global, &cli.command);
    if matches!(cli.command, Command::Rank | Command::Replica)
        && let Err(error) = worker::confine()
    {
        eprintln!("error: cannot run as the project user: {error}");
        return ExitCode::from(ExitClass::Internal.code());
    }

    match cli.command {
        Command::Exec => return commands::exec(),
        Command::StartOnHost(args) => return commands::start_on_host(&args),
        Command::ChannelServer => {
            let result = worker::serve_channels().inspect_err(|error| eprintln!("error: {error}"));
            return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Command::ProbeHost => {
            let result = worker::print_missing_capabilities();
            return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Command::LeaderTask => {
            let result = worker::offload::serve(task_handlers::run_heavy_task);
            let result = result.inspect_err(|error| eprintln!("error: {error}"));
            return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Command::TableReader => {
            let result = table_reader::service::serve(
                &mut std::io::stdin().lock(),
                &mut std::io::stdout().lock(),
            );
            return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        Command::DatasetFiles => {
            let request = std::io::read_to_string(std::io::stdin()).unwrap_or_default();
            println!("{}", data::answer_files_request(&request));
            return ExitCode::SUCCESS;
        }
        Command::Rank => return trainer::run_rank(),
        Command::Replica => return serve::run_replica(),
        Command::SelfTest { gpu } => return trainer::run_self_test(gpu),
        Command::CheckPart => return trainer::check::run_check_stage(),
        _ => {}
    }

    warn_about_relative_libraries();
    let json = cli.global.json;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // Blocking work rotates through all idle threads. With the default ten-second keep-alive, even
    // occasional work would keep every thread from an earlier burst alive.
    let runtime = runtime.thread_keep_alive(Duration::from_millis(200)).enable_all().build();
    let runtime = runtime.or_internal("cannot start threads");

    let outcome = runtime.and_then(|runtime| runtime.block_on(commands::run(cli)));
    client::refresh_working_folder();

    match outcome {
        Ok(()) => ExitCode::from(ExitClass::Success.code()),
        Err(error) => {
            if json && !error.is_reported_in_result() {
                output::print_json(&error.to_json());
            }
            eprintln!("error: {}", worker::strip_escapes(&error.to_string()));
            ExitCode::from(error.class().code())
        }
    }
}

/// Returns the arguments with `--administrator false` rewritten as `--administrator=false`. Clap
/// requires the `=`, because the value is optional and the next word could be a positional name.
fn args_with_joined_bool_values() -> Vec<OsString> {
    let mut words: Vec<OsString> = Vec::new();
    for word in std::env::args_os() {
        let is_value = word == "true" || word == "false";
        match words.last_mut() {
            Some(flag)
                if is_value && OPTIONAL_BOOL_FLAGS.iter().any(|it| flag.as_os_str() == *it) =>
            {
                flag.push("=");
                flag.push(word);
            }
            _ => words.push(word),
        }
    }
    words
}

/// Warns about relative CUDA library folders, which are ignored because ranks run in a different
/// working folder.
fn warn_about_relative_libraries() {
    let name = cuda::library::LIBRARY_DIRS_ENV_VAR;
    for folder in std::env::split_paths(&std::env::var_os(name).unwrap_or_default()) {
        if folder.is_relative() && !folder.as_os_str().is_empty() {
            let folder = output::sanitize(&folder.to_string_lossy());
            eprintln!("warning: `{folder}` in {name} is ignored: expected an absolute path");
        }
    }
}

/// Lets this process open more files than the usual 1,024, if the system allows it. Each connection needs one.
fn raise_file_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // A failure only limits the number of connections.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(MAX_OPEN_FILES)), hard);
    }
}

/// Logs go to standard error; only results go to standard output.
fn start_logging(global: &GlobalArgs, command: &Command) {
    let level = match global.verbose {
        // Silence duplicate messages. s3s (the S3 server library) logs two errors for each refused
        // request, which is already in the audit log. The TLS verifier logs each bad certificate,
        // which the connection's own error already reports. fuser warns of every optional file
        // operation that a streamed channel lacks.
        0 => "warn,fuser=error,s3s::ops=off,rustls_platform_verifier=off",
        1 => "info",
        2 => "debug",
        _ => "trace",
    };
    // Events with the `status` target report that a server is ready, or what it is waiting for.
    // `cluster up` prints its own summary.
    let is_server =
        matches!(command, Command::Coordinator(_) | Command::Worker(_) | Command::Join(_));
    let directives = if is_server { format!("{level},status=info") } else { level.to_owned() };

    let filter =
        EnvFilter::try_from_env("COHORT_LOG").unwrap_or_else(|_| EnvFilter::new(directives));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(write_log_prefix as fn(&mut Writer<'_>) -> _)
        .with_writer(std::io::stderr)
        // If the terminal has closed, the logger's own errors cannot be printed either.
        .log_internal_errors(false)
        .with_ansi(std::io::stderr().is_terminal())
        .init();
}

/// Writes the start of a log line: the time, and the id of the request being handled.
fn write_log_prefix(line: &mut Writer<'_>) -> std::fmt::Result {
    SystemTime.format_time(line)?;
    gateway::RequestId::current().map_or(Ok(()), |id| write!(line, " request{{id={id}}}"))
}
