//! The member `DeploymentRecommendation` of a model: the instance type that its size needs. Load tests are in `recommendations.rs`.

use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model, State};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::context::Api;
use crate::values::text;
use crate::{hosting, instances};

/// The types of which one is chosen by its memory.
const FAMILY: &str = "ml.m5.";

/// `described`: the other members of the answer to `DescribeModel`.
pub(crate) fn deployment(api: &Api, model: &RecordOf<Model>, described: &Value) -> Value {
    let (otherwise, fitting) = match model::state(model) {
        State::Importing => ("IN_PROGRESS", None),
        // The files of the other models are not known.
        State::Ready(files) if files.fact.many.is_none() && !is_for_gpus(described) => {
            // The files, and what is loaded from them.
            ("NOT_APPLICABLE", instances::smallest(api, FAMILY, files.fact.bytes.saturating_mul(2)))
        }
        _ => ("NOT_APPLICABLE", None),
    };
    let all = Vec::from_iter(fitting.map(|name| {
        // The SDK looks it up again when it deploys, so an id must not come to mean another type.
        let digest = api::hex(&Sha256::digest(name)[..4]);
        let id = format!("{}/{digest}", text(described, "ModelName"));
        json!({ "RecommendationId": id, "InstanceType": name, "Environment": {} })
    }));
    let status = if all.is_empty() { otherwise } else { "COMPLETED" };
    json!({ "RecommendationStatus": status, "RealTimeInferenceRecommendations": all })
}

/// AWS's images say it in their tags.
fn is_for_gpus(described: &Value) -> bool {
    let containers = hosting::containers(described).unwrap_or_default();
    containers.iter().any(|it| ["-gpu", "-cu1"].iter().any(|mark| text(it, "Image").contains(mark)))
}
