//! Tests flows (declarative data preparation) end to end, from a raw table to an endpoint's
//! response. The individual steps are tested in `python/tests/flows`.

use std::fs;

use crate::common::{build_cli_command, cluster_up, new_scratch_dir, run};

const PIPELINE: &str = r#"
[steps.prepare]
flow = { file = "flow.toml", data = { source = "customers.csv.gz" } }
[steps.count.run]
command = "sh -c 'test $(wc -l <$CLUSTER_DATA_TEST) = 571'"
data = { test = "{steps.prepare.output}/test.csv" }
"#;

const FLOW_WITHOUT_SPLIT: &str = "name = 'customers'\nsource.uri = 'customers.csv.gz'\n";

#[test]
fn an_invalid_flow_is_rejected() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let example_dir = folder.join("flow");
    run(build_cli_command(&dir, &["example", "flow"]).current_dir(folder)).expect_code(0);
    let run_cli = |line: &str| {
        let args: Vec<_> = line.split(' ').collect();
        run(build_cli_command(&dir, &args).current_dir(&example_dir))
    };

    for (setting, expected) in [
        ("source.uri=postgresql://me:hunter2@127.0.0.1/shop", "cannot contain a password"),
        ("source.secret=PGPASSWORD", "--secret PGPASSWORD"),
        ("source.delimeter=;", "did you mean `delimiter`"),
        ("source.uri=data.csv --output .", "would write into its input table `source`"),
    ] {
        let stderr = run_cli(&format!("flow run flow.toml --set {setting}")).expect_code(2).stderr;
        assert!(stderr.contains(expected) && !stderr.contains("hunter2"), "{stderr}");
    }
}

#[test]
fn a_flow_prepares_the_training_data_and_the_requests() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let example_dir = folder.join("flow");
    run(build_cli_command(&dir, &["example", "flow"]).current_dir(folder)).expect_code(0);
    let run_cli = |line: &str| {
        let args: Vec<_> = line.split(' ').collect();
        run(build_cli_command(&dir, &args).current_dir(&example_dir))
    };

    let _cluster = cluster_up(&dir, &[]);
    let flow_result =
        run_cli("flow run flow.toml --output tables --json").expect_code(0).last_json();
    assert_eq!(flow_result["model"], "customers:1");
    run_cli("submit job.toml --follow").expect_code(0);
    run_cli("combine customers leaving --name both").expect_code(0);
    run_cli("deploy both").expect_code(0);

    // The first customer must get the same score from its raw row as from its prepared row. The
    // split may put that row first in either table, so both are scored.
    let table_paths = ["train", "test"].map(|it| example_dir.join(format!("tables/{it}.csv")));
    let tables = table_paths.map(|path| fs::read_to_string(path).expect("a table"));
    let predict_score = |model: &str, file: &str| {
        let output = run_cli(&format!("predict {model} --input {file} --json")).expect_code(0);
        output.last_json()["predictions"][0]["score"].as_f64().expect("a score")
    };
    let prepared_scores = tables.iter().map(|text| {
        let row = text.lines().nth(1).and_then(|row| row.split_once(',')).expect("a row");
        fs::write(example_dir.join("prepared.csv"), row.1).expect("written");
        predict_score("leaving", "prepared.csv")
    });
    let prepared_scores = Vec::from_iter(prepared_scores);
    let raw_score = predict_score("both", "customer.csv");
    assert!(
        prepared_scores.iter().any(|it| (it - raw_score).abs() < 1e-6),
        "{raw_score}, {prepared_scores:?}"
    );

    // A model with named features receives the flow's columns by name, with decimal commas
    // converted to points.
    let write = |name: &str, text: &str| fs::write(example_dir.join(name), text).expect("written");
    write("pairs.csv", "a;b;label\n1,125;9;1\n9,5;1;5\n");
    write("pair.csv", "a;b\n1,125;9\n");
    let job = "name = 'near'\nalgorithm = 'knn'\nchannels.train.uri = 'pairs.csv'";
    write("near.toml", &format!("{job}\n[hyperparameters]\nk = 1\npredictor_type = 'regressor'"));
    run_cli("submit near.toml --follow").expect_code(0);

    for (name, columns) in [("swapped", "['b', 'a']"), ("short", "['b']")] {
        let step = format!("[[steps]]\ntype = 'select'\ncolumns = {columns}");
        write("pairs.toml", &format!("name = '{name}'\nsource.uri = 'pairs.csv'\n{step}"));
        run_cli(&format!("flow run pairs.toml --output {name}")).expect_code(0);
        run_cli(&format!("combine {name} near --name {name}-near")).expect_code(0);
    }

    let response =
        run_cli("predict swapped-near --input pair.csv --json").expect_code(0).last_json();
    assert_eq!(response["predictions"][0]["predicted_label"], 1.0, "{response}");
    let rejection = run_cli("predict short-near --input pair.csv");
    assert!(rejection.stderr.contains("are incompatible: the model needs `a`"), "{rejection:?}");

    // A run without a split deletes the earlier split files, except those that the user has edited.
    let table_exists = |name: &str| example_dir.join("tables").join(name).exists();
    fs::write(example_dir.join("whole.toml"), FLOW_WITHOUT_SPLIT).expect("written");
    fs::write(example_dir.join("tables/test.csv"), "mine").expect("written");
    fs::write(example_dir.join("tables/validation.csv"), "mine").expect("written");
    run_cli("flow run whole.toml --output tables").expect_code(0);
    let names = ["data.csv", "train.csv", "test.csv", "validation.csv"];
    assert_eq!(names.map(table_exists), [true, false, true, true]);

    // A file that the run reads as input is not deleted either.
    run_cli(
        "flow run whole.toml --output tables --data source=tables/data.csv --set format=parquet",
    )
    .expect_code(0);
    assert_eq!(["data.csv", "data.parquet"].map(table_exists), [true, true]);

    // An input that is named through a symlink is neither deleted nor overwritten.
    std::os::unix::fs::symlink("tables", example_dir.join("link")).expect("linked");
    run_cli("flow run whole.toml --output tables --data source=link/data.parquet").expect_code(0);
    assert!(table_exists("data.parquet"));
    fs::create_dir_all(example_dir.join("linked/part")).expect("created");
    std::os::unix::fs::symlink("../../tables/data.csv", example_dir.join("linked/part/rows.csv"))
        .expect("linked");
    for paths in [
        "tables --data source=link/data.csv",
        "link --data source=tables",
        "tables --data source=linked",
    ] {
        let rejection = run_cli(&format!("flow run whole.toml --output {paths}"));
        assert!(
            rejection.stderr.contains("would write into its input table `source`"),
            "{rejection:?}"
        );
    }

    fs::write(example_dir.join("pipeline.toml"), PIPELINE).expect("written");
    run_cli("pipeline run pipeline.toml").expect_code(0);
}
