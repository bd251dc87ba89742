//! Defines the image classification schema, and parses its hyperparameters and `model.json`.

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use serde::{Deserialize, Serialize};

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::architecture::ResNetConfig;
use crate::schema::{
    boolean, classification_metrics, integer, optimizer_hyperparameters, read_hyperparameter,
    train_and_validation_channels, validation_fraction,
};
use data::{AugmentOptions, IMAGE_CONTENT_TYPES, ImageGeometry, ImageOptions};

/// The value of `algorithm` in job.toml.
pub(super) const ALGORITHM_NAME: &str = "image-classification";
/// The channels with the `.lst` files for `train` and `validation`.
pub(super) const LIST_CHANNELS: [&str; 2] = ["train_lst", "validation_lst"];
/// The limit on values per image (a 4096×4096 color image), so that a corrupt `model.json` cannot
/// make a server allocate too much.
const MAX_FEATURES: usize = 3 << 24;

/// Returns the algorithm's hyperparameters, channels and metrics.
pub(super) fn schema() -> AlgorithmSchema {
    let mut hyperparameters = vec![
        integer(
            "width",
            16,
            (1, ResNetConfig::MAX_WIDTH as i64),
            "Channels of the first stage; doubles per stage.",
        ),
        integer(
            "stages",
            3,
            (1, ResNetConfig::MAX_STAGES as i64),
            "Number of stages; each after the first halves the resolution.",
        ),
        integer("blocks", 1, (1, ResNetConfig::MAX_BLOCKS as i64), "Residual blocks per stage."),
        integer(
            "stem_stride",
            0,
            (0, ResNetConfig::MAX_STEM_STRIDE as i64),
            "Stride of the first convolution; 0: 2 for images of 16 pixels or more, else 1.",
        ),
        integer(
            "image_size",
            0,
            (0, 4096),
            "Longest side that images are resized to; 0: the original size, or the largest up to \
             256 if sizes differ.",
        ),
        boolean("augment", false, "Whether training images are shifted (and flipped)."),
        integer("shift", 1, (0, 64), "augment: maximum shift in pixels, in each direction."),
        boolean("flip", false, "augment: whether images are mirrored left to right."),
        validation_fraction(),
    ];
    hyperparameters.extend(optimizer_hyperparameters());

    let mut channels = train_and_validation_channels(
        &IMAGE_CONTENT_TYPES,
        "Labelled images: a folder of images per class, tables of pixels or images, IDX files, \
         WebDataset or RecordIO shards, or an augmented manifest.",
    );
    let list_description = "Lines with an index, a class number and the path of an image in that channel, separated by tabs.";
    channels.extend(
        LIST_CHANNELS.map(|name| api_job::schema::channel(name, &["text/plain"], list_description)),
    );

    AlgorithmSchema {
        name: ALGORITHM_NAME.into(),
        engine: api_job::schema::Engine::Network,
        description: "A small residual network that classifies images.".into(),
        hyperparameters,
        channels,
        metrics: classification_metrics("image"),
        request_types: ["application/json", "application/jsonlines", "text/csv", "image/*"]
            .map(str::to_owned)
            .to_vec(),
    }
}

/// Checks that a SageMaker job's labels are `0..num_classes`, because SageMaker clients treat a
/// probability's index as its class number.
pub(super) fn check_classes(spec: &JobSpec, labels: &[String]) -> Result<(), AlgorithmError> {
    let Some(sagemaker_job) = &spec.requested else { return Ok(()) };
    let num_classes =
        sagemaker_job.request["HyperParameters"]["num_classes"].as_str().unwrap_or_default();
    let num_classes = num_classes.trim_matches(['"', ' ']);
    let are_numbered =
        labels.iter().zip(0..).all(|(label, index): (_, u32)| *label == index.to_string());
    if are_numbered && num_classes.parse() == Ok(labels.len() as f64) {
        return Ok(());
    }

    Err(AlgorithmError::Hyperparameters(format!(
        "num_classes = {num_classes}, but the {} labels of `train` are {:.200}: expected every number from 0 to num_classes - 1",
        labels.len(),
        labels.join(", ")
    )))
}

/// A job's hyperparameters.
pub(super) struct ImageJobConfig {
    pub(super) network: ResNetConfig,
    pub(super) images: ImageOptions,
    pub(super) validation_fraction: f32,
}

impl ImageJobConfig {
    pub(super) fn from_spec(spec: &JobSpec) -> Result<Self, AlgorithmError> {
        let network = ResNetConfig {
            width: read_hyperparameter(spec, "width")?,
            stages: read_hyperparameter(spec, "stages")?,
            blocks: read_hyperparameter(spec, "blocks")?,
            stem_stride: read_hyperparameter(spec, "stem_stride")?,
        };
        let augment = match read_hyperparameter(spec, "augment")? {
            true => AugmentOptions {
                shift: read_hyperparameter(spec, "shift")?,
                flip: read_hyperparameter(spec, "flip")?,
            },
            false => AugmentOptions::default(),
        };

        Ok(Self {
            network: network.validate().map_err(AlgorithmError::Hyperparameters)?,
            images: ImageOptions { augment, size: read_hyperparameter(spec, "image_size")? },
            validation_fraction: read_hyperparameter(spec, "validation_fraction")?,
        })
    }
}

/// The `parameters` section of `model.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClassifierParameters {
    pub(super) network: ResNetConfig,
    pub(super) geometry: ImageGeometry,
}

impl ClassifierParameters {
    /// Reads and checks `model.json`.
    pub(super) fn from_descriptor(descriptor: &ModelDescriptor) -> Result<Self, AlgorithmError> {
        let reject = |message: String| Err(AlgorithmError::descriptor(message));
        let parameters: Self = descriptor.parse_parameters(ALGORITHM_NAME)?;
        parameters.network.validate().map_err(AlgorithmError::descriptor)?;

        let ImageGeometry { height, width, channels, labels, mean, std, .. } = &parameters.geometry;
        let features = height.checked_mul(*width).and_then(|n| n.checked_mul(*channels));
        if !features.is_some_and(|n| (1..=MAX_FEATURES).contains(&n)) {
            return reject(format!(
                "images of {height}x{width}x{channels}, expected 1 to {MAX_FEATURES} values"
            ));
        }
        if labels.is_empty() {
            return reject("has no labels".into());
        }
        if !mean.is_finite() || !std.is_finite() || *std <= 0.0 {
            return reject(format!("normalises by mean {mean} and standard deviation {std}"));
        }
        Ok(parameters)
    }
}
