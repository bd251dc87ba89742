//! End-to-end tests for the image classifier.

use burn::tensor::{Device, Int, Tensor};

use super::ImageClassification;
use super::architecture::ResNetConfig;
use super::settings::{ALGORITHM_NAME, ClassifierParameters};
use crate::algorithm::{Algorithm, Predictor};
use crate::descriptor::ModelDescriptor;
use crate::parameters::ParamTable;
use crate::request::{ImageInput, InferenceRequest, InferenceResponse};
use crate::testing::{
    DescentResult, GradientCheck, assert_thread_count_invariant, check_gradients, check_on_gpu,
    check_reduced_precision, compute_gradients, compute_loss, perturbed_params,
    run_gradient_descent, seeded_noise, test_geometry, to_weight_file,
};
use data::{BlockInput, ImageGeometry, Microbatch};
use ops::{Mode, tensor_from_slice, tensor_into_vec};

const NETWORK: ResNetConfig = ResNetConfig { width: 6, stages: 2, blocks: 1, stem_stride: 0 };
const PIXEL_MEAN: f32 = 0.5;
const PIXEL_STD: f32 = 2.0;

/// Generates noisy textures: plain, vertical stripes, horizontal stripes and a checkerboard.
fn microbatch(geometry: &ImageGeometry, samples: usize) -> Microbatch {
    let device = Device::flex();
    let features = geometry.feature_count();
    let mut pixels = seeded_noise("images", samples * features);
    let mut classes = Vec::new();
    for (i, image) in pixels.chunks_exact_mut(features).enumerate() {
        let class = i % geometry.labels.len();
        for (pixel, value) in image.iter_mut().enumerate() {
            let x = pixel % geometry.width;
            let y = pixel / geometry.width;
            let bright =
                [true, x.is_multiple_of(2), y.is_multiple_of(2), (x + y).is_multiple_of(2)][class];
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

fn pixel_request(values: &[f32]) -> InferenceRequest {
    InferenceRequest::Image(ImageInput::Pixels {
        values: values.to_vec(),
        shape: vec![values.len()],
    })
}

fn descriptor(network: ResNetConfig, geometry: ImageGeometry) -> ModelDescriptor {
    ModelDescriptor::new(ALGORITHM_NAME, &ClassifierParameters { network, geometry })
}

fn load_predictor(descriptor: &ModelDescriptor, weights: &crate::WeightFile) -> Box<dyn Predictor> {
    ImageClassification.predictor(descriptor, weights, &ops::Device::Cpu).expect("loads")
}

#[test]
fn gradients_are_correct_across_blocks() {
    for shape in [[5, 6, 1], [7, 4, 3]] {
        let geometry = test_geometry(shape, 3, PIXEL_MEAN, PIXEL_STD);
        let model = NETWORK.build_model(&geometry);
        // The loss is highly nonlinear here, so the finite-difference step is small and rounding
        // noise matters more.
        let values = perturbed_params(&model, 0.3);
        check_gradients(
            &model,
            &values,
            &microbatch(&geometry, 3),
            GradientCheck { step: 1e-4, tolerance: 5e-2, floor: 0.2 },
        );
    }
}

#[test]
fn a_gpu_pass_matches_cpu() {
    // The second case shrinks to one pixel and has a block with an identity shortcut at that size.
    for (shape, blocks) in [([7, 4, 3], 1), ([2, 2, 1], 2)] {
        let geometry = test_geometry(shape, 3, PIXEL_MEAN, PIXEL_STD);
        let model = ResNetConfig { width: 4, blocks, ..NETWORK }.build_model(&geometry);
        check_on_gpu(&model, &perturbed_params(&model, 0.3), &microbatch(&geometry, 2));
    }
}

#[test]
fn gradients_are_bitwise_identical_for_any_thread_count() {
    let geometry = test_geometry([17, 16, 3], 3, PIXEL_MEAN, PIXEL_STD);
    assert_thread_count_invariant(|| {
        let model = ResNetConfig { width: 24, ..NETWORK }.build_model(&geometry);
        compute_gradients(&model, &perturbed_params(&model, 0.3), &microbatch(&geometry, 21))
    });
}

#[test]
fn thirty_steps_of_plain_descent_lower_the_loss() {
    let geometry = test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD);
    let batch = microbatch(&geometry, 16);
    let DescentResult { loss_before: before, loss_after: after, .. } =
        run_gradient_descent(&NETWORK.build_model(&geometry), &batch, 0.1, 30, false);
    assert!(after < before * 0.7, "{before} to {after}");
}

#[test]
fn reduced_precision_barely_changes_the_loss() {
    let geometry = test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD);
    check_reduced_precision(&NETWORK.build_model(&geometry), &microbatch(&geometry, 16));
}

#[test]
fn images_in_a_batch_are_independent() {
    let geometry = test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD);
    let model = NETWORK.build_model(&geometry);
    let values = perturbed_params(&model, 0.2);
    let batch = microbatch(&geometry, 4);
    let images = batch.input.clone().features();

    let loss_of = |start: usize, count: usize| {
        let input = BlockInput::Features(images.clone().narrow(0, start, count));
        let targets = batch.targets.clone().narrow(0, start, count);
        compute_loss(
            &model,
            &values,
            &Microbatch { input, targets, ..batch.clone() },
            Mode::Evaluate,
        )
    };
    let individual_sum: f64 = (0..4).map(|i| loss_of(i, 1)).sum();
    assert!((individual_sum - loss_of(0, 4)).abs() < 1e-4);
}

#[test]
fn names_and_sizes_follow_from_network_and_images() {
    let network = ResNetConfig { width: 16, stages: 3, blocks: 1, stem_stride: 0 };
    let param_names_and_shapes = |side: usize| -> Vec<String> {
        let model = network.build_model(&test_geometry([side, side, 1], 10, PIXEL_MEAN, PIXEL_STD));
        let entries = ParamTable::from_model(&model).entries.into_iter();
        entries.map(|entry| format!("{} {:?}", entry.spec.name, entry.spec.shape)).collect()
    };

    let small_image_params = param_names_and_shapes(8);
    assert_eq!(
        small_image_params,
        param_names_and_shapes(28),
        "the parameters do not depend on the size of the images"
    );
    assert_eq!(small_image_params[0], "stem.convolution.weight [3, 3, 1, 16]");
    assert!(small_image_params.contains(&"stages.1.0.shortcut.weight [1, 1, 16, 32]".to_owned()));
    assert!(!small_image_params.iter().any(|name| name.contains("stages.0.0.shortcut")));
    assert_eq!(small_image_params.last().map(String::as_str), Some("head.bias [10]"));

    let validation_error = |network: ResNetConfig| network.validate().expect_err("refused");
    assert_eq!(
        validation_error(ResNetConfig { stages: 60, ..network }),
        "stages = 60, expected 1 to 6"
    );
    assert_eq!(
        validation_error(ResNetConfig { blocks: 0, ..network }),
        "blocks = 0, expected 1 to 64"
    );
}

/// Trains a model on [`microbatch`] and returns its descriptor and weights.
fn train_model() -> (ModelDescriptor, crate::WeightFile) {
    let geometry = test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD);
    let model = NETWORK.build_model(&geometry);
    let DescentResult { loss_after: after, values, .. } =
        run_gradient_descent(&model, &microbatch(&geometry, 32), 0.01, 60, true);
    assert!(after < 0.2, "the model has not learned: loss {after}");
    (descriptor(NETWORK, geometry), to_weight_file(&model, &values))
}

#[test]
fn predictions_keep_order_and_bad_requests_fail_individually() {
    let (descriptor, weights) = train_model();
    let text = serde_json::to_string(&descriptor).expect("serialisable");
    let descriptor = serde_json::from_str(&text).expect("readable");
    let mut predictor = load_predictor(&descriptor, &weights);

    let images =
        microbatch(&test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD), 32).input.features();
    // Undo the normalization, because the predictor applies it itself.
    let raw_pixels = tensor_into_vec(images * 2.0 + 0.5);
    let mut requests: Vec<InferenceRequest> = raw_pixels.chunks(64).map(pixel_request).collect();
    requests.insert(5, pixel_request(&[0.0; 63]));
    requests.insert(9, InferenceRequest::Image(ImageInput::Encoded(b"no image".to_vec())));

    let mut responses = predictor.predict(requests.clone());
    assert_eq!(responses.len(), 34);
    assert!(responses.remove(9).expect_err("refused").to_string().contains("is not an image"));
    let error = responses.remove(5).expect_err("refused").to_string();
    assert_eq!(error, "found 63 pixel values, expected 64 (8x8x1)");

    for (i, response) in responses.iter().enumerate() {
        let Ok(InferenceResponse::Class { label, probability, probabilities }) = response else {
            panic!("{response:?}")
        };
        assert_eq!(*label, format!("class {}", i % 4));
        let total: f32 = probabilities.iter().map(|(_, p)| p).sum();
        assert!((total - 1.0).abs() < 1e-5 && probabilities.len() == 4);
        assert_eq!(probabilities.iter().find(|(l, _)| l == label).map(|p| p.1), Some(*probability));
    }

    // A request gets the same response whether or not it is batched.
    let single_responses = predictor.predict(vec![requests[0].clone()]);
    let Ok(InferenceResponse::Class { probability: single_probability, .. }) = single_responses[0]
    else {
        panic!("a class")
    };
    let Ok(InferenceResponse::Class { probability, .. }) = responses[0] else { panic!("a class") };
    assert!((single_probability - probability).abs() < 1e-5);
}

#[test]
fn encoded_images_are_resized_to_the_training_geometry() {
    let (descriptor, weights) = train_model();
    let mut predictor = load_predictor(&descriptor, &weights);

    // A uniform RGB image of another size must match the same gray sent as raw pixels.
    let mut png = Vec::new();
    ::image::RgbImage::from_pixel(24, 24, ::image::Rgb([90, 90, 90]))
        .write_to(&mut std::io::Cursor::new(&mut png), ::image::ImageFormat::Png)
        .expect("encodes");
    let responses = predictor.predict(vec![
        InferenceRequest::Image(ImageInput::Encoded(png)),
        pixel_request(&[90.0; 64]),
    ]);
    assert!(responses[0].is_ok());
    assert_eq!(responses[0], responses[1]);

    let prompt = crate::GenerateInput { prompt: "x".into(), max_tokens: 1, ..Default::default() };
    let error = predictor.check(&InferenceRequest::Generate(prompt)).expect_err("refused");
    assert!(error.to_string().contains("send pixels or an image"), "{error}");
}

#[test]
fn nested_pixels_must_match_the_model_layout() {
    let geometry = test_geometry([4, 5, 3], 2, PIXEL_MEAN, PIXEL_STD);
    let model = NETWORK.build_model(&geometry);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.0));
    let predictor = load_predictor(&descriptor(NETWORK, geometry), &weights);
    let check = |shape: &[usize]| {
        let image = ImageInput::Pixels { values: vec![0.0; 60], shape: shape.to_vec() };
        predictor.check(&InferenceRequest::Image(image)).map_err(|error| error.to_string())
    };

    for shape in [&[4, 5, 3][..], &[1, 4, 5, 3], &[1, 60]] {
        assert_eq!(check(shape), Ok(()), "{shape:?}");
    }
    let error = check(&[3, 4, 5]).expect_err("channels first");
    assert!(error.starts_with("found rows of 3x4x5 values, expected 4x5x3"), "{error}");
}

#[test]
fn invalid_model_files_give_descriptive_errors() {
    let geometry = test_geometry([8, 8, 1], 4, PIXEL_MEAN, PIXEL_STD);
    let model = NETWORK.build_model(&geometry);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.0));
    let load_error = |network: ResNetConfig, geometry: ImageGeometry| {
        let descriptor = descriptor(network, geometry);
        let result = ImageClassification.predictor(&descriptor, &weights, &ops::Device::Cpu);
        let Err(error) = result else { panic!("loaded") };
        error.to_string()
    };

    let huge = ImageGeometry { height: usize::MAX, ..geometry.clone() };
    assert!(load_error(NETWORK, huge).contains("expected 1 to 50331648 values"));
    let zero_std = ImageGeometry { std: 0.0, ..geometry.clone() };
    assert!(load_error(NETWORK, zero_std).contains("standard deviation 0"));
    let unlabelled = ImageGeometry { labels: vec![], ..geometry.clone() };
    assert!(load_error(NETWORK, unlabelled).contains("no labels"));
    let wide = ResNetConfig { width: 12, ..NETWORK };
    assert!(load_error(wide, geometry).contains("expected F32 [3, 3, 1, 12]"));
}
