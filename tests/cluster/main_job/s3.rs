//! A real S3 server (SeaweedFS), and a proxy that stalls checkpoint uploads.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Condvar, LazyLock, Mutex};
use std::thread;

use regex::bytes::Regex;

use crate::common::{RunningProcess, eventually, run};

/// The only bucket.
pub const BUCKET: &str = "training";
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")];
/// The server gets this much of a stalled request: the headers, and the start of the shard.
const BYTES_BEFORE_STALL: usize = 2048;

/// Returns the folder that contains `weed` and `aws`. Prints a skip message and returns `None` if
/// they are not installed.
pub fn seaweedfs_folder() -> Option<PathBuf> {
    let folder = std::env::var_os("COHORT_TEST_SEAWEEDFS");
    if folder.is_none() {
        eprintln!("SKIPPED: SeaweedFS: COHORT_TEST_SEAWEEDFS is not set");
    }
    folder.map(PathBuf::from)
}

/// A SeaweedFS server. Its ports are fixed, so the test needs its own network namespace.
pub struct S3Server {
    pub address: String,
    aws_cli: PathBuf,
    _process: RunningProcess,
}

impl S3Server {
    /// Starts the server and creates [`BUCKET`].
    pub fn start(folder: &Path, ip: &str) -> Option<Self> {
        let bin_dir = seaweedfs_folder()?;
        std::fs::create_dir(folder).expect("a new folder");

        // SeaweedFS creates sockets with fixed names in /tmp, so each server gets a private /tmp.
        // The mount may hide the binary, so the script opens it first.
        let private_tmp_script =
            r#"exec 3<"$0" && mount --bind . /tmp && exec /proc/self/fd/3 "$@""#;
        let mut weed = Command::new("unshare");
        weed.args(["--mount", "sh", "-c", private_tmp_script]).arg(bin_dir.join("weed"));
        weed.args(["server", "-s3", "-dir=/tmp", "-ip", ip, "-volume.max=32"]);
        weed.args(["-master.telemetry=false", "-master.peers=none"]);
        weed.envs(CREDENTIALS).env_remove("TMPDIR").current_dir(folder);

        let server = Self {
            address: format!("{ip}:8333"),
            aws_cli: bin_dir.join("aws"),
            _process: RunningProcess::start(&mut weed),
        };
        eventually("the S3 server", || TcpStream::connect(&server.address).ok());
        run(server.aws_s3_command().args(["mb", &format!("s3://{BUCKET}")])).expect_code(0);
        Some(server)
    }

    pub fn upload(&self, file: &Path, key: &str) {
        run(self.aws_s3_command().arg("cp").arg(file).arg(format!("s3://{BUCKET}/{key}")))
            .expect_code(0);
    }

    fn aws_s3_command(&self) -> Command {
        let mut aws = Command::new(&self.aws_cli);
        aws.env_clear().envs(CREDENTIALS).env("AWS_EC2_METADATA_DISABLED", "true");
        aws.args(["--endpoint-url", &format!("http://{}", self.address), "s3"]);
        aws
    }
}

/// A proxy that stalls, in mid-transfer, the upload of any checkpoint after a given step. Training
/// waits for its uploads. A job therefore cannot outrun the test, and its last committed step is
/// known.
pub struct StallingProxy {
    pub address: String,
    barrier: Arc<UploadBarrier>,
}

#[derive(Default)]
struct UploadBarrier {
    steps: Mutex<BarrierSteps>,
    limit_changed: Condvar,
}

#[derive(Default)]
struct BarrierSteps {
    last_allowed: u64,
    last_requested: u64,
}

impl StallingProxy {
    pub fn start(server: &S3Server, ip: &str) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let proxy = Self { address, barrier: Arc::default() };

        let server_address = server.address.clone();
        let barrier = Arc::clone(&proxy.barrier);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // Clients retry a connection that fails.
                let _ = proxy_connection(client, &server_address, Arc::clone(&barrier));
            }
        });
        proxy
    }

    /// Allows checkpoint uploads up to and including `step`.
    pub fn allow_through_step(&self, step: u64) {
        self.barrier.steps.lock().expect("no panic").last_allowed = step;
        self.barrier.limit_changed.notify_all();
    }

    pub fn wait_for_stalled_upload(&self) {
        eventually("a stalled upload", || {
            let steps = self.barrier.steps.lock().expect("no panic");
            (steps.last_requested > steps.last_allowed).then_some(())
        });
    }
}

impl UploadBarrier {
    fn wait_until_allowed(&self, step: u64) {
        let mut steps = self.steps.lock().expect("no panic");
        steps.last_requested = steps.last_requested.max(step);
        drop(
            self.limit_changed
                .wait_while(steps, |steps| steps.last_allowed < step)
                .expect("no panic"),
        );
    }
}

fn proxy_connection(
    client: TcpStream,
    server_address: &str,
    barrier: Arc<UploadBarrier>,
) -> io::Result<()> {
    let server = TcpStream::connect(server_address)?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;

    let mut from_server = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut from_server, &mut to_client);
        to_client.shutdown(Shutdown::Write)
    });
    thread::spawn(move || {
        let _ = forward_requests(&client, &server, &barrier);
        server.shutdown(Shutdown::Write)
    });
    Ok(())
}

fn forward_requests(
    mut client: &TcpStream,
    mut server: &TcpStream,
    barrier: &UploadBarrier,
) -> io::Result<()> {
    let mut buffer = [0; BYTES_BEFORE_STALL];
    loop {
        let length = client.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        server.write_all(&buffer[..length])?;

        // Clients do not pipeline, so each request starts a new read.
        if let Some(step) = parse_shard_upload_step(&buffer[..length]) {
            barrier.wait_until_allowed(step);
        }
    }
}

fn parse_shard_upload_step(request: &[u8]) -> Option<u64> {
    static SHARD_UPLOAD: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"^PUT \S+/checkpoints/(\d+)-g\d+/rank-").expect("valid"));
    String::from_utf8_lossy(&SHARD_UPLOAD.captures(request)?[1]).parse().ok()
}
