//! The values of feature groups: the routes of HTTP, the loss of the leader, and Valkey.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::command::Expected;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{FeatureGroup, name_of};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::common::{Running, eventually, free_ports, roles, scratch, try_http};

const GROUP: &str = "My_Users";

/// Coordinators with one group.
struct Cluster {
    coordinators: Vec<Running>,
    http: Vec<u16>,
    token: String,
    client: ClusterClient,
    runtime: Runtime,
}

impl Cluster {
    fn start(folder: &Path, count: usize, more: &str) -> Self {
        roles::make_certificates(folder);
        let mut ports = free_ports(2 * count);
        let http = ports.split_off(count);
        let config = |node: usize| {
            let more = format!("[http]\nlisten = \"127.0.0.1:{}\"\n{more}", http[node - 1]);
            roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), &more)
        };
        let configs: Vec<_> = (1..=count).map(config).collect();
        let coordinators = configs.iter().map(|config| roles::start_coordinator(config)).collect();
        let config = ClusterConfig::load(&configs[0]).expect("settings");
        let token =
            fs::read_to_string(folder.join("tls/token")).expect("a token").trim().to_owned();
        let runtime = Runtime::new().expect("a runtime");
        let client = runtime.block_on(async {
            ClusterClient::new(&config.coordinator.addresses(), &config.tls, &Secret::new(&token))
        });
        let cluster =
            Self { coordinators, http, token, client: client.expect("a client"), runtime };
        cluster.leader();
        let features = [("id", "integer"), ("time", "string"), ("note", "string")];
        let features = features.map(|(name, kind)| json!({ "name": name, "type": kind }));
        let spec = json!({
            "title": GROUP, "identifier": "id", "event_time": "time", "features": features, "offline": "s3://cohort/f",
        });
        let spec = serde_json::from_value(spec).expect("a specification");
        let (name, tags) = (name_of(GROUP), BTreeMap::new());
        let created = cluster.client.apply::<FeatureGroup>(name, &spec, tags, Expected::Absent);
        cluster.runtime.block_on(created).expect("created");
        cluster
    }

    fn leader(&self) -> usize {
        eventually("a leader", || self.runtime.block_on(self.client.status()).ok()?.leader).0
            as usize
            - 1
    }

    fn ask(&self, node: usize, route: &str, body: Value) -> (u16, Value) {
        ask(self.http[node], &self.token, route, &body)
    }

    fn delete_group(&self) {
        let name = name_of(GROUP);
        self.runtime
            .block_on(self.client.delete(FeatureGroup::NAME, name.as_str()))
            .expect("deleted");
        let found = || self.runtime.block_on(self.client.record::<FeatureGroup>(name.as_str()));
        eventually("its end", || matches!(found(), Err(ClientError::NotFound(_))).then_some(()));
    }
}

/// Repeats a request while the answer is 503.
fn ask(port: u16, token: &str, route: &str, body: &Value) -> (u16, Value) {
    let route = route.replacen(' ', &format!(" /features/{GROUP}/"), 1);
    let headers = format!("authorization: Bearer {token}\r\n");
    let (address, body) = (format!("127.0.0.1:{port}"), body.to_string());
    let send = || try_http(&address, &route, &headers, body.as_bytes()).ok();
    let (status, answer) = eventually(&route, || send().filter(|(status, _)| *status != 503));
    (status, serde_json::from_str(&answer).expect(&answer))
}

fn record(id: i64, day: u32) -> Value {
    json!({ "id": id, "time": format!("2024-01-0{day}T00:00:00Z"), "note": format!("day {day}") })
}

#[test]
fn every_coordinator_answers_and_a_new_leader_has_all_writes() {
    let folder = &*scratch();
    let mut cluster = Cluster::start(folder, 3, "");
    let leader = cluster.leader();
    let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let put =
        json!({ "put": [record(i64::MAX, 2), record(i64::MAX, 1), record(7, 1)], "key": "a" });
    let written = (200, json!({ "records": 3, "historic": 1 }));
    assert_eq!(cluster.ask(other, "PUT records", put.clone()), written);
    let deleted =
        cluster.ask(leader, "DELETE records?id=7&event_time=2024-01-03T00:00:00Z", json!(null));
    assert_eq!(deleted.0, 200, "{deleted:?}");
    let (address, route) =
        (format!("127.0.0.1:{}", cluster.http[other]), "PUT /features/My_Users/records");
    assert_eq!(try_http(&address, route, "", b"{}").expect("an answer").0, 401);
    let (status, refused) =
        cluster.ask(other, "PUT records", json!({ "put": [record(1, 1), { "id": 2 }] }));
    assert_eq!(
        (status, refused),
        (400, json!({ "error": "row 2: the event time `time` is missing" }))
    );

    cluster.coordinators[leader].kill();
    assert_eq!(cluster.ask(third, "PUT records", put), written);
    for node in [other, third] {
        let found = json!({ "values": record(i64::MAX, 2), "expires_ms": null });
        let read = cluster.ask(node, "POST read", json!({ "ids": [i64::MAX, "7", 1] }));
        assert_eq!(read, (200, json!({ "records": [found, null, null] })));
        let one =
            cluster.ask(node, &format!("GET records?id={}&feature=note", i64::MAX), json!(null));
        assert_eq!(one.1["values"], json!({ "note": "day 2" }));
        assert_eq!(cluster.ask(node, "GET records?id=7", json!(null)).0, 404);
    }
    let backlog =
        || cluster.runtime.block_on(cluster.client.feature_backlog(GROUP)).expect("known").rows;
    assert!(backlog() <= 4);
    assert_eq!(cluster.ask(other, "POST flush", json!(null)), (200, json!({})));
    assert_eq!(backlog(), 0);
    cluster.delete_group();
    let entries = |path: &Path| Vec::from_iter(fs::read_dir(path).into_iter().flatten().flatten());
    assert!(entries(&folder.join("store/features")).is_empty());
    let offline = entries(&folder.join("store/buckets/cohort/f"))[0].path();
    assert_eq!(entries(&offline.join("data/year=2024/month=01")).len(), 3);
}

#[test]
fn reads_that_share_a_call_get_their_own_records_and_are_never_stale() {
    const CALLERS: i64 = 6;
    let folder = &*scratch();
    let cluster = Cluster::start(folder, 3, "");
    let leader = cluster.leader();
    let (ports, token) = ([1, 2].map(|it| cluster.http[(leader + it) % 3]), &cluster.token);
    let note = |id: i64, turn: u64| json!({ "id": id, "time": "2024-01-01T00:00:00Z", "note": turn.to_string() });
    // Writes at one follower, and reads at the other, while others read the same record there.
    let write_and_read = |id: i64, turn: u64| {
        let put = json!({ "put": [note(id, turn)], "key": turn.to_string() });
        assert_eq!(ask(ports[0], token, "PUT records", &put).0, 200);
        let ids = json!({ "ids": [(id + 1) % CALLERS, -1, id] });
        let found = ask(ports[1], token, "POST read", &ids).1;
        assert_eq!(found["records"][1], Value::Null, "{found}");
        assert_eq!(found["records"][2]["values"], note(id, turn), "{found}");
        let (status, refused) =
            ask(ports[1], token, &format!("GET records?id=x{id}"), &json!(null));
        assert!(status == 400 && refused.to_string().contains(&format!("x{id}")), "{refused}");
    };
    // The leader is paused in the midst of the calls, and the followers elect another one.
    let calls = AtomicU64::new(0);
    let pid = cluster.coordinators[leader].pid();
    std::thread::scope(|scope| {
        for id in 0..CALLERS {
            let (calls, write_and_read) = (&calls, &write_and_read);
            scope.spawn(move || {
                for turn in 0..20 {
                    write_and_read(id, turn);
                    if calls.fetch_add(1, Ordering::Relaxed) == 60 {
                        nix::sys::signal::kill(pid, Signal::SIGSTOP).expect("paused");
                    }
                }
            });
        }
    });
    write_and_read(0, 20);
    // It wakes up as a leader with old records.
    cluster.coordinators[leader].signal(Signal::SIGCONT);
    assert_eq!(cluster.ask(leader, "GET records?id=0", json!(null)).1["values"], note(0, 20));
}

#[test]
fn valkey_is_filled_again_when_it_has_lost_its_data() {
    let Ok(program) = std::env::var("COHORT_TEST_VALKEY") else {
        return eprintln!("SKIPPED: COHORT_TEST_VALKEY is not set: `bash tests/run` installs it");
    };
    let (folder, port) = (&*scratch(), free_ports(1)[0]);
    let start = || {
        let options =
            format!("--bind 127.0.0.1 --port {port} --requirepass p@ss --loglevel warning");
        Running::start(Command::new(&program).args(options.split(' ')).current_dir(folder))
    };
    let keys = || {
        let mut server = eventually("Valkey", || TcpStream::connect(("127.0.0.1", port)).ok());
        server.write_all(b"AUTH p@ss\r\nSELECT 2\r\nDBSIZE\r\nQUIT\r\n").expect("sent");
        let mut answer = String::new();
        server.read_to_string(&mut answer).expect("an answer");
        answer.lines().nth(2).expect("a number").to_owned()
    };
    let mut valkey = start();
    let settings = format!("[features]\nvalkey = \"redis://:p%40ss@127.0.0.1:{port}/2\"\n");
    let cluster = Cluster::start(folder, 1, &settings);
    let records = Vec::from_iter((1..=600).map(|id| record(id, 1)));
    assert_eq!(cluster.ask(0, "PUT records", json!({ "put": records })).0, 200);
    cluster.runtime.block_on(cluster.client.flush_features(GROUP)).expect("flushed");
    let changes = json!({ "put": [record(1, 2)], "delete": [{ "id": "2", "event_time": "2025-01-01T00:00:00Z", "hard": true }] });
    assert_eq!(cluster.ask(0, "PUT records", changes).0, 200);
    assert_eq!(keys(), ":1");

    valkey.kill();
    let _valkey = start();
    let found = cluster.ask(0, "POST read", json!({ "ids": [1, 2, 3] })).1;
    let values = [0, 1, 2].map(|place| found["records"][place]["values"].clone());
    assert_eq!(values, [record(1, 2), json!(null), record(3, 1)]);
    let (mut count, mut cursor) = (0, None);
    while count == 0 || cursor.is_some() {
        let page =
            cluster.runtime.block_on(cluster.client.list_feature_ids(GROUP, cursor, 100, false));
        let page = page.expect("a page");
        (count, cursor) = (count + page.ids.len(), page.cursor);
    }
    assert_eq!(count, 599);
    cluster.delete_group();
    assert_eq!(keys(), ":0");
}
