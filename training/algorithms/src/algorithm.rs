//! The traits through which built-in algorithms are trained and served. An algorithm is either a
//! neural network or a learner, which implements its own loss and update rule.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use api_job::JobSpec;
use api_job::data_report::ChannelReport;
use api_job::schema::{AlgorithmSchema, HyperparameterValue};
use cuda::Buffer;
use learners::Learner;
use ops::{Device, FlatBuffer};

use crate::base::BaseModel;
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::init::initialize_on_gpu;
use crate::parameters::ParamEntry;
use crate::request::{InferenceRequest, InferenceResponse, RequestError};
use crate::sizes::TransformerSizes;
use crate::transformer::writer::TextGenerator;
use crate::weights::{ADAPTER_PREFIX, WeightFile};
use data::{DataError, Dataset, LocalChannels, StreamedFiles};

/// A built-in algorithm that can be trained and served.
pub trait Algorithm: Send + Sync {
    /// Returns the algorithm's hyperparameters, input channels and metrics.
    fn schema(&self) -> AlgorithmSchema;

    /// Copies the base model's hyperparameters into a job, before the job's defaults are filled in.
    /// Fails if the job sets a value that contradicts the model.
    fn inherit_hyperparameters(
        &self,
        _model: &ModelDescriptor,
        _hyperparameters: &mut BTreeMap<String, HyperparameterValue>,
    ) -> Result<(), AlgorithmError> {
        let name = self.schema().name;
        Err(AlgorithmError::Hyperparameters(format!("`{name}` cannot start from a trained model")))
    }

    /// Returns whether the algorithm can read this channel from a stream.
    fn can_stream(&self, _channel: &str) -> bool {
        false
    }

    /// Returns whether to stream a channel that does not ask for it. The result must depend only on
    /// the job and the files. [`Self::open`] can revise it, with [`DataError::TooLarge`] or
    /// [`DataError::NotStreamed`].
    fn needs_streaming(
        &self,
        _spec: &JobSpec,
        _channel: &str,
        _stream: &Arc<dyn StreamedFiles>,
        _is_single_file: bool,
    ) -> Result<bool, DataError> {
        Ok(false)
    }

    /// Reads the data and builds the model. `spec` must already have its defaults filled in by
    /// [`JobSpec::resolve`].
    fn open(
        &self,
        spec: &JobSpec,
        channels: &LocalChannels,
    ) -> Result<TrainingTask, AlgorithmError>;

    /// Returns the model dimensions for a resolved job if the model is a transformer. Does not read
    /// the data.
    fn transformer_sizes(
        &self,
        _spec: &JobSpec,
    ) -> Result<Option<TransformerSizes>, AlgorithmError> {
        Ok(None)
    }

    /// Rebuilds a trained model for serving.
    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError>;

    /// Exports a trained model for use in other frameworks.
    fn export(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError>;
}

/// The model and data that a job's ranks train.
#[expect(clippy::large_enum_variant, reason = "created once per process, so size is irrelevant")]
pub enum TrainingTask {
    /// A neural network, which the trainer's optimiser updates.
    Network(NetworkProblem),
    /// An algorithm with its own loss and update rule.
    Learner(Box<dyn Learner>),
}

impl TrainingTask {
    /// Returns the neural network, or `None` for a learner.
    pub fn network(&self) -> Option<&NetworkProblem> {
        match self {
            Self::Network(problem) => Some(problem),
            Self::Learner(_) => None,
        }
    }

    /// Returns the base model that training starts from, if any.
    pub fn base(&self) -> Option<&BaseModel> {
        self.network()?.base.as_ref()
    }

    /// Returns the data report for each input channel.
    pub fn reports(&self) -> Vec<ChannelReport> {
        let NetworkProblem { train, validation, .. } = match self {
            Self::Network(problem) => problem,
            Self::Learner(learner) => return learner.reports(),
        };
        let mut reports = match train.mixed_sources() {
            [] => vec![train.report().clone()],
            sources => sources.iter().map(|source| source.report()).collect(),
        };

        // Validation data that were split off a training channel share its report.
        let validation = validation.as_ref().map(|data| data.report());
        let validation =
            validation.filter(|report| reports.iter().all(|it| it.channel != report.channel));
        reports.extend(validation.cloned());
        reports
    }
}

/// A neural network with its data.
pub struct NetworkProblem {
    /// The model.
    pub model: Model,
    /// Training samples.
    pub train: Box<dyn Dataset>,
    /// Validation samples, if the job has any.
    pub validation: Option<Box<dyn Dataset>>,
    /// The metadata that serving needs in addition to the weights.
    pub descriptor: ModelDescriptor,
    /// The model to start from, or `None` to start from random weights.
    pub base: Option<BaseModel>,
    /// Called whenever initial values have been read or generated.
    pub on_load_progress: Option<Arc<dyn Fn() + Send + Sync>>,
}

impl NetworkProblem {
    /// Returns the initial values of the parameter shard held by `tensor_rank` in its
    /// tensor-parallel group.
    ///
    /// # Errors
    /// Fails if the base model's weights cannot be read.
    pub fn initial_values(
        &self,
        entry: &ParamEntry,
        seed: u64,
        tensor_rank: usize,
    ) -> Result<Vec<f32>, AlgorithmError> {
        self.initial_range(entry, seed, tensor_rank, 0..entry.range.len())
    }

    /// Returns a range of [`Self::initial_values`], without building the rest. Prefer one large
    /// range to many small ones: each call reads from all panels of an imported matrix.
    ///
    /// # Errors
    /// Fails if the base model's weights cannot be read.
    pub fn initial_range(
        &self,
        entry: &ParamEntry,
        seed: u64,
        tensor_rank: usize,
        range: Range<usize>,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let values = match self.base_with(entry) {
            Some(base) => base.read_shard_range(entry, tensor_rank, range)?,
            None => entry.initial_range(seed, tensor_rank, range),
        };
        self.report_load_progress();
        Ok(values)
    }

    /// Writes [`Self::initial_range`] to `out`, without holding it in host memory.
    ///
    /// # Errors
    /// Fails if the base model's weights cannot be read.
    pub fn write_initial_range(
        &self,
        entry: &ParamEntry,
        seed: u64,
        tensor_rank: usize,
        range: Range<usize>,
        out: &Buffer,
    ) -> Result<(), AlgorithmError> {
        match self.base_with(entry) {
            Some(base) => base.upload_shard_range(entry, tensor_rank, range, out)?,
            None => {
                initialize_on_gpu(seed, &entry.spec, &entry.element_runs(tensor_rank, range), out);
            }
        }
        self.report_load_progress();
        Ok(())
    }

    /// Returns a range of a frozen parameter's shard on `device`: f32 values, or the words of a
    /// quantised matrix.
    ///
    /// # Errors
    /// Fails if the base model's weights cannot be read.
    pub fn frozen_range(
        &self,
        entry: &ParamEntry,
        tensor_rank: usize,
        range: Range<usize>,
        device: &Device,
    ) -> Result<FlatBuffer, AlgorithmError> {
        if let Some((quantisation, base)) = entry.spec.quantisation.zip(self.base.as_ref()) {
            let words = base.read_quantised(entry, quantisation, tensor_rank, range)?;
            let mut words = FlatBuffer::from(words);
            words.move_to(device);
            self.report_load_progress();
            return Ok(words);
        }

        // The seed of 0 is unused, because frozen weights are read from the base model.
        let Some(gpu) = device.gpu() else {
            return Ok(self.initial_range(entry, 0, tensor_rank, range)?.into());
        };
        let values: Buffer = gpu.alloc_uninit(range.len());
        self.write_initial_range(entry, 0, tensor_rank, range, &values)?;
        Ok(values.into())
    }

    /// Returns the base model if it supplies a parameter. A new LoRA adapter gets fresh values.
    fn base_with(&self, entry: &ParamEntry) -> Option<&BaseModel> {
        let name = &entry.spec.name;
        self.base.as_ref().filter(|base| !name.starts_with(ADAPTER_PREFIX) || base.contains(name))
    }

    fn report_load_progress(&self) {
        if let Some(on_progress) = &self.on_load_progress {
            on_progress();
        }
    }
}

/// A trained model that serves inference requests.
pub trait Predictor: Send {
    /// Runs a batch of requests and returns one result per request, in order.
    fn predict(
        &mut self,
        requests: Vec<InferenceRequest>,
    ) -> Vec<Result<InferenceResponse, RequestError>>;

    /// Returns the token-by-token generator if this is a language model.
    fn text_generator(&mut self) -> Option<&mut TextGenerator> {
        None
    }

    /// Returns the accepted request content types.
    fn request_types(&self) -> Vec<String>;

    /// Validates a request without running it, so that a bad request is rejected before it is
    /// queued.
    fn check(&self, request: &InferenceRequest) -> Result<(), RequestError>;

    /// Returns the model if it comes from a learner. Such models parse request bodies and format
    /// responses themselves.
    fn learner_model(&mut self) -> Option<&mut dyn learners::Model> {
        None
    }

    /// Delegates the forward pass to an external runtime. Returns `false` if this predictor does
    /// not support delegation.
    fn delegate_forward_pass(&mut self, _network: ExternalNetwork) -> bool {
        false
    }
}

/// An external forward pass that takes each image's normalized color planes and writes the class
/// probabilities.
pub type ExternalNetwork = Box<dyn FnMut(&[&[f32]], &mut [f32]) + Send>;
