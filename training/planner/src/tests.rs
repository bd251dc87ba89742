//! The estimates beside measurements on a processor, and beside the simulator of pipelines.

use algorithms::TransformerSizes;
use api::JobSpec;
use api::job::{Determinism, Planning, Precision, Recompute, Schedule};

use super::device::{Cluster, Device};
use super::formulas::{Mesh, Workload, parameters};
use super::memory::{kept_microbatches, memory};
use super::search::{Plans, settle};
use super::time::step_time;
use crate::{Pipeline, Times, simulate};

/// The model `gpt` of benches/train.py: 1,568 tokens per second with AVX-512.
#[test]
fn a_processor_is_calibrated_with_our_benchmark() {
    let sizes = TransformerSizes {
        layers: 6,
        width: 384,
        heads: 6,
        key_value_heads: 6,
        head_size: 64,
        head_norms: false,
        adapter: 0,
        mlp_width: 4 * 384,
        gated: false,
        vocabulary: 256,
        tied: false,
        sequence_length: 128,
    };
    let work = Workload { sizes, microbatch: 8, ..WORK };
    let plans = Plans::of(&work, &cluster(1, 1, "cpu"));
    let best = plans.recommended().expect("it fits");
    let speed = 8.0 * 128.0 / best.seconds();
    assert!((speed / 1568.0 - 1.0).abs() < 0.02, "{speed}");
}

/// The peak memory of a rank that trains SmolLM2-135M, as benches/train.py measures it.
#[test]
fn memory_is_near_what_was_measured() {
    let sizes = TransformerSizes {
        layers: 30,
        width: 576,
        heads: 9,
        key_value_heads: 3,
        head_size: 64,
        head_norms: false,
        adapter: 0,
        mlp_width: 1536,
        gated: true,
        vocabulary: 49_152,
        tied: true,
        sequence_length: 32,
    };
    let device = Device::named("cpu").expect("known");
    for (data, zero, tensor, pipeline, copies, measured) in [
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
        let work = Workload { sizes, lanes: 4, copies, ..WORK };
        let mesh = Mesh { data, zero, tensor, pipeline, schedule, recompute };
        let estimate = memory(&work, &mesh, &device).total() / f64::from(1 << 20);
        println!("{estimate:.0} MiB, measured {measured} MiB: {mesh:?}");
        assert!((estimate / measured - 1.0).abs() < 0.1);
    }
}

const SIZES: TransformerSizes = TransformerSizes {
    layers: 32,
    width: 4096,
    heads: 32,
    key_value_heads: 8,
    head_size: 128,
    head_norms: false,
    adapter: 0,
    mlp_width: 14336,
    gated: true,
    vocabulary: 128_256,
    tied: false,
    sequence_length: 8192,
};

const WORK: Workload = Workload {
    sizes: SIZES,
    microbatch: 1,
    per_lane: 1,
    lanes: 1,
    moments: 2,
    copies: true,
    precision: Precision::Bf16,
    determinism: Determinism::Strict,
};

fn cluster(hosts: usize, ranks_per_host: usize, gpu: &str) -> Cluster {
    Cluster { hosts, ranks_per_host, device: Device::named(gpu).expect("known") }
}

#[test]
fn a_llama_3_8b_has_its_published_number_of_parameters() {
    assert_eq!(parameters(&SIZES).round(), 8_030_261_248.0 - 4096.0);
}

#[test]
fn estimates_of_pipelines_agree_with_the_simulator() {
    // Products take most of the time, so that the three passes are about equally long.
    let sizes = TransformerSizes { vocabulary: 0, sequence_length: 1024, ..SIZES };
    let work = Workload { sizes, per_lane: 4, lanes: 8, precision: Precision::F32, ..WORK };
    for schedule in [
        Schedule::Gpipe,
        Schedule::OneForwardOneBackward,
        Schedule::Interleaved,
        Schedule::ZeroBubble,
    ] {
        let recompute = Recompute::None;
        let mesh = Mesh { data: 1, zero: 0, tensor: 1, pipeline: 4, schedule, recompute };
        let pipeline = Pipeline::new(schedule, 4, work.microbatches(&mesh));
        let lists: Vec<_> = (0..4).map(|stage| pipeline.actions(stage)).collect();
        let times =
            Times { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };
        let simulated = simulate(&pipeline, &lists, &times).expect("no deadlock");
        for (stage, kept) in simulated.kept.iter().enumerate() {
            let kept = *kept as f64 / pipeline.runs as f64;
            assert_eq!(kept_microbatches(&mesh, 32, stage), kept, "{schedule:?} {stage}");
        }
        for device in ["cpu", "h100"] {
            let time = step_time(&work, &mesh, &cluster(1, 4, device));
            let bubble = time.bubble / (time.compute + time.bubble);
            assert!((bubble - simulated.bubble).abs() < 0.03, "{schedule:?}, {device}: {bubble}");
        }
    }
}

#[test]
fn a_model_that_fits_is_not_divided_more_than_needed() {
    let work = Workload { per_lane: 2, lanes: 8, ..WORK };
    let plans = Plans::of(&work, &cluster(1, 8, "h200"));
    let Mesh { data, pipeline, tensor, .. } = plans.recommended().expect("it fits").mesh;
    assert_eq!((data, pipeline, tensor), (8, 1, 1));
}

#[test]
fn tf32_speeds_up_the_products_and_bf16_also_attention() {
    let best = |precision, sequence_length| {
        let sizes = TransformerSizes { layers: 1, vocabulary: 256, sequence_length, ..SIZES };
        let plans = Plans::of(&Workload { sizes, precision, ..WORK }, &cluster(1, 1, "h100"));
        plans.recommended().expect("it fits").seconds()
    };
    let [f32, tf32, bf16] =
        [Precision::F32, Precision::Tf32, Precision::Bf16].map(|precision| best(precision, 1024));
    assert!(f32 > 2.0 * tf32 && tf32 > bf16, "{f32} {tf32} {bf16}");
    // With so long a text, nearly all work is attention.
    let [f32, tf32, bf16] =
        [Precision::F32, Precision::Tf32, Precision::Bf16].map(|it| best(it, 1 << 16));
    assert!(f32 < 1.3 * tf32 && tf32 > 4.0 * bf16, "{f32} {tf32} {bf16}");
}

#[test]
fn ordered_sums_are_slower_between_hosts() {
    let (schedule, recompute) = Default::default();
    let mesh = Mesh { data: 64, zero: 0, tensor: 1, pipeline: 1, schedule, recompute };
    let sizes = TransformerSizes { sequence_length: 128, ..SIZES };
    let [ordered, relaxed] = [Determinism::Strict, Determinism::Relaxed].map(|determinism| {
        let work = Workload { sizes, lanes: 64, determinism, ..WORK };
        step_time(&work, &mesh, &cluster(8, 8, "h100")).communication
    });
    assert!(ordered > 3.0 * relaxed && relaxed > 0.0, "{ordered} {relaxed}");
}

#[test]
fn the_reason_why_nothing_fits_says_how_much_memory_is_missing() {
    let work = Workload { microbatch: 8, ..WORK };
    let error = Plans::of(&work, &cluster(1, 1, "a100")).recommended().expect_err("too large");
    assert!(error.to_string().contains("GiB too much"), "{error}");
}

const JOB: &str = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n[channels]\n\
                   train = { uri = \"file://x\" }\n[parallel]\nplan = \"auto\"\n[resources]\nranks = 4\n";

#[test]
fn a_submitted_job_has_the_values_of_the_recommended_plan() {
    let parse = |set: &[String]| {
        let mut spec = JobSpec::parse(JOB, "job.toml", "/".as_ref(), set).expect("valid");
        let schema = algorithms::algorithm(&spec.algorithm).expect("known").schema();
        spec.resolve(&schema).expect("valid");
        spec
    };
    let mut spec = parse(&[]);
    assert_eq!(settle(&mut spec).expect("it fits"), None);
    let assumed = settle(&mut parse(&["resources.device=cuda".to_owned()])).expect("it fits");
    assert!(assumed.is_some_and(|text| text.contains("h100 with 80")));
    assert_eq!(spec.parallel.plan, Planning::Manual);
    assert!(!serde_json::to_string(&spec).expect("plain values").contains("auto"));
    let mut elastic = parse(&["resources.ranks={min=1,max=4}".to_owned()]);
    assert!(settle(&mut elastic).expect_err("elastic").to_string().contains("1..4"));
}
