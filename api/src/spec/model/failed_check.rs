//! The mark of a model that failed its quality check. Such a model can still be deployed, but
//! never without a warning.

use std::collections::BTreeMap;
use std::fmt::Display;

use super::ModelArtifact;

/// A training program marks its model by saving this file in the model's folder. The file holds the
/// reason.
pub const FAILED_CHECK_FILE: &str = "failed-check.txt";
/// The metric with which AutoML reports the verdict of its check.
pub const CHECKED_GAIN_METRIC: &str = "checked_gain";

impl ModelArtifact {
    /// Returns why the model, or one of its containers, failed its quality check.
    pub fn failed_check_reason(&self) -> Option<String> {
        let container_reason = || {
            self.chain.as_ref()?.containers.iter().find_map(|container| {
                let reason = container.artifact.failed_check_reason()?;
                Some(format!("container `{}`: {reason}", container.name))
            })
        };

        self.failed_check.clone().or_else(|| legacy_reason(&self.metrics)).or_else(container_reason)
    }

    /// Returns the warning for anyone who uses this model, if it failed its quality check.
    pub fn failed_check_warning(&self, model_id: impl Display) -> Option<String> {
        Some(format!("model `{model_id}` failed its check: {}", self.failed_check_reason()?))
    }
}

/// Judges an AutoML model of a release that wrote no [`FAILED_CHECK_FILE`], by that release's limits.
fn legacy_reason(metrics: &BTreeMap<String, f64>) -> Option<String> {
    if metrics.contains_key(CHECKED_GAIN_METRIC) {
        return None;
    }

    let metric = metrics.keys().find_map(|name| name.strip_prefix("gain:"))?;
    let gain = metrics.get("gain")?;
    let score = metrics.get("score")?;
    let baseline = metrics.get("baseline")?;

    let is_forecast = metrics.contains_key("test:wape");
    let min_gain = if is_forecast { -0.1 } else { 0.01 };
    (*gain < min_gain).then(|| {
        format!("its test {metric} of {score} is not clearly better than the baseline's {baseline}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason_for(gain: f64, other_metric: &str) -> Option<String> {
        let metrics = [
            ("gain", gain),
            ("gain:mae", gain),
            ("score", 9.0),
            ("baseline", 8.5),
            (other_metric, 0.5),
        ];
        let metrics = metrics.map(|(name, value)| (name.to_owned(), value)).into();
        ModelArtifact { metrics, ..ModelArtifact::default() }.failed_check_reason()
    }

    #[test]
    fn models_of_earlier_releases_are_judged_by_their_gain() {
        assert_eq!(
            reason_for(-0.06, "test:r2").as_deref(),
            Some("its test mae of 9 is not clearly better than the baseline's 8.5")
        );
        assert_eq!(reason_for(0.2, "test:r2"), None);
        assert_eq!(reason_for(-0.06, "test:wape"), None, "a forecast may trail its baseline");
        assert_eq!(reason_for(0.005, CHECKED_GAIN_METRIC), None, "the job has made the check");
    }
}
