//! Streams a job's events to a client until the job ends.

use std::sync::Arc;

use api::pb;
use api::protocol::events::JobEvent;
use api::records::JobStatus;
use coordinator_core::Records;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::leadership::LeaderHandle;
use crate::leader::watch::FeedReader;
use crate::rpc::reply::find_workload;
use crate::rpc::status::leadership_lost;

/// The number of events buffered for a slow client.
const MAX_BUFFERED_EVENTS: usize = 64;

/// Starts streaming a job's events, and returns the receiver.
pub(crate) fn stream_job_events(
    leadership: &LeaderHandle,
    records: impl Fn() -> Arc<Records>,
    job: &str,
) -> Result<mpsc::Receiver<Result<pb::JobEvent, Status>>, Status> {
    let (_, workload, _) = find_workload(&records(), job)?;
    let id = workload.id;

    // The reader is created before the record is read, so that no change is missed.
    let reader = leadership.feeds.subscribe(&id);
    let (_, record, version) = find_workload(&records(), &format!("@{id}"))?;

    let (sink, events) = mpsc::channel(MAX_BUFFERED_EVENTS);
    // Omit the experiment tracking data, which the later status events do not carry either.
    let status = JobStatus { tracking: Default::default(), ..record.status };
    let sender = JobEventSender { reader, version, status, sink };
    tokio::spawn(sender.run(leadership.term_ended.clone()));
    Ok(events)
}

/// Sends the current status, the buffered events, and then new events until the job ends.
struct JobEventSender {
    reader: FeedReader,
    version: u64,
    status: JobStatus,
    sink: mpsc::Sender<Result<pb::JobEvent, Status>>,
}

impl JobEventSender {
    async fn run(mut self, term_ended: CancellationToken) {
        let sink = self.sink.clone();
        tokio::select! {
            () = self.send_events() => {}
            () = sink.closed() => {}
            () = term_ended.cancelled() => {
                // If the channel is full, the client misses this error and only sees the stream
                // close.
                let _ = sink.try_send(Err(leadership_lost()));
            }
        }
    }

    async fn send_events(&mut self) {
        let current_status = JobEvent::Status(Box::new(self.status.clone()));
        if !self.send(&current_status).await {
            return;
        }

        let mut needs_final_status = false;
        loop {
            let batch = self.reader.read();
            if batch.is_empty() {
                if self.status.phase.is_terminal() {
                    // The stream always ends with the final status, even after replaying older
                    // events.
                    if needs_final_status {
                        self.send(&JobEvent::Status(Box::new(self.status.clone()))).await;
                    }
                    return;
                }
                self.reader.changed().await;
                continue;
            }

            for entry in batch {
                if let JobEvent::Status(status) = &*entry.event {
                    // Skip statuses that are no newer than the one already sent.
                    if entry.version.is_some_and(|version| version <= self.version) {
                        continue;
                    }
                    self.version = entry.version.unwrap_or(self.version);
                    self.status = (**status).clone();
                    if self.status.phase.is_terminal() {
                        needs_final_status = true;
                        continue;
                    }
                }

                needs_final_status = true;
                if !self.send(&entry.event).await {
                    return;
                }
            }
        }
    }

    /// Sends one event. Returns `false` if the client has disconnected.
    async fn send(&self, event: &JobEvent) -> bool {
        let event = match serde_json::to_vec(event) {
            Ok(json) => Ok(pb::JobEvent { json }),
            Err(error) => Err(Status::internal(format!("cannot encode an event: {error}"))),
        };
        self.sink.send(event).await.is_ok()
    }
}
