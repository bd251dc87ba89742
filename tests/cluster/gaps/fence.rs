//! With `--strict`, a project has its own loopback, reaches no metadata service, and cannot take a whole disk or all
//! processes. A worker that cannot see to that serves one project. The servers are mocks in the test's own network.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::network::own_network;
use crate::common::roles::{make_certificates, write_config};
use crate::common::{
    Finished, GUARD, Running, Scratch, eventually, program_under_test, run, scratch,
};

/// A project's user may be unable to read the Python of the tests.
const PYTHON: &str = "/usr/bin/python3";

/// Prints the names of the servers that it reaches.
const PROBE: &str = r#"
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
const SERVER: &str = r#"
import socket, time
server = socket.create_server(("127.0.0.1", 9000))
print("port", 9000, flush=True)
time.sleep(600)
"#;
const SLEEPERS: &str = r#"
import os, time
try:
    for count in range(2000):
        os.posix_spawn("/bin/sleep", ["sleep", "600"], {})
except BlockingIOError:
    print("refused", "early" if count < 100 else "late", flush=True)
    time.sleep(600)
"#;
/// Runs its arguments after the first, which is the number of a system call. The kernel kills whoever makes that call.
const FORBID: &str = r#"
import ctypes, os, struct, sys
code = [(0x20, 0, 0, 0), (0x15, 0, 1, int(sys.argv[1])), (6, 0, 0, 0x80000000), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in code))
assert ctypes.CDLL(None).prctl(22, ctypes.c_long(2), struct.pack("HP", 4, ctypes.addressof(code))) == 0
os.execv(sys.argv[2], sys.argv[2:])
"#;

/// One coordinator with roles. Its commands run after the words `before`.
struct Site {
    /// The coordinator. It ends before its folder is deleted.
    running: Option<Running>,
    folder: Scratch,
    before: &'static [&'static str],
}

impl Site {
    /// The first project may read the folder `given`.
    fn start(before: &'static [&'static str], [first, second]: [&str; 2]) -> Self {
        let mut site = Self { running: None, folder: scratch(), before };
        make_certificates(&site.folder);
        for name in ["code", "given"] {
            fs::create_dir(site.folder.join(name)).expect("a folder");
        }
        if !before.is_empty() {
            run(Command::new("chown").args(["-R", "65534"]).arg(&*site.folder)).expect_code(0);
        }
        // The program may be in a folder that only root can read.
        let (built, program) = (&program_under_test(), site.folder.join("cluster"));
        let copied =
            fs::hard_link(built, &program).or_else(|_| fs::copy(built, &program).map(drop));
        copied.expect("copied");
        site.running =
            Some(Running::start(&mut site.line(&site.config("c", ""), &[], "coordinator")));
        eventually("the coordinator", || (site.ask("workers").code == 0).then_some(()));
        site.does("user add ada --administrator");
        site.does(&format!("project add {first} --folder {}", site.folder.join("given").display()));
        site.does(&format!("project add {second}"));
        site
    }

    fn config(&self, name: &str, more: &str) -> PathBuf {
        write_config(&self.folder, name, 1, ("127.0.0.1", &[7070]), more)
    }

    /// `around`: a program that starts `cluster`.
    fn line(&self, config: &Path, around: &[&str], words: &str) -> Command {
        let mut line = Command::new("env");
        line.args(self.before).args(around).arg(self.folder.join("cluster"));
        line.arg("--config").arg(config).args(words.split(' '));
        line.env(api::outside::OFFLINE_VARIABLE, "1").env("HOME", &*self.folder);
        line.env("PATH", "/usr/bin:/bin").env_remove("XDG_CACHE_HOME").env_remove("COHORT_DIR");
        line.current_dir(self.folder.join("code"));
        line
    }

    fn client(&self, words: &str) -> Command {
        self.line(&self.folder.join("c.toml"), &[], words)
    }

    fn ask(&self, words: &str) -> Finished {
        run(&mut self.client(words))
    }

    fn does(&self, words: &str) -> String {
        self.ask(words).expect_code(0).stdout
    }

    /// Starts a command, and waits for a line of its output.
    fn begins(&self, project: &str, program: [&str; 3], line: &str) -> Running {
        let mut command = self.client(&format!("--json --project {project} run --"));
        let mut running = Running::start(command.args(program));
        running.wait_for(line, |event| event.to_string().contains(line));
        running
    }

    fn runs(&self, project: &str, program: [&str; 3]) -> Finished {
        run(self.client(&format!("--project {project} run --")).args(program))
    }
}

#[test]
fn a_task_reaches_neither_a_metadata_service_nor_the_loopback_of_others() {
    let Some(network) = own_network() else { return };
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
    let _datagrams = UdpSocket::bind("127.0.0.1:8000").expect("listens");
    let site = Site::start(&[], ["vision", "speech"]);
    // As under systemd's `SystemCallFilter=@system-service`, which a cluster without strict roles may have.
    let bpf = nix::libc::SYS_bpf.to_string();
    let around = [PYTHON, "-c", FORBID, bpf.as_str()];
    let plain = Running::start(&mut site.line(&site.config("p", ""), &around, "worker --name p"));
    site.runs("vision", ["sh", "-c", "true"]).expect_code(0);
    plain.stop();

    let workers = ["a", "b"].map(|name| {
        let config = site.config(name, "[worker]\nreachable = [\"127.0.0.1:8001\"]\n");
        Running::start(&mut site.line(&config, &[], &format!("worker --slots 1 --name {name}")))
    });
    let reaches = |project: &str, more: &str| {
        let told = site.runs(project, [PYTHON, "-c", PROBE]).expect_code(0).stdout;
        assert!(told.contains(&format!("reached: own tunnel mlflow opened dns{more}.")), "{told}");
    };
    site.does("roles on");
    let all = " host host-6 host-any host-mapped metadata metadata-6 metadata-mapped host-udp";
    reaches("vision", all);

    site.does("roles on --strict");
    reaches("vision", "");
    for name in ["a", "b"] {
        let asks = format!("--project vision run --host-label cohort/worker={name} -- pwd");
        let told = site.does(&asks);
        assert!(told.contains(&format!("/worker-{name}/runs/")), "{told}");
    }
    let _server = site.begins("speech", [PYTHON, "-c", SERVER], "port 9000");
    reaches("vision", "");
    // This runs on the other worker, as a further rank would.
    reaches("speech", " speech");
    workers.into_iter().for_each(Running::stop);
}

#[test]
fn a_project_that_fills_the_disk_and_starts_2000_processes_stops_no_other() {
    let Some(_network) = own_network() else { return };
    // The processes of a user count on the whole machine, so no other test has these projects.
    let site = Site::start(&[], ["modest", "greedy"]);
    site.does("roles on --strict");
    let limits = "[worker]\nproject_processes = 100\nproject_shm = \"4MiB\"\n";
    let (config, disk) = (site.config("w", limits), site.folder.join("w"));
    fs::create_dir(&disk).expect("a folder");
    let mount = format!("mount -t tmpfs -o size=64m disk {}; exec \"$@\"", disk.display());
    let around = ["unshare", "--mount", "sh", "-ec", mount.as_str(), "sh"];
    let worker = Running::start(&mut site.line(&config, &around, "worker --slots 3 --name w"));
    let seen = format!("/proc/{}/root{}", worker.pid(), disk.display());
    let free_megabytes = || {
        let found = nix::sys::statvfs::statvfs(seen.as_str()).expect("a disk");
        (found.blocks_available() * found.fragment_size()) >> 20
    };
    let work = "head -c 8M /dev/zero | cat > \"$CLUSTER_CHECKPOINT_DIR/state\"";
    let signal = site.folder.join("given/go");
    let waits = format!(
        "echo step $((6 * 7)); timeout {} sh -c 'until [ -e {} ]; do sleep 0.1; done'; {work}",
        GUARD.as_secs(),
        signal.display()
    );
    let steady = site.begins("modest", ["sh", "-ec", &waits], "step 42");

    // Shared memory has a limit, and is freed when the project has no task any more.
    let full = site.runs("greedy", ["sh", "-c", "head -c 5M /dev/zero > /dev/shm/large"]);
    assert!(full.code != 0 && format!("{full:?}").contains("No space left"), "{full:?}");
    let fits = "head -c 3M /dev/zero > /dev/shm/small";
    for project in ["modest", "greedy"] {
        site.runs(project, ["sh", "-c", fits]).expect_code(0);
    }

    let fills = |place: &str| {
        let script = format!(
            "mkdir {place}; for n in $(seq 100); do head -c 1M /dev/zero > {place}/$n; sleep 0.01; done; sleep 600"
        );
        let ended = site.runs("greedy", ["sh", "-c", &script]);
        assert!(ended.code != 0 && ended.stderr.contains("worker.project_disk"), "{ended:?}");
    };
    fills("/tmp/large");
    eventually("free space", || (free_megabytes() > 54).then_some(()));
    site.runs("greedy", ["sh", "-c", "mkdir -p ~/.cache; echo mine | tee ~/work ~/.cache/work"])
        .expect_code(0);
    fills("$HOME/large");
    // Otherwise it may be enough to delete its caches.
    let large = Path::new(&seen).join("worker-w/projects/greedy/home/large");
    fs::write(large.join("more"), vec![0; 3 << 20]).expect("written");
    site.runs("modest", ["sh", "-ec", work]).expect_code(0);

    // Its home stays. The refusal says how to make it smaller, which also works on a full disk.
    let advice = eventually("the refusal", || {
        let told = site.runs("greedy", ["sh", "-c", "true"]).stderr;
        let words = told.split('`').find_map(|it| it.strip_prefix("cluster run "))?;
        Some(format!("run {words}"))
    });
    assert!(site.does(&advice).contains("home/large"));
    assert_ne!(site.ask(&advice.replace(" -- ", " --env LD_PRELOAD=own.so -- ")).code, 0);
    fs::write(large.join("rest"), vec![0; 32 << 20]).expect_err("the disk is full");
    site.does(&format!("{}/large", advice.replace("du -ahd1", "rm -r")));
    site.runs("greedy", ["sh", "-c", "cat ~/work ~/.cache/work"]).expect_code(0);

    let _sleepers = site.begins("greedy", [PYTHON, "-c", SLEEPERS], "refused early");
    site.runs("modest", ["sh", "-ec", work]).expect_code(0);
    fs::write(&signal, "").expect("written");
    steady.finish().expect_code(0);
    worker.stop();
}

#[test]
fn a_worker_that_is_not_root_serves_one_project_or_is_refused() {
    let Some(_network) = own_network() else { return };
    let nobody = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];
    let site = Site::start(nobody, ["vision", "speech"]);
    site.does("roles on --strict");
    let (config, log) = (site.config("w", ""), site.folder.join("log"));
    let logged = format!("exec \"$@\" 2> {}", log.display());
    // The project of the shell does not become that of the worker.
    let around = ["env", "COHORT_PROJECT=vision", "sh", "-c", &logged, "sh"];
    let refused = Running::start(&mut site.line(&config, &around, "worker --name w"));
    let file = site.folder.join("tls/token");
    let token = fs::read_to_string(&file).expect("readable");
    site.does(&format!("--project speech run -d --name waits -- cat {}", file.display()));
    eventually("the refusal", || {
        let told = site.ask("logs waits").stdout;
        assert!(!told.contains(token.trim()), "a job has read the token: {told}");
        fs::read_to_string(&log).ok()?.contains("because it is not root").then_some(())
    });
    assert_eq!(site.does("--json workers"), "");
    refused.stop();

    site.does(&format!("certs --output {} --workers w", site.folder.join("tls").display()));
    let text = fs::read_to_string(&config).expect("readable");
    let text =
        text.replace("tls/host.", "tls/worker-w.").replace("tls/token", "tls/worker-w.token");
    fs::write(&config, text).expect("written");
    let worker = Running::start(&mut site.line(&config, &[], "worker --name w --project vision"));
    site.runs("vision", ["sh", "-c", "true"]).expect_code(0);
    let queue = site.does("--json queue");
    assert!(queue.contains("`w` serves only project `vision`"), "{queue}");
    worker.stop();
    let other = run(&mut site.line(&config, &[], "worker --name w --project speech"));
    assert!(other.code != 0 && other.stderr.contains("serves only project `vision`"), "{other:?}");
}
