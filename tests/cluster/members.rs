//! Coordinators come and go while a job trains, certificates are renewed, and a backup moves a cluster to new hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Name;
use api::config::ClusterConfig;
use api::protocol::command::Expected;
use api::protocol::connect::read_token;
use api::protocol::members::AddressBook;
use api::protocol::query::Query;
use api::records::AnyRecord;
use client::ClusterClient;
use coordinator_core::kinds::flow::{Flow, FlowSpec};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::common::{
    Finished, Running, ask, ask_json, cluster, eventually, flip_a_byte, free_ports, roles, run,
    scratch, small_job, start, status, submit, up_with_config, wait_for_workers,
};

/// Snapshots and the archive are soon in use, and a busy machine loses no worker.
const SETTINGS: &str = "snapshot_entries = 50\narchive_after = \"1s\"\nworker_lease = \"1m\"\n";

/// Hosts whose coordinator `N` has the `N`th port. They share the certificates and the store.
pub struct Hosts<'a> {
    folder: &'a Path,
    ports: Vec<u16>,
}

impl<'a> Hosts<'a> {
    pub fn new(folder: &'a Path, count: usize) -> Self {
        roles::make_certificates(folder);
        Self { folder, ports: free_ports(count) }
    }

    pub fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node - 1])
    }

    /// The cluster.toml of a host that knows these coordinators, and is the first of them.
    pub fn config(&self, name: &str, nodes: &[usize]) -> PathBuf {
        let member =
            |node: &usize| format!("{{ node = {node}, address = \"{}\" }}", self.address(*node));
        let members = nodes.iter().map(member).collect::<Vec<_>>().join(", ");
        let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
        let path = roles::write_config(self.folder, name, nodes[0], ("", &[]), http);
        let text = fs::read_to_string(&path).expect("written");
        let text = text.replace("members = []\n", &format!("members = [{members}]\n{SETTINGS}"));
        fs::write(&path, text).expect("written");
        path
    }

    /// Starts a coordinator that knows only itself.
    pub fn join(&self, node: usize) -> Running {
        start(&self.config(&format!("c{node}"), &[node]), &["coordinator", "--join"])
    }

    /// The settings of the first three coordinators.
    fn three(&self) -> [PathBuf; 3] {
        [[1, 2, 3], [2, 1, 3], [3, 1, 2]]
            .map(|nodes| self.config(&format!("c{}", nodes[0]), &nodes))
    }
}

/// Fails unless the command has ended with this code and one line that has this text.
fn assert_refused(finished: Finished, code: i32, text: &str) {
    let finished = finished.expect_code(code);
    let first = finished.stderr.lines().next().unwrap_or_default();
    assert!(first.starts_with("error: ") && first.contains(text), "{finished:?}");
}

/// Creates records until `over`, and returns their names. No command may fail.
async fn load(client: ClusterClient, over: CancellationToken) -> BTreeSet<String> {
    let mut accepted = BTreeSet::new();
    while !over.is_cancelled() {
        let name: Name = format!("f{}", accepted.len()).parse().expect("a name");
        let spec = FlowSpec::default();
        let created = client.apply::<Flow>(name.clone(), &spec, BTreeMap::new(), Expected::Absent);
        created.await.expect("accepted");
        accepted.insert(name.to_string());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    accepted
}

/// Replaces the authority and all certificates. Returns the settings of a client that has kept the former certificate.
fn renew_certificates(hosts: &Hosts<'_>) -> PathBuf {
    let (tls, kept) = (hosts.folder.join("tls"), hosts.config("kept", &[1, 2, 3]));
    for file in ["host.pem", "host.key"] {
        fs::copy(tls.join(file), hosts.folder.join(file)).expect("copied");
    }
    let text = fs::read_to_string(&kept).expect("written").replace("/tls/host.", "/host.");
    fs::write(&kept, text).expect("written");
    let certs = |flag: &str| run(cluster().args(["certs", flag, "--output"]).arg(&tls));
    certs("--new-authority").expect_code(0);
    assert_refused(
        certs("--drop-former-authorities"),
        4,
        "has not signed the certificates of host",
    );
    ask(&kept, &["status"]).expect_code(0);
    certs("--renew").expect_code(0);
    certs("--drop-former-authorities").expect_code(0);
    kept
}

#[test]
fn all_three_coordinators_and_their_certificates_are_replaced_while_a_job_trains() {
    let folder = &*scratch();
    let hosts = Hosts::new(folder, 6);
    let mut former = hosts.three().map(|config| Some(roles::start_coordinator(&config)));
    // All of these know only the first three.
    let [admin, worker, follower] =
        ["admin", "w1", "follower"].map(|it| hosts.config(it, &[1, 2, 3]));
    let start_worker = || start(&worker, &["worker", "--slots", "1", "--name", "w1"]);
    let first_worker = start_worker();
    wait_for_workers(&admin, 1);
    let sets = ["stop.max_steps=1000000000", "checkpoint.every_steps=200"];
    let mut following = submit(&small_job(folder, ""), &follower, &sets);
    following.wait_for_step(1);

    let runtime = Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let config = ClusterConfig::load(&admin).expect("settings");
    let (addresses, token) =
        (config.coordinator.addresses(), read_token(&config.cluster.token_file));
    let client = ClusterClient::new(&addresses, &config.tls, &token.expect("a token"));
    let client = client
        .expect("a client")
        .following_members(AddressBook::new(&folder.join("load"), &addresses));
    let over = CancellationToken::new();
    let loading = runtime.spawn(load(client.clone(), over.clone()));

    let kept = renew_certificates(&hosts);
    // Every coordinator has noticed them at once. One that had not would be cut off from the others.
    let seen = ask_json(&admin, &["status"]).expect_code(0).last_json();
    assert_eq!(seen["has_majority"], true, "{seen}");
    assert_ne!(ask(&kept, &["status"]).code, 0, "the former certificate is refused");

    let mut present = Vec::new();
    for new in 4..=6 {
        let leader = eventually("a leader", || runtime.block_on(client.status()).ok()?.leader);
        let left = (1..=3).filter(|node| former[node - 1].is_some());
        // First a follower that is lost, then the leader if it is one of them.
        let old =
            left.max_by_key(|node| (*node as u64 == leader.0) == (new > 4)).expect("one is left");
        let mut process = former[old - 1].take().expect("it runs");
        if new == 4 {
            process.kill();
            let needed = ask(&admin, &["coordinator", "remove", &leader.to_string()]);
            assert_refused(
                needed,
                4,
                &format!(
                    "is needed: without it 1 of 2 would answer, which is no majority; first start or remove n{old}"
                ),
            );
        }
        present.push(hosts.join(new));
        let address = hosts.address(new);
        ask(&admin, &["coordinator", "replace", &old.to_string(), &new.to_string(), &address])
            .expect_code(0);
        if new > 4 {
            assert!(
                process.finish().expect_code(0).stderr.contains("was removed from the cluster")
            );
        }
        for host in ["load", "follower", "w1"] {
            let book = || fs::read_to_string(folder.join(host).join("coordinators.json")).ok();
            eventually("the new address", || book()?.contains(&address).then_some(()));
        }
    }
    assert_refused(
        ask(&admin, &["coordinator", "add", "1", &hosts.address(1)]),
        4,
        "a new id, such as 7",
    );

    over.cancel();
    let accepted = runtime.block_on(loading).expect("no command has failed");
    let flows = Query { kinds: vec!["flow".into()], ..Query::default() };
    let found = runtime.block_on(client.query_all::<AnyRecord>(flows)).expect("lists");
    assert_eq!(
        found.iter().map(|it| it.record.name.to_string()).collect::<BTreeSet<_>>(),
        accepted
    );
    assert!(!accepted.is_empty());

    let before = status(&admin, "small")["checkpoint"]["step"].as_u64().unwrap_or(0);
    following.wait_for_checkpoint(before + 1);
    ask(&admin, &["stop", "small"]).expect_code(0);
    following.finish().expect_code(8);
    let job = status(&admin, "small");
    assert_eq!((&job["generation"], &job["restarts"]), (&1.into(), &0.into()), "{job}");

    // The new coordinators and the worker start again with the settings that they had.
    first_worker.stop();
    drop(present);
    let _present =
        [4, 5].map(|node| roles::start_coordinator(&folder.join(format!("c{node}.toml"))));
    let _worker = start_worker();
    eventually("the worker", || {
        ask(&admin, &["workers"]).stdout.contains("attached").then_some(())
    });
    let listed = ask_json(&admin, &["coordinator", "list"]).expect_code(0);
    assert_eq!(listed.stdout.lines().count(), 3, "{listed:?}");
    assert!(listed.last_json()["node"] == 6 && listed.last_json()["state"] == "down", "{listed:?}");
}

#[test]
fn a_backup_of_a_running_cluster_restores_to_new_hosts_unless_it_is_damaged() {
    let (folder, elsewhere) = (&*scratch(), &*scratch());
    let (mut up, dir) = up_with_config(folder, &format!("[coordinator]\n{SETTINGS}"), 1);
    let job = small_job(folder, "");
    submit(&job, &dir, &["name=ended", "stop.max_steps=5"]).finish().expect_code(0);
    let segments = || fs::read_dir(dir.join("store/records")).ok()?.next();
    eventually("the archive", segments).expect("a folder");
    fs::create_dir_all(dir.join("store/buckets/empty")).expect("a bucket");
    fs::create_dir(dir.join("store/buckets/data")).expect("a bucket");
    fs::write(dir.join("store/buckets/data/a b%20ü.csv"), "1").expect("written");
    let modified = |at: &Path| at.join("store/buckets/data/a b%20ü.csv").metadata()?.modified();
    let written = modified(&dir).expect("a time");
    ask(&dir, &["project", "set", "default", "--delete-runs-after", "90d"]).expect_code(0);
    let mut following = submit(&job, &dir, &["stop.max_steps=400", "checkpoint.every_steps=50"]);
    following.wait_for_checkpoint(50);
    let backup = folder.join("backup");
    let name = backup.to_str().expect("UTF-8");
    ask(&dir, &["backup", name]).expect_code(0);
    assert_refused(ask(&dir, &["backup", name]), 4, "is not empty");
    let expected = following.finish().expect_code(0).last_json()["sha256"].clone();
    up.kill_all();
    let hosts = Hosts::new(elsewhere, 3);
    fs::copy(dir.join("token"), elsewhere.join("tls/token")).expect("copied");
    fs::remove_dir_all(&dir).expect("removed");

    let configs = hosts.three();
    for file in ["backup.json", "records", "store/jobs/ended/model/g1/model.safetensors"] {
        let (path, refusal) = (backup.join(file), format!("is damaged or incomplete: `{file}`"));
        let intact = fs::read(&path).expect("it is there");
        flip_a_byte(&path);
        assert_refused(ask(&configs[0], &["restore", name]), 9, &refusal);
        fs::remove_file(&path).expect("removed");
        assert_refused(ask(&configs[0], &["restore", name]), 9, &format!("{refusal} is missing"));
        fs::write(&path, intact).expect("written");
    }
    assert!(!elsewhere.join("c1").exists() && !elsewhere.join("store").exists());
    for config in &configs {
        let told = ask(config, &["restore", name]).expect_code(0).stderr;
        assert!(told.lines().count() == 1 && told.contains("`default` are now off"), "{told}");
    }
    assert_refused(ask(&configs[0], &["restore", name]), 4, "has the records of a cluster already");

    let _coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    let client = hosts.config("w1", &[1, 2, 3]);
    let _worker = start(&client, &["worker", "--slots", "1", "--name", "w1"]);
    wait_for_workers(&client, 1);
    start(&client, &["follow", "small"]).finish().expect_code(0);
    assert_eq!(status(&client, "small")["model"]["sha256"], expected);
    assert_eq!(status(&client, "ended")["phase"], "succeeded");
    assert!(elsewhere.join("store/jobs/ended/model/g1/model.safetensors").exists());
    assert!(!ask(&client, &["get", "project", "default"]).expect_code(0).stdout.contains("90d"));
    let logged = ask_json(&client, &["audit", "--action", "restore"]).expect_code(0).stdout;
    assert_eq!(logged.lines().count(), 1, "{logged}");
    // The former cluster may have used this name after the backup, and left files under it.
    ask(&client, &["run", "--name", "new", "true"]).expect_code(0);
    assert!(!elsewhere.join("store/jobs/new").exists());
    assert_ne!(ask_json(&client, &["job", "new"]).last_json()["id"], "new");
    assert!(elsewhere.join("store/buckets/empty").is_dir());
    assert_eq!(modified(elsewhere).expect("it is there"), written);
}
