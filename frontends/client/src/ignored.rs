//! Attaches a request's ignored settings to the record that the request writes, so that the code
//! that builds each kind of record need not pass them along.

use std::sync::Arc;

use api::ignored::IgnoredSettingsChange;
use api::protocol::command::Command;

use crate::client::ClusterClient;

/// The ignored settings of one request.
pub(crate) struct IgnoredSettingsReport {
    /// The kinds of record that the request is about. It may write others on the side.
    kinds: Vec<String>,
    change: IgnoredSettingsChange,
}

impl IgnoredSettingsReport {
    /// Returns `command` with the settings, or `None` if it writes no record of the request's kinds.
    pub(crate) fn attach_to(&self, command: &Command) -> Option<Command> {
        let kind = match command {
            Command::Submit { spec, .. } => spec.kind(),
            Command::Apply(apply) => &apply.kind,
            _ => return None,
        };
        if !self.kinds.iter().any(|it| it == kind) {
            return None;
        }

        let IgnoredSettingsChange { clear, remove, add } = self.change.clone();
        let mut command = command.clone();
        match &mut command {
            Command::Submit { spec, .. } => spec.add_ignored_settings(add),
            Command::Apply(apply) => {
                apply.ignored_settings.clear |= clear;
                apply.ignored_settings.remove.extend(remove);
                apply.ignored_settings.add.extend(add);
            }
            _ => return None,
        }
        Some(command)
    }
}

impl ClusterClient {
    /// Returns a client that reports `change` with each record of these kinds that it submits or
    /// applies.
    #[must_use]
    pub fn with_ignored_settings(&self, kinds: &[String], change: IgnoredSettingsChange) -> Self {
        let report = IgnoredSettingsReport { kinds: kinds.to_vec(), change };
        let mut client = self.clone();
        client.ignored_settings = Some(Arc::new(report));
        client
    }
}
