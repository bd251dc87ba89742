//! Flows, from a raw table to the answer of an endpoint. `python/tests/flows` has their steps.

use std::fs;

use crate::common::{command, run, scratch, up};

const PIPELINE: &str = r#"
[steps.prepare]
flow = { file = "flow.toml", data = { source = "customers.csv.gz" } }
[steps.count.run]
command = "sh -c 'test $(wc -l <$CLUSTER_DATA_TEST) = 571'"
data = { test = "{steps.prepare.output}/test.csv" }
"#;

const WHOLE: &str = "name = 'customers'\nsource.uri = 'customers.csv.gz'\n";

#[test]
fn a_flow_with_a_mistake_is_refused() {
    let folder = &*scratch();
    let (dir, example) = (folder.join("cluster"), folder.join("flow"));
    run(command(&dir, &["example", "flow"]).current_dir(folder)).expect_code(0);
    let ask = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        run(command(&dir, &words).current_dir(&example))
    };
    for (change, expected) in [
        ("source.uri=postgresql://me:hunter2@127.0.0.1/shop", "cannot contain a password"),
        ("source.secret=PGPASSWORD", "--secret PGPASSWORD"),
        ("source.delimeter=;", "did you mean `delimiter`"),
        ("source.uri=data.csv --output .", "would write into its table `source`"),
    ] {
        let refused = ask(&format!("flow run flow.toml --set {change}")).expect_code(2).stderr;
        assert!(refused.contains(expected) && !refused.contains("hunter2"), "{refused}");
    }
}

#[test]
fn a_flow_prepares_the_training_data_and_the_requests() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let folder = &*scratch();
    let (dir, example) = (folder.join("cluster"), folder.join("flow"));
    run(command(&dir, &["example", "flow"]).current_dir(folder)).expect_code(0);
    let ask = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        run(command(&dir, &words).current_dir(&example))
    };
    let _up = up(&dir, &[]);
    let ran = ask("flow run flow.toml --output tables --json").expect_code(0).last_json();
    assert_eq!(ran["model"], "customers:1");
    ask("submit job.toml --follow").expect_code(0);
    ask("combine customers leaving --name both").expect_code(0);
    ask("deploy both").expect_code(0);

    // The first customer, as the source has it and as the flow has written it.
    let tables = ["train", "test"].map(|it| example.join(format!("tables/{it}.csv")));
    let tables = tables.map(|path| fs::read_to_string(path).expect("a table"));
    let answer = |model: &str, file: &str| {
        let answer = ask(&format!("predict {model} --input {file} --json")).expect_code(0);
        answer.last_json()["predictions"][0]["score"].as_f64().expect("a score")
    };
    let prepared = tables.iter().map(|text| {
        let row = text.lines().nth(1).and_then(|row| row.split_once(',')).expect("a row");
        fs::write(example.join("prepared.csv"), row.1).expect("written");
        answer("leaving", "prepared.csv")
    });
    let (prepared, raw) = (Vec::from_iter(prepared), answer("both", "customer.csv"));
    assert!(prepared.iter().any(|it| (it - raw).abs() < 1e-6), "{raw}, {prepared:?}");

    // A model with names gets the flow's columns by name, and with decimal points.
    let write = |name: &str, text: &str| fs::write(example.join(name), text).expect("written");
    write("pairs.csv", "a;b;label\n1,125;9;1\n9,5;1;5\n");
    write("pair.csv", "a;b\n1,125;9\n");
    let job = "name = 'near'\nalgorithm = 'knn'\nchannels.train.uri = 'pairs.csv'";
    write("near.toml", &format!("{job}\n[hyperparameters]\nk = 1\npredictor_type = 'regressor'"));
    ask("submit near.toml --follow").expect_code(0);
    for (name, columns) in [("swapped", "['b', 'a']"), ("short", "['b']")] {
        let step = format!("[[steps]]\ntype = 'select'\ncolumns = {columns}");
        write("pairs.toml", &format!("name = '{name}'\nsource.uri = 'pairs.csv'\n{step}"));
        ask(&format!("flow run pairs.toml --output {name}")).expect_code(0);
        ask(&format!("combine {name} near --name {name}-near")).expect_code(0);
    }
    let found = ask("predict swapped-near --input pair.csv --json").expect_code(0).last_json();
    assert_eq!(found["predictions"][0]["predicted_label"], 1.0, "{found}");
    let refused = ask("predict short-near --input pair.csv");
    assert!(refused.stderr.contains("do not fit together: the model needs `a`"), "{refused:?}");

    // A run without a split removes the earlier parts, but not one that the user has edited.
    let is_there = |name: &str| example.join("tables").join(name).exists();
    fs::write(example.join("whole.toml"), WHOLE).expect("written");
    fs::write(example.join("tables/test.csv"), "mine").expect("written");
    fs::write(example.join("tables/validation.csv"), "mine").expect("written");
    ask("flow run whole.toml --output tables").expect_code(0);
    let names = ["data.csv", "train.csv", "test.csv", "validation.csv"];
    assert_eq!(names.map(is_there), [true, false, true, true]);
    // Nor one that it reads.
    ask("flow run whole.toml --output tables --data source=tables/data.csv --set format=parquet")
        .expect_code(0);
    assert_eq!(["data.csv", "data.parquet"].map(is_there), [true, true]);

    fs::write(example.join("pipeline.toml"), PIPELINE).expect("written");
    ask("pipeline run pipeline.toml").expect_code(0);
}
