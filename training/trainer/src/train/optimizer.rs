//! The settings and the state of AdamW and SGD, and the constants of each step.

use std::collections::BTreeMap;

use algorithms::Table;
use api::Step;
use api::schema::Value;
use ops::{Flat, Formula};
use planner::Rule;

use crate::parallel::Part;
use crate::state::TrainState;
use crate::train::schedule::{Schedule, Shape};

/// An optimiser with its settings; [`OptimizerState`] holds its state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Optimizer {
    /// Which rule.
    pub rule: Rule,
    /// Weight decay, for parameters that ask for it.
    pub weight_decay: f32,
    /// Largest gradient norm; larger ones are scaled down. 0: no limit.
    pub clip_norm: f64,
    /// Learning rate over steps.
    pub schedule: Schedule,
}

/// Moments, one buffer each of the parameters' length; empty where the rule has none.
#[derive(Clone, Debug, Default)]
pub struct OptimizerState {
    /// First moment, or momentum.
    pub m: Flat,
    /// Second moment.
    pub v: Flat,
}

impl Optimizer {
    /// Reads the common hyperparameters that every algorithm's schema has; they are resolved, so
    /// each is present and in range.
    pub fn from_hyperparameters(values: &BTreeMap<String, Value>, total_steps: u64) -> Self {
        let float = |name: &str| match values.get(name) {
            Some(Value::Float(v)) => *v,
            Some(Value::Integer(v)) => *v as f64,
            _ => 0.0,
        };
        let text = |name: &str| match values.get(name) {
            Some(Value::Text(v)) => v.as_str(),
            _ => "",
        };
        let rule = Rule::from_hyperparameters(values);
        let shape = match text("schedule") {
            "linear" => Shape::Linear,
            "cosine" => Shape::Cosine,
            _ => Shape::Constant,
        };
        let schedule = Schedule {
            shape,
            peak: float("learning_rate"),
            min_ratio: float("min_learning_rate_ratio"),
            warmup: float("warmup_steps") as u64,
            total: total_steps,
        };
        Self {
            rule,
            weight_decay: float("weight_decay") as f32,
            clip_norm: float("clip_norm"),
            schedule,
        }
    }

    /// For a learner, which has its moments in its own state and updates it by itself.
    pub fn without_moments() -> Self {
        Self {
            rule: Rule::Sgd { momentum: 0.0 },
            ..Self::from_hyperparameters(&BTreeMap::new(), 1)
        }
    }

    /// Moments for `len` parameters, all 0.
    pub fn initial_state(&self, len: usize) -> OptimizerState {
        let zeros = || Flat::from(vec![0.0; len]);
        match self.rule.moment_count() {
            0 => OptimizerState::default(),
            1 => OptimizerState { m: zeros(), v: Flat::default() },
            _ => OptimizerState { m: zeros(), v: zeros() },
        }
    }

    /// Factor that brings a gradient of this norm within the limit.
    pub fn clip_factor(&self, norm: f64) -> f32 {
        if self.clip_norm > 0.0 && norm > self.clip_norm {
            (self.clip_norm / norm) as f32
        } else {
            1.0
        }
    }

    /// Applies the step that follows. `gradient` has a buffer for each part of the state; it is multiplied by `scale`
    /// (for the mean, and for clipping) on the way.
    pub fn apply(&self, table: &Table, state: &mut TrainState, gradient: &[Flat], scale: f32) {
        assert_eq!(state.layout.parts(table).count(), gradient.len(), "a gradient for each part");
        let rate = self.schedule.rate(state.step.0);
        state.step = Step(state.step.0 + 1);
        let correction = |beta: f32| 1.0 - libm::pow(f64::from(beta), state.step.0 as f64);
        let formula = match self.rule {
            Rule::AdamW { beta1, beta2, epsilon } => {
                let rate = (rate / correction(beta1)) as f32;
                let inverse_root = (1.0 / correction(beta2).sqrt()) as f32;
                Formula::AdamW { rate, beta1, beta2, inverse_root, epsilon }
            }
            Rule::Sgd { momentum } => Formula::Sgd { rate: rate as f32, momentum },
        };
        let with_decay = |(part, gradient): (Part<'_>, &Flat)| {
            let decay = if part.entry.spec.decay { self.weight_decay } else { 0.0 };
            (gradient.clone(), (1.0 - rate * f64::from(decay)) as f32)
        };
        let parts: Vec<_> = state.layout.parts(table).zip(gradient).map(with_decay).collect();
        formula.apply(state.buffers_mut(), &parts, scale);
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec};

    use super::*;
    use crate::parallel::Layout;

    fn table(len: usize) -> Table {
        let spec = ParamSpec { decay: true, ..ParamSpec::vector("w".into(), len, Init::Zeros) };
        Table::new([vec![spec]])
    }

    fn optimizer(rule: Rule) -> Optimizer {
        let schedule =
            Schedule { shape: Shape::Constant, peak: 0.1, min_ratio: 0.0, warmup: 0, total: 10 };
        Optimizer { rule, weight_decay: 0.1, clip_norm: 1.0, schedule }
    }

    fn state(optimizer: &Optimizer, values: &[f32]) -> TrainState {
        let mut state = TrainState::blank(Layout::of(0..values.len()), optimizer);
        state.values = values.to_vec().into();
        state
    }

    #[test]
    fn adamw_follows_its_definition() {
        let rule = Rule::AdamW { beta1: 0.9, beta2: 0.99, epsilon: 1e-8 };
        let adam = optimizer(rule);
        let mut state = state(&adam, &[1.0, -2.0]);
        let (mut m, mut v, mut expected) = ([0f64; 2], [0f64; 2], [1.0f64, -2.0]);
        for step in 0..5u16 {
            let g = [0.5 - f32::from(step) * 0.2, 0.3];
            adam.apply(&table(2), &mut state, &[g.to_vec().into()], 1.0);
            for i in 0..2 {
                let g = f64::from(g[i]);
                m[i] = 0.9 * m[i] + 0.1 * g;
                v[i] = 0.99 * v[i] + 0.01 * g * g;
                let t = f64::from(step + 1);
                let m_hat = m[i] / (1.0 - 0.9f64.powf(t));
                let v_hat = v[i] / (1.0 - 0.99f64.powf(t));
                expected[i] *= 1.0 - 0.1 * 0.1;
                expected[i] -= 0.1 * m_hat / (v_hat.sqrt() + 1e-8);
            }
        }
        for i in 0..2 {
            assert!((f64::from(state.values.read()[i]) - expected[i]).abs() < 1e-5, "{expected:?}");
        }
    }

    #[test]
    fn sgd_with_momentum_follows_its_definition() {
        let sgd = optimizer(Rule::Sgd { momentum: 0.5 });
        let mut state = state(&sgd, &[1.0]);
        sgd.apply(&table(1), &mut state, &[vec![1.0].into()], 0.5);
        assert!((state.values.read()[0] - (0.99 - 0.05)).abs() < 1e-6);
        assert_eq!((sgd.clip_factor(0.5), sgd.clip_factor(4.0)), (1.0, 0.25));
    }
}
