//! Cost, budgets, and the rules for old runs and models.

use serde_json::Value;

use crate::common::moto::{self, Moto};
use crate::common::{
    ask, ask_json, ask_line, eventually, http, scratch, status, up_with_config, up_with_slots,
};

#[test]
fn a_budget_holds_new_work_and_a_run_that_a_rule_deletes_keeps_its_cost() {
    let folder = &*scratch();
    // Each of the two slots costs 1 a second.
    let prices =
        "[worker]\nmarket = \"spot\"\nprice_per_hour = 7200\non_demand_price_per_hour = 28800\n";
    let (_up, dir) = up_with_config(folder, prices, 2);
    ask_line(&dir, "project add lab --budget 0.1 --budget-stops true").expect_code(0);
    ask_line(&dir, "run --project lab --name first --tag team=red -- sleep 0.2").expect_code(0);
    let paid =
        ask_json(&dir, &["job", "first"]).last_json()["status"]["cost"]["spot"]["paid"].as_f64();
    let paid = paid.expect("an amount");
    eventually("the budget is spent", || {
        ask_line(&dir, "get project lab").stdout.contains("has spent its budget of").then_some(())
    });
    ask_line(&dir, "run --project lab --name second --detach -- true").expect_code(0);
    let waiting = ask_json(&dir, &["queue"]).last_json();
    assert_eq!(waiting["waiting"][0]["cause"], "budget", "{waiting}");

    let tried = eventually("the run is old enough", || {
        let tried = ask_line(&dir, "cleanup --project lab --delete-runs-after 1s").expect_code(0);
        tried.stdout.contains("first").then_some(tried)
    });
    assert!(!tried.stdout.contains("second"), "{tried:?}");
    ask_line(&dir, "job first").expect_code(0);
    ask_line(&dir, "project set lab --delete-runs-after 1s").expect_code(0);
    eventually("the rule deletes it", || (ask_line(&dir, "job first").code != 0).then_some(()));
    let report =
        ask_json(&dir, &["cost", "--by", "project,tag:team", "--from", "2026-01"]).last_json();
    let line = &report["lines"][0];
    let is =
        |found: &Value, expected: f64| (found.as_f64().expect("a number") - expected).abs() < 1e-9;
    assert_eq!(line["group"], serde_json::json!(["lab", "red"]), "{report}");
    assert!(is(&line["paid"], paid) && is(&line["slot_seconds"], paid), "{paid}: {report}");
    assert!(is(&line["saved"], 3.0 * paid), "{paid}: {report}");

    ask_line(&dir, "project set lab --budget-stops false --delete-runs-after none").expect_code(0);
    let warned = ask_line(&dir, "run --project lab -- sleep 0.5").expect_code(0);
    assert!(warned.stderr.contains("warning: project `lab` has spent"), "{warned:?}");
    eventually("it starts", || (status(&dir, "second")["phase"] == "succeeded").then_some(()));
    let refused = ask_line(&dir, "cost --from 31.12.2026").expect_code(2);
    assert!(refused.stderr.contains("is not a day"), "{refused:?}");
}

#[test]
fn the_files_of_an_old_model_move_to_another_storage_class_and_stay_readable() {
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    server.make_bucket("store");
    let (config, dir) = (moto::config(folder, &server.address, "store"), folder.join("cluster"));
    let _up = up_with_slots(&dir, 1, &["--config", config.to_str().expect("UTF-8")]);
    let program =
        "for to in $CLUSTER_MODEL_DIR $CLUSTER_OUTPUT_DIR; do seq 100000 > $to/numbers; done";
    ask(&dir, &["run", "--name", "old", "--", "sh", "-c", program]).expect_code(0);
    ask_line(&dir, "project set default --move-after 1s --storage-class STANDARD_IA")
        .expect_code(0);
    eventually("the model is moved", || {
        ask_line(&dir, "tag old:1 --kind model").stdout.contains("STANDARD_IA").then_some(())
    });
    let signed = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                  SignedHeaders=host, Signature=00\r\n";
    let classes = |prefix: &str| {
        let request = format!("GET /store?list-type=2&prefix=prefix/jobs/old/{prefix}/");
        http(&server.address, &request, signed, b"").1.matches(">STANDARD_IA<").count()
    };
    assert_eq!((classes("model"), classes("files")), (1, 0), "the model refers to its run");
    let copy = folder.join("copy");
    ask(&dir, &["export", "old:1", "--format", "files", "--output", copy.to_str().expect("UTF-8")])
        .expect_code(0);
    let numbers = std::fs::read_to_string(copy.join("numbers")).expect("exported");
    assert_eq!(numbers.lines().last(), Some("100000"));
}
