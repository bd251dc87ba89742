//! Trains the architecture of Burn's MNIST example with cohort-burn or burn-train, for `speed/burn.py`.
//!
//! Arguments: `cohort|burn-train DATA_FOLDER SAMPLES BATCH MICROBATCHES TEST_SAMPLES SEED`.

use std::sync::Mutex;
use std::time::Instant;

use burn::data::dataloader::DataLoaderBuilder;
use burn::data::dataloader::batcher::Batcher;
use burn::data::dataset::InMemDataset;
use burn::lr_scheduler::linear::LinearLrSchedulerConfig;
use burn::nn::conv::{Conv2d, Conv2dConfig};
use burn::nn::loss::CrossEntropyLossConfig;
use burn::nn::pool::{MaxPool2d, MaxPool2dConfig};
use burn::nn::{BatchNorm, BatchNormConfig, Dropout, DropoutConfig, Linear, LinearConfig};
use burn::optim::AdamWConfig;
use burn::prelude::*;
use burn::tensor::activation::{gelu, relu};
use burn::train::{
    ClassificationOutput, InferenceStep, Learner, SupervisedTraining, TrainOutput, TrainStep,
};
use cohort_burn::{BoxError, Run, Settings};

const PIXELS: usize = 28 * 28;
static STEP_TIMES: Mutex<Vec<Instant>> = Mutex::new(Vec::new());

type Digits = (Tensor<4>, Tensor<1, Int>);

#[derive(Clone)]
struct Mnist {
    pixels: Vec<u8>,
    labels: Vec<u8>,
}

impl Mnist {
    fn read(folder: &str, split: &str) -> std::io::Result<Self> {
        let pixels = std::fs::read(format!("{folder}/{split}-images-idx3-ubyte"))?.split_off(16);
        let labels = std::fs::read(format!("{folder}/{split}-labels-idx1-ubyte"))?.split_off(8);
        Ok(Self { pixels, labels })
    }
}

impl Batcher<usize, Digits> for Mnist {
    fn batch(&self, indices: Vec<usize>, device: &Device) -> Digits {
        let bytes = indices.iter().flat_map(|index| &self.pixels[index * PIXELS..][..PIXELS]);
        let pixels: Vec<f32> = bytes.map(|it| (f32::from(*it) / 255.0 - 0.1307) / 0.3081).collect();
        let labels: Vec<i32> = indices.iter().map(|index| self.labels[*index].into()).collect();
        (
            Tensor::from_data(TensorData::new(pixels, [indices.len(), 1, 28, 28]), device),
            Tensor::from_data(TensorData::new(labels, [indices.len()]), device),
        )
    }
}

#[derive(Module, Debug)]
struct Model {
    convolutions: Vec<Conv2d>,
    norms: Vec<BatchNorm>,
    pool: MaxPool2d,
    hidden: Vec<Linear>,
    dropout: Dropout,
    output: Linear,
}

impl Model {
    fn new(device: &Device) -> Self {
        Self {
            convolutions: [1, 64].map(|n| Conv2dConfig::new([n, 64], [3, 3]).init(device)).into(),
            norms: [64, 64].map(|n| BatchNormConfig::new(n).init(device)).into(),
            pool: MaxPool2dConfig::new([2, 2]).with_strides([2, 2]).init(),
            hidden: [1600, 128].map(|n| LinearConfig::new(n, 128).init(device)).into(),
            dropout: DropoutConfig::new(0.25).init(),
            output: LinearConfig::new(128, 10).init(device),
        }
    }

    fn classify(&self, (mut images, targets): Digits) -> ClassificationOutput {
        for (convolution, norm) in self.convolutions.iter().zip(&self.norms) {
            images = self.pool.forward(relu(norm.forward(convolution.forward(images))));
        }
        let mut features: Tensor<2> = images.reshape([-1, 1600]);
        for layer in &self.hidden {
            features = self.dropout.forward(gelu(layer.forward(features)));
        }

        let output = self.output.forward(features);
        let cross_entropy = CrossEntropyLossConfig::new().init(&output.device());
        let loss = cross_entropy.forward(output.clone(), targets.clone());
        ClassificationOutput { loss, output, targets }
    }
}

impl TrainStep for Model {
    type Input = Digits;
    type Output = ClassificationOutput;

    fn step(&self, digits: Digits) -> TrainOutput<ClassificationOutput> {
        let result = self.classify(digits);
        let gradients = result.loss.backward();
        record_step();
        TrainOutput::new(self, gradients, result)
    }
}

impl InferenceStep for Model {
    type Input = Digits;
    type Output = ClassificationOutput;

    fn step(&self, digits: Digits) -> ClassificationOutput {
        self.classify(digits)
    }
}

fn record_step() {
    STEP_TIMES.lock().expect("no panic").push(Instant::now());
}

fn accuracy(model: &Model, data: &Mnist, samples: usize) -> f64 {
    let mut correct = 0.0;
    for indices in Vec::from_iter(0..samples).chunks(50) {
        let result = model.classify(data.batch(indices.to_vec(), &Device::flex()));
        let predictions: Tensor<1, Int> = result.output.argmax(1).reshape([-1]);
        correct += predictions.equal(result.targets).int().sum().into_scalar::<f64>();
    }
    correct / samples as f64
}

fn main() -> Result<(), BoxError> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [tool, folder, samples, batch, microbatches, test_samples, seed] = &arguments[..] else {
        return Err("expected 7 arguments".into());
    };
    let samples: usize = samples.parse()?;
    let batch: usize = batch.parse()?;
    let seed: u64 = seed.parse()?;

    let device = Device::flex();
    let data = Mnist::read(folder, "train")?;
    let optimizer = AdamWConfig::new().with_cautious_weight_decay(true).with_weight_decay(5e-5);
    let mut scheduler = LinearLrSchedulerConfig::new(3e-3, 1e-5, samples.div_ceil(batch)).init()?;

    let model = if tool == "cohort" {
        let settings = Settings::new(samples, batch).microbatches(microbatches.parse()?).seed(seed);
        let mut run = Run::join(&device, Model::new, optimizer.init(), settings)?;
        run.set_schedule(move |_, _| scheduler.step());
        while run
            .step(|model, it| Ok(model.classify(data.batch(it.indices.to_vec(), it.device)).loss))?
            .is_some()
        {
            record_step();
        }
        run.finish()?
    } else {
        let loader = |count: usize| {
            let builder = DataLoaderBuilder::new(data.clone()).batch_size(batch).shuffle(seed);
            builder.build(InMemDataset::new(Vec::from_iter(0..count)))
        };
        device.seed(seed);
        let learner = Learner::new(Model::new(&device.autodiff()), optimizer.init(), scheduler);
        SupervisedTraining::new("artifacts", loader(samples), loader(1))
            .launch(learner)
            .model
            .valid()
    };

    let times = STEP_TIMES.lock().expect("no panic");
    let timed_steps = times.len() - 1;
    let speed = (timed_steps * batch) as f64 / (times[timed_steps] - times[0]).as_secs_f64();
    let accuracy = accuracy(&model, &Mnist::read(folder, "t10k")?, test_samples.parse()?);
    println!("speed={speed} accuracy={accuracy}");
    Ok(())
}
