//! Tests the task sandbox. With `roles on --strict`, a project has a private loopback, cannot reach
//! a cloud metadata service, and cannot exhaust the disk or the process table. A worker that cannot
//! enforce this serves only one project. All servers are mocks in the test's own network namespace.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::network::enter_network_namespace;
use crate::common::roles::{create_certificates, write_config};
use crate::common::{
    CommandOutput, RunningProcess, ScratchDir, WAIT_TIMEOUT, binary_under_test, eventually,
    new_scratch_dir, run,
};

/// The system Python, because a project's user may be unable to read the test suite's interpreter.
const PYTHON: &str = "/usr/bin/python3";

/// Prints the names of the servers that the task can connect to.
const NETWORK_PROBE_SCRIPT: &str = r#"
import os, socket, urllib.parse
def port(variable):
    return urllib.parse.urlparse(os.environ[variable]).port
own = socket.create_server(("127.0.0.1", 0))
servers = {
    "own": own.getsockname(), "tunnel": ("127.0.0.1", port("AWS_ENDPOINT_URL")),
    "mlflow": ("127.0.0.1", port("MLFLOW_TRACKING_URI")), "opened": ("127.0.0.1", 8001), "dns": ("169.254.169.254", 53),
    "host": ("127.0.0.1", 8000), "host-6": ("::1", 8000), "host-any": ("0.0.0.0", 8000), "host-mapped": ("::ffff:127.0.0.1", 8000),
    "metadata": ("169.254.169.254", 80), "metadata-6": ("fd00:ec2::254", 80), "metadata-mapped": ("::ffff:169.254.169.254", 80),
    "speech": ("127.0.0.1", 9000),
}
reached = []
for name, address in servers.items():
    try:
        socket.create_connection(address)
        reached.append(name)
    except (PermissionError, ConnectionRefusedError):
        pass
try:
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("127.0.0.1", 8000))
    reached.append("host-udp")
except PermissionError:
    pass
print("reached:", *reached, end=".\n")
"#;
const SERVER_SCRIPT: &str = r#"
import socket, time
server = socket.create_server(("127.0.0.1", 9000))
print("port", 9000, flush=True)
time.sleep(600)
"#;
const SPAWN_PROCESSES_SCRIPT: &str = r#"
import os, time
try:
    for count in range(2000):
        os.posix_spawn("/bin/sleep", ["sleep", "600"], {})
except BlockingIOError:
    print("refused", "early" if count < 100 else "late", flush=True)
    time.sleep(600)
"#;
/// Takes a system call number and a command. Runs the command under a seccomp filter that kills any
/// process making that call.
const FORBID_SYSCALL_SCRIPT: &str = r#"
import ctypes, os, struct, sys
code = [(0x20, 0, 0, 0), (0x15, 0, 1, int(sys.argv[1])), (6, 0, 0, 0x80000000), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in code))
assert ctypes.CDLL(None).prctl(22, ctypes.c_long(2), struct.pack("HP", 4, ctypes.addressof(code))) == 0
os.execv(sys.argv[2], sys.argv[2:])
"#;

/// A single coordinator with an administrator and two projects. Every command starts with
/// `command_prefix`.
struct TestCluster {
    /// Declared before `folder`, so that the coordinator stops before its folder is deleted.
    coordinator: Option<RunningProcess>,
    folder: ScratchDir,
    command_prefix: &'static [&'static str],
}

impl TestCluster {
    /// Starts the coordinator and adds the projects. The first project may read the subfolder named
    /// `given`.
    fn start(
        command_prefix: &'static [&'static str],
        [first_project, second_project]: [&str; 2],
    ) -> Self {
        let mut cluster = Self { coordinator: None, folder: new_scratch_dir(), command_prefix };
        create_certificates(&cluster.folder);
        for name in ["code", "given"] {
            fs::create_dir(cluster.folder.join(name)).expect("a folder");
        }
        if !command_prefix.is_empty() {
            run(Command::new("chown").args(["-R", "65534"]).arg(&*cluster.folder)).expect_code(0);
        }

        // The binary may be in a folder that only root can read.
        let built_binary = &binary_under_test();
        let binary_copy = cluster.folder.join("cluster");
        let copy_result = fs::hard_link(built_binary, &binary_copy)
            .or_else(|_| fs::copy(built_binary, &binary_copy).map(drop));
        copy_result.expect("copied");

        cluster.coordinator = Some(RunningProcess::start(&mut cluster.build_command(
            &cluster.write_node_config("c", ""),
            &[],
            "coordinator",
        )));
        eventually("the coordinator", || (cluster.run_cli("workers").code == 0).then_some(()));

        cluster.run_ok("user add ada --administrator");
        cluster.run_ok(&format!(
            "project add {first_project} --folder {}",
            cluster.folder.join("given").display()
        ));
        cluster.run_ok(&format!("project add {second_project}"));
        cluster
    }

    fn write_node_config(&self, name: &str, extra_config: &str) -> PathBuf {
        write_config(&self.folder, name, 1, ("127.0.0.1", &[7070]), extra_config)
    }

    /// Builds a `cluster` command line. `wrapper` is an optional command that launches the binary.
    fn build_command(&self, config: &Path, wrapper: &[&str], args: &str) -> Command {
        let mut command = Command::new("env");
        command.args(self.command_prefix).args(wrapper).arg(self.folder.join("cluster"));
        command.arg("--config").arg(config).args(args.split(' '));
        command.env(api::offline::OFFLINE_VARIABLE, "1").env("HOME", &*self.folder);
        command.env("PATH", "/usr/bin:/bin").env_remove("XDG_CACHE_HOME").env_remove("COHORT_DIR");
        command.current_dir(self.folder.join("code"));
        command
    }

    fn client_command(&self, args: &str) -> Command {
        self.build_command(&self.folder.join("c.toml"), &[], args)
    }

    fn run_cli(&self, args: &str) -> CommandOutput {
        run(&mut self.client_command(args))
    }

    fn run_ok(&self, args: &str) -> String {
        self.run_cli(args).expect_code(0).stdout
    }

    /// Starts a job and waits until it prints `expected_output`.
    fn start_job(&self, project: &str, argv: [&str; 3], expected_output: &str) -> RunningProcess {
        let mut command = self.client_command(&format!("--json --project {project} run --"));
        let mut process = RunningProcess::start(command.args(argv));
        process.wait_for(expected_output, |event| event.to_string().contains(expected_output));
        process
    }

    fn run_job(&self, project: &str, argv: [&str; 3]) -> CommandOutput {
        run(self.client_command(&format!("--project {project} run --")).args(argv))
    }
}

#[test]
fn a_task_reaches_neither_a_metadata_service_nor_the_loopback_of_others() {
    let Some(network) = enter_network_namespace() else { return };
    network.add_address("169.254.169.254");
    network.add_address("fd00:ec2::254");
    let _mocks = [
        "127.0.0.1:8000",
        "[::1]:8000",
        "127.0.0.1:8001",
        "169.254.169.254:80",
        "169.254.169.254:53",
        "[fd00:ec2::254]:80",
    ]
    .map(|address| TcpListener::bind(address).expect("listens"));
    let _udp_mock = UdpSocket::bind("127.0.0.1:8000").expect("listens");

    let cluster = TestCluster::start(&[], ["vision", "speech"]);
    // Mimic systemd's `SystemCallFilter=@system-service`, which a cluster without strict roles may
    // run under.
    let bpf_syscall = nix::libc::SYS_bpf.to_string();
    let wrapper = [PYTHON, "-c", FORBID_SYSCALL_SCRIPT, bpf_syscall.as_str()];
    let seccomp_worker = RunningProcess::start(&mut cluster.build_command(
        &cluster.write_node_config("p", ""),
        &wrapper,
        "worker --name p",
    ));
    cluster.run_job("vision", ["sh", "-c", "true"]).expect_code(0);
    seccomp_worker.stop();

    let workers = ["a", "b"].map(|name| {
        let config =
            cluster.write_node_config(name, "[worker]\nreachable = [\"127.0.0.1:8001\"]\n");
        RunningProcess::start(&mut cluster.build_command(
            &config,
            &[],
            &format!("worker --slots 1 --name {name}"),
        ))
    });
    let assert_reachable = |project: &str, extra_servers: &str| {
        let output =
            cluster.run_job(project, [PYTHON, "-c", NETWORK_PROBE_SCRIPT]).expect_code(0).stdout;
        assert!(
            output.contains(&format!("reached: own tunnel mlflow opened dns{extra_servers}.")),
            "{output}"
        );
    };

    cluster.run_ok("roles on --strict=false");
    let host_and_metadata =
        " host host-6 host-any host-mapped metadata metadata-6 metadata-mapped host-udp";
    assert_reachable("vision", host_and_metadata);

    cluster.run_ok("roles on --strict");
    assert_reachable("vision", "");
    for name in ["a", "b"] {
        let command_line = format!("--project vision run --host-label cohort/worker={name} -- pwd");
        let output = cluster.run_ok(&command_line);
        assert!(output.contains(&format!("/worker-{name}/runs/")), "{output}");
    }

    let _server = cluster.start_job("speech", [PYTHON, "-c", SERVER_SCRIPT], "port 9000");
    assert_reachable("vision", "");
    // This probe runs on the other worker, as a second rank would, and still reaches its own
    // project's server.
    assert_reachable("speech", " speech");
    workers.into_iter().for_each(RunningProcess::stop);
}

#[test]
fn a_project_that_fills_the_disk_and_starts_2000_processes_does_not_affect_others() {
    let Some(_network) = enter_network_namespace() else { return };
    // Process limits apply per user across the whole machine, so no other test may use these
    // project names.
    let cluster = TestCluster::start(&[], ["modest", "greedy"]);
    cluster.run_ok("roles on --strict");

    let limits = "[worker]\nproject_processes = 100\nproject_shm = \"4MiB\"\n";
    let config = cluster.write_node_config("w", limits);
    let disk = cluster.folder.join("w");
    fs::create_dir(&disk).expect("a folder");
    let mount = format!("mount -t tmpfs -o size=64m disk {}; exec \"$@\"", disk.display());
    let wrapper = ["unshare", "--mount", "sh", "-ec", mount.as_str(), "sh"];
    let worker = RunningProcess::start(&mut cluster.build_command(
        &config,
        &wrapper,
        "worker --slots 3 --name w",
    ));
    let mounted_disk = format!("/proc/{}/root{}", worker.pid(), disk.display());
    let free_megabytes = || {
        let stats = nix::sys::statvfs::statvfs(mounted_disk.as_str()).expect("a disk");
        (stats.blocks_available() * stats.fragment_size()) >> 20
    };

    let write_checkpoint = "head -c 8M /dev/zero | cat > \"$CLUSTER_CHECKPOINT_DIR/state\"";
    let trigger_file = cluster.folder.join("given/go");
    let wait_script = format!(
        "echo step $((6 * 7)); timeout {} sh -c 'until [ -e {} ]; do sleep 0.1; done'; {write_checkpoint}",
        WAIT_TIMEOUT.as_secs(),
        trigger_file.display()
    );
    let long_running_job = cluster.start_job("modest", ["sh", "-ec", &wait_script], "step 42");

    // Shared memory is limited, and is freed when the project's last task exits.
    let oversized_write =
        cluster.run_job("greedy", ["sh", "-c", "head -c 5M /dev/zero > /dev/shm/large"]);
    assert!(
        oversized_write.code != 0 && format!("{oversized_write:?}").contains("No space left"),
        "{oversized_write:?}"
    );
    let small_write = "head -c 3M /dev/zero > /dev/shm/small";
    for project in ["modest", "greedy"] {
        cluster.run_job(project, ["sh", "-c", small_write]).expect_code(0);
    }

    let assert_hits_disk_limit = |target_dir: &str| {
        let script = format!(
            "mkdir {target_dir}; for n in $(seq 100); do head -c 1M /dev/zero > {target_dir}/$n; sleep 0.01; done; sleep 600"
        );
        let output = cluster.run_job("greedy", ["sh", "-c", &script]);
        assert!(output.code != 0 && output.stderr.contains("worker.project_disk"), "{output:?}");
    };
    assert_hits_disk_limit("/tmp/large");
    eventually("free space", || (free_megabytes() > 54).then_some(()));

    cluster
        .run_job("greedy", ["sh", "-c", "mkdir -p ~/.cache; echo mine | tee ~/work ~/.cache/work"])
        .expect_code(0);
    assert_hits_disk_limit("$HOME/large");
    // This folder alone must exceed the limit of 32 MiB. Otherwise deleting the project's caches
    // might free enough space.
    let large_dir = Path::new(&mounted_disk).join("worker-w/projects/greedy/home/large");
    let files = fs::read_dir(&large_dir).expect("a folder").flatten();
    let used_bytes: usize = files.map(|it| it.metadata().expect("a file").len() as usize).sum();
    let missing_bytes = (33_usize << 20).saturating_sub(used_bytes);
    fs::write(large_dir.join("more"), vec![0; missing_bytes]).expect("written");
    cluster.run_job("modest", ["sh", "-ec", write_checkpoint]).expect_code(0);

    // The worker does not delete the project's home folder. Instead, the error suggests a command
    // for cleaning up the folder. That command also works on a full disk.
    let suggested_command = eventually("the refusal", || {
        let output = cluster.run_job("greedy", ["sh", "-c", "true"]).stderr;
        let args = output.split('`').find_map(|it| it.strip_prefix("cluster run "))?;
        Some(format!("run {args}"))
    });
    assert!(cluster.run_ok(&suggested_command).contains("home/large"));
    assert_ne!(
        cluster.run_cli(&suggested_command.replace(" -- ", " --env LD_PRELOAD=own.so -- ")).code,
        0
    );
    fs::write(large_dir.join("rest"), vec![0; 32 << 20]).expect_err("the disk is full");
    cluster.run_ok(&format!("{}/large", suggested_command.replace("du -ahd1", "rm -r")));
    cluster.run_job("greedy", ["sh", "-c", "cat ~/work ~/.cache/work"]).expect_code(0);

    let _sleepers =
        cluster.start_job("greedy", [PYTHON, "-c", SPAWN_PROCESSES_SCRIPT], "refused early");
    cluster.run_job("modest", ["sh", "-ec", write_checkpoint]).expect_code(0);
    fs::write(&trigger_file, "").expect("written");
    long_running_job.finish().expect_code(0);
    worker.stop();
}

#[test]
fn a_worker_that_is_not_root_serves_one_project_or_is_rejected() {
    let Some(_network) = enter_network_namespace() else { return };
    let as_nobody = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let cluster = TestCluster::start(as_nobody, ["vision", "speech"]);
    cluster.run_ok("roles on --strict");

    let config = cluster.write_node_config("w", "");
    let log = cluster.folder.join("log");
    let redirect_stderr = format!("exec \"$@\" 2> {}", log.display());
    // The worker must not inherit its project from the shell environment.
    let wrapper = ["env", "COHORT_PROJECT=vision", "sh", "-c", &redirect_stderr, "sh"];
    let rejected_worker =
        RunningProcess::start(&mut cluster.build_command(&config, &wrapper, "worker --name w"));

    let token_file = cluster.folder.join("tls/token");
    let token = fs::read_to_string(&token_file).expect("readable");
    cluster
        .run_ok(&format!("--project speech run -d --name waits -- cat {}", token_file.display()));
    eventually("the refusal", || {
        let output = cluster.run_cli("logs waits").stdout;
        assert!(!output.contains(token.trim()), "a job has read the token: {output}");
        fs::read_to_string(&log).ok()?.contains("because it is not root").then_some(())
    });
    assert_eq!(cluster.run_ok("--json workers"), "");
    rejected_worker.stop();

    cluster.run_ok(&format!("certs --output {} --workers w", cluster.folder.join("tls").display()));
    let text = fs::read_to_string(&config).expect("readable");
    let text =
        text.replace("tls/host.", "tls/worker-w.").replace("tls/token", "tls/worker-w.token");
    fs::write(&config, text).expect("written");

    let worker = RunningProcess::start(&mut cluster.build_command(
        &config,
        &[],
        "worker --name w --project vision",
    ));
    cluster.run_job("vision", ["sh", "-c", "true"]).expect_code(0);
    let queue = cluster.run_ok("--json queue");
    assert!(queue.contains("`w` serves only project `vision`"), "{queue}");
    worker.stop();

    let other_project_output =
        run(&mut cluster.build_command(&config, &[], "worker --name w --project speech"));
    assert!(
        other_project_output.code != 0
            && other_project_output.stderr.contains("serves only project `vision`"),
        "{other_project_output:?}"
    );
}

#[test]
fn roles_need_an_explicit_choice_if_a_worker_is_not_root() {
    let Some(_network) = enter_network_namespace() else { return };
    let as_nobody = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let cluster = TestCluster::start(as_nobody, ["vision", "speech"]);
    let config = cluster.write_node_config("w", "");
    let worker = RunningProcess::start(&mut cluster.build_command(&config, &[], "worker --name w"));
    eventually("the worker", || (!cluster.run_ok("--json workers").is_empty()).then_some(()));

    let add_member = "user add ann --role vision=member";
    for line in ["roles on", add_member] {
        let message = cluster.run_cli(line).expect_code(4).stderr;
        assert!(message.contains("not root") && message.contains("--strict=false"), "{message}");
    }
    assert!(cluster.run_ok("roles show").contains("roles are off"));
    assert!(!cluster.run_ok("user list").contains("ann"));

    cluster.run_ok("roles on --strict=false");
    cluster.run_ok(add_member);
    assert!(!cluster.run_ok("roles show").contains("strict"));
    worker.stop();
}
