//! A mock S3 server (moto) for a single test, which can slow it down or stop it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::send_http_request;

/// A moto process that is killed on drop.
pub struct MockS3Server {
    child: Child,
    /// The server's listen address.
    pub address: String,
}

impl MockS3Server {
    /// Starts the binary named by `COHORT_MOTO_SERVER`. If the variable is unset, prints a skip
    /// message and returns `None`.
    pub fn start() -> Option<Self> {
        let Ok(binary) = std::env::var("COHORT_MOTO_SERVER") else {
            eprintln!("SKIPPED: COHORT_MOTO_SERVER is not set: `bash tests/run` installs a server");
            return None;
        };

        let mut command = Command::new(binary);
        command.args(["-H", "127.0.0.1", "-p", "0"]).stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.stderr(Stdio::piped()).spawn().expect("it starts");

        let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        let address = lines
            .by_ref()
            .map_while(Result::ok)
            .find_map(|line| Some(line.split_once("Running on http://")?.1.trim().to_owned()))
            .expect("it says where it listens");

        // Drain the log, or the server would block on a full pipe.
        std::thread::spawn(move || lines.map_while(Result::ok).for_each(drop));
        Some(Self { child, address })
    }

    /// Returns the server's process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// Creates a bucket.
    pub fn create_bucket(&self, name: &str) {
        put(&self.address, &format!("/{name}"), b"");
    }
}

/// Creates a bucket or an object. The server accepts any credentials, so a dummy signature is
/// enough.
pub fn put(address: &str, path: &str, body: &[u8]) {
    let authorization = "authorization: AWS4-HMAC-SHA256 \
                         Credential=test/20260101/us-east-1/s3/aws4_request, SignedHeaders=host, \
                         Signature=00\r\n";
    let (status, response) =
        send_http_request(address, &format!("PUT {path}"), authorization, body);
    assert_eq!(status, 200, "{response}");
}

impl Drop for MockS3Server {
    fn drop(&mut self) {
        // The test may have suspended the server.
        let _ = kill(self.pid(), Signal::SIGCONT);
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes a cluster.toml that uses `bucket` as the object store.
pub fn write_s3_config(folder: &Path, endpoint: &str, bucket: &str) -> PathBuf {
    let path = folder.join("cluster.toml");
    let text = format!(
        "[store]\nuri = \"s3://{bucket}/prefix\"\n[store.s3]\nendpoint = \"http://{endpoint}\"\n\
         access_key_id = \"test\"\nsecret_access_key = \"test-secret\"\nallow_http = true\n"
    );
    std::fs::write(&path, text).expect("written");
    path
}

/// A TCP proxy that can hold back a server's responses.
pub struct PausableProxy {
    /// The proxy's listen address.
    pub address: String,
    /// Whether the proxy is paused, and a condition variable that signals changes.
    pause_state: Arc<(Mutex<bool>, Condvar)>,
}

impl PausableProxy {
    /// Starts the proxy for `server`.
    pub fn start(server: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let pause_state = Arc::new((Mutex::new(false), Condvar::new()));

        let server = server.to_owned();
        let shared_state = Arc::clone(&pause_state);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(upstream) = TcpStream::connect(&server) else { continue };
                let cloned_sockets = (client.try_clone(), upstream.try_clone());
                let (Ok(client_writer), Ok(upstream_reader)) = cloned_sockets else { continue };
                let shared_state = Arc::clone(&shared_state);
                std::thread::spawn(move || forward(client, upstream, None));
                std::thread::spawn(move || {
                    forward(upstream_reader, client_writer, Some(&shared_state))
                });
            }
        });

        Self { address, pause_state }
    }

    /// Pauses or resumes the forwarding of responses.
    pub fn set_paused(&self, is_paused: bool) {
        *self.pause_state.0.lock().expect("no panic") = is_paused;
        self.pause_state.1.notify_all();
    }
}

impl Drop for PausableProxy {
    fn drop(&mut self) {
        self.set_paused(false);
    }
}

/// Copies bytes from `source` to `destination`, blocking while the proxy is paused.
fn forward(
    mut source: TcpStream,
    mut destination: TcpStream,
    pause_state: Option<&(Mutex<bool>, Condvar)>,
) {
    let mut buffer = [0; 16 << 10];
    while let Ok(length) = source.read(&mut buffer) {
        if let Some((is_paused, state_changed)) = pause_state {
            let is_paused = is_paused.lock().expect("no panic");
            drop(state_changed.wait_while(is_paused, |is_paused| *is_paused).expect("no panic"));
        }
        if length == 0 || destination.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = destination.shutdown(Shutdown::Write);
}
