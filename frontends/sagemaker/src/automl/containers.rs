//! The inference containers of an AutoML candidate. A single container does all the work. In
//! `HYPERPARAMETER_TUNING` mode, user scripts expect two or three containers, so the list starts
//! with placeholders. The placeholders are dropped when the model is imported.

use serde_json::{Value, json};

use crate::error::{ApiError, Result};
use crate::values::get_str;

/// The image that trains and serves.
pub(crate) const IMAGE: &str = "built-in/automl";
const PLACEHOLDER_IMAGE: &str = "built-in/automl:placeholder";

/// The settings shared by the containers of a job's candidates.
pub(super) struct CandidateContainers<'a> {
    /// The model archive's URI.
    pub(super) model_uri: &'a str,
    /// The problem type from the job's report, such as `binary`.
    pub(super) problem: &'a str,
    /// Whether the mode is `HYPERPARAMETER_TUNING`.
    pub(super) is_tuning: bool,
}

impl CandidateContainers<'_> {
    /// Returns a candidate's container list. `member` selects one ensemble member instead of the
    /// whole ensemble.
    pub(super) fn to_json(&self, candidate: &str, member: Option<&str>) -> Value {
        let is_classification = matches!(self.problem, "binary" | "multiclass");
        // The SDK's `AutoMLStep` reads these variables and the two set below.
        let mut variables = json!({
            "MODEL_NAME": candidate,
            "SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT": "text/csv",
            "SAGEMAKER_PROGRAM": "",
            "SAGEMAKER_SUBMIT_DIRECTORY": "",
        });
        if self.problem != "forecast" {
            let extra_outputs =
                if is_classification { ",probability,probabilities,labels" } else { "" };
            variables["SAGEMAKER_INFERENCE_SUPPORTED"] =
                format!("predicted_label{extra_outputs}").into();
            variables["SAGEMAKER_INFERENCE_OUTPUT"] = "predicted_label".into();
        }
        if let Some(member) = member {
            variables["COHORT_CANDIDATE"] = member.into();
        }
        // As on AWS, in `HYPERPARAMETER_TUNING` mode `probability` means the positive class's
        // probability.
        if self.is_tuning && self.problem == "binary" {
            variables["COHORT_PROBABILITY"] = "positive".into();
        }

        let container = |image: &str, variables: &Value| json!({ "Image": image, "ModelDataUrl": self.model_uri, "Environment": variables });
        let placeholder_count = if self.is_tuning { 1 + usize::from(is_classification) } else { 0 };
        let mut containers = vec![container(PLACEHOLDER_IMAGE, &json!({})); placeholder_count];
        containers.push(container(IMAGE, &variables));
        containers.into()
    }
}

/// Removes the placeholders from a model's containers. `is_direct` means that each container is
/// invoked individually.
pub(crate) fn remove_placeholders(
    mut containers: Vec<&Value>,
    is_direct: bool,
) -> Result<Vec<&Value>> {
    let images = Vec::from_iter(containers.iter().map(|container| get_str(container, "Image")));
    let is_orphan_placeholder = |(index, image): (usize, &&str)| {
        let is_followed =
            images.get(index + 1).is_some_and(|it| [PLACEHOLDER_IMAGE, IMAGE].contains(it));
        *image == PLACEHOLDER_IMAGE && (is_direct || !is_followed)
    };
    if images.iter().enumerate().any(is_orphan_placeholder) {
        return Err(ApiError::validation(
            "The last container of an AutoML candidate does all the work here, and the others cannot run without it: use all \
             of its InferenceContainers in series, or only the last.",
        ));
    }

    containers.retain(|container| container["Image"] != PLACEHOLDER_IMAGE);
    Ok(containers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::array_items;

    #[test]
    fn only_the_last_container_of_a_candidate_runs() {
        let user_container = json!({ "Image": "mine" });
        for (problem, is_tuning, count) in
            [("binary", true, 3), ("regression", true, 2), ("multiclass", false, 1)]
        {
            let containers = CandidateContainers { model_uri: "s3://b/model", problem, is_tuning }
                .to_json("best", None);
            let containers = array_items(&containers);
            let (last, placeholders) = containers.split_last().expect("a container");
            assert_eq!(containers.len(), count);
            assert_eq!(last["Environment"]["COHORT_PROBABILITY"].is_string(), problem == "binary");

            let chain = [&user_container].into_iter().chain(containers).collect();
            assert_eq!(remove_placeholders(chain, false), Ok(vec![&user_container, last]));
            assert_eq!(remove_placeholders(containers.iter().collect(), true).is_err(), is_tuning);
            assert_eq!(
                remove_placeholders(placeholders.iter().chain([&user_container]).collect(), false)
                    .is_err(),
                is_tuning
            );
        }
    }
}
