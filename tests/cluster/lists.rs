//! Lists with filters, pages and watches, on records that are live and archived.

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::common::{ask, ask_json, json_lines, scratch, start, up_with_config};

#[test]
fn runs_are_filtered_sorted_paged_and_watched() {
    let folder = &*scratch();
    let (up, dir) = up_with_config(folder, "[coordinator]\narchive_after = \"1s\"\n", 2);
    let told = |args: &[&str]| ask(&dir, args).expect_code(0).stdout;
    let documents = |args: &[&str]| -> Vec<Value> {
        let lines = ask_json(&dir, args).expect_code(0).stdout;
        json_lines(&lines)
    };
    let names = |args: &[&str]| {
        let all = documents(&[&["jobs", "--all"], args].concat());
        Vec::from_iter(all.iter().filter_map(|one| one["name"].as_str())).join(" ")
    };
    let program = "echo \"{\\\"score\\\": $SCORE}\" > $CLUSTER_METRICS_FILE; echo > $CLUSTER_MODEL_DIR/weights";
    let run = |name: &str, rate: &str, score: &str| {
        let score = format!("SCORE={score}");
        told(&[
            "run", "--name", name, "--env", &score, "--", "sh", "-c", program, "--epochs", "3",
            "--lr", rate,
        ]);
    };
    run("ten", "1e-3", "10");
    let mut watch = start(&dir, &["jobs", "--watch", "--json", "--filter", "metrics.score > 1"]);
    watch.wait_for("the list", |one| one["name"] == "ten");
    run("small", "0.1", "0.5");
    run("nan", "0.001", "NaN");
    run("nine", "0.003", "9");
    watch.wait_for("a new run", |one| {
        one["name"] == "nine" && one["status"]["phase"] == "succeeded"
    });

    assert_eq!(names(&["--sort", "score"]), "small nine ten nan");
    assert_eq!(names(&["--sort", "-score"]), "ten nine small nan");
    assert_eq!(names(&["--filter", "metrics.score > 0.9 and hyperparameters.lr < 0.002"]), "ten");
    assert_eq!(names(&["--filter", "hyperparameters.lr = 0.001", "--sort", "name"]), "nan ten");
    let table = told(&["jobs", "--all"]);
    assert!(
        table.contains("lr=0.003") && table.contains("nine:1") && !table.contains("epochs="),
        "{table}"
    );
    let models = told(&["get", "model", "--filter", "name in (nine, ten)"]);
    assert!(models.contains("ten:1") && !models.contains("small"), "{models}");
    assert_eq!(documents(&["get", "command", "nine"])[0]["state"], "succeeded");

    let page = documents(&["jobs", "--all", "--sort", "score", "--limit", "2"]);
    let cursor = page[2]["cursor"].as_str().expect("a cursor");
    told(&["delete", "nine", "small"]);
    assert_eq!(watch.wait_for("a deletion", |one| one["deleted"] == true)["id"], "nine");
    assert!(
        !watch.seen().iter().any(|line| line.contains("\"small\"") || line.contains("\"nan\""))
    );
    watch.kill();

    // A watch that lags prints the state with which a record has left the list.
    told(&["tag", "ten", "stage=1"]);
    let mut watch = start(&dir, &["get", "command", "--watch", "--json", "--tag", "stage=1"]);
    watch.wait_for("the list", |one| one["id"] == "ten");
    told(&["tag", "ten", "watched=yes"]);
    watch.wait_for("a change", |one| one["tags"]["watched"] == "yes");
    watch.signal(Signal::SIGSTOP);
    told(&["tag", "ten", "other=1"]);
    told(&["tag", "ten", "stage=2"]);
    watch.signal(Signal::SIGCONT);
    watch.wait_for("its last state", |one| one["tags"]["stage"] == "2");
    watch.kill();

    for (args, message) in [
        (&["--filter", "stat = failed"][..], "unknown field `stat`; did you mean `state`?"),
        (&["--filter", "metrics.scor > 1"], "did you mean `metrics.score`?"),
        (&["--filter", "state failed"], "found `failed` at character 7, expected ="),
        (&["--sort", "name", "--cursor", cursor], "the cursor is stale"),
    ] {
        let refused = ask(&dir, &[&["jobs", "--all"], args].concat()).expect_code(2).stderr;
        assert!(refused.contains(message) && refused.lines().count() == 1, "{refused}");
    }

    // The index is only a cache, and a cursor does not depend on it.
    up.stop();
    std::fs::write(dir.join("raft/n1/index.sqlite"), "damaged".repeat(100)).expect("written");
    assert_eq!(names(&["--sort", "score", "--cursor", cursor]), "ten nan");
}
