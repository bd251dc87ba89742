//! Users with keys, in two projects, at the command line. `coordinator/core/tests/decisions/scripts/team_*` have the details.

use std::fs;
use std::path::Path;

use api::pb;
use serde_json::{Value, json};

use crate::common::{Finished, ask_json, command, run, scratch, up};

const NOT_FOUND: i32 = 3;
const CONFLICT: i32 = 4;
const DENIED: i32 = 6;

/// Logs in to the cluster in `cluster`, at its last coordinator. The login is kept in `to`.
pub fn login(cluster: &Path, to: &Path, key: &Value) -> Finished {
    let access = fs::read(cluster.join("client.json")).expect("a cluster");
    let access: Value = serde_json::from_slice(&access).expect("JSON");
    let address = access["coordinators"].as_array().and_then(|all| all.last()?.as_str());
    let (address, ca) =
        (address.expect("an address"), access["tls"]["ca"].as_str().expect("a path"));
    let mut login = command(to, &["--json", "login", address, "--ca", ca]);
    // As an editor of Windows saves it.
    run(login.env("COHORT_KEY", format!("\u{feff}{}\r\n", key.as_str().expect("a key"))))
}

fn does(at: &Path, line: &str, code: i32) -> Finished {
    ask_json(at, &Vec::from_iter(line.split(' '))).expect_code(code)
}

fn ids(at: &Path, line: &str, field: &str) -> Vec<String> {
    let id = |line: &str| {
        serde_json::from_str::<Value>(line).expect("JSON")[field]
            .as_str()
            .expect("a text")
            .to_owned()
    };
    does(at, line, 0).stdout.lines().map(id).collect()
}

/// Sends commands with one request id, as no client of ours does.
fn with_one_id(login: &Path, commands: [Value; 2]) -> Vec<Result<Vec<u8>, tonic::Status>> {
    let access = fs::read(login.join("login.json")).expect("a login");
    let access: Value = serde_json::from_slice(&access).expect("JSON");
    let address = serde_json::from_value(access["coordinators"][0].clone()).expect("an address");
    let tls = serde_json::from_value(access["tls"].clone()).expect("[tls]");
    let key = fs::read_to_string(login.join("login.key")).expect("a key");
    let _ = rustls::crypto::ring::default_provider().install_default();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let channel = api::protocol::connect::endpoint(&address, &tls).expect("TLS").connect_lazy();
        let (mut rpc, mut answers) = (pb::cluster_client::ClusterClient::new(channel), Vec::new());
        for command in commands {
            let (command_json, user) = (command.to_string().into_bytes(), Some("ada".into()));
            let mut request = tonic::Request::new(pb::ExecuteRequest {
                request_id: "same".into(),
                command_json,
                user,
            });
            request.metadata_mut().insert("cohort-token", key.parse().expect("ASCII"));
            api::caller::Caller::token("ada").attach(request.metadata_mut());
            answers.push(rpc.execute(request).await.map(|reply| reply.into_inner().json));
        }
        answers
    })
}

#[test]
fn users_reach_only_their_projects_through_any_coordinator() {
    let folder = scratch();
    let [root, ann, bob, eve] = ["cluster", "ann", "bob", "eve"].map(|name| folder.join(name));
    let cluster = up(&root, &["--coordinators", "3"]);
    does(&root, "roles on", CONFLICT);
    for line in [
        "project add vision",
        "project add speech",
        "user add ada --administrator",
        "user add ann --role vision=member",
        "user add bob --role speech=member --role vision=viewer",
        "user add eve --role speech=member",
    ] {
        does(&root, line, 0);
    }
    let mut keys = Vec::new();
    for (name, dir) in [("ann", &ann), ("bob", &bob), ("eve", &eve)] {
        let key = does(&root, &format!("key create --user {name}"), 0).last_json();
        assert_eq!(login(&root, dir, &key["key"]).expect_code(0).last_json()["user"], name);
        keys.push(key["id"].as_str().expect("an id").to_owned());
    }

    // A key is confined to its roles also before they are on.
    does(&root, "--project vision run --name hers -- echo of-vision", 0);
    does(&root, "run --name old -- true", 0);
    does(&eve, "logs hers", DENIED);
    does(&root, "roles on", 0);
    does(&root, "user remove ada", CONFLICT);

    assert!(does(&bob, "logs hers", 0).stdout.contains("of-vision"));
    does(&bob, "metrics hers", 0);
    for line in [
        "job hers",
        "logs hers",
        "metrics hers",
        "follow hers",
        "delete hers",
        "job old",
        "job @hers",
    ] {
        let refused = does(&eve, line, DENIED);
        assert!(refused.stderr.contains("has no role"), "{line}: {}", refused.stderr);
    }
    assert!(!does(&eve, "job herz", NOT_FOUND).stderr.contains("hers"));
    for line in [
        "tag hers a=b",
        "drain w1",
        "user set bob --administrator",
        "key create --user ann",
        "invite",
    ] {
        does(&bob, line, DENIED);
    }
    does(&ann, "tag hers a=b", 0);
    assert_eq!(ids(&ann, "get command", "id"), ["hers"]);
    assert!(ids(&eve, "get command", "id").is_empty());
    assert!(ids(&bob, "--project speech get command", "id").is_empty());
    assert_eq!(ids(&root, "get command", "id").len(), 2);
    assert_eq!(ids(&ann, "user list", "name"), ["ann"]);
    assert_eq!(ids(&bob, "project list", "name"), ["speech", "vision"]);
    assert_eq!(ids(&ann, "key list", "id"), keys[..1]);

    // The cluster encrypts the secrets of those who lack the token.
    let secret = folder.join("secret");
    fs::write(&secret, "whsec_MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIz").expect("written");
    let hook = format!(
        "trigger create hook --on job --webhook http://127.0.0.1:9/ --secret S={}",
        secret.display()
    );
    assert_eq!(does(&ann, &hook, 0).last_json()["project"], "vision");

    // A key cannot pass for the token, and a record with the name of another's key does not bring its secret.
    let flow = json!({ "command": "apply", "kind": "flow", "name": keys[1], "spec": {} });
    let key =
        json!({ "command": "apply", "kind": "key", "name": "key", "spec": { "expires_ms": 1 } });
    let answers = with_one_id(&ann, [flow, key]);
    let flow: Value = serde_json::from_slice(answers[0].as_ref().expect("applied")).expect("JSON");
    assert_eq!(flow["record"]["owner"], "ann");
    assert_eq!(answers[1].as_ref().expect_err("no key").code(), tonic::Code::Aborted);

    does(&ann, "key create --expires never", DENIED);
    let short = does(&ann, "key create --expires 1ms", 0).last_json();
    let refused = login(&root, &folder.join("late"), &short["key"]).expect_code(DENIED);
    assert!(refused.stderr.contains("has expired"), "{}", refused.stderr);
    does(&eve, &format!("key revoke {}", keys[0]), DENIED);
    does(&ann, &format!("key revoke {}", keys[0]), 0);
    does(&ann, "jobs", DENIED);
    does(&root, "user remove bob", 0);
    does(&bob, "jobs", DENIED);
    cluster.stop();
}
