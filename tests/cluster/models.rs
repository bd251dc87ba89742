//! Tests that the model commands work with every kind of model, and with every way to refer to one.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::common::moto::{put, write_s3_config};
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, cluster_up_with_slots, new_scratch_dir,
    repo_path, run, send_http_request,
};
use crate::teams::login;

const EXIT_NOT_FOUND: i32 = 3;
const EXIT_CONFLICT: i32 = 4;
const EXIT_DENIED: i32 = 6;
const INPUT_CSV: &str = "a,b\n0.9,0.1\n0.1,0.9\n";
const REQUIREMENTS: &str =
    "mlflow-skinny==3.19.*\nscikit-learn==1.9.1\npandas==3.1.2\nskops==0.16.0\n";

/// A user who runs CLI commands from a working directory.
struct CliUser {
    /// The cluster's own directory, or one created by `cluster login`.
    cluster_dir: PathBuf,
    work_dir: PathBuf,
}

impl CliUser {
    fn new(root: &Path, dir: &str) -> Self {
        let work_dir = root.join("work");
        fs::create_dir_all(&work_dir).expect("created");
        for name in ["script.py", "logged.py", "stand_in.py"] {
            let script = repo_path(&format!("tests/cluster/models/{name}"));
            fs::copy(script, work_dir.join(name)).expect("copied");
        }

        let user = Self { cluster_dir: root.join(dir), work_dir };
        user.write_file("new.csv", INPUT_CSV);
        user
    }

    fn write_file(&self, name: &str, contents: &str) {
        fs::write(self.work_dir.join(name), contents).expect("written");
    }

    /// Builds a command from space-separated arguments. `+` stands for a space within an argument.
    fn command(&self, line: &str) -> Command {
        let restore_spaces = |it: &str| it.replace('+', " ");
        let mut command = build_cli_command(&self.cluster_dir, &[]);
        command.args(line.split(' ').map(restore_spaces)).current_dir(&self.work_dir);
        command
    }

    fn run_with_exit_code(&self, line: &str, code: i32) -> CommandOutput {
        run(&mut self.command(line)).expect_code(code)
    }

    fn run_ok(&self, line: &str) -> CommandOutput {
        self.run_with_exit_code(line, 0)
    }

    /// Asserts that the command exits with `code` and a one-line error containing
    /// `expected_message`.
    fn assert_fails_with(&self, line: &str, code: i32, expected_message: &str) {
        let stderr = self.run_with_exit_code(line, code).stderr;
        assert!(
            stderr.lines().count() == 1 && stderr.contains(expected_message),
            "{line}: {stderr}"
        );
    }

    fn predict(&self, model: &str) -> String {
        self.run_ok(&format!("predict {model} --input new.csv")).stdout.trim().to_owned()
    }

    /// Runs a job that logs MLflow models, and returns their ids.
    fn log_models(&self, job: &str, arguments: &str) -> Vec<String> {
        let output = self.run_ok(&format!("run --name {job} -- python3 stand_in.py {arguments}"));
        output.stdout.lines().filter(|it| it.starts_with("m-")).map(str::to_owned).collect()
    }
}

#[test]
fn a_model_is_found_by_any_of_its_names() {
    let root = &*new_scratch_dir();
    let user = CliUser::new(root, "c");
    let cluster_process = cluster_up_with_slots(&root.join("c"), 2, &[]);
    let first_model_id = user.log_models("fit", "first+try model=one").remove(0);

    let resolve_id = |model_ref: &str| {
        user.run_ok(&format!("--json models {model_ref}")).last_json()["id"].clone()
    };
    for model_ref in [
        "fit",
        "@fit",
        "first+try",
        "runs:/fit/model",
        &first_model_id,
        &format!("models:/{first_model_id}"),
    ] {
        assert_eq!(resolve_id(model_ref), first_model_id, "{model_ref}");
    }
    assert!(user.run_ok("models").stdout.contains("mlflow (run fit)"));
    assert_eq!(user.run_ok("--json models").stdout, "");
    assert_eq!(user.run_ok("--json models --logged").last_json()["id"], first_model_id);

    // Anything the model's code prints must stay out of the response.
    assert_eq!(user.predict("fit"), "one");
    user.assert_fails_with(
        "approve fit",
        EXIT_NOT_FOUND,
        &format!("`cluster register {first_model_id} --group NAME`"),
    );
    user.assert_fails_with("models runs:/fit/other", EXIT_NOT_FOUND, "has logged no such model");

    // The approval status of a registered version also applies to the logged model that it came
    // from. Models that are logged later can still be registered under the same name.
    user.run_ok("register fit --group fit --alias best --require-approval");
    user.assert_fails_with(&format!("deploy {first_model_id}"), 2, "has the same files as `fit:1`");
    let second_model_id = user.log_models("fit", "again model=two").remove(0);
    let warning = user.run_ok("export fit --format files").stderr;
    assert!(
        warning.contains("`fit` refers to `fit:1`") && warning.contains(&second_model_id),
        "{warning}"
    );
    let new_version = user.run_ok("--json register fit --group fit").last_json();
    assert_eq!(new_version["from"], format!("{second_model_id}:1"));
    for (model_ref, version) in [("fit/1", "fit:1"), ("fit@best", "fit:1"), ("fit/latest", "fit:2")]
    {
        assert_eq!(resolve_id(&format!("models:/{model_ref}")), version);
    }

    // Pipeline steps accept the same model URIs.
    let write_pipeline = |model: &str| {
        let table = format!("register = {{ model = '{model}', group = 'piped' }}");
        user.write_file("steps.toml", &format!("name = 'steps'\n[steps.keep]\n{table}"));
    };
    for (model, version) in
        [("models:/fit@best", "fit:1"), ("models:/fit/2", "fit:2"), ("runs:/fit/model", "")]
    {
        write_pipeline(model);
        user.run_ok("pipeline run steps.toml");
        let version =
            if version.is_empty() { format!("{first_model_id}:1") } else { version.into() };
        assert_eq!(user.run_ok("--json models piped").last_json()["from"], version, "{model}");
    }
    write_pipeline("models:/fit/Production");
    assert!(
        user.run_with_exit_code("pipeline run steps.toml", 2)
            .stderr
            .contains("cannot resolve the stage")
    );

    let model_ids = user.log_models("search", "all model=a best=b");
    user.assert_fails_with(
        "deploy search",
        EXIT_CONFLICT,
        &format!("specify one: {} (`best`)", model_ids[1]),
    );
    let only_model_id = user.log_models("plain", "unused alone=c").remove(0);
    assert_eq!(resolve_id("plain"), only_model_id);

    user.log_models("former", "v2 old/model=three");
    assert_eq!(resolve_id("former"), "runs:/former/old/model");
    assert_eq!(user.run_ok("--json register former --group g").last_json()["kind"], "mlflow");

    // Identical files resolve to the same version.
    fs::rename(user.work_dir.join("fit"), user.work_dir.join("copy")).expect("renamed");
    for model_ref in ["./copy", "./copy/"] {
        assert_eq!(
            user.run_ok(&format!("--json register {model_ref} --group h")).last_json()["from"],
            "copy:1"
        );
    }

    user.assert_fails_with("predict ./new.csv --input new.csv", EXIT_NOT_FOUND, "that is a file");
    user.assert_fails_with(
        "deploy s3://bucket/model.tar.gz",
        EXIT_NOT_FOUND,
        "copy its files to a folder",
    );
    cluster_process.stop();
    assert_eq!(user.predict("g"), "three");
}

/// Extracts the predicted classes from the response of any model kind.
fn predicted_classes(response: &str) -> Vec<String> {
    let response: Value =
        serde_json::from_str(response).unwrap_or_else(|_| panic!("JSON: {response}"));
    let rows = response.get("predictions").unwrap_or(&response).as_array().expect("rows");
    let class_of =
        |row: &Value| row.get("predicted_label").unwrap_or(row).as_str().map(str::to_owned);
    rows.iter().map(|row| class_of(row).expect("a class")).collect()
}

/// Trains a model of each kind, and runs every model command on it.
fn check_commands_for_all_model_kinds(user: &CliUser) {
    let format_row = |index: u32| {
        let a = f64::from(index % 10) / 10.0;
        let b = f64::from(index / 10) / 10.0 + 0.05;
        format!("{},{a},{b}\n", if a > b { "high" } else { "low" })
    };
    user.write_file(
        "train.csv",
        &format!("y,a,b\n{}", String::from_iter((0..100).map(format_row))),
    );
    user.write_file("requirements.txt", REQUIREMENTS);

    for (name, algorithm, hyperparameters) in [
        ("linear", "linear-learner", "predictor_type = 'binary_classifier'"),
        ("trees", "xgboost", "num_round = 5"),
    ] {
        let channels = "[channels]\ntrain = { uri = 'train.csv' }";
        let job_tables = format!("{channels}\n[hyperparameters]\nlabel = 'y'\n{hyperparameters}");
        user.write_file(
            "job.toml",
            &format!("name = '{name}'\nalgorithm = '{algorithm}'\n{job_tables}"),
        );
        assert!(user.run_ok("data check job.toml").stdout.contains("100"), "{name}");
        user.run_ok("submit job.toml --follow");
    }

    for line in ["job trees", "models trees:1"] {
        let details = user.run_ok(&format!("--json {line}")).last_json();
        let importances = details["importances"].as_array().expect("importances");
        let sum: f64 = importances.iter().filter_map(|it| it["share"].as_f64()).sum();
        assert!(importances.len() == 2 && (sum - 1.0).abs() < 1e-6, "{details}");
        assert!(details["roc"][0]["curves"][0]["area"].as_f64() > Some(0.9), "{details}");
    }

    for name in ["script", "logged"] {
        user.run_ok(&format!(
            "run --name {name} --requirements requirements.txt -- python {name}.py"
        ));
    }

    let jobs = user.run_ok("jobs").stdout;
    let is_listed = ["linear-learner", "xgboost", "script", "logged"].map(|it| jobs.contains(it));
    assert_eq!(is_listed, [true, true, false, false], "{jobs}");

    assert!(!jobs.contains("command"), "{jobs}");

    let all_models = user.run_ok("--json models --logged").stdout;
    for (name, kind) in [
        ("linear", "linear-learner"),
        ("trees", "xgboost"),
        ("script", "files of a command"),
        ("logged", "mlflow"),
    ] {
        let details = user.run_ok(&format!("--json models {name}")).last_json();
        assert_eq!(details["kind"], kind);
        assert!(
            all_models.lines().any(|line| line.parse::<Value>().is_ok_and(|it| it == details)),
            "{all_models}"
        );
        let expected = user.predict(name);
        assert_eq!(predicted_classes(&expected), ["high", "low"], "{name}");

        let mut server = RunningProcess::start(
            &mut user.command(&format!("--json serve {name} --listen 127.0.0.1:0")),
        );
        let event = server.wait_for("its address", |event| event["event"] == "serving");
        let address = event["address"].as_str();
        let csv_header = "content-type: text/csv\r\n";
        let response = send_http_request(
            address.expect("a text"),
            "POST /invocations",
            csv_header,
            INPUT_CSV.as_bytes(),
        );
        assert_eq!((response.0, response.1.trim()), (200, &*expected), "{name}");
        server.stop();

        let version = user.run_ok(&format!("--json register {name} --group all --alias {name}"));
        assert_eq!(version.last_json()["kind"], kind);
        user.run_ok(&format!("transform {name} --data new.csv --output {name}.csv"));
        let predictions =
            fs::read_to_string(user.work_dir.join(format!("{name}.csv"))).expect("written");
        let mut lines = predictions.lines().rev();
        let has_expected_classes =
            ["low", "high"].iter().all(|it| lines.next().is_some_and(|l| l.contains(it)));
        assert!(has_expected_classes, "{name}: {predictions}");

        let onnx_error = run(&mut user.command(&format!("export {name} --format onnx"))).stderr;
        assert!(
            onnx_error.lines().count() == 1 && onnx_error.contains("`--format files`"),
            "{onnx_error}"
        );
        user.run_ok(&format!("export all@{name} --format files --output {name}-files"));
        let export_dir = format!("./{name}-files");
        assert_eq!(user.predict(&export_dir), expected, "{name}");

        for (model, endpoint) in [(name, name), (&*export_dir, &export_dir[2..])] {
            user.run_ok(&format!("deploy {model}"));
            assert_eq!(user.predict(endpoint), expected, "{model}");
            let stderr = user.run_ok(&format!("logs {endpoint}")).stderr;
            assert_eq!(
                stderr.contains(&format!("`cluster logs @{name}`")),
                model == name,
                "{stderr}"
            );
            user.run_ok(&format!("stop {endpoint} --endpoint"));
        }
    }
}

#[test]
fn every_command_supports_every_model_kind() {
    let root = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&root.join("c"), 4, &[]);
    check_commands_for_all_model_kinds(&CliUser::new(root, "c"));
}

#[test]
fn every_command_supports_every_model_kind_with_roles_on_s3() {
    let Ok(address) = std::env::var("COHORT_MOTO_ADDRESS") else {
        return eprintln!(
            "SKIPPED: COHORT_MOTO_ADDRESS is not set: `bash tests/run` starts an S3 server"
        );
    };

    let root = &*new_scratch_dir();
    let bucket = format!("models-{}", std::process::id());
    put(&address, &format!("/{bucket}"), b"");
    let config = write_s3_config(root, &address, &bucket);
    let _cluster_process =
        cluster_up_with_slots(&root.join("c"), 4, &["--config", config.to_str().expect("UTF-8")]);
    let [admin, ann, bob, eve] = ["c", "ann", "bob", "eve"].map(|dir| CliUser::new(root, dir));

    // A project's jobs may run as a separate OS user, who needs access to these folders.
    for (folder, mode) in [(root, 0o755), (&*ann.work_dir, 0o777)] {
        fs::set_permissions(folder, fs::Permissions::from_mode(mode)).expect("opened");
    }

    admin.run_ok("user add ada --administrator");
    admin.run_ok(&format!("project add ours --folder {}", ann.work_dir.display()));
    admin.run_ok("project add theirs");
    for (name, user, role) in
        [("ann", &ann, "ours=member"), ("bob", &bob, "ours=viewer"), ("eve", &eve, "theirs=member")]
    {
        admin.run_ok(&format!("user add {name} --role {role} --without-roles"));
        let key = admin.run_ok(&format!("--json key create --user {name}")).last_json();
        login(&admin.cluster_dir, &user.cluster_dir, &key["key"]).expect_code(0);
    }

    admin.run_ok("roles on --strict=false");
    check_commands_for_all_model_kinds(&ann);

    // A viewer can try a model, but must opt in to running another user's code.
    let id = ann.log_models("fit", "fit model=one").remove(0);
    for model in ["fit", "trees"] {
        bob.assert_fails_with(
            &format!("predict {model} --input new.csv"),
            EXIT_DENIED,
            "code from the user `ann`",
        );
    }
    assert_eq!(bob.predict("fit --trust-code"), "one");
    assert_eq!(predicted_classes(&bob.predict("linear:1")), ["high", "low"]);
    bob.run_with_exit_code("deploy fit", EXIT_DENIED);

    // Registering another user's model does not make its code trusted.
    admin.run_ok("user add cy --role ours=member");
    let (cy, key) =
        (CliUser::new(root, "cy"), admin.run_ok("--json key create --user cy").last_json());
    login(&admin.cluster_dir, &cy.cluster_dir, &key["key"]).expect_code(0);
    for (line, model) in [
        ("register trees --group copied", "copied"),
        ("register fit --group kept", "kept"),
        ("combine linear copied --direct --name both", "both"),
    ] {
        cy.run_ok(line);
        cy.assert_fails_with(
            &format!("predict {model} --input new.csv"),
            EXIT_DENIED,
            "code from the user `ann`",
        );
    }
    assert_eq!(cy.predict("kept --trust-code"), "one");

    ann.run_ok("register trees --group own");
    assert_eq!(predicted_classes(&ann.predict("own")), ["high", "low"]);

    assert_eq!(eve.run_ok("models").stdout.trim(), "no models");
    for model in ["fit", &id, "runs:/fit/model"] {
        let export_output =
            run(&mut eve.command(&format!("export {model} --format files -o taken")));
        assert!(
            export_output.stderr.starts_with("error: ") && !eve.work_dir.join("taken").exists()
        );
    }
}
