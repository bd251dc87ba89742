//! Tests `cluster export`, `import` and `adapt` with sharded models.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::common::{
    binary_under_test, build_cli_command, new_scratch_dir, repo_path, run, submit_local,
    write_small_job,
};

const FIRST_SHARD_PREFIX: &str = "model-00001-of-";

fn first_shard_name(folder: &Path) -> String {
    let entries = fs::read_dir(folder).expect("a folder").flatten();
    let mut names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.find(|name| name.starts_with(FIRST_SHARD_PREFIX)).expect("a shard")
}

fn compare_in_transformers(sharded_folder: &Path, f32_folder: &Path) {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };
    let script = repo_path("tests/sharded_export.py");
    run(Command::new(python).arg(script).args([sharded_folder, f32_folder])).expect_code(0);
}

#[test]
fn a_sharded_model_keeps_its_weights_through_export_import_and_adapt() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let run_cli = |args: &[&str]| run(build_cli_command(&dir, args).current_dir(folder));
    let export = |model: &str, output: &str, flags: &[&str]| {
        run_cli(&[&["export", model, "--format=safetensors", "--output", output], flags].concat())
    };

    let job = write_small_job(folder, "");
    let settings = ["hyperparameters.family=llama", "output.dtype=bf16", "output.shard_size=8KiB"];
    let result = run(&mut submit_local(&job, &folder.join("run"), &settings));
    let result = result.expect_code(0).last_json();
    let weights_path = Path::new(result["model"].as_str().expect("a path"));
    let trained_folder = weights_path.ancestors().find(|path| path.is_dir()).expect("a folder");
    let trained = trained_folder.to_str().expect("UTF-8");

    export(trained, "shards", &["--max-shard-size=8KiB"]).expect_code(0);
    run_cli(&["import", "shards", "--name=converted"]).expect_code(0);
    export("converted", "f32", &[]).expect_code(0);
    compare_in_transformers(&folder.join("shards"), &folder.join("f32"));

    run_cli(&["import", trained, "--name=native"]).expect_code(0);
    export("native", "default", &[]).expect_code(0);
    assert_eq!(first_shard_name(&folder.join("default")), "model-00001-of-00001.safetensors");

    run_cli(&["adapt", trained, "--merge=base", "--name=adapted"]).expect_code(0);
    export("adapted", "adapted-f32", &[]).expect_code(0);
    let read_weights =
        |name: &str| fs::read(folder.join(name).join("model.safetensors")).expect("one file");
    assert!(read_weights("adapted-f32") == read_weights("f32"));

    let wrong_format =
        run_cli(&["export", trained, "--format=onnx", "--dtype=bf16"]).expect_code(2);
    assert!(wrong_format.stderr.contains("require --format safetensors"), "{wrong_format:?}");

    let shard = first_shard_name(&folder.join("shards"));
    fs::remove_file(folder.join("shards").join(&shard)).expect("removed");
    let missing = run_cli(&["import", "shards"]).expect_code(2);
    assert!(missing.stderr.contains(&format!("{shard}`: is missing")), "{missing:?}");

    let shard = first_shard_name(trained_folder);
    let mut bytes = fs::read(trained_folder.join(&shard)).expect("there");
    *bytes.last_mut().expect("not empty") ^= 1;
    fs::write(trained_folder.join(&shard), bytes).expect("written");
    let damaged = export(trained, "damaged", &[]).expect_code(9);
    assert!(damaged.stderr.contains(&shard), "{damaged:?}");
    assert!(!folder.join("damaged").exists());
}

#[test]
fn an_export_that_exceeds_the_disk_is_refused_before_it_starts() {
    if run(Command::new("unshare").args(["--mount", "true"])).code != 0 {
        return eprintln!("SKIPPED: this test needs root");
    }

    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let training = run(&mut submit_local(&job, &folder.join("c"), &["stop.max_steps=1"]));
    let result = training.expect_code(0).last_json();
    fs::create_dir(folder.join("disk")).expect("created");

    // The weights take about 170 KiB in f32. `ls` prints whatever a failed export leaves behind.
    let export = |model: &str, dtype: &str| {
        let script = r#"mount -t tmpfs -o size=128k disk disk; "$@" || { ls -A disk; exit 1; }"#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script, "sh"]).arg(binary_under_test());
        command.args(["--json", "--dir=c", "export", model, "--format=safetensors"]);
        run(command.args(["--dtype", dtype, "--output=disk/model"]).current_dir(folder))
    };

    for model in ["small:1", result["model"].as_str().expect("a path")] {
        let refusal = export(model, "f32").expect_code(1);
        for expected in ["`disk/model`: the export needs", "but the disk has 128", "--dtype bf16"] {
            assert!(refusal.stderr.contains(expected), "{refusal:?}");
        }
        assert_eq!(refusal.stdout.lines().count(), 1, "{refusal:?}");
        assert_eq!(refusal.last_json()["code"], "disk_too_small");

        export(model, "bf16").expect_code(0);
    }
}
