//! Compares the planner's estimates with CPU measurements and with the pipeline simulator.

use algorithms::TransformerSizes;
use api::JobSpec;
use api::job::{Determinism, PipelineSchedule, PlanningMode, Precision, Recompute};

use super::device::{ClusterTopology, DeviceProfile};
use super::formulas::{ParallelLayout, Workload, total_parameters};
use super::memory::{estimate_memory, max_microbatches_in_flight};
use super::search::{RankedPlans, resolve_auto_plan};
use super::time::step_time;
use crate::{PassDurations, PipelineLayout, simulate};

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
        let (schedule, recompute) = Default::default();
        let workload = Workload { sizes, lanes: 4, replicates_state: copies, ..BASE_WORKLOAD };
        let mesh = ParallelLayout { data, zero, tensor, pipeline, schedule, recompute };
        let estimate = estimate_memory(&workload, &mesh, &device).total() / f64::from(1 << 20);
        println!("{estimate:.0} MiB, measured {measured_mib} MiB: {mesh:?}");
        assert!((estimate / measured_mib - 1.0).abs() < 0.1);
    }
}

const LLAMA_3_8B: TransformerSizes = TransformerSizes {
    layers: 32,
    width: 4096,
    heads: 32,
    key_value_heads: 8,
    head_size: 128,
    has_qk_norm: false,
    adapter_params_per_layer: 0,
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
};

fn cluster(hosts: usize, ranks_per_host: usize, device_name: &str) -> ClusterTopology {
    ClusterTopology {
        hosts,
        ranks_per_host,
        device: DeviceProfile::from_name(device_name).expect("known"),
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
        let recompute = Recompute::None;
        let mesh = ParallelLayout { data: 1, zero: 0, tensor: 1, pipeline: 4, schedule, recompute };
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
fn deterministic_reduction_is_slower_across_hosts() {
    let (schedule, recompute) = Default::default();
    let mesh = ParallelLayout { data: 64, zero: 0, tensor: 1, pipeline: 1, schedule, recompute };
    let sizes = TransformerSizes { sequence_length: 128, ..LLAMA_3_8B };
    let [ordered, relaxed] = [Determinism::Strict, Determinism::Relaxed].map(|determinism| {
        let workload = Workload { sizes, lanes: 64, determinism, ..BASE_WORKLOAD };
        step_time(&workload, &mesh, &cluster(8, 8, "h100")).communication
    });
    assert!(ordered > 3.0 * relaxed && relaxed > 0.0, "{ordered} {relaxed}");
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

#[test]
fn auto_plan_resolves_to_explicit_settings() {
    let parse = |overrides: &[String]| {
        let mut spec = JobSpec::parse(JOB, "job.toml", "/".as_ref(), overrides).expect("valid");
        let schema = algorithms::find_algorithm(&spec.algorithm).expect("known").schema();
        spec.resolve(&schema).expect("valid");
        spec
    };

    let mut spec = parse(&[]);
    assert_eq!(resolve_auto_plan(&mut spec).expect("it fits"), None);
    let assumption_note =
        resolve_auto_plan(&mut parse(&["resources.device=cuda".to_owned()])).expect("it fits");
    assert!(assumption_note.is_some_and(|text| text.contains("h100 with 80")));
    assert_eq!(spec.parallel.plan, PlanningMode::Manual);
    assert!(!serde_json::to_string(&spec).expect("plain values").contains("auto"));

    let mut elastic_spec = parse(&["resources.ranks={min=1,max=4}".to_owned()]);
    assert!(
        resolve_auto_plan(&mut elastic_spec).expect_err("elastic").to_string().contains("1..4")
    );
}
