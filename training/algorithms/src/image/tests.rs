//! The image classifier as a whole.

use burn::tensor::{Device, Int, Tensor};

use super::ImageClassification;
use super::architecture::Network;
use super::settings::{NAME, Parameters};
use crate::algorithm::{Algorithm, Predictor};
use crate::descriptor::ModelDescriptor;
use crate::parameters::Table;
use crate::request::{ImageInput, Request, Response};
use crate::testing::{
    Descent, check_gradients, check_on_gpu, check_rounded, check_threads, descend, geometry,
    gradients, loss, noise, perturbed, safetensors,
};
use data::{BlockInput, ImageGeometry, Microbatch};
use ops::{Mode, tensor_from_slice, tensor_into_vec};

const NETWORK: Network = Network { width: 6, stages: 2, blocks: 1, stem_stride: 0 };
const SCALE: (f32, f32) = (0.5, 2.0);

/// Noisy images of textures: plain, stripes one way or the other, a chequerboard.
fn microbatch(geometry: &ImageGeometry, samples: usize) -> Microbatch {
    let device = Device::flex();
    let features = geometry.features();
    let mut pixels = noise("images", samples * features);
    let mut classes = Vec::new();
    for (i, image) in pixels.chunks_exact_mut(features).enumerate() {
        let class = i % geometry.labels.len();
        for (at, value) in image.iter_mut().enumerate() {
            let (x, y) = (at % geometry.width, at / geometry.width);
            let bright = [true, x % 2 == 0, y % 2 == 0, (x + y) % 2 == 0][class];
            *value += if bright { 1.0 } else { -1.0 };
        }
        classes.push(class as i64);
    }
    let images = tensor_from_slice(&pixels, &device).reshape([samples, features]);
    let targets = Tensor::<1, Int>::from_ints(classes.as_slice(), &device);
    Microbatch {
        input: BlockInput::Features(images),
        targets,
        samples: samples as u64,
        tokens: 0,
        packing: None,
    }
}

fn pixels(values: &[f32]) -> Request {
    Request::Image(ImageInput::Pixels { values: values.to_vec(), shape: vec![values.len()] })
}

fn descriptor(network: Network, geometry: ImageGeometry) -> ModelDescriptor {
    ModelDescriptor::new(NAME, &Parameters { network, geometry })
}

fn predictor(descriptor: &ModelDescriptor, weights: &crate::WeightFile) -> Box<dyn Predictor> {
    ImageClassification.predictor(descriptor, weights, &ops::Device::Processor).expect("loads")
}

#[test]
fn gradients_are_right_through_blocks() {
    for shape in [[5, 6, 1], [7, 4, 3]] {
        let geometry = geometry(shape, 3, SCALE);
        let model = NETWORK.model(&geometry);
        // The loss is far from linear here, so the step is small and noise has a larger share.
        let values = perturbed(&model, 0.3);
        check_gradients(&model, &values, &microbatch(&geometry, 3), (1e-4, 5e-2, 0.2));
    }
}

#[test]
fn a_gpu_computes_a_whole_pass_as_the_processor_does() {
    // The second ends with one pixel, and has a block whose input is also its shortcut there.
    for (shape, blocks) in [([7, 4, 3], 1), ([2, 2, 1], 2)] {
        let geometry = geometry(shape, 3, SCALE);
        let model = Network { width: 4, blocks, ..NETWORK }.model(&geometry);
        check_on_gpu(&model, &perturbed(&model, 0.3), &microbatch(&geometry, 2));
    }
}

#[test]
fn threads_do_not_change_a_bit() {
    let geometry = geometry([17, 16, 3], 3, SCALE);
    check_threads(|| {
        let model = Network { width: 24, ..NETWORK }.model(&geometry);
        gradients(&model, &perturbed(&model, 0.3), &microbatch(&geometry, 21))
    });
}

#[test]
fn thirty_steps_of_plain_descent_lower_the_loss() {
    let geometry = geometry([8, 8, 1], 4, SCALE);
    let batch = microbatch(&geometry, 16);
    let Descent { before, after, .. } = descend(&NETWORK.model(&geometry), &batch, 0.1, 30, false);
    assert!(after < before * 0.7, "{before} to {after}");
}

#[test]
fn rounded_factors_hardly_change_the_loss() {
    let geometry = geometry([8, 8, 1], 4, SCALE);
    check_rounded(&NETWORK.model(&geometry), &microbatch(&geometry, 16));
}

#[test]
fn an_image_is_computed_alone() {
    let geometry = geometry([8, 8, 1], 4, SCALE);
    let model = NETWORK.model(&geometry);
    let values = perturbed(&model, 0.2);
    let batch = microbatch(&geometry, 4);
    let images = batch.input.clone().features();
    let at = |from: usize, count: usize| {
        let input = BlockInput::Features(images.clone().narrow(0, from, count));
        let targets = batch.targets.clone().narrow(0, from, count);
        loss(&model, &values, &Microbatch { input, targets, ..batch.clone() }, Mode::Evaluate)
    };
    let apart: f64 = (0..4).map(|i| at(i, 1)).sum();
    assert!((apart - at(0, 4)).abs() < 1e-4);
}

#[test]
fn names_and_sizes_follow_from_network_and_images() {
    let network = Network { width: 16, stages: 3, blocks: 1, stem_stride: 0 };
    let names = |side: usize| -> Vec<String> {
        let model = network.model(&geometry([side, side, 1], 10, SCALE));
        let entries = Table::of(&model).entries.into_iter();
        entries.map(|entry| format!("{} {:?}", entry.spec.name, entry.spec.shape)).collect()
    };
    let small = names(8);
    assert_eq!(small, names(28), "the parameters do not depend on the size of the images");
    assert_eq!(small[0], "stem.convolution.weight [3, 3, 1, 16]");
    assert!(small.contains(&"stages.1.0.shortcut.weight [1, 1, 16, 32]".to_owned()));
    assert!(!small.iter().any(|name| name.contains("stages.0.0.shortcut")));
    assert_eq!(small.last().map(String::as_str), Some("head.bias [10]"));
    let error = |network: Network| network.checked().expect_err("refused");
    assert_eq!(error(Network { stages: 60, ..network }), "stages = 60, expected 1 to 6");
    assert_eq!(error(Network { blocks: 0, ..network }), "blocks = 0, expected 1 to 64");
}

/// A descriptor and the weights of a model trained on [`microbatch`].
fn trained() -> (ModelDescriptor, crate::WeightFile) {
    let geometry = geometry([8, 8, 1], 4, SCALE);
    let model = NETWORK.model(&geometry);
    let Descent { after, values, .. } = descend(&model, &microbatch(&geometry, 32), 0.01, 60, true);
    assert!(after < 0.2, "the model has not learned: loss {after}");
    (descriptor(NETWORK, geometry), safetensors(&model, &values))
}

#[test]
fn a_served_model_answers_in_order_and_refuses_alone() {
    let (descriptor, weights) = trained();
    let text = serde_json::to_string(&descriptor).expect("serialisable");
    let descriptor = serde_json::from_str(&text).expect("readable");
    let mut model = predictor(&descriptor, &weights);
    let images = microbatch(&geometry([8, 8, 1], 4, SCALE), 32).input.features();
    // Back to the scale of the data: the model normalises by itself.
    let raw = tensor_into_vec(images * 2.0 + 0.5);
    let mut requests: Vec<Request> = raw.chunks_exact(64).map(pixels).collect();
    requests.insert(5, pixels(&[0.0; 63]));
    requests.insert(9, Request::Image(ImageInput::Encoded(b"no image".to_vec())));
    let mut answers = model.predict(requests.clone());
    assert_eq!(answers.len(), 34);
    assert!(answers.remove(9).expect_err("refused").to_string().contains("is not a picture"));
    let error = answers.remove(5).expect_err("refused").to_string();
    assert_eq!(error, "found 63 pixel values, expected 64 (8x8x1)");
    for (i, answer) in answers.iter().enumerate() {
        let Ok(Response::Class { label, probability, probabilities }) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!(*label, format!("class {}", i % 4));
        let total: f32 = probabilities.iter().map(|(_, p)| p).sum();
        assert!((total - 1.0).abs() < 1e-5 && probabilities.len() == 4);
        assert_eq!(probabilities.iter().find(|(l, _)| l == label).map(|p| p.1), Some(*probability));
    }
    // Alone or in a batch, the answer is the same.
    let alone = model.predict(vec![requests[0].clone()]);
    let Ok(Response::Class { probability: alone, .. }) = alone[0] else { panic!("a class") };
    let Ok(Response::Class { probability, .. }) = answers[0] else { panic!("a class") };
    assert!((alone - probability).abs() < 1e-5);
}

#[test]
fn an_encoded_image_is_brought_to_the_trained_geometry() {
    let (descriptor, weights) = trained();
    let mut model = predictor(&descriptor, &weights);
    // A colour image of another size, flat: the same answer as the same grey in pixels.
    let mut png = Vec::new();
    ::image::RgbImage::from_pixel(24, 24, ::image::Rgb([90, 90, 90]))
        .write_to(&mut std::io::Cursor::new(&mut png), ::image::ImageFormat::Png)
        .expect("encodes");
    let answers =
        model.predict(vec![Request::Image(ImageInput::Encoded(png)), pixels(&[90.0; 64])]);
    assert!(answers[0].is_ok());
    assert_eq!(answers[0], answers[1]);
    let prompt = crate::GenerateInput { prompt: "x".into(), max_tokens: 1, ..Default::default() };
    let error = model.check(&Request::Generate(prompt)).expect_err("refused");
    assert!(error.to_string().contains("send pixels or an image"), "{error}");
}

#[test]
fn nested_rows_must_have_the_order_of_the_model() {
    let geometry = geometry([4, 5, 3], 2, SCALE);
    let model = NETWORK.model(&geometry);
    let weights = safetensors(&model, &perturbed(&model, 0.0));
    let model = predictor(&descriptor(NETWORK, geometry), &weights);
    let check = |shape: &[usize]| {
        let image = ImageInput::Pixels { values: vec![0.0; 60], shape: shape.to_vec() };
        model.check(&Request::Image(image)).map_err(|error| error.to_string())
    };
    for shape in [&[4, 5, 3][..], &[1, 4, 5, 3], &[1, 60]] {
        assert_eq!(check(shape), Ok(()), "{shape:?}");
    }
    let error = check(&[3, 4, 5]).expect_err("channels first");
    assert!(error.starts_with("found rows of 3x4x5 values, expected 4x5x3"), "{error}");
}

#[test]
fn bad_model_files_say_what_is_wrong() {
    let geometry = geometry([8, 8, 1], 4, SCALE);
    let model = NETWORK.model(&geometry);
    let weights = safetensors(&model, &perturbed(&model, 0.0));
    let error = |network: Network, geometry: ImageGeometry| {
        let descriptor = descriptor(network, geometry);
        let loaded = ImageClassification.predictor(&descriptor, &weights, &ops::Device::Processor);
        let Err(error) = loaded else { panic!("loaded") };
        error.to_string()
    };
    let huge = ImageGeometry { height: usize::MAX, ..geometry.clone() };
    assert!(error(NETWORK, huge).contains("expected 1 to 50331648 values"));
    let flat = ImageGeometry { std: 0.0, ..geometry.clone() };
    assert!(error(NETWORK, flat).contains("standard deviation 0"));
    let unlabelled = ImageGeometry { labels: vec![], ..geometry.clone() };
    assert!(error(NETWORK, unlabelled).contains("no labels"));
    let wide = Network { width: 12, ..NETWORK };
    assert!(error(wide, geometry).contains("expected F32 [3, 3, 1, 12]"));
}
