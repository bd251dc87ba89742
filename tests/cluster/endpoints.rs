//! Tests endpoints through the coordinators' HTTP port. No request may fail while the model version
//! changes or a replica is killed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::{
    WAIT_TIMEOUT, cluster_up_with_slots, eventually, free_ports, invoke_cli_json, new_scratch_dir,
    roles, try_send_http_request, wait_for_workers, write_small_job,
};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

#[test]
fn an_endpoint_moves_to_the_next_version_under_load() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster = cluster_up_with_slots(&dir, 2, &[]);
    let run_cli = |args: &[&str]| invoke_cli_json(&dir, args).expect_code(0);
    let job = write_small_job(folder, "");
    let job = job.to_str().expect("UTF-8");

    // A second job with the same name creates the next model version.
    run_cli(&["submit", job, "--follow"]);
    run_cli(&["submit", job, "--follow", "--set", "seed=2"]);
    let models = run_cli(&["models"]).stdout;
    assert_eq!(models.lines().count(), 2, "{models}");

    let unknown_version_error = invoke_cli_json(&dir, &["deploy", "small:9"]).expect_code(3);
    let expected_message = "model `small` has no version 9, available versions: small:1, small:2";
    assert!(unknown_version_error.stderr.contains(expected_message), "{unknown_version_error:?}");

    let first_deploy =
        run_cli(&["deploy", "small:1", "--name", "talk", "--replicas", "2"]).last_json();
    let url = first_deploy["url"].as_str().expect("an address").to_owned();
    let should_stop = AtomicBool::new(false);
    let request_count = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let caller = scope.spawn(|| {
            while !should_stop.load(Ordering::Relaxed) {
                run_cli(&["predict", &url, "--text", "fn", "--max-tokens", "2"]);
                request_count.fetch_add(1, Ordering::Relaxed);
            }
        });

        let second_deploy = run_cli(&["deploy", "small", "--name", "talk"]).last_json();
        assert_eq!(second_deploy["spec"]["model"], "small:2", "{second_deploy}");
        let workers = run_cli(&["workers"]).last_json();
        assert!(workers["tasks"].to_string().contains("talk"), "{workers}");

        let (_, replica) = cluster.tasks().pop().expect("a replica");
        kill(replica, Signal::SIGKILL).expect("killed");
        let rollback = run_cli(&["deploy", "small:1", "--name", "talk"]).last_json();
        assert_eq!(rollback["spec"]["model"], "small:1", "{rollback}");

        should_stop.store(true, Ordering::Relaxed);
        caller.join().expect("no request failed");
    });
    assert!(request_count.load(Ordering::Relaxed) > 0);

    run_cli(&["stop", "talk"]);
    // Deletion is rejected until the last replica has exited.
    let delete_output = eventually("the newest version can be deleted", || {
        let delete_output = invoke_cli_json(&dir, &["delete", "--kind", "model", "small"]);
        (delete_output.code == 0).then_some(delete_output)
    });
    assert_eq!(delete_output.last_json()["id"], "small:2", "{delete_output:?}");
    assert!(
        delete_output.stderr.contains("deleting `small:2`, the newest version"),
        "{delete_output:?}"
    );
}

/// Saves a model that doubles numbers.
const SAVE_DOUBLING_MODEL: &str = r#"cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): return 2
def transform_fn(model, body, content_type, accept): return str(int(body) * model), "text/plain"
END"#;

#[test]
fn no_request_fails_when_a_host_and_the_leader_die() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(6);
    let (ports, http_ports) = ports.split_at(3);
    let mut coordinators: Vec<_> = (1..=3)
        .map(|node| {
            let http_section = format!("[http]\nlisten = \"127.0.0.1:{}\"\n", http_ports[node - 1]);
            let name = format!("c{node}");
            let coordinator_addresses = ("127.0.0.1", ports);
            let config =
                roles::write_config(folder, &name, node, coordinator_addresses, &http_section);
            set_lease(&config, SHORT_LEASE);
            roles::start_coordinator(&config)
        })
        .collect();

    let client_config = folder.join("c1.toml");
    let run_cli = |args: &[&str]| invoke_cli_json(&client_config, args);
    let find_leader = || {
        let status = run_cli(&["status"]);
        (status.code == 0).then(|| status.last_json()["leader"].as_u64())?
    };
    eventually("a leader", find_leader);
    let mut workers = ["w1", "w2"].map(|name| roles::start_worker(folder, name, 2, ports));
    wait_for_workers(&client_config, 2);

    for _version in [1, 2] {
        run_cli(&["run", "--name", "doubles", "--", "sh", "-c", SAVE_DOUBLING_MODEL])
            .expect_code(0);
    }
    run_cli(&["deploy", "doubles:1", "--name", "web", "--replicas", "2"]).expect_code(0);

    // Returns the workers that host the replicas, once both replicas are ready.
    let ready_replica_hosts = || {
        let listing = run_cli(&["endpoints"]);
        let status = (listing.code == 0).then(|| listing.last_json()["status"].clone())?;
        let ready_count = status["replicas"].as_object()?.len();
        // `gang` lists the worker of each replica.
        let hosts = status["gang"].as_array()?.iter().map(|placement| placement["worker"].clone());
        Some(hosts.collect::<Vec<Value>>()).filter(|hosts| hosts.len() == 2 && ready_count == 2)
    };
    let initial_hosts = eventually("two replicas", ready_replica_hosts);
    assert_ne!(initial_hosts[0], initial_hosts[1], "they are on two hosts");

    let should_stop = AtomicBool::new(false);
    let response_count = AtomicU64::new(0);
    let started_at = Instant::now();
    let send_requests = |first_number: usize| {
        for number in (first_number..).step_by(3) {
            // The timeout stops this thread if the rest of the test panics.
            if should_stop.load(Ordering::Relaxed) || started_at.elapsed() > WAIT_TIMEOUT {
                return;
            }

            // Act as a load balancer: if a coordinator is down, try the next one.
            let response = (number..number + 3).find_map(|attempt| {
                let frontend = format!("127.0.0.1:{}", http_ports[attempt % 3]);
                let path = "POST /endpoints/web/invocations";
                let body = number.to_string();
                try_send_http_request(&frontend, path, "", body.as_bytes()).ok()
            });
            assert_eq!(response, Some((200, (2 * number).to_string())));
            response_count.fetch_add(1, Ordering::Relaxed);
        }
    };

    std::thread::scope(|scope| {
        let callers: Vec<_> =
            (0..3).map(|first_number| scope.spawn(move || send_requests(first_number))).collect();
        let wait_for_more_responses = || {
            let initial_count = response_count.load(Ordering::Relaxed);
            eventually("more answers", || {
                let has_caller_exited = callers.iter().any(|caller| caller.is_finished());
                (has_caller_exited || response_count.load(Ordering::Relaxed) > initial_count + 100)
                    .then_some(())
            });
        };

        wait_for_more_responses();
        workers[0].kill();
        wait_for_more_responses();
        eventually("both replicas are on the other host", || {
            ready_replica_hosts().filter(|hosts| hosts.iter().all(|host| host == "w2"))
        });
        wait_for_more_responses();

        let first_leader = eventually("a leader", find_leader);
        // The leader dies in the middle of an update.
        let update = scope.spawn(|| run_cli(&["deploy", "doubles:2", "--name", "web"]));
        eventually("the update", || {
            Some(())
                .filter(|()| run_cli(&["endpoints"]).last_json()["spec"]["model"] == "doubles:2")
        });
        coordinators[first_leader as usize - 1].kill();
        wait_for_more_responses();

        let updated_endpoint = update.join().expect("it ends").expect_code(0).last_json();
        let placements = updated_endpoint["status"]["gang"].as_array().expect("places").iter();
        assert!(
            placements.map(|placement| &placement["model"]).eq(["doubles:2"; 2].iter()),
            "{updated_endpoint}"
        );
        eventually("another leader", || find_leader().filter(|node| *node != first_leader));
        wait_for_more_responses();

        should_stop.store(true, Ordering::Relaxed);
        callers.into_iter().for_each(|caller| caller.join().expect("no answer is lost or wrong"));
    });
}
