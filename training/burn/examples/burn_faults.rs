//! The program of `tests/cluster/burn`: a module with every kind of parameter, and faults on demand.
//!
//! Its argument is a folder, through which the test controls it. The file `ACTION-PLACE-STEP-RANK`
//! triggers one fault, and `end` ends the run. Each rank appends its steps to `steps`.

use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, process, thread};

use burn::module::Param;
use burn::nn::{BatchNorm, BatchNormConfig, Dropout, DropoutConfig, Linear, LinearConfig};
use burn::optim::AdamWConfig;
use burn::prelude::*;
use burn::tensor::Distribution;
use cohort_burn::{Batch, BoxError, Loss, Run, Settings};
use nix::sys::signal::{Signal, raise};

type Sums = HashMap<String, f64>;

#[derive(Module, Debug)]
struct Model {
    random_constant: Tensor<2>,
    frozen_clone: Linear,
    shared: Vec<Linear>,
    norm: BatchNorm,
    dropout: Dropout,
    rarely_used: Param<Tensor<2>>,
    unused: Linear,
    output: Linear,
}

impl Model {
    fn new(device: &Device) -> Self {
        let width = option("WIDTH", 8) as usize;
        let layer = LinearConfig::new(width, width).init(device).train();
        Self {
            random_constant: Tensor::random([1, width], Distribution::Default, device),
            frozen_clone: layer.clone().freeze(),
            shared: vec![layer; 2],
            norm: BatchNormConfig::new(width).init(device),
            dropout: DropoutConfig::new(0.2).init(),
            rarely_used: Param::from_tensor(Tensor::<2>::zeros([1, width], device)),
            unused: LinearConfig::new(2, 2).init(device),
            output: LinearConfig::new(width, 1).init(device),
        }
    }

    fn squared_errors(&self, batch: &Batch<'_, Sums>) -> Tensor<2> {
        let values: Vec<f32> = batch.indices.iter().map(|index| *index as f32 / 30.0).collect();
        let x = Tensor::<1>::from_data(values.as_slice(), batch.device).reshape([-1, 1]);

        let mut hidden = self.frozen_clone.forward(x.clone().matmul(self.random_constant.clone()));
        for layer in &self.shared {
            hidden = layer.forward(hidden).tanh();
        }
        hidden = self.dropout.forward(self.norm.forward(hidden));
        if batch.indices.contains(&7) {
            hidden = hidden + self.rarely_used.val();
        }
        (self.output.forward(hidden) - x.sin()).square()
    }
}

fn option(name: &str, default: u64) -> u64 {
    env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Kills the process or fails if the test asks for it. Returns whether to deviate from other ranks.
fn inject_fault(folder: &Path, place: &str, step: u64, rank: u32) -> Result<bool, BoxError> {
    let is_requested = |action: &str| {
        fs::remove_file(folder.join(format!("{action}-{place}-{step}-{rank}"))).is_ok()
    };
    if is_requested("kill") {
        raise(Signal::SIGKILL)?;
    }
    if is_requested("fail") {
        return Err("a sample is unreadable".into());
    }
    Ok(is_requested("deviate"))
}

fn main() -> Result<(), BoxError> {
    let folder = PathBuf::from(env::args().nth(1).ok_or("expected a folder")?);
    let mut log = fs::OpenOptions::new().create(true).append(true).open(folder.join("steps"))?;
    let settings = Settings::new(107, 24)
        .steps(option("STEPS", u64::MAX))
        .microbatches(option("MICROBATCHES", 4) as u32)
        .checkpoint_steps(option("CHECKPOINT_STEPS", 20))
        .checkpoint_dir(&folder)
        .model_dir(&folder);

    let optimizer = AdamWConfig::new().init();
    let mut run =
        Run::join_with_state(&Device::flex(), Model::new, optimizer, settings, Sums::new())?;
    let mut rate = 0.02_f64;
    run.set_schedule(move |_, _| {
        rate *= 0.99;
        rate
    });

    let mut rank = run.rank();
    while let Some(step) = run.step(|model, batch| {
        inject_fault(&folder, "loss", batch.step, rank)?;
        let count = batch.indices.iter().map(|index| 1 + index % 3).sum();
        Ok(Loss::sum(model.squared_errors(batch).sum(), count))
    })? {
        rank = run.rank();
        let line = format!("{} {rank} {} {}\n", step.number, run.world_size(), process::id());
        log.write_all(line.as_bytes())?;
        if !inject_fault(&folder, "state", step.number, rank)? {
            *run.state_mut().entry("loss".into()).or_default() += step.loss;
        }

        if step.ends_epoch && !inject_fault(&folder, "epoch", step.number, rank)? {
            let [score] = run.validate(["loss"], 40, |model, batch| {
                inject_fault(&folder, "validation", batch.step, rank)?;
                Ok([model.squared_errors(batch).mean().into_scalar()])
            })?;
            *run.state_mut().entry("score".into()).or_default() += score;
            // The second epoch stays the best, so its weights must survive all later faults.
            run.keep_if_lowest(step.epoch.abs_diff(1) as f64);
        }

        thread::sleep(Duration::from_millis(option("PAUSE_MS", 0)));
        if folder.join("end").exists() {
            run.stop();
        }
    }

    let mut hasher = blake3::Hasher::new();
    let record = burn_pack::Reader::from_bytes(run.model().into_record().into_bytes()?)?;
    for tensor in record.into_tensors()? {
        hasher.update(&tensor.into_bytes()?);
    }
    let result = serde_json::json!({
        "steps": run.completed(),
        "weights": hasher.finalize().to_string(),
        "state": run.state(),
    });
    fs::write(folder.join(format!("result-{}", run.rank())), result.to_string())?;
    run.finish()?;
    Ok(())
}
