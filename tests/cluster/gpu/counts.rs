//! Measures the cost of a training step on mock GPUs (host syncs, kernel launches and memory) and
//! checks that `cluster plan` predicts it.
//!
//! These jobs are dry runs: the mocks count the calls but compute nothing.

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

        let last_step = |calls: Vec<GpuCall>| {
            // A step spans from one gradient norm computation to the next.
            let step_boundaries = (1..calls.len()).filter(|i| calls[*i].name == "block_norms");
            let [_, start, end] = step_boundaries.collect::<Vec<_>>()[..] else { return None };
            Some(calls[start..end].to_vec())
        };
        let steps: Vec<_> = read_traces(&folder).into_iter().filter_map(last_step).collect();
        assert_eq!(steps.len(), ranks, "each rank has made three steps");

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

    /// Compares peak memory with the plan. The cuBLAS workspace is excluded, because it is larger
    /// than these models.
    fn assert_planned_memory(&self) {
        let planned_memory = self.plan["memory"].as_object().expect("parts");
        let workspace = planned_memory["program"].as_f64().expect("bytes");
        let planned = planned_memory.values().filter_map(Value::as_f64).sum::<f64>() - workspace;
        let measured = self.live_bytes().max().expect("calls") as f64 - workspace;
        let is_near = measured <= planned && planned < 1.5 * measured;
        assert!(
            is_near,
            "{}: {measured} bytes, but {planned} planned: {planned_memory:?}",
            self.label
        );
    }

    fn assert_planned_kernels(&self) {
        let total = |metric: fn(&GpuCall) -> u64| self.launches().map(metric).sum::<u64>() as f64;
        let matmul_operations =
            total(|call| if call.kind == "product" { call.operations } else { 0 });
        let attention_operations =
            total(|call| if call.name.contains("attention") { call.operations } else { 0 });

        for (name, measured, tolerance) in [
            ("launches", total(|_| 1), 0.0),
            // The plan leaves out the padding.
            ("product_operations", matmul_operations, 0.005),
            // The mock estimates the next two values from a sample of each kernel's thread blocks.
            ("attention_operations", attention_operations, 0.01),
            ("bytes", total(|call| call.bytes), 0.05),
        ] {
            let planned = self.plan["kernels"][name].as_f64().expect("a number");
            let is_near = (planned - measured).abs() <= tolerance * measured;
            assert!(is_near, "{}: {measured} {name}, but {planned} planned", self.label);
        }
    }
}

/// Profiles GPT and Llama in f32 and bf16, each with one layer and with three.
fn profile_all_variants() -> Vec<[StepProfile; 2]> {
    let profile_both_depths = |model, precision| {
        ["hyperparameters.layers=1", "hyperparameters.layers=3"].map(|layers| {
            StepProfile::measure(model, 1, &[&ONE_MICROBATCH[..], &[precision, layers]].concat())
        })
    };
    let precisions = ["resources.precision=f32", "resources.precision=bf16"];
    let profile_model = |model| precisions.map(|precision| profile_both_depths(model, precision));
    [TinyModel::Gpt, TinyModel::Llama].into_iter().flat_map(profile_model).collect()
}

#[test]
fn a_step_has_one_sync_and_at_most_50_launches_per_block_as_planned() {
    for [one_layer, three_layers] in &profile_all_variants() {
        let [shallow_launches, deep_launches] =
            [one_layer, three_layers].map(|profile| profile.launches().count());
        println!(
            "{}: {deep_launches} launches, {} per layer",
            three_layers.label,
            (deep_launches - shallow_launches) / 2
        );

        // The embedding and the head are blocks too.
        assert!(
            shallow_launches <= 3 * MAX_LAUNCHES_PER_BLOCK
                && deep_launches <= 5 * MAX_LAUNCHES_PER_BLOCK,
            "{}: {deep_launches}",
            three_layers.label
        );
        assert!(
            deep_launches > shallow_launches
                && deep_launches - shallow_launches <= 2 * MAX_LAUNCHES_PER_BLOCK,
            "{}: {shallow_launches}, {deep_launches}",
            three_layers.label
        );

        for profile in [one_layer, three_layers] {
            profile.assert_at_most_one_sync();
            profile.assert_planned_kernels();
            profile.assert_planned_memory();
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
    profile.assert_planned_kernels();
    profile.assert_planned_memory();
}

#[test]
fn collectives_add_no_host_syncs() {
    let profile =
        StepProfile::measure(TinyModel::Llama, 2, &["parallel.zero=3", "hyperparameters.layers=4"]);
    profile.assert_at_most_one_sync();
    profile.assert_planned_memory();
}
