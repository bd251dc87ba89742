//! Factorization Machines (Rendle, 2010): a linear model, plus the dot product of two vectors for each pair of features.
//!
//! Training is stochastic variational inference, so the penalties are learned from the data and need no tuning.

mod gradient;
mod settings;
#[cfg(test)]
mod tests;
mod training;
mod update;

use api_job::schema::AlgorithmSchema;
use serde::{Deserialize, Serialize};
use tables::{EncodedResponse, InferenceError, InferenceRequest, SparseRows};

use crate::error::LearnError;
use crate::job::JobContext;
use crate::learner::{Learner, LearningAlgorithm, Model, SavedModel};
use crate::supervised::PredictionHead;

/// The `factorization-machines` algorithm.
pub(crate) struct FactorizationMachines;

impl LearningAlgorithm for FactorizationMachines {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn can_stream(&self, _channel: &str) -> bool {
        true
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::FactorizationLearner::open(job)?))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        let parameters: FactorizationConfig = saved.parameters()?;
        parameters.head.validate()?;
        if parameters.head.output_count() > 1 {
            return Err("model.json: a factorization machine has at most two classes"
                .to_owned()
                .into());
        }

        let features = parameters.head.preparation.features();
        Ok(Box::new(FactorizationModel {
            bias: saved.tensor("bias", &[1])?[0],
            linear: saved.tensor("linear", &[features])?,
            factors: saved.tensor("factors", &[features, parameters.num_factors])?,
            parameters,
        }))
    }
}

#[derive(Serialize, Deserialize)]
struct FactorizationConfig {
    #[serde(flatten)]
    head: PredictionHead,
    num_factors: usize,
}

struct FactorizationModel {
    parameters: FactorizationConfig,
    bias: f32,
    linear: Vec<f32>,
    factors: Vec<f32>,
}

impl Model for FactorizationModel {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.parameters.head.layout())
    }

    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError> {
        let FactorizationConfig { head, num_factors } = &self.parameters;
        // The scale is 1, because the saved weights already include the normalization.
        let weights =
            |feature: usize| (1.0, self.linear[feature], &self.factors[feature * num_factors..]);
        head.build_response(
            request,
            score_rows(&head.preparation.parse_sparse(request)?, self.bias, *num_factors, weights),
        )
    }
}

/// Scores each row. `weights` returns a feature's scale, its linear weight, and a slice that starts
/// with its factors.
fn score_rows<'a>(
    rows: &SparseRows,
    bias: f32,
    factors: usize,
    weights: impl Fn(usize) -> (f32, f32, &'a [f32]),
) -> Vec<f32> {
    let mut scores = vec![bias; rows.rows];
    let mut factor_sum = vec![0.0; factors];
    ops::vectorized!(for (row, score) in scores.iter_mut().enumerate() {
        let (keys, values) = rows.row(row);
        factor_sum.fill(0.0);
        for (&key, &value) in keys.iter().zip(values) {
            // Pair each feature with the sum of those before it.
            let (scale, linear, feature_factors) = weights(key as usize);
            *score += value * scale * (linear + ops::dot(&factor_sum, &feature_factors[..factors]));
            ops::add_scaled(&mut factor_sum, value * scale, feature_factors);
        }
    });
    scores
}
