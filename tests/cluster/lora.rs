//! Tests LoRA adapters: training on parallel meshes, `cluster adapt`, and conversion to and from
//! PEFT.

use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use safetensors::SafeTensors;
use serde_json::{Value, json};

use crate::common::{
    CommandOutput, RunningProcess, cluster_binary, invoke_cli, invoke_cli_json, new_scratch_dir,
    repo_path, run, submit_local, weights_digest,
};
use crate::gpu::TinyModel::{self, Gpt, Llama};
use crate::gpu::{assert_near, losses, read_traces};

/// Trains a tiny model in `folder`. Returns the model's folder and the `model.from` override that
/// starts from it.
fn train_base_model(model: TinyModel, folder: &Path, seed: u64) -> (PathBuf, String) {
    let output = run(&mut model.on_cpu(folder, &[&format!("seed={seed}")])).expect_code(0);
    let path = model_folder(&output);
    (path.clone(), format!("model.from={}", path.display()))
}

pub fn model_folder(output: &CommandOutput) -> PathBuf {
    let result = output.last_json();
    Path::new(result["model"].as_str().expect("a path")).parent().expect("a folder").to_owned()
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Returns the overrides for a LoRA job. `mesh` holds the rank count and the parallelism settings,
/// such as `4 pipeline=2 zero=1`.
fn lora_overrides(base_override: &str, mesh: &str) -> Vec<String> {
    let lora_settings =
        [base_override, "hyperparameters.lora_rank=3", "hyperparameters.sequence_length=8"];
    lora_settings
        .map(str::to_owned)
        .into_iter()
        .chain(crate::gpu::meshes::mesh_overrides(mesh))
        .collect()
}

fn start_job(model: TinyModel, folder: &Path, base_override: &str, mesh: &str) -> RunningProcess {
    let overrides = lora_overrides(base_override, mesh);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    let build_command = if mesh.contains("cuda") { TinyModel::on_gpu } else { TinyModel::on_cpu };
    RunningProcess::start(&mut build_command(model, folder, &overrides))
}

#[test]
fn any_mesh_trains_the_same_adapter() {
    // With four pipeline stages, the first and last stages have no adapter weights to train.
    let bit_identical_meshes = ["3 zero=3 recompute=full", "4 pipeline=4 schedule=zero-bubble"];
    for (model, approximate_meshes) in [
        (Gpt, ["2 tensor=2", "4 tensor=2 pipeline=2 zero=3", "2 zero=2 resources.device=cuda"]),
        (Llama, ["2 tensor=2", "4 tensor=2 zero=2", "4 tensor=2 pipeline=2 resources.device=cuda"]),
    ] {
        let folder = &*new_scratch_dir();
        let (base_dir, base_override) = train_base_model(model, &folder.join("base"), 1);
        let train = |mesh: &str| {
            start_job(model, &folder.join(mesh.replace(' ', "_")), &base_override, mesh)
                .finish()
                .expect_code(0)
        };

        let single_rank_run = train("1");
        for mesh in bit_identical_meshes {
            assert_eq!(
                weights_digest(&train(mesh)),
                weights_digest(&single_rank_run),
                "{model:?} {mesh}"
            );
        }

        let approximate_runs = approximate_meshes.map(train);
        for output in &approximate_runs {
            assert_near(&losses(output), &losses(&single_rank_run), 1e-4, &format!("{model:?}"));
            assert!(!output.stdout.contains("on the CPU"), "{output:?}");
        }
        assert_eq!(
            weights_digest(&approximate_runs[0]),
            weights_digest(&approximate_runs[1]),
            "{model:?}"
        );

        let read_weights =
            |folder: &Path| std::fs::read(folder.join("model.safetensors")).expect("read");
        let files = [read_weights(&base_dir), read_weights(&model_folder(&single_rank_run))];
        let [base_tensors, tuned_tensors] =
            files.each_ref().map(|it| SafeTensors::deserialize(it).expect("valid"));
        for (name, tensor) in tuned_tensors.iter() {
            match name.starts_with("adapters.lora.") {
                true => assert!(tensor.data().iter().any(|byte| *byte != 0), "{name} is trained"),
                false => {
                    assert!(
                        base_tensors.tensor(name).is_ok_and(|it| it == tensor),
                        "{name} is frozen"
                    )
                }
            }
        }
        // Two layers, with two LoRA matrices for each of a layer's 4 (GPT) or 7 (Llama)
        // projections.
        assert_eq!(
            tuned_tensors.len() - base_tensors.len(),
            2 * 2 * if model == Gpt { 4 } else { 7 }
        );
    }
}

#[test]
fn an_adapter_survives_a_lost_rank_and_a_stop() {
    const JOB_SETTINGS: &str =
        "stop.max_steps=150 hyperparameters.lora_dropout=0.2 resources.precision=bf16";
    let folder = &*new_scratch_dir();
    let (_, base_override) = train_base_model(Llama, &folder.join("base"), 1);
    let expected =
        start_job(Llama, &folder.join("one"), &base_override, &format!("1 {JOB_SETTINGS}"))
            .finish();

    let mut process =
        start_job(Llama, folder, &base_override, &format!("2 pipeline=2 {JOB_SETTINGS}"));
    process.wait_for_step(5);
    kill(process.ranks().pop().expect("ranks run").1, Signal::SIGKILL).expect("killed");
    process.wait_for_step(60);
    process.signal(Signal::SIGINT);
    assert_eq!(process.finish().last_json()["state"], "stopped");

    let resume = ["resume", "tiny", "--local", "--set", "parallel.pipeline=1"];
    let resumed_run =
        crate::common::spawn_cli(&folder.join("cluster"), &resume).finish().expect_code(0);
    assert_eq!(weights_digest(&resumed_run), weights_digest(&expected.expect_code(0)));
}

/// Sizes at which both tensor-parallel ranks have whole blocks of quantised weights.
const QUANTISABLE_SIZES: &str = "hyperparameters.width=64 hyperparameters.mlp_width=64";

/// Runs a tiny job with the settings in `mesh`, which is written as for [`lora_overrides`].
fn run_plain_job(model: TinyModel, folder: &Path, mesh: &str) -> CommandOutput {
    let overrides = crate::gpu::meshes::mesh_overrides(mesh);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    run(&mut model.on_cpu(folder, &overrides))
}

/// Trains a model with the settings in `sizes`, and returns the override that starts from it.
fn train_sized_base(model: TinyModel, folder: &Path, sizes: &str) -> String {
    let output = run_plain_job(model, folder, &format!("1 {sizes}")).expect_code(0);
    format!("model.from={}", model_folder(&output).display())
}

#[test]
fn qlora_trains_the_same_adapter_on_any_mesh() {
    // Llama has tied embeddings, and GPT's matrices here do not all have an adapter.
    for (model, format) in [
        (Llama, "hyperparameters.frozen_weights=int4"),
        (Gpt, "hyperparameters.frozen_weights=int8 hyperparameters.lora_targets=c_fc"),
    ] {
        let folder = &*new_scratch_dir();
        let base_override = train_sized_base(model, &folder.join("base"), QUANTISABLE_SIZES);
        let train = |mesh: &str| {
            let settings = format!("{mesh} {QUANTISABLE_SIZES} {format}");
            let folder = folder.join(mesh.replace(' ', "_"));
            start_job(model, &folder, &base_override, &settings).finish().expect_code(0)
        };

        let expected = train("1");
        assert_eq!(weights_digest(&train("4 pipeline=2 zero=3")), weights_digest(&expected));
        for mesh in ["2 tensor=2", "2 tensor=2 recompute=full resources.device=cuda"] {
            let output = train(mesh);
            assert_near(&losses(&output), &losses(&expected), 1e-4, &format!("{model:?} {mesh}"));
            assert!(!output.stdout.contains("on the CPU"), "{output:?}");
        }

        let [whole, sharded] = ["1", "3 zero=3"]
            .map(|mesh| train(&format!("{mesh} resources.device=cuda resources.precision=bf16")));
        assert_near(&losses(&whole), &losses(&expected), 3e-2, &format!("{model:?}"));
        assert_eq!(weights_digest(&sharded), weights_digest(&whole), "{model:?}");
    }
}

#[test]
fn qlora_trains_on_the_weights_that_a_quantised_import_serves() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let sizes = format!("{QUANTISABLE_SIZES} hyperparameters.tied=false");
    train_sized_base(Llama, folder, &sizes);
    let exported = folder.join("exported");
    let exported = path_str(&exported);
    invoke_cli(&dir, &["export", "tiny", "--format", "safetensors", "-o", exported]).expect_code(0);
    for weights in ["f32", "int4"] {
        invoke_cli(&dir, &["import", exported, "--name", weights, "--weights", weights])
            .expect_code(0);
    }

    let train = |base: &str, held: &str| {
        let job = format!(
            "1 {sizes} model.from={base} hyperparameters.frozen_weights={held} \
             hyperparameters.lora_rank=2 hyperparameters.unlearnable_data=allow"
        );
        let mut overrides = crate::gpu::meshes::mesh_overrides(&job);
        overrides.push(format!("name={base}-as-{held}"));
        let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
        losses(&run(&mut Llama.on_cpu(folder, &overrides)).expect_code(0))
    };
    let expected = train("int4", "float");
    assert_eq!(train("int4", "int4"), expected, "quantising again changes nothing");
    assert_eq!(train("f32", "int4"), expected);
    assert_ne!(train("f32", "float"), expected);

    let predict = |model: &str| {
        let args = ["predict", model, "--text", "let", "--max-tokens", "5", "--temperature", "0"];
        invoke_cli_json(&dir, &args).expect_code(0).last_json()
    };
    assert_eq!(predict("int4-as-int4"), predict("int4-as-float"));
    let merged = folder.join("merged");
    let export = ["export", "f32-as-int4", "--format", "safetensors", "-o", path_str(&merged)];
    invoke_cli(&dir, &export).expect_code(0);
}

#[test]
fn qlora_resumes_with_the_same_bits() {
    let folder = &*new_scratch_dir();
    let base_override = train_sized_base(Llama, &folder.join("base"), QUANTISABLE_SIZES);
    let job = format!("{QUANTISABLE_SIZES} hyperparameters.frozen_weights=int4 stop.max_steps=100");
    let expected =
        start_job(Llama, &folder.join("one"), &base_override, &format!("1 {job}")).finish();

    let mut process = start_job(Llama, folder, &base_override, &format!("2 pipeline=2 {job}"));
    process.wait_for_step(5);
    process.signal(Signal::SIGINT);
    assert_eq!(process.finish().last_json()["state"], "stopped");

    let resume = ["resume", "tiny", "--local", "--set", "parallel.pipeline=1"];
    let resumed =
        crate::common::spawn_cli(&folder.join("cluster"), &resume).finish().expect_code(0);
    assert_eq!(weights_digest(&resumed), weights_digest(&expected.expect_code(0)));
}

#[test]
fn qlora_holds_a_third_of_the_memory_of_bf16_on_a_gpu() {
    const CUBLAS_WORKSPACE_BYTES: u64 = 32 << 20;
    let folder = &*new_scratch_dir();
    let sizes = "hyperparameters.layers=8 hyperparameters.width=256 hyperparameters.mlp_width=768 \
                 hyperparameters.validation_fraction=0.05 stop.max_steps=1";
    let base_override = train_sized_base(Llama, &folder.join("base"), sizes);

    let [bf16, int4] = ["float", "int4"].map(|held| {
        let folder = folder.join(held);
        let job = format!(
            "1 {sizes} hyperparameters.frozen_weights={held} hyperparameters.lora_targets=v_proj \
             batch.global=1 batch.lanes=1 recompute=full resources.device=cuda resources.precision=bf16"
        );
        start_job(Llama, &folder, &base_override, &job).finish().expect_code(0);

        // The worker's self-test has a trace too, but only the rank initialises an adapter.
        let mut traces = read_traces(&folder).into_iter();
        let calls = traces.find(|calls| calls.iter().any(|call| call.name == "sample_values"));
        let calls = calls.expect("a rank");
        let held_bytes = calls.iter().rfind(|call| call.name == "adamw").expect("a step").live_bytes;
        held_bytes - CUBLAS_WORKSPACE_BYTES
    });
    assert!(100 * int4 < 35 * bf16, "{int4} and {bf16} bytes");
}

#[test]
fn qlora_refuses_sizes_that_split_blocks() {
    let folder = &*new_scratch_dir();
    let int4 = "hyperparameters.frozen_weights=int4";
    let qlora = format!("{int4} hyperparameters.lora_rank=2");
    let narrow = "hyperparameters.width=32 hyperparameters.mlp_width=64";
    let base_override = train_sized_base(Llama, &folder.join("base"), narrow);
    for (job, message) in [
        (format!("1 {int4}"), "frozen_weights is set, but lora_rank = 0"),
        (format!("1 {qlora}"), "width = 16, but quantised frozen_weights need a multiple of 32"),
        (
            format!("2 tensor=2 {base_override} {narrow} {qlora}"),
            "head_size = 32 into multiples of 32",
        ),
    ] {
        let output = run_plain_job(Llama, folder, &job).expect_code(2);
        assert!(output.stderr.contains(message), "{message}: {output:?}");
    }
}

#[test]
fn adapters_are_added_merged_and_validated() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let (base_dir, base_override) = train_base_model(Llama, folder, 1);
    let train = |overrides: &[&str]| {
        let overrides = [&["name=tuned", "hyperparameters.sequence_length=8"], overrides].concat();
        run(&mut submit_local(&Llama.write_job(folder), &dir, &overrides))
    };
    let assert_rejected = |output: CommandOutput, message: &str| {
        let output = output.expect_code(2);
        assert!(output.stderr.contains(message), "{message}: {output:?}");
    };

    let lora_rank = "hyperparameters.lora_rank=2";
    assert_rejected(train(&[lora_rank]), "no model to adapt");
    assert_rejected(train(&[&base_override, "hyperparameters.lora_alpha=4"]), "but lora_rank = 0");
    assert_rejected(
        train(&[&base_override, lora_rank, "hyperparameters.lora_targets=c_fc"]),
        "contains `c_fc`",
    );

    let overrides = [
        &base_override,
        lora_rank,
        "hyperparameters.lora_targets=v_proj, up_proj",
        "stop.max_steps=30",
    ];
    let output = train(&overrides).expect_code(0).stdout;
    assert!(output.contains("only the new adapter `lora`, of rank 2"), "{output}");
    assert!(!output.contains("loss has risen"), "{output}");

    assert_rejected(
        train(&["hyperparameters.lora_targets=['q_proj']"]),
        "write a list as one string",
    );
    assert_rejected(train(&["hyperparameters.batch_size=8"]), "`global` in the table [batch]");
    assert_rejected(train(&["model.from=tuned", "hyperparameters.lora_rank=0"]), "--merge");
    assert_rejected(
        train(&["model.from=tuned", "hyperparameters.lora_rank=3"]),
        "has lora_rank = 2",
    );

    let peft_dir = folder.join("peft");
    invoke_cli(&dir, &["export", "tuned", "--format", "peft", "-o", path_str(&peft_dir)])
        .expect_code(0);
    let adapter_arg = format!("mine={}", peft_dir.display());
    let adapt = |args: &[&str]| invoke_cli(&dir, &[&["adapt"], args].concat());
    let adapt_output = adapt(&[
        path_str(&base_dir),
        "--name",
        "both",
        "--add",
        &adapter_arg,
        "--add",
        "other=tuned",
    ]);
    assert!(!adapt_output.expect_code(0).stderr.contains("warning"), "their base is known");
    adapt(&["both", "--default", "mine"]).expect_code(0);
    adapt(&["both:1", "--merge", "other", "--name", "merged"]).expect_code(0);

    let predict = |model: &str| {
        let args = ["predict", model, "--text", "let", "--max-tokens", "5", "--temperature", "0"];
        invoke_cli_json(&dir, &args).expect_code(0).last_json()
    };
    assert_eq!(predict("both:1"), predict(path_str(&base_dir)));
    assert_ne!(predict("both:1"), predict("tuned"));
    assert_eq!([predict("both:2"), predict("merged")], [predict("tuned"), predict("tuned")]);

    let refused_dir = folder.join("refused");
    let export_args = ["export", "both:1", "--format", "safetensors", "-o", path_str(&refused_dir)];
    let refusal = invoke_cli(&dir, &export_args).expect_code(2);
    assert!(refusal.stderr.contains("adapters (mine, other), but no default"), "{refusal:?}");

    for (model, flags) in [("both:1", vec!["--adapter", "base"]), ("both:2", vec![])] {
        let export_dir = folder.join(model);
        let mut args =
            vec!["export", model, "--format", "safetensors", "-o", path_str(&export_dir)];
        args.extend(&flags);
        let stderr = invoke_cli(&dir, &args).expect_code(0).stderr;
        assert_eq!(stderr.contains("`mine` is merged"), flags.is_empty(), "{stderr}");
        let unimported_output =
            invoke_cli(&dir, &["predict", path_str(&export_dir), "--text", "a"]).expect_code(3);
        assert!(
            unimported_output.stderr.contains("first run `cluster import"),
            "{unimported_output:?}"
        );
    }

    let predict_with_adapter = |model: &str, adapter: &str| {
        let body = folder.join("body.json");
        let request = json!({"prompt": "let", "max_tokens": 1, "adapter": adapter});
        std::fs::write(&body, request.to_string()).expect("written");
        invoke_cli(&dir, &["predict", model, "--input", path_str(&body)])
    };
    assert_rejected(predict_with_adapter("merged", "mine"), "`mine` has been removed");
    adapt(&["both", "--remove", "mine", "--name", "less"]).expect_code(0);
    assert_rejected(predict_with_adapter("less", "mine"), "`mine` has been removed");

    std::fs::write(peft_dir.join("chat_template.jinja"), "{{ messages }}").expect("written");
    let refusal = adapt(&["less", "--add", &adapter_arg]).expect_code(2);
    assert!(refusal.stderr.contains("its chat template"), "{refusal:?}");
    adapt(&["less", "--add", &adapter_arg, "--ignore-files"]).expect_code(0);
    std::fs::remove_file(peft_dir.join("chat_template.jinja")).expect("removed");
    predict_with_adapter("less", "mine").expect_code(0);

    let file = format!("{adapter_arg}/adapter_model.safetensors");
    assert_rejected(adapt(&["both", "--add", &file]), "already has an adapter `mine`");
    assert_rejected(adapt(&["merged", "--add", &adapter_arg]), "would be applied twice");

    let diverging_run = train(&["name=wild", "hyperparameters.learning_rate=5"]).expect_code(0);
    assert!(diverging_run.stdout.contains("the training loss has risen"), "{diverging_run:?}");
    assert_rejected(adapt(&["both", "--add", "base=tuned"]), "cannot be called \"base\"");
    assert_rejected(adapt(&["both", "--merge", "theirs"]), "choose one of mine, other, base");

    let other_llama = train_base_model(Llama, &folder.join("sibling"), 2).0;
    let gpt_model = train_base_model(Gpt, &folder.join("stranger"), 1).0;
    for (model, source) in
        [(&other_llama, &*adapter_arg), (&gpt_model, &*adapter_arg), (&gpt_model, "mine=tuned")]
    {
        assert_rejected(
            adapt(&[path_str(model), "--name", "x", "--add", source]),
            "adapter of another model",
        );
    }
    adapt(&[path_str(&other_llama), "--name", "x", "--add", &adapter_arg, "--ignore-base"])
        .expect_code(0);

    let path = peft_dir.join("adapter_config.json");
    let config: Value = serde_json::from_slice(&std::fs::read(&path).expect("read")).expect("JSON");
    for (key, value, message) in [
        ("use_dora", json!(true), "`use_dora`"),
        ("modules_to_save", json!(["lm_head"]), "`modules_to_save`"),
        ("init_lora_weights", json!("pissa"), "`init_lora_weights`"),
        ("of_a_later_version", json!(1), "`of_a_later_version`"),
        ("r", json!(3), "expected [3, 16]"),
    ] {
        let mut config = config.clone();
        config[key] = value;
        std::fs::write(&path, config.to_string()).expect("written");
        assert_rejected(adapt(&["tiny", "--add", &adapter_arg]), message);
    }
}

#[test]
fn peft_trains_loads_and_merges_the_same_adapters() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
    };

    let folder = &*new_scratch_dir();
    let mut check = Command::new(python);
    check.arg(repo_path("tests/lora.py")).arg(cluster_binary().get_program()).arg(folder);
    println!("{}", run(&mut check).expect_code(0).stdout);
}
