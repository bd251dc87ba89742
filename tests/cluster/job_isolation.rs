//! Tests job isolation. With roles enabled, a job can access only its own project's resources. With
//! network isolation, it can reach only its own processes.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use nix::unistd::geteuid;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    CommandOutput, build_cli_command, cluster_up, cluster_up_with_config, eventually, invoke_cli,
    invoke_cli_ok, new_scratch_dir, run, write_small_job,
};

/// Runs each argument as a shell command and reports whether it succeeds. Results are identified by
/// number, because a command's text changes when the worker expands its variables.
const PROBE_SCRIPT: &str = r#"
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1"
}
for line; do
    if said=$(eval "$line" 2>&1); then echo "$((n += 1)) works"; else echo "$((n += 1)) fails: $said"; fi
done
echo "key $(cat "$COHORT_DIR/key")"
"#;

/// Connects each process to rank 0 on a port that the leader does not know about, then tries the
/// host port given as the argument.
const CONNECTIVITY_SCRIPT: &str = r#"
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

fn write_file(path: &Path, text: &str) {
    fs::create_dir_all(path.with_file_name("")).expect("created");
    fs::write(path, text).expect("written");
}

fn combined_output(output: CommandOutput) -> String {
    format!("{}\n{}", output.stdout, output.stderr)
}

#[test]
fn a_job_cannot_read_the_bucket_secrets_and_scratch_folder_of_another_project() {
    let folder = &*new_scratch_dir();
    // Make the folder world-readable, so that any isolation comes from Cohort itself.
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let (cluster, dir) = cluster_up_with_config(folder, "[worker]\n", 3);
    let root = folder.display();
    let store = dir.join("store");

    invoke_cli_ok(&dir, "user add ada --administrator");
    for project in ["a", "b"] {
        write_file(&folder.join(project).join("file"), project);
        write_file(&store.join(format!("buckets/of-{project}/object")), project);
        invoke_cli_ok(
            &dir,
            &format!("project add {project} --folder {root}/{project} --bucket of-{project}"),
        );
    }
    invoke_cli_ok(&dir, "roles on --strict=false");

    let script = "cd $CLUSTER_OUTPUT_DIR; echo b > scratch; echo \"it is $$ $PWD $PASSWORD\"; exec sleep 600";
    let args = [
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
    run(build_cli_command(&dir, &args).env("PASSWORD", "of-b")).expect_code(0);
    let (pid, other_output_dir) = eventually("the other job", || {
        let log = invoke_cli(&dir, &["logs", "other"]).stdout;
        let (pid, path) = log.split_once("it is ")?.1.split_once(" of-b")?.0.split_once(' ')?;
        Some((pid.parse::<u32>().expect("a process"), path.to_owned()))
    });

    let allowed_probes = [
        "grep a $CLUSTER_DATA_OWN".to_owned(),
        format!("grep a {root}/a/file"),
        "s3 of-a/object".to_owned(),
        "$COHORT_PROGRAM job prober".to_owned(),
        "echo a > $CLUSTER_MODEL_DIR/weights".to_owned(),
        "echo a > /dev/stderr".to_owned(),
        "grep projects/a/sagemaker $SAGEMAKER_ADMIN_CONFIG_OVERRIDE".to_owned(),
    ];
    let token = dir.join("token");
    let config = folder.join("cluster.toml");
    let mut denied_probes = vec![
        "s3 of-b/object".to_owned(),
        "$COHORT_PROGRAM job other".to_owned(),
        "$COHORT_PROGRAM logs other".to_owned(),
        "$COHORT_PROGRAM user add eve --administrator".to_owned(),
        // The worker inherits this variable from the test, and must not pass it on.
        "printenv CARGO_MANIFEST_DIR".to_owned(),
    ];
    assert!(token.is_file() && Path::new(&other_output_dir).join("scratch").is_file());

    // Only a worker that runs as root can switch users.
    if geteuid().is_root() {
        denied_probes.extend([
            format!("grep . {}", token.display()),
            format!("grep . {}", config.display()),
            format!("grep b {}/buckets/of-b/object", store.display()),
            format!("grep b {root}/b/file"),
            format!("grep b {other_output_dir}/scratch"),
            format!("grep b /proc/{pid}/cwd/scratch"),
            format!("grep PASSWORD /proc/{pid}/environ"),
            format!("ls /proc/{}/root/", cluster.pid()),
            format!("kill -0 {pid}"),
            "echo b > $CLUSTER_DATA_OWN".to_owned(),
        ]);
    }

    let args = [
        "--project",
        "a",
        "run",
        "--name",
        "prober",
        "--data",
        "own=s3://of-a/object",
        "sh",
        "-c",
        PROBE_SCRIPT,
        "sh",
    ];
    let output = combined_output(
        run(build_cli_command(&dir, &args).args(&allowed_probes).args(&denied_probes))
            .expect_code(0),
    );
    for (index, probe) in allowed_probes.iter().chain(&denied_probes).enumerate() {
        let expected_result = format!(
            "{} {}",
            index + 1,
            if index < allowed_probes.len() { "works" } else { "fails" }
        );
        assert!(
            output.lines().any(|it| it.starts_with(&expected_result)),
            "{expected_result}: {probe}\n{output}"
        );
    }

    let key =
        output.split_once("key job_").and_then(|(_, rest)| rest.lines().next()).expect("a key");
    run(build_cli_command(&dir, &["job", "prober"]).env("COHORT_KEY", format!("job_{key}")))
        .expect_code(6);

    // The worker does not read forbidden files on a job's behalf either, whether through a symlink
    // in the output, a manifest or a built-in algorithm.
    if geteuid().is_root() {
        let script = format!(
            "ln -s {} /opt/ml/model/token; ln -s /etc/shadow /opt/ml/model/shadow",
            token.display()
        );
        let symlink_run = invoke_cli(
            &dir,
            &["--project", "a", "run", "--name", "linked", "--sagemaker", "sh", "-c", &script],
        );
        let output = combined_output(symlink_run.expect_code(0));
        assert!(
            output.contains("is not saved: Permission denied")
                && !output.contains("/token`, and is saved as a copy"),
            "{output}"
        );
    }

    let job = write_small_job(&folder.join("a"), "");
    let rejection_for = |channel: &str| {
        let text = fs::read_to_string(&job).expect("read").replace("text.txt", channel);
        let path = job.with_file_name("refused.toml");
        write_file(&path, &text.replace("small", &channel.replace('.', "-")));
        let rejection = invoke_cli(
            &dir,
            &["--project", "a", "submit", "--follow", path.to_str().expect("UTF-8")],
        );
        assert_ne!(rejection.code, 0);
        combined_output(rejection)
    };

    symlink(&token, folder.join("a/link.txt")).expect("linked");
    assert!(rejection_for("link.txt").contains("which is not in a folder of project `a`"));
    write_file(&folder.join("a/list.manifest"), r#"{"source-ref": "s3://of-b/object"}"#);
    assert!(
        rejection_for("list.manifest")
            .contains("s3://of-b/object is not in a bucket of project `a`")
    );
    invoke_cli_ok(
        &dir,
        &format!("--project a submit {} --follow --set stop.max_steps=2", job.display()),
    );

    // A pipeline step can still read the previous step's output from the store.
    let pipeline = folder.join("a/steps/pipeline.toml");
    let steps = r#"
        steps.one.run = { command = "sh -c 'echo a > $CLUSTER_OUTPUT_DIR/file'" }
        steps.two.run = { command = "grep a $CLUSTER_DATA_ONE/file", data = { one = "{steps.one.output}" } }
    "#;
    write_file(&pipeline, steps);
    invoke_cli_ok(&dir, &format!("--project a pipeline run {}", pipeline.display()));

    if geteuid().is_root() {
        assert_network_isolation(&dir);
    }
    invoke_cli_ok(&dir, "stop other");
    cluster.stop();
}

fn assert_network_isolation(dir: &Path) {
    let host_listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = host_listener.local_addr().expect("bound").port().to_string();
    let output = combined_output(
        invoke_cli(
            dir,
            &[
                "run",
                "--network-isolation",
                "--ranks",
                "2",
                "--",
                "perl",
                "-e",
                CONNECTIVITY_SCRIPT,
                &port,
            ],
        )
        .expect_code(0),
    );
    assert!(output.contains("received 3000000"), "{output}");
    assert_eq!(output.matches("host not reached").count(), 2, "{output}");
    assert_eq!(output.matches("interfaces lo eth0\n").count(), 2, "{output}");

    // As a control, the same connection succeeds without isolation.
    let script =
        format!("use IO::Socket::INET; IO::Socket::INET->new('127.0.0.1:{port}') or exit 3");
    invoke_cli(dir, &["run", "--", "perl", "-e", &script]).expect_code(0);
    invoke_cli(dir, &["run", "--network-isolation", "--", "perl", "-e", &script]).expect_code(3);
}

#[test]
fn network_isolation_needs_no_roles() {
    if lacks_user_namespaces() {
        return;
    }
    if fs::File::open("/dev/net/tun").is_err() {
        return eprintln!("SKIPPED: this test needs root, or access to /dev/net/tun");
    }

    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster = cluster_up(&dir, &[]);
    assert_network_isolation(&dir);
    cluster.stop();
}
