//! What a job can reach: with roles on only what is its project's, and with network isolation only its own processes.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use nix::unistd::geteuid;

use crate::common::{
    Finished, ask, command, does, eventually, run, scratch, small_job, up, up_with_config,
};

/// Says of each of its arguments, a line for a shell, whether it works. It numbers them, because the worker expands them.
const TRY: &str = r#"
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1"
}
for line; do
    if said=$(eval "$line" 2>&1); then echo "$((n += 1)) works"; else echo "$((n += 1)) fails: $said"; fi
done
echo "key $(cat "$COHORT_DIR/key")"
"#;

/// Each process reaches the first one, at a port that the leader does not know. Its argument is a port of the host.
const REACH: &str = r#"
use IO::Socket::INET;
if ($ENV{RANK} == 0) {
    my $peer = IO::Socket::INET->new(LocalPort => $ENV{MASTER_PORT} + 1, Listen => 1)->accept;
    local $/;
    print "received ", length(<$peer>), "\n";
} else {
    my $peer;
    select(undef, undef, undef, 0.05) until $peer = IO::Socket::INET->new(PeerAddr => $ENV{MASTER_ADDR}, PeerPort => $ENV{MASTER_PORT} + 1, Timeout => 0.2);
    print $peer "x" x 3000000;
    shutdown($peer, 1);
    <$peer>;
}
print "host ", (IO::Socket::INET->new("127.0.0.1:$ARGV[0]") ? "reached" : "not reached"), "\n";
open(my $devices, "<", "/proc/net/dev");
print "interfaces ", join(" ", grep { /^(lo|eth\d)$/ } map { /(\w+):/ } <$devices>), "\n";
"#;

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.with_file_name("")).expect("created");
    fs::write(path, text).expect("written");
}

fn all(finished: Finished) -> String {
    format!("{}\n{}", finished.stdout, finished.stderr)
}

#[test]
fn a_job_cannot_read_the_bucket_secrets_and_scratch_folder_of_another_project() {
    let folder = &*scratch();
    // Only the product may keep its users apart.
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let (cluster, dir) = up_with_config(folder, "[worker]\n", 3);
    let (at, store) = (folder.display(), dir.join("store"));
    does(&dir, "user add ada --administrator");
    for project in ["a", "b"] {
        write(&folder.join(project).join("file"), project);
        write(&store.join(format!("buckets/of-{project}/object")), project);
        does(&dir, &format!("project add {project} --folder {at}/{project} --bucket of-{project}"));
    }
    does(&dir, "roles on");

    let script = "cd $CLUSTER_OUTPUT_DIR; echo b > scratch; echo \"it is $$ $PWD $PASSWORD\"; exec sleep 600";
    let line = [
        "--project",
        "b",
        "run",
        "--name",
        "other",
        "--detach",
        "--secret",
        "PASSWORD",
        "sh",
        "-c",
        script,
    ];
    run(command(&dir, &line).env("PASSWORD", "of-b")).expect_code(0);
    let (pid, scratch) = eventually("the other job", || {
        let log = ask(&dir, &["logs", "other"]).stdout;
        let (pid, path) = log.split_once("it is ")?.1.split_once(" of-b")?.0.split_once(' ')?;
        Some((pid.parse::<u32>().expect("a process"), path.to_owned()))
    });

    let works = [
        "grep a $CLUSTER_DATA_OWN".to_owned(),
        format!("grep a {at}/a/file"),
        "s3 of-a/object".to_owned(),
        "$COHORT_PROGRAM job prober".to_owned(),
        "echo a > $CLUSTER_MODEL_DIR/weights".to_owned(),
        "echo a > /dev/stderr".to_owned(),
        "grep projects/a/sagemaker $SAGEMAKER_ADMIN_CONFIG_OVERRIDE".to_owned(),
    ];
    let (token, config) = (dir.join("token"), folder.join("cluster.toml"));
    let mut fails = vec![
        "s3 of-b/object".to_owned(),
        "$COHORT_PROGRAM job other".to_owned(),
        "$COHORT_PROGRAM logs other".to_owned(),
        "$COHORT_PROGRAM user add eve --administrator".to_owned(),
        // The worker has it from this test.
        "printenv CARGO_MANIFEST_DIR".to_owned(),
    ];
    assert!(token.is_file() && Path::new(&scratch).join("scratch").is_file());
    // Other workers cannot change their user.
    if geteuid().is_root() {
        fails.extend([
            format!("grep . {}", token.display()),
            format!("grep . {}", config.display()),
            format!("grep b {}/buckets/of-b/object", store.display()),
            format!("grep b {at}/b/file"),
            format!("grep b {scratch}/scratch"),
            format!("grep b /proc/{pid}/cwd/scratch"),
            format!("grep PASSWORD /proc/{pid}/environ"),
            format!("ls /proc/{}/root/", cluster.pid()),
            format!("kill -0 {pid}"),
            "echo b > $CLUSTER_DATA_OWN".to_owned(),
        ]);
    }
    let line = [
        "--project",
        "a",
        "run",
        "--name",
        "prober",
        "--data",
        "own=s3://of-a/object",
        "sh",
        "-c",
        TRY,
        "sh",
    ];
    let told = all(run(command(&dir, &line).args(&works).args(&fails)).expect_code(0));
    for (at, line) in works.iter().chain(&fails).enumerate() {
        let result = format!("{} {}", at + 1, if at < works.len() { "works" } else { "fails" });
        assert!(told.lines().any(|it| it.starts_with(&result)), "{result}: {line}\n{told}");
    }
    let key = told.split_once("key job_").and_then(|(_, rest)| rest.lines().next()).expect("a key");
    run(command(&dir, &["job", "prober"]).env("COHORT_KEY", format!("job_{key}"))).expect_code(6);

    // Nor does the worker read for it: neither through a link that the program leaves, nor for a manifest or a built-in job.
    if geteuid().is_root() {
        let script = format!(
            "ln -s {} /opt/ml/model/token; ln -s /etc/shadow /opt/ml/model/shadow",
            token.display()
        );
        let linked = ask(
            &dir,
            &["--project", "a", "run", "--name", "linked", "--sagemaker", "sh", "-c", &script],
        );
        let told = all(linked.expect_code(0));
        assert!(
            told.contains("is not saved: Permission denied")
                && !told.contains("/token`, and is saved as a copy"),
            "{told}"
        );
    }
    let job = small_job(&folder.join("a"), "");
    let refusal = |channel: &str| {
        let text = fs::read_to_string(&job).expect("read").replace("text.txt", channel);
        let path = job.with_file_name("refused.toml");
        write(&path, &text.replace("small", &channel.replace('.', "-")));
        let refused =
            ask(&dir, &["--project", "a", "submit", "--follow", path.to_str().expect("UTF-8")]);
        assert_ne!(refused.code, 0);
        all(refused)
    };
    symlink(&token, folder.join("a/link.txt")).expect("linked");
    assert!(refusal("link.txt").contains("which is not in a folder of project `a`"));
    write(&folder.join("a/list.manifest"), r#"{"source-ref": "s3://of-b/object"}"#);
    assert!(
        refusal("list.manifest").contains("s3://of-b/object is not in a bucket of project `a`")
    );
    does(&dir, &format!("--project a submit {} --follow --set stop.max_steps=2", job.display()));

    // A step reads what the one before has left in the store.
    let pipeline = folder.join("a/steps/pipeline.toml");
    let steps = r#"
        steps.one.run = { command = "sh -c 'echo a > $CLUSTER_OUTPUT_DIR/file'" }
        steps.two.run = { command = "grep a $CLUSTER_DATA_ONE/file", data = { one = "{steps.one.output}" } }
    "#;
    write(&pipeline, steps);
    does(&dir, &format!("--project a pipeline run {}", pipeline.display()));

    if geteuid().is_root() {
        isolated_processes_reach_only_each_other(&dir);
    }
    does(&dir, "stop other");
    cluster.stop();
}

fn isolated_processes_reach_only_each_other(dir: &Path) {
    let host = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = host.local_addr().expect("bound").port().to_string();
    let told = all(ask(
        dir,
        &["run", "--network-isolation", "--ranks", "2", "--", "perl", "-e", REACH, &port],
    )
    .expect_code(0));
    assert!(told.contains("received 3000000"), "{told}");
    assert_eq!(told.matches("host not reached").count(), 2, "{told}");
    assert_eq!(told.matches("interfaces lo eth0\n").count(), 2, "{told}");
    // The test would notice a program that is not isolated.
    let script =
        format!("use IO::Socket::INET; IO::Socket::INET->new('127.0.0.1:{port}') or exit 3");
    ask(dir, &["run", "--", "perl", "-e", &script]).expect_code(0);
    ask(dir, &["run", "--network-isolation", "--", "perl", "-e", &script]).expect_code(3);
}

#[test]
fn network_isolation_needs_no_roles() {
    let folder = scratch();
    let dir = folder.join("cluster");
    let cluster = up(&dir, &[]);
    isolated_processes_reach_only_each_other(&dir);
    cluster.stop();
}
