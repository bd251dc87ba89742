//! Tests the launch scripts in `examples/launch` with real processes.

mod installation;
mod startup;
mod waits;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::common::{self, RunningProcess, free_ports, new_scratch_dir, repo_path, run};

/// A script that checkpoints on SIGTERM and then exits with 0, as if it had finished. On its third
/// start it exits with 3.
const CHECKPOINTING_SCRIPT: &str = r#"
n=$(cat "$CLUSTER_CHECKPOINT_DIR/$RANK" 2>/dev/null || echo 0)
trap 'trap "" TERM; sleep 1; echo $((n + 1)) > "$CLUSTER_CHECKPOINT_DIR/$RANK"; exit 0' TERM
echo "task $SLURM_PROCID begins at $n with $OMP_NUM_THREADS threads and GPUs $CUDA_VISIBLE_DEVICES."
touch ready-$n-$RANK
if [ $n = 2 ]; then
    until [ -e ready-2-0 ] && [ -e ready-2-1 ]; do sleep 0.1; done
    exit 3
fi
while :; do sleep 0.2; done
"#;

/// Interrupts the job twice: with the warning signal that precedes its time limit, and then with a
/// requeue, as in a preemption.
const SLURM_REQUEUE_SCENARIO: &str = r#"
has_ended() { scontrol show job 1 | grep -q 'JobState=\(FAILED\|COMPLETED\)'; }
ready() { until [ -e ready-$1-0 ] && [ -e ready-$1-1 ] || has_ended; do sleep 0.3; done; }
cluster launch slurm --apply --option=--cpus-per-task=3 --option=--gres=gpu:2 -- bash -c "$PROGRAM" || exit
ready 0; scancel --batch --signal=TERM 1
ready 1; has_ended || scontrol requeue 1
until has_ended; do sleep 0.3; done
cat slurm-1.out; scontrol show job 1
"#;

/// Writes an executable bash script.
fn write_script(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("in a folder")).expect("created");
    fs::write(path, format!("#!/bin/bash\n{text}\n")).expect("written");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("set");
}

/// Returns `PATH` with `bin_dir` and the folder of the `cluster` binary prepended.
fn search_path_with(bin_dir: &Path) -> String {
    let cluster = Path::new(env!("CARGO_BIN_EXE_cluster")).parent().expect("a folder");
    let path = std::env::var("PATH").expect("set");
    format!("{}:{}:{path}", bin_dir.display(), cluster.display())
}

/// Builds a command that runs `script` in `folder` against a real server, such as Slurm or
/// Kubernetes. Returns `None` if this host cannot run that server.
pub fn command_with_server(server: &str, folder: &Path, script: &str) -> Option<Command> {
    let variable = format!("COHORT_TEST_{}", server.to_uppercase());
    let unshare = Command::new("unshare").args(["--net", "--pid", "--fork", "true"]).output();
    if std::env::var_os(&variable).is_none() || !unshare.is_ok_and(|it| it.status.success()) {
        eprintln!("SKIPPED: {server}: needs root and {variable}");
        return None;
    }

    let mut command = Command::new("timeout");
    command.args(["280", "bash"]).arg(repo_path(&format!("tests/tools/with-{server}")));
    command.args(["bash", "-c", script]).current_dir(folder).env("PATH", search_path_with(folder));
    for name in ["COHORT_DIR", "COHORT_CONFIG", "OMP_NUM_THREADS"] {
        command.env_remove(name);
    }
    Some(command)
}

#[test]
fn under_slurm_a_script_gets_its_allocation_checkpoints_and_resumes() {
    let scratch = new_scratch_dir();
    let folder = scratch.join("a \"folder\" $x");
    fs::create_dir(&folder).expect("created");
    let Some(mut scenario) = command_with_server("slurm", &folder, SLURM_REQUEUE_SCENARIO) else {
        return;
    };

    let output = run(scenario.env("PROGRAM", CHECKPOINTING_SCRIPT)).expect_code(0).stdout;
    for (rank, start) in [(0, 0), (1, 0), (0, 1), (1, 1), (0, 2), (1, 2)] {
        let line = format!("r{rank}: task {rank} begins at {start} with 3 threads and GPUs 0,1.");
        assert!(output.contains(&line), "{line}\n{output}");
    }
    assert_eq!(output.matches("begins at 0").count(), 2, "nothing is repeated: {output}");
    assert!(output.contains("Restarts=2") && output.contains("ExitCode=3:0"), "{output}");
    assert!(folder.join("ready-2-1").exists(), "it runs in the folder itself");
}

/// Interrupts a training job before its time limit, cancels the Slurm job, and deletes everything
/// except the store. A second Slurm job finishes the run, and a third finds nothing to do.
const SLURM_STORE_SCENARIO: &str = r#"
has_ended() { scontrol show job $1 | grep -q 'JobState=\(FAILED\|COMPLETED\|CANCELLED\)'; }
launch() { cluster launch slurm --apply --store "file://$PWD/store" --name mine --option=--cpus-per-task=1 -- "$@" || exit; }
finish() { until has_ended $1; do sleep 0.3; done; cat slurm-$1.out; scontrol show job $1 | grep -o 'JobState=[A-Z]*'; }
saved_in() { until compgen -G "store/jobs/mine/checkpoints/*-g$1/manifest*" || has_ended 1; do sleep 0.1; done; }
launch job.toml --set "$STEPS"
saved_in 1; scancel --batch --signal=TERM 1
saved_in '[2-9]'; scancel 1
finish 1; rm -r .cohort
launch job.toml --set "$STEPS"; finish 2
launch job.toml --set "$STEPS"; finish 3
"#;

#[test]
fn under_slurm_a_job_file_continues_from_the_store_alone() {
    let folder = &*new_scratch_dir();
    let Some(mut scenario) = command_with_server("slurm", folder, SLURM_STORE_SCENARIO) else {
        return;
    };
    let job = common::write_small_job(folder, "[resources]\nranks = 2\n");
    let steps = "stop.max_steps=600";
    let expected = common::train_reference_digest(&job, folder, &[steps]);

    let output = run(scenario.env("STEPS", steps)).expect_code(0).stdout;
    assert_eq!(output.matches("JobState=COMPLETED").count(), 2, "{output}");
    let log =
        |job: u32| fs::read_to_string(folder.join(format!("slurm-{job}.out"))).expect("a log");
    assert!(log(2).contains(&expected) && !log(2).contains("checkpoint at step 5 "), "{output}");
    assert!(!log(3).contains("checkpoint at step"), "{output}");
}

#[test]
fn the_store_of_a_slurm_job_is_checked_and_passed_on() {
    let folder = &*new_scratch_dir();
    let launch = |store: &str| {
        let args = ["--json", "launch", "slurm", "--store", store, "--", "true"];
        run(common::cluster_binary().args(args).current_dir(folder))
    };

    let expected = ["sbatch", "--nodes=2", "./slurm.sh", "--store=file:///shared", "true"];
    assert_eq!(launch("file:///shared").last_json()["command"], serde_json::json!(expected));
    common::assert_output_contains(
        &launch("shared").expect_code(2),
        "--store shared: expected an address",
    );
}

#[test]
fn a_kubernetes_api_server_accepts_the_manifests() {
    let folder = &*new_scratch_dir();
    // The second launch reuses the certificates from the first.
    let script = r#"set -e
        launch() { cluster launch k8s --apply --store 's3://bucket/a"b: #$CA' --image host/cohort --gpus 1; }
        launch; launch
        kubectl get --output json statefulset/cohort-coordinator statefulset/cohort-worker configmap/cohort >stored"#;
    let Some(mut scenario) = command_with_server("kubernetes", folder, script) else { return };
    let output = run(&mut scenario).expect_code(0);
    assert!(!output.stderr.contains("Warning"), "{output:?}");

    let resources = fs::read(folder.join("stored")).expect("written");
    let resources: serde_json::Value = serde_json::from_slice(&resources).expect("JSON");
    let pod = |index: usize| &resources["items"][index]["spec"]["template"]["spec"];
    assert_eq!(pod(0)["topologySpreadConstraints"][0]["topologyKey"], "kubernetes.io/hostname");
    let worker = &pod(1)["containers"][0];
    assert_eq!(worker["securityContext"]["appArmorProfile"]["type"], "Unconfined");
    assert_eq!(worker["resources"]["limits"]["nvidia.com/gpu"], "1");
    assert_eq!(worker["env"][1], serde_json::json!({ "name": "COHORT_OWN_CGROUP", "value": "1" }));
    assert_eq!(pod(1)["volumes"][0]["projected"]["defaultMode"], 0o440);

    let config = resources["items"][2]["data"]["cluster.toml"].as_str().expect("a text");
    let config: api::config::ClusterConfig = toml::from_str(config).expect("valid");
    config.validate().expect("valid");
    assert_eq!(config.store.uri, "s3://bucket/a\"b: #$CA");
}

/// A mock `systemctl` that restarts services using the unit file in the home folder.
const MOCK_SYSTEMCTL: &str = r#"
if [ "$2" != restart ]; then exit; fi
cd ~/cohort
for service in "${@:3}"; do
    role=${service#cohort@}
    command=$(sed -n 's/^ExecStart=//p' ~/.config/systemd/user/cohort@.service)
    command=${command//%h/$HOME} command=${command//%i/$role}
    if [ -e "$role.pid" ]; then
        kill "$(<"$role.pid")"
        while grep -qs '^State:.[^Z]' "/proc/$(<"$role.pid")/status"; do sleep 0.1; done
    fi
    setsid $command </dev/null &>"$role.log" &
    echo $! >"$role.pid"
done
"#;

/// Kills the services started by [`MOCK_SYSTEMCTL`] when dropped.
struct ServiceGuard<'a>(&'a Path);

impl Drop for ServiceGuard<'_> {
    fn drop(&mut self) {
        let find = Command::new("find").arg(self.0).args(["-name", "*.pid"]).output();
        for file in String::from_utf8_lossy(&find.expect("find runs").stdout).lines() {
            let pid = fs::read_to_string(file).unwrap_or_default();
            let _ = Command::new("kill").args(["-9", pid.trim()]).output();
        }
    }
}

#[test]
fn a_cluster_is_installed_over_ssh() {
    let sshd = Path::new("/usr/sbin/sshd");
    if !sshd.exists() {
        return eprintln!("SKIPPED: a cluster over ssh: there is no sshd");
    }

    let folder = &*new_scratch_dir();
    let _services = ServiceGuard(folder);
    let generate_key = |name: &str| {
        let mut keygen = Command::new("ssh-keygen");
        run(keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(folder.join(name)))
            .expect_code(0);
    };
    generate_key("host");
    generate_key("user");
    write_script(&folder.join("bin/systemctl"), MOCK_SYSTEMCTL);
    write_script(&folder.join("bin/loginctl"), "true");
    // Install as an ordinary user, which leaves the system's folders alone.
    write_script(&folder.join("bin/id"), "echo 1000");

    let ports = free_ports(4);
    let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let mut ssh_config = String::new();
    let mut servers = Vec::new();
    for (host, port) in hosts.into_iter().zip(&ports) {
        let home = folder.join(host);
        fs::create_dir(&home).expect("created");
        let config = format!(
            "ListenAddress {host}:{port}\nHostKey {0}/host\nAuthorizedKeysFile {0}/user.pub\n\
             StrictModes no\nPidFile none\nUsePAM no\nSetEnv HOME={1} PATH={0}/bin:/usr/bin:/bin\n",
            folder.display(),
            home.display()
        );
        fs::write(home.join("sshd"), config).expect("written");

        // When run as root, sshd needs this folder.
        let _ = fs::create_dir_all("/run/sshd");
        let mut server = Command::new(sshd);
        servers.push(RunningProcess::start(server.args(["-D", "-e", "-f"]).arg(home.join("sshd"))));
        ssh_config += &format!("Host {host}\nPort {port}\n");
    }

    let user_key = folder.join("user");
    ssh_config += &format!(
        "Host *\nIdentityFile {}\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n\
         LogLevel ERROR\nConnectionAttempts 60\n",
        user_key.display()
    );
    fs::write(folder.join("ssh"), ssh_config).expect("written");
    // The session does not start in the overridden `$HOME`, so the wrapper runs `cd` first.
    let ssh = format!("exec /usr/bin/ssh -F {} \"$2\" \"cd && $3\"", folder.join("ssh").display());
    write_script(&folder.join("here/ssh"), &ssh);

    let store = format!("file://{}/store", folder.display());
    let launch = |hosts: &[&str], identities: &str| {
        let mut command = common::cluster_binary();
        command.args(["launch", "ssh", "--apply", "--store", &store]).args(hosts);
        command
            .env("PATH", search_path_with(&folder.join("here")))
            .env("COHORT_PORT", ports[3].to_string());
        run(command.env("COHORT_IDENTITIES", identities).current_dir(folder)).expect_code(0);
        common::wait_for_workers(&folder.join(".cohort/ssh/cluster.toml"), hosts.len());
    };
    launch(&hosts[..1], "");

    // Add more hosts to the same cluster. They receive a wrapper script, which compresses much
    // faster than the real binary.
    let wrapper_script = format!("exec {} \"$@\"", env!("CARGO_BIN_EXE_cluster"));
    write_script(&folder.join("here/cluster"), &wrapper_script);
    launch(&hosts, "");

    let config = folder.join(".cohort/ssh/cluster.toml");
    let args = ["run", "--ranks", "3", "--", "sh", "-c", "echo $WORLD_SIZE"];
    let output = run(common::build_cli_command(&config, &args).current_dir(folder.join("here")))
        .expect_code(0);
    assert_eq!(output.stdout.matches(": 3").count(), 3, "{output:?}");
    let status = common::invoke_cli_json(&config, &["status"]).expect_code(0).last_json();
    assert_eq!(status["coordinators"].as_array().expect("a list").len(), 1, "{status}");

    // Worker-only hosts swap the cluster token for their own identity, and a later launch does not
    // restore the token.
    common::invoke_cli(&config, &["user", "add", "ada", "--administrator"]).expect_code(0);
    common::invoke_cli(&config, &["roles", "on", "--strict=false"]).expect_code(0);
    for identities in ["on", ""] {
        launch(&hosts, identities);
        let token = |host: &str| {
            fs::read_to_string(folder.join(host).join("cohort/token")).expect("copied")
        };
        assert_eq!(hosts.map(|host| token(host).starts_with("worker-")), [false, true, true]);
    }
    common::eventually("two workers with identities", || {
        let listing = common::invoke_cli_json(&config, &["workers"]).stdout;
        (listing.matches("\"has_identity\":true").count() == 2).then_some(())
    });
}

#[test]
fn the_scripts_pass_shellcheck() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: shellcheck: COHORT_TEST_PYTHON is not set");
    };

    let mut shellcheck = Command::new(Path::new(&python).with_file_name("shellcheck"));
    let scripts = [
        "gpt/run",
        "launch/slurm",
        "launch/ssh",
        "capacity/slurm",
        "capacity/k8s",
        "capacity/local",
    ];
    run(shellcheck.args(scripts.map(|name| repo_path(&format!("examples/{name}.sh")))))
        .expect_code(0);
}

#[test]
fn hosts_get_the_s3_settings_and_invalid_input_is_rejected() {
    let scratch = new_scratch_dir();
    let folder = &scratch.join("a \"b\" \\c");
    // The mock `ssh` only unpacks the config that a host would receive.
    write_script(&folder.join("ssh"), "exec tar -xz host.toml");
    write_script(
        &folder.join("cluster"),
        &format!("exec {} \"$@\"", env!("CARGO_BIN_EXE_cluster")),
    );
    let launch = |hosts: &[&str], variables: &[(&str, &str)]| {
        let mut command = common::cluster_binary();
        command.args(["launch", "ssh", "--apply", "--store", "s3://bucket/a\"b"]).args(hosts);
        command.env_clear().env("PATH", search_path_with(folder)).envs(variables.iter().copied());
        run(command.current_dir(folder))
    };

    let keys = [("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "a\"\\/&$(b)")];
    let endpoint = ("AWS_ENDPOINT_URL", "http://127.0.0.1:9");
    let names = ("COHORT_NAMES", "ml.example.org,10.0.0.9");
    launch(&["me@::1"], &[keys[0], keys[1], endpoint, names, ("COHORT_OFFLINE", "1")])
        .expect_code(0);

    // Temporary AWS credentials do not replace the stored ones.
    launch(&["me@::1"], &[("AWS_ACCESS_KEY_ID", "other"), ("AWS_SESSION_TOKEN", "t")])
        .expect_code(0);
    // The cluster's own S3 credentials, from `cluster env`, do not replace the stored credentials
    // either.
    launch(&["me@::1"], &[("AWS_ACCESS_KEY_ID", "COHORT61"), (endpoint.0, "http://127.0.0.1:8")])
        .expect_code(0);

    for file in ["host.toml", ".cohort/ssh/cluster.toml"] {
        let store = api::config::ClusterConfig::load(&folder.join(file)).expect("valid").store;
        assert_eq!((&*store.uri, &*store.s3.endpoint), ("s3://bucket/a\"b", endpoint.1));
        let secret = store.s3.secret_access_key.expect("copied");
        assert_eq!((&*store.s3.access_key_id, secret.reveal()), (keys[0].1, keys[1].1));
        assert!(store.s3.allow_http);
    }

    for (host, listen) in [("me@::1", "[::1]:7080"), ("gpu1", "0.0.0.0:7080")] {
        launch(&[host], &[]).expect_code(0);
        let config = api::config::ClusterConfig::load(&folder.join("host.toml")).expect("valid");
        assert_eq!(config.http.listen.to_string(), listen);
        assert_eq!((config.http.hosts.join(",").as_str(), config.cluster.offline), (names.1, true));
    }

    // No worker starts here, so nothing actually polls for preemption notices.
    for (value, expected_sources) in [("aws", 1), ("", 1), ("off", 0)] {
        launch(&["gpu1"], &[("COHORT_NOTICES", value)]).expect_code(0);
        let config = api::config::ClusterConfig::load(&folder.join("host.toml")).expect("valid");
        assert_eq!(config.worker.notices.sources.len(), expected_sources, "COHORT_NOTICES={value}");
    }
    common::assert_output_contains(
        &launch(&["gpu1"], &[("COHORT_NOTICES", "ec2")]).expect_code(2),
        "expected aws",
    );

    for (value, expected) in [("", false), ("true", true)] {
        launch(&["gpu1"], &[("COHORT_PLAINTEXT_DATA", value)]).expect_code(0);
        let config = api::config::ClusterConfig::load(&folder.join("host.toml")).expect("valid");
        assert_eq!(config.worker.plaintext_data, expected);
    }

    for (hosts, text) in [(["gpu1", "me@gpu1"], "named twice"), (["a", "b\"c"], "expected HOST")] {
        assert!(launch(&hosts, &[]).expect_code(2).stderr.contains(text));
    }

    // An unmodified script from an earlier release is accepted, but an edited script is rejected.
    let released_script = include_str!("../releases/settings/2e51e9c/ssh.sh");
    fs::write(folder.join("ssh.sh"), released_script).expect("written");
    assert!(launch(&["a", "a"], &[]).expect_code(2).stderr.contains("named twice"));
    fs::write(folder.join("ssh.sh"), "changed").expect("written");
    assert!(
        launch(&["a"], &[])
            .expect_code(2)
            .stderr
            .contains("`ssh.sh` exists with different content")
    );
}

#[test]
fn a_host_joins_with_an_invitation_until_it_expires() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = common::cluster_up_with_slots(&dir, 1, &[]);
    let refusal = common::invoke_cli(&dir, &["invite"]).expect_code(2);
    assert!(refusal.stderr.contains("roles are off"), "{refusal:?}");

    let invite = |validity: &str| {
        let args = ["invite", "--share-token", "--valid", validity];
        let output = common::invoke_cli_json(&dir, &args).expect_code(0);
        let file = folder.join(format!("valid-{validity}"));
        let text = output.last_json()["invitation"].as_str().expect("a text").to_owned();
        fs::write(&file, text).expect("written");
        file.to_str().expect("UTF-8").to_owned()
    };
    let join = |name: &str, invitation: &str| {
        RunningProcess::start(&mut common::build_cli_command(
            &folder.join(name),
            &["join", invitation, "--name", name],
        ))
    };

    let worker = join("other", &invite("1h"));
    common::wait_for_workers(&dir, 2);
    // The joined host's config also works for CLI commands.
    common::wait_for_workers(&folder.join("other"), 2);
    worker.stop();

    // A host that has already joined does not need a valid invitation to restart.
    let _worker = join("other", &invite("0s"));
    common::wait_for_workers(&dir, 2);

    let expired_join = join("late", &invite("0s")).finish().expect_code(6);
    assert!(expired_join.stderr.contains("the invitation has expired"), "{expired_join:?}");
    assert!(!folder.join("late").exists(), "{expired_join:?}");

    let audit_log = common::invoke_cli(&dir, &["audit", "--action", "join"]).expect_code(0).stdout;
    assert_eq!(audit_log.matches("127.0.0.1").count(), 1, "the token has left: {audit_log}");

    let token = dir.join("token");
    let invalid_join = join("wrong", token.to_str().expect("UTF-8")).finish().expect_code(2);
    assert!(
        invalid_join.stderr.contains("the invitation is invalid or incomplete"),
        "{invalid_join:?}"
    );
}
