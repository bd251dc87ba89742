//! Tests `pipeline.toml` and `cluster pipeline`.

mod cache;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use serde_json::Value;

use crate::common::moto::{put, write_s3_config};
use crate::common::{
    CommandOutput, cluster_binary, cluster_up, invoke_cli, invoke_cli_json, new_scratch_dir, run,
    spawn_cli, write_small_job,
};

const WORDS_PIPELINE: &str = r#"
[parameters]
input = "words.txt"
least = 2
note = "it's $(one) word"

[steps.split]
run = { command = "sh split.sh", data = { words = "{parameters.input}" } }
code = []
files = { report = "report.json" }

[steps.part]
each = "{steps.split.files.report.parts}"
code = []
[steps.part.run]
command = ["sh", "-c", 'cp "$CLUSTER_DATA_IN" "$CLUSTER_OUTPUT_DIR/word"']
data = { in = "{steps.split.output}/{item}" }

[steps.enough]
condition = "{steps.split.files.report.count} >= {parameters.least}"

[steps.few]
unless = "enough"
fail = "only {steps.split.files.report.count} words"

[steps.join]
if = "enough"
code = []
run = { command = "sh join.sh {parameters.note}", data = { part = "{steps.part.output}/word" } }
files = { all = "all.json" }

[steps.right]
condition = '{steps.join.files.all.note} == {parameters.note} and {steps.join.files.all.first} in ["a", "x"]'
"#;
const SPLIT_SCRIPT: &str = r#"cd "$CLUSTER_OUTPUT_DIR"; split -l 1 "$CLUSTER_DATA_WORDS"
echo '{"count": 2, "parts": ["xaa", "xab"]}' > report.json"#;
const JOIN_SCRIPT: &str = r#"test $# = 1 && test -f "$CLUSTER_DATA_PART_1" &&
echo "{\"note\": \"$1\", \"first\": \"$(cat "$CLUSTER_DATA_PART_0")\"}" > "$CLUSTER_OUTPUT_DIR/all.json""#;

/// Writes `WORDS_PIPELINE` with its scripts and input, and returns the path of its pipeline.toml.
fn write_words_pipeline(folder: &Path) -> String {
    let pipeline_dir = folder.join("flow");
    fs::create_dir(&pipeline_dir).expect("a folder");
    let files = [
        ("pipeline.toml", WORDS_PIPELINE),
        ("split.sh", SPLIT_SCRIPT),
        ("join.sh", JOIN_SCRIPT),
        ("words.txt", "a\nb\n"),
    ];
    files
        .iter()
        .for_each(|(name, text)| fs::write(pipeline_dir.join(name), text).expect("written"));
    pipeline_dir.join("pipeline.toml").display().to_string()
}

fn steps_by_name(output: &CommandOutput) -> BTreeMap<String, Value> {
    let step_list = output.last_json()["steps"].as_array().expect("steps").clone();
    step_list
        .into_iter()
        .map(|step| (step["name"].as_str().expect("a name").to_owned(), step))
        .collect()
}

/// Lists the steps that missed the cache, one per line, with the reason.
fn describe_cache_misses(output: &CommandOutput) -> String {
    let executed_steps = steps_by_name(output)
        .into_iter()
        .filter(|(_, it)| it["state"] == "succeeded" && it["cache"] != "");
    Vec::from_iter(executed_steps.map(|(name, step)| format!("{name}: {}", step["cache"])))
        .join("\n")
}

#[test]
fn files_and_values_pass_between_steps_and_the_cache_sees_their_content() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let file = write_words_pipeline(folder);
    let _cluster_process = cluster_up(dir, &[]);
    let run_pipeline = |extra_args: &[&str]| {
        invoke_cli_json(dir, &[&["pipeline", "run", &file], extra_args].concat())
    };

    let first_run = steps_by_name(&run_pipeline(&[]).expect_code(0));
    assert_eq!(first_run["right"]["properties"]["Outcome"], true, "{first_run:?}");
    assert_eq!(
        (&first_run["few"]["state"], &first_run["part[1]"]["state"]),
        (&"skipped".into(), &"succeeded".into())
    );

    let words_path = folder.join("flow/words.txt");
    fs::write(&words_path, "a\nb\n").expect("touched");
    fs::write(folder.join("flow/unused.sh"), "").expect("written");
    assert_eq!(describe_cache_misses(&run_pipeline(&[]).expect_code(0)), "");

    // Edit only the first line of the input, keeping its size and mtime. `part[1]` then gets the
    // same content under a new URI, and must stay cached.
    let original_mtime = words_path.metadata().and_then(|it| it.modified()).expect("a time");
    fs::write(&words_path, "x\nb\n").expect("edited");
    File::open(&words_path).and_then(|it| it.set_modified(original_mtime)).expect("set");
    let run_after_edit = run_pipeline(&[]).expect_code(0);
    let miss_reasons = describe_cache_misses(&run_after_edit);
    assert!(
        miss_reasons.contains("its data (file://") && miss_reasons.contains("part[0]"),
        "{miss_reasons}"
    );
    assert_eq!(steps_by_name(&run_after_edit)["part[1]"]["state"], "cached", "{miss_reasons}");

    let output = steps_by_name(&run_after_edit)["join"]["properties"]["output"].clone();
    fs::remove_dir_all(&output.as_str().expect("an address")["file://".len()..]).expect("deleted");
    fs::write(folder.join("flow/split.sh"), format!("# the same\n{SPLIT_SCRIPT}")).expect("edited");
    let miss_reasons = describe_cache_misses(&run_pipeline(&[]).expect_code(0));
    assert!(
        miss_reasons.contains("its code (split.sh)") && miss_reasons.contains("was deleted"),
        "{miss_reasons}"
    );
    assert_eq!(miss_reasons.lines().count(), 2, "{miss_reasons}");

    let partial_run = steps_by_name(&run_pipeline(&["--only", "join", "--fresh"]).expect_code(0));
    let states = ["part[0]", "join", "right"].map(|name| partial_run[name]["state"].clone());
    assert_eq!(states, ["reused", "succeeded", "skipped"]);

    let stderr =
        invoke_cli(dir, &["pipeline", "run", "flow", "--param", "least=3"]).expect_code(7).stderr;
    assert!(stderr.contains("step `few` failed: only 2 words"), "{stderr}");
    assert!(stderr.contains("a retry would reach the same `fail` step"), "{stderr}");
}

#[test]
fn a_step_result_has_the_final_metrics_and_depends_on_every_referenced_file() {
    const PIPELINE_TOML: &str = r#"
[parameters]
input = "one.txt"
[steps.a]
code = []
run = { command = "python3 log.py --config=link.txt", data = { in = "{parameters.input}" } }
[steps.gate]
condition = "{steps.a.metrics.auc} > 0.5"
"#;
    const LOG_METRIC_SCRIPT: &str = r#"
import http.client, json, os
point = {"run_id": os.environ["COHORT_JOB"], "key": "auc", "value": 0.75, "timestamp": 1}
headers = {"Authorization": "Bearer " + os.environ["MLFLOW_TRACKING_TOKEN"], "Content-Type": "application/json"}
server = http.client.HTTPConnection(os.environ["MLFLOW_TRACKING_URI"].split("/")[2])
for route, body in [("create", {"run_name": "one"}), ("log-metric", point), ("create", {"run_name": "two"})]:
    server.request("POST", "/api/2.0/mlflow/runs/" + route, json.dumps(body), headers)
    answer = server.getresponse()
    assert answer.read() and answer.status == 200
"#;

    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let pipeline_dir = folder.join("flow");
    fs::create_dir(&pipeline_dir).expect("a folder");
    let write = |name: &str, text: &str| fs::write(pipeline_dir.join(name), text).expect("written");
    write("pipeline.toml", &format!("outputs = 'file://{}/out'{PIPELINE_TOML}", folder.display()));
    write("log.py", LOG_METRIC_SCRIPT);
    ["one.txt", "two.txt", "config.txt"].iter().for_each(|name| write(name, "same"));
    std::os::unix::fs::symlink("config.txt", pipeline_dir.join("link.txt")).expect("linked");

    let key = folder.join("key");
    let config = folder.join("cluster.toml");
    fs::write(&key, "5a".repeat(32)).expect("written");
    fs::write(&config, format!("[store.encryption]\nkey_file = '{}'", key.display()))
        .expect("written");
    let _cluster_process = cluster_up(dir, &["--config", config.to_str().expect("UTF-8")]);

    let file = pipeline_dir.join("pipeline.toml").display().to_string();
    let run_pipeline =
        |input| invoke_cli_json(dir, &["pipeline", "run", &file, "-p", input]).expect_code(0);
    let first_run = steps_by_name(&run_pipeline("input=one.txt"));
    let id = first_run["a"]["record"]["id"].as_str().expect("an id");
    let reason = &first_run["gate"]["reason"];
    let expected_prefix =
        format!("true: 0.75 > 0.5; read from `{id}` (`one`), the first of several runs");
    assert!(reason.as_str().is_some_and(|it| it.starts_with(&expected_prefix)), "{reason}");

    let cache_entry = fs::read(dir.join("store/pipelines/flow/cache/last/a.json")).expect("kept");
    assert!(!String::from_utf8_lossy(&cache_entry).contains("one.txt"), "it is not encrypted");
    assert_eq!(steps_by_name(&run_pipeline("input=one.txt"))["a"]["state"], "cached");

    write("config.txt", "other");
    let miss_reasons = describe_cache_misses(&run_pipeline("input=two.txt"));
    assert!(
        miss_reasons.contains("its code (link.txt)") && miss_reasons.contains("two.txt"),
        "{miss_reasons}"
    );
}

#[test]
fn a_run_keeps_its_code_through_retries_a_stop_and_a_callback() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let pipeline_dir = folder.join("flow");
    fs::create_dir(&pipeline_dir).expect("a folder");
    let log = folder.join("log");
    let pipeline_toml = format!(
        "[parameters]\nranks = 1\n\
         [steps.flaky]\nretries = 1\nretry-interval = '10ms'\n\
         run = {{ command = 'sh step.sh {}', ranks = '{{parameters.ranks}}' }}\n\
         [steps.gate]\nafter = 'flaky'\ncallback = {{ outputs = {{ n = {{ type = 'integer' }} }} }}\n\
         [steps.last]\ncondition = '{{steps.gate.outputs.n}} > 6'",
        log.display()
    );
    fs::write(pipeline_dir.join("pipeline.toml"), pipeline_toml).expect("written");
    fs::write(pipeline_dir.join("step.sh"), "echo old >> $1; test $(wc -l < $1) -gt 2")
        .expect("written");

    let _cluster_process = cluster_up(dir, &[]);
    let file = pipeline_dir.join("pipeline.toml").display().to_string();
    let failed_run = invoke_cli_json(dir, &["submit", &file, "--follow"]).expect_code(7);
    assert_eq!(steps_by_name(&failed_run)["flaky"]["attempts"], 2);
    let id = failed_run.last_json()["run"].as_str().expect("an id").to_owned();

    fs::write(pipeline_dir.join("step.sh"), "echo new >> $1").expect("edited");
    invoke_cli(dir, &["pipeline", "save", &file]).expect_code(0);
    let retry = || {
        let mut retry_process = spawn_cli(dir, &["pipeline", "retry", &id]);
        retry_process.wait_for("the callback", |event| event["state"] == "waiting");
        retry_process
    };

    let retry_process = retry();
    invoke_cli(dir, &["stop", &id]).expect_code(0);
    assert_eq!(retry_process.finish().last_json()["state"], "stopped");

    let retry_process = retry();
    let stderr =
        invoke_cli(dir, &["pipeline", "answer", &id, "--output", "n=many"]).expect_code(2).stderr;
    assert!(stderr.contains("output `n`: found \"many\", expected an integer"), "{stderr}");
    invoke_cli(dir, &["pipeline", "answer", "flow", "--output", "n=7"]).expect_code(0);
    assert_eq!(
        steps_by_name(&retry_process.finish().expect_code(0))["last"]["reason"],
        "true: 7 > 6"
    );
    assert_eq!(fs::read_to_string(log).expect("written"), "old\nold\nold\n");
}

#[test]
fn a_job_gets_numbers_from_parameters_and_its_model_is_registered() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let pipeline_dir = folder.join("flow");
    fs::create_dir(&pipeline_dir).expect("a folder");
    write_small_job(&pipeline_dir, "");
    let pipeline_toml = "[parameters]\nrate = 0.01\n\
        [steps.train.job]\nfile = 'job.toml'\nstop.max_steps = 2\nhyperparameters.learning_rate = '{parameters.rate}'\n\
        [steps.register]\nregister = { model = '{steps.train.model}', group = 'best' }\n\
        [steps.approve]\napprove = { model = '{steps.register.model}' }";
    fs::write(pipeline_dir.join("pipeline.toml"), pipeline_toml).expect("written");

    let _cluster_process = cluster_up(dir, &[]);
    let file = pipeline_dir.join("pipeline.toml").display().to_string();
    let stderr =
        invoke_cli(dir, &["pipeline", "run", &file, "-p", "rate=-1"]).expect_code(7).stderr;
    assert!(stderr.contains("step `train` failed") && stderr.contains("learning_rate"), "{stderr}");

    let finished_steps = steps_by_name(
        &invoke_cli_json(dir, &["pipeline", "run", "flow", "-p", "rate=0.03"]).expect_code(0),
    );
    let job = invoke_cli_json(
        dir,
        &["get", "job", finished_steps["train"]["record"]["id"].as_str().expect("an id")],
    );
    assert!(job.stdout.contains(r#""learning_rate":0.03"#), "{job:?}");
    let version = invoke_cli_json(dir, &["get", "model", "best:1"]);
    assert!(version.stdout.contains(r#""approval":"approved""#), "{version:?}");

    let rerun_output =
        invoke_cli_json(dir, &["pipeline", "run", "flow", "-p", "rate=0.03"]).expect_code(0);
    assert_eq!(steps_by_name(&rerun_output)["approve"]["properties"]["model"], "best:1");
}

#[test]
fn a_step_combines_models_once_and_the_combined_model_predicts() {
    const PIPELINE_TOML: &str = r#"
[parameters]
first = "a"
[steps.last]
run = ["sh", "-c", 'sed s/MARK/z/ handlers > "$CLUSTER_MODEL_DIR/inference.py"']
code = "handlers"
[steps.first]
run = ["sh", "-c", 'sed s/MARK/$0/ handlers > "$CLUSTER_MODEL_DIR/inference.py"', "{parameters.first}"]
code = "handlers"
[steps.both]
combine = { models = ["{steps.first.model}", "{steps.last.model}"], name = "both" }
[steps.score]
transform = { model = "{steps.both.model}", data = "rows.txt" }
"#;
    const HANDLERS: &str = "model_fn = lambda _: 1\n\
        def transform_fn(model, body, kind, accept):\n    \
            return (body if isinstance(body, str) else body.decode()).strip() + 'MARK', 'text/plain'";

    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let pipeline_dir = folder.join("flow");
    fs::create_dir(&pipeline_dir).expect("a folder");
    for (name, text) in
        [("pipeline.toml", PIPELINE_TOML), ("handlers", HANDLERS), ("rows.txt", "row\n")]
    {
        fs::write(pipeline_dir.join(name), text).expect("written");
    }

    let _cluster_process = cluster_up(dir, &[]);
    let file = pipeline_dir.join("pipeline.toml").display().to_string();
    for (first_marker, version, state) in
        [("a", 1, "succeeded"), ("a", 1, "cached"), ("b", 2, "succeeded")]
    {
        let args = ["pipeline", "run", &file, "-p", &format!("first={first_marker}")];
        let finished_steps = steps_by_name(&invoke_cli_json(dir, &args).expect_code(0));
        assert_eq!(finished_steps["both"]["properties"]["model"], format!("both:{version}"));
        assert_eq!(finished_steps["score"]["state"], state);
        let output = finished_steps["score"]["properties"]["output"].as_str().expect("an address");
        let predictions =
            fs::read_to_string(format!("{}/rows.txt.out", &output["file://".len()..]));
        assert_eq!(predictions.expect("written").trim(), format!("row{first_marker}z"));
    }
}

#[test]
fn files_pass_between_steps_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };

    let folder = &*new_scratch_dir();
    let bucket = format!("pipeline-{}", std::process::id());
    put(&address, &format!("/{bucket}"), b"");
    put(&address, &format!("/{bucket}/words.txt"), b"a\nb\n");
    let dir = &folder.join("c");
    let file = write_words_pipeline(folder);
    let config = write_s3_config(folder, &address, &bucket);
    let _cluster_process = cluster_up(dir, &["--config", config.to_str().expect("UTF-8")]);

    let input = format!("input=s3://{bucket}/words.txt");
    let run_pipeline =
        || invoke_cli_json(dir, &["pipeline", "run", &file, "--param", &input]).expect_code(0);
    assert_eq!(steps_by_name(&run_pipeline())["right"]["properties"]["Outcome"], true);
    put(&address, &format!("/{bucket}/words.txt"), b"a\nb\n");
    assert_eq!(describe_cache_misses(&run_pipeline()), "");
}

#[test]
fn validation_errors_name_the_step_and_key() {
    let folder = &*new_scratch_dir();
    for (steps, expected_error) in [
        (
            "a = { run = 'x', after = 'b' }\nb = { run = 'x {steps.a.id}' }",
            "cycle: `a` waits for `b`",
        ),
        ("a = { run = 'x' }\nb = { run = 'x {steps.a.ouput}' }", "did you mean `output`?"),
        ("a = { run = 'x {parameters.m}' }", "step `a`: there is no parameter `m`"),
        ("a = { run = 'x', retrys = 1 }", "step `a`: unknown key `retrys`"),
        ("a = { run = { command = 'x', cache = false } }", "unknown key `cache`"),
        ("a = { transform = { model = 'm', input_filter = '$' } }", "did you mean `input-filter`?"),
        (
            "a = { combine = { models = ['m', 'm:2'], name = 'n' } }",
            "two containers have the name `m`",
        ),
        ("a = { combine = { model = 'm', name = 'n' } }", "expected models = ["),
        ("a = { run = 'x > y' }", "the command contains `>`, but is not run in a shell"),
        ("a = { run = 'x', fail = 'y' }", "found run and fail"),
        ("a = { run = { command = 'x', gpus = '{parameters.text}' } }", "{parameters.text}"),
        ("a = { condition = '{parameters.n} > true' }", "it compares an integer with true"),
        (
            "a = { tune = { command = 'x {r}', minimize = 'y', param = { r = 'log:0..1' } } }",
            "step `a`",
        ),
    ] {
        let file = folder.join("wrong.toml");
        fs::write(&file, format!("[parameters]\nn = 1\ntext = 'x'\n[steps]\n{steps}"))
            .expect("written");
        let stderr =
            run(cluster_binary().args(["pipeline", "check"]).arg(file)).expect_code(2).stderr;
        assert!(stderr.contains(expected_error), "{steps}: {stderr}");
    }

    let file = folder.join("doubtful.toml");
    let steps = "[steps]\na.run = { command = 'x', data = { in = 'lost.csv' } }\n\
        b.transform = { model = 'm', data = 'gone.csv' }";
    fs::write(&file, steps).expect("written");
    let warnings =
        run(cluster_binary().args(["pipeline", "check"]).arg(file)).expect_code(0).stderr;
    assert_eq!(warnings.matches(".csv`, which does not exist").count(), 2, "{warnings}");
}
