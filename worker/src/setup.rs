//! Tells a failed setup from a failure of the user's program, so that the leader can try another host.
//!
//! `cluster exec` becomes the user's program, so its exit code proves nothing. Instead it writes a marker to standard error,
//! which the worker removes from the log. That pipe works on a full disk, in an image and through a replica's broker. The
//! marker contains a random token from the exec plan, which the user's program does not get.

use std::io::{self, Write};
use std::path::Path;
use std::sync::LazyLock;

use api::ExitClass;
use api::protocol::legacy_text::missing_folder_reason;
use api::protocol::session::{Assignment, ExitCause, RankReport, SetupFailure};
use api::random::random_hex;
use nix::sys::statvfs::statvfs;

/// With less free space, a disk counts as full.
const FREE_BYTES_MIN: u64 = 1 << 20;

static TOKEN: LazyLock<Option<String>> = LazyLock::new(|| random_hex::<16>().ok());

/// The token that this worker's markers end with.
pub(crate) fn token() -> Option<&'static str> {
    TOKEN.as_deref()
}

/// What `cluster exec` tells its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Marker {
    /// It is about to execute the program. That can still fail.
    Prepared,
    Failed,
}

impl Marker {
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

    /// The marker at the end of a line, and the text before it.
    pub(crate) fn split(line: &str) -> Option<(Self, &str)> {
        let rest = line.strip_suffix(token()?)?;
        [Self::Prepared, Self::Failed]
            .into_iter()
            .find_map(|marker| Some((marker, rest.strip_suffix(marker.label())?)))
    }
}

/// The kind of a task's first process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Process {
    Rank,
    Replica,
    Command,
}

/// The setup of a task, until it has succeeded.
#[derive(Debug)]
pub(crate) struct Setup {
    process: Process,
    pub(crate) pid: Option<u32>,
    pub(crate) failure: Option<SetupFailure>,
    /// The task starts despite a [`reason_to_decline`], so its success is no evidence against other hosts.
    pub(crate) is_degraded: bool,
}

impl Setup {
    pub(crate) fn new(assignment: &Assignment) -> Self {
        let process = match assignment {
            Assignment::Train(_) => Process::Rank,
            Assignment::Command(command) if command.spec.transform.is_none() => Process::Command,
            Assignment::Command(_) | Assignment::Serve(_) => Process::Replica,
        };
        Self { process, pid: None, failure: None, is_degraded: false }
    }

    /// Whether a report shows that the setup has succeeded. A command shows that with its marker.
    pub(crate) fn is_completed_by(&self, report: &RankReport) -> bool {
        self.process != Process::Command
            && matches!(
                report,
                RankReport::Listening { .. } | RankReport::Ready { .. } | RankReport::Answered(_)
            )
    }

    /// Whether this end of the task is a failure of its setup.
    pub(crate) fn classify(&self, cause: &ExitCause) -> Option<SetupFailure> {
        let is_own_error = match (cause, self.process) {
            (ExitCause::Code { damaged: Some(_), .. }, _) => return None,
            // No code of the user runs in a built-in rank.
            (ExitCause::Code { .. }, Process::Rank) => true,
            // A replica exits with these if it lacks its files, port or GPU. It never passes on its program's exit code.
            (ExitCause::Code { code, .. }, Process::Replica) => {
                [ExitClass::NotFound, ExitClass::Unavailable]
                    .iter()
                    .any(|class| i32::from(class.code()) == *code)
            }
            // Without a process, this is a failed upload of the results of a program that had already finished.
            (ExitCause::Code { retryable: true, .. }, Process::Command) => return self.failure,
            (ExitCause::Code { .. } | ExitCause::NotStarted { .. }, _) => false,
            _ => return None,
        };
        self.failure.or((is_own_error || self.pid.is_none()).then_some(SetupFailure::Failed))
    }
}

/// Whether a command line names a file in its working folder. Other commands can run on hosts without that folder.
fn names_file_in(argv: &[String], folder: &Path) -> bool {
    let is_file_there = |word: &String| {
        let path = Path::new(word);
        let is_plain = word.chars().all(|it| it.is_alphanumeric() || "._-/".contains(it));
        let extension = path.extension().and_then(|it| it.to_str()).unwrap_or_default();
        let looks_like_file = word.starts_with("./") || extension.starts_with(char::is_alphabetic);
        path.starts_with(folder) || (path.is_relative() && is_plain && looks_like_file)
    };
    // The value of an option may be a module, a host name or an output.
    let positional =
        argv.windows(2).filter(|pair| !pair[0].starts_with('-') || pair[1].ends_with(".py"));
    argv.first().into_iter().chain(positional.map(|pair| &pair[1])).any(is_file_there)
}

/// Why another worker should run a task. Here it would wait for disk space, or run in another folder than the user's.
pub(crate) fn reason_to_decline(assignment: &Assignment, run_folders: &Path) -> Option<String> {
    if let Assignment::Command(command) = assignment
        && command.spec.source.is_none()
        && command.spec.module().is_none()
        && let Some(folder) = command.spec.folder.as_ref()
        && names_file_in(&command.spec.argv, folder)
        && !folder.is_dir()
    {
        return Some(missing_folder_reason(folder));
    }

    // The folder is created with the first command. Some file systems report no size at all.
    let disk = run_folders.ancestors().find_map(|folder| statvfs(folder).ok())?;
    let free_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    (disk.blocks() > 0 && free_bytes < FREE_BYTES_MIN)
        .then(|| format!("the disk of `{}` is full: free some space", run_folders.display()))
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
            assert_eq!(names_file_in(&argv, Path::new("/project")), expected, "{line}");
        }
    }
}
