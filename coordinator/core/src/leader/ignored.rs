//! Passes ignored settings on: from a model to the records that serve it, and from a workload to
//! the process whose log reports them.

use api::ids::Rank;
use api::ignored::{self, IgnoredSetting};
use api::json::convert;
use api::records::{AnyRecord, Placement};

use super::index::Workload;
use crate::kinds::endpoint::{Endpoint, EndpointSpec};
use crate::kinds::model::IGNORED_SETTINGS_PREFIX;
use crate::kinds::transform::{Transform, TransformSpec};
use crate::kinds::{Kind, model};
use crate::records::Records;

/// If an endpoint or a transform gets other models, replaces the earlier models' ignored settings
/// with theirs. Returns the settings of the models that the record did not have before.
pub(super) fn inherit_from_models(
    records: &Records,
    kind: &str,
    record: &mut AnyRecord,
    previous: Option<&AnyRecord>,
) -> Vec<IgnoredSetting> {
    let models = served_models(kind, record);
    let previous_models = previous.map(|it| served_models(kind, it)).unwrap_or_default();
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

/// Returns the models that an endpoint or a transform serves. Other kinds have none.
fn served_models(kind: &str, record: &AnyRecord) -> Vec<String> {
    if kind == Endpoint::NAME
        && let Ok(EndpointSpec { deployment, .. }) = convert(&record.spec)
    {
        let variants = deployment.variants.iter().chain(&deployment.shadow);
        return variants.map(|variant| variant.model.to_string()).collect();
    }
    if kind == Transform::NAME
        && let Ok(TransformSpec { model, .. }) = convert(&record.spec)
    {
        return vec![model];
    }
    Vec::new()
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
