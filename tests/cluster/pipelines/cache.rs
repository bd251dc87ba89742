//! The cache gives what a run without it gives, whatever was edited in between.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use chaos::Random;
use serde_json::Value;

use super::steps;
use crate::common::moto::{config, put};
use crate::common::{ask, ask_json, command, eventually, run, scratch, up, up_with_slots};

/// The ways in which a value reaches a step: a line of its table `run`, an argument, and the line of its script that prints the
/// value. `WORLD` is a folder outside that of the pipeline, and `OTHER` an earlier step.
const WAYS: [(&str, &str, &str); 15] = [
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
    // The step `export` leaves it there, and nothing says so.
    ("", "", "cat WORLD/exported"),
];
/// What can be edited: files, parameters and variables of the shell.
const EDITS: [&str; 11] = [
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

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.with_file_name("")).expect("created");
    fs::write(path, text).expect("written");
}

fn shuffled<T>(random: &mut Random, all: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut all = Vec::from_iter(all);
    all.sort_by_cached_key(|_| random.bits());
    all
}

/// Writes a pipeline whose steps share all the ways.
fn write_pipeline(folder: &Path, random: &mut Random, count: usize) {
    let world = folder.join("world").display().to_string();
    let export = format!("cp raw {world}/exported; cp raw $CLUSTER_OUTPUT_DIR/seen");
    write(&folder.join("flow/export.sh"), &export);
    write(&folder.join("flow/main.py"), "import helper");
    let mut file =
        "[parameters]\nday = ''\nword = ''\n[steps.export]\nrun = 'sh export.sh'\ncode = 'raw'\n"
            .to_owned();
    let (ways, mut names) = (shuffled(random, WAYS), vec!["export".to_owned()]);
    for (number, ways) in ways.chunks(WAYS.len().div_ceil(count)).enumerate() {
        let (name, other) = (format!("s{number}"), random.choose(&names).expect("one").clone());
        let (mut words, mut keys) = (vec!["sh".to_owned(), format!("{name}.sh")], String::new());
        let mut script = "set -e; exec > $CLUSTER_OUTPUT_DIR/seen\n".to_owned();
        for (key, word, line) in ways {
            keys += &format!("{key}\n");
            words.extend((!word.is_empty()).then(|| (*word).to_owned()));
            script += &format!("{line}{}\n", if word.is_empty() { "" } else { "; shift" });
        }
        let after = if script.contains("exported") { "['export']" } else { "[]" };
        let code = random.pick(&["code = []", "code = []", ""]);
        let step = format!(
            "[steps.{name}]\nafter = {after}\n{code}\n[steps.{name}.run]\ncommand = {words:?}\n{keys}"
        );
        file += &step.replace("WORLD", &world).replace("OTHER", &other);
        write(&folder.join(format!("flow/{name}.sh")), &script.replace("WORLD", &world));
        names.push(name);
    }
    write(&folder.join("flow/pipeline.toml"), &file);
}

fn compare(seed: u64, count: usize, edits_in_a_round: usize) {
    let (folder, mut random) = (&*scratch(), Random::new(seed));
    let dir = &folder.join("c");
    write_pipeline(folder, &mut random, count);
    symlink(folder.join("world/linked"), folder.join("flow/link")).expect("linked");
    // Another day has the same files at first.
    for name in ["0/_SUCCESS", "1/_SUCCESS", "1/table", "1/part"] {
        write(&folder.join("world").join(name), if name.contains('_') { "" } else { "print(0)" });
    }
    let _up = up_with_slots(dir, 4, &[]);
    // The state of each step, and what it has seen.
    let seen = |values: &[u64], more: &[&str]| {
        let mut line = command(dir, &[&["--json", "pipeline", "run"], more].concat());
        for (name, value) in EDITS.iter().zip(values) {
            match *name {
                "day" | "word" => _ = line.arg(format!("--param={name}={value}")),
                "SECRET" | "LD_LIBRARY_PATH" => _ = line.env(name, format!("/none/{value}")),
                path => write(&folder.join(path), &format!("print({value})")),
            }
        }
        let all = steps(&run(line.current_dir(folder.join("flow"))).expect_code(0));
        let read = |step: &Value| {
            let output = step["properties"]["output"].as_str().expect("an address");
            fs::read_to_string(format!("{}/seen", &output["file://".len()..])).expect("written")
        };
        (Vec::from_iter(all.values().map(read)), all)
    };
    let mut values = [0; EDITS.len()];
    seen(&values, &[]);
    // Each value changes, and changes back.
    let edits = [(); 2].map(|()| shuffled(&mut random, 0..EDITS.len())).concat();
    for round in edits.chunks(edits_in_a_round) {
        round.iter().for_each(|at| values[*at] ^= 1);
        let (expected, _) = seen(&values, &["--set=name=plain", "--set=cache=false"]);
        let (found, all) = seen(&values, &[]);
        let edited = Vec::from_iter(round.iter().map(|at| EDITS[*at]));
        assert_eq!(found, expected, "seed {seed}, after {edited:?}: {all:#?}");
    }
    let (_, all) = seen(&values, &[]);
    assert!(all.values().all(|step| step["state"] == "cached"), "seed {seed}: {all:#?}");
}

#[test]
fn random_pipelines_give_the_same_with_and_without_the_cache() {
    compare(1, 4, 8);
}

#[test]
fn random_pipelines_give_the_same_with_and_without_the_cache_in_more_rounds() {
    compare(2, WAYS.len(), 2);
    compare(3, 5, 1);
}

/// Runs a file. Returns the state of its step `a`, and why.
fn state(dir: &Path, file: &Path, more: &[&str]) -> String {
    let line = [&["pipeline", "run", file.to_str().expect("UTF-8")], more].concat();
    let step = &steps(&ask_json(dir, &line).expect_code(0))["a"];
    format!("{} {}", step["state"], step["cache"])
}

#[test]
fn a_log_may_grow_and_a_hit_says_what_it_has_not_checked() {
    let folder = &*scratch();
    let (dir, file, log) = (&folder.join("c"), folder.join("flow/p.toml"), folder.join("log"));
    let line =
        format!("['sh', '-c', 'echo ran >> {}', 'https://host/{{parameters.x}}']", log.display());
    write(
        &file,
        &format!("[parameters]\nx = ''\n[steps.a]\ncache = '1h'\ncode = []\nrun = {line}"),
    );
    let _up = up(dir, &[]);
    state(dir, &file, &[]);
    write(&log, "ran\nof another program\n");
    write(&folder.join("flow/other"), "");
    let told = state(dir, &file, &[]);
    for part in [
        "\"cached\"",
        "not checked: the server of its https://",
        "what was added to",
        "leaves out (other)",
    ] {
        assert!(told.contains(part), "{told}");
    }
    write(&log, "replaced by a longer text\n");
    assert!(state(dir, &file, &[]).contains(&format!("its data ({})", log.display())));
    assert!(
        state(dir, &file, &["-p", "x= models:/m@best"]).contains("which version models:/m@best")
    );
}

#[test]
fn what_the_cache_cannot_see_is_a_miss_with_its_reason() {
    let folder = &*scratch();
    let (dir, file) = (&folder.join("c"), folder.join("flow/p.toml"));
    let step = "command = ['true', '{parameters.x}', '--index-url', 'http://127.0.0.1/simple']\n\
                env = { HTTPS_PROXY = 'http://127.0.0.1', OWN = 'sub' }";
    write(&file, &format!("[parameters]\nx = ''\n[steps.a.run]\n{step}"));
    let _up = up(dir, &[]);
    let with = |text: &str| state(dir, &file, &["-p", &format!("x={text}")]);
    for (text, why) in [
        ("cat /tmp/*.csv", "the files at /tmp/*.csv"),
        ("$HOME/rows.csv", "the files in $HOME"),
        ("postgres://127.0.0.1/rows", "the server of its postgres://"),
    ] {
        let told = with(text);
        assert!(told.contains(&format!("the cache cannot see {why}")), "{told}");
    }
    let database = folder.join("rows");
    write(&database, "monday");
    let text = format!("run /usr/bin/env $OWN/a sqlite:///{} >/dev/null", database.display());
    with(&text);
    assert!(with(&text).starts_with("\"cached\""));
    for changed in [database, folder.join("rows-wal")] {
        write(&changed, "tuesday");
        assert!(with(&text).contains(&format!("its data ({})", changed.display())));
    }
}

#[test]
fn files_that_only_a_script_names_are_compared_and_a_hit_says_so() {
    let folder = &*scratch();
    let (dir, file) = (&folder.join("c"), folder.join("flow/p.toml"));
    let [rows, rates, unused] = ["rows", "rates", "unused"].map(|name| folder.join(name));
    write(&file, "[steps.a]\nrun = 'python3 -BS main.py'");
    write(&folder.join("flow/main.py"), "import load\nopen('conf/a.json')\n'https://host/a'");
    write(&folder.join("flow/load.py"), &format!("open({rows:?})\n# {unused:?}"));
    write(&folder.join("flow/conf/a.json"), &format!("{{\"rates\": {rates:?}}}"));
    write(&folder.join("flow/other.py"), &format!("open({unused:?})"));
    write(&rows, "monday");
    let _up = up(dir, &[]);
    state(dir, &file, &[]);
    write(&unused, "monday");
    let told = state(dir, &file, &[]);
    for part in ["\"cached\"", "its https://", &format!("what it reads besides {}", rows.display())]
    {
        assert!(told.contains(part), "{told}");
    }
    for changed in [rows, rates] {
        write(&changed, "tuesday");
        let told = state(dir, &file, &[]);
        assert!(told.contains(&format!("its data ({})", changed.display())), "{told}");
    }
}

#[test]
fn rows_that_are_added_while_a_step_runs_do_not_make_its_input_a_log() {
    let folder = &*scratch();
    let (dir, file, rows) = (&folder.join("c"), folder.join("flow/p.toml"), folder.join("a.csv"));
    // The cache cannot tell who has added the row.
    let adds = format!("echo 2 >> {}", rows.display());
    write(&folder.join("flow/add.sh"), &adds);
    let _up = up(dir, &[]);
    for command in [&*adds, "sh add.sh"] {
        write(&rows, "1\n");
        write(&file, &format!("[steps.a]\nrun = ['sh', '-c', '{command}']"));
        state(dir, &file, &[]);
        write(&rows, "1\n2\n3\n");
        let told = state(dir, &file, &[]);
        assert!(told.starts_with("\"succeeded\""), "{told}");
    }
}

#[test]
fn a_trigger_that_passes_the_same_marker_again_gets_the_new_files() {
    let folder = &*scratch();
    let (dir, day, flow) = (&folder.join("c"), folder.join("day"), folder.join("flow"));
    let script = format!("cat $(dirname ${{1#file://}})/part >> {}/loaded", folder.display());
    write(&flow.join("load.sh"), &script);
    let file =
        "[parameters]\nin = { type = 'string' }\n[steps.a]\nrun = 'sh load.sh {parameters.in}'";
    write(&flow.join("pipeline.toml"), file);
    write(&day.join("part"), "");
    let _up = up(dir, &[]);
    let line = "trigger create t --suffix _SUCCESS --every 1s --settle 0s --submit pipeline.toml --pass in=uri --objects";
    run(command(dir, &Vec::from_iter(line.split(' '))).arg(&day).current_dir(&flow)).expect_code(0);
    for (count, rows) in [(1, "monday\n"), (2, "tuesday\n")] {
        write(&day.join("part"), rows);
        write(&day.join("_SUCCESS"), "");
        eventually("the run has ended", || {
            let runs = ask_json(dir, &["pipeline", "runs"]).stdout;
            (runs.matches("\"state\":\"succeeded\"").count() == count).then_some(())
        });
    }
    assert_eq!(fs::read_to_string(folder.join("loaded")).expect("written"), "monday\ntuesday\n");
}

const NAMES_OBJECTS: &str = r#"
[parameters]
in = ""
[steps.a]
run = ["sh", "-c", 'echo x > "$CLUSTER_MODEL_DIR/model.pkl"', "--in={parameters.in}"]
[steps.both.combine]
models = ["first={steps.a.model}", "second={steps.a.model}"]
name = "both"
"#;

#[test]
fn with_roles_the_cache_reads_only_what_is_the_projects() {
    let folder = &*scratch();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let (dir, file) = (&folder.join("c"), folder.join("flow/p.toml"));
    write(&file, NAMES_OBJECTS);
    let _up = up(dir, &[]);
    let object = |name: &str, text| write(&dir.join("store/buckets").join(name), text);
    ["of-a/day/_SUCCESS", "of-a/day/part", "of-b/part"].iter().for_each(|it| object(it, ""));
    for line in [
        "user add ada --administrator",
        "project add a --bucket of-a",
        "project add b --bucket of-b",
        "roles on",
    ] {
        ask(dir, &Vec::from_iter(line.split(' '))).expect_code(0);
    }
    let again = |input| state(dir, &file, &["--project", "a", "-p", input]);
    again("in=s3://of-a/day/_SUCCESS");
    assert!(again("in=s3://of-a/day/_SUCCESS").starts_with("\"cached\""));
    object("of-a/day/part", "new");
    assert!(again("in=s3://of-a/day/_SUCCESS").contains("its data (s3://of-a/day/)"));
    assert!(again("in=s3://of-b/part").contains("not in a bucket or a folder of its project"));
    // A version for each new pair of models, and none for the hit.
    let newest = ask_json(dir, &["--project", "a", "get", "model", "both"]).expect_code(0);
    assert_eq!(newest.last_json()["id"], "both:3");
}

#[test]
fn the_cache_sees_the_objects_beside_a_marker_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };
    let (folder, bucket) = (&*scratch(), format!("markers-{}", std::process::id()));
    for key in ["", "/day/_SUCCESS", "/day/part"] {
        put(&address, &format!("/{bucket}{key}"), b"");
    }
    let (dir, file) = (&folder.join("c"), folder.join("flow/p.toml"));
    write(&file, NAMES_OBJECTS);
    let _up = up(dir, &["--config", config(folder, &address, &bucket).to_str().expect("UTF-8")]);
    let again = || state(dir, &file, &["-p", &format!("in=s3://{bucket}/day/_SUCCESS")]);
    again();
    assert!(again().starts_with("\"cached\""));
    put(&address, &format!("/{bucket}/day/part"), b"new");
    assert!(again().contains(&format!("its data (s3://{bucket}/day/)")));
    assert_eq!(ask_json(dir, &["get", "model", "both"]).expect_code(0).last_json()["id"], "both:2");
}
