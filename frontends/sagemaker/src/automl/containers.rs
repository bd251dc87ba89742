//! The containers of a candidate. One does all the work. In the mode `HYPERPARAMETER_TUNING`, programs expect two or three, so
//! placeholders stand in front of it. They are left out when a model is imported.

use serde_json::{Value, json};

use crate::error::{ApiError, Result};
use crate::values::text;

/// The image that trains and serves.
pub(crate) const IMAGE: &str = "built-in/automl";
const PLACEHOLDER: &str = "built-in/automl:placeholder";

/// What the containers of a job's candidates have in common.
pub(super) struct Containers<'a> {
    /// The address of the model.
    pub(super) archive: &'a str,
    /// As in the job's report, such as `binary`.
    pub(super) problem: &'a str,
    /// Whether the mode is `HYPERPARAMETER_TUNING`.
    pub(super) is_tuning: bool,
}

impl Containers<'_> {
    /// `member`: the part of the model that answers, if not all do.
    pub(super) fn of(&self, candidate: &str, member: Option<&str>) -> Value {
        let has_classes = matches!(self.problem, "binary" | "multiclass");
        // `AutoMLStep` reads all of these, and the next two.
        let mut variables = json!({
            "MODEL_NAME": candidate,
            "SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT": "text/csv",
            "SAGEMAKER_PROGRAM": "",
            "SAGEMAKER_SUBMIT_DIRECTORY": "",
        });
        if self.problem != "forecast" {
            let more = if has_classes { ",probability,probabilities,labels" } else { "" };
            variables["SAGEMAKER_INFERENCE_SUPPORTED"] = format!("predicted_label{more}").into();
            variables["SAGEMAKER_INFERENCE_OUTPUT"] = "predicted_label".into();
        }
        if let Some(member) = member {
            variables["COHORT_CANDIDATE"] = member.into();
        }
        // On AWS, too, `probability` has another meaning in this mode.
        if self.is_tuning && self.problem == "binary" {
            variables["COHORT_PROBABILITY"] = "positive".into();
        }
        let container = |image: &str, variables: &Value| json!({ "Image": image, "ModelDataUrl": self.archive, "Environment": variables });
        let count = if self.is_tuning { 1 + usize::from(has_classes) } else { 0 };
        let mut all = vec![container(PLACEHOLDER, &json!({})); count];
        all.push(container(IMAGE, &variables));
        all.into()
    }
}

/// The containers of a model without the placeholders. `is_direct`: each is called by itself.
pub(crate) fn working(mut all: Vec<&Value>, is_direct: bool) -> Result<Vec<&Value>> {
    let images = Vec::from_iter(all.iter().map(|one| text(one, "Image")));
    let is_alone = |(at, image): (usize, &&str)| {
        let is_followed = images.get(at + 1).is_some_and(|it| [PLACEHOLDER, IMAGE].contains(it));
        *image == PLACEHOLDER && (is_direct || !is_followed)
    };
    if images.iter().enumerate().any(is_alone) {
        return Err(ApiError::validation(
            "The last container of an AutoML candidate does all the work here, and the others cannot run without it: use all \
             of its InferenceContainers in series, or only the last.",
        ));
    }
    all.retain(|one| one["Image"] != PLACEHOLDER);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::values::items;

    #[test]
    fn only_the_last_container_of_a_candidate_runs() {
        let own = json!({ "Image": "mine" });
        for (problem, is_tuning, count) in
            [("binary", true, 3), ("regression", true, 2), ("multiclass", false, 1)]
        {
            let all = Containers { archive: "s3://b/model", problem, is_tuning }.of("best", None);
            let all = items(&all);
            let (last, others) = all.split_last().expect("a container");
            assert_eq!(all.len(), count);
            assert_eq!(last["Environment"]["COHORT_PROBABILITY"].is_string(), problem == "binary");
            let chain = [&own].into_iter().chain(all).collect();
            assert_eq!(working(chain, false), Ok(vec![&own, last]));
            assert_eq!(working(all.iter().collect(), true).is_err(), is_tuning);
            assert_eq!(working(others.iter().chain([&own]).collect(), false).is_err(), is_tuning);
        }
    }
}
