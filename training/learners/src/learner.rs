//! The interfaces of an algorithm: how it learns, and how its models answer.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use api_job::data_report::ChannelReport;
use api_job::picture::Picture;
use api_job::schema::AlgorithmSchema;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde::de::DeserializeOwned;
use tables::{Answer, Refusal, Request};

use crate::error::LearnError;
use crate::job::Job;
use crate::lanes::Lanes;
use crate::state::Layout;

/// Values by the names of the schema's metrics.
pub type Metrics = BTreeMap<String, f64>;

/// An algorithm.
pub trait Method: Sync {
    /// Its hyperparameters, channels and metrics.
    fn schema(&self) -> AlgorithmSchema;

    /// Reads the data, and checks the hyperparameters against them. Every rank does this, and must find the same.
    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError>;

    /// Rebuilds a trained model.
    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError>;

    /// Converts the model that other software has left in a folder, if there is one.
    fn import(&self, _folder: &Path) -> Result<Option<Trained>, LearnError> {
        Ok(None)
    }
}

/// An algorithm with its data.
///
/// All that changes is in the *state*, a flat buffer that every rank has whole: weights, moments, the best scores so far.
/// A checkpoint holds the state and the number of steps, so all else must follow from these two and the job.
pub trait Learner: Send + Sync {
    /// What was found in each channel, `train` first.
    fn reports(&self) -> Vec<ChannelReport>;

    /// Stands for the contents of all channels that affect the model.
    fn digest(&self) -> String;

    /// The parts of the state.
    fn layout(&self) -> &Layout;

    /// Writes the state before the first step over zeros.
    fn begin(&self, _state: &mut [f32]) -> Result<(), LearnError> {
        Ok(())
    }

    /// The number of steps, at least 1, unless it [is done](Learner::is_done) earlier.
    fn steps(&self) -> u64;

    /// Computes step `step`, counted from 0. Every rank makes the same calls of `lanes`. The state changes only afterwards,
    /// so a step during which a rank is lost can be repeated.
    fn step(&self, state: &[f32], step: u64, lanes: &mut Lanes<'_>)
    -> Result<Step<'_>, LearnError>;

    /// Whether further steps would not help.
    fn is_done(&self, _state: &[f32]) -> bool {
        false
    }

    /// Makes the model, and measures it. `stop.max_steps` can end training after any step.
    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError>;
}

/// What a step has found.
pub struct Step<'a> {
    /// The number of samples, over all lanes.
    pub samples: u64,
    /// Passes over the data after this step.
    pub epoch: f64,
    /// The mean loss, if the step has one. Training fails if it is not finite.
    pub loss: Option<f64>,
    /// Metrics that are logged, such as those of a validation. Most steps have none.
    pub metrics: Metrics,
    /// Changes the state.
    pub apply: Apply<'a>,
}

type Apply<'a> = Box<dyn FnOnce(&mut [f32]) + 'a>;

impl<'a> Step<'a> {
    /// A step without loss and metrics.
    pub fn new(samples: u64, epoch: f64, apply: impl FnOnce(&mut [f32]) + 'a) -> Self {
        Self { samples, epoch, loss: None, metrics: Metrics::new(), apply: Box::new(apply) }
    }
}

/// The result of training.
#[derive(Debug, Default)]
pub struct Trained {
    /// The content of `model.safetensors`. Training fails if a number is not finite.
    pub tensors: Vec<Tensor>,
    /// What else the model needs, for `model.json`.
    pub parameters: serde_json::Value,
    /// The final metrics.
    pub metrics: Metrics,
    /// What the console draws.
    pub pictures: Vec<Picture>,
}

impl Trained {
    /// The bytes of `model.safetensors`.
    pub fn weights(&self) -> Vec<u8> {
        let views = self.tensors.iter().map(|Tensor { name, shape, values }| {
            let view = TensorView::new(Dtype::F32, shape.clone(), bytemuck::cast_slice(values));
            (name, view.expect("the values fill the shape"))
        });
        safetensors::serialize(views, None).expect("plain tensors")
    }
}

/// Numbers of a model.
#[derive(Clone, Debug, PartialEq)]
pub struct Tensor {
    /// Its name.
    pub name: String,
    /// Its extents.
    pub shape: Vec<usize>,
    /// Its elements, row by row.
    pub values: Vec<f32>,
}

impl Tensor {
    /// # Panics
    /// If the values do not fill the shape.
    pub fn new(name: &str, shape: &[usize], values: impl Into<Vec<f32>>) -> Self {
        let values = values.into();
        assert_eq!(values.len(), shape.iter().product::<usize>(), "`{name}` fills its shape");
        Self { name: name.into(), shape: shape.into(), values }
    }
}

/// The files of a trained model. They may come from anywhere.
pub struct Saved<'a> {
    parameters: &'a serde_json::Value,
    weights: SafeTensors<'a>,
}

impl<'a> Saved<'a> {
    /// From [`Trained::parameters`] and the bytes of `model.safetensors`.
    pub fn new(parameters: &'a serde_json::Value, weights: &'a [u8]) -> Result<Self, LearnError> {
        let weights = SafeTensors::deserialize(weights)
            .map_err(|error| format!("model.safetensors is not a safetensors file: {error}"))?;
        Ok(Self { parameters, weights })
    }

    /// What [`Trained::parameters`] was made from.
    pub fn parameters<T: DeserializeOwned>(&self) -> Result<T, LearnError> {
        T::deserialize(self.parameters).map_err(|error| format!("model.json: {error}").into())
    }

    /// The elements of a tensor, which must have this shape.
    pub fn tensor(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, LearnError> {
        let refuse = |problem: String| format!("model.safetensors: tensor `{name}` {problem}");
        let view = self.weights.tensor(name).map_err(|_| refuse("is missing".into()))?;
        if view.dtype() != Dtype::F32 || view.shape() != shape {
            let (dtype, found) = (view.dtype(), view.shape());
            return Err(refuse(format!("is {dtype:?} {found:?}, expected F32 {shape:?}")).into());
        }
        let (quads, _) = view.data().as_chunks::<4>();
        let values: Vec<f32> = quads.iter().map(|&quad| f32::from_le_bytes(quad)).collect();
        match values.iter().find(|value| !value.is_finite()) {
            Some(bad) => Err(refuse(format!("holds {bad}")).into()),
            None => Ok(values),
        }
    }
}

/// A trained model.
pub trait Model: Send {
    /// Answers all records of a request, in their order.
    fn answer(&mut self, request: &Request<'_>) -> Result<Answer, Refusal>;

    /// For a model of tables: how it reads them, and what its answers mean.
    fn layout(&self) -> Option<serde_json::Value> {
        None
    }

    /// The names of the files in which other software reads it.
    fn exports(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Writes one of [`Model::exports`].
    fn export(&self, _name: &str, _output: &mut dyn Write) -> std::io::Result<()> {
        Ok(())
    }
}
