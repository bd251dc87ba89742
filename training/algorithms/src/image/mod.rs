//! `image-classification`: a small residual network (He et al. 2016) with group normalisation.

mod architecture;
mod blocks;
mod confusion_matrix;
mod export;
mod predictor;
mod settings;

#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use ops::Device;

use crate::algorithm::{Algorithm, NetworkProblem, Predictor, TrainingTask};
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedModel;
use crate::weights::WeightFile;
use data::{
    Channel, DataError, ImageGeometry, JobDatasets, LocalChannels, StreamedFiles,
    holds_only_image_archives, images_clearly_exceed_memory, open_listed_images,
};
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

    fn can_stream(&self, channel: &str) -> bool {
        !LIST_CHANNELS.contains(&channel)
    }

    fn needs_streaming(
        &self,
        spec: &JobSpec,
        name: &str,
        stream: &Arc<dyn StreamedFiles>,
        _is_single_file: bool,
    ) -> Result<bool, DataError> {
        // `open` reports invalid hyperparameters.
        let Ok(config) = ImageJobConfig::from_spec(spec) else { return Ok(false) };
        // A list may select only a few of the files.
        if spec.channels.contains_key(&list_channel(name)) {
            return Ok(false);
        }

        let content_type = spec.channels.get(name).and_then(|it| it.content_type.as_deref());
        let channel = Channel { content_type, ..Channel::new(name, Path::new("")) };
        // Other channels are scaled to the size of the training images, which is not known yet.
        Ok(holds_only_image_archives(&channel, stream)
            || (name == "train" && images_clearly_exceed_memory(&channel, stream, config.images)))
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

        let open_channel = |channel: Channel<'_>, geometry: Option<&ImageGeometry>| {
            let list_name = list_channel(channel.name);
            let lists = Channel::find(spec, channels, &list_name);
            open_listed_images(&channel, lists.as_ref(), geometry, config.images)
        };
        let train = open_channel(Channel::require(spec, channels, "train")?, None)?;
        let geometry = train.geometry().clone();
        check_classes(spec, &geometry.labels)?;

        let datasets = JobDatasets::open(
            spec,
            channels,
            train,
            |channel| open_channel(channel, Some(&geometry)),
            |images| images.split(config.validation_fraction),
        )?;
        let (train, validation) = datasets.mix(spec);

        Ok(TrainingTask::Network(NetworkProblem {
            model: config.network.build_model(&geometry),
            train,
            validation,
            base: None,
            on_load_progress: None,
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

/// Returns the name of the channel with the `.lst` files for a channel of images.
fn list_channel(image_channel: &str) -> String {
    format!("{image_channel}_lst")
}
