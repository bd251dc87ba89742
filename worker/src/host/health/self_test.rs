//! Runs `cluster self-test` as a child process. The exit code gives the result, and stdout says
//! what failed.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

/// The hidden `cluster` subcommand.
pub(super) const SUBCOMMAND: &str = "self-test";
/// The limit on output read from the test.
const MAX_OUTPUT_BYTES: u64 = 2 << 10;

/// Runs the self-test, killing it after `time_limit`. The error says what failed.
pub(super) async fn run(binary: &Path, time_limit: Duration) -> Result<(), String> {
    let mut command = Command::new(binary);
    command.arg(SUBCOMMAND);
    Ok(run_command(command, time_limit).await?)
}

/// Runs a self-test command that already has its arguments and environment.
pub(super) async fn run_command(
    mut command: Command,
    time_limit: Duration,
) -> Result<(), SelfTestError> {
    let binary_name = command.as_std().get_program().display().to_string();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| SelfTestError::Spawn { binary: binary_name, source: error })?;

    let stdout = child.stdout.take();
    let completion = async {
        let mut output = Vec::new();
        if let Some(stdout) = stdout {
            stdout.take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await?;
        }
        let status = child.wait().await?;
        Ok::<_, std::io::Error>((status, output))
    };

    match timeout(time_limit, completion).await {
        Ok(Ok((status, _))) if status.success() => Ok(()),
        Ok(Ok((status, output))) => {
            let output = String::from_utf8_lossy(&output);
            let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
            if lines.is_empty() {
                return Err(SelfTestError::Exited { status });
            }
            Err(SelfTestError::Failed { output: lines.join("; ") })
        }
        Ok(Err(error)) => Err(SelfTestError::Wait { source: error }),
        Err(_) => Err(SelfTestError::TimedOut { time_limit }),
    }
}

/// The self-test process did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    /// The process cannot be started.
    #[error("cannot start `{binary}`: {source}")]
    Spawn {
        /// The program's path.
        binary: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The process failed without output.
    #[error("{status}")]
    Exited {
        /// The exit status.
        status: std::process::ExitStatus,
    },
    /// The process failed and printed the reason.
    #[error("{output}")]
    Failed {
        /// The printed lines, separated by semicolons.
        output: String,
    },
    /// The output or exit status cannot be read.
    #[error("cannot wait for it: {source}")]
    Wait {
        /// The underlying error.
        source: std::io::Error,
    },
    /// The process exceeded its time limit.
    #[error("it did not finish within {} s", time_limit.as_secs())]
    TimedOut {
        /// The time limit.
        time_limit: Duration,
    },
}

api::error_into_message!(SelfTestError);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_test_that_fails_or_cannot_start_is_reported() {
        let time_limit = Duration::from_secs(60);
        assert_eq!(run(Path::new("/bin/true"), time_limit).await, Ok(()));
        assert_eq!(run(Path::new("/bin/false"), time_limit).await, Err("exit status: 1".into()));
        let error = run(Path::new("/no/such/program"), time_limit).await.expect_err("not there");
        assert!(error.starts_with("cannot start `/no/such/program`: No such file"), "{error}");
    }
}
