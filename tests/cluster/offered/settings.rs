//! Checks that no key of cluster.toml or job.toml and no hyperparameter is removed, and that config
//! files from earlier releases still load.

use std::collections::BTreeSet;
use std::fs;

use api::config::ClusterConfig;
use api::{JobSpec, WorkloadSpec};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::list;
use crate::common::{
    cluster_binary, cluster_up_with_slots, invoke_cli_json, new_scratch_dir, repo_path, run,
};

/// Returns the keys or values that `T` accepts at `path`. Deserializes `probe`, which contains the
/// invalid name `?`, and extracts the valid names from serde's error message.
fn accepted_names<T: DeserializeOwned>(path: &[String], probe: Value) -> Vec<String> {
    let wrap = |inner: Value, key: &String| match key.as_str() {
        "[]" => json!([inner]),
        key => json!({ key: inner }),
    };
    let error = serde_json::from_value::<T>(path.iter().rev().fold(probe, wrap)).err();
    let error = error.map(|error| error.to_string()).unwrap_or_default();

    let names = error.split_once("`?`, expected").map_or("", |(_, names)| names);
    names.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Adds all keys and values of `T` under `path` to `settings`.
fn collect_settings<T: DeserializeOwned>(
    file: &str,
    path: &[String],
    settings: &mut BTreeSet<String>,
) {
    // A key can hold a value, a list of values, or a table with arbitrary keys.
    for container in [None, Some("[]"), Some("*")] {
        let path: Vec<String> = path.iter().cloned().chain(container.map(str::to_owned)).collect();
        let values = accepted_names::<T>(&path, json!("?"));
        let keys = accepted_names::<T>(&path, json!({ "?": 0 }));
        let name = format!("{file} {}", path.join(".").replace(".[]", "[]"));
        if !values.is_empty() {
            return settings.extend(values.iter().map(|value| format!("{name} = {value}")));
        }

        for key in &keys {
            let path = [&path[..], std::slice::from_ref(key)].concat();
            settings.insert(format!("{file} {}", path.join(".").replace(".[]", "[]")));
            collect_settings::<T>(file, &path, settings);
        }
        if !keys.is_empty() {
            return;
        }
    }
}

#[test]
fn no_setting_disappears() {
    let mut settings = BTreeSet::new();
    collect_settings::<ClusterConfig>("cluster.toml", &[], &mut settings);
    collect_settings::<JobSpec>("job.toml", &[], &mut settings);

    // These keys are internal: only clients, hyperparameter searches and the SageMaker API set
    // them.
    settings.retain(|key| !key.starts_with("job.toml requested"));
    settings.remove("job.toml origin");
    settings.remove("job.toml marks");

    // `ranks` can be a number or a table, so serde's error lists no keys. Probe the table's type
    // directly.
    let elastic_keys = accepted_names::<api::job::ElasticRange>(&[], json!({ "?": 0 }));
    settings.extend(elastic_keys.iter().map(|key| format!("job.toml resources.ranks.{key}")));

    for line in run(cluster_binary().args(["algorithms", "--json"])).expect_code(0).stdout.lines() {
        let schema: api::schema::AlgorithmSchema = serde_json::from_str(line).expect("a schema");
        let name = &schema.name;
        for hyperparameter in &schema.hyperparameters {
            let key = format!("{name} hyperparameters.{}", hyperparameter.name);
            if let api::schema::HyperparameterKind::Choice { options } = &hyperparameter.kind {
                settings.extend(options.iter().map(|option| format!("{key} = {option}")));
            }
            settings.insert(key);
        }
        settings.extend(
            schema.channels.iter().map(|channel| format!("{name} channels.{}", channel.name)),
        );
        settings
            .extend(schema.metrics.iter().map(|metric| format!("{name} metric {}", metric.name)));
    }

    list::assert_items_match("setting", &settings);
}

/// Returns the settings that `stderr` reports as no longer having an effect.
fn deprecated_names(stderr: &str) -> Vec<&str> {
    let lines = stderr.lines().filter(|line| line.contains("no longer has an effect"));
    lines.filter_map(|line| line.split('`').nth(1)).collect()
}

#[test]
fn the_files_of_each_release_are_accepted() {
    let retired_keys = ["worker.algorithms", "parallel.reduction", "recovery.join_behind_above"];
    for (release, retired_keys) in
        [("ffd6ef9", &retired_keys[..]), ("2e51e9c", &[]), ("a4043d3", &[]), ("db08755", &[])]
    {
        let folder = new_scratch_dir();
        let release_dir = repo_path("tests/releases/settings").join(release);
        let dir = folder.join("cluster");
        let job = folder.join("job.toml");
        fs::copy(release_dir.join("job.toml"), &job).expect("copied");
        for data in ["train.csv.gz", "validation.csv.gz"] {
            fs::copy(repo_path("examples/digits").join(data), folder.join(data)).expect("copied");
        }

        let config = release_dir.join("cluster.toml");
        let cluster_process =
            cluster_up_with_slots(&dir, 2, &["--config", config.to_str().expect("UTF-8")]);
        let submit_args =
            ["submit", job.to_str().expect("UTF-8"), "--follow", "--set", "stop.max_steps=2"];
        let job_output = invoke_cli_json(&dir, &submit_args).expect_code(0);
        assert_eq!(job_output.last_json()["state"], "succeeded", "{release}");

        cluster_process.signal(nix::sys::signal::Signal::SIGTERM);
        let stderr = cluster_process.finish().expect_code(0).stderr + &job_output.stderr;
        assert_eq!(deprecated_names(&stderr), retired_keys, "{release}: {stderr}");
    }
}

#[test]
fn a_stored_job_with_retired_keys_is_read_and_written_without_them() {
    let parse_job = |extra_fields: Value| {
        let mut job = json!({ "name": "old", "algorithm": "transformer" });
        job.as_object_mut()
            .expect("an object")
            .extend(extra_fields.as_object().cloned().unwrap_or_default());
        serde_json::from_value::<WorkloadSpec>(job).expect("a job")
    };

    let old_job = parse_job(
        json!({ "parallel": { "reduction": "fast" }, "recovery": { "join_behind_above": "1GiB" } }),
    );
    assert_eq!(old_job, parse_job(Value::Null));

    let serialized = json!(old_job).to_string();
    assert!(
        !serialized.contains("reduction") && !serialized.contains("join_behind"),
        "{serialized}"
    );
}

#[test]
fn old_bench_collective_flags_still_work_or_warn() {
    let folder = new_scratch_dir();
    let run_bench = |flags: &str| {
        let mut bench = cluster_binary();
        bench.args("bench collective --json --ranks 4 --sizes 4KiB --iterations 2".split(' '));
        run(bench.args(flags.split(' ')).current_dir(&*folder))
    };

    for dtype in ["f32", "f64", "i64", "u8", "bf16", "f16", "i32"] {
        let output =
            run_bench(&format!("--dtype {dtype} --loop barrier --warmup 0")).expect_code(0);
        let report = output.last_json();
        assert_eq!((&report["dtype"], &report["loop"]), (&dtype.into(), &"barrier".into()));
        let row = &report["rows"][0];
        assert_eq!((&row["bytes"], &row["iterations"]), (&4096.into(), &2.into()), "{row}");
        assert!(deprecated_names(&output.stderr).is_empty(), "{output:?}");
    }

    let transport =
        |flags| run_bench(flags).expect_code(0).last_json()["rows"][0]["transport"].clone();
    assert_eq!(transport("--hosts 4"), "tcp");
    assert!(
        run_bench("--hosts 2 --transport shm").expect_code(2).stderr.contains("--transport auto")
    );

    let deprecated_output =
        run_bench("--reduction fast --floor --cost --tune a --algorithms b").expect_code(0);
    assert_eq!(
        deprecated_names(&deprecated_output.stderr),
        ["--reduction", "--floor", "--cost", "--tune", "--algorithms"]
    );
}
