//! The choices for known models and clusters.

use api::resources::HostResources;

use super::*;

const GPT_2: &str =
    "hyperparameters={layers=12,width=768,heads=12,vocabulary=50304,sequence_length=1024}";
const LLAMA_1B: &str = "batch.global=4 hyperparameters={family='llama',layers=16,width=2048,\
    heads=32,key_value_heads=8,mlp_width=8192,vocabulary=128256,sequence_length=4096,tied=true}";
const QLORA_8B: &str = "batch.global=4 hyperparameters={family='llama',layers=32,width=4096,\
    heads=32,key_value_heads=8,mlp_width=14336,vocabulary=128256,sequence_length=2048,tied=false,\
    lora_rank=16,frozen_weights='int4'}";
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

    let mut spec = job(GPT_2, "resources.device=cuda");
    let note = choose_gpu_settings(&mut spec, &capacity).expect("a note");
    assert!(spec.batch.microbatch_size() < 16 && note.contains("NVIDIA A2"), "{note}");
    assert_eq!(spec.resources.device, DeviceKind::Cuda);

    assert_eq!(choose(job(GPT_2, "queue.gpu_kind=H200"), &capacity).0, "cuda bf16 2x32");
}

#[test]
fn a_job_recomputes_only_as_much_as_it_must_to_fit() {
    for (gib, overrides, expected, fits) in [
        (24, "", Recompute::None, true),
        (16, "", Recompute::Selective, true),
        (11, "", Recompute::Full, true),
        (11, "parallel.recompute=selective", Recompute::Selective, false),
        (4, "", Recompute::None, false),
    ] {
        let mut spec = job(QLORA_8B, overrides);
        let note = choose_gpu_settings(&mut spec, &cluster(1, "NVIDIA L4", gib)).expect("a note");

        assert_eq!(spec.parallel.recompute, expected, "{gib} GiB: {note}");
        assert_eq!(spec.resources.device == DeviceKind::Cuda, fits, "{gib} GiB: {note}");
        assert_eq!(note.contains("parallel.recompute"), fits && gib < 24, "{note}");
    }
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
    for (key, expected) in [
        ("learning_rate", "cuda bf16 2x32"),
        ("hyperparameters.width", "cuda bf16 8x8"),
        ("batch.global", "cuda bf16 8x8"),
        ("resources.ranks", "cpu f32 8x8"),
    ] {
        let mut spec = job(GPT_2, "");
        choose_gpu_settings(&mut spec, &h200s(1));
        let note = allow_varied_keys(&mut spec, &[key]);

        assert_eq!(summary(&spec), expected, "{key}");
        assert_eq!(spec.batch.microbatch, None, "{key}");
        assert_eq!(note.is_some(), key != "learning_rate", "{key}");
    }
}

#[test]
fn only_a_microbatch_below_a_whole_lane_is_stored() {
    for (overrides, expected) in [("", None), ("batch.global=512", NonZeroU32::new(32))] {
        let mut spec = job(GPT_2, overrides);
        choose_gpu_settings(&mut spec, &h200s(1));
        assert_eq!(spec.batch.microbatch, expected, "{overrides}");

        allow_varied_keys(&mut spec, &["hyperparameters.width"]);
        assert_eq!(spec.batch.microbatch, expected, "{overrides}");
    }
}

#[test]
fn several_ranks_stay_on_the_cpu_if_their_traffic_must_be_encrypted() {
    for (address, plaintext_data, ranks, uses_gpus) in [
        ("10.0.0.1", false, "2", false),
        ("10.0.0.1", false, "{min=1,max=2}", false),
        ("10.0.0.1", false, "1", true),
        ("10.0.0.1", true, "2", true),
        ("127.0.0.1", false, "2", true),
    ] {
        let mut capacity = h200s(2);
        capacity.hosts[0].address = Some(address.parse().expect("an address"));
        capacity.hosts[0].plaintext_data = plaintext_data;

        let (settings, note) = choose(job(GPT_2, &format!("resources.ranks={ranks}")), &capacity);
        assert_eq!(settings.starts_with("cuda"), uses_gpus, "{address}, {ranks}: {note}");
        assert_eq!(note.contains("worker.plaintext_data"), !uses_gpus, "{note}");
    }
}

/// Returns a cluster with one host for each of `kinds`, which has one such GPU.
fn mixed_cluster(kinds: &str) -> JobCapacity {
    let hosts = kinds.split(',').flat_map(|kind| cluster(1, kind, 80).hosts).collect();
    JobCapacity { hosts, gpu_quota: None }
}

#[test]
fn a_job_gets_one_kind_of_gpu_or_none() {
    for (kinds, overrides, expected) in [
        ("A100,H100", "", Some("H100")),
        ("A100,A100,H100", "resources.ranks=2", Some("A100")),
        ("V100,A100", "", Some("A100")),
        (",V100", "", Some("V100")),
        ("H100,H100 NVL", "", Some("H100 NVL")),
        ("A100,H100", "resources.ranks=2", None),
        ("H100 PCIe,H100 NVL", "queue.gpu_kind=H100", None),
    ] {
        let original = job(GPT_2, overrides);
        let mut spec = original.clone();
        let note = choose_gpu_settings(&mut spec, &mixed_cluster(kinds)).expect("a note");
        assert!(note.contains("differ in kind"), "{kinds}: {note}");

        let Some(kind) = expected else {
            assert_eq!(spec, original, "{kinds}");
            continue;
        };
        assert!(summary(&spec).starts_with("cuda"), "{kinds}");
        assert_eq!(spec.queue.gpu_kind.as_deref(), Some(kind), "{kinds}");
        assert!(note.contains(&format!("queue.gpu_kind = \"{kind}\"")), "{note}");

        // Back on the CPU, the job may use every worker again.
        allow_varied_keys(&mut spec, &["resources.ranks"]);
        assert_eq!(spec.queue.gpu_kind, None, "{kinds}");
    }
}

#[test]
fn the_batch_suits_the_recommended_plan_if_the_jobs_own_does_not_fit() {
    let h100 = DeviceProfile::from_name("h100").expect("known");
    let device = DeviceProfile { memory: ByteSize(12 << 30), ..h100 };
    let topology = ClusterTopology { hosts: 1, ranks_per_host: 8, device };

    let [manual, automatic] = ["manual", "auto"].map(|plan| {
        let overrides = format!(
            "resources.ranks=8 batch.global=512 hyperparameters.sequence_length=128 \
             parallel.plan={plan}"
        );
        let mut spec = job(LLAMA_1B, &overrides);
        choose_gpu_settings_for(&mut spec, &topology, "h100").expect("a note");
        spec
    });

    assert!(manual.batch.microbatch_size() > 1);
    assert_eq!(manual.batch, automatic.batch);
    assert_eq!(manual.parallel.plan, PlanningMode::Manual);
}
