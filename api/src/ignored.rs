//! How settings without effect reach the user.
//!
//! The frontend that reads a request or a file finds them. It puts them in a workload's
//! [`Origin`](crate::provenance::Origin), or in the request that applies any other record. The
//! leader stores them in the record's envelope, where the command line and the console read them,
//! and passes them on to the record's workloads. Workers write them to the log.

mod config;
pub mod job;

pub use api_job::ignored::IgnoredSetting;
use serde::{Deserialize, Serialize};

use crate::spec::WorkloadSpec;

/// The maximum number of ignored settings in one record.
pub const MAX_IGNORED_SETTINGS: usize = 100;

/// A change to a record's ignored settings. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IgnoredSettingsChange {
    /// Whether the request replaces all the record's settings, so that no earlier entry stays.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub clear: bool,
    /// The top-level settings that the request sets anew. Their earlier entries are removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
    /// The request's own ignored settings.
    pub add: Vec<IgnoredSetting>,
}

impl IgnoredSettingsChange {
    /// Updates a record's list.
    pub fn apply_to(self, settings: &mut Vec<IgnoredSetting>) {
        let is_superseded = |setting: &IgnoredSetting| {
            let top_level = setting.name.split(['.', '[']).next().unwrap_or_default();
            self.clear || self.remove.iter().any(|name| name == top_level)
        };
        settings.retain(|setting| !is_superseded(setting));
        *settings = merge(self.add.into_iter().chain(std::mem::take(settings)));
    }
}

impl WorkloadSpec {
    /// Adds to the settings that the workload reports. Replicas report only their endpoint's.
    pub fn add_ignored_settings(&mut self, settings: impl IntoIterator<Item = IgnoredSetting>) {
        match self {
            Self::Job(spec) => spec.origin.ignored_settings.extend(settings),
            Self::Command(spec) => spec.origin.ignored_settings.extend(settings),
            Self::Replicas(_) => {}
        }
    }
}

/// Returns the first entry of each name. Protections come first, so that the limit on the length
/// drops them last.
pub fn merge(settings: impl IntoIterator<Item = IgnoredSetting>) -> Vec<IgnoredSetting> {
    let mut names = std::collections::BTreeSet::new();
    let mut merged: Vec<_> =
        settings.into_iter().filter(|setting| names.insert(setting.name.clone())).collect();
    merged.sort_by_key(|setting| !setting.protection);
    merged.truncate(MAX_IGNORED_SETTINGS);
    merged
}

/// Enforces `coordinator.refuse_ignored_protections`.
///
/// # Errors
/// Returns a message that names the protections among `settings`, if there are any.
pub fn refuse_protections(settings: &[IgnoredSetting]) -> Result<(), String> {
    let protections = settings.iter().filter(|setting| setting.protection);
    let descriptions: Vec<String> =
        protections.map(|it| format!("`{}` ({})", it.name, it.reason)).collect();
    if descriptions.is_empty() {
        return Ok(());
    }

    Err(format!(
        "this cluster refuses protections that it cannot give: {}; remove them from the request, \
         or set coordinator.refuse_ignored_protections = false in cluster.toml to go without them",
        descriptions.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_replaces_only_the_entries_of_its_own_settings() {
        let names = ["Root", "RootAccess", "Root.Key", "Root[0].Key"];
        let mut settings = names.map(|name| IgnoredSetting::new(name, "")).to_vec();
        let add = vec![IgnoredSetting::new("New", ""), IgnoredSetting::protection("Key", "")];

        IgnoredSettingsChange { clear: false, remove: vec!["Root".into()], add }
            .apply_to(&mut settings);
        let remaining: Vec<&str> = settings.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(remaining, ["Key", "New", "RootAccess"]);

        IgnoredSettingsChange { clear: true, ..Default::default() }.apply_to(&mut settings);
        assert_eq!(settings, []);
    }
}
