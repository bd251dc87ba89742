//! Sends the events of this coordinator's sink to the leader.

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
/// How long a search, or a coordinator that stops, waits for the last events.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// Events, and the id of their request. They are sent until the leader has committed them, and count once.
type Batch = (String, Vec<Event>);

/// The sender.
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

    /// Sends what there is now, also the counts. It waits only for a short time.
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
            // Events that arrive meanwhile wait, so that a flood takes few transactions.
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
        // The id that it gets if it is forwarded.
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
