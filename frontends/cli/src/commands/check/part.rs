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
use trainer::check::{Finding, Part};

use crate::output;

/// How many trailing lines of library or panic output are shown after a failure.
const LAST_LINES: usize = 3;
/// How long to wait after a kill. A process that hangs in the driver may never exit.
const END_TIMEOUT: Duration = Duration::from_secs(10);
const VISIBLE: &str = "CUDA_VISIBLE_DEVICES";

/// A running check subprocess, which is killed on drop.
pub struct Process {
    child: Child,
    /// Connected to the subprocess's stdin, stdout and stderr.
    socket: BufReader<UnixStream>,
    timeout: Duration,
    doing: Option<String>,
    last_lines: VecDeque<String>,
}

/// Everything that a subprocess reported before it exited.
#[derive(Default)]
pub struct Said {
    pub findings: Vec<Finding>,
    pub failure: Option<String>,
}

impl Process {
    /// Starts a subprocess for `task`. Like a rank, it sees only its own GPU if `gpu` is set.
    pub async fn start(part: &Part, gpu: Option<u32>, timeout: Duration) -> Result<Self, String> {
        let spawn = || {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
            let theirs = OwnedFd::from(theirs);

            let mut command = Command::new(std::env::current_exe()?);
            command.arg("check-part").kill_on_drop(true);
            command.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs);
            // Number the GPUs as nvidia-smi does.
            command
                .env("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
                .envs(gpu.map(|gpu| (VISIBLE, name_of(gpu))));
            command.envs(worker::nccl_environment(match part {
                Part::AllReduce(rank) => rank.address.ip(),
                _ => Ipv4Addr::LOCALHOST.into(),
            }));

            ours.set_nonblocking(true)?;
            io::Result::Ok((command.spawn()?, BufReader::new(UnixStream::from_std(ours)?)))
        };

        let (child, socket) =
            spawn().map_err(|error| format!("cannot start a process: {error}"))?;
        let mut process = Self { child, socket, timeout, doing: None, last_lines: VecDeque::new() };
        process.tell(part).await;
        Ok(process)
    }

    /// Runs `task` to completion.
    pub async fn run(part: &Part, gpu: Option<u32>, timeout: Duration) -> Said {
        match Self::start(part, gpu, timeout).await {
            Ok(process) => process.finish().await,
            Err(why) => Said { findings: Vec::new(), failure: Some(why) },
        }
    }

    /// Sends a JSON line. Write errors are ignored, because [`CheckProcess::next_finding`] reports
    /// their cause.
    pub async fn tell(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).unwrap_or_default() + "\n";
        let _ = self.socket.write_all(line.as_bytes()).await;
    }

    /// Collects the remaining findings, and then kills the subprocess.
    pub async fn finish(mut self) -> Said {
        let mut findings = Vec::new();
        loop {
            match self.next().await {
                Ok(Some(finding)) => findings.push(finding),
                ended => {
                    // The next check may need exclusive use of the GPU.
                    let _ = tokio::time::timeout(END_TIMEOUT, self.child.kill()).await;
                    return Said { findings, failure: ended.err() };
                }
            }
        }
    }

    /// Returns the next finding, `None` once the subprocess has finished, or a description of its
    /// failure.
    pub async fn next(&mut self) -> Result<Option<Finding>, String> {
        let failure = loop {
            match tokio::time::timeout(self.timeout, self.read()).await {
                Ok(Ok(Finding::Begun(what))) => self.doing = Some(what),
                Ok(Ok(Finding::Ended(None))) => return Ok(None),
                Ok(Ok(Finding::Ended(Some(why))) | Err(why)) => break why,
                Ok(Ok(finding)) => return Ok(Some(finding)),
                Err(_) => break format!("it hangs: no progress for {:?}", self.timeout),
            }
        };

        let doing = self.doing.take().map(|doing| doing + ": ").unwrap_or_default();
        let words: String = self.last_lines.iter().map(|line| format!("; {line}")).collect();
        Err(format!("{doing}{failure}{words}"))
    }

    async fn read(&mut self) -> Result<Finding, String> {
        let mut line = Vec::new();
        while self.socket.read_until(b'\n', &mut line).await.is_ok_and(|len| len > 0) {
            if let Ok(finding) = serde_json::from_slice(&line) {
                return Ok(finding);
            }

            let text = output::cell(String::from_utf8_lossy(&line).trim());
            self.last_lines.extend(
                Some(text)
                    .filter(|text| !text.is_empty() && !text.contains("run `cluster check gpu`")),
            );
            self.last_lines.drain(..self.last_lines.len().saturating_sub(LAST_LINES));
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
fn name_of(gpu: u32) -> String {
    let list = std::env::var(VISIBLE).unwrap_or_default();
    let name = list.split(',').nth(gpu as usize).map(str::trim).filter(|name| !name.is_empty());
    name.map_or(gpu.to_string(), Into::into)
}

/// The time limit for the driver to initialize and list its GPUs.
pub(crate) const DRIVER_TIMEOUT: Duration = Duration::from_secs(120);
