//! Decides how long a command avoids the hosts that lack its shared working folder.
//!
//! A worker can only guess that a command needs the folder: `out.txt` may be an output. So a command moves to a free
//! host, but only a script waits for a busy one.

use std::path::Path;

use api::protocol::legacy_text::is_missing_folder_reason;
use api::protocol::session::SetupFailure;
use api::records::SetupAttempts;
use api::spec::Spec;

use super::Leader;
use super::asks::Asks;
use super::index::Workload;

pub(super) fn is_missing_folder(kind: SetupFailure, reason: &str) -> bool {
    kind == SetupFailure::Declined && is_missing_folder_reason(reason)
}

/// Lets the hosts without the folder run the command. Returns `None` if no such host has declined it.
pub(super) fn allow_missing_folder(attempts: &SetupAttempts) -> Option<SetupAttempts> {
    let mut failed = attempts.failed.clone();
    failed.retain(|_, setup| !is_missing_folder(setup.kind, &setup.reason));
    (failed.len() < attempts.failed.len()).then_some(SetupAttempts { failed, is_forced: true })
}

/// Whether the executable, or the script of an interpreter, is in `folder`.
fn runs_script_in(argv: &[String], folder: &Path) -> bool {
    let Some((program, arguments)) = argv.split_first() else { return false };
    let is_inside =
        |word: &str| Path::new(word).is_relative() || Path::new(word).starts_with(folder);
    if program.contains('/') && is_inside(program) {
        return true;
    }

    let name = program.rsplit('/').next().unwrap_or(program);
    let is_interpreter =
        name.starts_with("python") || ["sh", "bash", "torchrun", "accelerate"].contains(&name);
    let script = arguments
        .iter()
        .take_while(|word| !["-c", "-m"].contains(&word.as_str()))
        .find(|word| word.ends_with(".py") || word.ends_with(".sh"));
    is_interpreter && script.is_some_and(|word| is_inside(word) && !word.contains(' '))
}

impl Workload {
    /// Whether this is a command that cannot start without its shared working folder.
    pub(super) fn needs_shared_folder(&self) -> bool {
        let Spec::Command(command) = &self.spec else { return false };
        let Some(folder) = command.folder.as_deref() else { return false };
        command.source.is_none() && runs_script_in(&command.argv, folder)
    }
}

impl Leader {
    /// Whether the hosts that have not declined a queued command have enough free slots for it.
    pub(super) fn fits_on_other_hosts(
        &self,
        workload: &Workload,
        attempts: &SetupAttempts,
    ) -> bool {
        let rooms = self.rooms_soon();
        let asks = Asks { excluded: attempts.excluded_workers(), ..workload.asks().clone() };
        let slots = rooms.values().map(|room| room.fits(&asks)).fold(0, u32::saturating_add);
        slots >= workload.tasks().0
    }
}
