//! Implements SageMaker's distribution `multi_worker_mirrored_strategy`.
//!
//! Source: `training.py` in version 20.5 of the `sagemaker-tensorflow-training` toolkit.

use api::spec::command::CommandAssignment;
use serde_json::json;

const ENABLED_HYPERPARAMETER: &str = "sagemaker_multi_worker_mirrored_strategy_enabled";

/// Returns `TF_CONFIG` if the job uses the distribution, even on a single instance. The toolkit's
/// fixed port is not used, because instances may share a host.
pub(super) fn mirrored_strategy_variable(
    assignment: &CommandAssignment,
) -> Option<(&'static str, String)> {
    let setting = assignment.spec.hyperparameters.as_ref()?.get(ENABLED_HYPERPARAMETER)?;
    let config = json!({
        "cluster": { "worker": assignment.peers },
        "environment": "cloud",
        "task": { "index": assignment.rank.0, "type": "worker" },
    });
    setting.eq_ignore_ascii_case("true").then(|| ("TF_CONFIG", config.to_string()))
}
