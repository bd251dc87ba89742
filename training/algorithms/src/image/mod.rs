//! `image-classification`: a small residual network (He et al. 2016) with group normalisation.

mod architecture;
mod blocks;
mod export;
mod picture;
mod predictor;
mod settings;

#[cfg(test)]
mod tests;

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use ops::Device;

use crate::algorithm::{Algorithm, Predictor, Problem, Training};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::weights::WeightFile;
use data::{Channel, Dataset, LocalChannels, open_listed_images};
use predictor::ImagePredictor;
use settings::{LISTS, NAME, Parameters, Setup, check_classes};

/// The algorithm `image-classification`.
pub(crate) struct ImageClassification;

impl Algorithm for ImageClassification {
    fn schema(&self) -> AlgorithmSchema {
        settings::schema()
    }

    fn open(&self, spec: &JobSpec, channels: &LocalChannels) -> Result<Training, AlgorithmError> {
        let (setup, tensor) = (Setup::read(spec)?, spec.parallel.tensor);
        if tensor.get() > 1 {
            return Err(AlgorithmError::Hyperparameters(format!(
                "parallel.tensor = {tensor}: ranks cannot divide the matrices of `{NAME}`: leave it 1, and \
                 use parallel.zero or parallel.pipeline"
            )));
        }
        let train = Channel::require(spec, channels, "train")?;
        let [train_lists, validation_lists] = LISTS.map(|name| Channel::find(spec, channels, name));
        let train = open_listed_images(&train, train_lists.as_ref(), None, setup.images)?;
        let geometry = train.geometry().clone();
        check_classes(spec, &geometry.labels)?;
        let (train, validation) = match Channel::find(spec, channels, "validation") {
            Some(channel) => {
                let lists = validation_lists.as_ref();
                (train, Some(open_listed_images(&channel, lists, Some(&geometry), setup.images)?))
            }
            None => train.split(setup.validation_fraction),
        };
        Ok(Training::Network(Problem {
            model: setup.network.model(&geometry),
            train: Box::new(train),
            validation: validation.map(|data| Box::new(data) as Box<dyn Dataset>),
            base: None,
            descriptor: ModelDescriptor {
                answers_with_list: spec.requested.is_some(),
                ..ModelDescriptor::new(NAME, &Parameters { network: setup.network, geometry })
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
