//! Adapts the algorithms in the `learners` crate to the `Algorithm` and `Predictor` traits used by
//! jobs and replicas.

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use data::{Channel, LocalChannels, check_test_channel};
use learners::{JobContext, LearningAlgorithm, Model, SavedModel};
use ops::Device;

use crate::algorithm::{Algorithm, Predictor, TrainingTask};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::request::{InferenceRequest, InferenceResponse, RequestError};
use crate::weights::WeightFile;

/// An algorithm that implements its own loss and update rule.
pub(crate) struct LearnerAlgorithm(pub(crate) &'static dyn LearningAlgorithm);

impl Algorithm for LearnerAlgorithm {
    fn schema(&self) -> AlgorithmSchema {
        self.0.schema()
    }

    fn can_stream(&self, channel: &str) -> bool {
        self.0.can_stream(channel)
    }

    fn open(
        &self,
        spec: &JobSpec,
        channels: &LocalChannels,
    ) -> Result<TrainingTask, AlgorithmError> {
        if let Some(train) = Channel::find(spec, channels, "train")
            && let Some(test) = Channel::find(spec, channels, "test")
        {
            check_test_channel(&spec.algorithm, spec.requested.is_some(), &train, &test)?;
        }
        Ok(TrainingTask::Learner(self.0.open(&JobContext::new(spec, channels))?))
    }

    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        _device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError> {
        let AlgorithmSchema { name, request_types, .. } = self.schema();
        let model = self.0.load(&SavedModel::new(
            &descriptor.parse_parameters(&name)?,
            weights.single_file()?,
        )?)?;
        Ok(Box::new(LearnerPredictor { model, request_types }))
    }

    fn export(
        &self,
        model: &ModelDescriptor,
        _: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError> {
        let name = &model.algorithm;
        Err(AlgorithmError::descriptor(format!(
            "`{name}` is not a neural network: use `--format files`"
        )))
    }
}

struct LearnerPredictor {
    model: Box<dyn Model>,
    request_types: Vec<String>,
}

impl LearnerPredictor {
    fn unsupported_request(&self) -> RequestError {
        let types = self.request_types.join(", ");
        RequestError::Invalid(format!("this model does not accept images or prompts, only {types}"))
    }
}

impl Predictor for LearnerPredictor {
    fn predict(
        &mut self,
        requests: Vec<InferenceRequest>,
    ) -> Vec<Result<InferenceResponse, RequestError>> {
        let respond = |request| match request {
            InferenceRequest::Body { content_type, accept, bytes } => {
                let request = learners::InferenceRequest::new(&content_type, &accept, &bytes);
                Ok(InferenceResponse::Body(self.model.handle_request(&request)))
            }
            _ => Err(self.unsupported_request()),
        };
        requests.into_iter().map(respond).collect()
    }

    fn request_types(&self) -> Vec<String> {
        self.request_types.clone()
    }

    fn check(&self, request: &InferenceRequest) -> Result<(), RequestError> {
        matches!(request, InferenceRequest::Body { .. })
            .then_some(())
            .ok_or_else(|| self.unsupported_request())
    }

    fn learner_model(&mut self) -> Option<&mut dyn Model> {
        Some(&mut *self.model)
    }
}
