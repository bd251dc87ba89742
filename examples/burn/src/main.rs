//! Learns the 90th percentile of a noisy curve, with a loss of its own.

use burn::nn::{Gelu, Linear, LinearConfig};
use burn::optim::AdamConfig;
use burn::prelude::*;
use cohort_burn::{Batch, BoxError, Run, Settings, serve_if_deployed};

#[derive(Module, Debug)]
struct Model {
    hidden: Linear,
    output: Linear,
}

impl Model {
    fn new(device: &Device) -> Self {
        let hidden = LinearConfig::new(1, 32).init(device);
        Self { hidden, output: LinearConfig::new(32, 1).init(device) }
    }

    fn predict(&self, x: &[f32], device: &Device) -> Tensor<1> {
        let x = Tensor::<1>::from_data(x, device).reshape([x.len(), 1]);
        self.output.forward(Gelu::new().forward(self.hidden.forward(x))).reshape([-1])
    }
}

/// Returns x, and sin(x) plus noise between 0 and 1.
fn sample(index: u32) -> (f32, f32) {
    let x = (index * 389 % 601) as f32 / 100.0 - 3.0;
    (x, x.sin() + (index * 61 % 101) as f32 / 100.0)
}

/// The pinball loss: a prediction that is too low costs nine times as much as one that is too high.
fn loss(model: &Model, rows: &[(f32, f32)], batch: &Batch) -> Tensor<1> {
    let (x, y): (Vec<f32>, Vec<f32>) = batch.indices.iter().map(|index| rows[*index]).unzip();
    let error = Tensor::<1>::from_data(&y[..], batch.device) - model.predict(&x, batch.device);
    (error.clone().abs() * 0.5 + error * 0.4).mean()
}

fn main() -> Result<(), BoxError> {
    let device = Device::flex();
    serve_if_deployed(&device, Model::new, |model, device, x: Vec<f32>| {
        Ok(model.predict(&x, device).into_data().try_into_vec::<f32>()?)
    })?;

    let rows: Vec<_> = (0..5000).map(sample).collect();
    let (train, valid) = rows.split_at(4096);
    let epochs = std::env::args().nth(1).map_or(Ok(10), |text| text.parse())?;
    let settings = Settings::new(train.len(), 128).epochs(epochs).learning_rate(0.01);

    let mut run = Run::join(&device, Model::new, AdamConfig::new().init(), settings)?;
    while let Some(step) = run.step(|model, batch| Ok(loss(model, train, batch)))? {
        if step.ends_epoch {
            let [score] = run.validate(["loss"], valid.len(), |model, batch| {
                Ok([loss(model, valid, batch).into_scalar()])
            })?;
            if run.keep_if_lowest(score) && run.rank() == 0 {
                println!("epoch {}: best validation loss {score:.4}", step.epoch);
            }
        }
    }
    run.finish()?;
    Ok(())
}
