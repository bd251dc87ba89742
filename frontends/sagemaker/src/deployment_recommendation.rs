//! Computes a model's `DeploymentRecommendation` field: the instance type that fits the model's
//! size. Load tests are in `recommendations.rs`.

use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model, ModelState};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::context::ApiContext;
use crate::values::get_str;
use crate::{hosting, instances};

/// The instance family from which a type is chosen by memory size.
const INSTANCE_FAMILY: &str = "ml.m5.";

/// Builds the recommendation. `description` holds the rest of the `DescribeModel` response.
pub(crate) fn recommend_instance(
    api: &ApiContext,
    model: &RecordOf<Model>,
    description: &Value,
) -> Value {
    let (fallback_status, instance_type) = match model::state(model) {
        ModelState::Importing => ("IN_PROGRESS", None),
        // The size of a multi-model container's models is unknown.
        ModelState::Ready(files)
            if files.artifact.multi_model_uri.is_none() && !uses_gpu_image(description) =>
        {
            // Require twice the model's size in memory, for both the files and the loaded model.
            (
                "NOT_APPLICABLE",
                instances::smallest_with_memory(
                    api,
                    INSTANCE_FAMILY,
                    files.artifact.bytes.saturating_mul(2),
                ),
            )
        }
        _ => ("NOT_APPLICABLE", None),
    };

    let recommendations = Vec::from_iter(instance_type.map(|name| {
        // The SDK looks up this ID again at deployment, so it must always refer to the same
        // instance type.
        let digest = api::hex(&Sha256::digest(name)[..4]);
        let id = format!("{}/{digest}", get_str(description, "ModelName"));
        json!({ "RecommendationId": id, "InstanceType": name, "Environment": {} })
    }));

    let status = if recommendations.is_empty() { fallback_status } else { "COMPLETED" };
    json!({ "RecommendationStatus": status, "RealTimeInferenceRecommendations": recommendations })
}

/// Detects AWS GPU images by their tags.
fn uses_gpu_image(description: &Value) -> bool {
    let containers = hosting::parse_containers(description).unwrap_or_default();
    containers
        .iter()
        .any(|it| ["-gpu", "-cu1"].iter().any(|marker| get_str(it, "Image").contains(marker)))
}
