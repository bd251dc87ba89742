//! Tests that a cached pipeline run produces the same outputs as an uncached one, whatever was
//! edited between runs.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use chaos::Random;
use serde_json::Value;

use super::steps_by_name;
use crate::common::moto::{put, write_s3_config};
use crate::common::{
    build_cli_command, cluster_up, cluster_up_with_slots, eventually, invoke_cli, invoke_cli_json,
    new_scratch_dir, run,
};

/// The ways in which a value can reach a step, as (setting in the `run` table, command argument,
/// script line that prints the value). `WORLD` stands for a folder outside the pipeline folder, and
/// `OTHER` for an earlier step.
const INPUT_ROUTES: [(&str, &str, &str); 15] = [
    ("data.file = 'WORLD/{parameters.day}/table'", "", r#"cat "$CLUSTER_DATA_FILE""#),
    ("data.folder = 'WORLD/{parameters.day}'", "", r#"cat "$CLUSTER_DATA_FOLDER"/*"#),
    ("data.other = '{steps.OTHER.output}'", "", r#"cat "$CLUSTER_DATA_OTHER/seen""#),
    ("env.WORD = '{parameters.word}'", "", "echo $WORD"),
    ("secret = ['SECRET']", "", "echo $SECRET"),
    ("", "file://WORLD/{parameters.day}/table", "echo $1; cat ${1#file://}"),
    ("", "--in=WORLD/{parameters.day}/table", "cat ${1#--in=}"),
    ("", "file://WORLD/{parameters.day}/_SUCCESS", "cat $(dirname ${1#file://})/part"),
    ("", "cat WORLD/{parameters.day}/p*", r#"eval "$1""#),
    ("", "{steps.OTHER.output}/seen", "cat ${1#file://}"),
    ("", "settings", "cat $1"),
    ("", "link", "cat $1"),
    ("", "main.py", "python3 -BS $1"),
    ("", "", "echo $LD_LIBRARY_PATH"),
    // The `export` step writes this file without declaring it.
    ("", "", "cat WORLD/exported"),
];
/// The files, parameters and environment variables that the test edits.
const EDITABLE_INPUTS: [&str; 11] = [
    "world/0/table",
    "world/0/part",
    "world/linked",
    "flow/settings",
    "flow/helper.py",
    "flow/raw",
    "flow/unused",
    "day",
    "word",
    "SECRET",
    "LD_LIBRARY_PATH",
];

fn write_file(path: &Path, text: &str) {
    fs::create_dir_all(path.with_file_name("")).expect("created");
    fs::write(path, text).expect("written");
}

fn shuffled<T>(rng: &mut Random, items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort_by_cached_key(|_| rng.next_u64());
    items
}

/// Writes a pipeline that spreads all `INPUT_ROUTES` randomly over its steps.
fn write_pipeline(folder: &Path, rng: &mut Random, step_count: usize) {
    let external_dir = folder.join("world").display().to_string();
    let export_script = format!("cp raw {external_dir}/exported; cp raw $CLUSTER_OUTPUT_DIR/seen");
    write_file(&folder.join("flow/export.sh"), &export_script);
    write_file(&folder.join("flow/main.py"), "import helper");

    let mut pipeline_toml =
        "[parameters]\nday = ''\nword = ''\n[steps.export]\nrun = 'sh export.sh'\ncode = 'raw'\n"
            .to_owned();
    let routes = shuffled(rng, INPUT_ROUTES);
    let mut step_names = vec!["export".to_owned()];
    for (number, step_routes) in routes.chunks(INPUT_ROUTES.len().div_ceil(step_count)).enumerate()
    {
        let name = format!("s{number}");
        let earlier_step = rng.choose(&step_names).expect("one").clone();
        let mut argv = vec!["sh".to_owned(), format!("{name}.sh")];
        let mut run_settings = String::new();
        let mut script = "set -e; exec > $CLUSTER_OUTPUT_DIR/seen\n".to_owned();
        for (setting, argument, script_line) in step_routes {
            run_settings += &format!("{setting}\n");
            argv.extend((!argument.is_empty()).then(|| (*argument).to_owned()));
            script +=
                &format!("{script_line}{}\n", if argument.is_empty() { "" } else { "; shift" });
        }

        let after = if script.contains("exported") { "['export']" } else { "[]" };
        let code = rng.pick(&["code = []", "code = []", ""]);
        let step = format!(
            "[steps.{name}]\nafter = {after}\n{code}\n[steps.{name}.run]\ncommand = {argv:?}\n{run_settings}"
        );
        pipeline_toml += &step.replace("WORLD", &external_dir).replace("OTHER", &earlier_step);
        write_file(
            &folder.join(format!("flow/{name}.sh")),
            &script.replace("WORLD", &external_dir),
        );
        step_names.push(name);
    }

    write_file(&folder.join("flow/pipeline.toml"), &pipeline_toml);
}

fn check_cache_matches_uncached_runs(seed: u64, step_count: usize, edits_per_round: usize) {
    let folder = &*new_scratch_dir();
    let mut rng = Random::new(seed);
    let dir = &folder.join("c");
    write_pipeline(folder, &mut rng, step_count);
    symlink(folder.join("world/linked"), folder.join("flow/link")).expect("linked");

    // Day 1 starts with the same file contents as day 0.
    for name in ["0/_SUCCESS", "1/_SUCCESS", "1/table", "1/part"] {
        write_file(
            &folder.join("world").join(name),
            if name.contains('_') { "" } else { "print(0)" },
        );
    }
    let _cluster_process = cluster_up_with_slots(dir, 4, &[]);

    // Runs the pipeline, and returns each step's output and status.
    let run_with_inputs = |values: &[u64], extra_args: &[&str]| {
        let mut run_command =
            build_cli_command(dir, &[&["--json", "pipeline", "run"], extra_args].concat());
        for (name, value) in EDITABLE_INPUTS.iter().zip(values) {
            match *name {
                "day" | "word" => _ = run_command.arg(format!("--param={name}={value}")),
                "SECRET" | "LD_LIBRARY_PATH" => _ = run_command.env(name, format!("/none/{value}")),
                path => write_file(&folder.join(path), &format!("print({value})")),
            }
        }

        let step_results =
            steps_by_name(&run(run_command.current_dir(folder.join("flow"))).expect_code(0));
        let read_output = |step: &Value| {
            let output = step["properties"]["output"].as_str().expect("an address");
            fs::read_to_string(format!("{}/seen", &output["file://".len()..])).expect("written")
        };
        (Vec::from_iter(step_results.values().map(read_output)), step_results)
    };

    let mut values = [0; EDITABLE_INPUTS.len()];
    run_with_inputs(&values, &[]);

    // Change each input once, and then change it back.
    let edits = [(); 2].map(|()| shuffled(&mut rng, 0..EDITABLE_INPUTS.len())).concat();
    for round in edits.chunks(edits_per_round) {
        // Each input toggles between the values 0 and 1.
        round.iter().for_each(|index| values[*index] ^= 1);
        let (expected, _) = run_with_inputs(&values, &["--set=name=plain", "--set=cache=false"]);
        let (actual, step_results) = run_with_inputs(&values, &[]);
        let edited_inputs = Vec::from_iter(round.iter().map(|index| EDITABLE_INPUTS[*index]));
        assert_eq!(actual, expected, "seed {seed}, after {edited_inputs:?}: {step_results:#?}");
    }

    let (_, step_results) = run_with_inputs(&values, &[]);
    assert!(
        step_results.values().all(|step| step["state"] == "cached"),
        "seed {seed}: {step_results:#?}"
    );
}

#[test]
fn caching_does_not_change_random_pipeline_outputs() {
    check_cache_matches_uncached_runs(1, 4, 8);
}

#[test]
fn caching_does_not_change_random_pipeline_outputs_in_more_rounds() {
    check_cache_matches_uncached_runs(2, INPUT_ROUTES.len(), 2);
    check_cache_matches_uncached_runs(3, 5, 1);
}

/// Runs a pipeline file. Returns the state of step `a`, followed by the cache's explanation.
fn run_and_describe_step(dir: &Path, file: &Path, extra_args: &[&str]) -> String {
    let args = [&["pipeline", "run", file.to_str().expect("UTF-8")], extra_args].concat();
    let step = &steps_by_name(&invoke_cli_json(dir, &args).expect_code(0))["a"];
    format!("{} {}", step["state"], step["cache"])
}

#[test]
fn appending_to_a_log_is_a_hit_that_lists_unchecked_inputs() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    let log = folder.join("log");
    let step_command =
        format!("['sh', '-c', 'echo ran >> {}', 'https://host/{{parameters.x}}']", log.display());
    write_file(
        &file,
        &format!("[parameters]\nx = ''\n[steps.a]\ncache = '1h'\ncode = []\nrun = {step_command}"),
    );

    let _cluster_process = cluster_up(dir, &[]);
    run_and_describe_step(dir, &file, &[]);
    write_file(&log, "ran\nof another program\n");
    write_file(&folder.join("flow/other"), "");
    let outcome = run_and_describe_step(dir, &file, &[]);
    for expected in [
        "\"cached\"",
        "not checked: the server of its https://",
        "what was added to",
        "excludes (other)",
    ] {
        assert!(outcome.contains(expected), "{outcome}");
    }

    write_file(&log, "replaced by a longer text\n");
    assert!(
        run_and_describe_step(dir, &file, &[]).contains(&format!("its data ({})", log.display()))
    );
    assert!(
        run_and_describe_step(dir, &file, &["-p", "x= models:/m@best"])
            .contains("which version models:/m@best")
    );
}

#[test]
fn an_untrackable_input_causes_a_miss_with_a_reason() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    let step = "command = ['true', '{parameters.x}', '--index-url', 'http://127.0.0.1/simple']\n\
                env = { HTTPS_PROXY = 'http://127.0.0.1', OWN = 'sub' }";
    write_file(&file, &format!("[parameters]\nx = ''\n[steps.a.run]\n{step}"));
    let _cluster_process = cluster_up(dir, &[]);
    let run_with_argument =
        |argument: &str| run_and_describe_step(dir, &file, &["-p", &format!("x={argument}")]);

    for (argument, reason) in [
        ("cat /tmp/*.csv", "the files at /tmp/*.csv"),
        ("$HOME/rows.csv", "the files in $HOME"),
        ("postgres://127.0.0.1/rows", "the server of its postgres://"),
    ] {
        let outcome = run_with_argument(argument);
        assert!(outcome.contains(&format!("the cache cannot see {reason}")), "{outcome}");
    }

    let database = folder.join("rows");
    write_file(&database, "monday");
    let argument = format!("run /usr/bin/env $OWN/a sqlite:///{} >/dev/null", database.display());
    run_with_argument(&argument);
    assert!(run_with_argument(&argument).starts_with("\"cached\""));
    for changed_file in [database, folder.join("rows-wal")] {
        write_file(&changed_file, "tuesday");
        assert!(
            run_with_argument(&argument)
                .contains(&format!("its data ({})", changed_file.display()))
        );
    }
}

#[test]
fn files_referenced_only_in_scripts_are_tracked_and_listed_on_a_hit() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    let [rows, rates, unused] = ["rows", "rates", "unused"].map(|name| folder.join(name));
    write_file(&file, "[steps.a]\nrun = 'python3 -BS main.py'");
    write_file(&folder.join("flow/main.py"), "import load\nopen('conf/a.json')\n'https://host/a'");
    write_file(&folder.join("flow/load.py"), &format!("open({rows:?})\n# {unused:?}"));
    write_file(&folder.join("flow/conf/a.json"), &format!("{{\"rates\": {rates:?}}}"));
    write_file(&folder.join("flow/other.py"), &format!("open({unused:?})"));
    write_file(&rows, "monday");

    let _cluster_process = cluster_up(dir, &[]);
    run_and_describe_step(dir, &file, &[]);
    write_file(&unused, "monday");
    let outcome = run_and_describe_step(dir, &file, &[]);
    for expected in
        ["\"cached\"", "its https://", &format!("what it reads besides {}", rows.display())]
    {
        assert!(outcome.contains(expected), "{outcome}");
    }

    for changed_file in [rows, rates] {
        write_file(&changed_file, "tuesday");
        let outcome = run_and_describe_step(dir, &file, &[]);
        assert!(outcome.contains(&format!("its data ({})", changed_file.display())), "{outcome}");
    }
}

#[test]
fn an_input_that_grows_during_a_step_is_not_treated_as_a_log() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    let rows = folder.join("a.csv");
    // The step itself appends to the file, but the cache cannot tell that from a write by another
    // process.
    let append_command = format!("echo 2 >> {}", rows.display());
    write_file(&folder.join("flow/add.sh"), &append_command);
    let _cluster_process = cluster_up(dir, &[]);

    for command in [&*append_command, "sh add.sh"] {
        write_file(&rows, "1\n");
        write_file(&file, &format!("[steps.a]\nrun = ['sh', '-c', '{command}']"));
        run_and_describe_step(dir, &file, &[]);
        write_file(&rows, "1\n2\n3\n");
        let outcome = run_and_describe_step(dir, &file, &[]);
        assert!(outcome.starts_with("\"succeeded\""), "{outcome}");
    }
}

#[test]
fn a_trigger_that_passes_the_same_marker_again_gets_the_new_files() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let day = folder.join("day");
    let flow = folder.join("flow");
    let script = format!("cat $(dirname ${{1#file://}})/part >> {}/loaded", folder.display());
    write_file(&flow.join("load.sh"), &script);
    let pipeline_toml =
        "[parameters]\nin = { type = 'string' }\n[steps.a]\nrun = 'sh load.sh {parameters.in}'";
    write_file(&flow.join("pipeline.toml"), pipeline_toml);
    write_file(&day.join("part"), "");

    let _cluster_process = cluster_up(dir, &[]);
    let line = "trigger create t --suffix _SUCCESS --every 1s --settle 0s --submit pipeline.toml --pass in=uri --objects";
    run(build_cli_command(dir, &Vec::from_iter(line.split(' '))).arg(&day).current_dir(&flow))
        .expect_code(0);

    for (run_count, rows) in [(1, "monday\n"), (2, "tuesday\n")] {
        write_file(&day.join("part"), rows);
        write_file(&day.join("_SUCCESS"), "");
        eventually("the run has ended", || {
            let runs = invoke_cli_json(dir, &["pipeline", "runs"]).stdout;
            (runs.matches("\"state\":\"succeeded\"").count() == run_count).then_some(())
        });
    }
    assert_eq!(fs::read_to_string(folder.join("loaded")).expect("written"), "monday\ntuesday\n");
}

const OBJECT_INPUT_PIPELINE: &str = r#"
[parameters]
in = ""
[steps.a]
run = ["sh", "-c", 'echo x > "$CLUSTER_MODEL_DIR/model.pkl"', "--in={parameters.in}"]
[steps.both.combine]
models = ["first={steps.a.model}", "second={steps.a.model}"]
name = "both"
"#;

#[test]
fn with_roles_the_cache_reads_only_data_owned_by_the_project() {
    let folder = &*new_scratch_dir();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    write_file(&file, OBJECT_INPUT_PIPELINE);
    let _cluster_process = cluster_up(dir, &[]);

    let write_object = |name: &str, text| write_file(&dir.join("store/buckets").join(name), text);
    ["of-a/day/_SUCCESS", "of-a/day/part", "of-b/part"].iter().for_each(|it| write_object(it, ""));
    for line in [
        "user add ada --administrator",
        "project add a --bucket of-a",
        "project add b --bucket of-b",
        "roles on --strict=false",
    ] {
        invoke_cli(dir, &Vec::from_iter(line.split(' '))).expect_code(0);
    }

    let run_pipeline = |input| run_and_describe_step(dir, &file, &["--project", "a", "-p", input]);
    run_pipeline("in=s3://of-a/day/_SUCCESS");
    assert!(run_pipeline("in=s3://of-a/day/_SUCCESS").starts_with("\"cached\""));
    write_object("of-a/day/part", "new");
    assert!(run_pipeline("in=s3://of-a/day/_SUCCESS").contains("its data (s3://of-a/day/)"));
    assert!(
        run_pipeline("in=s3://of-b/part").contains("not in a bucket or a folder of its project")
    );

    // Three of the four runs missed the cache, and each of them created a model version.
    let latest_version =
        invoke_cli_json(dir, &["--project", "a", "get", "model", "both"]).expect_code(0);
    assert_eq!(latest_version.last_json()["id"], "both:3");
}

#[test]
fn the_cache_tracks_the_objects_next_to_a_marker_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };

    let folder = &*new_scratch_dir();
    let bucket = format!("markers-{}", std::process::id());
    for key in ["", "/day/_SUCCESS", "/day/part"] {
        put(&address, &format!("/{bucket}{key}"), b"");
    }
    let dir = &folder.join("c");
    let file = folder.join("flow/p.toml");
    write_file(&file, OBJECT_INPUT_PIPELINE);
    let _cluster_process = cluster_up(
        dir,
        &["--config", write_s3_config(folder, &address, &bucket).to_str().expect("UTF-8")],
    );

    let run_pipeline =
        || run_and_describe_step(dir, &file, &["-p", &format!("in=s3://{bucket}/day/_SUCCESS")]);
    run_pipeline();
    assert!(run_pipeline().starts_with("\"cached\""));
    put(&address, &format!("/{bucket}/day/part"), b"new");
    assert!(run_pipeline().contains(&format!("its data (s3://{bucket}/day/)")));
    assert_eq!(
        invoke_cli_json(dir, &["get", "model", "both"]).expect_code(0).last_json()["id"],
        "both:2"
    );
}
