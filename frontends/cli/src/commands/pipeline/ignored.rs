//! Finds the keys of a pipeline's step that have no effect.

use api::ignored::IgnoredSetting;
use coordinator_core::kinds::pipeline::{PipelineStep, StepAction};

/// Returns the ignored settings of a step and of the job that it starts. `written_keys` are the keys
/// of the step's table. Prints a warning for each key; the job's own were printed when it was read.
pub(super) fn of_step(step: &PipelineStep, written_keys: &[String]) -> Vec<IgnoredSetting> {
    let without_retries = "the step has no `retries`";
    let checks = [
        ("retry-interval", step.retry.is_none(), without_retries),
        ("retry-backoff", step.retry.is_none(), without_retries),
        (
            "code",
            step.cache.is_none(),
            "it selects files for the cache, which this step does not use",
        ),
    ];

    let mut settings = Vec::new();
    for (key, is_ineffective, reason) in checks {
        if is_ineffective && written_keys.iter().any(|written| written == key) {
            let setting = IgnoredSetting::new(format!("steps.{}.{key}", step.name), reason);
            crate::ignored::warn_once(&setting.name, &setting.to_string());
            settings.push(setting);
        }
    }

    if let StepAction::Start { child, .. } = &step.action {
        let lists = [&child["origin"]["ignored_settings"], &child["ignored_settings"]["add"]];
        let inner = lists.into_iter().flat_map(api::json::convert::<Vec<IgnoredSetting>>).flatten();
        for setting in inner {
            let name = format!("steps.{}.{}", step.name, setting.name);
            settings.push(IgnoredSetting { name, ..setting });
        }
    }
    settings
}
