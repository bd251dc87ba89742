//! Linear Learner: regression and classification by stochastic gradient descent.
//!
//! Several candidates with different hyperparameters are columns of one matrix, so each batch is read once for all.

mod candidates;
mod choice;
mod loss;
mod scorer;
mod settings;
#[cfg(test)]
mod tests;
mod training;
mod update;

use api_job::schema::AlgorithmSchema;
use tables::{Answer, Refusal, Request};

use self::scorer::Scorer;
use crate::error::LearnError;
use crate::job::Job;
use crate::learner::{Learner, Method, Model, Saved};
use crate::supervised::Head;

/// `linear-learner`.
pub(crate) struct LinearLearner;

impl Method for LinearLearner {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError> {
        Ok(Box::new(training::Training::open(job)?))
    }

    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError> {
        let head: Head = saved.parameters()?;
        head.check()?;
        let weights = saved.tensor("weights", &[head.preparation.features(), head.outputs()])?;
        let bias = saved.tensor("bias", &[head.outputs()])?;
        Ok(Box::new(Linear { head, weights, bias }))
    }
}

struct Linear {
    head: Head,
    weights: Vec<f32>,
    bias: Vec<f32>,
}

impl Model for Linear {
    fn layout(&self) -> Option<serde_json::Value> {
        Some(self.head.layout())
    }

    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal> {
        let rows = self.head.preparation.sparse(request)?;
        let (most, outputs) = (1 << 26, self.bias.len());
        if rows.rows.saturating_mul(outputs) > most {
            let found = format!("{} rows with {outputs} scores each are too many", rows.rows);
            return Err(format!("{found}, expected at most {most} scores: send fewer rows").into());
        }
        self.head
            .answer(request, Scorer::new(&self.weights, self.bias.clone(), false).sparse(&rows))
    }
}
