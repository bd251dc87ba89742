//! `pipeline.toml` and `cluster pipeline`.

mod cache;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use serde_json::Value;

use crate::common::moto::{config, put};
use crate::common::{Finished, ask, ask_json, cluster, run, scratch, small_job, start, up};

const FLOW: &str = r#"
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
const SPLIT: &str = r#"cd "$CLUSTER_OUTPUT_DIR"; split -l 1 "$CLUSTER_DATA_WORDS"
echo '{"count": 2, "parts": ["xaa", "xab"]}' > report.json"#;
const JOIN: &str = r#"test $# = 1 && test -f "$CLUSTER_DATA_PART_1" &&
echo "{\"note\": \"$1\", \"first\": \"$(cat "$CLUSTER_DATA_PART_0")\"}" > "$CLUSTER_OUTPUT_DIR/all.json""#;

/// Returns the path of its file.
fn write_flow(folder: &Path) -> String {
    let flow = folder.join("flow");
    fs::create_dir(&flow).expect("a folder");
    let files =
        [("pipeline.toml", FLOW), ("split.sh", SPLIT), ("join.sh", JOIN), ("words.txt", "a\nb\n")];
    files.iter().for_each(|(name, text)| fs::write(flow.join(name), text).expect("written"));
    flow.join("pipeline.toml").display().to_string()
}

fn steps(finished: &Finished) -> BTreeMap<String, Value> {
    let all = finished.last_json()["steps"].as_array().expect("steps").clone();
    all.into_iter().map(|step| (step["name"].as_str().expect("a name").to_owned(), step)).collect()
}

/// The commands that have run, and why.
fn misses(finished: &Finished) -> String {
    let run = steps(finished)
        .into_iter()
        .filter(|(_, it)| it["state"] == "succeeded" && it["cache"] != "");
    Vec::from_iter(run.map(|(name, step)| format!("{name}: {}", step["cache"]))).join("\n")
}

#[test]
fn files_and_values_pass_between_steps_and_the_cache_sees_their_content() {
    let folder = &*scratch();
    let (dir, file) = (&folder.join("c"), write_flow(folder));
    let _up = up(dir, &[]);
    let again = |more: &[&str]| ask_json(dir, &[&["pipeline", "run", &file], more].concat());
    let first = steps(&again(&[]).expect_code(0));
    assert_eq!(first["right"]["properties"]["Outcome"], true, "{first:?}");
    assert_eq!(
        (&first["few"]["state"], &first["part[1]"]["state"]),
        (&"skipped".into(), &"succeeded".into())
    );

    let words = folder.join("flow/words.txt");
    fs::write(&words, "a\nb\n").expect("touched");
    fs::write(folder.join("flow/unused.sh"), "").expect("written");
    assert_eq!(misses(&again(&[]).expect_code(0)), "");

    // The same size and time. The second part has the same content at another address.
    let time = words.metadata().and_then(|it| it.modified()).expect("a time");
    fs::write(&words, "x\nb\n").expect("edited");
    File::open(&words).and_then(|it| it.set_modified(time)).expect("set");
    let edited = again(&[]).expect_code(0);
    let told = misses(&edited);
    assert!(told.contains("its data (file://") && told.contains("part[0]"), "{told}");
    assert_eq!(steps(&edited)["part[1]"]["state"], "cached", "{told}");

    let output = steps(&edited)["join"]["properties"]["output"].clone();
    fs::remove_dir_all(&output.as_str().expect("an address")["file://".len()..]).expect("deleted");
    fs::write(folder.join("flow/split.sh"), format!("# the same\n{SPLIT}")).expect("edited");
    let told = misses(&again(&[]).expect_code(0));
    assert!(told.contains("its code (split.sh)") && told.contains("was deleted"), "{told}");
    assert_eq!(told.lines().count(), 2, "{told}");

    let selected = steps(&again(&["--only", "join", "--fresh"]).expect_code(0));
    let states = ["part[0]", "join", "right"].map(|name| selected[name]["state"].clone());
    assert_eq!(states, ["reused", "succeeded", "skipped"]);
    let failed = ask(dir, &["pipeline", "run", "flow", "--param", "least=3"]).expect_code(7).stderr;
    assert!(failed.contains("step `few` failed: only 2 words"), "{failed}");
    assert!(failed.contains("a retry would reach the same `fail` step"), "{failed}");
}

#[test]
fn a_result_has_the_last_metrics_and_depends_on_all_that_its_step_names() {
    const STEPS: &str = r#"
[parameters]
input = "one.txt"
[steps.a]
code = []
run = { command = "python3 log.py --config=link.txt", data = { in = "{parameters.input}" } }
[steps.gate]
condition = "{steps.a.metrics.auc} > 0.5"
"#;
    const LOG: &str = r#"
import http.client, json, os
point = {"run_id": os.environ["COHORT_JOB"], "key": "auc", "value": 0.75, "timestamp": 1}
headers = {"Authorization": "Bearer " + os.environ["MLFLOW_TRACKING_TOKEN"], "Content-Type": "application/json"}
server = http.client.HTTPConnection(os.environ["MLFLOW_TRACKING_URI"].split("/")[2])
for route, body in [("create", {"run_name": "one"}), ("log-metric", point), ("create", {"run_name": "two"})]:
    server.request("POST", "/api/2.0/mlflow/runs/" + route, json.dumps(body), headers)
    answer = server.getresponse()
    assert answer.read() and answer.status == 200
"#;
    let folder = &*scratch();
    let (dir, flow) = (&folder.join("c"), folder.join("flow"));
    fs::create_dir(&flow).expect("a folder");
    let write = |name: &str, text: &str| fs::write(flow.join(name), text).expect("written");
    write("pipeline.toml", &format!("outputs = 'file://{}/out'{STEPS}", folder.display()));
    write("log.py", LOG);
    ["one.txt", "two.txt", "config.txt"].iter().for_each(|name| write(name, "same"));
    std::os::unix::fs::symlink("config.txt", flow.join("link.txt")).expect("linked");
    let (key, config) = (folder.join("key"), folder.join("cluster.toml"));
    fs::write(&key, "5a".repeat(32)).expect("written");
    fs::write(&config, format!("[store.encryption]\nkey_file = '{}'", key.display()))
        .expect("written");
    let _up = up(dir, &["--config", config.to_str().expect("UTF-8")]);
    let file = flow.join("pipeline.toml").display().to_string();
    let again = |input| ask_json(dir, &["pipeline", "run", &file, "-p", input]).expect_code(0);
    let first = steps(&again("input=one.txt"));
    let (id, reason) =
        (first["a"]["record"]["id"].as_str().expect("an id"), &first["gate"]["reason"]);
    let told = format!("true: 0.75 > 0.5; read from `{id}` (`one`), the first of several runs");
    assert!(reason.as_str().is_some_and(|it| it.starts_with(&told)), "{reason}");
    let entry = fs::read(dir.join("store/pipelines/flow/cache/last/a.json")).expect("kept");
    assert!(!String::from_utf8_lossy(&entry).contains("one.txt"), "it is not encrypted");
    assert_eq!(steps(&again("input=one.txt"))["a"]["state"], "cached");
    write("config.txt", "other");
    let told = misses(&again("input=two.txt"));
    assert!(told.contains("its code (link.txt)") && told.contains("two.txt"), "{told}");
}

#[test]
fn a_run_keeps_its_code_through_retries_a_stop_and_a_callback() {
    let folder = &*scratch();
    let (dir, flow) = (&folder.join("c"), folder.join("flow"));
    fs::create_dir(&flow).expect("a folder");
    let log = folder.join("log");
    let text = format!(
        "[parameters]\nranks = 1\n\
         [steps.flaky]\nretries = 1\nretry-interval = '10ms'\n\
         run = {{ command = 'sh step.sh {}', ranks = '{{parameters.ranks}}' }}\n\
         [steps.gate]\nafter = 'flaky'\ncallback = {{ outputs = {{ n = {{ type = 'integer' }} }} }}\n\
         [steps.last]\ncondition = '{{steps.gate.outputs.n}} > 6'",
        log.display()
    );
    fs::write(flow.join("pipeline.toml"), text).expect("written");
    fs::write(flow.join("step.sh"), "echo old >> $1; test $(wc -l < $1) -gt 2").expect("written");
    let _up = up(dir, &[]);
    let file = flow.join("pipeline.toml").display().to_string();
    let failed = ask_json(dir, &["submit", &file, "--follow"]).expect_code(7);
    assert_eq!(steps(&failed)["flaky"]["attempts"], 2);
    let id = failed.last_json()["run"].as_str().expect("an id").to_owned();

    fs::write(flow.join("step.sh"), "echo new >> $1").expect("edited");
    ask(dir, &["pipeline", "save", &file]).expect_code(0);
    let retry = || {
        let mut running = start(dir, &["pipeline", "retry", &id]);
        running.wait_for("the callback", |event| event["state"] == "waiting");
        running
    };
    let running = retry();
    ask(dir, &["stop", &id]).expect_code(0);
    assert_eq!(running.finish().last_json()["state"], "stopped");
    let running = retry();
    let refused =
        ask(dir, &["pipeline", "answer", &id, "--output", "n=many"]).expect_code(2).stderr;
    assert!(refused.contains("output `n`: found \"many\", expected an integer"), "{refused}");
    ask(dir, &["pipeline", "answer", "flow", "--output", "n=7"]).expect_code(0);
    assert_eq!(steps(&running.finish().expect_code(0))["last"]["reason"], "true: 7 > 6");
    assert_eq!(fs::read_to_string(log).expect("written"), "old\nold\nold\n");
}

#[test]
fn a_job_gets_numbers_from_parameters_and_its_model_is_registered() {
    let folder = &*scratch();
    let (dir, flow) = (&folder.join("c"), folder.join("flow"));
    fs::create_dir(&flow).expect("a folder");
    small_job(&flow, "");
    let text = "[parameters]\nrate = 0.01\n\
        [steps.train.job]\nfile = 'job.toml'\nstop.max_steps = 2\nhyperparameters.learning_rate = '{parameters.rate}'\n\
        [steps.register]\nregister = { model = '{steps.train.model}', group = 'best' }\n\
        [steps.approve]\napprove = { model = '{steps.register.model}' }";
    fs::write(flow.join("pipeline.toml"), text).expect("written");
    let _up = up(dir, &[]);
    let file = flow.join("pipeline.toml").display().to_string();
    let refused = ask(dir, &["pipeline", "run", &file, "-p", "rate=-1"]).expect_code(7).stderr;
    assert!(
        refused.contains("step `train` failed") && refused.contains("learning_rate"),
        "{refused}"
    );
    let done =
        steps(&ask_json(dir, &["pipeline", "run", "flow", "-p", "rate=0.03"]).expect_code(0));
    let job =
        ask_json(dir, &["get", "job", done["train"]["record"]["id"].as_str().expect("an id")]);
    assert!(job.stdout.contains(r#""learning_rate":0.03"#), "{job:?}");
    let version = ask_json(dir, &["get", "model", "best:1"]);
    assert!(version.stdout.contains(r#""approval":"approved""#), "{version:?}");
    let again = ask_json(dir, &["pipeline", "run", "flow", "-p", "rate=0.03"]).expect_code(0);
    assert_eq!(steps(&again)["approve"]["properties"]["model"], "best:1");
}

#[test]
fn a_step_combines_models_once_and_the_result_answers() {
    const STEPS: &str = r#"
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
    let folder = &*scratch();
    let (dir, flow) = (&folder.join("c"), folder.join("flow"));
    fs::create_dir(&flow).expect("a folder");
    for (name, text) in [("pipeline.toml", STEPS), ("handlers", HANDLERS), ("rows.txt", "row\n")] {
        fs::write(flow.join(name), text).expect("written");
    }
    let _up = up(dir, &[]);
    let file = flow.join("pipeline.toml").display().to_string();
    for (first, version, state) in
        [("a", 1, "succeeded"), ("a", 1, "cached"), ("b", 2, "succeeded")]
    {
        let line = ["pipeline", "run", &file, "-p", &format!("first={first}")];
        let done = steps(&ask_json(dir, &line).expect_code(0));
        assert_eq!(done["both"]["properties"]["model"], format!("both:{version}"));
        assert_eq!(done["score"]["state"], state);
        let output = done["score"]["properties"]["output"].as_str().expect("an address");
        let answer = fs::read_to_string(format!("{}/rows.txt.out", &output["file://".len()..]));
        assert_eq!(answer.expect("written").trim(), format!("row{first}z"));
    }
}

#[test]
fn files_pass_between_steps_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };
    let (folder, bucket) = (&*scratch(), format!("pipeline-{}", std::process::id()));
    put(&address, &format!("/{bucket}"), b"");
    put(&address, &format!("/{bucket}/words.txt"), b"a\nb\n");
    let (dir, file, config) =
        (&folder.join("c"), write_flow(folder), config(folder, &address, &bucket));
    let _up = up(dir, &["--config", config.to_str().expect("UTF-8")]);
    let input = format!("input=s3://{bucket}/words.txt");
    let again = || ask_json(dir, &["pipeline", "run", &file, "--param", &input]).expect_code(0);
    assert_eq!(steps(&again())["right"]["properties"]["Outcome"], true);
    put(&address, &format!("/{bucket}/words.txt"), b"a\nb\n");
    assert_eq!(misses(&again()), "");
}

#[test]
fn a_mistake_is_refused_with_its_step_and_key() {
    let folder = &*scratch();
    for (steps, told) in [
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
        ("a = { run = 'x > y' }", "the command has `>`, but no shell runs it"),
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
        let refused = run(cluster().args(["pipeline", "check"]).arg(file)).expect_code(2).stderr;
        assert!(refused.contains(told), "{steps}: {refused}");
    }
    let file = folder.join("doubtful.toml");
    let steps = "[steps]\na.run = { command = 'x', data = { in = 'lost.csv' } }\n\
        b.transform = { model = 'm', data = 'gone.csv' }";
    fs::write(&file, steps).expect("written");
    let warned = run(cluster().args(["pipeline", "check"]).arg(file)).expect_code(0).stderr;
    assert_eq!(warned.matches(".csv`, which does not exist").count(), 2, "{warned}");
}
