//! Tests reading parts of a log by range or search, through `cluster logs` and the CloudWatch Logs
//! API.

use crate::common::{
    cluster_up_with_config, invoke_cli, invoke_cli_json, new_scratch_dir, repo_path, spawn_cli,
};
use crate::sagemaker::{find_python, run_client_script};

/// Prints enough lines to fill several log files in the store, then prints three more once the file
/// `$0` exists.
const LOGGING_SCRIPT: &str = r#"
seq -f 'line %g' 0 9999
until [ -e "$0" ]; do sleep 0.1; done
echo late 1; echo other; echo late 2
"#;

#[test]
fn a_log_is_read_by_range_and_searched() {
    let folder = new_scratch_dir();
    // Use a long lease. If the worker were declared lost on a busy machine, the command would
    // restart and print everything again.
    let (cluster, dir) =
        cluster_up_with_config(&folder, "[coordinator]\nworker_lease = \"60s\"\n", 2);
    let trigger_file = folder.join("go");
    let run_args =
        ["run", "--detach", "--name", "loud", "--ranks", "2", "--", "sh", "-c", LOGGING_SCRIPT];
    invoke_cli(&dir, &[&run_args[..], &[trigger_file.to_str().expect("UTF-8")]].concat())
        .expect_code(0);

    let query_logs = |options: &str| {
        let args: Vec<_> = ["logs", "loud"].into_iter().chain(options.split(' ')).collect();
        invoke_cli_json(&dir, &args)
    };
    let join_messages = |output: &str| {
        let parse = |line| serde_json::from_str::<serde_json::Value>(line).expect("JSON");
        let message = |line| parse(line)["text"].as_str().expect("a text").to_owned();
        output.lines().map(message).collect::<Vec<_>>().join(", ")
    };
    let matching_lines = |options| join_messages(&query_logs(options).expect_code(0).stdout);

    let mut follower =
        spawn_cli(&dir, &["logs", "loud", "-f", "--rank=1", "-n1", "--grep=late|9999"]);
    follower.wait_for("the last line so far", |line| line["text"] == "line 9999");
    std::fs::write(&trigger_file, "").expect("writes");
    assert_eq!(
        join_messages(&follower.finish().expect_code(0).stdout),
        "line 9999, late 1, late 2"
    );

    assert_eq!(matching_lines("--tail 2 --rank 0"), "other, late 2");
    assert_eq!(
        matching_lines("--tail 2 --grep 77$ --grep e.1..7 --rank 0"),
        "line 1877, line 1977"
    );
    assert_eq!(
        matching_lines("--lines 5000..5001 --rank 1 --generation 1"),
        "line 5000, line 5001"
    );
    assert_eq!(matching_lines("--grep ^line.42$ --since 1h"), "line 42, line 42");
    assert_eq!(matching_lines("--until 1h"), "");

    for (options, expected) in [
        ("--grep a(", "`a(` is not a valid regular expression: unclosed group"),
        ("--since yesterday", "expected a time such as `10m`"),
        ("--since 1m --until 2m", "--since must be earlier than --until"),
    ] {
        let output = query_logs(options).expect_code(2);
        assert!((output.stdout + &output.stderr).contains(expected), "{options}");
    }

    if let Some(python) = find_python("COHORT_MOTO_SERVER") {
        let script = repo_path("tests/cluster/sagemaker/logs.py");
        run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
    }

    // Now the lines are only in the store.
    cluster.stop();
    assert_eq!(matching_lines("--tail 4 --rank 1"), "line 9999, late 1, other, late 2");
}
