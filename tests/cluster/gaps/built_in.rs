//! Built-in ranks and model servers run as the user of their project, and every task has its own processes and `/tmp`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::moto::{Moto, put};
use crate::common::network::own_network;
use crate::common::{
    GUARD, Running, ask, command, does, eventually, run, scratch, small_job, start,
    undisturbed_digest, up_with_config, up_with_slots,
};

const LINE: &str = "name = \"line\"\nalgorithm = \"linear-learner\"\n[channels]\ntrain = { uri = \"train.csv\" }\n\
                    [hyperparameters]\npredictor_type = \"regressor\"\nepochs = 1\n";
/// Answers with its user, and with whether it sees the process that asks it.
const HANDLER: &str = r#"
import os
def model_fn(folder): return os.getuid()
def transform_fn(model, body, content_type, accept):
    own = [it for it in os.listdir("/proc") if it.isdigit()]
    sees = any(b"replica" in open(f"/proc/{it}/cmdline", "rb").read().split(b"\0") for it in own)
    return f"user {model}, sees its replica: {sees}", "text/plain"
"#;

/// Gives a cluster strict roles, and the projects `a` and `b`, each with a folder and a bucket.
fn add_projects(folder: &Path, dir: &Path) {
    does(dir, "user add ada --administrator");
    for project in ["a", "b"] {
        let own = folder.join(project);
        fs::create_dir_all(&own).expect("created");
        does(
            dir,
            &format!("project add {project} --folder {} --bucket of-{project}", own.display()),
        );
    }
    does(dir, "roles on --strict");
}

/// Starts such a cluster with an encrypted store.
fn encrypted(folder: &Path) -> (Running, PathBuf) {
    fs::write(folder.join("store.key"), "5a".repeat(32)).expect("written");
    let toml = format!("[store.encryption]\nkey_file = \"{}/store.key\"\n", folder.display());
    let (cluster, dir) = up_with_config(folder, &toml, 4);
    add_projects(folder, &dir);
    (cluster, dir)
}

fn user_of(process: Pid) -> u32 {
    let status = fs::read_to_string(format!("/proc/{process}/status")).expect("it runs");
    let ids = status.lines().find_map(|line| line.strip_prefix("Uid:")).expect("its users");
    ids.split_whitespace().map(|id| id.parse().expect("a number")).min().expect("a user")
}

/// Whether a process would find a file with content at a path.
fn sees(process: Pid, path: &Path) -> bool {
    fs::metadata(format!("/proc/{process}/root{}", path.display())).is_ok_and(|it| it.len() > 0)
}

#[test]
fn a_secret_stays_hidden_when_it_is_replaced() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    // Not in `/tmp`, of which a task sees nothing anyway.
    let host = tempfile::tempdir_in("/run").expect("a folder");
    let shell = |script: &str| {
        let mut sh = std::process::Command::new("sh");
        run(sh.args(["-ec", &format!("umask 022; {script}")]).current_dir(&host)).expect_code(0);
    };
    // The token is laid out and updated as by the kubelet. The key is a plain file.
    let secret = "5a".repeat(32);
    let publish = |version: u32| {
        shell(&format!(
            "mkdir -p plain volume/..{version}; echo {secret} | tee plain/new > volume/..{version}/token
             mv plain/new plain/key; ln -s ..{version} volume/..new; mv -T volume/..new volume/..data"
        ));
    };
    publish(1);
    shell("chmod 755 .; ln -s ..data/token volume/token; echo harmless > plain/notes");

    let root = host.path().display();
    fs::create_dir(folder.join("cluster")).expect("created");
    symlink(host.path().join("volume/token"), folder.join("cluster/token")).expect("linked");
    let toml = format!("[store.encryption]\nkey_file = '{root}/plain/key'\n");
    let (_cluster, dir) = up_with_config(folder, &toml, 1);
    add_projects(folder, &dir);
    let go = folder.join("a/go");
    let script = format!(
        "echo waiting; until test -e {}; do sleep 0.05; done; grep -Rs . {root}; echo searched",
        go.display()
    );
    ask(&dir, &["--project", "a", "run", "--detach", "--name", "reader", "sh", "-c", &script])
        .expect_code(0);
    let log_with = |word: &str| {
        let log = || ask(&dir, &["--project", "a", "logs", "reader"]).stdout;
        eventually(word, || Some(log()).filter(|log| log.contains(word)))
    };
    log_with("waiting");

    publish(2);
    shell("rm -r volume/..1");
    fs::write(go, "").expect("written");
    let log = log_with("searched");
    assert!(log.contains("harmless") && !log.contains(&secret), "{log}");
}

#[test]
fn a_built_in_job_has_only_the_rights_of_its_project() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let cluster = up_with_slots(&dir, 3, &[]);
    add_projects(folder, &dir);
    let job = small_job(&folder.join("a"), "[resources]\nranks = 2\n");
    let (text, path) = (folder.join("a/text.txt"), job.to_str().expect("UTF-8"));
    let submit = ["--project", "a", "submit", path, "--follow"];

    fs::set_permissions(&text, Permissions::from_mode(0o600)).expect("closed");
    let refused = ask(&dir, &[&submit[..], &["--set", "name=closed"]].concat());
    assert_ne!(refused.code, 0, "it has trained on a file that only root may read: {refused:?}");
    assert!(refused.stderr.contains("Permission denied"), "{refused:?}");
    fs::set_permissions(&text, Permissions::from_mode(0o644)).expect("opened");

    let theirs = dir.join("store/buckets/of-b/object");
    fs::create_dir_all(theirs.with_file_name("")).expect("created");
    fs::write(&theirs, "b").expect("written");
    let mut following = start(&dir, &[&submit[..], &["--set", "stop.max_steps=100000"]].concat());
    following.wait_for_checkpoint(5);
    let ranks = cluster.ranks();
    assert_eq!(ranks.len(), 2);
    for (_, rank) in &ranks {
        assert_ne!(user_of(*rank), 0);
        assert!(sees(*rank, &text) && !sees(*rank, &dir.join("token")) && !sees(*rank, &theirs));
        let memory = fs::read_to_string(format!("/proc/{rank}/maps")).expect("it runs");
        assert!(memory.contains("cohort-collective"), "ranks share memory");
    }
    // A program of the same project has the same user, but must not get the keys of a rank.
    let script =
        format!("test $(id -u) = {} && ! cat /proc/{}/environ", user_of(ranks[0].1), ranks[0].1);
    ask(&dir, &["--project", "a", "run", "sh", "-c", &script]).expect_code(0);
    does(&dir, "--project a stop small");
    drop(following);

    // All ranks are lost, so the job continues from a checkpoint.
    let mut following = start(&dir, &[&submit[..], &["--set", "name=again"]].concat());
    following.wait_for_checkpoint(5);
    for (_, rank) in cluster.ranks() {
        let _ = kill(rank, Signal::SIGKILL);
    }
    let ended = following.finish().expect_code(0).last_json();
    assert_eq!(ended["sha256"], undisturbed_digest(&job, folder, &[]).as_str());
    let weights = fs::metadata(ended["model"].as_str().expect("a path")).expect("the weights");
    assert_eq!(weights.uid(), 0, "the store keeps its owner");
    cluster.stop();
}

#[test]
fn model_servers_and_transforms_run_as_their_project() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    let (cluster, dir) = encrypted(folder);
    let (own, store) = (folder.join("a"), dir.join("store"));
    let rows = String::from_iter((0..50).map(|row| format!("{},{row}\n", 2 * row)));
    let files = [("job.toml", LINE), ("train.csv", &rows), ("rows.csv", "1\n2\n3\n")];
    for (name, text) in files.into_iter().chain([("many/one/inference.py", HANDLER)]) {
        fs::create_dir_all(own.join(name).with_file_name("")).expect("created");
        fs::write(own.join(name), text).expect("written");
    }
    fs::create_dir_all(store.join("buckets/of-a")).expect("created");
    let does = |line: &str| {
        let words = Vec::from_iter(["--project", "a"].into_iter().chain(line.split(' ')));
        run(command(&dir, &words).current_dir(&own)).expect_code(0).stdout
    };
    does("submit job.toml --follow");
    does("deploy line --async --capture 100");
    let (_, replica) = cluster.ranks()[0];
    let user = user_of(replica);
    let sees_key = sees(replica, &folder.join("store.key"));
    assert!(user != 0 && !sees_key, "the replica has user {user}; it sees the key: {sees_key}");
    let answer = does("predict line --input rows.csv --async --wait");
    assert!(answer.contains(|it: char| it.is_ascii_digit()), "{answer}");
    does("stop line --endpoint");
    let captured = store.join("buckets/cohort/projects/a/capture");
    eventually("the captured request", || store::buckets::has_files(&captured).then_some(()));

    does("transform line --data rows.csv --output new/scores");
    let scores = own.join("new/scores/rows.csv.out");
    assert_eq!(fs::read_to_string(&scores).expect("written").lines().count(), 3);
    assert_eq!(fs::metadata(&scores).expect("written").uid(), user);
    // A folder of the host keeps its owner, also if it is empty.
    fs::create_dir(own.join("empty")).expect("created");
    let line = "--project a transform line --data rows.csv --output empty";
    let refused = run(command(&dir, &Vec::from_iter(line.split(' '))).current_dir(&own));
    assert_eq!(fs::metadata(own.join("empty")).expect("it stays").uid(), 0);
    assert!(refused.code != 0 && refused.stderr.contains("name a new folder"), "{refused:?}");
    does("transform line --data rows.csv --output s3://of-a/scores");
    let sealed = fs::read(store.join("buckets/of-a/scores/rows.csv.out")).expect("written");
    assert!(sealed.starts_with(b"COHORT"), "it is encrypted");

    let expected = format!("user {user}, sees its replica: false");
    does("deploy many/one --name one");
    does("deploy many --many --name all");
    for endpoint in ["one", "all --target-model one"] {
        let answer = does(&format!("predict {endpoint} --input rows.csv"));
        assert!(answer.to_lowercase().contains(&expected), "{answer}");
    }
    cluster.stop();
}

#[test]
fn a_job_has_its_own_processes_and_temporary_folders() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let cluster = up_with_slots(&dir, 3, &[]);
    add_projects(folder, &dir);
    let name = format!("left{}", folder.file_name().expect("a name").display());
    let files = format!("/tmp/{name} /var/tmp/{name} /dev/shm/{name}");
    let script = format!("umask 0; touch {files} && echo \"it is $$.\"; exec sleep 600");
    ask(&dir, &["--project", "b", "run", "--name", "other", "--detach", "sh", "-c", &script])
        .expect_code(0);
    let other = eventually("the other job", || {
        let log = ask(&dir, &["logs", "other"]).stdout;
        log.split_once("it is ")?.1.split_once('.')?.0.parse::<u32>().ok()
    });
    let script = format!("ls -d {files} /proc/{other} /proc/1 2> /dev/null; echo looked");
    let seen = ask(&dir, &["--project", "a", "run", "sh", "-c", &script]).expect_code(0).stdout;
    let of_host = Vec::from_iter(files.split(' ').filter(|file| fs::remove_file(file).is_ok()));
    let sees_any = seen.contains(&name) || seen.contains("/proc/");
    assert!(seen.contains("looked") && !sees_any, "project `a` sees: {seen}");
    assert!(of_host.is_empty(), "the host has {of_host:?}");
    // The processes of one job share theirs, but the next job of the project has others.
    let script = format!(
        "! ls /tmp/{name} && rm -f /dev/shm/{name} && touch /tmp/$RANK /dev/shm/{name}$RANK && \
         timeout {} sh -c 'until ls /tmp/0 /tmp/1 /dev/shm/{name}0 /dev/shm/{name}1; do sleep 0.1; done'",
        GUARD.as_secs()
    );
    ask(&dir, &["--project", "b", "run", "--ranks", "2", "sh", "-c", &script]).expect_code(0);
    does(&dir, "stop other");
    cluster.stop();
}

#[test]
fn a_built_in_job_gets_the_keys_of_the_worker_s_profile_for_s3() {
    let Some(_network) = own_network() else { return };
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    let job = small_job(folder, "");
    ["store", "of-a"].iter().for_each(|bucket| server.make_bucket(bucket));
    put(&server.address, "/of-a/text.txt", &fs::read(folder.join("text.txt")).expect("read"));
    let [config, profile, dir] = ["cluster.toml", "profile", "cluster"].map(|it| folder.join(it));
    let settings = format!(
        "[default]\nendpoint_url = http://{}\naws_access_key_id = test\naws_secret_access_key = test\n",
        server.address
    );
    fs::write(&profile, settings).expect("written");
    fs::write(&config, "[store]\nuri = \"s3://store/c\"\n").expect("written");
    let mut up = command(&dir, &["--json", "up", "--port", "0", "--slots", "2", "--config"]);
    up.arg(&config).env("AWS_CONFIG_FILE", &profile).env("AWS_EC2_METADATA_DISABLED", "true");
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_ENDPOINT_URL", "AWS_PROFILE"] {
        up.env_remove(name);
    }
    let mut cluster = Running::start(&mut up);
    cluster.wait_for("up", |event| event["event"] == "up");
    add_projects(folder, &dir);
    let set = "--set channels.train.uri=s3://of-a/text.txt --set stop.max_steps=6";
    does(&dir, &format!("--project a submit {} --follow {set}", job.display()));
    does(&dir, "--project a deploy small");
    let (_, replica) = cluster.ranks()[0];
    assert!(user_of(replica) != 0 && !sees(replica, &profile));
    cluster.stop();
}
