//! Runs `cluster self-test` as a process. Its exit code is the result, its standard output says
//! what failed.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

/// The hidden command.
pub(super) const COMMAND: &str = "self-test";
/// Largest number of bytes that are read from its output.
const WORDS_BYTES_MAX: u64 = 2 << 10;

/// Runs it, and kills it after `limit`. The error says what failed.
pub(super) async fn run(program: &Path, limit: Duration) -> Result<(), String> {
    let mut command = Command::new(program);
    command.arg(COMMAND);
    Ok(run_command(command, limit).await?)
}

/// The same with arguments and variables.
pub(super) async fn run_command(
    mut command: Command,
    limit: Duration,
) -> Result<(), SelfTestError> {
    let shown = command.as_std().get_program().display().to_string();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| SelfTestError::Spawn { program: shown, source: error })?;
    let stdout = child.stdout.take();
    let ends = async {
        let mut words = Vec::new();
        if let Some(stdout) = stdout {
            stdout.take(WORDS_BYTES_MAX).read_to_end(&mut words).await?;
        }
        let status = child.wait().await?;
        Ok::<_, std::io::Error>((status, words))
    };
    match timeout(limit, ends).await {
        Ok(Ok((status, _))) if status.success() => Ok(()),
        Ok(Ok((status, words))) => {
            let words = String::from_utf8_lossy(&words);
            let lines: Vec<&str> = words.lines().filter(|line| !line.trim().is_empty()).collect();
            if lines.is_empty() {
                return Err(SelfTestError::Exited { status });
            }
            Err(SelfTestError::Failed { output: lines.join("; ") })
        }
        Ok(Err(error)) => Err(SelfTestError::Wait { source: error }),
        Err(_) => Err(SelfTestError::TimedOut { limit }),
    }
}

/// The self-test process did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    /// The process cannot be started.
    #[error("cannot start `{program}`: {source}")]
    Spawn {
        /// The program's path.
        program: String,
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
    #[error("it did not end within {} s", limit.as_secs())]
    TimedOut {
        /// The time limit.
        limit: Duration,
    },
}

api::error_into_message!(SelfTestError);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_test_that_fails_or_cannot_start_is_reported() {
        let limit = Duration::from_secs(60);
        assert_eq!(run(Path::new("/bin/true"), limit).await, Ok(()));
        assert_eq!(run(Path::new("/bin/false"), limit).await, Err("exit status: 1".into()));
        let found = run(Path::new("/no/such/program"), limit).await.expect_err("not there");
        assert!(found.starts_with("cannot start `/no/such/program`: No such file"), "{found}");
    }
}
