//! Tests `cluster capacity`, which starts and stops workers on demand, with the provisioning
//! scripts in `examples/capacity`.

use std::fs;

use serde_json::Value;

use crate::common::{
    cluster_up_with_slots, eventually, invoke_cli, new_scratch_dir, repo_path, run, spawn_cli,
};
use crate::launch::command_with_server;

#[test]
fn workers_are_provisioned_for_a_multi_rank_job_and_released() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let machines = folder.join("machines");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);
    let hook = repo_path("examples/capacity/local.sh");
    let flags =
        "capacity --share-token --max 5 --slots 1 --price 3600 --idle 500ms --every 200ms --";
    let paths = [&hook, &machines].map(|path| path.to_str().expect("UTF-8"));
    let mut autoscaler = spawn_cli(&dir, &flags.split(' ').chain(paths).collect::<Vec<_>>());
    autoscaler.wait_for("its start", |event| event["event"] == "pool");

    invoke_cli(&dir, &["run", "--ranks", "3", "--", "sleep", "1"]).expect_code(0);
    for _ in 0..2 {
        autoscaler.wait_for("a stop", |event| event["event"] == "stopped");
    }

    autoscaler.signal(nix::sys::signal::Signal::SIGTERM);
    let stdout = autoscaler.finish().expect_code(0).stdout;
    let counts =
        ["started", "drained", "stopped"].map(|it| stdout.matches(&format!("\"{it}\"")).count());
    assert_eq!(counts, [2, 2, 2], "{stdout}");

    eventually("the workers have left", || {
        (!invoke_cli(&dir, &["workers"]).stdout.contains("drained")).then_some(())
    });
    let total = &crate::common::invoke_cli_json(&dir, &["cost"]).last_json()["total"];
    assert!(total["paid"].as_f64() >= Some(2.0), "two of three slots have a price: {total}");

    for (line, expected) in [
        ("--max 1 --min 2 true", "--min 2 is greater than --max 1"),
        ("--max 1 true", "--share-token"),
        ("--max 1 false", "`false list pool` has failed"),
        ("--max 1 ./none", "cannot run `./none list pool`"),
    ] {
        let args: Vec<&str> = ["capacity"].into_iter().chain(line.split(' ')).collect();
        let rejection = invoke_cli(&dir, &args).expect_code(2);
        assert!(rejection.stderr.contains(expected), "{rejection:?}");
    }
}

/// Starts a cluster and waits until its worker has attached.
const START_CLUSTER_SCRIPT: &str = "set -e
    mkdir work; cd work; export COHORT_DIR=$PWD/../c
    cluster up --port 0 --slots 1 >../up.log 2>&1 &
    until cluster workers 2>/dev/null | grep -q attached; do sleep 0.2; done
";

#[test]
fn a_worker_runs_as_a_slurm_job_while_needed() {
    let folder = &*new_scratch_dir();
    let script = format!(
        "{START_CLUSTER_SCRIPT}(cd ..; exec cluster capacity --share-token --max 2 --cpus 2 --label at=slurm --idle 500ms --every 200ms -- slurm --time=10 >pool.log) &
        cluster run --host-label at=slurm --ranks 2 -- sh -c 'echo rank $RANK'
        until grep -q stopped ../pool.log && [ -z \"$(squeue --noheader)\" ]; do sleep 0.2; done
        scontrol show job; cat ../pool.log"
    );

    let Some(mut command) = command_with_server("slurm", folder, &script) else { return };
    let stdout = run(&mut command).expect_code(0).stdout;
    for expected_text in
        ["rank 1", "JobState=CANCELLED", "CPUs/Task=2", "TimeLimit=00:10:00", "drained `pool-"]
    {
        assert!(stdout.contains(expected_text), "{expected_text}: {stdout}");
    }
    assert_eq!(stdout.matches("JobId=").count(), 1, "{stdout}");
}

#[test]
fn a_kubernetes_pod_exists_while_work_is_queued() {
    let folder = &*new_scratch_dir();
    // Only the Kubernetes API server runs. The script must therefore create the service account
    // itself, and the pod never starts.
    let script = format!(
        "cluster launch k8s --apply --store s3://bucket/cohort --image cohort --workers 0
        kubectl create serviceaccount default
        {START_CLUSTER_SCRIPT}cluster capacity --pool big --max 1 --gpus 2 --price 1.5 --idle 1s --every 200ms -- k8s --namespace=default >../pool.log &
        cluster run --detach --name waits --gpus 2 -- true
        until grep -q started ../pool.log; do sleep 0.2; done
        kubectl get pods --output json >../pods
        cluster stop waits
        until grep -q 'no longer needed' ../pool.log; do sleep 0.2; done
        kubectl get pods --output name >../left"
    );
    let Some(mut command) = command_with_server("kubernetes", folder, &script) else { return };
    run(&mut command).expect_code(0);

    let pods: Value =
        serde_json::from_slice(&fs::read(folder.join("pods")).expect("written")).expect("JSON");
    let name = &pods["items"][0]["metadata"]["name"];
    let worker = &pods["items"][0]["spec"]["containers"][0];
    let name = format!("--name={}", name.as_str().expect("a pod"));
    assert_eq!(worker["args"], serde_json::json!([name, "--slots=2", "--price=1.5"]));
    assert_eq!(worker["resources"]["limits"]["nvidia.com/gpu"], "2");
    assert_eq!(fs::read_to_string(folder.join("left")).expect("written"), "");
}
