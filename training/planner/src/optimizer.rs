//! The optimizer's update rule, which decides how much state each parameter needs.

use std::collections::BTreeMap;

use api::schema::Value;

/// Which rule.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rule {
    /// Adam with decoupled weight decay (Loshchilov and Hutter, 2019).
    AdamW {
        /// Decay of the first moment.
        beta1: f32,
        /// Decay of the second moment.
        beta2: f32,
        /// Added to the root of the second moment.
        epsilon: f32,
    },
    /// Stochastic gradient descent with heavy-ball momentum (0: none).
    Sgd {
        /// Share of the last update that is kept.
        momentum: f32,
    },
}

impl Rule {
    /// Reads the rule from resolved hyperparameters.
    pub fn from_hyperparameters(values: &BTreeMap<String, Value>) -> Self {
        let float = |name: &str| match values.get(name) {
            Some(Value::Float(v)) => *v,
            Some(Value::Integer(v)) => *v as f64,
            _ => 0.0,
        };
        let text = |name: &str| match values.get(name) {
            Some(Value::Text(v)) => v.as_str(),
            _ => "",
        };

        if text("optimizer") == "sgd" {
            Rule::Sgd { momentum: float("momentum") as f32 }
        } else {
            Rule::AdamW {
                beta1: float("beta1") as f32,
                beta2: float("beta2") as f32,
                epsilon: float("epsilon") as f32,
            }
        }
    }

    /// The number of moments that the optimizer keeps for each parameter.
    pub fn moment_count(self) -> usize {
        match self {
            Self::AdamW { .. } => 2,
            Self::Sgd { momentum } if momentum > 0.0 => 1,
            Self::Sgd { .. } => 0,
        }
    }
}
