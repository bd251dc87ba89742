//! Tests how the CLI reports on commands and on the cluster, and tests `cluster down`.

use std::fs;

use nix::sys::signal::Signal;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    self, eventually, free_ports, invoke_cli, invoke_cli_json, new_scratch_dir, run,
    send_http_request, spawn_cli,
};

const DIVERGING_SCRIPT: &str = r#"echo loss=0.2 rate=7e-05; echo loss=nan
echo '{"score": 1}' >> $CLUSTER_METRICS_FILE; echo '{"score": -Infinity}' >> $CLUSTER_METRICS_FILE
echo 1 > $CLUSTER_MODEL_DIR/weights"#;
const SAVE_ON_TERM_SCRIPT: &str =
    r#"trap 'sleep 1; touch saved; exit' TERM; touch ready; while :; do sleep 0.1; done"#;

#[test]
fn command_status_is_accurate_and_down_stops_the_cluster() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let is_free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    // The HTTP port is the cluster port plus 10.
    let port = eventually("two ports", || Some(free_ports(1)[0]).filter(|port| is_free(port + 10)));
    let mut cluster = spawn_cli(dir, &["up", "--slots", "2", "--port", &port.to_string()]);
    let address = format!("127.0.0.1:{}", port + 10);
    assert_eq!(
        cluster.wait_for("up", |event| event["event"] == "up")["http"],
        format!("http://{address}")
    );
    assert_eq!(send_http_request(&address, "GET /ping", "", b"").0, 200);

    let run_script = |name: &str, options: &[&str], script: &str| {
        let args = [&["run", "--name", name], options, &["--", "sh", "-c", script]].concat();
        run(common::build_cli_command(dir, &args).current_dir(folder))
    };
    let cli_stdout = |args: &[&str]| invoke_cli(dir, args).expect_code(0).stdout;

    // Unlike a shell, `printenv` does not correct an inherited value.
    let mut print_pwd = common::build_cli_command(dir, &["run", "--", "printenv", "PWD"]);
    let pwd = run(print_pwd.current_dir(folder)).expect_code(0).stdout;
    assert_eq!(std::path::Path::new(pwd.trim()), folder.canonicalize().expect("there"));

    let metrics = ["--metric", "loss=loss=([0-9.]+)", "--metric", r"rate=rate=(\S+)"];
    run_script("diverges", &metrics, DIVERGING_SCRIPT).expect_code(0);
    let stdout = cli_stdout(&["job", "diverges"]);
    for (name, value) in [("loss", "NaN"), ("rate", "7.0000e-5"), ("score", "-inf")] {
        assert!(stdout.contains(&format!("\n{name:<20} {value}\n")), "{stdout}");
    }
    assert!(!stdout.contains("goodput"), "{stdout}");
    assert!(invoke_cli(dir, &["follow", "diverges"]).stderr.contains("loss NaN, score -inf"));

    run_script("red", &["--env", "A=b"], "printf '\x1b[31mwrong\x1b[0m\\a\\n' >&2\nexit 1")
        .expect_code(1);
    for stdout in [cli_stdout(&["jobs", "--all", "--sort", "loss"]), cli_stdout(&["job", "red"])] {
        assert!(stdout.contains("code 1: wrong"), "{stdout}");
        assert!(
            !stdout.contains(|character: char| character.is_control() && character != '\n'),
            "{stdout:?}"
        );
    }
    let killed_run =
        run_script("killed", &[], "echo old warning >&2; kill -USR1 $$").expect_code(138);
    assert!(killed_run.stderr.trim_end().ends_with("killed by signal 10"), "{killed_run:?}");

    // Two commands are now named `red`. Deleting the newer command by both id and name must not
    // also delete the older command.
    run_script("red", &[], "true").expect_code(0);
    let newer_id = invoke_cli_json(dir, &["job", "red"]).expect_code(0).last_json()["id"].clone();
    let single_delete = cli_stdout(&["delete", newer_id.as_str().expect("an id"), "red"]);
    assert_eq!(single_delete.lines().count(), 1, "{single_delete}");
    let batch_delete =
        invoke_cli(dir, &["delete", "red", "unknown", "diverges", "killed"]).expect_code(3);
    assert_eq!(batch_delete.stdout.matches("deleted command").count(), 3, "{batch_delete:?}");
    let repeated_delete = invoke_cli(dir, &["delete", "diverges"]).expect_code(3);
    assert!(
        repeated_delete.stderr.contains("`cluster delete diverges:1` deletes the model"),
        "{repeated_delete:?}"
    );
    assert_eq!(cli_stdout(&["delete", "diverges:1"]), "deleted model `diverges:1`");

    run_script("saves", &["--detach"], SAVE_ON_TERM_SCRIPT).expect_code(0);
    eventually("it runs", || folder.join("ready").exists().then_some(()));
    // A second `down` must not interrupt the save.
    let concurrent_down = spawn_cli(dir, &["down"]);
    invoke_cli(dir, &["down"]).expect_code(0);
    assert_eq!([folder.join("saved").exists(), !cluster.is_running(), is_free(port)], [true; 3]);
    concurrent_down.finish().expect_code(0);
    cluster.finish().expect_code(0);
    assert_eq!(invoke_cli_json(dir, &["down"]).expect_code(0).last_json()["was_running"], false);
}

#[test]
fn a_process_finishes_saving_when_a_closing_terminal_sends_two_signals() {
    let folder = &*new_scratch_dir();
    let script =
        "trap 'touch asked; until [ -e go ]; do sleep 0.1; done; sleep 1; touch saved; exit 0' TERM
        touch ready; while :; do sleep 0.1; done";
    let mut command =
        common::build_cli_command(&folder.join("c"), &["run", "--local", "--", "sh", "-c", script]);
    let local_run = common::RunningProcess::start(command.current_dir(folder));

    for file in ["ready", "asked"] {
        eventually(file, || folder.join(file).exists().then_some(()));
        local_run.signal(Signal::SIGHUP);
    }

    fs::write(folder.join("go"), "").expect("written");
    local_run.finish().expect_code(130);
    assert!(folder.join("saved").exists());
}

#[test]
fn boto3_connects_over_tls_with_the_variables_from_cluster_env() {
    if lacks_user_namespaces() {
        return;
    }

    let Ok(python) = std::env::var("COHORT_TEST_SAGEMAKER") else {
        return eprintln!("SKIPPED: boto3 with TLS: COHORT_TEST_SAGEMAKER is not set");
    };

    let folder = &*new_scratch_dir();
    let config = r#"cluster = { dir = "state", token_file = "tls/token" }
        http = { listen = "0.0.0.0:7080" }
        tls = { ca = "tls/ca.pem", certificate = "tls/host.pem", key = "tls/host.key" }"#;
    fs::write(folder.join("cluster.toml"), config).expect("written");
    let script = r#"set -e; ip link set lo up
        "$0" certs --output tls >&2
        export COHORT_CONFIG=cluster.toml
        "$0" coordinator &
        until variables=$("$0" env 2>warnings); do kill -0 $!; sleep 0.1; done
        eval "$variables"; cat warnings; echo "$AWS_ENDPOINT_URL"
        "$1" -c 'import boto3; print(boto3.client("sagemaker").list_models()["Models"])'
        "$0" predict "$AWS_ENDPOINT_URL/endpoints/none" --text a 2>&1 | grep -o 'returned 404'"#;

    // Use a separate network namespace, because the coordinator listens on all addresses.
    let mut unshare = std::process::Command::new("unshare");
    unshare.args([
        "--map-root-user",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "bash",
        "-c",
        script,
    ]);
    unshare.args([env!("CARGO_BIN_EXE_cluster"), &python]).env("AWS_EC2_METADATA_DISABLED", "true");

    let output = run(unshare.current_dir(folder));
    assert_eq!(output.expect_code(0).stdout, "https://127.0.0.1:7080\n[]\nreturned 404");
}
