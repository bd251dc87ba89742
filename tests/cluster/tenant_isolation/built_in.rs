//! Tests that built-in training jobs and model servers run as their project's Unix user, and that
//! every task has a private process list and `/tmp`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::moto::{MockS3Server, put};
use crate::common::network::enter_network_namespace;
use crate::common::{
    RunningProcess, WAIT_TIMEOUT, build_cli_command, cluster_up_with_config, cluster_up_with_slots,
    eventually, invoke_cli, invoke_cli_ok, new_scratch_dir, run, spawn_cli, train_reference_digest,
    write_small_job,
};

const LINEAR_JOB: &str = "name = \"line\"\nalgorithm = \"linear-learner\"\n[channels]\ntrain = { uri = \"train.csv\" }\n\
                    [hyperparameters]\npredictor_type = \"regressor\"\nepochs = 1\n";
/// An inference handler that responds with its UID. It also reports whether the replica process is
/// visible in `/proc`.
const HANDLER: &str = r#"
import os
def model_fn(folder): return os.getuid()
def transform_fn(model, body, content_type, accept):
    own = [it for it in os.listdir("/proc") if it.isdigit()]
    sees = any(b"replica" in open(f"/proc/{it}/cmdline", "rb").read().split(b"\0") for it in own)
    return f"user {model}, sees its replica: {sees}", "text/plain"
"#;

/// Enables strict roles and adds the projects `a` and `b`, each with a folder and a bucket.
fn add_projects(folder: &Path, dir: &Path) {
    invoke_cli_ok(dir, "user add ada --administrator");
    for project in ["a", "b"] {
        let project_dir = folder.join(project);
        fs::create_dir_all(&project_dir).expect("created");
        invoke_cli_ok(
            dir,
            &format!(
                "project add {project} --folder {} --bucket of-{project}",
                project_dir.display()
            ),
        );
    }
    invoke_cli_ok(dir, "roles on --strict");
}

/// Starts a cluster with an encrypted store and the projects from `add_projects`.
fn start_encrypted_cluster(folder: &Path) -> (RunningProcess, PathBuf) {
    fs::write(folder.join("store.key"), "5a".repeat(32)).expect("written");
    let toml = format!("[store.encryption]\nkey_file = \"{}/store.key\"\n", folder.display());
    let (cluster, dir) = cluster_up_with_config(folder, &toml, 4);
    add_projects(folder, &dir);
    (cluster, dir)
}

/// Returns the lowest of a process's real, effective, saved and filesystem UIDs.
fn process_uid(process: Pid) -> u32 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:")).expect("its users");
    ids.split_whitespace().map(|id| id.parse().expect("a number")).min().expect("a user")
}

/// Returns whether `path` is a non-empty file in the process's mount namespace.
fn can_see_file(process: Pid, path: &Path) -> bool {
    fs::metadata(format!("/proc/{process}/root{}", path.display())).is_ok_and(|it| it.len() > 0)
}

#[test]
fn a_secret_stays_hidden_when_it_is_replaced() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    // Avoid the host's `/tmp`, which is hidden from tasks anyway.
    let secrets_dir = tempfile::tempdir_in("/run").expect("a folder");
    let shell = |script: &str| {
        let mut sh = std::process::Command::new("sh");
        run(sh.args(["-ec", &format!("umask 022; {script}")]).current_dir(&secrets_dir))
            .expect_code(0);
    };

    // The token is laid out and rotated the way the kubelet manages a secret volume. The key is a
    // plain file.
    let secret = "5a".repeat(32);
    let publish_secrets = |version: u32| {
        shell(&format!(
            "mkdir -p plain volume/..{version}; echo {secret} | tee plain/new > volume/..{version}/token
             mv plain/new plain/key; ln -s ..{version} volume/..new; mv -T volume/..new volume/..data"
        ));
    };
    publish_secrets(1);
    shell("chmod 755 .; ln -s ..data/token volume/token; echo harmless > plain/notes");

    let root = secrets_dir.path().display();
    fs::create_dir(folder.join("cluster")).expect("created");
    symlink(secrets_dir.path().join("volume/token"), folder.join("cluster/token")).expect("linked");
    let toml = format!("[store.encryption]\nkey_file = '{root}/plain/key'\n");
    let (_cluster, dir) = cluster_up_with_config(folder, &toml, 1);
    add_projects(folder, &dir);

    let trigger_file = folder.join("a/go");
    let script = format!(
        "echo waiting; until test -e {}; do sleep 0.05; done; grep -Rs . {root}; echo searched",
        trigger_file.display()
    );
    invoke_cli(
        &dir,
        &["--project", "a", "run", "--detach", "--name", "reader", "sh", "-c", &script],
    )
    .expect_code(0);
    let wait_for_log = |word: &str| {
        let log = || invoke_cli(&dir, &["--project", "a", "logs", "reader"]).stdout;
        eventually(word, || Some(log()).filter(|log| log.contains(word)))
    };
    wait_for_log("waiting");

    publish_secrets(2);
    shell("rm -r volume/..1");
    fs::write(trigger_file, "").expect("written");
    let log = wait_for_log("searched");
    assert!(log.contains("harmless") && !log.contains(&secret), "{log}");
}

#[test]
fn a_built_in_job_has_only_the_permissions_of_its_project() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster = cluster_up_with_slots(&dir, 3, &[]);
    add_projects(folder, &dir);
    let job = write_small_job(&folder.join("a"), "[resources]\nranks = 2\n");
    let training_file = folder.join("a/text.txt");
    let job_path = job.to_str().expect("UTF-8");
    let submit_args = ["--project", "a", "submit", job_path, "--follow"];

    fs::set_permissions(&training_file, Permissions::from_mode(0o600)).expect("closed");
    let rejection = invoke_cli(&dir, &[&submit_args[..], &["--set", "name=closed"]].concat());
    assert_ne!(
        rejection.code, 0,
        "it has trained on a file that only root may read: {rejection:?}"
    );
    assert!(rejection.stderr.contains("Permission denied"), "{rejection:?}");
    fs::set_permissions(&training_file, Permissions::from_mode(0o644)).expect("opened");

    let other_project_object = dir.join("store/buckets/of-b/object");
    fs::create_dir_all(other_project_object.with_file_name("")).expect("created");
    fs::write(&other_project_object, "b").expect("written");

    let mut job_events =
        spawn_cli(&dir, &[&submit_args[..], &["--set", "stop.max_steps=100000"]].concat());
    job_events.wait_for_checkpoint(5);
    let ranks = cluster.ranks();
    assert_eq!(ranks.len(), 2);
    for (_, rank) in &ranks {
        assert_ne!(process_uid(*rank), 0);
        assert!(
            can_see_file(*rank, &training_file)
                && !can_see_file(*rank, &dir.join("token"))
                && !can_see_file(*rank, &other_project_object)
        );
        let memory_maps = fs::read_to_string(format!("/proc/{rank}/maps")).expect("it runs");
        assert!(memory_maps.contains("cohort-collective"), "ranks share memory");
    }

    // User code in the same project runs as the same user, but must not be able to read a rank's
    // credentials.
    let script = format!(
        "test $(id -u) = {} && ! cat /proc/{}/environ",
        process_uid(ranks[0].1),
        ranks[0].1
    );
    invoke_cli(&dir, &["--project", "a", "run", "sh", "-c", &script]).expect_code(0);
    invoke_cli_ok(&dir, "--project a stop small");
    drop(job_events);

    // Kill all ranks, so that the job has to resume from a checkpoint.
    let mut job_events = spawn_cli(&dir, &[&submit_args[..], &["--set", "name=again"]].concat());
    job_events.wait_for_checkpoint(5);
    for (_, rank) in cluster.ranks() {
        let _ = kill(rank, Signal::SIGKILL);
    }

    let result = job_events.finish().expect_code(0).last_json();
    assert_eq!(result["sha256"], train_reference_digest(&job, folder, &[]).as_str());
    let weights = fs::metadata(result["model"].as_str().expect("a path")).expect("the weights");
    assert_eq!(weights.uid(), 0, "the store keeps its owner");
    cluster.stop();
}

#[test]
fn a_rank_whose_broker_is_killed_is_replaced() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster = cluster_up_with_slots(&dir, 1, &[]);
    add_projects(folder, &dir);

    let job = write_small_job(&folder.join("a"), "");
    let job_path = job.to_str().expect("UTF-8");
    let submit_args =
        ["--project", "a", "submit", job_path, "--follow", "--set", "stop.max_steps=100000"];
    let mut job_events = spawn_cli(&dir, &submit_args);
    job_events.wait_for_checkpoint(5);

    let (_, rank) = cluster.ranks()[0];
    let children = fs::read_to_string(format!("/proc/{rank}/task/{rank}/children")).expect("read");
    let broker = children.trim().parse().expect("the broker is the rank's only child");
    kill(Pid::from_raw(broker), Signal::SIGKILL).expect("killed");

    eventually("a new rank", || cluster.ranks().into_iter().find(|(_, pid)| *pid != rank));
    invoke_cli_ok(&dir, "--project a stop small");
    cluster.stop();
}

#[test]
fn model_servers_and_transforms_run_as_their_project() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    let (cluster, dir) = start_encrypted_cluster(folder);

    let project_dir = folder.join("a");
    let store = dir.join("store");
    let rows = String::from_iter((0..50).map(|row| format!("{},{row}\n", 2 * row)));
    let files = [("job.toml", LINEAR_JOB), ("train.csv", &rows), ("rows.csv", "1\n2\n3\n")];
    for (name, text) in files.into_iter().chain([("many/one/inference.py", HANDLER)]) {
        fs::create_dir_all(project_dir.join(name).with_file_name("")).expect("created");
        fs::write(project_dir.join(name), text).expect("written");
    }
    fs::create_dir_all(store.join("buckets/of-a")).expect("created");

    let run_in_project = |line: &str| {
        let args = Vec::from_iter(["--project", "a"].into_iter().chain(line.split(' ')));
        run(build_cli_command(&dir, &args).current_dir(&project_dir)).expect_code(0).stdout
    };

    run_in_project("submit job.toml --follow");
    run_in_project("deploy line --async --capture 100");
    let (_, replica) = cluster.ranks()[0];
    let uid = process_uid(replica);
    let sees_key = can_see_file(replica, &folder.join("store.key"));
    assert!(uid != 0 && !sees_key, "the replica has user {uid}; it sees the key: {sees_key}");

    let response = run_in_project("predict line --input rows.csv --async --wait");
    assert!(response.contains(|it: char| it.is_ascii_digit()), "{response}");
    run_in_project("stop line --endpoint");
    let capture_dir = store.join("buckets/cohort/projects/a/capture");
    eventually("the captured request", || store::buckets::has_files(&capture_dir).then_some(()));

    run_in_project("transform line --data rows.csv --output new/scores");
    let scores = project_dir.join("new/scores/rows.csv.out");
    assert_eq!(fs::read_to_string(&scores).expect("written").lines().count(), 3);
    assert_eq!(fs::metadata(&scores).expect("written").uid(), uid);

    // An existing host folder keeps its owner, even if it is empty.
    fs::create_dir(project_dir.join("empty")).expect("created");
    let line = "--project a transform line --data rows.csv --output empty";
    let rejection =
        run(build_cli_command(&dir, &Vec::from_iter(line.split(' '))).current_dir(&project_dir));
    assert_eq!(fs::metadata(project_dir.join("empty")).expect("it stays").uid(), 0);
    assert!(
        rejection.code != 0 && rejection.stderr.contains("specify a new folder"),
        "{rejection:?}"
    );

    run_in_project("transform line --data rows.csv --output s3://of-a/scores");
    let ciphertext = fs::read(store.join("buckets/of-a/scores/rows.csv.out")).expect("written");
    assert!(ciphertext.starts_with(b"COHORT"), "it is encrypted");

    let expected = format!("user {uid}, sees its replica: false");
    run_in_project("deploy many/one --name one");
    run_in_project("deploy many --many --name all");
    for endpoint in ["one", "all --target-model one"] {
        let response = run_in_project(&format!("predict {endpoint} --input rows.csv"));
        assert!(response.to_lowercase().contains(&expected), "{response}");
    }
    cluster.stop();
}

#[test]
fn a_job_has_its_own_processes_and_temporary_folders() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster = cluster_up_with_slots(&dir, 3, &[]);
    add_projects(folder, &dir);

    let name = format!("left{}", folder.file_name().expect("a name").display());
    let files = format!("/tmp/{name} /var/tmp/{name} /dev/shm/{name}");
    let script = format!("umask 0; touch {files} && echo \"it is $$.\"; exec sleep 600");
    invoke_cli(
        &dir,
        &["--project", "b", "run", "--name", "other", "--detach", "sh", "-c", &script],
    )
    .expect_code(0);
    let other_pid = eventually("the other job", || {
        let log = invoke_cli(&dir, &["logs", "other"]).stdout;
        log.split_once("it is ")?.1.split_once('.')?.0.parse::<u32>().ok()
    });

    let script = format!("ls -d {files} /proc/{other_pid} /proc/1 2> /dev/null; echo looked");
    let listing =
        invoke_cli(&dir, &["--project", "a", "run", "sh", "-c", &script]).expect_code(0).stdout;
    let files_on_host =
        Vec::from_iter(files.split(' ').filter(|file| fs::remove_file(file).is_ok()));
    let sees_any = listing.contains(&name) || listing.contains("/proc/");
    assert!(listing.contains("looked") && !sees_any, "project `a` sees: {listing}");
    assert!(files_on_host.is_empty(), "the host has {files_on_host:?}");

    // The ranks of one job share their temporary folders, but each job in the project gets new
    // ones.
    let script = format!(
        "! ls /tmp/{name} && rm -f /dev/shm/{name} && touch /tmp/$RANK /dev/shm/{name}$RANK && \
         timeout {} sh -c 'until ls /tmp/0 /tmp/1 /dev/shm/{name}0 /dev/shm/{name}1; do sleep 0.1; done'",
        WAIT_TIMEOUT.as_secs()
    );
    invoke_cli(&dir, &["--project", "b", "run", "--ranks", "2", "sh", "-c", &script])
        .expect_code(0);

    invoke_cli_ok(&dir, "stop other");
    cluster.stop();
}

#[test]
fn a_built_in_job_gets_s3_credentials_from_the_worker_aws_profile() {
    let Some(_network) = enter_network_namespace() else { return };
    let Some(server) = MockS3Server::start() else { return };
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    ["store", "of-a"].iter().for_each(|bucket| server.create_bucket(bucket));
    put(&server.address, "/of-a/text.txt", &fs::read(folder.join("text.txt")).expect("read"));

    let [config, profile, dir] = ["cluster.toml", "profile", "cluster"].map(|it| folder.join(it));
    let settings = format!(
        "[default]\nendpoint_url = http://{}\naws_access_key_id = test\naws_secret_access_key = test\n",
        server.address
    );
    fs::write(&profile, settings).expect("written");
    fs::write(&config, "[store]\nuri = \"s3://store/c\"\n").expect("written");

    let mut up_command =
        build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2", "--config"]);
    up_command
        .arg(&config)
        .env("AWS_CONFIG_FILE", &profile)
        .env("AWS_EC2_METADATA_DISABLED", "true");
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL", "AWS_PROFILE"] {
        up_command.env_remove(name);
    }
    let mut cluster = RunningProcess::start(&mut up_command);
    cluster.wait_for("up", |event| event["event"] == "up");
    add_projects(folder, &dir);

    let overrides = "--set channels.train.uri=s3://of-a/text.txt --set stop.max_steps=6";
    invoke_cli_ok(&dir, &format!("--project a submit {} --follow {overrides}", job.display()));
    invoke_cli_ok(&dir, "--project a deploy small");
    let (_, replica) = cluster.ranks()[0];
    assert!(process_uid(replica) != 0 && !can_see_file(replica, &profile));
    cluster.stop();
}
