//! What Linear Learner and Factorization Machines share: both learn scores for labelled rows, in mini-batches.

mod head;
mod plan;
mod statistics;
mod touched;

use api_job::data_report::ChannelReport;
use api_job::schema::{ChannelSchema, channel};
use serde::{Deserialize, Serialize};
use tables::{Table, Target};

pub(crate) use self::head::{Grading, Head, Scored, metrics};
pub(crate) use self::plan::{Batch, Phase, Plan, Sample};
pub(crate) use self::statistics::Statistics;
pub(crate) use self::touched::Touched;
use crate::error::LearnError;
use crate::job::Job;

/// The hyperparameter `predictor_type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Task {
    #[serde(rename = "regressor")]
    Regression,
    #[serde(rename = "binary_classifier")]
    Binary,
    #[serde(rename = "multiclass_classifier")]
    Multiclass,
}

/// The tables of a job.
pub(crate) struct Data {
    pub task: Task,
    pub train: Table,
    pub validation: Option<Table>,
    pub test: Option<Table>,
}

impl Data {
    /// `validation` says what the algorithm does with that channel.
    pub fn channels(validation: &str) -> Vec<ChannelSchema> {
        vec![
            channel("train", tables::CONTENT_TYPES, "Rows with labels."),
            channel("validation", tables::CONTENT_TYPES, validation),
            channel("test", tables::CONTENT_TYPES, "Rows on which the final model is measured."),
        ]
    }

    /// `classes` counts only for many classes.
    pub fn open(job: &Job<'_>, task: Task, classes: Option<usize>) -> Result<Self, LearnError> {
        let target = match task {
            Task::Regression => Target::Number,
            Task::Binary => Target::Classes(Some(2)),
            Task::Multiclass => Target::Classes(classes),
        };
        let train = Table::open(&job.train()?, &job.settings()?, target)?;
        if train.class_rows().contains(&train.rows()) {
            let problem =
                "all rows of channel `train` have the same label, expected two or more classes";
            return Err(format!("{problem}: check which column is the label").into());
        }
        let open = |name| job.channel(name).map(|it| Table::open_like(&it, train.preparation()));
        let (validation, test) = (open("validation").transpose()?, open("test").transpose()?);
        Ok(Self { task, train, validation, test })
    }

    /// The tables with the names of their channels, `train` first.
    pub fn named(&self) -> impl Iterator<Item = (&'static str, &Table)> {
        let all = [Some(&self.train), self.validation.as_ref(), self.test.as_ref()];
        ["train", "validation", "test"]
            .into_iter()
            .zip(all)
            .filter_map(|(name, it)| Some((name, it?)))
    }

    pub fn reports(&self) -> Vec<ChannelReport> {
        self.named().map(|(_, table)| table.report()).collect()
    }

    /// The mean number of values in a training row that are not 0; at least 1.
    pub fn row_length(&self) -> f64 {
        (self.train.nonzeros() as f64 / self.train.rows() as f64).max(1.0)
    }

    /// Whether it is faster to read the zeros of the rows, too.
    pub fn is_dense(&self) -> bool {
        5.0 * self.row_length() > self.train.features() as f64
    }

    /// Refuses a model with more than 2^28 weights.
    pub fn check_size(&self, per_feature: usize, advice: &str) -> Result<(), LearnError> {
        let (features, most) = (self.train.features(), 1_usize << 28);
        if features.saturating_mul(per_feature) > most {
            let found = format!("{features} features with {per_feature} weights each");
            return Err(
                format!("{found} are too many, expected at most {most} weights: {advice}").into()
            );
        }
        Ok(())
    }
}

/// The logistic loss of a score and its slope, for a label of 0 or 1. It has no branch.
#[inline(always)]
pub(crate) fn logistic(score: f32, label: f32) -> (f32, f32) {
    let small = ops::exp(-score.abs().min(40.0));
    // ln(1 + small), by the series of 2 artanh.
    let z = small / (2.0 + small);
    let square = if z < 1e-5 { 0.0 } else { z } * z;
    let terms = [11.0, 9.0, 7.0, 5.0, 3.0, 1.0_f32].iter();
    let log = 2.0 * z * terms.fold(1.0 / 13.0, |sum, odd| sum * square + 1.0 / odd);
    let (above, share) = if score < 0.0 { (0.0, small) } else { (score, 1.0) };
    (above - score * label + log, share / (1.0 + small) - label)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_logistic_loss_is_exact() {
        for score in (-600..600).map(|at| at as f32 / 10.0) {
            let (loss, slope) = super::logistic(score, 0.0);
            let power = f64::from(score).exp();
            assert!(
                (f64::from(loss) - power.ln_1p()).abs() < 3e-7 * power.ln_1p() + 1e-17,
                "{score}"
            );
            assert!((f64::from(slope) - power / (1.0 + power)).abs() < 2e-7, "{score}");
        }
        assert!(super::logistic(f32::NAN, 1.0).0.is_nan());
    }
}
