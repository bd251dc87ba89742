//! A trained image classifier.

use burn::tensor::{Device, Tensor};

use crate::algorithm::{OtherNetwork, Predictor};
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::image::settings::{self, Parameters};
use crate::parameters::Table;
use crate::request::{ImageInput, Request, RequestError, Response};
use crate::weights::{WeightFile, load_weights};
use data::{BlockInput, ImageGeometry};
use ops::{Mode, tensor_from_vec, tensor_into_vec};

/// Most images of one forward pass: bounds the memory of a batch, and larger ones are no faster.
const BATCH_MAX: usize = 64;
/// Largest PNG or JPEG file.
const ENCODED_BYTES_MAX: usize = 16 << 20;

/// An image classifier ready to answer.
pub(super) struct ImagePredictor {
    model: Model,
    params: Vec<Vec<Tensor<1>>>,
    geometry: ImageGeometry,
    other: Option<OtherNetwork>,
}

impl ImagePredictor {
    pub(super) fn load(
        descriptor: &ModelDescriptor,
        weights: &WeightFile,
        device: &ops::Device,
    ) -> Result<Self, AlgorithmError> {
        let Parameters { network, geometry } = Parameters::read(descriptor)?;
        let model = network.model(&geometry);
        let table = Table::of(&model);
        let params = table.by_block(&load_weights(&table, weights, device)?);
        Ok(Self { model, params, geometry, other: None })
    }

    fn input(&self, request: &Request) -> Result<Vec<f32>, RequestError> {
        self.check(request)?;
        match request {
            Request::Image(ImageInput::Pixels { values, .. }) => {
                self.geometry.input_of_pixels(values)
            }
            Request::Image(ImageInput::Encoded(bytes)) => self.geometry.input_of_picture(bytes),
            Request::Generate(_) | Request::Body { .. } => return Err(wrong_kind()),
        }
        .map_err(|error| RequestError::Invalid(error.to_string()))
    }

    /// Whether nested lists have the model's order of values. Lists of one element do not matter,
    /// so `1x28x28` and `28x28` are the same.
    fn fits(&self, shape: &[usize]) -> bool {
        let ordered = |shape: &[usize]| -> Vec<usize> {
            shape.iter().copied().filter(|length| *length != 1).collect()
        };
        let ImageGeometry { height, width, channels, .. } = self.geometry;
        let found = ordered(shape);
        found.len() < 2 || found == ordered(&[height, width, channels])
    }

    /// Probabilities of every class, image after image.
    fn probabilities(&mut self, images: &[&[f32]]) -> Vec<f32> {
        if let Some(network) = &mut self.other {
            let mut probabilities = vec![0.0; images.len() * self.geometry.labels.len()];
            network(images, &mut probabilities);
            return probabilities;
        }
        let shape = [images.len(), self.geometry.features()];
        let images = tensor_from_vec(images.concat(), shape, &Device::flex());
        let input = BlockInput::Features(images);
        let mut logits = tensor_into_vec(self.model.forward(&self.params, input, Mode::Evaluate));
        for row in logits.chunks_exact_mut(self.geometry.labels.len()) {
            ops::softmax_in_place(row, 1.0);
        }
        logits
    }

    fn response(&self, probabilities: &[f32]) -> Result<Response, RequestError> {
        if !probabilities.iter().all(|probability| probability.is_finite()) {
            let text = "the pixel values are so large that the model's arithmetic overflows: give \
                        them in the scale of the training data";
            return Err(RequestError::Invalid(text.into()));
        }
        let likelier = |best: usize, i: usize| {
            if probabilities[i] > probabilities[best] { i } else { best }
        };
        let best = (0..probabilities.len()).fold(0, likelier);
        let labels = self.geometry.labels.iter().cloned();
        Ok(Response::Class {
            label: self.geometry.labels[best].clone(),
            probability: probabilities[best],
            probabilities: labels.zip(probabilities.iter().copied()).collect(),
        })
    }
}

impl Predictor for ImagePredictor {
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>> {
        let inputs: Vec<_> = requests.iter().map(|request| self.input(request)).collect();
        let images: Vec<&[f32]> = inputs.iter().flatten().map(Vec::as_slice).collect();
        let mut answers = Vec::with_capacity(images.len());
        for batch in images.chunks(BATCH_MAX) {
            let probabilities = self.probabilities(batch);
            let rows = probabilities.chunks_exact(self.geometry.labels.len());
            answers.extend(rows.map(|row| self.response(row)));
        }
        let mut answers = answers.into_iter();
        let mut answer = |_: Vec<f32>| answers.next().expect("one answer per image");
        inputs.into_iter().map(|input| input.and_then(&mut answer)).collect()
    }

    fn use_network(&mut self, network: OtherNetwork) -> bool {
        self.other = Some(network);
        true
    }

    fn request_types(&self) -> Vec<String> {
        settings::schema().request_types
    }

    fn check(&self, request: &Request) -> Result<(), RequestError> {
        match request {
            Request::Image(ImageInput::Pixels { shape, .. }) if !self.fits(shape) => {
                let found: Vec<String> = shape.iter().map(usize::to_string).collect();
                Err(RequestError::Invalid(format!(
                    "found rows of {} values, expected {} (height x width x channels) or one list",
                    found.join("x"),
                    self.geometry
                )))
            }
            Request::Image(ImageInput::Pixels { values, .. }) => self
                .geometry
                .check_pixels(values)
                .map_err(|error| RequestError::Invalid(error.to_string())),
            Request::Image(ImageInput::Encoded(bytes)) if bytes.len() > ENCODED_BYTES_MAX => {
                Err(RequestError::Invalid(format!(
                    "the image file has {} bytes, expected at most {ENCODED_BYTES_MAX}",
                    bytes.len()
                )))
            }
            Request::Image(ImageInput::Encoded(_)) => Ok(()),
            Request::Generate(_) | Request::Body { .. } => Err(wrong_kind()),
        }
    }
}

fn wrong_kind() -> RequestError {
    RequestError::Invalid(
        "this model classifies images, found a prompt: send pixels or an image".into(),
    )
}
