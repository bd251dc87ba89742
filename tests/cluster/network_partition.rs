//! Tests a temporary network partition. The job continues without the partitioned worker, which
//! rejoins later. Creating the network namespace needs root and iproute2.

use std::path::Path;
use std::process::Command;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::{
    RunningProcess, cluster_binary, eventually, fetch_job_status, free_ports, invoke_cli_json,
    new_scratch_dir, roles, spawn_cli, submit, train_reference_digest, wait_for_workers,
    write_small_job,
};
use serde_json::Value;

/// A network namespace connected to the test's namespace by a veth pair. Deleted on drop.
struct LinkedNamespace {
    name: String,
    link: String,
    /// The addresses of the link's outer and inner ends.
    addresses: [String; 2],
}

fn run_ip(arguments: &str) -> Result<String, String> {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    let output = output.map_err(|error| error.to_string())?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
    }
}

impl LinkedNamespace {
    /// Creates the namespace. Without permission to do so, prints a skip message and returns
    /// `None`.
    fn create() -> Option<Self> {
        let id = std::process::id();
        let name = format!("cohort-{id}");
        let link = format!("co{id}");
        if let Err(error) = run_ip(&format!("netns add {name}")) {
            eprintln!("SKIPPED: cannot create a network namespace, which needs root: {error}");
            return None;
        }

        let addresses = [1, 2].map(|host| format!("10.213.{}.{host}", id % 250));
        let namespace = Self { name, link, addresses };
        let Self { name, link, addresses: [outer_address, inner_address] } = &namespace;
        for arguments in [
            format!("link add {link} type veth peer name inside netns {name}"),
            format!("address add {outer_address}/24 dev {link}"),
            format!("link set {link} up"),
            format!("-n {name} address add {inner_address}/24 dev inside"),
            format!("-n {name} link set inside up"),
            format!("-n {name} link set lo up"),
            format!("-n {name} route add default via {outer_address}"),
        ] {
            run_ip(&arguments).unwrap_or_else(|error| panic!("ip {arguments}: {error}"));
        }
        Some(namespace)
    }

    fn run_ip_inside(&self, arguments: &str) -> String {
        run_ip(&format!("-n {} {arguments}", self.name)).expect("the namespace is there")
    }
}

impl Drop for LinkedNamespace {
    fn drop(&mut self) {
        let _ = run_ip(&format!("link delete {}", self.link));
        let _ = run_ip(&format!("netns delete {}", self.name));
    }
}

fn start_worker(
    folder: &Path,
    name: &str,
    namespace: &LinkedNamespace,
    port: u16,
    in_namespace: bool,
) -> RunningProcess {
    let [outer_address, inner_address] = &namespace.addresses;
    let data_address = if in_namespace { inner_address } else { outer_address };
    let extra_toml = format!("[worker]\ndata_address = \"{data_address}\"\n");
    let config = roles::write_config(folder, name, 1, (outer_address, &[port]), &extra_toml);

    let binary = cluster_binary();
    let mut command = match in_namespace {
        true => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", &namespace.name]).arg(binary.get_program());
            command
        }
        false => binary,
    };
    command.args(["worker", "--slots", "1", "--name", name, "--config"]).arg(config);
    RunningProcess::start(&mut command)
}

#[test]
fn a_partitioned_worker_rejoins_and_the_weights_are_bit_identical() {
    let Some(namespace) = LinkedNamespace::create() else { return };
    let folder = &*new_scratch_dir();
    let extra_toml = "[resources]\nranks = { min = 1, max = 2 }\n[recovery]\nmax_failures = 100\n";
    let job = write_small_job(folder, extra_toml);
    let overrides = ["stop.max_steps=600"];
    let expected = train_reference_digest(&job, folder, &overrides);

    roles::create_certificates(folder);
    let port = free_ports(1)[0];
    let outer_address = &namespace.addresses[0];
    let client_config = roles::write_config(folder, "c1", 1, (outer_address, &[port]), "");
    set_lease(&client_config, SHORT_LEASE);
    let _coordinator = roles::start_coordinator(&client_config);
    let _outer_worker = start_worker(folder, "near", &namespace, port, false);
    let _inner_worker = start_worker(folder, "far", &namespace, port, true);
    wait_for_workers(&client_config, 2);

    let mut job_follower = submit(&job, &client_config, &overrides);
    job_follower.wait_for_step(20);

    let chaos_args = ["chaos", "run", "--faults", "cut", "--seed", "2", "--every", "2s"];
    let mut chaos_run =
        spawn_cli(&client_config, &[&chaos_args[..], &["--duration", "6s"]].concat());
    // In chaos events, `missed` marks a skipped fault, and `struck` counts the injected faults.
    chaos_run.wait_for("a cut", |event| event["event"] == "fault" && event["missed"].is_null());
    let output = chaos_run.finish().expect_code(0);
    let summary = output.last_json();
    assert!(summary["struck"].as_u64() >= Some(1), "{output:?}");

    // The link is up again and has its route.
    assert!(namespace.run_ip_inside("-o link show inside").contains("state UP"));
    assert!(
        namespace.run_ip_inside("route show").contains(&format!("default via {outer_address}"))
    );

    job_follower.finish().expect_code(0);
    let status = fetch_job_status(&client_config, "small");
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
    eventually("both workers are there", || {
        let listing = invoke_cli_json(&client_config, &["workers"]).expect_code(0).stdout;
        let workers =
            listing.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        (workers.filter(|worker| worker["state"] == "attached").count() == 2).then_some(())
    });
}
