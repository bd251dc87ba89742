//! What an installed program offers without a checkout: examples, completions and manual pages.

use std::fs;
use std::process::Command;

use crate::common::{cluster, command, eventually, run, scratch, up};
use crate::console::page;

#[test]
fn every_listed_example_is_written() {
    let folder = &*scratch();
    let listed = run(cluster().args(["example", "--json"])).expect_code(0).stdout;
    for line in listed.lines() {
        let example: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let name = example["name"].as_str().expect("a name");
        let written = run(cluster().current_dir(folder).args(["example", name, "--json"]));
        for file in written.expect_code(0).last_json()["files"].as_array().expect("files") {
            let path = folder.join(name).join(file.as_str().expect("a path"));
            let bytes = fs::read(&path).expect("written");
            let text = String::from_utf8_lossy(&bytes);
            assert!(!text.contains("examples/"), "{path:?} needs a checkout");
        }
    }
    let unknown = run(cluster().args(["example", "digit"])).expect_code(2);
    assert!(unknown.stderr.contains("digits"), "{unknown:?}");
}

#[test]
fn the_folder_of_an_example_does_not_hide_its_model_and_endpoint() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let up = up(&dir, &[]);
    let ask = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        run(command(&dir, &words).current_dir(folder)).expect_code(0)
    };
    let predict = || ask("predict digits --input digits/sample.json --json").last_json();
    ask("example digits");
    ask("submit digits/job.toml --follow --set stop.max_steps=2 --set resources.ranks=1");
    let of_the_model = predict();
    ask("deploy digits");
    assert!(of_the_model["label"].is_string(), "{of_the_model}");
    assert_eq!(predict()["label"], of_the_model["label"]);
    up.stop();
}

#[test]
fn churn_goes_from_data_to_an_approved_endpoint_and_back() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let ask = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        run(command(&dir, &words).current_dir(folder))
    };
    ask("example churn").expect_code(0);
    let file = folder.join("churn/pipeline.toml");
    let text = fs::read_to_string(&file).expect("there").replace("trials = 12", "trials = 2");
    fs::write(file, text.replace("= 0.95", "= 0.9").replace("10s", "1s")).expect("written");
    let start = "pipeline run churn/pipeline.toml";
    let first = ask(&format!("{start} --json")).expect_code(0).last_json();
    let scores = fs::read_to_string(folder.join("churn/scores/batch.csv.out")).expect("scores");
    assert_eq!(scores.lines().count(), 570);
    let answer = ask("predict churn --input churn/customer.csv").expect_code(0).stdout;
    assert!(answer.trim().parse::<f64>().is_ok_and(|it| it < 0.2), "this one has stayed: {answer}");

    let lineage = ask("lineage churn").expect_code(0).stdout;
    assert!(lineage.contains("model churn:1") && lineage.contains("customers.csv.gz"), "{lineage}");
    assert!(page(&dir, "/lineage?kind=endpoint&id=churn").contains("customers.csv.gz"));
    let graph =
        page(&dir, &format!("/records/pipeline-run/{}", first["run"].as_str().expect("id")));
    assert_eq!(graph.matches("class=\"node succeeded\"").count(), 9, "{graph}");

    // The calls get longer. The monitor says so, and the pipeline replaces the model.
    let url = ask("--json deploy churn").expect_code(0).last_json()["url"].clone();
    let mut traffic = Command::new("python3");
    traffic.arg(folder.join("churn/traffic.py")).args(["--drift", "--requests=300", "--rate=1e4"]);
    run(traffic.arg("--url").arg(url.as_str().expect("a URL"))).expect_code(0);
    let report = ask("monitor run churn").expect_code(0).stdout;
    assert!(report.contains("Seconds of Use") && !report.contains("Frequency of use"), "{report}");
    let second = eventually("the run that the alarm starts", || {
        let runs = ask("--json get pipeline-run").stdout;
        let mut all =
            runs.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
        all.find(|run| run["id"] != first["run"])
    });
    ask(&format!("follow {}", second["id"].as_str().expect("an id"))).expect_code(0);
    let endpoint = ask("--json get endpoint churn").last_json();
    assert_eq!(endpoint["status"]["variants"][0]["spec"]["model"], "churn:2");

    let refused = ask(&format!("{start} -p least_auc=0.9999")).expect_code(7).stderr;
    assert!(refused.contains("train: cached") && refused.contains("at least 0.9999"), "{refused}");
}

#[test]
fn an_example_overwrites_nothing() {
    let folder = &*scratch();
    fs::write(folder.join("sample.json"), "mine").expect("written");
    run(cluster().args(["example", "digits", "--output"]).arg(folder)).expect_code(4);
    assert_eq!(fs::read_to_string(folder.join("sample.json")).expect("there"), "mine");
    assert_eq!(fs::read_dir(folder).expect("there").count(), 1);
}

#[test]
fn bash_completes_flags_and_commands_have_manual_pages() {
    let folder = &*scratch();
    let script = run(cluster().args(["completions", "bash"])).expect_code(0).stdout;
    fs::write(folder.join("script"), script).expect("written");
    let complete = "source ./script; COMP_WORDS=(cluster submit --loc); COMP_CWORD=2; \
                    _cluster cluster --loc submit; echo $COMPREPLY";
    let completed = run(Command::new("bash").current_dir(folder).args(["-c", complete]));
    assert_eq!(completed.stdout.trim(), "--local");

    run(cluster().args(["manual", "--output"]).arg(folder)).expect_code(0);
    assert!(folder.join("cluster-checkpoint-verify.1").exists());
    assert!(!folder.join("cluster-rank.1").exists(), "a hidden command");
}
