//! Tests filtering, paging and watching lists of live and archived records.

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::common::{
    cluster_up_with_config, invoke_cli, invoke_cli_json, json_lines, new_scratch_dir, spawn_cli,
};

#[test]
fn runs_are_filtered_sorted_paged_and_watched() {
    let folder = &*new_scratch_dir();
    let (cluster, dir) =
        cluster_up_with_config(folder, "[coordinator]\narchive_after = \"1s\"\n", 2);
    let run_ok = |args: &[&str]| invoke_cli(&dir, args).expect_code(0).stdout;
    let run_json = |args: &[&str]| -> Vec<Value> {
        let lines = invoke_cli_json(&dir, args).expect_code(0).stdout;
        json_lines(&lines)
    };
    let job_names = |args: &[&str]| {
        let jobs = run_json(&[&["jobs", "--all"], args].concat());
        Vec::from_iter(jobs.iter().filter_map(|record| record["name"].as_str())).join(" ")
    };
    let script = "echo \"{\\\"score\\\": $SCORE}\" > $CLUSTER_METRICS_FILE; echo > $CLUSTER_MODEL_DIR/weights";
    let run_job = |name: &str, learning_rate: &str, score: &str| {
        let score = format!("SCORE={score}");
        run_ok(&[
            "run",
            "--name",
            name,
            "--env",
            &score,
            "--",
            "sh",
            "-c",
            script,
            "--epochs",
            "3",
            "--lr",
            learning_rate,
        ]);
    };

    run_job("ten", "1e-3", "10");
    let mut watch =
        spawn_cli(&dir, &["jobs", "--watch", "--json", "--filter", "metrics.score > 1"]);
    watch.wait_for("the list", |record| record["name"] == "ten");
    run_job("small", "0.1", "0.5");
    run_job("nan", "0.001", "NaN");
    run_job("nine", "0.003", "9");
    watch.wait_for("a new run", |record| {
        record["name"] == "nine" && record["status"]["phase"] == "succeeded"
    });

    assert_eq!(job_names(&["--sort", "score"]), "small nine ten nan");
    assert_eq!(job_names(&["--sort", "-score"]), "ten nine small nan");
    assert_eq!(
        job_names(&["--filter", "metrics.score > 0.9 and hyperparameters.lr < 0.002"]),
        "ten"
    );
    assert_eq!(job_names(&["--filter", "hyperparameters.lr = 0.001", "--sort", "name"]), "nan ten");

    let table = run_ok(&["jobs", "--all"]);
    assert!(
        table.contains("lr=0.003") && table.contains("nine:1") && !table.contains("epochs="),
        "{table}"
    );
    let models = run_ok(&["get", "model", "--filter", "name in (nine, ten)"]);
    assert!(models.contains("ten:1") && !models.contains("small"), "{models}");
    assert_eq!(run_json(&["get", "command", "nine"])[0]["state"], "succeeded");

    let page = run_json(&["jobs", "--all", "--sort", "score", "--limit", "2"]);
    let cursor = page[2]["cursor"].as_str().expect("a cursor");
    run_ok(&["delete", "nine", "small"]);
    assert_eq!(watch.wait_for("a deletion", |record| record["deleted"] == true)["id"], "nine");
    assert!(
        !watch
            .lines_read()
            .iter()
            .any(|line| line.contains("\"small\"") || line.contains("\"nan\""))
    );
    watch.kill();

    // A lagging watch prints the state in which a record stopped matching the filter.
    run_ok(&["tag", "ten", "stage=1"]);
    let mut watch = spawn_cli(&dir, &["get", "command", "--watch", "--json", "--tag", "stage=1"]);
    watch.wait_for("the list", |record| record["id"] == "ten");
    run_ok(&["tag", "ten", "watched=yes"]);
    watch.wait_for("a change", |record| record["tags"]["watched"] == "yes");

    watch.signal(Signal::SIGSTOP);
    run_ok(&["tag", "ten", "other=1"]);
    run_ok(&["tag", "ten", "stage=2"]);
    watch.signal(Signal::SIGCONT);
    watch.wait_for("its last state", |record| record["tags"]["stage"] == "2");
    watch.kill();

    for (args, message) in [
        (&["--filter", "stat = failed"][..], "unknown field `stat`; did you mean `state`?"),
        (&["--filter", "metrics.scor > 1"], "did you mean `metrics.score`?"),
        (&["--filter", "state failed"], "found `failed` at character 7, expected ="),
        (&["--sort", "name", "--cursor", cursor], "the cursor is stale"),
    ] {
        let stderr = invoke_cli(&dir, &[&["jobs", "--all"], args].concat()).expect_code(2).stderr;
        assert!(stderr.contains(message) && stderr.lines().count() == 1, "{stderr}");
    }

    // The index is only a cache, and a cursor does not depend on it.
    cluster.stop();
    std::fs::write(dir.join("raft/n1/index.sqlite"), "damaged".repeat(100)).expect("written");
    assert_eq!(job_names(&["--sort", "score", "--cursor", cursor]), "ten nan");
}
