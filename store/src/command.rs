//! Runs external commands that print credentials or encryption keys.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

/// Runs a command and returns its stdout. Stderr is inherited.
pub(crate) fn capture_output(
    program: &str,
    arguments: &[String],
    timeout: Duration,
    max_bytes: u64,
) -> Result<Vec<u8>, String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        // A separate process group lets a timeout kill the command's children too.
        .process_group(0)
        .spawn()
        .map_err(|error| format!("it cannot be started: {error}"))?;
    let pid = Pid::from_raw(child.id() as i32);
    let stdout = child.stdout.take().ok_or("it has no output")?;

    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut output = Vec::new();
        let read_result = stdout.take(max_bytes).read_to_end(&mut output);
        // `WNOWAIT` leaves the process unreaped, so its PID stays valid for `killpg`.
        let _ = waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT);
        // After a timeout nobody receives this.
        let _ = sender.send(read_result.map(|_| output));
    });

    let output = receiver.recv_timeout(timeout);
    if output.is_err() {
        // This fails harmlessly if the process has just exited.
        let _ = killpg(pid, Signal::SIGKILL);
    }

    let status = child.wait().map_err(|error| error.to_string())?;
    let output = output.map_err(|_| format!("it did not finish within {} s", timeout.as_secs()))?;
    match status.success() {
        true => output.map_err(|error| error.to_string()),
        false => Err(format!("it failed ({status})")),
    }
}
