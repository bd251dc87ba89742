//! Code shared by Linear Learner and Factorization Machines. Both learn to score labelled rows, in
//! mini-batches.

mod head;
mod plan;
mod sparse_sums;
mod statistics;

use api_job::data_report::ChannelReport;
use api_job::schema::{ChannelSchema, channel};
use serde::{Deserialize, Serialize};
use tables::{Table, TargetKind};

pub(crate) use self::head::{MetricSettings, PredictionHead, ScoredRows, metric_schemas};
pub(crate) use self::plan::{MiniBatch, RowSample, StepPhase, StepSchedule};
pub(crate) use self::sparse_sums::SparseSums;
pub(crate) use self::statistics::FeatureStatistics;
use crate::error::LearnError;
use crate::job::JobContext;

/// The hyperparameter `predictor_type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PredictionTask {
    #[serde(rename = "regressor")]
    Regression,
    #[serde(rename = "binary_classifier")]
    Binary,
    #[serde(rename = "multiclass_classifier")]
    Multiclass,
}

/// A job's input tables.
pub(crate) struct SupervisedData {
    pub task: PredictionTask,
    pub train: Table,
    pub validation: Option<Table>,
    pub test: Option<Table>,
}

impl SupervisedData {
    /// Returns the channel schemas. `validation_description` says how the algorithm uses that
    /// channel.
    pub fn channel_schemas(validation_description: &str) -> Vec<ChannelSchema> {
        vec![
            channel("train", tables::CONTENT_TYPES, "Rows with labels."),
            channel("validation", tables::CONTENT_TYPES, validation_description),
            channel("test", tables::CONTENT_TYPES, "Rows on which the final model is evaluated."),
        ]
    }

    /// Opens the job's channels. `class_count` applies only to multiclass tasks.
    pub fn open(
        job: &JobContext<'_>,
        task: PredictionTask,
        class_count: Option<usize>,
    ) -> Result<Self, LearnError> {
        let target = match task {
            PredictionTask::Regression => TargetKind::Number,
            PredictionTask::Binary => TargetKind::Classes(Some(2)),
            PredictionTask::Multiclass => TargetKind::Classes(class_count),
        };

        let train = job.open_train_table(target)?;
        if train.class_rows().contains(&train.rows()) {
            let problem =
                "all rows of channel `train` have the same label, expected two or more classes";
            return Err(format!("{problem}: check which column is the label").into());
        }

        let validation = job.open_held_out_table("validation", &train)?;
        let test = job.open_held_out_table("test", &train)?;
        Ok(Self { task, train, validation, test })
    }

    /// Returns each table with its channel name, `train` first.
    pub fn named_tables(&self) -> impl Iterator<Item = (&'static str, &Table)> {
        let tables = [Some(&self.train), self.validation.as_ref(), self.test.as_ref()];
        ["train", "validation", "test"]
            .into_iter()
            .zip(tables)
            .filter_map(|(name, table)| Some((name, table?)))
    }

    pub fn reports(&self) -> Vec<ChannelReport> {
        self.named_tables().map(|(_, table)| table.report()).collect()
    }

    /// Returns the mean number of nonzero values per training row, at least 1.
    pub fn mean_nonzeros_per_row(&self) -> f64 {
        (self.train.nonzeros() as f64 / self.train.rows() as f64).max(1.0)
    }

    /// Returns whether rows are faster to process in dense form than in sparse form.
    pub fn is_dense(&self) -> bool {
        5.0 * self.mean_nonzeros_per_row() > self.train.features() as f64
    }

    /// Rejects a model with more than 2^28 weights.
    pub fn check_model_size(
        &self,
        weights_per_feature: usize,
        advice: &str,
    ) -> Result<(), LearnError> {
        let features = self.train.features();
        let max_weights = 1_usize << 28;
        if features.saturating_mul(weights_per_feature) > max_weights {
            let model_size = format!("{features} features with {weights_per_feature} weights each");
            return Err(format!(
                "{model_size} are too many, expected at most {max_weights} weights: {advice}"
            )
            .into());
        }
        Ok(())
    }
}

/// Returns the logistic loss and its gradient for a label of 0 or 1. Compiles to branch-free code.
#[inline(always)]
pub(crate) fn logistic_loss(score: f32, label: f32) -> (f32, f32) {
    let exp_neg_abs = ops::exp(-score.abs().min(40.0));
    // Compute ln(1 + exp_neg_abs) from the series for 2 artanh(z).
    let z = exp_neg_abs / (2.0 + exp_neg_abs);
    let square = if z < 1e-5 { 0.0 } else { z } * z;
    let terms = [11.0, 9.0, 7.0, 5.0, 3.0, 1.0_f32].iter();
    let log_term = 2.0 * z * terms.fold(1.0 / 13.0, |sum, odd| sum * square + 1.0 / odd);

    let (positive_part, numerator) = if score < 0.0 { (0.0, exp_neg_abs) } else { (score, 1.0) };
    (positive_part - score * label + log_term, numerator / (1.0 + exp_neg_abs) - label)
}

#[cfg(test)]
mod tests {
    #[test]
    fn logistic_loss_matches_f64_reference() {
        for score in (-600..600).map(|tenths| tenths as f32 / 10.0) {
            let (loss, gradient) = super::logistic_loss(score, 0.0);
            let exp_score = f64::from(score).exp();
            assert!(
                (f64::from(loss) - exp_score.ln_1p()).abs() < 3e-7 * exp_score.ln_1p() + 1e-17,
                "{score}"
            );
            assert!((f64::from(gradient) - exp_score / (1.0 + exp_score)).abs() < 2e-7, "{score}");
        }
        assert!(super::logistic_loss(f32::NAN, 1.0).0.is_nan());
    }
}
