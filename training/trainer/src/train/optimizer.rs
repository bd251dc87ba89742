//! The AdamW and SGD optimisers: their settings, state and per-step constants.

use std::collections::BTreeMap;

use algorithms::ParamTable;
use api::Step;
use api::schema::HyperparameterValue;
use ops::{Device, FlatBuffer, UpdateFormula};
use planner::UpdateRule;

use crate::parallel::ParamSlice;
use crate::state::TrainState;
use crate::train::schedule::{DecayShape, LearningRateSchedule};

/// An optimiser with its settings; [`OptimizerState`] holds its state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Optimizer {
    /// The update rule.
    pub rule: UpdateRule,
    /// The weight decay, applied to the parameters that enable it.
    pub weight_decay: f32,
    /// Largest gradient norm; larger ones are scaled down. 0: no limit.
    pub clip_norm: f64,
    /// Learning rate over steps.
    pub schedule: LearningRateSchedule,
}

/// The optimiser's moments, each as long as the parameters. A moment that the rule does not use is
/// empty.
#[derive(Clone, Debug, Default)]
pub struct OptimizerState {
    /// First moment, or momentum.
    pub m: FlatBuffer,
    /// Second moment.
    pub v: FlatBuffer,
}

impl Optimizer {
    /// Reads the common hyperparameters that every algorithm's schema has; they are resolved, so
    /// each is present and in range.
    pub fn from_hyperparameters(
        values: &BTreeMap<String, HyperparameterValue>,
        total_steps: u64,
    ) -> Self {
        let get_float = |name: &str| match values.get(name) {
            Some(HyperparameterValue::Float(v)) => *v,
            Some(HyperparameterValue::Integer(v)) => *v as f64,
            _ => 0.0,
        };
        let get_string = |name: &str| match values.get(name) {
            Some(HyperparameterValue::Text(v)) => v.as_str(),
            _ => "",
        };

        let rule = UpdateRule::from_hyperparameters(values);
        let shape = match get_string("schedule") {
            "linear" => DecayShape::Linear,
            "cosine" => DecayShape::Cosine,
            _ => DecayShape::Constant,
        };
        let schedule = LearningRateSchedule {
            shape,
            peak: get_float("learning_rate"),
            min_ratio: get_float("min_learning_rate_ratio"),
            warmup_steps: get_float("warmup_steps") as u64,
            total_steps,
        };

        Self {
            rule,
            weight_decay: get_float("weight_decay") as f32,
            clip_norm: get_float("clip_norm"),
            schedule,
        }
    }

    /// Returns a placeholder for a learner (a classical algorithm), which stores its own moments
    /// and applies its own updates.
    pub fn without_moments() -> Self {
        Self {
            rule: UpdateRule::Sgd { momentum: 0.0 },
            ..Self::from_hyperparameters(&BTreeMap::new(), 1)
        }
    }

    /// Creates zeroed moments for `len` parameters.
    pub fn initial_state(&self, len: usize, device: &Device) -> OptimizerState {
        let zeros = || FlatBuffer::zeros(len, device);
        match self.rule.moment_count() {
            0 => OptimizerState::default(),
            1 => OptimizerState { m: zeros(), v: FlatBuffer::default() },
            _ => OptimizerState { m: zeros(), v: zeros() },
        }
    }

    /// Returns the factor that scales a gradient with this norm down to the limit.
    pub fn clip_factor(&self, norm: f64) -> f32 {
        if self.clip_norm > 0.0 && norm > self.clip_norm {
            (self.clip_norm / norm) as f32
        } else {
            1.0
        }
    }

    /// Applies the next step. `gradient` has one buffer per parameter slice, and is multiplied by
    /// `scale` for averaging and clipping.
    pub fn apply(
        &self,
        table: &ParamTable,
        state: &mut TrainState,
        gradient: &[FlatBuffer],
        scale: f32,
    ) {
        assert_eq!(
            state.layout.param_slices(table).count(),
            gradient.len(),
            "a gradient for each part"
        );
        let rate = self.schedule.rate(state.step.0);
        state.step = Step(state.step.0 + 1);

        let bias_correction = |beta: f32| 1.0 - libm::pow(f64::from(beta), state.step.0 as f64);
        let formula = match self.rule {
            UpdateRule::AdamW { beta1, beta2, epsilon } => {
                let rate = (rate / bias_correction(beta1)) as f32;
                let inverse_root = (1.0 / bias_correction(beta2).sqrt()) as f32;
                UpdateFormula::AdamW {
                    step_size: rate,
                    beta1,
                    beta2,
                    inverse_sqrt_correction: inverse_root,
                    epsilon,
                }
            }
            UpdateRule::Sgd { momentum } => {
                UpdateFormula::Sgd { learning_rate: rate as f32, momentum }
            }
        };

        let with_decay = |(part, gradient): (ParamSlice<'_>, &FlatBuffer)| {
            let decay = if part.entry.spec.decay { self.weight_decay } else { 0.0 };
            (gradient.clone(), (1.0 - rate * f64::from(decay)) as f32)
        };
        let parts: Vec<_> =
            state.layout.param_slices(table).zip(gradient).map(with_decay).collect();
        formula.apply(state.buffers_mut(), &parts, scale);
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec};

    use super::*;
    use crate::parallel::StateLayout;

    fn table(len: usize) -> ParamTable {
        let spec = ParamSpec { decay: true, ..ParamSpec::vector("w".into(), len, Init::Zeros) };
        ParamTable::new([vec![spec]])
    }

    fn optimizer(rule: UpdateRule) -> Optimizer {
        let schedule = LearningRateSchedule {
            shape: DecayShape::Constant,
            peak: 0.1,
            min_ratio: 0.0,
            warmup_steps: 0,
            total_steps: 10,
        };
        Optimizer { rule, weight_decay: 0.1, clip_norm: 1.0, schedule }
    }

    fn state(optimizer: &Optimizer, values: &[f32]) -> TrainState {
        let mut state = TrainState::zeroed(StateLayout::from_range(0..values.len()), optimizer);
        state.values = values.to_vec().into();
        state
    }

    #[test]
    fn adamw_follows_its_definition() {
        let rule = UpdateRule::AdamW { beta1: 0.9, beta2: 0.99, epsilon: 1e-8 };
        let adam = optimizer(rule);
        let mut state = state(&adam, &[1.0, -2.0]);
        let mut m = [0f64; 2];
        let mut v = [0f64; 2];
        let mut expected = [1.0f64, -2.0];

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
        let sgd = optimizer(UpdateRule::Sgd { momentum: 0.5 });
        let mut state = state(&sgd, &[1.0]);
        sgd.apply(&table(1), &mut state, &[vec![1.0].into()], 0.5);
        assert!((state.values.read()[0] - (0.99 - 0.05)).abs() < 1e-6);
        assert_eq!((sgd.clip_factor(0.5), sgd.clip_factor(4.0)), (1.0, 0.25));
    }
}
