//! Tests reading and writing feature group records: the HTTP routes, leader failover, and the
//! Valkey backend.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::command::Precondition;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::feature_group::{FeatureGroup, name_from_title};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::common::{
    RunningProcess, eventually, free_ports, new_scratch_dir, roles, try_send_http_request,
};

const GROUP: &str = "My_Users";

/// A set of coordinators with one feature group, `GROUP`.
struct FeatureStoreCluster {
    coordinators: Vec<RunningProcess>,
    http_ports: Vec<u16>,
    token: String,
    client: ClusterClient,
    runtime: Runtime,
}

impl FeatureStoreCluster {
    fn start(folder: &Path, coordinator_count: usize, extra_config: &str) -> Self {
        roles::create_certificates(folder);
        let mut ports = free_ports(2 * coordinator_count);
        let http_ports = ports.split_off(coordinator_count);
        let write_node_config = |node: usize| {
            let extra_config =
                format!("[http]\nlisten = \"127.0.0.1:{}\"\n{extra_config}", http_ports[node - 1]);
            roles::write_config(
                folder,
                &format!("c{node}"),
                node,
                ("127.0.0.1", &ports),
                &extra_config,
            )
        };
        let configs: Vec<_> = (1..=coordinator_count).map(write_node_config).collect();
        let coordinators = configs.iter().map(|config| roles::start_coordinator(config)).collect();

        let config = ClusterConfig::load(&configs[0]).expect("settings");
        let token =
            fs::read_to_string(folder.join("tls/token")).expect("a token").trim().to_owned();
        let runtime = Runtime::new().expect("a runtime");
        let client = runtime.block_on(async {
            ClusterClient::new(&config.coordinator.addresses(), &config.tls, &Secret::new(&token))
        });
        let cluster =
            Self { coordinators, http_ports, token, client: client.expect("a client"), runtime };
        cluster.wait_for_leader();

        let features = [("id", "integer"), ("time", "string"), ("note", "string")];
        let features = features.map(|(name, kind)| json!({ "name": name, "type": kind }));
        let spec = json!({
            "title": GROUP, "identifier": "id", "event_time": "time", "features": features, "offline": "s3://cohort/f",
        });
        let spec = serde_json::from_value(spec).expect("a specification");
        let name = name_from_title(GROUP);
        let tags = BTreeMap::new();
        let create_group =
            cluster.client.apply::<FeatureGroup>(name, &spec, tags, Precondition::Absent);
        cluster.runtime.block_on(create_group).expect("created");
        cluster
    }

    /// Waits until there is a leader and returns its index in `coordinators`.
    // Node ids start at 1.
    fn wait_for_leader(&self) -> usize {
        eventually("a leader", || self.runtime.block_on(self.client.status()).ok()?.leader).0
            as usize
            - 1
    }

    fn request(&self, node: usize, route: &str, body: Value) -> (u16, Value) {
        request_with_retries(self.http_ports[node], &self.token, route, &body)
    }

    fn delete_group(&self) {
        let name = name_from_title(GROUP);
        self.runtime
            .block_on(self.client.delete(FeatureGroup::NAME, name.as_str()))
            .expect("deleted");

        let fetch_group =
            || self.runtime.block_on(self.client.record::<FeatureGroup>(name.as_str()));
        eventually("its end", || {
            matches!(fetch_group(), Err(ClientError::NotFound(_))).then_some(())
        });
    }
}

/// Sends a request such as `PUT records` to the feature group, retrying while the status is 503.
fn request_with_retries(port: u16, token: &str, route: &str, body: &Value) -> (u16, Value) {
    let route = route.replacen(' ', &format!(" /features/{GROUP}/"), 1);
    let headers = format!("authorization: Bearer {token}\r\n");
    let address = format!("127.0.0.1:{port}");
    let body = body.to_string();

    let send = || try_send_http_request(&address, &route, &headers, body.as_bytes()).ok();
    let (status, response) = eventually(&route, || send().filter(|(status, _)| *status != 503));
    (status, serde_json::from_str(&response).expect(&response))
}

fn record_for_day(id: i64, day: u32) -> Value {
    json!({ "id": id, "time": format!("2024-01-0{day}T00:00:00Z"), "note": format!("day {day}") })
}

#[test]
fn every_coordinator_serves_requests_and_writes_survive_failover() {
    let folder = &*new_scratch_dir();
    let mut cluster = FeatureStoreCluster::start(folder, 3, "");
    let leader = cluster.wait_for_leader();
    let first_follower = (leader + 1) % 3;
    let second_follower = (leader + 2) % 3;

    let put_request = json!({ "put": [record_for_day(i64::MAX, 2), record_for_day(i64::MAX, 1), record_for_day(7, 1)], "key": "a" });
    // One record is `historic`: a newer record has the same id.
    let expected_response = (200, json!({ "records": 3, "historic": 1 }));
    assert_eq!(
        cluster.request(first_follower, "PUT records", put_request.clone()),
        expected_response
    );

    let delete_response =
        cluster.request(leader, "DELETE records?id=7&event_time=2024-01-03T00:00:00Z", json!(null));
    assert_eq!(delete_response.0, 200, "{delete_response:?}");

    let address = format!("127.0.0.1:{}", cluster.http_ports[first_follower]);
    let route = "PUT /features/My_Users/records";
    assert_eq!(try_send_http_request(&address, route, "", b"{}").expect("an answer").0, 401);
    let (status, error_body) = cluster.request(
        first_follower,
        "PUT records",
        json!({ "put": [record_for_day(1, 1), { "id": 2 }] }),
    );
    assert_eq!(
        (status, error_body),
        (400, json!({ "error": "row 2: the event time `time` is missing" }))
    );

    cluster.coordinators[leader].kill();
    assert_eq!(cluster.request(second_follower, "PUT records", put_request), expected_response);
    for node in [first_follower, second_follower] {
        let expected_record = json!({ "values": record_for_day(i64::MAX, 2), "expires_ms": null });
        let read_response =
            cluster.request(node, "POST read", json!({ "ids": [i64::MAX, "7", 1] }));
        assert_eq!(read_response, (200, json!({ "records": [expected_record, null, null] })));
        let single_record = cluster.request(
            node,
            &format!("GET records?id={}&feature=note", i64::MAX),
            json!(null),
        );
        assert_eq!(single_record.1["values"], json!({ "note": "day 2" }));
        assert_eq!(cluster.request(node, "GET records?id=7", json!(null)).0, 404);
    }

    let backlog_rows =
        || cluster.runtime.block_on(cluster.client.feature_backlog(GROUP)).expect("known").rows;
    assert!(backlog_rows() <= 4);
    assert_eq!(cluster.request(first_follower, "POST flush", json!(null)), (200, json!({})));
    assert_eq!(backlog_rows(), 0);

    cluster.delete_group();
    let list_dir = |path: &Path| Vec::from_iter(fs::read_dir(path).into_iter().flatten().flatten());
    assert!(list_dir(&folder.join("store/features")).is_empty());
    let offline_dir = list_dir(&folder.join("store/buckets/cohort/f"))[0].path();
    // There is one folder for each of the three event days.
    assert_eq!(list_dir(&offline_dir.join("data/year=2024/month=01")).len(), 3);
}

#[test]
fn batched_reads_return_the_right_records_and_are_never_stale() {
    const CALLERS: i64 = 6;
    let folder = &*new_scratch_dir();
    let cluster = FeatureStoreCluster::start(folder, 3, "");
    let leader = cluster.wait_for_leader();
    let follower_ports = [1, 2].map(|it| cluster.http_ports[(leader + it) % 3]);
    let token = &cluster.token;
    let record_for_round = |id: i64, round: u64| json!({ "id": id, "time": "2024-01-01T00:00:00Z", "note": round.to_string() });

    // Writes through one follower and reads through the other, where another thread is reading the
    // same record.
    let write_and_read = |id: i64, round: u64| {
        let put_request = json!({ "put": [record_for_round(id, round)], "key": round.to_string() });
        assert_eq!(
            request_with_retries(follower_ports[0], token, "PUT records", &put_request).0,
            200
        );

        let read_request = json!({ "ids": [(id + 1) % CALLERS, -1, id] });
        let response = request_with_retries(follower_ports[1], token, "POST read", &read_request).1;
        assert_eq!(response["records"][1], Value::Null, "{response}");
        assert_eq!(response["records"][2]["values"], record_for_round(id, round), "{response}");

        let (status, error_body) = request_with_retries(
            follower_ports[1],
            token,
            &format!("GET records?id=x{id}"),
            &json!(null),
        );
        assert!(
            status == 400 && error_body.to_string().contains(&format!("x{id}")),
            "{error_body}"
        );
    };

    // Pause the leader while requests are in flight, so that the followers elect a new one.
    let call_count = AtomicU64::new(0);
    let leader_pid = cluster.coordinators[leader].pid();
    std::thread::scope(|scope| {
        for id in 0..CALLERS {
            let call_count = &call_count;
            let write_and_read = &write_and_read;
            scope.spawn(move || {
                for round in 0..20 {
                    write_and_read(id, round);
                    if call_count.fetch_add(1, Ordering::Relaxed) == 60 {
                        nix::sys::signal::kill(leader_pid, Signal::SIGSTOP).expect("paused");
                    }
                }
            });
        }
    });
    write_and_read(0, 20);

    // The old leader resumes with stale records, still believing that it is the leader.
    cluster.coordinators[leader].signal(Signal::SIGCONT);
    assert_eq!(
        cluster.request(leader, "GET records?id=0", json!(null)).1["values"],
        record_for_round(0, 20)
    );
}

#[test]
fn valkey_is_repopulated_after_losing_its_data() {
    let Ok(valkey_binary) = std::env::var("COHORT_TEST_VALKEY") else {
        return eprintln!("SKIPPED: COHORT_TEST_VALKEY is not set: `bash tests/run` installs it");
    };

    let folder = &*new_scratch_dir();
    let port = free_ports(1)[0];
    let start_valkey = || {
        let options =
            format!("--bind 127.0.0.1 --port {port} --requirepass p@ss --loglevel warning");
        RunningProcess::start(
            Command::new(&valkey_binary).args(options.split(' ')).current_dir(folder),
        )
    };
    // Returns the raw reply to `DBSIZE`, such as `:1`.
    let count_keys = || {
        let mut connection = eventually("Valkey", || TcpStream::connect(("127.0.0.1", port)).ok());
        connection.write_all(b"AUTH p@ss\r\nSELECT 2\r\nDBSIZE\r\nQUIT\r\n").expect("sent");
        let mut response = String::new();
        connection.read_to_string(&mut response).expect("an answer");
        response.lines().nth(2).expect("a number").to_owned()
    };

    let mut valkey = start_valkey();
    let settings = format!("[features]\nvalkey = \"redis://:p%40ss@127.0.0.1:{port}/2\"\n");
    let cluster = FeatureStoreCluster::start(folder, 1, &settings);

    let records = Vec::from_iter((1..=600).map(|id| record_for_day(id, 1)));
    assert_eq!(cluster.request(0, "PUT records", json!({ "put": records })).0, 200);
    cluster.runtime.block_on(cluster.client.flush_features(GROUP)).expect("flushed");
    let changes = json!({ "put": [record_for_day(1, 2)], "delete": [{ "id": "2", "event_time": "2025-01-01T00:00:00Z", "hard": true }] });
    assert_eq!(cluster.request(0, "PUT records", changes).0, 200);
    assert_eq!(count_keys(), ":1");

    valkey.kill();
    let _valkey = start_valkey();
    let response = cluster.request(0, "POST read", json!({ "ids": [1, 2, 3] })).1;
    let values = [0, 1, 2].map(|index| response["records"][index]["values"].clone());
    assert_eq!(values, [record_for_day(1, 2), json!(null), record_for_day(3, 1)]);

    let mut id_count = 0;
    let mut cursor = None;
    while id_count == 0 || cursor.is_some() {
        let page =
            cluster.runtime.block_on(cluster.client.list_feature_ids(GROUP, cursor, 100, false));
        let page = page.expect("a page");
        id_count += page.ids.len();
        cursor = page.cursor;
    }
    assert_eq!(id_count, 599);

    cluster.delete_group();
    assert_eq!(count_keys(), ":0");
}
