//! The optimizer's update rule, which decides how much state each parameter needs.

use std::collections::BTreeMap;

use api::schema::HyperparameterValue;

/// An optimizer and its hyperparameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum UpdateRule {
    /// Adam with decoupled weight decay (Loshchilov and Hutter, 2019).
    AdamW {
        /// Decay of the first moment.
        beta1: f32,
        /// Decay of the second moment.
        beta2: f32,
        /// Added to the square root of the second moment.
        epsilon: f32,
    },
    /// Stochastic gradient descent with heavy-ball momentum (0: none).
    Sgd {
        /// The fraction of the previous update that carries over.
        momentum: f32,
    },
}

impl UpdateRule {
    /// Reads the rule from resolved hyperparameters.
    pub fn from_hyperparameters(values: &BTreeMap<String, HyperparameterValue>) -> Self {
        let get_float = |name: &str| match values.get(name) {
            Some(HyperparameterValue::Float(v)) => *v,
            Some(HyperparameterValue::Integer(v)) => *v as f64,
            _ => 0.0,
        };
        let get_string = |name: &str| match values.get(name) {
            Some(HyperparameterValue::Text(v)) => v.as_str(),
            _ => "",
        };

        if get_string("optimizer") == "sgd" {
            UpdateRule::Sgd { momentum: get_float("momentum") as f32 }
        } else {
            UpdateRule::AdamW {
                beta1: get_float("beta1") as f32,
                beta2: get_float("beta2") as f32,
                epsilon: get_float("epsilon") as f32,
            }
        }
    }

    /// Returns the number of moments stored per parameter.
    pub fn moment_count(self) -> usize {
        match self {
            Self::AdamW { .. } => 2,
            Self::Sgd { momentum } if momentum > 0.0 => 1,
            Self::Sgd { .. } => 0,
        }
    }
}
