//! The keys of cluster.toml and job.toml, the hyperparameters, and the files of earlier releases.

use std::collections::BTreeSet;
use std::fs;

use api::config::ClusterConfig;
use api::{JobSpec, Spec};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::list;
use crate::common::{ask_json, cluster, repository, run, scratch, up_with_slots};

/// The keys or values that `T` accepts at a path. serde lists them in its error about an unknown one.
fn accepted<T: DeserializeOwned>(path: &[String], probe: Value) -> Vec<String> {
    let wrap = |inner: Value, key: &String| match key.as_str() {
        "[]" => json!([inner]),
        key => json!({ key: inner }),
    };
    let error = serde_json::from_value::<T>(path.iter().rev().fold(probe, wrap)).err();
    let error = error.map(|error| error.to_string()).unwrap_or_default();
    let names = error.split_once("`?`, expected").map_or("", |(_, names)| names);
    names.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Adds all keys and values of `T` below a path.
fn walk<T: DeserializeOwned>(file: &str, path: &[String], found: &mut BTreeSet<String>) {
    // A key can hold a value, a list of values, or a table of values with any names.
    for container in [None, Some("[]"), Some("*")] {
        let path: Vec<String> = path.iter().cloned().chain(container.map(str::to_owned)).collect();
        let (values, keys) =
            (accepted::<T>(&path, json!("?")), accepted::<T>(&path, json!({ "?": 0 })));
        let name = format!("{file} {}", path.join(".").replace(".[]", "[]"));
        if !values.is_empty() {
            return found.extend(values.iter().map(|value| format!("{name} = {value}")));
        }
        for key in &keys {
            let path = [&path[..], std::slice::from_ref(key)].concat();
            found.insert(format!("{file} {}", path.join(".").replace(".[]", "[]")));
            walk::<T>(file, &path, found);
        }
        if !keys.is_empty() {
            return;
        }
    }
}

#[test]
fn no_setting_disappears() {
    let mut found = BTreeSet::new();
    walk::<ClusterConfig>("cluster.toml", &[], &mut found);
    walk::<JobSpec>("job.toml", &[], &mut found);
    // Only clients, searches and SageMaker's API set them.
    found.retain(|key| !key.starts_with("job.toml requested"));
    found.remove("job.toml origin");
    found.remove("job.toml marks");
    // The error about `ranks` lists no keys, because it can also be a number.
    let elastic = accepted::<api::job::Elastic>(&[], json!({ "?": 0 }));
    found.extend(elastic.iter().map(|key| format!("job.toml resources.ranks.{key}")));
    for line in run(cluster().args(["algorithms", "--json"])).expect_code(0).stdout.lines() {
        let schema: api::schema::AlgorithmSchema = serde_json::from_str(line).expect("a schema");
        let name = &schema.name;
        for one in &schema.hyperparameters {
            let key = format!("{name} hyperparameters.{}", one.name);
            if let api::schema::Kind::Choice { options } = &one.kind {
                found.extend(options.iter().map(|option| format!("{key} = {option}")));
            }
            found.insert(key);
        }
        found.extend(schema.channels.iter().map(|one| format!("{name} channels.{}", one.name)));
        found.extend(schema.metrics.iter().map(|one| format!("{name} metric {}", one.name)));
    }
    list::compare("setting", &found);
}

/// The names in the lines about settings without an effect.
fn warned(stderr: &str) -> Vec<&str> {
    let lines = stderr.lines().filter(|line| line.contains("no longer has an effect"));
    lines.filter_map(|line| line.split('`').nth(1)).collect()
}

#[test]
fn the_files_of_each_release_are_accepted() {
    let retired = ["worker.algorithms", "parallel.reduction", "recovery.join_behind_above"];
    for (release, retired) in
        [("ffd6ef9", &retired[..]), ("2e51e9c", &[]), ("a4043d3", &[]), ("db08755", &[])]
    {
        let (folder, files) = (scratch(), repository("tests/releases/settings").join(release));
        let (dir, job) = (folder.join("cluster"), folder.join("job.toml"));
        fs::copy(files.join("job.toml"), &job).expect("copied");
        for data in ["train.csv.gz", "validation.csv.gz"] {
            fs::copy(repository("examples/digits").join(data), folder.join(data)).expect("copied");
        }
        let config = files.join("cluster.toml");
        let up = up_with_slots(&dir, 2, &["--config", config.to_str().expect("UTF-8")]);
        let submit =
            ["submit", job.to_str().expect("UTF-8"), "--follow", "--set", "stop.max_steps=2"];
        let trained = ask_json(&dir, &submit).expect_code(0);
        assert_eq!(trained.last_json()["state"], "succeeded", "{release}");
        up.signal(nix::sys::signal::Signal::SIGTERM);
        let stderr = up.finish().expect_code(0).stderr + &trained.stderr;
        assert_eq!(warned(&stderr), retired, "{release}: {stderr}");
    }
}

#[test]
fn a_stored_job_with_retired_keys_is_read_and_written_without_them() {
    let job = |more: Value| {
        let mut job = json!({ "name": "old", "algorithm": "transformer" });
        job.as_object_mut()
            .expect("an object")
            .extend(more.as_object().cloned().unwrap_or_default());
        serde_json::from_value::<Spec>(job).expect("a job")
    };
    let old = job(
        json!({ "parallel": { "reduction": "fast" }, "recovery": { "join_behind_above": "1GiB" } }),
    );
    assert_eq!(old, job(Value::Null));
    let written = json!(old).to_string();
    assert!(!written.contains("reduction") && !written.contains("join_behind"), "{written}");
}

#[test]
fn the_former_flags_of_bench_collective_work_or_say_that_they_have_no_effect() {
    let folder = scratch();
    let bench = |flags: &str| {
        let mut bench = cluster();
        bench.args("bench collective --json --ranks 4 --sizes 4KiB --iterations 2".split(' '));
        run(bench.args(flags.split(' ')).current_dir(&*folder))
    };
    for dtype in ["f32", "f64", "i64", "u8", "bf16", "f16", "i32"] {
        let measured = bench(&format!("--dtype {dtype} --loop barrier --warmup 0")).expect_code(0);
        let report = measured.last_json();
        assert_eq!((&report["dtype"], &report["loop"]), (&dtype.into(), &"barrier".into()));
        let row = &report["rows"][0];
        assert_eq!((&row["bytes"], &row["iterations"]), (&4096.into(), &2.into()), "{row}");
        assert!(warned(&measured.stderr).is_empty(), "{measured:?}");
    }
    let transport = |flags| bench(flags).expect_code(0).last_json()["rows"][0]["transport"].clone();
    assert_eq!(transport("--hosts 4"), "tcp");
    assert!(bench("--hosts 2 --transport shm").expect_code(2).stderr.contains("--transport auto"));
    let ignored = bench("--reduction fast --floor --cost --tune a --algorithms b").expect_code(0);
    assert_eq!(
        warned(&ignored.stderr),
        ["--reduction", "--floor", "--cost", "--tune", "--algorithms"]
    );
}
