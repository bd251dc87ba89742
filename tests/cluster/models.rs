//! Every kind of model takes every command, by any of its names.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::common::moto::{config, put};
use crate::common::{Finished, Running, command, http, repository, run, scratch, up_with_slots};
use crate::teams::login;

const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const DENIED: i32 = 6;
const ROWS: &str = "a,b\n0.9,0.1\n0.1,0.9\n";
const REQUIREMENTS: &str =
    "mlflow-skinny==3.18.2\nscikit-learn==1.9.1\npandas==3.1.2\nskops==0.16.0\n";

/// Somebody who works in a folder.
struct User {
    /// That of the cluster, or of a login.
    dir: PathBuf,
    folder: PathBuf,
}

impl User {
    fn new(root: &Path, dir: &str) -> Self {
        let folder = root.join("work");
        fs::create_dir_all(&folder).expect("created");
        for name in ["script.py", "logged.py", "stand_in.py"] {
            let script = repository(&format!("tests/cluster/models/{name}"));
            fs::copy(script, folder.join(name)).expect("copied");
        }
        let user = Self { dir: root.join(dir), folder };
        user.write("new.csv", ROWS);
        user
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.join(name), text).expect("written");
    }

    /// `+` stands for a blank within a word.
    fn command(&self, line: &str) -> Command {
        let word = |it: &str| it.replace('+', " ");
        let mut command = command(&self.dir, &[]);
        command.args(line.split(' ').map(word)).current_dir(&self.folder);
        command
    }

    fn ends(&self, line: &str, code: i32) -> Finished {
        run(&mut self.command(line)).expect_code(code)
    }

    fn does(&self, line: &str) -> Finished {
        self.ends(line, 0)
    }

    /// The one line with which a command fails has these words.
    fn is_told(&self, line: &str, code: i32, words: &str) {
        let said = self.ends(line, code).stderr;
        assert!(said.lines().count() == 1 && said.contains(words), "{line}: {said}");
    }

    fn predict(&self, model: &str) -> String {
        self.does(&format!("predict {model} --input new.csv")).stdout.trim().to_owned()
    }

    /// Runs a job that logs models, and returns their ids.
    fn log(&self, job: &str, arguments: &str) -> Vec<String> {
        let said = self.does(&format!("run --name {job} -- python3 stand_in.py {arguments}"));
        said.stdout.lines().filter(|it| it.starts_with("m-")).map(str::to_owned).collect()
    }
}

#[test]
fn a_model_is_found_by_any_of_its_names() {
    let root = &*scratch();
    let (user, up) = (User::new(root, "c"), up_with_slots(&root.join("c"), 2, &[]));
    let first = user.log("fit", "first+try model=one").remove(0);
    let id = |text: &str| user.does(&format!("--json models {text}")).last_json()["id"].clone();
    for text in ["fit", "@fit", "first+try", "runs:/fit/model", &first, &format!("models:/{first}")]
    {
        assert_eq!(id(text), first, "{text}");
    }
    assert!(user.does("models").stdout.contains("mlflow (run fit)"));
    assert_eq!(user.does("--json models").stdout, "");
    assert_eq!(user.does("--json models --logged").last_json()["id"], first);
    // What the program prints is no part of the answer.
    assert_eq!(user.predict("fit"), "one");
    user.is_told("approve fit", NOT_FOUND, &format!("`cluster register {first} --group NAME`"));
    user.is_told("models runs:/fit/other", NOT_FOUND, "has logged no such model");

    // Its version does not hide what the job logs the next time, and the decisions about it hold.
    user.does("register fit --group fit --alias best --require-approval");
    user.is_told(&format!("deploy {first}"), 2, "has the same files as `fit:1`");
    let second = user.log("fit", "again model=two").remove(0);
    let warned = user.does("export fit --format files").stderr;
    assert!(warned.contains("`fit` means `fit:1`") && warned.contains(&second), "{warned}");
    let registered = user.does("--json register fit --group fit").last_json();
    assert_eq!(registered["from"], format!("{second}:1"));
    for (text, version) in [("fit/1", "fit:1"), ("fit@best", "fit:1"), ("fit/latest", "fit:2")] {
        assert_eq!(id(&format!("models:/{text}")), version);
    }

    // The steps of a pipeline take the same addresses.
    let step = |model: &str| {
        let table = format!("register = {{ model = '{model}', group = 'piped' }}");
        user.write("steps.toml", &format!("name = 'steps'\n[steps.keep]\n{table}"));
    };
    for (model, version) in
        [("models:/fit@best", "fit:1"), ("models:/fit/2", "fit:2"), ("runs:/fit/model", "")]
    {
        step(model);
        user.does("pipeline run steps.toml");
        let version = if version.is_empty() { format!("{first}:1") } else { version.into() };
        assert_eq!(user.does("--json models piped").last_json()["from"], version, "{model}");
    }
    step("models:/fit/Production");
    assert!(user.ends("pipeline run steps.toml", 2).stderr.contains("cannot follow the stage"));

    let several = user.log("search", "all model=a best=b");
    user.is_told("deploy search", CONFLICT, &format!("name one: {} (`best`)", several[1]));
    let alone = user.log("plain", "unused alone=c").remove(0);
    assert_eq!(id("plain"), alone);
    user.log("former", "v2 old/model=three");
    assert_eq!(id("former"), "runs:/former/old/model");
    assert_eq!(user.does("--json register former --group g").last_json()["kind"], "mlflow");

    // The same files are the same version.
    fs::rename(user.folder.join("fit"), user.folder.join("copy")).expect("renamed");
    for text in ["./copy", "./copy/"] {
        assert_eq!(
            user.does(&format!("--json register {text} --group h")).last_json()["from"],
            "copy:1"
        );
    }
    user.is_told("predict ./new.csv --input new.csv", NOT_FOUND, "that is a file");
    user.is_told("deploy s3://bucket/model.tar.gz", NOT_FOUND, "copy its files to a folder");
    up.stop();
    assert_eq!(user.predict("g"), "three");
}

/// The classes in an answer of any of the models.
fn classes(answer: &str) -> Vec<String> {
    let answer: Value = serde_json::from_str(answer).unwrap_or_else(|_| panic!("JSON: {answer}"));
    let rows = answer.get("predictions").unwrap_or(&answer).as_array().expect("rows");
    let class = |row: &Value| row.get("predicted_label").unwrap_or(row).as_str().map(str::to_owned);
    rows.iter().map(|row| class(row).expect("a class")).collect()
}

/// Trains a model of each kind, and gives it every command.
fn check_table(user: &User) {
    let row = |index: u32| {
        let (a, b) = (f64::from(index % 10) / 10.0, f64::from(index / 10) / 10.0 + 0.05);
        format!("{},{a},{b}\n", if a > b { "high" } else { "low" })
    };
    user.write("train.csv", &format!("y,a,b\n{}", String::from_iter((0..100).map(row))));
    user.write("requirements.txt", REQUIREMENTS);
    for (name, algorithm, more) in [
        ("linear", "linear-learner", "predictor_type = 'binary_classifier'"),
        ("trees", "xgboost", "num_round = 5"),
    ] {
        let channels = "[channels]\ntrain = { uri = 'train.csv' }";
        let rest = format!("{channels}\n[hyperparameters]\nlabel = 'y'\n{more}");
        user.write("job.toml", &format!("name = '{name}'\nalgorithm = '{algorithm}'\n{rest}"));
        assert!(user.does("data check job.toml").stdout.contains("100"), "{name}");
        user.does("submit job.toml --follow");
    }
    for line in ["job trees", "models trees:1"] {
        let shown = user.does(&format!("--json {line}")).last_json();
        let shares = shown["importances"].as_array().expect("importances");
        let sum: f64 = shares.iter().filter_map(|it| it["share"].as_f64()).sum();
        assert!(shares.len() == 2 && (sum - 1.0).abs() < 1e-6, "{shown}");
        assert!(shown["roc"][0]["curves"][0]["area"].as_f64() > Some(0.9), "{shown}");
    }
    for name in ["script", "logged"] {
        user.does(&format!(
            "run --name {name} --requirements requirements.txt -- python {name}.py"
        ));
    }
    let jobs = user.does("jobs").stdout;
    let listed = ["linear-learner", "xgboost", "script", "logged"].map(|it| jobs.contains(it));
    assert_eq!(listed, [true, true, false, false], "{jobs}");

    assert!(!jobs.contains("command"), "{jobs}");

    let all = user.does("--json models --logged").stdout;
    for (name, kind) in [
        ("linear", "linear-learner"),
        ("trees", "xgboost"),
        ("script", "files of a command"),
        ("logged", "mlflow"),
    ] {
        let shown = user.does(&format!("--json models {name}")).last_json();
        assert_eq!(shown["kind"], kind);
        assert!(all.lines().any(|line| line.parse::<Value>().is_ok_and(|it| it == shown)), "{all}");
        let expected = user.predict(name);
        assert_eq!(classes(&expected), ["high", "low"], "{name}");

        let mut server =
            Running::start(&mut user.command(&format!("--json serve {name} --listen 127.0.0.1:0")));
        let event = server.wait_for("its address", |event| event["event"] == "serving");
        let (address, csv) = (event["address"].as_str(), "content-type: text/csv\r\n");
        let served = http(address.expect("a text"), "POST /invocations", csv, ROWS.as_bytes());
        assert_eq!((served.0, served.1.trim()), (200, &*expected), "{name}");
        server.stop();

        let version = user.does(&format!("--json register {name} --group all --alias {name}"));
        assert_eq!(version.last_json()["kind"], kind);
        user.does(&format!("transform {name} --data new.csv --output {name}.csv"));
        let written = fs::read_to_string(user.folder.join(format!("{name}.csv"))).expect("written");
        let mut lines = written.lines().rev();
        let is_right =
            ["low", "high"].iter().all(|it| lines.next().is_some_and(|l| l.contains(it)));
        assert!(is_right, "{name}: {written}");

        let onnx = run(&mut user.command(&format!("export {name} --format onnx"))).stderr;
        assert!(onnx.lines().count() == 1 && onnx.contains("`--format files`"), "{onnx}");
        user.does(&format!("export all@{name} --format files --output {name}-files"));
        let folder = format!("./{name}-files");
        assert_eq!(user.predict(&folder), expected, "{name}");

        for (model, endpoint) in [(name, name), (&*folder, &folder[2..])] {
            user.does(&format!("deploy {model}"));
            assert_eq!(user.predict(endpoint), expected, "{model}");
            let told = user.does(&format!("logs {endpoint}")).stderr;
            assert_eq!(told.contains(&format!("`cluster logs @{name}`")), model == name, "{told}");
            user.does(&format!("stop {endpoint} --endpoint"));
        }
    }
}

#[test]
fn every_kind_of_model_takes_every_command() {
    let root = &*scratch();
    let _up = up_with_slots(&root.join("c"), 4, &[]);
    check_table(&User::new(root, "c"));
}

#[test]
fn every_kind_of_model_takes_every_command_with_roles_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };
    let (root, bucket) = (&*scratch(), format!("models-{}", std::process::id()));
    put(&address, &format!("/{bucket}"), b"");
    let config = config(root, &address, &bucket);
    let _up = up_with_slots(&root.join("c"), 4, &["--config", config.to_str().expect("UTF-8")]);
    let [admin, ann, bob, eve] = ["c", "ann", "bob", "eve"].map(|dir| User::new(root, dir));
    // The programs of a project can have a user of their own.
    for (folder, mode) in [(root, 0o755), (&*ann.folder, 0o777)] {
        fs::set_permissions(folder, fs::Permissions::from_mode(mode)).expect("opened");
    }
    admin.does("user add ada --administrator");
    admin.does(&format!("project add ours --folder {}", ann.folder.display()));
    admin.does("project add theirs");
    for (name, user, role) in
        [("ann", &ann, "ours=member"), ("bob", &bob, "ours=viewer"), ("eve", &eve, "theirs=member")]
    {
        admin.does(&format!("user add {name} --role {role}"));
        let key = admin.does(&format!("--json key create --user {name}")).last_json();
        login(&admin.dir, &user.dir, &key["key"]).expect_code(0);
    }
    admin.does("roles on");
    check_table(&ann);

    // A viewer can try a model, and is asked before it runs the code of another user.
    let id = ann.log("fit", "fit model=one").remove(0);
    for model in ["fit", "trees"] {
        bob.is_told(&format!("predict {model} --input new.csv"), DENIED, "code of the user `ann`");
    }
    assert_eq!(bob.predict("fit --trust-code"), "one");
    assert_eq!(classes(&bob.predict("linear:1")), ["high", "low"]);
    bob.ends("deploy fit", DENIED);
    // A version of one's own does not make the code one's own.
    admin.does("user add cy --role ours=member");
    let (cy, key) = (User::new(root, "cy"), admin.does("--json key create --user cy").last_json());
    login(&admin.dir, &cy.dir, &key["key"]).expect_code(0);
    for (line, model) in [
        ("register trees --group copied", "copied"),
        ("register fit --group kept", "kept"),
        ("combine linear copied --direct --name both", "both"),
    ] {
        cy.does(line);
        cy.is_told(&format!("predict {model} --input new.csv"), DENIED, "code of the user `ann`");
    }
    assert_eq!(cy.predict("kept --trust-code"), "one");
    ann.does("register trees --group own");
    assert_eq!(classes(&ann.predict("own")), ["high", "low"]);
    assert_eq!(eve.does("models").stdout.trim(), "no models");
    for model in ["fit", &id, "runs:/fit/model"] {
        let refused = run(&mut eve.command(&format!("export {model} --format files -o taken")));
        assert!(refused.stderr.starts_with("error: ") && !eve.folder.join("taken").exists());
    }
}
