//! The choices for known models and clusters.

use api::resources::HostResources;

use super::*;

const GPT_2: &str =
    "hyperparameters={layers=12,width=768,heads=12,vocabulary=50304,sequence_length=1024}";
const LLAMA_1B: &str = "batch.global=4 hyperparameters={family='llama',layers=16,width=2048,\
    heads=32,key_value_heads=8,mlp_width=8192,vocabulary=128256,sequence_length=4096,tied=true}";
const IMAGES: &str = "algorithm=image-classification batch.global=256";

fn job(model: &str, overrides: &str) -> JobSpec {
    let text = "name = 'a'\nalgorithm = 'transformer'\nstop.max_steps = 1\n\
                channels.train.uri = 'file://x'";
    let overrides = model.split_whitespace().chain(overrides.split_whitespace());
    let overrides = Vec::from_iter(overrides.map(str::to_owned));
    let mut spec = JobSpec::parse(text, "job.toml", "/".as_ref(), &overrides).expect("valid");
    let schema = algorithms::find_algorithm(&spec.algorithm).expect("known").schema();
    spec.resolve(&schema).expect("valid");
    spec
}

fn cluster(gpus: u32, kind: &str, gib: u64) -> JobCapacity {
    let gpu = |id| Gpu { id, kind: kind.into(), memory: ByteSize(gib << 30) };
    let host = HostResources { gpus: (0..gpus).map(gpu).collect(), ..HostResources::default() };
    JobCapacity { hosts: vec![host], gpu_quota: None }
}

fn h200s(gpus: u32) -> JobCapacity {
    cluster(gpus, "NVIDIA H200", 140)
}

/// Formats the settings like `cuda bf16 2x32`, with the lanes and the microbatch.
fn summary(spec: &JobSpec) -> String {
    spec.validate().expect("valid");
    let JobSpec { resources, batch, .. } = spec;
    let microbatch = batch.microbatch_size();
    format!("{} {} {}x{microbatch}", resources.device, resources.precision, batch.lanes)
}

/// Returns the summary and the note.
fn choose(mut spec: JobSpec, capacity: &JobCapacity) -> (String, String) {
    let note = choose_gpu_settings(&mut spec, capacity);
    (summary(&spec), note.unwrap_or_default())
}

#[test]
fn passes_fill_the_gpu_and_every_rank_gets_a_lane() {
    for (model, overrides, expected) in [
        (GPT_2, "", "2x32"),
        (GPT_2, "resources.device=cuda", "2x32"),
        (GPT_2, "batch.global=8", "1x8"),
        (GPT_2, "batch.global=512", "8x32"),
        (GPT_2, "resources.ranks=4", "4x16"),
        (GPT_2, "resources.ranks={min=1,max=16}", "16x4"),
        (GPT_2, "resources.ranks=3 batch.global=96", "3x32"),
        (GPT_2, "resources.ranks=3", "8x8"),
        (GPT_2, "resources.ranks=2 parallel.tensor=2", "2x32"),
        (GPT_2, "resources.ranks=4 parallel.pipeline=4", "2x4"),
        (GPT_2, "batch.lanes=1", "1x32"),
        (GPT_2, "batch.microbatch=64", "1x64"),
        (LLAMA_1B, "", "1x2"),
        (LLAMA_1B, "batch.global=5", "1x5"),
        (IMAGES, "hyperparameters.image_size=28", "1x256"),
        (IMAGES, "hyperparameters.image_size=224 hyperparameters.width=64", "8x16"),
    ] {
        let (settings, note) = choose(job(model, overrides), &h200s(8));
        assert_eq!(settings, format!("cuda bf16 {expected}"), "{overrides}");
        assert!(note.starts_with("chose ") && note.contains("NVIDIA H200"), "{note}");
    }
}

#[test]
fn the_microbatch_fits_the_smallest_eligible_gpu() {
    let mut capacity = h200s(1);
    capacity.hosts.extend(cluster(1, "NVIDIA A2", 8).hosts);

    let mut spec = job(GPT_2, "");
    let note = choose_gpu_settings(&mut spec, &capacity).expect("a note");
    assert!(spec.batch.microbatch_size() < 16 && note.contains("NVIDIA A2"), "{note}");
    assert_eq!(spec.resources.device, DeviceKind::Cuda);

    assert_eq!(choose(job(GPT_2, "queue.gpu_kind=H200"), &capacity).0, "cuda bf16 2x32");
}

#[test]
fn an_automatic_plan_keeps_the_chosen_batch() {
    let mut spec = job(GPT_2, "resources.ranks=16 parallel.plan=auto");
    let mut capacity = h200s(8);
    capacity.hosts.extend(h200s(8).hosts);

    choose_gpu_settings(&mut spec, &capacity).expect("a note");
    let chosen = summary(&spec);
    crate::resolve_auto_plan(&mut spec, &capacity.hosts).expect("it fits");
    assert_eq!((summary(&spec), spec.batch.lanes.get()), (chosen, 16));
}

#[test]
fn only_gpus_that_are_known_to_have_bf16_get_it() {
    for (kind, precision) in [
        ("NVIDIA A100-SXM4-80GB", "bf16"),
        ("NVIDIA GeForce RTX 4090", "bf16"),
        ("NVIDIA RTX 2000 Ada Generation", "bf16"),
        ("Tesla T4", "f32"),
        ("V100", "f32"),
        ("NVIDIA GeForce RTX 2080 Ti", "f32"),
        ("", "f32"),
    ] {
        let (settings, note) = choose(job(GPT_2, ""), &cluster(1, kind, 80));
        assert!(settings.starts_with(&format!("cuda {precision}")), "{kind}: {settings}");
        assert_eq!(note.contains("needs sm_80"), precision == "f32", "{note}");
    }
}

#[test]
fn a_job_that_cannot_use_the_gpus_stays_unchanged() {
    let without_quota = JobCapacity { gpu_quota: Some(0), ..h200s(1) };
    for (model, overrides, capacity, reason) in [
        (GPT_2, "", h200s(0), ""),
        (GPT_2, "resources.device=cpu", h200s(1), ""),
        (GPT_2, "queue.host_labels.zone=a", h200s(1), ""),
        (GPT_2, "resources.ranks=2", h200s(1), "needs 2 GPUs, but the workers offer 1"),
        (GPT_2, "", without_quota, "quota is 0"),
        (GPT_2, "resources.memory=1GiB", h200s(1), "resources.memory"),
        (GPT_2, "resources.precision=bf16", cluster(1, "Tesla T4", 15), "may lack bf16"),
        (LLAMA_1B, "", cluster(1, "NVIDIA A2", 8), "would not fit"),
        ("algorithm=kmeans hyperparameters.k=2", "", h200s(1), ""),
    ] {
        let original = job(model, overrides);
        let mut spec = original.clone();
        let note = choose_gpu_settings(&mut spec, &capacity).unwrap_or_default();
        assert_eq!(spec, original, "{overrides}");
        assert!(note.contains(reason) && note.is_empty() == reason.is_empty(), "{note}");
    }
}

#[test]
fn explicit_settings_win() {
    let explicit = "resources.precision=f32 batch.lanes=8 batch.microbatch=2";
    assert_eq!(choose(job(GPT_2, explicit), &h200s(1)).0, "cuda f32 8x2");

    let (settings, note) = choose(job(GPT_2, "resources.device=cuda"), &h200s(0));
    assert!(settings == "cuda bf16 2x32" && note.contains("assumed"), "{settings}: {note}");

    let (settings, note) = choose(job(LLAMA_1B, "resources.device=cuda"), &cluster(1, "A2", 8));
    assert!(settings == "cuda bf16 1x1" && note.contains("run out of memory"), "{note}");
}

#[test]
fn the_choices_suit_the_keys_that_a_search_varies() {
    for (key, expected, fixes_microbatch) in [
        ("learning_rate", "cuda bf16 2x32", true),
        ("hyperparameters.width", "cuda bf16 8x8", true),
        ("batch.global", "cuda bf16 8x8", false),
        ("resources.ranks", "cpu f32 8x8", false),
    ] {
        let mut spec = job(GPT_2, "");
        choose_gpu_settings(&mut spec, &h200s(1));
        let note = allow_varied_keys(&mut spec, &[key]);

        assert_eq!(summary(&spec), expected, "{key}");
        assert_eq!(spec.batch.microbatch.is_some(), fixes_microbatch, "{key}");
        assert_eq!(note.is_some(), key != "learning_rate", "{key}");
    }
}
