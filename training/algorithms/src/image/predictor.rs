//! Serves a trained image classifier.

use burn::tensor::{Device, Tensor};

use crate::algorithm::{ExternalNetwork, Predictor};
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::settings::{self, ClassifierParameters};
use crate::parameters::ParamTable;
use crate::request::{ImageInput, InferenceRequest, InferenceResponse, RequestError};
use crate::weights::{WeightFile, load_weights};
use data::{BlockInput, ImageGeometry};
use ops::{Mode, tensor_from_vec, tensor_into_vec};

/// Limits the memory used by one forward pass. Larger batches are no faster.
const MAX_BATCH_SIZE: usize = 64;
/// The size limit for a PNG or JPEG file.
const MAX_ENCODED_BYTES: usize = 16 << 20;

/// An image classifier loaded for inference.
pub(super) struct ImagePredictor {
    model: Model,
    params: Vec<Vec<Tensor<1>>>,
    geometry: ImageGeometry,
    external_network: Option<ExternalNetwork>,
}

impl ImagePredictor {
    pub(super) fn load(
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &ops::Device,
    ) -> Result<Self, AlgorithmError> {
        let ClassifierParameters { network, geometry } =
            ClassifierParameters::from_descriptor(descriptor)?;
        let model = network.build_model(&geometry);
        let table = ParamTable::from_model(&model);
        let params = table.group_by_block(&load_weights(&table, weights, device)?);
        Ok(Self { model, params, geometry, external_network: None })
    }

    fn preprocess(&self, request: &InferenceRequest) -> Result<Vec<f32>, RequestError> {
        self.check(request)?;
        match request {
            InferenceRequest::Image(ImageInput::Pixels { values, .. }) => {
                self.geometry.preprocess_pixels(values)
            }
            InferenceRequest::Image(ImageInput::Encoded(bytes)) => {
                self.geometry.preprocess_encoded_image(bytes)
            }
            InferenceRequest::Generate(_) | InferenceRequest::Body { .. } => {
                return Err(wrong_request_type());
            }
        }
        .map_err(|error| RequestError::Invalid(error.to_string()))
    }

    /// Returns whether nested pixel lists have the shape height × width × channels. Dimensions of
    /// size 1 are ignored, so `1x28x28` equals `28x28`. A flat list always matches.
    fn matches_layout(&self, shape: &[usize]) -> bool {
        let squeeze = |shape: &[usize]| -> Vec<usize> {
            shape.iter().copied().filter(|length| *length != 1).collect()
        };
        let ImageGeometry { height, width, channels, .. } = self.geometry;
        let actual_dims = squeeze(shape);
        actual_dims.len() < 2 || actual_dims == squeeze(&[height, width, channels])
    }

    /// Returns the class probabilities, one row per image.
    fn compute_probabilities(&mut self, images: &[&[f32]]) -> Vec<f32> {
        if let Some(network) = &mut self.external_network {
            let mut probabilities = vec![0.0; images.len() * self.geometry.labels.len()];
            network(images, &mut probabilities);
            return probabilities;
        }

        let shape = [images.len(), self.geometry.feature_count()];
        let images = tensor_from_vec(images.concat(), shape, &Device::flex());
        let input = BlockInput::Features(images);
        let mut logits = tensor_into_vec(self.model.forward(&self.params, input, Mode::Evaluate));
        for row in logits.chunks_exact_mut(self.geometry.labels.len()) {
            ops::softmax_in_place(row, 1.0);
        }
        logits
    }

    fn build_response(&self, probabilities: &[f32]) -> Result<InferenceResponse, RequestError> {
        if !probabilities.iter().all(|probability| probability.is_finite()) {
            let message = "the pixel values are so large that the model's arithmetic overflows: use \
                        the same scale as the training data";
            return Err(RequestError::Invalid(message.into()));
        }

        let pick_more_likely = |best: usize, i: usize| {
            if probabilities[i] > probabilities[best] { i } else { best }
        };
        let best = (0..probabilities.len()).fold(0, pick_more_likely);
        let labels = self.geometry.labels.iter().cloned();
        Ok(InferenceResponse::Class {
            label: self.geometry.labels[best].clone(),
            probability: probabilities[best],
            probabilities: labels.zip(probabilities.iter().copied()).collect(),
        })
    }
}

impl Predictor for ImagePredictor {
    fn predict(
        &mut self,
        requests: Vec<InferenceRequest>,
    ) -> Vec<Result<InferenceResponse, RequestError>> {
        let inputs: Vec<_> = requests.iter().map(|request| self.preprocess(request)).collect();
        let images: Vec<&[f32]> = inputs.iter().flatten().map(Vec::as_slice).collect();

        let mut responses = Vec::with_capacity(images.len());
        for batch in images.chunks(MAX_BATCH_SIZE) {
            let probabilities = self.compute_probabilities(batch);
            let rows = probabilities.chunks_exact(self.geometry.labels.len());
            responses.extend(rows.map(|row| self.build_response(row)));
        }

        let mut responses = responses.into_iter();
        let mut next_response = |_: Vec<f32>| responses.next().expect("one answer per image");
        inputs.into_iter().map(|input| input.and_then(&mut next_response)).collect()
    }

    fn delegate_forward_pass(&mut self, network: ExternalNetwork) -> bool {
        self.external_network = Some(network);
        true
    }

    fn request_types(&self) -> Vec<String> {
        settings::schema().request_types
    }

    fn check(&self, request: &InferenceRequest) -> Result<(), RequestError> {
        match request {
            InferenceRequest::Image(ImageInput::Pixels { shape, .. })
                if !self.matches_layout(shape) =>
            {
                let actual_dims: Vec<String> = shape.iter().map(usize::to_string).collect();
                Err(RequestError::Invalid(format!(
                    "found rows of {} values, expected {} (height x width x channels) or one list",
                    actual_dims.join("x"),
                    self.geometry
                )))
            }
            InferenceRequest::Image(ImageInput::Pixels { values, .. }) => self
                .geometry
                .check_pixels(values)
                .map_err(|error| RequestError::Invalid(error.to_string())),
            InferenceRequest::Image(ImageInput::Encoded(bytes))
                if bytes.len() > MAX_ENCODED_BYTES =>
            {
                Err(RequestError::Invalid(format!(
                    "the image file has {} bytes, expected at most {MAX_ENCODED_BYTES}",
                    bytes.len()
                )))
            }
            InferenceRequest::Image(ImageInput::Encoded(_)) => Ok(()),
            InferenceRequest::Generate(_) | InferenceRequest::Body { .. } => {
                Err(wrong_request_type())
            }
        }
    }
}

fn wrong_request_type() -> RequestError {
    RequestError::Invalid(
        "this model classifies images, found a prompt: send pixels or an image".into(),
    )
}
