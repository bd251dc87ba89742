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
use tables::{Answer, Refusal, Request, Sparse};

use crate::error::LearnError;
use crate::job::Job;
use crate::learner::{Learner, Method, Model, Saved};
use crate::supervised::Head;

/// `factorization-machines`.
pub(crate) struct FactorizationMachines;

impl Method for FactorizationMachines {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::Training::open(job)?))
    }

    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError> {
        let parameters: Parameters = saved.parameters()?;
        parameters.head.check()?;
        if parameters.head.outputs() > 1 {
            return Err("model.json: a factorization machine has at most two classes"
                .to_owned()
                .into());
        }
        let features = parameters.head.preparation.features();
        Ok(Box::new(Factorized {
            bias: saved.tensor("bias", &[1])?[0],
            linear: saved.tensor("linear", &[features])?,
            factors: saved.tensor("factors", &[features, parameters.num_factors])?,
            parameters,
        }))
    }
}

#[derive(Serialize, Deserialize)]
struct Parameters {
    #[serde(flatten)]
    head: Head,
    num_factors: usize,
}

struct Factorized {
    parameters: Parameters,
    bias: f32,
    linear: Vec<f32>,
    factors: Vec<f32>,
}

impl Model for Factorized {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.parameters.head.layout())
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let Parameters { head, num_factors } = &self.parameters;
        let weights = |at: usize| (1.0, self.linear[at], &self.factors[at * num_factors..]);
        head.answer(
            request,
            scores(&head.preparation.sparse(request)?, self.bias, *num_factors, weights),
        )
    }
}

/// The scores of rows. `weights` gives a feature's scale, its linear weight, and a slice that begins with its factors.
fn scores<'a>(
    rows: &Sparse,
    bias: f32,
    factors: usize,
    weights: impl Fn(usize) -> (f32, f32, &'a [f32]),
) -> Vec<f32> {
    let (mut scores, mut total) = (vec![bias; rows.rows], vec![0.0; factors]);
    ops::vectorized!(for (at, score) in scores.iter_mut().enumerate() {
        let (keys, values) = rows.row(at);
        total.fill(0.0);
        for (&key, &value) in keys.iter().zip(values) {
            // Each feature pairs with those before it.
            let (scale, linear, own) = weights(key as usize);
            *score += value * scale * (linear + ops::dot(&total, &own[..factors]));
            ops::add_scaled(&mut total, value * scale, own);
        }
    });
    scores
}
