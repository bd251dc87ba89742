//! Tests replacing coordinators and renewing certificates while a job trains, and restoring a
//! backup to new hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::Name;
use api::config::ClusterConfig;
use api::protocol::command::Precondition;
use api::protocol::connect::read_token;
use api::protocol::members::AddressBook;
use api::protocol::query::Query;
use api::records::AnyRecord;
use client::ClusterClient;
use coordinator_core::kinds::flow::{Flow, FlowSpec};
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

use crate::common::lease::set_lease;
use crate::common::{
    CommandOutput, RunningProcess, cluster_binary, cluster_up_with_config, eventually,
    fetch_job_status, flip_a_byte, free_ports, invoke_cli, invoke_cli_json, new_scratch_dir, roles,
    run, spawn_cli, submit, wait_for_workers, write_small_job,
};

/// Triggers snapshots and archiving early.
const COORDINATOR_SETTINGS: &str = "snapshot_entries = 50\narchive_after = \"1s\"\n";

/// Local hosts that share certificates and a store. Coordinator `N` listens on the `N`th port.
pub struct CoordinatorHosts<'a> {
    folder: &'a Path,
    ports: Vec<u16>,
}

impl<'a> CoordinatorHosts<'a> {
    pub fn new(folder: &'a Path, count: usize) -> Self {
        roles::create_certificates(folder);
        Self { folder, ports: free_ports(count) }
    }

    pub fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node - 1])
    }

    /// Writes a cluster.toml that lists `nodes` as the coordinators. The host itself is the first
    /// of them.
    pub fn write_config(&self, name: &str, nodes: &[usize]) -> PathBuf {
        let format_member =
            |node: &usize| format!("{{ node = {node}, address = \"{}\" }}", self.address(*node));
        let members = nodes.iter().map(format_member).collect::<Vec<_>>().join(", ");
        let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
        let path = roles::write_config(self.folder, name, nodes[0], ("", &[]), http);

        let config_toml = fs::read_to_string(&path).expect("written");
        let config_toml = config_toml
            .replace("members = []\n", &format!("members = [{members}]\n{COORDINATOR_SETTINGS}"));
        fs::write(&path, config_toml).expect("written");
        // Many processes compete with the worker while coordinators are replaced.
        set_lease(&path, "1m");
        path
    }

    /// Starts a coordinator with `--join` and a config that lists no other member.
    pub fn start_joining_coordinator(&self, node: usize) -> RunningProcess {
        spawn_cli(&self.write_config(&format!("c{node}"), &[node]), &["coordinator", "--join"])
    }

    /// Writes the configs of the first three coordinators.
    fn write_initial_configs(&self) -> [PathBuf; 3] {
        [[1, 2, 3], [2, 1, 3], [3, 1, 2]]
            .map(|nodes| self.write_config(&format!("c{}", nodes[0]), &nodes))
    }
}

/// Asserts that the command exited with `code`, and that its first line on stderr is an error
/// containing `expected_message`.
fn assert_rejected(output: CommandOutput, code: i32, expected_message: &str) {
    let output = output.expect_code(code);
    let first_line = output.stderr.lines().next().unwrap_or_default();
    assert!(
        first_line.starts_with("error: ") && first_line.contains(expected_message),
        "{output:?}"
    );
}

/// Creates records until `stop_token` is cancelled, and returns their names. Panics if any request
/// fails.
async fn generate_write_load(
    client: ClusterClient,
    stop_token: CancellationToken,
) -> BTreeSet<String> {
    let mut created_names = BTreeSet::new();
    while !stop_token.is_cancelled() {
        let name: Name = format!("f{}", created_names.len()).parse().expect("a name");
        let spec = FlowSpec::default();
        let create_request =
            client.apply::<Flow>(name.clone(), &spec, BTreeMap::new(), Precondition::Absent);
        create_request.await.expect("accepted");
        created_names.insert(name.to_string());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    created_names
}

/// Replaces the certificate authority and all certificates. Returns the config of a client that
/// still uses the old certificate.
fn renew_certificates(hosts: &CoordinatorHosts<'_>) -> PathBuf {
    let tls = hosts.folder.join("tls");
    let stale_client_config = hosts.write_config("kept", &[1, 2, 3]);
    for file in ["host.pem", "host.key"] {
        fs::copy(tls.join(file), hosts.folder.join(file)).expect("copied");
    }
    let config_toml =
        fs::read_to_string(&stale_client_config).expect("written").replace("/tls/host.", "/host.");
    fs::write(&stale_client_config, config_toml).expect("written");

    let run_certs = |flag: &str| run(cluster_binary().args(["certs", flag, "--output"]).arg(&tls));
    run_certs("--new-authority").expect_code(0);
    assert_rejected(
        run_certs("--drop-former-authorities"),
        4,
        "has not signed the certificates of host",
    );
    invoke_cli(&stale_client_config, &["status"]).expect_code(0);

    run_certs("--renew").expect_code(0);
    run_certs("--drop-former-authorities").expect_code(0);
    stale_client_config
}

#[test]
fn all_three_coordinators_and_their_certificates_are_replaced_while_a_job_trains() {
    let folder = &*new_scratch_dir();
    let hosts = CoordinatorHosts::new(folder, 6);
    let mut original_coordinators =
        hosts.write_initial_configs().map(|config| Some(roles::start_coordinator(&config)));

    // These configs list only the original three coordinators.
    let [admin_config, worker_config, follow_config] =
        ["admin", "w1", "follower"].map(|it| hosts.write_config(it, &[1, 2, 3]));
    let start_worker = || spawn_cli(&worker_config, &["worker", "--slots", "1", "--name", "w1"]);
    let first_worker = start_worker();
    wait_for_workers(&admin_config, 1);

    let overrides = ["stop.max_steps=1000000000", "checkpoint.every_steps=200"];
    let mut job_process = submit(&write_small_job(folder, ""), &follow_config, &overrides);
    job_process.wait_for_step(1);

    let runtime = Runtime::new().expect("a runtime");
    let _runtime_guard = runtime.enter();
    let config = ClusterConfig::load(&admin_config).expect("settings");
    let addresses = config.coordinator.addresses();
    let token = read_token(&config.cluster.token_file);
    let client = ClusterClient::new(&addresses, &config.tls, &token.expect("a token"));
    let client = client
        .expect("a client")
        .with_member_discovery(AddressBook::new(&folder.join("load"), &addresses));

    let stop_token = CancellationToken::new();
    let load_task = runtime.spawn(generate_write_load(client.clone(), stop_token.clone()));

    let stale_client_config = renew_certificates(&hosts);
    // Every coordinator must load the new certificates immediately, or it would be cut off from the
    // others.
    let cluster_status = invoke_cli_json(&admin_config, &["status"]).expect_code(0).last_json();
    assert_eq!(cluster_status["has_majority"], true, "{cluster_status}");
    assert_ne!(
        invoke_cli(&stale_client_config, &["status"]).code,
        0,
        "the former certificate is refused"
    );

    let mut new_coordinators = Vec::new();
    for new_node in 4..=6 {
        let leader = eventually("a leader", || runtime.block_on(client.status()).ok()?.leader);
        let remaining_nodes = (1..=3).filter(|node| original_coordinators[node - 1].is_some());
        // Replace a crashed follower first. After that, prefer the leader if it is one of the
        // original nodes.
        let old_node = remaining_nodes
            .max_by_key(|node| (*node as u64 == leader.0) == (new_node > 4))
            .expect("one is left");
        let mut process = original_coordinators[old_node - 1].take().expect("it runs");

        if new_node == 4 {
            process.kill();
            let remove_output =
                invoke_cli(&admin_config, &["coordinator", "remove", &leader.to_string()]);
            assert_rejected(
                remove_output,
                4,
                &format!(
                    "is needed: without it 1 of 2 would be reachable, leaving no majority; first start or remove n{old_node}"
                ),
            );
        }

        new_coordinators.push(hosts.start_joining_coordinator(new_node));
        let address = hosts.address(new_node);
        invoke_cli(
            &admin_config,
            &["coordinator", "replace", &old_node.to_string(), &new_node.to_string(), &address],
        )
        .expect_code(0);
        if new_node > 4 {
            assert!(
                process.finish().expect_code(0).stderr.contains("was removed from the cluster")
            );
        }

        for host in ["load", "follower", "w1"] {
            let read_address_book =
                || fs::read_to_string(folder.join(host).join("coordinators.json")).ok();
            eventually("the new address", || read_address_book()?.contains(&address).then_some(()));
        }
    }

    assert_rejected(
        invoke_cli(&admin_config, &["coordinator", "add", "1", &hosts.address(1)]),
        4,
        "a new id, such as 7",
    );

    stop_token.cancel();
    let created_names = runtime.block_on(load_task).expect("no command has failed");
    let flow_query = Query { kinds: vec!["flow".into()], ..Query::default() };
    let stored_flows = runtime.block_on(client.query_all::<AnyRecord>(flow_query)).expect("lists");
    assert_eq!(
        stored_flows.iter().map(|it| it.record.name.to_string()).collect::<BTreeSet<_>>(),
        created_names
    );
    assert!(!created_names.is_empty());

    let previous_step =
        fetch_job_status(&admin_config, "small")["checkpoint"]["step"].as_u64().unwrap_or(0);
    job_process.wait_for_checkpoint(previous_step + 1);
    invoke_cli(&admin_config, &["stop", "small"]).expect_code(0);
    job_process.finish().expect_code(8);
    let job = fetch_job_status(&admin_config, "small");
    assert_eq!((&job["generation"], &job["restarts"]), (&1.into(), &0.into()), "{job}");

    // Restart the new coordinators and the worker with unchanged configs.
    first_worker.stop();
    drop(new_coordinators);
    let _restarted_coordinators =
        [4, 5].map(|node| roles::start_coordinator(&folder.join(format!("c{node}.toml"))));
    let _worker = start_worker();
    eventually("the worker", || {
        invoke_cli(&admin_config, &["workers"]).stdout.contains("attached").then_some(())
    });

    let list_output = invoke_cli_json(&admin_config, &["coordinator", "list"]).expect_code(0);
    assert_eq!(list_output.stdout.lines().count(), 3, "{list_output:?}");
    assert!(
        list_output.last_json()["node"] == 6 && list_output.last_json()["state"] == "down",
        "{list_output:?}"
    );
}

#[test]
fn a_backup_of_a_running_cluster_restores_to_new_hosts_unless_it_is_damaged() {
    let folder = &*new_scratch_dir();
    let restore_folder = &*new_scratch_dir();
    let (mut cluster_process, dir) =
        cluster_up_with_config(folder, &format!("[coordinator]\n{COORDINATOR_SETTINGS}"), 1);
    let job = write_small_job(folder, "");
    submit(&job, &dir, &["name=ended", "stop.max_steps=5"]).finish().expect_code(0);
    let first_archive_entry = || fs::read_dir(dir.join("store/records")).ok()?.next();
    eventually("the archive", first_archive_entry).expect("a folder");

    fs::create_dir_all(dir.join("store/buckets/empty")).expect("a bucket");
    fs::create_dir(dir.join("store/buckets/data")).expect("a bucket");
    fs::write(dir.join("store/buckets/data/a b%20ü.csv"), "1").expect("written");
    let read_mtime =
        |root: &Path| root.join("store/buckets/data/a b%20ü.csv").metadata()?.modified();
    let original_mtime = read_mtime(&dir).expect("a time");
    invoke_cli(&dir, &["project", "set", "default", "--delete-runs-after", "90d"]).expect_code(0);

    let mut job_process = submit(&job, &dir, &["stop.max_steps=400", "checkpoint.every_steps=50"]);
    job_process.wait_for_checkpoint(50);
    let backup = folder.join("backup");
    let backup_path = backup.to_str().expect("UTF-8");
    invoke_cli(&dir, &["backup", backup_path]).expect_code(0);
    assert_rejected(invoke_cli(&dir, &["backup", backup_path]), 4, "is not empty");
    let expected_digest = job_process.finish().expect_code(0).last_json()["sha256"].clone();

    cluster_process.kill_all();
    let hosts = CoordinatorHosts::new(restore_folder, 3);
    fs::copy(dir.join("token"), restore_folder.join("tls/token")).expect("copied");
    fs::remove_dir_all(&dir).expect("removed");

    let configs = hosts.write_initial_configs();
    for file in ["backup.json", "records", "store/jobs/ended/model/g1/model.safetensors"] {
        let path = backup.join(file);
        let expected_error = format!("is damaged or incomplete: `{file}`");
        let original_bytes = fs::read(&path).expect("it is there");
        flip_a_byte(&path);
        assert_rejected(invoke_cli(&configs[0], &["restore", backup_path]), 9, &expected_error);
        fs::remove_file(&path).expect("removed");
        assert_rejected(
            invoke_cli(&configs[0], &["restore", backup_path]),
            9,
            &format!("{expected_error} is missing"),
        );
        fs::write(&path, original_bytes).expect("written");
    }
    assert!(!restore_folder.join("c1").exists() && !restore_folder.join("store").exists());

    // A restore turns off the project's retention rules, and says so.
    for config in &configs {
        let stderr = invoke_cli(config, &["restore", backup_path]).expect_code(0).stderr;
        assert!(
            stderr.lines().count() == 1 && stderr.contains("`default` are now disabled"),
            "{stderr}"
        );
    }
    assert_rejected(
        invoke_cli(&configs[0], &["restore", backup_path]),
        4,
        "already contains the records of a cluster",
    );

    let _coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    let client_config = hosts.write_config("w1", &[1, 2, 3]);
    let _worker = spawn_cli(&client_config, &["worker", "--slots", "1", "--name", "w1"]);
    wait_for_workers(&client_config, 1);
    spawn_cli(&client_config, &["follow", "small"]).finish().expect_code(0);
    assert_eq!(fetch_job_status(&client_config, "small")["model"]["sha256"], expected_digest);
    assert_eq!(fetch_job_status(&client_config, "ended")["phase"], "succeeded");
    assert!(restore_folder.join("store/jobs/ended/model/g1/model.safetensors").exists());

    assert!(
        !invoke_cli(&client_config, &["get", "project", "default"])
            .expect_code(0)
            .stdout
            .contains("90d")
    );
    let audit_log =
        invoke_cli_json(&client_config, &["audit", "--action", "restore"]).expect_code(0).stdout;
    assert_eq!(audit_log.lines().count(), 1, "{audit_log}");

    // The original cluster may have created a job with this name after the backup. The restored
    // cluster must choose another id, so that it does not reuse that job's files.
    invoke_cli(&client_config, &["run", "--name", "new", "true"]).expect_code(0);
    assert!(!restore_folder.join("store/jobs/new").exists());
    assert_ne!(invoke_cli_json(&client_config, &["job", "new"]).last_json()["id"], "new");

    assert!(restore_folder.join("store/buckets/empty").is_dir());
    assert_eq!(read_mtime(restore_folder).expect("it is there"), original_mtime);
}
