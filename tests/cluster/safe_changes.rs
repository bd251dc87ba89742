//! Tests canary deployments, shadow deployments and alarms on one endpoint.

use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    cluster_up_with_slots, eventually, invoke_cli_json, new_scratch_dir, send_http_request,
    spawn_cli,
};

/// Creates the next version of the model `web`, which responds with the value of a Python
/// expression.
fn create_model_version(cluster_dir: &Path, expression: &str) {
    let script = format!(
        "cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    x = int(body)
    return str({expression}), 'text/csv'
END"
    );
    invoke_cli_json(cluster_dir, &["run", "--name", "web", "--", "sh", "-c", &script])
        .expect_code(0);
}

#[test]
fn a_bad_canary_gets_only_its_traffic_share_and_shadow_responses_never_reach_clients() {
    let folder = new_scratch_dir();
    let cluster_dir = &folder.join("c");
    let _cluster_process = cluster_up_with_slots(cluster_dir, 4, &[]);
    let run_cli = |line: &str| invoke_cli_json(cluster_dir, &line.split(' ').collect::<Vec<_>>());

    create_model_version(cluster_dir, "x / 2");
    create_model_version(cluster_dir, "x / 0");
    create_model_version(cluster_dir, "[x / 2, x / 2 + 1e-7, -1][x % 4]");

    let url = run_cli("deploy web:1").expect_code(0).last_json()["url"].clone();
    let address = url.as_str().and_then(|url| url.split('/').nth(2)).expect("an address");
    let post = |x: u32| {
        let request = "POST /endpoints/web/invocations";
        let headers = "content-type: text/csv\r\n";
        send_http_request(address, request, headers, x.to_string().as_bytes())
    };
    let expected_response = |x: u32| (200, format!("{:?}", f64::from(x) / 2.0));
    let status = || run_cli("get endpoint web").expect_code(0).last_json()["status"].clone();
    let canary_has_share =
        |share: f64| (status()["change"]["rollout"]["share"] == share).then_some(());

    let alarm_args = "--endpoint web --metric Invocation5XXErrors --statistic Sum --above 0";
    run_cli(&format!("alarm create errors {alarm_args} --period 2s --periods 60 --breaches 1"))
        .expect_code(0);
    run_cli("trigger create page --alarm errors -- true").expect_code(0);
    assert!(
        run_cli("alarm create a --endpoint web --metric Latency --above 1")
            .stdout
            .contains("ModelLatency")
    );

    // Wait until the canary has its 10% traffic share. The canary fails every request, so the
    // failure count shows how many requests reached it.
    let canary = spawn_cli(cluster_dir, &["deploy", "web:2", "--canary", "10", "--bake", "10m"]);
    eventually("the share of the canary", || canary_has_share(0.1));
    let mut failure_count = 0_u32;
    for request_count in 1..=200 {
        let response = post(request_count);
        assert!(response == expected_response(request_count) || response.0 == 500, "{response:?}");
        failure_count += u32::from(response.0 == 500);
        assert!(
            failure_count <= request_count / 10 + 2,
            "{failure_count} of {request_count} requests have reached the canary"
        );
    }

    let stdout = canary.finish().expect_code(5).stdout;
    assert!(
        stdout.contains("is rolling back to `web:1`")
            && stdout.contains("it was receiving 10 % of the requests"),
        "{stdout}"
    );
    assert!((0..50).all(|x| post(x) == expected_response(x)));

    // Out of every four shadow responses, one is equal, one close, one different and one an error.
    run_cli("deploy web:3 --shadow").expect_code(0);
    assert!((0..40).all(|x| post(x) == expected_response(x)));
    let outcome_counts = |comparison: &Value| {
        json!(["equal", "close", "different", "failed"].map(|it| &comparison[it]))
    };
    let final_comparison = eventually("the comparison", || {
        let comparison = run_cli("shadow web").expect_code(0).last_json()["comparison"].clone();
        let sum: u64 =
            outcome_counts(&comparison).as_array()?.iter().filter_map(Value::as_u64).sum();
        (sum == 40).then_some(comparison)
    });
    assert_eq!(outcome_counts(&final_comparison), json!([10, 10, 10, 10]));
    assert!(final_comparison["shadow_latency"]["p99_ms"].as_f64() > Some(0.0));

    // The canary's errors raised the alarm, which triggered a command. The shadow's errors do not
    // count.
    eventually("the run of the trigger", || {
        (run_cli("trigger show page").last_json()["status"]["last"]["phase"] == "succeeded")
            .then_some(())
    });
    eventually("all errors", || {
        let values = run_cli("alarm show errors").expect_code(0).last_json()["values"].clone();
        let sum: f64 = values.as_array()?.iter().filter_map(Value::as_f64).sum();
        (sum == f64::from(failure_count)).then_some(())
    });
    assert!(run_cli("deploy web:3 --alarm errors").stdout.contains("is raised already"));

    // Even without traffic, a new model must handle a sample request saved by the old one. Samples
    // are saved at most once a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(post(0), expected_response(0));
    let stdout = run_cli("deploy web:2 --canary 10 --bake 0s").expect_code(5).stdout;
    assert!(stdout.contains("ZeroDivisionError"), "{stdout}");

    run_cli("deploy web:3 --linear 50 --bake 0s").expect_code(0);
    assert_eq!((post(2), status()["shadow"].clone()), ((200, "-1".into()), Value::Null));
}
