//! Decides how long a command (a user program) avoids the hosts that lack its shared working
//! folder.
//!
//! A worker can only guess whether a command needs the folder: an argument such as `out.txt` may be
//! an output rather than an input. So a command prefers another host if one is free, and otherwise
//! runs without the folder. Only a command whose script is in the folder waits for a busy host.

use std::path::Path;

use api::records::SetupAttempts;
use api::spec::WorkloadSpec;

use super::Leader;
use super::index::Workload;
use super::resource_request::ResourceRequest;

/// Lets the hosts without the folder run the command. Returns `None` if no such host has declined it.
pub(super) fn allow_missing_folder(attempts: &SetupAttempts) -> Option<SetupAttempts> {
    let mut other_failures = attempts.failures.clone();
    other_failures.retain(|_, setup| !setup.lacks_folder);
    (other_failures.len() < attempts.failures.len())
        .then_some(SetupAttempts { failures: other_failures, is_forced: true })
}

/// Returns whether the executable, or the script passed to an interpreter, is in `folder`.
fn runs_script_in(argv: &[String], folder: &Path) -> bool {
    let Some((program, arguments)) = argv.split_first() else { return false };
    let is_inside = |argument: &str| {
        Path::new(argument).is_relative() || Path::new(argument).starts_with(folder)
    };
    if program.contains('/') && is_inside(program) {
        return true;
    }

    let name = program.rsplit('/').next().unwrap_or(program);
    let is_interpreter =
        name.starts_with("python") || ["sh", "bash", "torchrun", "accelerate"].contains(&name);
    let script = arguments
        .iter()
        .take_while(|argument| !["-c", "-m"].contains(&argument.as_str()))
        .find(|argument| argument.ends_with(".py") || argument.ends_with(".sh"));
    is_interpreter && script.is_some_and(|argument| is_inside(argument) && !argument.contains(' '))
}

impl Workload {
    /// Returns whether this is a command that cannot start without its shared working folder.
    pub(super) fn needs_shared_folder(&self) -> bool {
        let WorkloadSpec::Command(command) = &self.spec else { return false };
        let Some(folder) = command.folder.as_deref() else { return false };
        command.source.is_none() && runs_script_in(&command.argv, folder)
    }
}

impl Leader {
    /// Returns whether the hosts that have not declined a queued command have enough free slots for
    /// it.
    pub(super) fn fits_on_other_hosts(
        &self,
        workload: &Workload,
        attempts: &SetupAttempts,
    ) -> bool {
        let free_resources = self.projected_free_resources();
        let request = ResourceRequest {
            excluded_workers: attempts.excluded_workers(),
            ..workload.resource_request().clone()
        };
        let slots = free_resources
            .values()
            .map(|resources| resources.task_capacity(&request))
            .fold(0, u32::saturating_add);
        slots >= workload.task_count_range().0
    }
}
