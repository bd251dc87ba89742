//! Distinguishes a failed setup from a failure of the user's program, so that the leader can try
//! another host.
//!
//! The launcher, `cluster exec`, replaces itself with the user's program, so an exit code could
//! come from either. The launcher therefore writes a marker line to stderr, which the worker
//! removes from the log. Stderr works even on a full disk, in a container and for a sandboxed
//! replica. The user's program cannot forge a marker, because it contains a random token that only
//! the launcher receives.

use std::io::{self, Write};
use std::path::Path;
use std::sync::LazyLock;

use api::ExitClass;
use api::protocol::session::{Assignment, ExitCause, RankReport, SetupFailure};
use api::random::random_hex;
use nix::sys::statvfs::statvfs;

/// With less free space, a disk counts as full.
const MIN_FREE_BYTES: u64 = 1 << 20;

static TOKEN: LazyLock<Option<String>> = LazyLock::new(|| random_hex::<16>().ok());

/// Returns the token that ends this worker's markers.
pub(crate) fn token() -> Option<&'static str> {
    TOKEN.as_deref()
}

/// The setup result that `cluster exec` reports to its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SetupMarker {
    /// The program is about to be executed, which can still fail.
    Prepared,
    Failed,
}

impl SetupMarker {
    fn label(self) -> &'static str {
        match self {
            Self::Prepared => "setup-prepared:",
            Self::Failed => "setup-failed:",
        }
    }

    pub(crate) fn write(self, token: &str) {
        // A single write keeps other output out of the line. It only fails if the worker is gone.
        let _ = io::stderr().write_all(format!("{}{token}\n", self.label()).as_bytes());
    }

    /// Returns the marker at the end of a line, and the text before it.
    pub(crate) fn split(line: &str) -> Option<(Self, &str)> {
        let rest = line.strip_suffix(token()?)?;
        [Self::Prepared, Self::Failed]
            .into_iter()
            .find_map(|marker| Some((marker, rest.strip_suffix(marker.label())?)))
    }
}

/// The kind of a task's first process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessKind {
    Rank,
    Replica,
    Command,
}

/// The setup of a task, until it has succeeded.
#[derive(Debug)]
pub(crate) struct TaskSetup {
    process: ProcessKind,
    pub(crate) pid: Option<u32>,
    pub(crate) failure: Option<SetupFailure>,
    /// Whether the task starts despite a [`reason_to_decline`]. Its setup is then not reported as
    /// successful, so that the leader does not blame other hosts where it failed.
    pub(crate) is_degraded: bool,
}

impl TaskSetup {
    pub(crate) fn new(assignment: &Assignment) -> Self {
        let process = match assignment {
            Assignment::Train(_) => ProcessKind::Rank,
            Assignment::Command(command) if command.spec.transform.is_none() => {
                ProcessKind::Command
            }
            Assignment::Command(_) | Assignment::Serve(_) => ProcessKind::Replica,
        };
        Self { process, pid: None, failure: None, is_degraded: false }
    }

    /// Returns whether a report proves that setup succeeded. Commands use a marker instead.
    pub(crate) fn is_completed_by(&self, report: &RankReport) -> bool {
        self.process != ProcessKind::Command
            && matches!(
                report,
                RankReport::Listening { .. }
                    | RankReport::Ready { .. }
                    | RankReport::TransformProgress(_)
            )
    }

    /// Returns the setup failure that this exit represents, if any.
    pub(crate) fn classify(&self, cause: &ExitCause) -> Option<SetupFailure> {
        let is_cohort_error = match (cause, self.process) {
            (ExitCause::Code { damaged_checkpoint: Some(_), .. }, _) => return None,
            // No user code runs in a built-in rank.
            (ExitCause::Code { .. }, ProcessKind::Rank) => true,
            // A replica exits with these if it lacks its files, port or GPU. It never passes on its program's exit code.
            (ExitCause::Code { code, .. }, ProcessKind::Replica) => {
                [ExitClass::NotFound, ExitClass::Unavailable]
                    .iter()
                    .any(|class| i32::from(class.code()) == *code)
            }
            // A retryable exit without a process is not a setup failure: the program had already
            // finished, and only the upload of its results failed.
            (ExitCause::Code { retryable: true, .. }, ProcessKind::Command) => return self.failure,
            (ExitCause::Code { .. } | ExitCause::NotStarted { .. }, _) => false,
            _ => return None,
        };

        self.failure.or((is_cohort_error || self.pid.is_none()).then_some(SetupFailure::Failed))
    }
}

/// Returns whether a command line refers to a file in its working folder. Other commands can run on
/// hosts without that folder.
fn refers_to_file_in(argv: &[String], folder: &Path) -> bool {
    let is_file_in_folder = |argument: &String| {
        let path = Path::new(argument);
        let has_only_path_chars =
            argument.chars().all(|it| it.is_alphanumeric() || "._-/".contains(it));
        let extension = path.extension().and_then(|it| it.to_str()).unwrap_or_default();
        let looks_like_file =
            argument.starts_with("./") || extension.starts_with(char::is_alphabetic);
        path.starts_with(folder) || (path.is_relative() && has_only_path_chars && looks_like_file)
    };

    // Skip option values unless they end in `.py`, since they may be modules, host names or output
    // paths.
    let positional =
        argv.windows(2).filter(|pair| !pair[0].starts_with('-') || pair[1].ends_with(".py"));
    argv.first().into_iter().chain(positional.map(|pair| &pair[1])).any(is_file_in_folder)
}

/// Returns why another worker should run the task: this host's disk is full, or it lacks the user's
/// folder.
pub(crate) fn reason_to_decline(assignment: &Assignment, run_folders: &Path) -> Option<ExitCause> {
    if let Assignment::Command(command) = assignment
        && command.spec.source.is_none()
        && command.spec.module().is_none()
        && let Some(folder) = command.spec.folder.as_ref()
        && refers_to_file_in(&command.spec.argv, folder)
        && !folder.is_dir()
    {
        let reason =
            format!("the working folder `{}` does not exist on this host", folder.display());
        return Some(ExitCause::NotStarted { reason, lacks_folder: true });
    }

    // The folder does not exist until the first command runs, so fall back to its ancestors. A file
    // system that reports zero blocks does not count as full.
    let disk = run_folders.ancestors().find_map(|folder| statvfs(folder).ok())?;
    let free_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    (disk.blocks() > 0 && free_bytes < MIN_FREE_BYTES).then(|| {
        let reason = format!("the disk of `{}` is full: free some space", run_folders.display());
        ExitCause::not_started(reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_names_a_file_needs_its_folder() {
        for (line, expected) in [
            ("python3 -u train.py", true),
            ("./run", true),
            ("cat /project/rows", true),
            ("python3.11 -m http.server", false),
            ("python3 /shared/train.py --output out.txt", false),
            ("sleep 0.5", false),
        ] {
            let argv: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(refers_to_file_in(&argv, Path::new("/project")), expected, "{line}");
        }
    }
}
