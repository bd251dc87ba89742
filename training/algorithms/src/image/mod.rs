//! `image-classification`: a small residual network (He et al. 2016) with group normalisation.

mod architecture;
mod blocks;
mod confusion_matrix;
mod export;
mod predictor;
mod settings;

#[cfg(test)]
mod tests;

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use ops::Device;

use crate::algorithm::{Algorithm, NetworkProblem, Predictor, TrainingTask};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::weights::WeightFile;
use data::{Channel, Dataset, LocalChannels, open_listed_images};
use predictor::ImagePredictor;
use settings::{
    ALGORITHM_NAME, ClassifierParameters, ImageJobConfig, LIST_CHANNELS, check_classes,
};

/// The algorithm `image-classification`.
pub(crate) struct ImageClassification;

impl Algorithm for ImageClassification {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn open(
        &self,
        spec: &JobSpec,
        channels: &LocalChannels,
    ) -> Result<TrainingTask, AlgorithmError> {
        let config = ImageJobConfig::from_spec(spec)?;
        let tensor_parallel_size = spec.parallel.tensor;
        if tensor_parallel_size.get() > 1 {
            return Err(AlgorithmError::Hyperparameters(format!(
                "parallel.tensor = {tensor_parallel_size}: ranks cannot shard the matrices of \
                 `{ALGORITHM_NAME}`: keep it at 1, and use parallel.zero or parallel.pipeline"
            )));
        }

        let train = Channel::require(spec, channels, "train")?;
        let [train_lists, validation_lists] =
            LIST_CHANNELS.map(|name| Channel::find(spec, channels, name));
        let train = open_listed_images(&train, train_lists.as_ref(), None, config.images)?;
        let geometry = train.geometry().clone();
        check_classes(spec, &geometry.labels)?;

        let (train, validation) = match Channel::find(spec, channels, "validation") {
            Some(channel) => {
                let lists = validation_lists.as_ref();
                (train, Some(open_listed_images(&channel, lists, Some(&geometry), config.images)?))
            }
            None => train.split(config.validation_fraction),
        };

        Ok(TrainingTask::Network(NetworkProblem {
            model: config.network.build_model(&geometry),
            train: Box::new(train),
            validation: validation.map(|data| Box::new(data) as Box<dyn Dataset>),
            base: None,
            descriptor: ModelDescriptor {
                // `requested` is set for jobs created through the SageMaker API.
                responds_with_list: spec.requested.is_some(),
                ..ModelDescriptor::new(
                    ALGORITHM_NAME,
                    &ClassifierParameters { network: config.network, geometry },
                )
            },
        }))
    }

    fn predictor(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &Device,
    ) -> Result<Box<dyn Predictor>, AlgorithmError> {
        Ok(Box::new(ImagePredictor::load(descriptor, weights, device)?))
    }

    fn export(
        &self,
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
    ) -> Result<ExportedModel, AlgorithmError> {
        export::export(descriptor, weights)
    }
}
