//! What the tests of both algorithms share: losses, gradients, and a few steps of training.

use std::path::Path;

use api_job::JobSpec;
use api_job::job::Recompute;
use burn::tensor::{Device, Tensor};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use crate::algorithm::Algorithm;
use crate::block::{Context, Model};
use crate::engine::{Abandoned, Activations, BlockHost, Keep, Later, TARGETS_AT_ONCE, Upstream};
use crate::export::ExportedModel;
use crate::parameters::{Entry, Table};
use crate::sums::{PendingSums, Sums};
use data::{BlockInput, ImageGeometry, Microbatch};
pub(crate) use ops::testing::{check_threads, noise};
use ops::{Flat, Mode, StepKey, TensorGroup, tensor_from_slice, tensor_into_vec};

/// Training under any key.
pub(crate) const TRAIN: Mode = Mode::Train(StepKey { seed: 3, step: 1, microbatch: 2 });

/// A resolved job with these settings, whose only channel is `file`.
pub(crate) fn job(algorithm: &dyn Algorithm, file: &Path, settings: &str) -> JobSpec {
    let schema = algorithm.schema();
    let text = format!(
        "name = \"a\"\nalgorithm = \"{}\"\n[channels]\ntrain = {{ uri = \"file://{}\" }}\n\
         [stop]\nmax_steps = 1\n[hyperparameters]\n{settings}",
        schema.name,
        file.display()
    );
    let mut spec = JobSpec::parse(&text, "test", Path::new("/"), &[]).expect("a job");
    spec.resolve(&schema).expect("legal");
    spec
}

/// Images of a shape in some classes.
pub(crate) fn geometry(
    [height, width, channels]: [usize; 3],
    classes: usize,
    (mean, std): (f32, f32),
) -> ImageGeometry {
    let labels = (0..classes).map(|class| format!("class {class}")).collect();
    let (maximum, ground, columns) = (255.0, 255, vec![]);
    ImageGeometry { height, width, channels, labels, mean, std, maximum, ground, columns }
}

/// The model's initial values plus noise, so that none is exactly 0 or 1 and every path has a
/// gradient.
pub(crate) fn perturbed(model: &Model, size: f32) -> Vec<f32> {
    let table = Table::of(model);
    let mut values = table.initial(1);
    for entry in &table.entries {
        let noise = noise(&entry.spec.name, entry.range.len());
        values[entry.range.clone()].iter_mut().zip(noise).for_each(|(v, noise)| *v += size * noise);
    }
    values
}

/// The last block's output.
pub(crate) fn output(model: &Model, values: &[f32], input: BlockInput, mode: Mode) -> Tensor<2> {
    model.forward(&Table::of(model).tensors(values), input, mode)
}

/// The loss alone, without gradients.
pub(crate) fn loss(model: &Model, values: &[f32], batch: &Microbatch, mode: Mode) -> f64 {
    let output = output(model, values, batch.input.clone(), mode);
    f64::from(Model::loss(output, &batch.targets, &TensorGroup::alone()).sum.into_scalar::<f32>())
}

/// Has all weights, and takes the gradients of all blocks.
struct Whole {
    weights: Vec<Vec<Tensor<1>>>,
    gradients: Vec<Flat>,
}

impl BlockHost for Whole {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, Abandoned> {
        Ok(self.weights[block].clone())
    }

    fn add(&mut self, entry: usize, gradient: Flat) {
        self.gradients[entry].accumulate(gradient);
    }

    fn done(&mut self, _block: usize) -> Result<(), Abandoned> {
        Ok(())
    }
}

/// The logits of one rank of a tensor group, if two pipeline stages compute them. `weights` are those of the rank.
pub(crate) fn logits_in(
    group: &TensorGroup,
    model: &Model,
    weights: &[Vec<Tensor<1>>],
    mut input: BlockInput,
) -> Tensor<2> {
    let mut host = Whole { weights: weights.to_vec(), gradients: Vec::new() };
    let (context, head) = (
        Context { group: group.clone(), ..Context::alone(Mode::Evaluate) },
        model.blocks.len() - 1,
    );
    for blocks in [0..head / 2, head / 2..head] {
        let pass = Activations::forward(model, blocks, input, (context.clone(), None), &mut host);
        input = BlockInput::Features(pass.expect("not abandoned").output());
    }
    model.blocks[head].forward(&weights[head], input, &context)
}

/// Whether a forward pass keeps the memory of its weights until the backward pass. On a GPU, it also asserts that an
/// abandoned pass gives it back.
pub(crate) fn keeps_weights(
    device: ops::Device,
    model: &Model,
    batch: &Microbatch,
    matrices: bool,
) -> bool {
    let table = Table::of(model);
    let mut all = Flat::from(table.initial(1));
    all.move_to(&device);
    let views = table.entries.iter().map(|entry| all.view(entry.range.clone()).tensor());
    let mut host =
        Whole { weights: table.by_block(&views.collect::<Vec<_>>()), gradients: Vec::new() };
    let how = (Context::alone(TRAIN), Some(Keep { recompute: Recompute::None, matrices }));
    let pass =
        Activations::forward(model, 0..model.blocks.len(), batch.input.clone(), how, &mut host);
    drop(host);
    if let Some(buffer) = all.buffer() {
        let keeps = !buffer.is_unique();
        drop(pass);
        assert_eq!(buffer.is_unique(), !keeps, "burn keeps the graph of a dropped pass");
        crate::free_abandoned_passes();
        assert!(buffer.is_unique(), "an abandoned pass keeps nothing");
        return keeps;
    }
    // Shared memory is copied before it changes.
    let address = all.read().as_ptr();
    all.on_host().as_ptr() != address
}

/// Loss and gradients as the trainer computes them.
pub(crate) fn gradients(model: &Model, values: &[f32], batch: &Microbatch) -> (f64, Vec<f32>) {
    let (sums, gradients) = gradients_in(&TensorGroup::alone(), model, values, batch);
    (sums[0], gradients)
}

/// The same for one rank of a tensor group, with all sums. `values` are those that the rank has.
pub(crate) fn gradients_in(
    group: &TensorGroup,
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
) -> (Sums, Vec<f32>) {
    gradients_on(ops::Device::Processor, group, model, values, batch)
}

/// Asserts that a GPU finds the loss and the gradients of the processor, and leaves no operation to it.
pub(crate) fn check_on_gpu(model: &Model, values: &[f32], batch: &Microbatch) {
    let (gpu, fallbacks) = (ops::Device::Gpu(cuda::testing::gpu()), ops::gpu::fallbacks());
    let (sums, found) = gradients_on(gpu, &TensorGroup::alone(), model, values, batch);
    assert_eq!(ops::gpu::fallbacks(), fallbacks, "every operation has a kernel");
    let (loss, expected) = gradients(model, values, batch);
    assert!((sums[0] - loss).abs() < 1e-5 * loss, "the loss is {}, not {loss}", sums[0]);
    for Entry { spec, range, .. } in &Table::of(model).entries {
        let (found, expected) = (&found[range.clone()], &expected[range.clone()]);
        let size = expected.iter().fold(1e-2f32, |size, x| size.max(x.abs()));
        let is_near = found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-4 * size);
        assert!(is_near, "{}: {found:?}, not {expected:?}", spec.name);
    }
}

/// [`gradients_in`] on any device.
pub(crate) fn gradients_on(
    device: ops::Device,
    group: &TensorGroup,
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
) -> (Sums, Vec<f32>) {
    let moved = |weight: &mut Tensor<1>| {
        let mut flat = Flat::from(weight.clone());
        flat.move_to(&device);
        *weight = flat.tensor();
    };
    let ways = [
        (Recompute::None, true, false),
        (Recompute::None, true, true),
        (Recompute::None, false, false),
        (Recompute::Selective, false, true),
        (Recompute::Full, true, true),
    ];
    let [first, others @ ..] = ways.map(|(recompute, matrices, postpones)| {
        let keep = Some(Keep { recompute, matrices });
        let table = Table::of(model).divided(group.ranks());
        let mut weights = table.tensors(values);
        weights.iter_mut().flatten().for_each(moved);
        let mut host = Whole { weights, gradients: vec![Flat::default(); table.entries.len()] };
        let context = Context { mode: TRAIN, group: group.clone(), sequences: batch.sequences() };
        let (blocks, input) = (0..model.blocks.len(), batch.input.clone());
        let pass = Activations::forward(model, blocks, input, (context, keep), &mut host);
        let pass = pass.expect("not abandoned");
        let sums = pass.evaluate(model, batch, &mut host).expect("not abandoned");
        let mut later = Later::default();
        let left = postpones.then_some(&mut later);
        let found = pass.backward(model, &table, Upstream::Targets(batch), &mut host, left);
        let both = [sums, found.expect("not abandoned").1.expect("it has the head")];
        let (both, _) = PendingSums::read(&both, Flat::default());
        let sums = both[0];
        assert_eq!(both[1], sums);
        assert!(!postpones || host.gradients.iter().all(Flat::is_empty));
        assert_eq!(later.has_work(), postpones);
        later.add(&table, &mut host).expect("not abandoned");
        (sums, Flat::joined(host.gradients).read().into_owned())
    });
    for (other, way) in others.iter().zip(&ways[1..]) {
        assert_eq!(first, *other, "{way:?} gives the same bits");
    }
    first
}

/// Compares the gradients with those of one autograd graph over the whole model, and with finite
/// differences of the loss along one random direction per parameter, which involves all its
/// elements. Differences below `tolerance · floor` are noise.
pub(crate) fn check_gradients(
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
    (step, tolerance, floor): (f32, f64, f64),
) {
    let (_, found) = gradients(model, values, batch);
    let table = Table::of(model);
    let leaf = |entry: &Entry| {
        tensor_from_slice(&values[entry.range.clone()], &Device::flex()).autodiff().require_grad()
    };
    let params = table.by_block(&table.entries.iter().map(leaf).collect::<Vec<_>>());
    let output = model.forward(&params, batch.input.clone(), TRAIN);
    let mut graph = Model::loss(output, &batch.targets, &TensorGroup::alone()).sum.backward();
    // A shared parameter has one gradient, that of its first use.
    let gradient = |p: Tensor<1>| p.grad_remove(&mut graph).map(tensor_into_vec);
    let reference: Vec<f32> = params.into_iter().flatten().filter_map(gradient).flatten().collect();
    if batch.targets.dims()[0] <= TARGETS_AT_ONCE {
        assert_eq!(
            found, reference,
            "one graph per block gives the same bits as one for the model"
        );
    }
    let size = reference.iter().fold(0f32, |size, x| size.max(x.abs()));
    assert!(found.iter().zip(&reference).all(|(a, b)| (a - b).abs() < 1e-5 * size));
    for entry in &table.entries {
        let direction = noise(&format!("direction {}", entry.spec.name), entry.range.len());
        let along = |sign: f32| {
            let mut moved = values.to_vec();
            for (value, d) in moved[entry.range.clone()].iter_mut().zip(&direction) {
                *value += sign * step * d;
            }
            loss(model, &moved, batch, TRAIN)
        };
        let numeric = (along(1.0) - along(-1.0)) / (2.0 * f64::from(step));
        let found = found[entry.range.clone()].iter().zip(&direction);
        let analytic: f64 = found.map(|(g, d)| f64::from(g * d)).sum();
        let scale = numeric.abs().max(analytic.abs()).max(floor);
        assert!(
            (numeric - analytic).abs() < tolerance * scale,
            "{}: numeric {numeric}, analytic {analytic}",
            entry.spec.name
        );
    }
}

/// The loss per target before and after some training, and the parameters then.
pub(crate) struct Descent {
    pub(crate) before: f64,
    pub(crate) after: f64,
    pub(crate) values: Vec<f32>,
}

/// `steps` of gradient descent on one microbatch: plain, or with every element moved by the sign of
/// its gradient, which quickly learns a small example by heart.
pub(crate) fn descend(
    model: &Model,
    batch: &Microbatch,
    rate: f32,
    steps: usize,
    by_sign: bool,
) -> Descent {
    let mut values = Table::of(model).initial(5);
    let count = batch.targets.dims()[0] as f32;
    let before = loss(model, &values, batch, TRAIN) / f64::from(count);
    for step in 0..steps {
        let (_, gradients) = gradients(model, &values, batch);
        let rate = if by_sign { rate * (steps - step) as f32 / steps as f32 } else { rate };
        for (value, gradient) in values.iter_mut().zip(gradients) {
            let mean = gradient / count;
            *value -= rate * if by_sign { mean / (mean.abs() + 1e-6) } else { mean };
        }
    }
    let after = loss(model, &values, batch, TRAIN) / f64::from(count);
    Descent { before, after, values }
}

/// Asserts that training comes about as far if the factors of matrix products are rounded. The process keeps rounding them afterwards.
pub(crate) fn check_rounded(model: &Model, batch: &Microbatch) {
    let [exact, rounded] = [false, true].map(|rounds| {
        if rounds {
            ops::round_factors();
        }
        descend(model, batch, 0.1, 30, false).after
    });
    assert!(exact != rounded && (exact - rounded).abs() < 0.02 * exact, "{rounded}, not {exact}");
}

/// The bytes of `model.safetensors` with these values.
pub(crate) fn safetensors(model: &Model, values: &[f32]) -> crate::WeightFile {
    let table = Table::of(model);
    let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    let views = table.entries.iter().map(|entry| {
        let bytes = &bytes[4 * entry.range.start..4 * entry.range.end];
        let view = TensorView::new(Dtype::F32, entry.spec.shape.clone(), bytes);
        (entry.spec.name.as_str(), view.expect("sizes fit"))
    });
    let bytes = ::safetensors::serialize(views, None).expect("serialisable");
    crate::WeightFile::new(bytes.into()).expect("valid")
}

/// Has PyTorch and ONNX Runtime run an exported model, and compares with what it gives here for the
/// same `input` of that `shape`; see tests/export.py.
pub(crate) fn compare_elsewhere(
    export: impl Fn() -> ExportedModel,
    (shape, input): (&[usize], serde_json::Value),
    output: &[f32],
) {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };
    let folder = tempfile::tempdir().expect("a folder");
    let write = |name: &str, bytes: &[u8]| {
        std::fs::write(folder.path().join(name), bytes).expect("written");
    };
    write("model.onnx", &export().into_onnx().expect("encodes"));
    let pytorch = export().into_pytorch(|_| include_str!("image/model.py"));
    let folders = [("safetensors", export().into_weights()), ("pytorch", pytorch)];
    for (name, files) in folders {
        std::fs::create_dir(folder.path().join(name)).expect("made");
        for file in files.expect("encodes") {
            write(&format!("{name}/{}", file.name), &file.bytes);
        }
    }
    let expected = serde_json::json!({ "shape": shape, "input": input, "output": output });
    write("expected.json", expected.to_string().as_bytes());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/export.py");
    let ended = std::process::Command::new(python).arg(script).arg(folder.path()).output();
    let ended = ended.expect("Python starts");
    let [stdout, stderr] = [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(ended.status.success(), "{stdout}\n{stderr}");
    println!("{stdout}");
}
