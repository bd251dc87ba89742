//! The interface of an algorithm: how it is trained and how its models are served.

use std::collections::BTreeMap;

use api_job::JobSpec;
use api_job::data_report::ChannelReport;
use api_job::schema::{AlgorithmSchema, Value};
use learners::Learner;
use ops::Device;

use crate::base::BaseModel;
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::parameters::Entry;
use crate::request::{Request, RequestError, Response};
use crate::sizes::TransformerSizes;
use crate::transformer::writer::Writer;
use crate::weights::{ADAPTERS, WeightFile};
use data::{Dataset, LocalChannels};

/// Something that can be trained and served.
pub trait Algorithm: Send + Sync {
    /// Its hyperparameters, channels and metrics.
    fn schema(&self) -> AlgorithmSchema;

    /// Gives a job the hyperparameters of the model that it starts from, before it is resolved. One that
    /// contradicts the model is an error.
    fn adopt(
        &self,
        _model: &ModelDescriptor,
        _given: &mut BTreeMap<String, Value>,
    ) -> Result<(), AlgorithmError> {
        let name = self.schema().name;
        Err(AlgorithmError::Hyperparameters(format!("`{name}` cannot start from a trained model")))
    }

    /// Reads the data and builds the model of a resolved job ([`JobSpec::resolve`]).
    fn open(&self, spec: &JobSpec, channels: &LocalChannels) -> Result<Training, AlgorithmError>;

    /// The sizes of the model of a resolved job, if it is a transformer. This does not read the data.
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

    /// A trained model for other software.
    fn export(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError>;
}

/// What the ranks of a job work on.
#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub enum Training {
    /// A neural network, which the trainer's optimiser updates.
    Network(Problem),
    /// An algorithm that brings its own loss and update.
    Learner(Box<dyn Learner>),
}

impl Training {
    /// The neural network, if it is one.
    pub fn network(&self) -> Option<&Problem> {
        match self {
            Self::Network(problem) => Some(problem),
            Self::Learner(_) => None,
        }
    }

    /// The model from which training starts.
    pub fn base(&self) -> Option<&BaseModel> {
        self.network()?.base.as_ref()
    }

    /// What was found in each channel.
    pub fn reports(&self) -> Vec<ChannelReport> {
        let Problem { train, validation, .. } = match self {
            Self::Network(problem) => problem,
            Self::Learner(learner) => return learner.reports(),
        };
        let train = train.report();
        let validation = validation.as_ref().map(|data| data.report());
        // Validation data that were split off the training channel share its report.
        let validation = validation.filter(|report| report.channel != train.channel);
        [train].into_iter().chain(validation).cloned().collect()
    }
}

/// A neural network with its data.
pub struct Problem {
    /// The model.
    pub model: Model,
    /// Training samples.
    pub train: Box<dyn Dataset>,
    /// Validation samples, if the job has any.
    pub validation: Option<Box<dyn Dataset>>,
    /// What serving needs to know besides the weights.
    pub descriptor: ModelDescriptor,
    /// The model from which training starts; none: it starts from random weights.
    pub base: Option<BaseModel>,
}

impl Problem {
    /// A parameter's values when training starts, for the rank at `place` of its tensor group.
    ///
    /// # Errors
    /// If the weights to start from cannot be read.
    pub fn initial(
        &self,
        entry: &Entry,
        seed: u64,
        place: usize,
    ) -> Result<Vec<f32>, AlgorithmError> {
        let name = &entry.spec.name;
        // A new adapter is not in the file.
        match self
            .base
            .as_ref()
            .filter(|base| !name.starts_with(ADAPTERS) || base.weights.has(name))
        {
            Some(base) => Ok(entry.own(&base.weights.values(&entry.spec)?, place)),
            None => Ok(entry.initial(seed, place)),
        }
    }
}

/// A trained model that answers requests.
pub trait Predictor: Send {
    /// Answers requests together; one result per request, in order.
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>>;

    /// A language model, which can also write texts step by step.
    fn writer(&mut self) -> Option<&mut Writer> {
        None
    }

    /// Content types it accepts.
    fn request_types(&self) -> Vec<String>;

    /// Checks a request without computing it, so that a bad one is refused before it waits.
    fn check(&self, request: &Request) -> Result<(), RequestError>;

    /// The model of a learner, which reads whole bodies and writes its answers.
    fn learned(&mut self) -> Option<&mut dyn learners::Model> {
        None
    }

    /// Leaves the forward pass to other software. Returns whether it can.
    fn use_network(&mut self, _network: OtherNetwork) -> bool {
        false
    }
}

/// Gets the normalised planes of some images, and writes the probabilities of their classes.
pub type OtherNetwork = Box<dyn FnMut(&[&[f32]], &mut [f32]) + Send>;
