//! Tests what the installed binary provides without a checkout: examples, shell completions and man
//! pages.

use std::fs;
use std::process::Command;

use crate::common::{
    build_cli_command, cluster_binary, cluster_up, eventually, new_scratch_dir, run,
};
use crate::console::fetch_console_page;

#[test]
fn every_listed_example_is_written() {
    let folder = &*new_scratch_dir();
    let listing = run(cluster_binary().args(["example", "--json"])).expect_code(0).stdout;
    for line in listing.lines() {
        let example: serde_json::Value = serde_json::from_str(line).expect("JSON");
        let name = example["name"].as_str().expect("a name");
        let output = run(cluster_binary().current_dir(folder).args(["example", name, "--json"]));
        for file in output.expect_code(0).last_json()["files"].as_array().expect("files") {
            let path = folder.join(name).join(file.as_str().expect("a path"));
            let bytes = fs::read(&path).expect("written");
            let text = String::from_utf8_lossy(&bytes);
            assert!(!text.contains("examples/"), "{path:?} needs a checkout");
        }
    }

    let unknown_example_error = run(cluster_binary().args(["example", "digit"])).expect_code(2);
    assert!(unknown_example_error.stderr.contains("digits"), "{unknown_example_error:?}");
}

#[test]
fn an_example_folder_does_not_shadow_its_model_or_endpoint() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let running_cluster = cluster_up(&dir, &[]);
    let run_cli = |line: &str| {
        let args: Vec<_> = line.split(' ').collect();
        run(build_cli_command(&dir, &args).current_dir(folder)).expect_code(0)
    };
    let predict = || run_cli("predict digits --input digits/sample.json --json").last_json();

    run_cli("example digits");
    run_cli("submit digits/job.toml --follow --set stop.max_steps=2 --set resources.ranks=1");
    let model_prediction = predict();
    run_cli("deploy digits");
    assert!(model_prediction["label"].is_string(), "{model_prediction}");
    assert_eq!(predict()["label"], model_prediction["label"]);

    let stderr = run_cli("recommend digits --detach").stderr;
    assert!(stderr.contains("a black image of 8 x 8 pixels"), "{stderr}");
    running_cluster.stop();
}

#[test]
fn the_churn_example_trains_deploys_and_retrains_on_drift() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let run_cli = |line: &str| {
        let args: Vec<_> = line.split(' ').collect();
        run(build_cli_command(&dir, &args).current_dir(folder))
    };

    run_cli("example churn").expect_code(0);
    let file = folder.join("churn/pipeline.toml");
    let text = fs::read_to_string(&file).expect("there").replace("trials = 12", "trials = 2");
    // Lower the quality threshold and shorten the interval, to keep the test fast.
    fs::write(file, text.replace("= 0.95", "= 0.9").replace("10s", "1s")).expect("written");

    let pipeline_command = "pipeline run churn/pipeline.toml";
    let first_run = run_cli(&format!("{pipeline_command} --json")).expect_code(0).last_json();
    let scores = fs::read_to_string(folder.join("churn/scores/batch.csv.out")).expect("scores");
    assert_eq!(scores.lines().count(), 570);
    let prediction = run_cli("predict churn --input churn/customer.csv").expect_code(0).stdout;
    assert!(
        prediction.trim().parse::<f64>().is_ok_and(|it| it < 0.2),
        "this one has stayed: {prediction}"
    );

    let lineage = run_cli("lineage churn").expect_code(0).stdout;
    assert!(lineage.contains("model churn:1") && lineage.contains("customers.csv.gz"), "{lineage}");
    assert!(
        fetch_console_page(&dir, "/lineage?kind=endpoint&id=churn").contains("customers.csv.gz")
    );
    let graph = fetch_console_page(
        &dir,
        &format!("/records/pipeline-run/{}", first_run["run"].as_str().expect("id")),
    );
    assert_eq!(graph.matches("class=\"node succeeded\"").count(), 9, "{graph}");

    // Simulate drift toward longer phone calls. The monitor reports it, and the pipeline replaces
    // the model.
    let url = run_cli("--json deploy churn").expect_code(0).last_json()["url"].clone();
    let mut traffic = Command::new("python3");
    traffic.arg(folder.join("churn/traffic.py")).args(["--drift", "--requests=300", "--rate=1e4"]);
    run(traffic.arg("--url").arg(url.as_str().expect("a URL"))).expect_code(0);
    let report = run_cli("monitor run churn").expect_code(0).stdout;
    assert!(report.contains("Seconds of Use") && !report.contains("Frequency of use"), "{report}");

    let second_run = eventually("the run that the alarm starts", || {
        let runs = run_cli("--json get pipeline-run").stdout;
        let mut parsed_runs =
            runs.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
        parsed_runs.find(|run| run["id"] != first_run["run"])
    });
    run_cli(&format!("follow {}", second_run["id"].as_str().expect("an id"))).expect_code(0);
    let endpoint = run_cli("--json get endpoint churn").last_json();
    assert_eq!(endpoint["status"]["variants"][0]["spec"]["model"], "churn:2");

    let rejection =
        run_cli(&format!("{pipeline_command} -p least_auc=0.9999")).expect_code(7).stderr;
    assert!(
        rejection.contains("train: cached") && rejection.contains("at least 0.9999"),
        "{rejection}"
    );
}

#[test]
fn an_example_overwrites_nothing() {
    let folder = &*new_scratch_dir();
    fs::write(folder.join("sample.json"), "mine").expect("written");
    run(cluster_binary().args(["example", "digits", "--output"]).arg(folder)).expect_code(4);
    assert_eq!(fs::read_to_string(folder.join("sample.json")).expect("there"), "mine");
    assert_eq!(fs::read_dir(folder).expect("there").count(), 1);
}

#[test]
fn bash_completes_flags_and_commands_have_manual_pages() {
    let folder = &*new_scratch_dir();
    let script = run(cluster_binary().args(["completions", "bash"])).expect_code(0).stdout;
    fs::write(folder.join("script"), script).expect("written");
    let completion_script = "source ./script; COMP_WORDS=(cluster submit --loc); COMP_CWORD=2; \
                    _cluster cluster --loc submit; echo $COMPREPLY";
    let completion = run(Command::new("bash").current_dir(folder).args(["-c", completion_script]));
    assert_eq!(completion.stdout.trim(), "--local");

    run(cluster_binary().args(["manual", "--output"]).arg(folder)).expect_code(0);
    assert!(folder.join("cluster-checkpoint-verify.1").exists());
    assert!(!folder.join("cluster-rank.1").exists(), "a hidden command");
}
