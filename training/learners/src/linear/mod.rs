//! Linear Learner: regression and classification by stochastic gradient descent.
//!
//! Several *candidates* (models with different hyperparameters) train together as columns of one
//! weight matrix, so they share the cost of reading each batch.

mod candidates;
mod loss;
mod scorer;
mod selection;
mod settings;
#[cfg(test)]
mod tests;
mod training;
mod update;

use api_job::schema::AlgorithmSchema;
use tables::{EncodedResponse, InferenceError, InferenceRequest};

use self::scorer::LinearScorer;
use crate::error::LearnError;
use crate::job::JobContext;
use crate::learner::{Learner, LearningAlgorithm, Model, SavedModel};
use crate::supervised::PredictionHead;

/// The `linear-learner` algorithm.
pub(crate) struct LinearLearner;

impl LearningAlgorithm for LinearLearner {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn can_stream(&self, _channel: &str) -> bool {
        true
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::LinearTrainer::open(job)?))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        let head: PredictionHead = saved.parameters()?;
        head.validate()?;
        let weights =
            saved.tensor("weights", &[head.preparation.features(), head.output_count()])?;
        let bias = saved.tensor("bias", &[head.output_count()])?;
        Ok(Box::new(LinearModel { head, weights, bias }))
    }
}

struct LinearModel {
    head: PredictionHead,
    weights: Vec<f32>,
    bias: Vec<f32>,
}

impl Model for LinearModel {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.head.layout())
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let rows = self.head.preparation.parse_sparse(request)?;
        let max_scores = 1 << 26;
        let outputs = self.bias.len();
        if rows.rows.saturating_mul(outputs) > max_scores {
            let problem = format!("{} rows with {outputs} scores each are too many", rows.rows);
            return Err(format!(
                "{problem}, expected at most {max_scores} scores: send fewer rows"
            )
            .into());
        }

        // The rows are sparse, so the scorer's `is_dense` flag is false.
        self.head.build_response(
            request,
            LinearScorer::new(&self.weights, self.bias.clone(), false).score_sparse(&rows),
        )
    }
}
