//! Compares the planner's estimates with measurements and with the pipeline simulator.

use std::num::NonZeroU32;

use algorithms::{QuantisedFormat, TransformerSizes};
use api::JobSpec;
use api::job::{Determinism, PipelineSchedule, PlanningMode, Precision, Recompute};
use api::resources::{Gpu, HostResources};
use api::units::ByteSize;

use super::device::{ClusterTopology, DeviceProfile};
use super::formulas::{ParallelLayout, Workload, total_parameters};
use super::kernels::{GpuCostModel, KernelCost};
use super::memory::{estimate_memory, max_microbatches_in_flight};
use super::search::{ParallelPlan, RankedPlans, to_gib};
use super::time::step_time;
use crate::{PassDurations, PipelineLayout, replan_with_tensor, resolve_auto_plan, simulate};

/// The `gpt` model in benches/train.py reaches 1,568 tokens per second with AVX-512.
#[test]
fn cpu_estimate_matches_the_benchmark() {
    let sizes = TransformerSizes {
        layers: 6,
        width: 384,
        heads: 6,
        key_value_heads: 6,
        head_size: 64,
        has_qk_norm: false,
        adapter_params_per_layer: 0,
        frozen_format: None,
        mlp_width: 4 * 384,
        has_gated_mlp: false,
        vocabulary: 256,
        has_tied_embeddings: false,
        sequence_length: 128,
    };
    let workload = Workload { sizes, microbatch_size: 8, ..BASE_WORKLOAD };

    let plans = RankedPlans::search(&workload, &cluster(1, 1, "cpu"));
    let plan = plans.recommended().expect("it fits");
    let tokens_per_second = 8.0 * 128.0 / plan.seconds();
    assert!((tokens_per_second / 1568.0 - 1.0).abs() < 0.02, "{tokens_per_second}");
}

/// The expected values are the peak memory per rank when training SmolLM2-135M, measured by
/// benches/train.py.
#[test]
fn memory_estimate_matches_measurements() {
    let sizes = TransformerSizes {
        layers: 30,
        width: 576,
        heads: 9,
        key_value_heads: 3,
        head_size: 64,
        has_qk_norm: false,
        adapter_params_per_layer: 0,
        frozen_format: None,
        mlp_width: 1536,
        has_gated_mlp: true,
        vocabulary: 49_152,
        has_tied_embeddings: true,
        sequence_length: 32,
    };
    let device = DeviceProfile::from_name("cpu").expect("known");

    for (data, zero, tensor, pipeline, copies, measured_mib) in [
        (1, 0, 1, 1, true, 4658.0),
        (2, 0, 1, 1, true, 3444.0),
        (2, 1, 1, 1, true, 4027.0),
        (2, 2, 1, 1, true, 3795.0),
        (2, 3, 1, 1, true, 3251.0),
        (2, 3, 1, 1, false, 2529.0),
        (1, 0, 2, 1, true, 3905.0),
        (1, 0, 1, 2, true, 3481.0),
        (1, 0, 1, 2, false, 2847.0),
        (4, 0, 1, 1, true, 2815.0),
        (4, 1, 1, 1, true, 2669.0),
        (4, 2, 1, 1, true, 2383.0),
        (4, 3, 1, 1, true, 1889.0),
        (2, 0, 2, 1, true, 2187.0),
        (2, 0, 1, 2, true, 2295.0),
    ] {
        let workload = Workload { sizes, lanes: 4, replicates_state: copies, ..BASE_WORKLOAD };
        let mesh = ParallelLayout { data, zero, tensor, pipeline, ..SINGLE_RANK };
        let estimate = estimate_memory(&workload, &mesh, &device).total() / f64::from(1 << 20);
        println!("{estimate:.0} MiB, measured {measured_mib} MiB: {mesh:?}");
        assert!((estimate / measured_mib - 1.0).abs() < 0.1);
    }
}

#[test]
fn qlora_on_8b_needs_a_third_of_the_memory_for_frozen_weights() {
    let mesh = ParallelLayout { recompute: Recompute::Full, ..SINGLE_RANK };
    let formats = [None, Some(QuantisedFormat::Int8), Some(QuantisedFormat::Int4)];
    let [bf16, int8, int4] = formats.map(|frozen_format| {
        // An adapter of rank 16 on every matrix.
        let sizes = TransformerSizes {
            adapter_params_per_layer: 1_310_720,
            frozen_format,
            sequence_length: 2048,
            ..LLAMA_3_8B
        };
        estimate_memory(&Workload { sizes, ..BASE_WORKLOAD }, &mesh, &h200())
    });

    assert!((0.53..0.54).contains(&(int8.tensors / bf16.tensors)), "{int8:?}");
    assert!((0.29..0.31).contains(&(int4.tensors / bf16.tensors)), "{int4:?}");
    assert!(int4.total() < 9.0 * f64::from(1 << 30), "{int4:?}");
}

const LLAMA_3_8B: TransformerSizes = TransformerSizes {
    layers: 32,
    width: 4096,
    heads: 32,
    key_value_heads: 8,
    head_size: 128,
    has_qk_norm: false,
    adapter_params_per_layer: 0,
    frozen_format: None,
    mlp_width: 14336,
    has_gated_mlp: true,
    vocabulary: 128_256,
    has_tied_embeddings: false,
    sequence_length: 8192,
};

const BASE_WORKLOAD: Workload = Workload {
    sizes: LLAMA_3_8B,
    microbatch_size: 1,
    microbatches_per_lane: 1,
    lanes: 1,
    moments: 2,
    replicates_state: true,
    precision: Precision::Bf16,
    determinism: Determinism::Strict,
    has_memory_limit: false,
    gradient_precision: api::job::GradientPrecision::F32,
    protocol: collective::Protocol::Hierarchical,
};

const SINGLE_RANK: ParallelLayout = ParallelLayout {
    data: 1,
    zero: 0,
    shard_group: None,
    tensor: 1,
    pipeline: 1,
    schedule: PipelineSchedule::OneForwardOneBackward,
    recompute: Recompute::None,
};

fn cluster(hosts: usize, ranks_per_host: usize, device_name: &str) -> ClusterTopology {
    ClusterTopology {
        hosts,
        ranks_per_host,
        device: DeviceProfile::from_name(device_name).expect("known"),
    }
}

const GPT_2: TransformerSizes = TransformerSizes {
    layers: 12,
    width: 768,
    heads: 12,
    key_value_heads: 12,
    head_size: 64,
    mlp_width: 3072,
    has_gated_mlp: false,
    vocabulary: 50_257,
    has_tied_embeddings: true,
    sequence_length: 1024,
    ..LLAMA_3_8B
};

const LLAMA_3_1B: TransformerSizes = TransformerSizes {
    layers: 16,
    width: 2048,
    head_size: 64,
    mlp_width: 8192,
    has_tied_embeddings: true,
    sequence_length: 4096,
    ..LLAMA_3_8B
};

const EIGHT_LAYERS_OF_8B: TransformerSizes = TransformerSizes { layers: 8, ..LLAMA_3_8B };

#[track_caller]
fn assert_within_10_percent(estimate: f64, expected: f64) {
    assert!((estimate / expected - 1.0).abs() < 0.1, "{estimate}, expected {expected}");
}

/// Returns the profile that a worker's H200 gets.
fn h200() -> DeviceProfile {
    DeviceProfile::for_gpu(&gpu_host(1, "NVIDIA H200", 139).gpus[0])
}

/// The expected values are a layer's share of the profiles in docs/reference/gpu-speed.md.
#[test]
fn attention_estimate_matches_an_h200() {
    for (sizes, microbatch_size, measured_ms) in
        [(GPT_2, 64, 1.58), (LLAMA_3_1B, 4, 3.48), (EIGHT_LAYERS_OF_8B, 1, 4.97)]
    {
        let workload = Workload { sizes, microbatch_size, ..BASE_WORKLOAD };
        let model = GpuCostModel { workload: &workload, mesh: &SINGLE_RANK, device: &h200() };

        let layer = model.layer_cost();
        let attention_flops = (layer.forward + layer.backward).attention_flops;
        let seconds = model.seconds(KernelCost { attention_flops, ..KernelCost::default() });
        assert_within_10_percent(1e3 * seconds, measured_ms);
    }
}

#[test]
fn step_estimate_matches_an_h200() {
    let cluster = ClusterTopology { hosts: 1, ranks_per_host: 1, device: h200() };
    for (sizes, lanes, microbatches_per_lane, microbatch_size, expected_ms) in [
        (GPT_2, 2, 1, 32, 118.0),
        (LLAMA_3_1B, 1, 1, 4, 260.0),
        (EIGHT_LAYERS_OF_8B, 1, 1, 1, 236.0),
    ] {
        let workload =
            Workload { sizes, lanes, microbatches_per_lane, microbatch_size, ..BASE_WORKLOAD };
        let seconds = step_time(&workload, &SINGLE_RANK, &cluster).total();
        assert_within_10_percent(1e3 * seconds, expected_ms);
    }
}

/// The expected values are from `nvidia-smi`, with the whole batch in one microbatch.
#[test]
fn memory_estimate_matches_an_h200() {
    for (sizes, microbatch_size, measured_gib) in
        [(GPT_2, 64, 25.8), (LLAMA_3_1B, 4, 40.1), (EIGHT_LAYERS_OF_8B, 1, 51.5)]
    {
        let workload = Workload { sizes, microbatch_size, ..BASE_WORKLOAD };
        let bytes = estimate_memory(&workload, &SINGLE_RANK, &h200()).total();
        assert_within_10_percent(to_gib(bytes), measured_gib);
    }
}

#[test]
fn small_passes_wait_for_the_host_on_every_gpu() {
    let step_seconds = |device, sequence_length| {
        let sizes = TransformerSizes { vocabulary: 256, sequence_length, ..GPT_2 };
        let workload = Workload { sizes, ..BASE_WORKLOAD };
        step_time(&workload, &SINGLE_RANK, &cluster(1, 1, device)).compute
    };

    for device in ["a100", "a100-40gb", "h100", "h200"] {
        assert_eq!(step_seconds(device, 16), step_seconds(device, 64), "{device}");
        assert!(step_seconds(device, 8192) > step_seconds(device, 64), "{device}");
    }
}

#[test]
fn llama_3_8b_parameter_count_matches_published() {
    // The planner does not count the final norm's 4096 weights.
    assert_eq!(total_parameters(&LLAMA_3_8B).round(), 8_030_261_248.0 - 4096.0);
}

#[test]
fn pipeline_estimates_match_the_simulator() {
    // Matmuls dominate, so the three passes take about the same time.
    let sizes = TransformerSizes { vocabulary: 0, sequence_length: 1024, ..LLAMA_3_8B };
    let workload = Workload {
        sizes,
        microbatches_per_lane: 4,
        lanes: 8,
        precision: Precision::F32,
        ..BASE_WORKLOAD
    };
    for schedule in [
        PipelineSchedule::Gpipe,
        PipelineSchedule::OneForwardOneBackward,
        PipelineSchedule::Interleaved,
        PipelineSchedule::ZeroBubble,
    ] {
        let mesh = ParallelLayout { pipeline: 4, schedule, ..SINGLE_RANK };
        let pipeline = PipelineLayout::new(schedule, 4, workload.microbatches(&mesh));
        let action_lists: Vec<_> = (0..4).map(|stage| pipeline.actions(stage)).collect();
        let times = PassDurations {
            forward: 1.0,
            backward_input: 1.0,
            backward_weights: 1.0,
            communication: 0.0,
        };
        let timeline = simulate(&pipeline, &action_lists, &times).expect("no deadlock");

        for (stage, in_flight) in timeline.peak_in_flight.iter().enumerate() {
            let in_flight = *in_flight as f64 / pipeline.runs as f64;
            assert_eq!(
                max_microbatches_in_flight(&mesh, 32, stage),
                in_flight,
                "{schedule:?} {stage}"
            );
        }

        for device in ["cpu", "h100"] {
            let time = step_time(&workload, &mesh, &cluster(1, 4, device));
            let bubble = time.bubble / (time.compute + time.bubble);
            assert!((bubble - timeline.bubble).abs() < 0.03, "{schedule:?}, {device}: {bubble}");
        }
    }
}

#[test]
fn model_that_fits_uses_only_data_parallelism() {
    let workload = Workload { microbatches_per_lane: 2, lanes: 8, ..BASE_WORKLOAD };
    let plans = RankedPlans::search(&workload, &cluster(1, 8, "h200"));
    let ParallelLayout { data, pipeline, tensor, .. } = plans.recommended().expect("it fits").mesh;
    assert_eq!((data, pipeline, tensor), (8, 1, 1));
}

#[test]
fn tf32_speeds_up_matmuls_and_bf16_also_speeds_up_attention() {
    let step_seconds = |precision, sequence_length| {
        let sizes = TransformerSizes { layers: 1, vocabulary: 256, sequence_length, ..LLAMA_3_8B };
        let plans = RankedPlans::search(
            &Workload { sizes, precision, ..BASE_WORKLOAD },
            &cluster(1, 1, "h100"),
        );
        plans.recommended().expect("it fits").seconds()
    };

    let [f32, tf32, bf16] = [Precision::F32, Precision::Tf32, Precision::Bf16]
        .map(|precision| step_seconds(precision, 1024));
    assert!(f32 > 2.0 * tf32 && tf32 > bf16, "{f32} {tf32} {bf16}");

    // At this sequence length, attention dominates.
    let [f32, tf32, bf16] =
        [Precision::F32, Precision::Tf32, Precision::Bf16].map(|it| step_seconds(it, 1 << 16));
    assert!(f32 < 1.3 * tf32 && tf32 > 4.0 * bf16, "{f32} {tf32} {bf16}");
}

#[test]
fn ordered_sums_across_hosts_take_less_than_twice_a_ring() {
    let mesh = ParallelLayout { data: 64, ..SINGLE_RANK };
    let sizes = TransformerSizes { sequence_length: 128, ..LLAMA_3_8B };
    let [ordered, relaxed] = [Determinism::Strict, Determinism::Relaxed].map(|determinism| {
        let workload = Workload { sizes, lanes: 64, determinism, ..BASE_WORKLOAD };
        step_time(&workload, &mesh, &cluster(8, 8, "h100")).communication
    });
    assert!(relaxed < ordered && ordered < 2.0 * relaxed, "{ordered} {relaxed}");
}

#[test]
fn infeasible_plan_reports_the_memory_shortfall() {
    let workload = Workload { microbatch_size: 8, ..BASE_WORKLOAD };
    let error = RankedPlans::search(&workload, &cluster(1, 1, "a100"))
        .recommended()
        .expect_err("too large");
    assert!(error.to_string().contains("GiB too much"), "{error}");
}

const JOB: &str = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n[channels]\n\
                   train = { uri = \"file://x\" }\n[parallel]\nplan = \"auto\"\n[resources]\nranks = 4\n";

pub(crate) const LLAMA_70B_SETTINGS: &str = "hyperparameters={family='llama',layers=80,width=8192,\
    heads=64,key_value_heads=8,mlp_width=28672,vocabulary=128256,sequence_length=4096}";
const GPT_2_XL_SETTINGS: &str = "resources.device=cuda resources.precision=bf16 \
    hyperparameters={layers=48,width=1600,heads=25,vocabulary=50304,sequence_length=1024}";

/// Returns [`JOB`] with overrides, which are separated by spaces.
pub(crate) fn resolved_job(overrides: &str) -> JobSpec {
    let overrides = Vec::from_iter(overrides.split_whitespace().map(str::to_owned));
    let mut spec = JobSpec::parse(JOB, "job.toml", "/".as_ref(), &overrides).expect("valid");
    let schema = algorithms::find_algorithm(&spec.algorithm).expect("known").schema();
    spec.resolve(&schema).expect("valid");
    spec
}

fn gpu_host(gpus: u32, kind: &str, gib: u64) -> HostResources {
    let gpu = |id| Gpu { id, kind: kind.into(), memory: ByteSize(gib << 30) };
    HostResources { gpus: (0..gpus).map(gpu).collect(), ..HostResources::default() }
}

#[test]
fn auto_plan_resolves_to_explicit_settings() {
    let mut spec = resolved_job("");
    assert_eq!(resolve_auto_plan(&mut spec, &[]).expect("it fits"), None);
    assert_eq!(spec.parallel.plan, PlanningMode::Manual);
    assert!(!serde_json::to_string(&spec).expect("plain values").contains("auto"));

    let note = resolve_auto_plan(&mut resolved_job("resources.device=cuda"), &[]).expect("it fits");
    assert!(note.is_some_and(|text| text.contains("h100 with 80")));

    let mut elastic_spec = resolved_job("resources.ranks={min=1,max=4}");
    let error = resolve_auto_plan(&mut elastic_spec, &[]).expect_err("elastic");
    assert!(error.to_string().contains("1..4"));
}

#[test]
fn auto_plan_fits_the_smallest_eligible_gpu() {
    let hosts = [gpu_host(8, "NVIDIA H200", 140), gpu_host(8, "NVIDIA L4", 22)];
    let plan_with = |overrides: &str| {
        let mut spec = resolved_job(&format!("{GPT_2_XL_SETTINGS} resources.ranks=8 {overrides}"));
        let note = resolve_auto_plan(&mut spec, &hosts).expect("it fits").expect("a note");
        let is_sharded = spec.parallel.zero > 0 || spec.parallel.model_parallel_size() > 1;
        (is_sharded, note)
    };

    let (is_sharded, note) = plan_with("");
    assert!(
        is_sharded && note.contains("8 × NVIDIA L4") && note.contains("assumed speed"),
        "{note}"
    );

    let (is_sharded, note) = plan_with("queue.gpu_kind=H200");
    assert!(!is_sharded && note.contains("8 × NVIDIA H200") && !note.contains("assumed"), "{note}");
}

/// Returns a GPU job for Llama 3 8B with overrides.
fn llama_8b_job(overrides: &str) -> JobSpec {
    resolved_job(&format!(
        "resources.device=cuda resources.precision=bf16 batch.microbatch=1 \
         hyperparameters={{family='llama',layers=32,width=4096,heads=32,key_value_heads=8,\
         mlp_width=14336,vocabulary=128256,sequence_length=4096}} {overrides}"
    ))
}

#[test]
fn auto_plan_keeps_its_tensor_size_on_other_gpus() {
    let plan_on = |hosts: &[HostResources]| {
        // With only four lanes, eight ranks must split the model.
        let mut spec = llama_8b_job("resources.ranks=8 batch.global=4 batch.lanes=4");
        let note = resolve_auto_plan(&mut spec, hosts).expect("it fits").expect("a note");
        assert_eq!(spec.parallel.tensor.get(), 2, "{note}");
        (spec.parallel.zero, note)
    };

    plan_on(&[]);

    let (_, note) = plan_on(&vec![gpu_host(1, "NVIDIA H100", 80); 8]);
    assert!(note.contains("With tensor = 1 it would be about"), "{note}");

    let (zero, note) = plan_on(&[gpu_host(8, "NVIDIA H100", 80)]);
    assert!(zero > 0 && !note.contains("With tensor"), "{note}");

    let (zero, note) = plan_on(&[gpu_host(8, "NVIDIA H200", 139)]);
    assert!(zero == 0 && !note.contains("With tensor"), "{note}");
}

#[test]
fn auto_plan_reports_a_tensor_size_that_does_not_fit() {
    let hosts = vec![gpu_host(8, "NVIDIA A100-SXM4-40GB", 40); 2];
    let mut spec = llama_8b_job("resources.ranks=16 batch.global=256 batch.lanes=16");

    let note = resolve_auto_plan(&mut spec, &hosts).expect("it fits").expect("a note");
    assert!(spec.parallel.tensor.get() > 1 && note.contains("gets tensor = 1"), "{note}");
}

/// Returns hosts with 16 A100s of 40 GiB, and `h100_count` H100s.
fn mixed_hosts(h100_count: usize) -> Vec<HostResources> {
    let mut hosts = vec![gpu_host(8, "NVIDIA A100-SXM4-40GB", 40); 2];
    hosts.extend(vec![gpu_host(1, "NVIDIA H100", 80); h100_count]);
    hosts
}

#[test]
fn auto_plan_keeps_its_tensor_size_if_enough_gpus_are_large() {
    for (h100_count, queue, keeps_tensor) in
        [(16, "", true), (15, "", false), (16, "queue.gpu_kind=A100", false)]
    {
        let mut spec =
            llama_8b_job(&format!("resources.ranks=16 batch.global=256 batch.lanes=16 {queue}"));
        let hosts = mixed_hosts(h100_count);

        let note = resolve_auto_plan(&mut spec, &hosts).expect("it fits").expect("a note");
        assert_eq!(spec.parallel.tensor.get() == 1, keeps_tensor, "{note}");
        assert_eq!(note.contains("if it is placed on the NVIDIA A100"), keeps_tensor, "{note}");
    }
}

#[test]
fn a_resumed_job_keeps_its_tensor_size_if_enough_gpus_are_large() {
    let mut spec = llama_8b_job("resources.ranks=16 batch.global=256 batch.lanes=16");
    resolve_auto_plan(&mut spec, &mixed_hosts(0)).expect("it fits");

    replan_with_tensor(&mut spec, &mixed_hosts(15), NonZeroU32::MIN).expect_err("too few H100s");
    assert!(spec.parallel.tensor.get() > 1);

    replan_with_tensor(&mut spec, &mixed_hosts(16), NonZeroU32::MIN).expect("it fits the H100s");
    assert_eq!(spec.parallel.tensor.get(), 1);
}

#[test]
fn auto_plan_keeps_a_plan_that_fits_only_without_the_margin() {
    let hosts = [gpu_host(1, "NVIDIA L40S", 44)];
    let mut spec = resolved_job(&format!("{GPT_2_XL_SETTINGS} resources.ranks=1 batch.global=8"));

    let note = resolve_auto_plan(&mut spec, &hosts).expect("it fits").expect("a note");
    assert!(note.contains("Little memory is left"), "{note}");
}

#[test]
fn a_worker_with_a_tiny_gpu_does_not_reject_an_auto_plan() {
    // The job has four ranks, so with two H100s it needs workers that join later.
    for h100_count in [8, 2] {
        let hosts = [gpu_host(h100_count, "NVIDIA H100", 80), gpu_host(1, "NVIDIA T400", 2)];
        let mut spec = resolved_job(GPT_2_XL_SETTINGS);

        let note = resolve_auto_plan(&mut spec, &hosts).expect("accepted").expect("a note");
        assert!(note.contains("may run out of memory") && note.contains("T400"), "{note}");
    }
}

#[test]
fn auto_plan_adds_lanes_only_if_the_default_allows_no_plan() {
    // 11 ranks can form neither stages nor tensor groups of this model.
    for (ranks, lanes) in [(16, 8), (11, 64)] {
        let mut spec = resolved_job(&format!("resources.ranks={ranks}"));
        resolve_auto_plan(&mut spec, &[]).expect("it fits");
        spec.validate().expect("valid");
        assert_eq!(spec.batch.lanes.get(), lanes, "{ranks} ranks");
    }
}

#[test]
fn gpt_2_xl_scales_from_8_to_256_h100s_with_ordered_sums() {
    let step_seconds = |hosts: usize, lanes: usize, zero: u8| {
        let settings =
            format!("parallel.zero={zero} batch.lanes={lanes} batch.global={}", 8 * lanes);
        let spec = resolved_job(&format!("{GPT_2_XL_SETTINGS} {settings}"));
        let workload = Workload::from_spec(&spec).expect("a transformer");
        let plan =
            ParallelPlan::from_settings(&spec.parallel, &workload, &cluster(hosts, 8, "h100"));
        let plan = plan.expect("only data-parallel");
        assert_eq!((workload.determinism, &plan.problem), (Determinism::Strict, &None));
        plan.seconds()
    };

    let same_batch_per_gpu = step_seconds(1, 8, 0) / step_seconds(32, 256, 0);
    assert!((0.9..=1.0).contains(&same_batch_per_gpu), "{same_batch_per_gpu}");

    // The same lanes give the same bits. On one host, their partial sums fit only with ZeRO.
    let same_job = step_seconds(1, 256, 1) / (32.0 * step_seconds(32, 256, 0));
    assert!((0.9..=1.0).contains(&same_job), "{same_job}");
}

#[test]
fn a_slow_network_favors_sharding_inside_each_host() {
    // The vocabulary rules out tensor parallelism.
    let sizes = TransformerSizes { vocabulary: 32_001, sequence_length: 4096, ..LLAMA_3_8B };
    let workload = Workload { sizes, lanes: 256, ..BASE_WORKLOAD };
    let mut cluster = cluster(4, 8, "a100-40gb");
    cluster.device.network_bandwidth = 1e9;

    let plans = RankedPlans::search(&workload, &cluster);
    let plan = plans.feasible.iter().find(|plan| plan.mesh.data == 32).expect("it fits");
    assert_eq!(plan.mesh.shard_group, Some(8), "{plan:?}");

    let settings = plan.mesh.to_settings(&Default::default());
    assert_eq!(ParallelPlan::from_settings(&settings, &workload, &cluster).as_ref(), Some(plan));
}
