//! Runs one part of `cluster check gpu` in a subprocess, so that a crash or hang in the driver can
//! be reported. The subprocess sends its findings back as JSON lines.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use trainer::check::{CheckEvent, CheckStage};

use crate::output;

/// How many trailing lines of library or panic output are shown after a failure.
const MAX_TAIL_LINES: usize = 3;
/// How long to wait after a kill. A process that hangs in the driver may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const VISIBLE_DEVICES_VARIABLE: &str = "CUDA_VISIBLE_DEVICES";

/// A running check subprocess, which is killed on drop.
pub struct CheckProcess {
    child: Child,
    /// Connected to the subprocess's stdin, stdout and stderr.
    socket: BufReader<UnixStream>,
    timeout: Duration,
    current_activity: Option<String>,
    last_lines: VecDeque<String>,
}

/// Everything that a subprocess reported before it exited.
#[derive(Default)]
pub struct CheckOutput {
    pub findings: Vec<CheckEvent>,
    pub failure: Option<String>,
}

impl CheckProcess {
    /// Starts a subprocess for `task`. Like a rank, it sees only its own GPU if `gpu` is set.
    pub async fn start(
        task: &CheckStage,
        gpu: Option<u32>,
        timeout: Duration,
    ) -> Result<Self, String> {
        let spawn = || {
            let (parent_socket, child_socket) = std::os::unix::net::UnixStream::pair()?;
            let child_socket = OwnedFd::from(child_socket);

            let mut command = Command::new(std::env::current_exe()?);
            command.arg("check-part").kill_on_drop(true);
            command
                .stdin(child_socket.try_clone()?)
                .stdout(child_socket.try_clone()?)
                .stderr(child_socket);
            // Number the GPUs as nvidia-smi does.
            command
                .env("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
                .envs(gpu.map(|gpu| (VISIBLE_DEVICES_VARIABLE, visible_device_name(gpu))));
            command.envs(worker::nccl_environment(match task {
                CheckStage::AllReduce(config) => config.address.ip(),
                _ => Ipv4Addr::LOCALHOST.into(),
            }));

            parent_socket.set_nonblocking(true)?;
            io::Result::Ok((command.spawn()?, BufReader::new(UnixStream::from_std(parent_socket)?)))
        };

        let (child, socket) =
            spawn().map_err(|error| format!("cannot start a process: {error}"))?;
        let mut process =
            Self { child, socket, timeout, current_activity: None, last_lines: VecDeque::new() };
        process.send(task).await;
        Ok(process)
    }

    /// Runs `task` to completion.
    pub async fn run(task: &CheckStage, gpu: Option<u32>, timeout: Duration) -> CheckOutput {
        match Self::start(task, gpu, timeout).await {
            Ok(process) => process.finish().await,
            Err(reason) => CheckOutput { findings: Vec::new(), failure: Some(reason) },
        }
    }

    /// Sends a JSON line. Write errors are ignored, because [`CheckProcess::next_finding`] reports
    /// their cause.
    pub async fn send(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).unwrap_or_default() + "\n";
        let _ = self.socket.write_all(line.as_bytes()).await;
    }

    /// Collects the remaining findings, and then kills the subprocess.
    pub async fn finish(mut self) -> CheckOutput {
        let mut findings = Vec::new();
        loop {
            match self.next_finding().await {
                Ok(Some(finding)) => findings.push(finding),
                result => {
                    // The next check may need exclusive use of the GPU.
                    let _ = tokio::time::timeout(KILL_TIMEOUT, self.child.kill()).await;
                    return CheckOutput { findings, failure: result.err() };
                }
            }
        }
    }

    /// Returns the next finding, `None` once the subprocess has finished, or a description of its
    /// failure.
    pub async fn next_finding(&mut self) -> Result<Option<CheckEvent>, String> {
        let failure = loop {
            match tokio::time::timeout(self.timeout, self.read_finding()).await {
                Ok(Ok(CheckEvent::Started(activity))) => self.current_activity = Some(activity),
                Ok(Ok(CheckEvent::Finished(None))) => return Ok(None),
                Ok(Ok(CheckEvent::Finished(Some(reason))) | Err(reason)) => break reason,
                Ok(Ok(finding)) => return Ok(Some(finding)),
                Err(_) => break format!("it hangs: no progress for {:?}", self.timeout),
            }
        };

        let current_activity = self
            .current_activity
            .take()
            .map(|current_activity| current_activity + ": ")
            .unwrap_or_default();
        let output_tail: String = self.last_lines.iter().map(|line| format!("; {line}")).collect();
        Err(format!("{current_activity}{failure}{output_tail}"))
    }

    async fn read_finding(&mut self) -> Result<CheckEvent, String> {
        let mut line = Vec::new();
        while self.socket.read_until(b'\n', &mut line).await.is_ok_and(|len| len > 0) {
            if let Ok(finding) = serde_json::from_slice(&line) {
                return Ok(finding);
            }

            let text = output::sanitize(String::from_utf8_lossy(&line).trim());
            // Keep other output for the error message, except for the advice to run this very
            // check.
            self.last_lines.extend(
                Some(text)
                    .filter(|text| !text.is_empty() && !text.contains("run `cluster check gpu`")),
            );
            self.last_lines.drain(..self.last_lines.len().saturating_sub(MAX_TAIL_LINES));
            line.clear();
        }

        let status = match self.child.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(format!("its process crashed ({status})"))
    }
}

/// Translates this process's GPU index into the GPU's name in `CUDA_VISIBLE_DEVICES`.
fn visible_device_name(gpu: u32) -> String {
    let list = std::env::var(VISIBLE_DEVICES_VARIABLE).unwrap_or_default();
    let name = list.split(',').nth(gpu as usize).map(str::trim).filter(|name| !name.is_empty());
    name.map_or(gpu.to_string(), Into::into)
}

/// The time limit for the driver to initialize and list its GPUs.
pub(crate) const DRIVER_TIMEOUT: Duration = Duration::from_secs(120);
