//! What scores mean: the answers to requests, and the metrics.

use api_job::picture::Picture;
use api_job::schema::Direction::{Maximize, Minimize};
use api_job::schema::{Direction, MetricSchema, metric};
use serde::{Deserialize, Serialize};
use tables::{Answer, Field, Preparation, Refusal, Request, Table};

use super::{Data, Sample, Task, logistic};
use crate::error::LearnError;
use crate::lanes::Lanes;
use crate::learner::{Metrics, Trained};
use crate::measures::{Class, Confusion, Errors, Ranking, measure};

/// The metrics `train:…` come from at most this many rows.
const TRAINING_ROWS: u64 = 10_000;

/// The metrics of a task, in the order in which [`Head::grade`] computes them.
fn listed(task: Task) -> &'static [(&'static str, Direction, &'static str)] {
    match task {
        Task::Regression => &[
            ("mse", Minimize, "Regression: the mean squared error"),
            ("rmse", Minimize, "Regression: the root of the mean squared error"),
            ("absolute_loss", Minimize, "Regression: the mean absolute error"),
        ],
        Task::Binary => &[
            ("binary_classification_accuracy", Maximize, "Two classes: the accuracy"),
            ("binary_f_beta", Maximize, "Two classes: the F score of the positive class"),
            ("precision", Maximize, "Two classes: the precision"),
            ("recall", Maximize, "Two classes: the recall"),
            ("roc_auc_score", Maximize, "Two classes: the area under the ROC curve"),
        ],
        Task::Multiclass => &[
            ("multiclass_accuracy", Maximize, "Many classes: the accuracy"),
            ("multiclass_top_k_accuracy", Maximize, "Many classes: the top-k accuracy"),
            ("dcg", Maximize, "Many classes: the discounted cumulative gain"),
            ("macro_f_beta", Maximize, "Many classes: the mean F score of the classes"),
            ("macro_precision", Maximize, "Many classes: the mean precision of the classes"),
            ("macro_recall", Maximize, "Many classes: the mean recall of the classes"),
        ],
    }
}

/// The metrics of some tasks and of a loss, for every channel.
pub(crate) fn metrics(tasks: &[Task], (loss, meaning): (&str, &str)) -> Vec<MetricSchema> {
    let mut all = vec![(loss, Minimize, meaning)];
    all.extend(tasks.iter().flat_map(|&task| listed(task)));
    let sample = format!("up to {TRAINING_ROWS} training rows");
    let mut metrics = Vec::new();
    for (channel, rows) in [("validation", "`validation`"), ("test", "`test`"), ("train", &sample)]
    {
        metrics.extend(all.iter().map(|(name, direction, meaning)| {
            metric(&format!("{channel}:{name}"), *direction, &format!("{meaning}, on {rows}."))
        }));
    }
    metrics
}

/// What a model makes of some rows.
pub(crate) struct Scored {
    /// [`Head::outputs`] for each row: predictions or logits.
    pub scores: Vec<f32>,
    pub labels: Vec<f32>,
    /// The sum of their losses.
    pub loss: f64,
}

/// The settings of the metrics.
pub(crate) struct Grading {
    /// The name of the metric that is the mean of [`Scored::loss`].
    pub loss: Option<&'static str>,
    pub f_beta: f64,
    pub top_k: usize,
}

/// The part of `model.json` that both algorithms have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    pub preparation: Preparation,
    pub predictor_type: Task,
    /// With two classes, a row whose raw score is above it is positive.
    pub threshold: f32,
    /// Whether answers have raw scores instead of probabilities.
    pub raw_scores: bool,
}

impl Head {
    /// Decides at a probability of one half.
    pub fn new(data: &Data) -> Self {
        let preparation = data.train.preparation().clone();
        Self { preparation, predictor_type: data.task, threshold: 0.0, raw_scores: false }
    }

    /// Refuses a `model.json` that contradicts itself.
    pub fn check(&self) -> Result<(), LearnError> {
        match (self.predictor_type, self.preparation.classes().len()) {
            (Task::Regression, _) | (Task::Binary, 2) | (Task::Multiclass, 2..) => Ok(()),
            (_, classes) => {
                Err(format!("model.json: {classes} classes do not fit `predictor_type`").into())
            }
        }
    }

    /// The scores of a row.
    pub fn outputs(&self) -> usize {
        if self.predictor_type == Task::Multiclass { self.preparation.classes().len() } else { 1 }
    }

    fn class(&self, scores: &[f32]) -> usize {
        match scores {
            [score] => usize::from(*score > self.threshold),
            _ => (0..scores.len())
                .fold(0, |best, at| if scores[at] > scores[best] { at } else { best }),
        }
    }

    /// How the model reads tables, and the fields of [`Head::answer`].
    pub fn layout(&self) -> serde_json::Value {
        self.preparation.layout(match self.predictor_type {
            Task::Regression => serde_json::json!({ "kind": "regression", "score": "score" }),
            _ => serde_json::json!({
                "kind": "classification", "class": "predicted_label", "score": "score",
                "classes": self.preparation.classes(),
            }),
        })
    }

    /// The answer for the raw scores of a request's rows.
    pub fn answer(&self, request: &Request<'_>, mut scores: Vec<f32>) -> Result<Answer, Refusal> {
        if self.predictor_type == Task::Regression {
            return request.answer("predictions", &[("score", Field::Numbers(&scores))]);
        }
        let (outputs, mut classes) = (self.outputs(), Vec::new());
        for row in scores.chunks_mut(outputs) {
            classes.push(self.class(row) as u32);
            match row {
                // The answer refuses scores that are not finite.
                _ if self.raw_scores || !row.iter().all(|score| score.is_finite()) => {}
                [score] => *score = logistic(*score, 0.0).1,
                _ => ops::softmax_in_place(row, 1.0),
            }
        }
        let scores =
            if outputs == 1 { Field::Numbers(&scores) } else { Field::Vectors(&scores, outputs) };
        let classes = Field::Classes(&classes, self.preparation.classes());
        // In CSV, SageMaker has the label first.
        request.answer("predictions", &[("predicted_label", classes), ("score", scores)])
    }

    /// The metrics of all channels, and the picture of the last one.
    pub fn conclude(
        &self,
        (data, grading): (&Data, &Grading),
        lanes: &mut Lanes<'_>,
        score: impl Fn(&Table, &[u64]) -> Result<Scored, LearnError> + Sync,
    ) -> Result<Trained, LearnError> {
        let mut trained = Trained::default();
        for (name, table) in data.named() {
            let sample =
                Sample::new(table.rows(), if name == "train" { TRAINING_ROWS } else { u64::MAX });
            let (metrics, picture) =
                self.grade((name, &sample, grading), lanes, &|rows| score(table, rows))?;
            trained.metrics.extend(metrics);
            trained.pictures = vec![picture];
        }
        Ok(trained)
    }

    /// The metrics and the picture of a sample of a channel.
    pub fn grade(
        &self,
        (channel, sample, grading): (&str, &Sample, &Grading),
        lanes: &mut Lanes<'_>,
        score: &(dyn Fn(&[u64]) -> Result<Scored, LearnError> + Sync),
    ) -> Result<(Metrics, Picture), LearnError> {
        let (task, outputs, classes) =
            (self.predictor_type, self.outputs(), self.preparation.classes());
        let rankings = Vec::from_iter((task == Task::Binary).then(Ranking::new));
        let empty =
            ((Errors::new(sample.rows), Confusion::new(classes.len())), (rankings, vec![0.0; 3]));
        let pieces = (sample.rows, ((1 << 20) / outputs as u64).clamp(1, 128));
        let ((errors, confusion), (rankings, sums)) =
            measure(lanes, pieces, empty, |positions, tally| {
                let ((errors, confusion), (rankings, sums)) = tally;
                let Scored { scores, labels, loss } = score(&sample.at(positions.clone()))?;
                if let Some(bad) = scores.iter().find(|score| !score.is_finite()) {
                    let advice = "look for huge values in it, or lower the learning rate";
                    return Err(format!(
                        "a row of channel `{channel}` has the score {bad}: {advice}"
                    )
                    .into());
                }
                sums[0] += loss;
                for ((position, scores), label) in positions.zip(scores.chunks(outputs)).zip(labels)
                {
                    let class = label as usize;
                    match task {
                        Task::Regression => errors.add(position, scores[0], label),
                        Task::Binary => rankings[0].add(scores[0], class == 1),
                        Task::Multiclass => {
                            let before =
                                scores[..class].iter().filter(|it| **it >= scores[class]).count();
                            let rank = before
                                + scores[class..].iter().filter(|it| **it > scores[class]).count();
                            sums[1] += f64::from(u8::from(rank < grading.top_k));
                            sums[2] += 1.0 / libm::log2(rank as f64 + 2.0);
                        }
                    }
                    if task != Task::Regression {
                        confusion.add(self.class(scores), class);
                    }
                }
                Ok(())
            })?;
        let (mean, f_beta) =
            (|at: usize| sums[at] / sample.rows as f64, |it: Class| it.f_beta(grading.f_beta));
        let values = match task {
            Task::Regression => vec![errors.mse(), errors.mse().sqrt(), errors.mae()],
            Task::Binary => {
                let class = confusion.class(1);
                let values =
                    [confusion.accuracy(), f_beta(class), class.precision(), class.recall()];
                values.into_iter().chain(rankings[0].auc()).collect()
            }
            Task::Multiclass => vec![
                confusion.accuracy(),
                mean(1),
                mean(2),
                confusion.macro_mean(f_beta),
                confusion.macro_mean(Class::precision),
                confusion.macro_mean(Class::recall),
            ],
        };
        let named =
            listed(task).iter().map(|it| it.0).zip(values).chain(grading.loss.zip(Some(mean(0))));
        let picture = match task {
            Task::Regression => errors.picture(channel),
            _ => confusion.picture(channel, |class| classes[class].clone()),
        };
        Ok((named.map(|(name, value)| (format!("{channel}:{name}"), value)).collect(), picture))
    }
}
