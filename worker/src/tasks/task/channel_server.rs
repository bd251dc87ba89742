//! Starts and watches the process that streams a command's data channels
//! (`exec/channels/server.rs`).
//!
//! The server is not one of the task's processes. It must outlive them until their files are saved,
//! because those may link into a channel. Its buffers do not count towards their memory limit.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use api::exec::ChannelServerAddress;
use api::lock;
use api::protocol::session::{ExitCause, RankMessage, RankReport};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{ChildStderr, ChildStdout};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::Task;
use super::launch::{data_cache_variables, secret_variables};
use crate::host::cgroup::TaskGroup;
use crate::host::procfs::ProcessStat;
use crate::output::capture::OutputCapture;
use crate::tasks::process::{KillOnDrop, LaunchSpec};
use crate::tasks::run_folder::{LogNotes, MountServer};

/// Why a task is killed without its server. Many programs would take unreadable folders for empty
/// ones, and continue on partial data.
const SERVER_EXIT_REASON: &str = "the process that streams its data has exited";
/// A server that is waiting for the store reports that at least this often.
const MAX_OUTAGE_REPORT_INTERVAL: Duration = Duration::from_secs(3);

/// A running server, which is killed on drop.
struct ChannelServer {
    pid: u32,
    _monitor: AbortOnDropHandle<()>,
    process: KillOnDrop,
    last_outage_at: Arc<Mutex<Option<Instant>>>,
}

impl MountServer for ChannelServer {
    fn is_alive(&self) -> bool {
        ProcessStat::read(self.pid.cast_signed()).is_some_and(|stat| stat.is_alive())
    }

    fn disconnect_if_stalled(&self) {
        if lock(&self.last_outage_at).is_some_and(|it| it.elapsed() < MAX_OUTAGE_REPORT_INTERVAL) {
            self.process.0.kill();
        }
    }
}

impl fmt::Debug for ChannelServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChannelServer({})", self.pid)
    }
}

impl Task {
    /// Runs the task's process, with a server if it needs one.
    pub(super) async fn run_with_channel_server(
        mut self,
        notes: LogNotes,
        log: &mut Option<OutputCapture>,
    ) -> io::Result<ExitCause> {
        let Some(address) = self.program.channel_server.take() else {
            return Box::pin(self.run_process(log)).await;
        };
        let server = self.start_channel_server(&address, notes).await?;
        let task = self.id.clone();
        let context = self.context.clone();
        let cause = Box::pin(self.run_process(log)).await?;

        let is_killed_on_request =
            matches!(&cause, ExitCause::Killed { reason } if reason != SERVER_EXIT_REASON);
        if !server.is_alive() && !is_killed_on_request {
            // The program may have exited before the kill arrived. Like any process that is killed
            // from outside, it restarts without using a retry.
            return Ok(ExitCause::Signal {
                signal: libc::SIGKILL,
                message: SERVER_EXIT_REASON.into(),
            });
        }

        // The host's last process may save the files through this one's view.
        if let Some(view) = context.folders.view(&task) {
            view.channel_server.get_or_init(|| Arc::new(server));
        }
        Ok(cause)
    }

    /// Starts the server. From now on, its exit kills the task.
    async fn start_channel_server(
        &mut self,
        address: &ChannelServerAddress,
        notes: LogNotes,
    ) -> io::Result<ChannelServer> {
        let launch = LaunchSpec {
            task: self.id.clone(),
            program: self.context.binary_path.clone(),
            arguments: vec!["channel-server".into()],
            folder: None,
            environment: data_cache_variables(&self.context),
            removed_variables: secret_variables(&self.context),
            has_control_socket: false,
            input: serde_json::to_vec(address)?,
            cgroup: TaskGroup::default(),
            owns_descendants: false,
        };
        let process = self.context.spawner.spawn(launch).await?;

        let task = self.id.clone();
        let ledger = self.context.ledger.clone();
        let live_state = self.live_state.clone();
        let last_outage_at = Arc::new(Mutex::new(None));
        let reported_at = Arc::clone(&last_outage_at);
        let report_outages = for_each_line(ChildStdout::from_std(process.stdout)?, move |_| {
            *lock(&reported_at) = Some(Instant::now());
            let report = RankReport::Busy { activity: RankReport::BUSY_WITH_INPUT.into() };
            ledger.report_once(&task, RankMessage { generation: live_state.generation(), report });
        });
        let forward_log =
            for_each_line(ChildStderr::from_std(process.stderr)?, move |line| notes.forward(line));

        // The task listens on a new channel, which merges the existing requests with the server's exit.
        let (kill_sender, kill_request) = watch::channel(None);
        let mut external_request = std::mem::replace(&mut self.kill_request, kill_request);
        let monitor = async move {
            let request_kill = async {
                let reason = tokio::select! {
                    Ok(reason) = external_request.wait_for(Option::is_some) => reason.clone(),
                    _ = process.exit_status => Some(SERVER_EXIT_REASON.to_owned()),
                };
                kill_sender.send_replace(reason);
            };
            tokio::join!(request_kill, report_outages, forward_log);
        };

        Ok(ChannelServer {
            pid: process.pid,
            _monitor: AbortOnDropHandle::new(tokio::spawn(monitor)),
            process: process.guard,
            last_outage_at,
        })
    }
}

async fn for_each_line(output: impl AsyncRead + Unpin, mut handle_line: impl FnMut(String)) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        handle_line(line);
    }
}
