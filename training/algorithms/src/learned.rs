//! The algorithms of the crate `learners`, as jobs and replicas see them.

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use data::LocalChannels;
use learners::{Job, Method, Model, Saved};
use ops::Device;

use crate::algorithm::{Algorithm, Predictor, Training};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::request::{Request, RequestError, Response};
use crate::weights::WeightFile;

/// An algorithm that brings its own loss and update.
pub(crate) struct Learned(pub(crate) &'static dyn Method);

impl Algorithm for Learned {
    fn schema(&self) -> AlgorithmSchema {
        self.0.schema()
    }

    fn open(&self, spec: &JobSpec, channels: &LocalChannels) -> Result<Training, AlgorithmError> {
        Ok(Training::Learner(self.0.open(&Job::new(spec, channels))?))
    }

    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        _device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError> {
        let AlgorithmSchema { name, request_types, .. } = self.schema();
        let model = self.0.load(&Saved::new(&descriptor.read(&name)?, weights)?)?;
        Ok(Box::new(LearnedPredictor { model, request_types }))
    }

    fn export(
        &self,
        model: &ModelDescriptor,
        _: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError> {
        let name = &model.algorithm;
        Err(AlgorithmError::descriptor(format!(
            "`{name}` is no neural network: use `--format files`"
        )))
    }
}

struct LearnedPredictor {
    model: Box<dyn Model>,
    request_types: Vec<String>,
}

impl LearnedPredictor {
    fn unread(&self) -> RequestError {
        let types = self.request_types.join(", ");
        RequestError::Invalid(format!("this model takes neither images nor prompts, but {types}"))
    }
}

impl Predictor for LearnedPredictor {
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>> {
        let answer = |request| match request {
            Request::Body { content_type, accept, bytes } => {
                let request = learners::Request::new(&content_type, &accept, &bytes);
                Ok(Response::Body(self.model.answer(&request)))
            }
            _ => Err(self.unread()),
        };
        requests.into_iter().map(answer).collect()
    }

    fn request_types(&self) -> Vec<String> {
        self.request_types.clone()
    }

    fn check(&self, request: &Request) -> Result<(), RequestError> {
        matches!(request, Request::Body { .. }).then_some(()).ok_or_else(|| self.unread())
    }

    fn learned(&mut self) -> Option<&mut dyn Model> {
        Some(&mut *self.model)
    }
}
