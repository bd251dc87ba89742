//! Tests cost reports, budgets, and retention rules for old runs and models.

use serde_json::Value;

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    cluster_up_with_config, cluster_up_with_slots, eventually, fetch_job_status, invoke_cli,
    invoke_cli_json, invoke_cli_line, new_scratch_dir, send_http_request,
};

#[test]
fn an_exhausted_budget_blocks_new_work_and_deleted_runs_keep_their_cost() {
    let folder = &*new_scratch_dir();
    // Each of the two slots costs 1 per second.
    let prices =
        "[worker]\nmarket = \"spot\"\nprice_per_hour = 7200\non_demand_price_per_hour = 28800\n";
    let (_cluster, dir) = cluster_up_with_config(folder, prices, 2);

    invoke_cli_line(&dir, "project add lab --budget 0.1 --budget-stops true").expect_code(0);
    invoke_cli_line(&dir, "run --project lab --name first --tag team=red -- sleep 0.2")
        .expect_code(0);
    let first_run_cost =
        invoke_cli_json(&dir, &["job", "first"]).last_json()["status"]["cost"]["spot"]["paid"]
            .as_f64();
    let first_run_cost = first_run_cost.expect("an amount");

    eventually("the budget is spent", || {
        invoke_cli_line(&dir, "get project lab")
            .stdout
            .contains("has spent its budget of")
            .then_some(())
    });
    invoke_cli_line(&dir, "run --project lab --name second --detach -- true").expect_code(0);
    let queue = invoke_cli_json(&dir, &["queue"]).last_json();
    assert_eq!(queue["waiting"][0]["cause"], "budget", "{queue}");

    let dry_run = eventually("the run is old enough", || {
        let dry_run =
            invoke_cli_line(&dir, "cleanup --project lab --delete-runs-after 1s").expect_code(0);
        dry_run.stdout.contains("first").then_some(dry_run)
    });
    assert!(!dry_run.stdout.contains("second"), "{dry_run:?}");
    invoke_cli_line(&dir, "job first").expect_code(0);

    invoke_cli_line(&dir, "project set lab --delete-runs-after 1s").expect_code(0);
    eventually("the rule deletes it", || {
        (invoke_cli_line(&dir, "job first").code != 0).then_some(())
    });

    let report = invoke_cli_json(&dir, &["cost", "--by", "project,tag:team", "--from", "2026-01"])
        .last_json();
    let line = &report["lines"][0];
    let is_close = |actual: &Value, expected: f64| {
        (actual.as_f64().expect("a number") - expected).abs() < 1e-9
    };
    assert_eq!(line["group"], serde_json::json!(["lab", "red"]), "{report}");
    assert!(
        is_close(&line["paid"], first_run_cost) && is_close(&line["slot_seconds"], first_run_cost),
        "{first_run_cost}: {report}"
    );
    // The on-demand price is four times the spot price.
    assert!(is_close(&line["saved"], 3.0 * first_run_cost), "{first_run_cost}: {report}");

    invoke_cli_line(&dir, "project set lab --budget-stops false --delete-runs-after none")
        .expect_code(0);
    let over_budget_run = invoke_cli_line(&dir, "run --project lab -- sleep 0.5").expect_code(0);
    assert!(
        over_budget_run.stderr.contains("warning: project `lab` has spent"),
        "{over_budget_run:?}"
    );
    eventually("it starts", || {
        (fetch_job_status(&dir, "second")["phase"] == "succeeded").then_some(())
    });

    let rejection = invoke_cli_line(&dir, "cost --from 31.12.2026").expect_code(2);
    assert!(rejection.stderr.contains("is not a valid date"), "{rejection:?}");
}

#[test]
fn the_files_of_an_old_model_move_to_another_storage_class_and_stay_readable() {
    let Some(server) = MockS3Server::start() else { return };
    let folder = &*new_scratch_dir();
    server.create_bucket("store");
    let config = moto::write_s3_config(folder, &server.address, "store");
    let dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--config", config.to_str().expect("UTF-8")]);

    let script =
        "for to in $CLUSTER_MODEL_DIR $CLUSTER_OUTPUT_DIR; do seq 100000 > $to/numbers; done";
    invoke_cli(&dir, &["run", "--name", "old", "--", "sh", "-c", script]).expect_code(0);
    invoke_cli_line(&dir, "project set default --move-after 1s --storage-class STANDARD_IA")
        .expect_code(0);
    eventually("the model is moved", || {
        invoke_cli_line(&dir, "tag old:1 --kind model").stdout.contains("STANDARD_IA").then_some(())
    });

    let authorization = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                  SignedHeaders=host, Signature=00\r\n";
    let count_moved_objects = |prefix: &str| {
        let request = format!("GET /store?list-type=2&prefix=prefix/jobs/old/{prefix}/");
        send_http_request(&server.address, &request, authorization, b"")
            .1
            .matches(">STANDARD_IA<")
            .count()
    };
    assert_eq!(
        (count_moved_objects("model"), count_moved_objects("files")),
        (1, 0),
        "the model refers to its run"
    );

    let export_dir = folder.join("copy");
    invoke_cli(
        &dir,
        &["export", "old:1", "--format", "files", "--output", export_dir.to_str().expect("UTF-8")],
    )
    .expect_code(0);
    let numbers = std::fs::read_to_string(export_dir.join("numbers")).expect("exported");
    assert_eq!(numbers.lines().last(), Some("100000"));
}
