//! The traits that a built-in algorithm implements, for training and for serving.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use api_job::chart::ModelChart;
use api_job::data_report::ChannelReport;
use api_job::schema::AlgorithmSchema;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};
use serde::de::DeserializeOwned;
use tables::{EncodedResponse, InferenceError, InferenceRequest, Table};

use crate::error::LearnError;
use crate::job::JobContext;
use crate::lanes::LaneExecutor;
use crate::state::StateLayout;

/// Metric values, keyed by their names in the algorithm's schema.
pub type Metrics = BTreeMap<String, f64>;

/// A built-in algorithm, which creates learners and loads trained models.
pub trait LearningAlgorithm: Sync {
    /// Returns the algorithm's hyperparameters, channels and metrics.
    fn schema(&self) -> AlgorithmSchema;

    /// Returns whether the channel is a table that can be divided among the ranks.
    fn can_stream(&self, _channel: &str) -> bool {
        false
    }

    /// Reads the data and validates the hyperparameters against it. Every rank calls this and must
    /// get the same result.
    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError>;

    /// Rebuilds a trained model.
    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError>;

    /// Imports a third-party model from a folder, if it contains one.
    fn import(&self, _folder: &Path) -> Result<Option<TrainedModel>, LearnError> {
        Ok(None)
    }
}

/// An algorithm bound to its training data.
///
/// Everything mutable lives in the *state*: a flat buffer, replicated on every rank, with the
/// weights, optimizer moments and best scores so far. A checkpoint holds only the state and the
/// step count, so everything else must be derivable from those and the job.
pub trait Learner: Send + Sync {
    /// Returns a data report for each channel, `train` first.
    fn reports(&self) -> Vec<ChannelReport>;

    /// Returns a digest of all channels that affect the model.
    fn digest(&self) -> String;

    /// Returns the tables in which each lane reads its own partition. The caller must
    /// [load](Table::load_partitions) a rank's partitions before `step` and `finish`.
    fn partitioned_tables(&self) -> Vec<&Table> {
        Vec::new()
    }

    /// Returns the named parts of the state.
    fn layout(&self) -> &StateLayout;

    /// Initializes the zero-filled state before the first step.
    fn initialize_state(&self, _state: &mut [f32]) -> Result<(), LearnError> {
        Ok(())
    }

    /// Returns the number of steps, at least 1. Training stops earlier if the learner [is
    /// done](Learner::is_done).
    fn total_steps(&self) -> u64;

    /// Computes the zero-based step `step`. `lanes` splits the work across ranks, and every rank
    /// must make the same calls on it. The state is only updated afterwards, so a step can be
    /// retried if a rank is lost.
    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError>;

    /// Returns whether training should stop early.
    fn is_done(&self, _state: &[f32]) -> bool {
        false
    }

    /// Builds and evaluates the model. This must work after any step, because `stop.max_steps` can
    /// end training there.
    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError>;
}

/// The result of one step, including its deferred state update.
pub struct StepOutcome<'a> {
    /// The number of samples, over all lanes.
    pub samples: u64,
    /// Passes over the data after this step.
    pub epoch: f64,
    /// The mean loss, if the step has one. Training fails if it is not finite.
    pub loss: Option<f64>,
    /// Metrics to log, such as validation results. Most steps have none.
    pub metrics: Metrics,
    /// Applies the step's update to the state.
    pub apply: StateUpdate<'a>,
}

type StateUpdate<'a> = Box<dyn FnOnce(&mut [f32]) + 'a>;

impl<'a> StepOutcome<'a> {
    /// Creates an outcome with no loss or metrics.
    pub fn new(samples: u64, epoch: f64, apply: impl FnOnce(&mut [f32]) + 'a) -> Self {
        Self { samples, epoch, loss: None, metrics: Metrics::new(), apply: Box::new(apply) }
    }
}

/// The result of training.
#[derive(Debug, Default)]
pub struct TrainedModel {
    /// The contents of `model.safetensors`. Training fails if any value is not finite.
    pub tensors: Vec<Tensor>,
    /// The model's other settings, stored in `model.json`.
    pub parameters: serde_json::Value,
    /// The final metrics.
    pub metrics: Metrics,
    /// Charts for the web console.
    pub charts: Vec<ModelChart>,
}

impl TrainedModel {
    /// Serializes the tensors as `model.safetensors`.
    pub fn to_safetensors(&self) -> Vec<u8> {
        let views = self.tensors.iter().map(|Tensor { name, shape, values }| {
            let view = TensorView::new(Dtype::F32, shape.clone(), bytemuck::cast_slice(values));
            (name, view.expect("the values fill the shape"))
        });
        safetensors::serialize(views, None).expect("plain tensors")
    }
}

/// A named f32 tensor in a trained model.
#[derive(Clone, Debug, PartialEq)]
pub struct Tensor {
    /// The tensor's name in `model.safetensors`.
    pub name: String,
    /// The size of each dimension.
    pub shape: Vec<usize>,
    /// The elements, in row-major order.
    pub values: Vec<f32>,
}

impl Tensor {
    /// Creates a tensor.
    ///
    /// # Panics
    /// Panics if the number of values does not match `shape`.
    pub fn new(name: &str, shape: &[usize], values: impl Into<Vec<f32>>) -> Self {
        let values = values.into();
        assert_eq!(values.len(), shape.iter().product::<usize>(), "`{name}` fills its shape");
        Self { name: name.into(), shape: shape.into(), values }
    }
}

/// The files of a trained model, which are untrusted input.
pub struct SavedModel<'a> {
    parameters: &'a serde_json::Value,
    weights: SafeTensors<'a>,
}

impl<'a> SavedModel<'a> {
    /// Wraps the stored [`TrainedModel::parameters`] and the bytes of `model.safetensors`.
    pub fn new(parameters: &'a serde_json::Value, weights: &'a [u8]) -> Result<Self, LearnError> {
        let weights = SafeTensors::deserialize(weights)
            .map_err(|error| format!("model.safetensors is not a safetensors file: {error}"))?;
        Ok(Self { parameters, weights })
    }

    /// Deserializes the stored [`TrainedModel::parameters`].
    pub fn parameters<T: DeserializeOwned>(&self) -> Result<T, LearnError> {
        T::deserialize(self.parameters).map_err(|error| format!("model.json: {error}").into())
    }

    /// Reads a tensor, checking that it has `shape` and that all values are finite.
    pub fn tensor(&self, name: &str, shape: &[usize]) -> Result<Vec<f32>, LearnError> {
        let tensor_error =
            |problem: String| format!("model.safetensors: tensor `{name}` {problem}");
        let view = self.weights.tensor(name).map_err(|_| tensor_error("is missing".into()))?;
        if view.dtype() != Dtype::F32 || view.shape() != shape {
            let dtype = view.dtype();
            let actual_shape = view.shape();
            return Err(tensor_error(format!(
                "is {dtype:?} {actual_shape:?}, expected F32 {shape:?}"
            ))
            .into());
        }

        let (words, _) = view.data().as_chunks::<4>();
        let values: Vec<f32> = words.iter().map(|&word| f32::from_le_bytes(word)).collect();
        match values.iter().find(|value| !value.is_finite()) {
            Some(non_finite) => Err(tensor_error(format!("contains {non_finite}")).into()),
            None => Ok(values),
        }
    }
}

/// A loaded model that serves inference requests.
pub trait Model: Send {
    /// Returns predictions for all records in `request`, in order.
    fn handle_request(
        &mut self,
        request: &InferenceRequest<'_>,
    ) -> Result<EncodedResponse, InferenceError>;

    /// Describes a tabular model's input columns and response fields.
    fn layout(&self) -> Option<serde_json::Value> {
        None
    }

    /// Returns the names of the files that the model can be exported as, for other software.
    fn export_file_names(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Writes one of the files in [`Model::export_file_names`].
    fn export(&self, _name: &str, _output: &mut dyn Write) -> std::io::Result<()> {
        Ok(())
    }
}
