//! Forwards this coordinator's audit events to the leader.

use std::sync::Arc;
use std::time::Duration;

use api::audit::{Event, Sink};
use api::caller::Caller;
use api::pb;
use api::protocol::command::{COMMAND_BYTES_MAX, Command};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use crate::leader::leadership::Leadership;
use crate::rpc::forward::Forwarder;

const INTERVAL: Duration = Duration::from_millis(250);
/// How long a search or a stopping coordinator waits for the latest events to be sent.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// A request id and its events. A batch is resent until the leader commits it, and the id prevents
/// duplicates.
type Batch = (String, Vec<Event>);

/// Sends the events collected by the audit sink to the leader.
#[derive(Clone)]
pub(crate) struct AuditRecorder {
    sink: Sink,
    forwarder: Forwarder,
    unsent: Arc<Mutex<Option<Batch>>>,
}

impl AuditRecorder {
    pub(crate) fn new(sink: Sink, forwarder: Forwarder) -> Self {
        Self { sink, forwarder, unsent: Arc::default() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        loop {
            sleep(INTERVAL).await;
            if let Err(status) = self.send_all().await {
                tracing::debug!(%status, "events of the audit log wait for the leader");
            }
        }
    }

    /// Sends all collected events now, including aggregated counts. Waits only briefly.
    pub(crate) async fn hurry(&self) {
        self.sink.end_counts();
        if !matches!(timeout(LAST_WAIT, self.send_all()).await, Ok(Ok(()))) {
            tracing::warn!("the newest events of the audit log have not reached the leader");
        }
    }

    async fn send_all(&self) -> Result<(), Status> {
        let mut unsent = self.unsent.lock().await;
        loop {
            let (id, events) = match unsent.clone() {
                Some(batch) => batch,
                None => (store::nonce(), self.sink.take(api::now_ms(), COMMAND_BYTES_MAX / 4)),
            };
            if events.is_empty() {
                return Ok(());
            }

            // After a small batch, new events wait for the next interval, so that a flood needs few
            // transactions.
            let is_last = events.len() < 16 && unsent.is_none();
            *unsent = Some((id.clone(), events.clone()));
            self.send(id, Command::RecordAudit { events }).await?;
            *unsent = None;
            if is_last {
                return Ok(());
            }
        }
    }

    async fn send(&self, id: String, command: Command) -> Result<(), Status> {
        let request = Request::new(pb::ExecuteRequest {
            request_id: id.clone(),
            command_json: serde_json::to_vec(&command).unwrap_or_default(),
            user: Some(String::new()),
        });

        // Use the same id that the request would get if it were forwarded.
        let id = crate::leader::commands::request_id(command.name(), &id)?;
        let here = async |leadership: Leadership, _| {
            let answer = leadership.request(Caller::token(""), command, id).await;
            answer.map(|json| pb::ExecuteReply { json, notices: Vec::new() })
        };

        self.forwarder
            .answer(request, here, async |mut rpc, r| rpc.execute(r).await)
            .await
            .map(drop)
    }
}
