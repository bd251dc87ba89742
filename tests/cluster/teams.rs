//! Tests users, API keys and project roles through the CLI. Detailed cases are in
//! `coordinator/core/tests/decisions/scripts/team_*`.

use std::fs;
use std::path::Path;
use std::process::Command;

use api::pb;
use serde_json::{Value, json};

use crate::common::network::enter_network_namespace;
use crate::common::{
    CommandOutput, assert_output_contains, build_cli_command, cluster_up, invoke_cli_json,
    new_scratch_dir, run, send_http_request, spawn_cli, wait_for_workers,
};

const EXIT_NOT_FOUND: i32 = 3;
const EXIT_CONFLICT: i32 = 4;
const EXIT_DENIED: i32 = 6;

/// Logs in through the last coordinator of the cluster in `cluster_dir`, and stores the login in
/// `login_dir`.
pub fn login(cluster_dir: &Path, login_dir: &Path, key: &Value) -> CommandOutput {
    let client_config = fs::read(cluster_dir.join("client.json")).expect("a cluster");
    let client_config: Value = serde_json::from_slice(&client_config).expect("JSON");
    let address =
        client_config["coordinators"].as_array().and_then(|addresses| addresses.last()?.as_str());
    let address = address.expect("an address");
    let ca = client_config["tls"]["ca"].as_str().expect("a path");

    let mut login_command = build_cli_command(login_dir, &["--json", "login", address, "--ca", ca]);
    // Add a byte order mark and CRLF, as a Windows editor would.
    run(login_command.env("COHORT_KEY", format!("\u{feff}{}\r\n", key.as_str().expect("a key"))))
}

fn run_expecting_code(client_dir: &Path, line: &str, exit_code: i32) -> CommandOutput {
    invoke_cli_json(client_dir, &Vec::from_iter(line.split(' '))).expect_code(exit_code)
}

fn list_field(client_dir: &Path, line: &str, field: &str) -> Vec<String> {
    let extract_field = |line: &str| {
        serde_json::from_str::<Value>(line).expect("JSON")[field]
            .as_str()
            .expect("a text")
            .to_owned()
    };
    run_expecting_code(client_dir, line, 0).stdout.lines().map(extract_field).collect()
}

/// Sends two commands with the same request ID, which Cohort's own clients never do.
fn execute_with_same_request_id(
    login_dir: &Path,
    commands: [Value; 2],
) -> Vec<Result<Vec<u8>, tonic::Status>> {
    let client_config = fs::read(login_dir.join("login.json")).expect("a login");
    let client_config: Value = serde_json::from_slice(&client_config).expect("JSON");
    let address =
        serde_json::from_value(client_config["coordinators"][0].clone()).expect("an address");
    let tls = serde_json::from_value(client_config["tls"].clone()).expect("[tls]");
    let key = fs::read_to_string(login_dir.join("login.key")).expect("a key");

    api::protocol::tls::install_crypto_provider();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let channel = api::protocol::connect::endpoint(&address, &tls).expect("TLS").connect_lazy();
        let mut rpc = pb::cluster_client::ClusterClient::new(channel);
        let mut responses = Vec::new();
        for command in commands {
            let command_json = command.to_string().into_bytes();
            let user = Some("ada".into());
            let mut request = tonic::Request::new(pb::ExecuteRequest {
                request_id: "same".into(),
                command_json,
                user,
            });
            request.metadata_mut().insert("cohort-token", key.parse().expect("ASCII"));
            api::caller::Caller::with_cluster_token("ada")
                .write_to_metadata(request.metadata_mut());
            responses.push(rpc.execute(request).await.map(|reply| reply.into_inner().json));
        }
        responses
    })
}

#[test]
fn users_can_access_only_their_projects_through_any_coordinator() {
    let folder = new_scratch_dir();
    let [cluster_dir, ann, bob, eve] =
        ["cluster", "ann", "bob", "eve"].map(|name| folder.join(name));
    let cluster = cluster_up(&cluster_dir, &["--coordinators", "3"]);
    run_expecting_code(&cluster_dir, "roles on --strict=false", EXIT_CONFLICT);
    for line in [
        "project add vision",
        "project add speech",
        "user add ada --administrator",
        "user add ann --role vision=member --without-roles",
        "user add bob --role speech=member --role vision=viewer",
        "user add eve --role speech=member",
    ] {
        run_expecting_code(&cluster_dir, line, 0);
    }

    let mut key_ids = Vec::new();
    for (name, dir) in [("ann", &ann), ("bob", &bob), ("eve", &eve)] {
        let key =
            run_expecting_code(&cluster_dir, &format!("key create --user {name}"), 0).last_json();
        assert_eq!(login(&cluster_dir, dir, &key["key"]).expect_code(0).last_json()["user"], name);
        key_ids.push(key["id"].as_str().expect("an id").to_owned());
    }

    // A key is limited to its roles even before `roles on` enables access control.
    run_expecting_code(&cluster_dir, "--project vision run --name hers -- echo of-vision", 0);
    run_expecting_code(&cluster_dir, "run --name old -- true", 0);
    run_expecting_code(&eve, "logs hers", EXIT_DENIED);
    run_expecting_code(&cluster_dir, "roles on --strict=false", 0);
    run_expecting_code(&cluster_dir, "user remove ada", EXIT_CONFLICT);

    assert!(run_expecting_code(&bob, "logs hers", 0).stdout.contains("of-vision"));
    run_expecting_code(&bob, "metrics hers", 0);
    for line in [
        "job hers",
        "logs hers",
        "metrics hers",
        "follow hers",
        "delete hers",
        "job old",
        "job @hers",
    ] {
        let output = run_expecting_code(&eve, line, EXIT_DENIED);
        assert!(output.stderr.contains("has no role"), "{line}: {}", output.stderr);
    }
    assert!(!run_expecting_code(&eve, "job herz", EXIT_NOT_FOUND).stderr.contains("hers"));

    for line in [
        "tag hers a=b",
        "drain w1",
        "user set bob --administrator",
        "key create --user ann",
        "invite",
    ] {
        run_expecting_code(&bob, line, EXIT_DENIED);
    }

    run_expecting_code(&ann, "tag hers a=b", 0);
    assert_eq!(list_field(&ann, "get command", "id"), ["hers"]);
    assert!(list_field(&eve, "get command", "id").is_empty());
    assert!(list_field(&bob, "--project speech get command", "id").is_empty());
    assert_eq!(list_field(&cluster_dir, "get command", "id").len(), 2);
    assert_eq!(list_field(&ann, "user list", "name"), ["ann"]);
    assert_eq!(list_field(&bob, "project list", "name"), ["speech", "vision"]);
    assert_eq!(list_field(&ann, "key list", "id"), key_ids[..1]);

    // The cluster encrypts secrets on behalf of users who do not have the cluster token.
    let secret_file = folder.join("secret");
    fs::write(&secret_file, "whsec_MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIz").expect("written");
    let create_trigger = format!(
        "trigger create hook --on job --webhook http://127.0.0.1:9/ --secret S={}",
        secret_file.display()
    );
    assert_eq!(run_expecting_code(&ann, &create_trigger, 0).last_json()["project"], "vision");

    // A request with a user key must not be treated as having the cluster token. The first command
    // also names a record after Bob's key, which must not make the second reveal that key's secret.
    let flow = json!({ "command": "apply", "kind": "flow", "name": key_ids[1], "spec": {} });
    let key =
        json!({ "command": "apply", "kind": "key", "name": "key", "spec": { "expires_ms": 1 } });
    let responses = execute_with_same_request_id(&ann, [flow, key]);
    let flow: Value =
        serde_json::from_slice(responses[0].as_ref().expect("applied")).expect("JSON");
    assert_eq!(flow["record"]["owner"], "ann");
    assert_eq!(responses[1].as_ref().expect_err("no key").code(), tonic::Code::Aborted);

    run_expecting_code(&ann, "key create --expires never", EXIT_DENIED);
    let expired_key = run_expecting_code(&ann, "key create --expires 1ms", 0).last_json();
    let output =
        login(&cluster_dir, &folder.join("late"), &expired_key["key"]).expect_code(EXIT_DENIED);
    assert!(output.stderr.contains("has expired"), "{}", output.stderr);

    run_expecting_code(&eve, &format!("key revoke {}", key_ids[0]), EXIT_DENIED);
    run_expecting_code(&ann, &format!("key revoke {}", key_ids[0]), 0);
    run_expecting_code(&ann, "jobs", EXIT_DENIED);
    run_expecting_code(&cluster_dir, "user remove bob", 0);
    run_expecting_code(&bob, "jobs", EXIT_DENIED);
    cluster.stop();
}

#[test]
fn roles_are_strict_by_default_and_come_on_with_the_first_member() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = new_scratch_dir();
    let dir = &folder.join("cluster");
    let cluster = cluster_up(dir, &[]);
    wait_for_workers(dir, 1);
    let run_ok = |line: &str| run_expecting_code(dir, line, 0);
    let assert_roles_are = |expected: bool| {
        let roles = run_ok("roles show").last_json();
        assert_eq!([&roles["on"], &roles["strict"]], [&json!(expected); 2]);
    };

    let refusal = run_expecting_code(dir, "user add ann", EXIT_CONFLICT);
    assert_output_contains(&refusal, "--without-roles");
    assert!(list_field(dir, "user list", "name").is_empty());
    run_ok("user add ada --administrator");
    let refusal = run_expecting_code(dir, "user add ann --role vision=member", EXIT_NOT_FOUND);
    assert_output_contains(&refusal, "cluster project add vision");
    assert_roles_are(false);
    run_ok("roles on");
    assert_roles_are(true);

    let file = folder.join("team.toml");
    fs::write(&file, "[users.ann]").expect("written");
    let apply_file = format!("team apply {}", file.display());
    for line in ["user add ann --role default=member", apply_file.as_str()] {
        run_ok("roles off");
        run_ok(&format!("{line} --without-roles"));
        assert_roles_are(false);
        run_ok("user remove ann");

        run_ok(line);
        assert_roles_are(true);
        run_ok("user remove ann");
    }

    // The leader refuses a first member whom the client lets through.
    run_ok("roles off");
    run_ok("user add ann --without-roles");
    let line = "user set ann --role default=member";
    assert_output_contains(&run_expecting_code(dir, line, EXIT_CONFLICT), "cluster roles on");
    run_ok(&format!("{line} --without-roles"));
    run_ok("user remove ann");

    run_ok("user add bob --administrator");
    run_ok("user set bob --administrator=false");
    assert_roles_are(true);
    cluster.stop();
}

/// Takes an address, a path and an `Authorization` header. Prints the status of a GET request.
const HTTP_STATUS_SCRIPT: &str = r#"
import http.client, sys
address, path, authorization = sys.argv[1:]
connection = http.client.HTTPConnection(address)
connection.request("GET", path, headers={"Authorization": authorization} if authorization else {})
print(connection.getresponse().status)
"#;

#[test]
fn another_unix_user_needs_credentials_on_loopback() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = new_scratch_dir();
    let dir = &folder.join("cluster");
    let mut cluster = spawn_cli(dir, &["up", "--port", "0", "--slots", "1"]);
    let up_event = cluster.wait_for("up", |event| event["event"] == "up");
    let url = up_event["http"].as_str().expect("a URL");
    let address = url.trim_start_matches("http://").trim_end_matches('/');

    let status_for_nobody = |path: &str, authorization: &str| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "/usr/bin/python3"]);
        command.args(["-I", "-c", HTTP_STATUS_SCRIPT, address, path, authorization]);
        run(command.current_dir("/")).expect_code(0).stdout.trim().to_owned()
    };
    assert_eq!(send_http_request(address, "GET /metrics", "", b"").0, 200);
    assert_eq!(status_for_nobody("/metrics", ""), "401");
    assert_eq!(status_for_nobody("/endpoints/any/ping", ""), "401");
    assert_eq!(status_for_nobody("/ping", ""), "200");

    run_expecting_code(dir, "user add ada --administrator", 0);
    let key = run_expecting_code(dir, "key create --user ada", 0).last_json();
    let authorization = format!("Bearer {}", key["key"].as_str().expect("a key"));
    assert_eq!(status_for_nobody("/metrics", &authorization), "200");
    cluster.stop();
}
