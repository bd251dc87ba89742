//! Passes ignored settings on: from a model to the records that serve it, and from a workload to
//! the process whose log reports them.

use api::ids::Rank;
use api::ignored::{self, IgnoredSetting};
use api::records::{AnyRecord, Placement};

use super::index::Workload;
use crate::kinds::model::IGNORED_SETTINGS_PREFIX;
use crate::kinds::{self, model};
use crate::records::Records;

/// If a record serves other models than before, replaces the earlier models' ignored settings
/// with theirs. Returns the settings of the models that the record did not have before.
pub(super) fn inherit_from_models(
    records: &Records,
    kind: &str,
    record: &mut AnyRecord,
    previous: Option<&AnyRecord>,
) -> Vec<IgnoredSetting> {
    let served_models = kinds::hooks_for(kind).served_models;
    let models = served_models(record);
    let previous_models = previous.map(served_models).unwrap_or_default();
    if models == previous_models {
        return Vec::new();
    }

    let model_entry_start = format!("{IGNORED_SETTINGS_PREFIX}[");
    let mut settings = std::mem::take(&mut record.ignored_settings);
    settings.retain(|setting| !setting.name.starts_with(&model_entry_start));

    let mut new_settings = Vec::new();
    for reference in &models {
        let Ok(version) = model::find(records, reference) else { continue };
        for mut setting in version.ignored_settings {
            setting.name = format!("{IGNORED_SETTINGS_PREFIX}[{}].{}", version.name, setting.name);
            if !previous_models.contains(reference) {
                new_settings.push(setting.clone());
            }
            settings.push(setting);
        }
    }

    record.ignored_settings = ignored::merge(settings);
    new_settings
}

impl Workload {
    /// Returns the ignored settings that a process of a job or command writes to its log. Only the
    /// first rank does, so that a large job does not repeat them.
    pub(super) fn ignored_settings_to_log(&self, placement: &Placement) -> Vec<IgnoredSetting> {
        match placement.rank {
            Rank(0) => self.ignored_settings.clone(),
            _ => Vec::new(),
        }
    }
}
