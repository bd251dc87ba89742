//! Test helpers shared by the image and transformer algorithms: losses, gradients and short
//! training runs.

use std::path::Path;

use api_job::JobSpec;
use api_job::job::Recompute;
use burn::tensor::{Device, Tensor};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

use crate::algorithm::Algorithm;
use crate::block::{CPU_TARGETS_PER_CHUNK, ForwardContext, Model};
use crate::engine::{
    Activations, BackwardSeed, BlockHost, DeferredGradients, PassAbandoned, RetentionPolicy,
};
use crate::export::{ExportOptions, ExportedModel};
use crate::parameters::{ParamEntry, ParamTable};
use crate::sums::{LossSums, PendingLossSums};
use data::{BlockInput, ImageGeometry, Microbatch};
pub(crate) use ops::testing::{assert_thread_count_invariant, seeded_noise};
use ops::{FlatBuffer, Mode, StepKey, TensorGroup, tensor_from_slice, tensor_into_vec};

/// Training mode with an arbitrary RNG key.
pub(crate) const TRAIN_MODE: Mode = Mode::Train(StepKey { seed: 3, step: 1, microbatch: 2 });

/// Builds a resolved job with these hyperparameters and `file` as its only channel.
pub(crate) fn resolved_job(algorithm: &dyn Algorithm, file: &Path, settings: &str) -> JobSpec {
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

/// Builds an image geometry with the given shape and number of classes.
pub(crate) fn test_geometry(
    [height, width, channels]: [usize; 3],
    classes: usize,
    mean: f32,
    std: f32,
) -> ImageGeometry {
    let labels = (0..classes).map(|class| format!("class {class}")).collect();
    let white_level = 255.0;
    let background = 255;
    let columns = vec![];
    ImageGeometry { height, width, channels, labels, mean, std, white_level, background, columns }
}

/// Returns the model's initial values plus noise, so that none is exactly 0 or 1 and every path has
/// a gradient.
pub(crate) fn perturbed_params(model: &Model, noise_scale: f32) -> Vec<f32> {
    let table = ParamTable::from_model(model);
    let mut values = table.initial_buffer(1);
    for entry in &table.entries {
        let noise = seeded_noise(&entry.spec.name, entry.range.len());
        values[entry.range.clone()]
            .iter_mut()
            .zip(noise)
            .for_each(|(v, noise)| *v += noise_scale * noise);
    }
    values
}

/// Returns the last block's output.
pub(crate) fn forward_output(
    model: &Model,
    values: &[f32],
    input: BlockInput,
    mode: Mode,
) -> Tensor<2> {
    model.forward(&ParamTable::from_model(model).tensors(values), input, mode)
}

/// Computes the loss without gradients.
pub(crate) fn compute_loss(model: &Model, values: &[f32], batch: &Microbatch, mode: Mode) -> f64 {
    let output = forward_output(model, values, batch.input.clone(), mode);
    f64::from(
        Model::loss(output, &batch.targets, &ForwardContext::single_rank(TRAIN_MODE))
            .sum
            .into_scalar::<f32>(),
    )
}

/// A block host that holds all weights and accumulates all gradients.
struct InMemoryHost {
    weights: Vec<Vec<Tensor<1>>>,
    gradients: Vec<FlatBuffer>,
}

impl BlockHost for InMemoryHost {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, PassAbandoned> {
        Ok(self.weights[block].clone())
    }

    fn add_gradient(&mut self, entry: usize, gradient: FlatBuffer) {
        self.gradients[entry].accumulate(gradient);
    }

    fn take_gradient(&mut self, entry: usize) -> FlatBuffer {
        std::mem::take(&mut self.gradients[entry])
    }

    fn finish_block(&mut self, _block: usize) -> Result<(), PassAbandoned> {
        Ok(())
    }
}

/// Computes one tensor-parallel rank's logits in two pipeline stages. `weights` holds that rank's
/// shards.
pub(crate) fn sharded_logits(
    group: &TensorGroup,
    model: &Model,
    weights: &[Vec<Tensor<1>>],
    mut input: BlockInput,
) -> Tensor<2> {
    let mut host = InMemoryHost { weights: weights.to_vec(), gradients: Vec::new() };
    let context =
        ForwardContext { group: group.clone(), ..ForwardContext::single_rank(Mode::Evaluate) };
    let head = model.blocks.len() - 1;
    for blocks in [0..head / 2, head / 2..head] {
        let pass = Activations::forward(model, blocks, input, context.clone(), None, &mut host);
        input = BlockInput::Features(pass.expect("not abandoned").output());
    }
    model.blocks[head].forward(&weights[head], input, &context)
}

/// Returns whether a forward pass keeps its weights' memory alive until the backward pass. On a
/// GPU, also asserts that an abandoned pass releases it.
pub(crate) fn retains_weights(
    device: ops::Device,
    model: &Model,
    batch: &Microbatch,
    retain_matrices: bool,
) -> bool {
    let table = ParamTable::from_model(model);
    let mut flat_weights = FlatBuffer::from(table.initial_buffer(1));
    flat_weights.move_to(&device);
    let views =
        table.entries.iter().map(|entry| flat_weights.view(entry.range.clone()).into_tensor());
    let mut host = InMemoryHost {
        weights: table.group_by_block(&views.collect::<Vec<_>>()),
        gradients: Vec::new(),
    };

    let pass = Activations::forward(
        model,
        0..model.blocks.len(),
        batch.input.clone(),
        ForwardContext::single_rank(TRAIN_MODE),
        Some(RetentionPolicy { recompute: Recompute::None, retain_matrices }),
        &mut host,
    );
    drop(host);

    if let Some(buffer) = flat_weights.gpu_buffer() {
        let is_retained = !buffer.is_unique();
        drop(pass);
        assert_eq!(buffer.is_unique(), !is_retained, "burn keeps the graph of a dropped pass");
        crate::free_abandoned_passes();
        assert!(buffer.is_unique(), "an abandoned pass keeps nothing");
        return is_retained;
    }

    // Shared memory is copied on write, so a new address means that the pass still holds a
    // reference.
    let address = flat_weights.read().as_ptr();
    flat_weights.host_slice_mut().as_ptr() != address
}

/// Computes the loss and gradients as the trainer does.
pub(crate) fn compute_gradients(
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
) -> (f64, Vec<f32>) {
    let (sums, gradients) = sharded_gradients(&TensorGroup::single_rank(), model, values, batch);
    (sums[0], gradients)
}

/// Computes the loss sums and gradients for one tensor-parallel rank. `values` holds that rank's
/// shards.
pub(crate) fn sharded_gradients(
    group: &TensorGroup,
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
) -> (LossSums, Vec<f32>) {
    gradients_on_device(ops::Device::Cpu, group, model, values, batch)
}

/// Asserts that the GPU's loss and gradients match the CPU's, and that no operation falls back to
/// the CPU.
pub(crate) fn check_on_gpu(model: &Model, values: &[f32], batch: &Microbatch) {
    let (gpu, fallbacks) =
        (ops::Device::Gpu(cuda::testing::mock_gpu()), ops::gpu::fallback_count());
    let (sums, actual) =
        gradients_on_device(gpu, &TensorGroup::single_rank(), model, values, batch);
    assert_eq!(ops::gpu::fallback_count(), fallbacks, "every operation has a kernel");

    let (loss, expected) = compute_gradients(model, values, batch);
    assert!((sums[0] - loss).abs() < 1e-5 * loss, "the loss is {}, not {loss}", sums[0]);
    // A gradient whose terms cancel is only the rounding error of the larger values around it.
    let rounding_error = 4.0 * f32::EPSILON * expected.iter().fold(0f32, |max, x| max.max(x.abs()));
    for ParamEntry { spec, range, .. } in &ParamTable::from_model(model).entries {
        let actual = &actual[range.clone()];
        let expected = &expected[range.clone()];
        let max_magnitude =
            expected.iter().fold(1e-2f32, |max_magnitude, x| max_magnitude.max(x.abs()));
        let is_close = actual
            .iter()
            .zip(expected)
            .all(|(a, b)| (a - b).abs() < 1e-4 * max_magnitude + rounding_error);
        assert!(is_close, "{}: {actual:?}, not {expected:?}", spec.name);
    }
}

/// Runs [`sharded_gradients`] on any device, asserting that every recomputation strategy gives
/// identical bits.
pub(crate) fn gradients_on_device(
    device: ops::Device,
    group: &TensorGroup,
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
) -> (LossSums, Vec<f32>) {
    let move_to_device = |weight: &mut Tensor<1>| {
        let mut flat = FlatBuffer::from(weight.clone());
        flat.move_to(&device);
        *weight = flat.into_tensor();
    };

    // Each is `(recompute, retain_matrices, should_defer)`.
    let strategies = [
        (Recompute::None, true, false),
        (Recompute::None, true, true),
        (Recompute::None, false, false),
        (Recompute::Selective, false, true),
        (Recompute::Full, true, true),
    ];
    let [first, others @ ..] = strategies.map(|(recompute, retain_matrices, should_defer)| {
        let retention = Some(RetentionPolicy { recompute, retain_matrices });
        let table = ParamTable::from_model(model).sharded(group.rank_count());
        let mut weights = table.tensors(values);
        weights.iter_mut().flatten().for_each(move_to_device);
        let mut host =
            InMemoryHost { weights, gradients: vec![FlatBuffer::default(); table.entries.len()] };

        let context = ForwardContext {
            mode: TRAIN_MODE,
            group: group.clone(),
            sequences: batch.sequences(),
            stack: ops::Stack::SINGLE,
        };
        let blocks = 0..model.blocks.len();
        let input = batch.input.clone();
        let pass = Activations::forward(model, blocks, input, context, retention, &mut host);
        let pass = pass.expect("not abandoned");
        let sums = pass.evaluate(model, batch, &mut host).expect("not abandoned");

        let mut deferred_gradients = DeferredGradients::default();
        let defer_into = should_defer.then_some(&mut deferred_gradients);
        let result =
            pass.backward(model, &table, BackwardSeed::Targets(batch), &mut host, defer_into);
        let both_sums = [sums, result.expect("not abandoned").1.expect("it has the head")];
        let (both_sums, _) = PendingLossSums::read(&both_sums, FlatBuffer::default());
        let sums = both_sums[0];
        assert_eq!(both_sums[1], sums);

        assert!(!should_defer || host.gradients.iter().all(FlatBuffer::is_empty));
        assert_eq!(deferred_gradients.has_postponed_gradients(), should_defer);
        deferred_gradients.flush(&table, &mut host).expect("not abandoned");
        (sums, FlatBuffer::concat(host.gradients).read().into_owned())
    });

    for (other, strategy) in others.iter().zip(&strategies[1..]) {
        assert_eq!(first, *other, "{strategy:?} gives the same bits");
    }
    first
}

/// The settings of a finite-difference gradient check.
pub(crate) struct GradientCheck {
    /// The finite-difference step.
    pub(crate) step: f32,
    /// The relative error allowed.
    pub(crate) tolerance: f64,
    /// Absolute errors below `tolerance · floor` are always accepted.
    pub(crate) floor: f64,
}

/// Checks the block-wise gradients against two references: a single autograd graph over the whole
/// model, and finite differences along one random direction per parameter.
pub(crate) fn check_gradients(
    model: &Model,
    values: &[f32],
    batch: &Microbatch,
    GradientCheck { step, tolerance, floor }: GradientCheck,
) {
    let (_, actual) = compute_gradients(model, values, batch);

    let table = ParamTable::from_model(model);
    let leaf = |entry: &ParamEntry| {
        tensor_from_slice(&values[entry.range.clone()], &Device::flex()).autodiff().require_grad()
    };
    let params = table.group_by_block(&table.entries.iter().map(leaf).collect::<Vec<_>>());
    let output = model.forward(&params, batch.input.clone(), TRAIN_MODE);
    let mut autograd_gradients =
        Model::loss(output, &batch.targets, &ForwardContext::single_rank(TRAIN_MODE))
            .sum
            .backward();
    // `grad_remove` returns a shared parameter's gradient only for its first occurrence, which
    // matches the flat buffer layout.
    let gradient = |p: Tensor<1>| p.grad_remove(&mut autograd_gradients).map(tensor_into_vec);
    let reference: Vec<f32> = params.into_iter().flatten().filter_map(gradient).flatten().collect();

    if batch.targets.dims()[0] <= CPU_TARGETS_PER_CHUNK {
        assert_eq!(
            actual, reference,
            "one graph per block gives the same bits as one for the model"
        );
    }
    let max_magnitude = reference.iter().fold(0f32, |max_magnitude, x| max_magnitude.max(x.abs()));
    assert!(actual.iter().zip(&reference).all(|(a, b)| (a - b).abs() < 1e-5 * max_magnitude));

    for entry in &table.entries {
        let direction = seeded_noise(&format!("direction {}", entry.spec.name), entry.range.len());
        let loss_along = |sign: f32| {
            let mut shifted_values = values.to_vec();
            for (value, d) in shifted_values[entry.range.clone()].iter_mut().zip(&direction) {
                *value += sign * step * d;
            }
            compute_loss(model, &shifted_values, batch, TRAIN_MODE)
        };
        let numeric = (loss_along(1.0) - loss_along(-1.0)) / (2.0 * f64::from(step));
        let actual = actual[entry.range.clone()].iter().zip(&direction);
        let analytic: f64 = actual.map(|(g, d)| f64::from(g * d)).sum();
        let scale = numeric.abs().max(analytic.abs()).max(floor);
        assert!(
            (numeric - analytic).abs() < tolerance * scale,
            "{}: numeric {numeric}, analytic {analytic}",
            entry.spec.name
        );
    }
}

/// The loss per target before and after training, and the final parameters.
pub(crate) struct DescentResult {
    pub(crate) loss_before: f64,
    pub(crate) loss_after: f64,
    pub(crate) values: Vec<f32>,
}

/// Runs `steps` of gradient descent on one microbatch. With `by_sign`, each element moves by the
/// sign of its gradient, which quickly memorizes a small example.
pub(crate) fn run_gradient_descent(
    model: &Model,
    batch: &Microbatch,
    learning_rate: f32,
    steps: usize,
    by_sign: bool,
) -> DescentResult {
    let mut values = ParamTable::from_model(model).initial_buffer(5);
    let target_count = batch.targets.dims()[0] as f32;
    let loss_before = compute_loss(model, &values, batch, TRAIN_MODE) / f64::from(target_count);

    for step in 0..steps {
        let (_, gradients) = compute_gradients(model, &values, batch);
        let learning_rate = if by_sign {
            learning_rate * (steps - step) as f32 / steps as f32
        } else {
            learning_rate
        };
        for (value, gradient) in values.iter_mut().zip(gradients) {
            let mean = gradient / target_count;
            *value -= learning_rate * if by_sign { mean / (mean.abs() + 1e-6) } else { mean };
        }
    }

    let loss_after = compute_loss(model, &values, batch, TRAIN_MODE) / f64::from(target_count);
    DescentResult { loss_before, loss_after, values }
}

/// Asserts that training reaches a similar loss with reduced-precision matmul inputs. Rounding
/// stays enabled for the rest of the process.
pub(crate) fn check_reduced_precision(model: &Model, batch: &Microbatch) {
    let [exact_loss, rounded_loss] = [false, true].map(|should_round| {
        if should_round {
            ops::enable_bf16();
        }
        run_gradient_descent(model, batch, 0.1, 30, false).loss_after
    });
    assert!(
        exact_loss != rounded_loss && (exact_loss - rounded_loss).abs() < 0.02 * exact_loss,
        "{rounded_loss}, not {exact_loss}"
    );
}

/// Builds a `model.safetensors` file with these values.
pub(crate) fn to_weight_file(model: &Model, values: &[f32]) -> crate::WeightFile {
    let table = ParamTable::from_model(model);
    let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    let views = table.entries.iter().map(|entry| {
        let bytes = &bytes[4 * entry.range.start..4 * entry.range.end];
        let view = TensorView::new(Dtype::F32, entry.spec.shape.clone(), bytes);
        (entry.spec.name.as_str(), view.expect("sizes fit"))
    });
    let bytes = ::safetensors::serialize(views, None).expect("serialisable");
    crate::WeightFile::new(bytes.into()).expect("valid")
}

/// Runs an exported model in PyTorch and ONNX Runtime, and compares the results with `output`. See
/// tests/export.py.
pub(crate) fn compare_with_external_runtimes(
    export: impl Fn() -> ExportedModel,
    shape: &[usize],
    input: serde_json::Value,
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
    let pytorch = export().with_pytorch_script(|_| include_str!("image/model.py"));
    for (name, model) in [("safetensors", export()), ("pytorch", pytorch)] {
        let files = model.into_folder(ExportOptions::default()).expect("planned");
        files.write(&folder.path().join(name), &|_| ()).expect("written");
    }

    let expected = serde_json::json!({ "shape": shape, "input": input, "output": output });
    write("expected.json", expected.to_string().as_bytes());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/export.py");
    let process_output = std::process::Command::new(python).arg(script).arg(folder.path()).output();
    let process_output = process_output.expect("Python starts");
    let [stdout, stderr] =
        [&process_output.stdout, &process_output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(process_output.status.success(), "{stdout}\n{stderr}");
    println!("{stdout}");
}
