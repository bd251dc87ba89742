//! Forwards this coordinator's audit events to the leader.

use std::sync::Arc;
use std::time::Duration;

use api::audit::{AuditEvent, AuditSink};
use api::caller::Caller;
use api::pb;
use api::protocol::command::{Command, MAX_COMMAND_BYTES};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use crate::leader::leadership::LeaderHandle;
use crate::rpc::forward::LeaderForwarder;

const SEND_INTERVAL: Duration = Duration::from_millis(250);
/// How long a search or a stopping coordinator waits for the latest events to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// A request id and its events. A batch is resent until the leader commits it, and the id prevents
/// duplicates.
type EventBatch = (String, Vec<AuditEvent>);

/// Sends the events collected by the audit sink to the leader.
#[derive(Clone)]
pub(crate) struct AuditRecorder {
    sink: AuditSink,
    forwarder: LeaderForwarder,
    unsent_batch: Arc<Mutex<Option<EventBatch>>>,
}

impl AuditRecorder {
    pub(crate) fn new(sink: AuditSink, forwarder: LeaderForwarder) -> Self {
        Self { sink, forwarder, unsent_batch: Arc::default() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        loop {
            sleep(SEND_INTERVAL).await;
            if let Err(status) = self.send_all().await {
                tracing::debug!(%status, "audit events are waiting for the leader");
            }
        }
    }

    /// Sends all collected events now, including aggregated counts. Waits only briefly.
    pub(crate) async fn flush(&self) {
        self.sink.flush_counts();
        if !matches!(timeout(FLUSH_TIMEOUT, self.send_all()).await, Ok(Ok(()))) {
            tracing::warn!("the newest audit events have not reached the leader");
        }
    }

    async fn send_all(&self) -> Result<(), Status> {
        let mut unsent_batch = self.unsent_batch.lock().await;
        loop {
            let (id, events) = match unsent_batch.clone() {
                Some(batch) => batch,
                None => {
                    (store::nonce(), self.sink.take_events(api::now_ms(), MAX_COMMAND_BYTES / 4))
                }
            };
            if events.is_empty() {
                return Ok(());
            }

            // Stop after a new batch of fewer than 16 events. Later events then accumulate until
            // the next interval, so a steady stream needs few transactions.
            let is_last_batch = events.len() < 16 && unsent_batch.is_none();
            *unsent_batch = Some((id.clone(), events.clone()));
            self.send(id, Command::RecordAudit { events }).await?;
            *unsent_batch = None;
            if is_last_batch {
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
        let id = crate::leader::commands::scoped_request_id(command.name(), &id)?;
        let handle_locally = async |leadership: LeaderHandle, _| {
            let response = leadership.request(Caller::with_cluster_token(""), command, id).await;
            response.map(|json| pb::ExecuteReply { json, notices: Vec::new() })
        };

        self.forwarder
            .route_to_leader(request, handle_locally, async |mut rpc, forwarded_request| {
                rpc.execute(forwarded_request).await
            })
            .await
            .map(drop)
    }
}
