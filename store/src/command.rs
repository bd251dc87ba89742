//! Runs the programs that print keys.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

/// Runs a command and returns its output. Its error output is that of this process.
pub(crate) fn output_of(
    program: &str,
    arguments: &[String],
    wait: Duration,
    bytes_max: u64,
) -> Result<Vec<u8>, String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // So that the processes it starts can be killed with it.
        .process_group(0)
        .spawn()
        .map_err(|error| format!("it cannot be started: {error}"))?;
    let id = Pid::from_raw(child.id() as i32);
    let stdout = child.stdout.take().ok_or("it has no output")?;
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut output = Vec::new();
        let read = stdout.take(bytes_max).read_to_end(&mut output);
        // Leaves the process in place, so that its id stays valid for `killpg`.
        let _ = waitid(Id::Pid(id), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT);
        // After a timeout nobody receives this.
        let _ = sender.send(read.map(|_| output));
    });
    let output = receiver.recv_timeout(wait);
    if output.is_err() {
        // Fails if the process ended just now.
        let _ = killpg(id, Signal::SIGKILL);
    }
    let status = child.wait().map_err(|error| error.to_string())?;
    let output = output.map_err(|_| format!("it did not end within {} s", wait.as_secs()))?;
    match status.success() {
        true => output.map_err(|error| error.to_string()),
        false => Err(format!("it failed ({status})")),
    }
}
