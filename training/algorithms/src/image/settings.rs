//! The schema of image classification, a job's hyperparameters as sizes, and `model.json`.

use api_job::JobSpec;
use api_job::schema::AlgorithmSchema;
use serde::{Deserialize, Serialize};

use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::architecture::Network;
use crate::schema::{
    boolean, channels, classification_metrics, integer, optimizer_hyperparameters, setting,
    validation_fraction,
};
use data::{AugmentOptions, IMAGE_CONTENT_TYPES, ImageGeometry, ImageOptions};

/// The value of `algorithm` in job.toml.
pub(super) const NAME: &str = "image-classification";
/// The channels with the `.lst` files for `train` and `validation`.
pub(super) const LISTS: [&str; 2] = ["train_lst", "validation_lst"];
/// Most values of one image of a model read from a file (a 4096² colour image): bounds what a
/// damaged `model.json` can make a server allocate.
const FEATURES_MAX: usize = 3 << 24;

/// The schema.
pub(super) fn schema() -> AlgorithmSchema {
    let mut hyperparameters = vec![
        integer(
            "width",
            16,
            (1, Network::WIDTH_MAX as i64),
            "Channels of the first stage; doubles per stage.",
        ),
        integer(
            "stages",
            3,
            (1, Network::STAGES_MAX as i64),
            "Stages; every one but the first halves the image.",
        ),
        integer("blocks", 1, (1, Network::BLOCKS_MAX as i64), "Residual blocks per stage."),
        integer(
            "stem_stride",
            0,
            (0, Network::STEM_STRIDE_MAX as i64),
            "Step of the first convolution; 0: 2 for images of 16 pixels and more, else 1.",
        ),
        integer(
            "image_size",
            0,
            (0, 4096),
            "Longest side that pictures are scaled to; 0: their own, or the largest up to 256 where \
             they differ.",
        ),
        boolean("augment", false, "Whether training images are shifted (and flipped)."),
        integer("shift", 1, (0, 64), "augment: most pixels an image is shifted by, each way."),
        boolean("flip", false, "augment: whether images are mirrored left to right."),
        validation_fraction(),
    ];
    hyperparameters.extend(optimizer_hyperparameters());
    let mut channels = channels(
        &IMAGE_CONTENT_TYPES,
        "Labelled images: a folder of pictures per class, tables of pixels or pictures, IDX \
         files, or an augmented manifest.",
    );
    let lists = "Lines with a number, the number of a class and the path of a picture in that channel, separated by tabs.";
    channels.extend(LISTS.map(|name| api_job::schema::channel(name, &["text/plain"], lists)));
    AlgorithmSchema {
        name: NAME.into(),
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

/// SageMaker's clients take the place of a probability in an answer for the number of its class.
pub(super) fn check_classes(spec: &JobSpec, labels: &[String]) -> Result<(), AlgorithmError> {
    let Some(requested) = &spec.requested else { return Ok(()) };
    let given = requested.request["HyperParameters"]["num_classes"].as_str().unwrap_or_default();
    let given = given.trim_matches(['"', ' ']);
    let are_numbered = labels.iter().zip(0..).all(|(label, at): (_, u32)| *label == at.to_string());
    if are_numbered && given.parse() == Ok(labels.len() as f64) {
        return Ok(());
    }
    Err(AlgorithmError::Hyperparameters(format!(
        "num_classes = {given}, but the {} labels of `train` are {:.200}: expected every number from 0 to num_classes - 1",
        labels.len(),
        labels.join(", ")
    )))
}

/// A job's hyperparameters.
pub(super) struct Setup {
    pub(super) network: Network,
    pub(super) images: ImageOptions,
    pub(super) validation_fraction: f32,
}

impl Setup {
    pub(super) fn read(spec: &JobSpec) -> Result<Self, AlgorithmError> {
        let network = Network {
            width: setting(spec, "width")?,
            stages: setting(spec, "stages")?,
            blocks: setting(spec, "blocks")?,
            stem_stride: setting(spec, "stem_stride")?,
        };
        let augment = match setting(spec, "augment")? {
            true => AugmentOptions { shift: setting(spec, "shift")?, flip: setting(spec, "flip")? },
            false => AugmentOptions::default(),
        };
        Ok(Self {
            network: network.checked().map_err(AlgorithmError::Hyperparameters)?,
            images: ImageOptions { augment, size: setting(spec, "image_size")? },
            validation_fraction: setting(spec, "validation_fraction")?,
        })
    }
}

/// What `model.json` holds under `parameters`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Parameters {
    pub(super) network: Network,
    pub(super) geometry: ImageGeometry,
}

impl Parameters {
    /// Reads and checks `model.json`.
    pub(super) fn read(descriptor: &ModelDescriptor) -> Result<Self, AlgorithmError> {
        let refuse = |message: String| Err(AlgorithmError::descriptor(message));
        let parameters: Self = descriptor.read(NAME)?;
        parameters.network.checked().map_err(AlgorithmError::descriptor)?;
        let ImageGeometry { height, width, channels, labels, mean, std, .. } = &parameters.geometry;
        let features = height.checked_mul(*width).and_then(|n| n.checked_mul(*channels));
        if !features.is_some_and(|n| (1..=FEATURES_MAX).contains(&n)) {
            return refuse(format!(
                "images of {height}x{width}x{channels}, expected 1 to {FEATURES_MAX} values"
            ));
        }
        if labels.is_empty() {
            return refuse("has no labels".into());
        }
        if !mean.is_finite() || !std.is_finite() || *std <= 0.0 {
            return refuse(format!("normalises by mean {mean} and standard deviation {std}"));
        }
        Ok(parameters)
    }
}
