//! Compares a run without a cluster to plain Burn. `tests/cluster/burn` covers several ranks.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use burn::module::Param;
use burn::nn::{BatchNorm, BatchNormConfig};
use burn::optim::{AdamConfig, GradientsParams, SgdConfig};
use burn::prelude::*;
use burn::tensor::{DType, Tolerance};

use crate::error::Error;
use crate::model_files::load_model;
use crate::run::Run;
use crate::settings::Settings;
use crate::step::Loss;
use crate::weights;

// Burn's generator is global, so these parallel tests use no random numbers.
#[derive(Module, Debug)]
struct Line {
    slope: Param<Tensor<1>>,
    offset: Param<Tensor<1>>,
}

impl Line {
    fn new(device: &Device) -> Self {
        let scalar = |value: f32| Param::from_tensor(Tensor::<1>::from_data([value], device));
        Self { slope: scalar(0.5), offset: scalar(-1.0) }
    }

    fn errors(&self, indices: &[usize]) -> Tensor<1> {
        let slope = self.slope.val();
        let x = inputs(indices, &slope.device()).cast(slope.dtype());
        (x.clone() * slope + self.offset.val() - x * 2.0).square()
    }
}

fn inputs(indices: &[usize], device: &Device) -> Tensor<1> {
    let values: Vec<f32> = indices.iter().map(|index| *index as f32 / 10.0).collect();
    Tensor::from_data(values.as_slice(), device)
}

fn join<M: Module>(new_model: impl FnOnce(&Device) -> M, settings: Settings) -> Run<M> {
    let settings = settings.shuffle(false).learning_rate(0.1);
    Run::join(&Device::flex(), new_model, SgdConfig::new().init(), settings).unwrap()
}

fn assert_close(actual: &Line, expected: &Line) {
    for (actual, expected) in weights::read(actual).values().zip(weights::read(expected).values()) {
        actual.assert_approx_eq::<f32>(expected, Tolerance::absolute(1e-5));
    }
}

fn assert_fails<T>(result: Result<T, Error>, text: &str) {
    let message = result.err().expect("an error").to_string();
    assert!(message.contains(text) && !message.contains('\n'), "{message}");
}

fn train_with_plain_burn(batches: &[&[usize]]) -> Line {
    let mut model = Line::new(&Device::flex().autodiff());
    let mut optimizer = SgdConfig::new().init();
    for indices in batches {
        let gradients =
            GradientsParams::from_grads(model.errors(indices).mean().backward(), &model);
        model = optimizer.step(0.1, model, gradients);
    }
    model
}

#[test]
fn uneven_microbatches_give_the_gradient_of_the_whole_batch() {
    let mut run = join(Line::new, Settings::new(10, 7));
    while run.step(|model, batch| Ok(model.errors(batch.indices).mean())).unwrap().is_some() {}
    assert_close(&run.model(), &train_with_plain_burn(&[&[0, 1, 2, 3, 4, 5, 6], &[7, 8, 9]]));

    let [mean] = run
        .validate(["x"], 11, |_, batch| {
            Ok([inputs(batch.indices, batch.device).mean().into_scalar()])
        })
        .unwrap();
    assert!((mean - 0.5).abs() < 1e-6, "{mean}");
}

#[test]
fn sums_are_divided_by_the_global_count() {
    let mut run = join(Line::new, Settings::new(16, 8));
    let mut counts = Vec::new();
    while let Some(step) = run
        .step(|model, batch| {
            let kept = Vec::from_iter(batch.indices.iter().copied().filter(|index| *index < 3));
            let indices = if kept.is_empty() { batch.indices } else { kept.as_slice() };
            Ok(Loss::sum(model.errors(indices).sum(), kept.len()))
        })
        .unwrap()
    {
        counts.push(step.count);
    }

    assert_eq!(counts, [3, 0]);
    assert_close(&run.model(), &train_with_plain_burn(&[&[0, 1, 2]]));
}

#[test]
fn shared_parameters_stay_tied_and_frozen_clones_stay_frozen() {
    let new_model = |device: &Device| {
        let line = Line::new(device);
        vec![line.clone().freeze(), line.clone(), line]
    };
    let mut run = join(new_model, Settings::new(4, 4).epochs(2));
    for _ in 0..2 {
        run.step(|lines, batch| {
            Ok((lines[1].errors(batch.indices) + lines[2].errors(batch.indices)).mean() * 0.5)
        })
        .unwrap();
    }

    let lines = run.model();
    let expected = train_with_plain_burn(&[&[0, 1, 2, 3], &[0, 1, 2, 3]]);
    assert_close(&lines[0], &Line::new(&Device::flex()));
    assert_close(&lines[1], &expected);
    assert_close(&lines[2], &expected);
}

#[test]
fn batch_norm_moves_once_per_step_towards_the_global_mean() {
    let mut run =
        join(|device| BatchNormConfig::new(1).init(device), Settings::new(11, 11).epochs(2));
    for expected in [0.05, 0.095] {
        run.step(|norm: &BatchNorm, batch| {
            Ok(norm.forward(inputs(batch.indices, batch.device).reshape([-1, 1])).mean())
        })
        .unwrap();

        let mean: f32 = run.model().running_mean.value().into_scalar();
        assert!((mean - expected).abs() < 1e-6, "{mean}");
    }
}

#[test]
fn other_precisions_and_gradient_checkpointing_train_too() {
    let device = Device::flex().autodiff().gradient_checkpointing();
    let expected: f32 = train_with_plain_burn(&[&[0, 1, 2, 3]]).offset.val().into_scalar();
    for dtype in [DType::F16, DType::F64] {
        let scalar = |it: f32| Param::from_tensor(Tensor::<1>::from_data([it], (&device, dtype)));
        let mut run =
            join(|_| Line { slope: scalar(0.5), offset: scalar(-1.0) }, Settings::new(4, 4));
        run.step(|model, batch| Ok(model.errors(batch.indices).mean())).unwrap();

        let offset = run.model().offset.val();
        assert_eq!(offset.dtype(), dtype);
        assert!((offset.into_scalar::<f32>() - expected).abs() < 0.01);
    }
}

fn settings_in(folder: &Path) -> Settings {
    Settings::new(10, 4).checkpoint_dir(folder).model_dir(folder)
}

/// Trains up to `steps`, and returns the last weights and the loss of every step.
fn train_in(folder: &Path, steps: u64) -> Result<(Line, Vec<f64>), Error> {
    let settings = settings_in(folder).steps(steps).learning_rate(0.1);
    let optimizer = AdamConfig::new().init();
    let losses = vec![f64::INFINITY];
    let mut run = Run::join_with_state(&Device::flex(), Line::new, optimizer, settings, losses)?;
    while let Some(step) = run.step(|model, batch| Ok(model.errors(batch.indices).mean()))? {
        run.state_mut().push(step.loss);
        run.keep_if_lowest(step.number.abs_diff(2) as f64);
    }

    let result = (run.model(), run.state().clone());
    run.finish()?;
    Ok(result)
}

#[test]
fn a_resumed_run_equals_an_uninterrupted_one() {
    let [whole, resumed] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (expected_model, expected_losses) = train_in(whole.path(), 8).unwrap();
    let (best_model, _) = train_in(resumed.path(), 2).unwrap();
    let (model, losses) = train_in(resumed.path(), 8).unwrap();
    assert_eq!(weights::read(&model), weights::read(&expected_model));
    assert_eq!(losses, expected_losses);

    let saved_model = load_model(&Device::flex(), Line::new, resumed.path()).unwrap();
    assert_eq!(weights::read(&saved_model), weights::read(&best_model));
}

#[test]
fn a_checkpoint_of_another_program_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    train_in(folder.path(), 2).unwrap();
    let device = Device::flex();
    let settings = || settings_in(folder.path());
    let adam = || AdamConfig::new().init();

    let result = Run::join(&device, |device| vec![Line::new(device)], adam(), settings());
    assert_fails(result, "`offset` is F32 [1] in the checkpoint and absent in the program");
    assert_fails(Run::join(&device, Line::new, adam(), settings().seed(1)), "seed is 0 in the");

    let state = BTreeMap::<u8, u8>::new();
    let result = Run::join_with_state(&device, Line::new, adam(), settings(), state);
    assert_fails(result, "cannot deserialize the run's state");

    let sgd = SgdConfig::new().init();
    let result = Run::join_with_state(&device, Line::new, sgd, settings(), vec![0.0]);
    assert_fails(result, "different optimizer");

    let path = folder.path().join("checkpoint");
    let bytes = fs::read(&path).unwrap();
    for length in (0..bytes.len()).step_by(97) {
        fs::write(&path, &bytes[..length]).unwrap();
        assert_fails(train_in(folder.path(), 3), "is damaged");
    }
}

#[test]
fn bad_input_fails_with_one_line() {
    let new_run = || join(Line::new, Settings::new(8, 8));
    assert_fails(new_run().step(|model, batch| Ok(model.errors(batch.indices))), "has 2 elements");
    assert_fails(new_run().step(|model, _| Ok(model.errors(&[1]) * f32::NAN)), "step 1 is NaN");
    assert_fails(new_run().step(|_, batch| Ok(inputs(&[1], batch.device))), "does not depend");

    let mut run = new_run();
    run.step(|model, _| Ok((model.slope.val() * 0.0).sqrt())).unwrap();
    assert_fails(run.finish(), "`slope` contains NaN after step 1");

    let mut run = new_run();
    run.keep_if_lowest(1.0);
    assert_fails(run.finish(), "keep_if_lowest was called before the first step");

    let mut run = new_run();
    assert_fails(run.step::<Loss>(|_, _| Err("no file".into())), "step 1 failed: no file");
    assert_fails(run.finish(), "step 1 failed: no file");

    let device = Device::flex();
    let sgd = || SgdConfig::new().init();
    assert_fails(Run::join(&device, Line::new, sgd(), Settings::new(8, 0)), "global_batch is 0");
    let result = Run::join(&device, |_| Line::new(&device), sgd(), Settings::new(8, 8));
    assert_fails(result, "no trainable parameter");
}
