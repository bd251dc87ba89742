//! Measures the cost of a training step on mock GPUs (host syncs, kernel launches and memory) and
//! checks that `cluster plan` predicts it.
//!
//! These jobs are dry runs: the mocks count the calls but compute nothing.

use std::path::Path;

use serde_json::Value;

use super::{GpuCall, TinyModel, read_traces};
use crate::common::{build_cli_command, new_scratch_dir, run, with_overrides};

/// Large enough that attention spans two tiles and the training state exceeds 1 MiB.
const SIZES: [&str; 4] = [
    "hyperparameters.sequence_length=128",
    "hyperparameters.width=64",
    "hyperparameters.heads=2",
    "hyperparameters.validation_fraction=0",
];
const ONE_MICROBATCH: [&str; 2] = ["batch.global=1", "batch.lanes=1"];
/// A block is a transformer layer, the embedding or the output head.
const MAX_LAUNCHES_PER_BLOCK: usize = 50;
/// Enough layers that they decide a step's cost, as in real models.
const DEEP_MODEL_LAYERS: usize = 12;
/// The plan is generous with a block's working memory, which is most of a shallow model's.
const SHALLOW_MEMORY_RATIO: f64 = 1.5;
const CUBLAS_WORKSPACE_BYTES: f64 = 32.0 * 1024.0 * 1024.0;

/// Returns each rank's calls between its last two gradient norms, which span one step.
pub(super) fn last_steps(folder: &Path, ranks: usize) -> Vec<Vec<GpuCall>> {
    let last_step = |calls: Vec<GpuCall>| {
        let norms = (0..calls.len()).filter(|index| calls[*index].name == "block_norms");
        let [_, start, end] = norms.collect::<Vec<_>>()[..] else { return None };
        Some(calls[start..end].to_vec())
    };

    let steps: Vec<_> = read_traces(folder).into_iter().filter_map(last_step).collect();
    assert_eq!(steps.len(), ranks, "each rank has made three steps");
    steps
}

/// The GPU calls of a job's last step, and the prediction from `cluster plan`.
struct StepProfile {
    label: String,
    /// The last step's calls, for each rank.
    steps: Vec<Vec<GpuCall>>,
    plan: Value,
}

impl StepProfile {
    fn measure(model: TinyModel, ranks: usize, overrides: &[&str]) -> Self {
        let folder = new_scratch_dir();
        let ranks_override = format!("resources.ranks={ranks}");
        let all_overrides =
            [&SIZES[..], &["resources.device=cuda", &ranks_override], overrides].concat();
        let mut job_command = model.on_gpu(&folder, &all_overrides);
        std::fs::write(folder.join("text.txt"), "let x = 1;\n".repeat(500)).expect("written");
        // The mocks skip computation above this much GPU memory. The worker's self-test needs real
        // results, and stays below the threshold: it uses little more than the 32 MiB cuBLAS
        // workspace.
        job_command.env("STANDIN_DRY_ABOVE_MIB", "33");
        run(&mut job_command).expect_code(0);
        let steps = last_steps(&folder, ranks);

        let file = folder.join("job.toml");
        let args = ["plan", file.to_str().expect("UTF-8"), "--json", "--gpus", &ranks.to_string()];
        let plan = run(&mut with_overrides(
            build_cli_command(&folder.join("cluster"), &args),
            &all_overrides,
        ));
        let plan: Value = serde_json::from_str(&plan.expect_code(0).stdout).expect("JSON");
        // `given` is the prediction for the job's own settings.
        Self { label: format!("{model:?} with {overrides:?}"), steps, plan: plan["given"].clone() }
    }

    /// Returns the first rank's calls of the given kinds.
    fn calls(&self, kinds: &'static [&str]) -> impl Iterator<Item = &GpuCall> {
        self.steps[0].iter().filter(|call| kinds.contains(&call.kind.as_str()))
    }

    fn launches(&self) -> impl Iterator<Item = &GpuCall> {
        // In a trace, `product` is a matrix multiplication.
        self.calls(&["launch", "product", "memset", "copy"])
    }

    /// Returns the number of allocated bytes at each call of each rank.
    fn live_bytes(&self) -> impl Iterator<Item = u64> {
        self.steps.iter().flatten().map(|call| call.live_bytes)
    }

    fn assert_at_most_one_sync(&self) {
        for (step, kind) in self.steps.iter().flat_map(|step| [(step, "wait"), (step, "download")])
        {
            let count = step.iter().filter(|call| call.kind == kind).count();
            assert!(count <= 1, "{}: {count} times {kind}", self.label);
        }
    }

    /// Compares peak memory with the plan, which may be up to `max_ratio` times as large. The
    /// libraries' workspaces are excluded, because they are larger than these models.
    fn assert_planned_memory(&self, max_ratio: f64) {
        let parts = self.plan["memory"].as_object().expect("parts");
        let model_parts = parts.iter().filter(|(name, _)| *name != "program");
        let planned: f64 = model_parts.filter_map(|(_, bytes)| bytes.as_f64()).sum();
        let measured = self.live_bytes().max().expect("calls") as f64 - CUBLAS_WORKSPACE_BYTES;
        assert!(
            (0.9..max_ratio).contains(&(planned / measured)),
            "{}: {measured} bytes, but {planned} planned: {parts:?}",
            self.label
        );
    }

    fn assert_planned_matmul_flops(&self) {
        let flops = self.calls(&["product"]).map(|call| call.operations).sum();
        self.assert_planned_count("product_operations", flops);
    }

    /// Compares the memory traffic outside of matrix multiplications and attention.
    fn assert_planned_bytes(&self) {
        let small_kernels = self
            .launches()
            .filter(|call| call.kind != "product" && !call.name.contains("attention"));
        self.assert_planned_count("bytes", small_kernels.map(|call| call.bytes).sum());
    }

    fn assert_planned_count(&self, name: &str, measured: u64) {
        let planned = self.plan["kernels"][name].as_f64().expect("a number");
        let is_near = (planned / measured as f64 - 1.0).abs() <= 0.1;
        assert!(is_near, "{}: {measured} {name}, but {planned} planned", self.label);
    }
}

#[test]
fn a_step_has_one_sync_few_launches_and_the_planned_cost() {
    let layers = format!("hyperparameters.layers={DEEP_MODEL_LAYERS}");
    for model in [TinyModel::Gpt, TinyModel::Llama] {
        for precision in ["resources.precision=f32", "resources.precision=bf16"] {
            let overrides = [&ONE_MICROBATCH[..], &[precision, &layers]].concat();
            let profile = StepProfile::measure(model, 1, &overrides);

            let launches = profile.launches().count();
            // The embedding and the head are blocks too.
            let max_launches = (DEEP_MODEL_LAYERS + 2) * MAX_LAUNCHES_PER_BLOCK;
            assert!(launches <= max_launches, "{}: {launches} launches", profile.label);

            profile.assert_at_most_one_sync();
            profile.assert_planned_matmul_flops();
            profile.assert_planned_bytes();
            profile.assert_planned_memory(1.1);
        }
    }
}

#[test]
fn attention_scores_are_never_materialized() {
    // With 64 heads, the score matrices would be by far the largest allocation.
    const SCORE_MATRIX_BYTES: u64 = 64 * 256 * 256 * 4;
    let sizes = [
        "hyperparameters.sequence_length=256",
        "hyperparameters.heads=64",
        "hyperparameters.layers=1",
    ];
    let llama_overrides = ["resources.precision=bf16", "hyperparameters.width=128"];

    for (model, model_overrides) in
        [(TinyModel::Gpt, &[][..]), (TinyModel::Llama, &llama_overrides)]
    {
        let profile = StepProfile::measure(
            model,
            1,
            &[&ONE_MICROBATCH[..], &sizes, model_overrides].concat(),
        );
        let growth =
            profile.live_bytes().max().expect("calls") - profile.live_bytes().min().expect("calls");
        assert!(growth > 0 && growth < SCORE_MATRIX_BYTES / 3, "{}: {growth} bytes", profile.label);
    }
}

#[test]
fn microbatches_add_no_host_syncs() {
    // Also covers a vocabulary that the head must pad, and activation recomputation.
    let overrides = [
        "batch.lanes=2",
        "batch.microbatch=1",
        "resources.precision=tf32",
        "hyperparameters.vocabulary=1001",
        "parallel.recompute=full",
    ];

    let profile = StepProfile::measure(TinyModel::Gpt, 1, &overrides);
    profile.assert_at_most_one_sync();
    profile.assert_planned_matmul_flops();
    profile.assert_planned_memory(SHALLOW_MEMORY_RATIO);
}

#[test]
fn collectives_add_no_host_syncs() {
    let profile =
        StepProfile::measure(TinyModel::Llama, 2, &["parallel.zero=3", "hyperparameters.layers=4"]);
    profile.assert_at_most_one_sync();
    profile.assert_planned_memory(SHALLOW_MEMORY_RATIO);
}
