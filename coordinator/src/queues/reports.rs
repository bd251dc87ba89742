//! Notifies the leader when this coordinator has added inference requests to a queue in the object
//! store, so that the leader need not poll the store.
//!
//! Coordinators report every second, even without new requests. While any coordinator is silent,
//! the leader falls back to polling. The silent coordinator may still be storing requests: it may
//! be cut off only from the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use api::pb;
use api::protocol::command::Command;
use api::records::KIND_ENDPOINT;
use queue::QueueUpdate;
use serde::de::IgnoredAny;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Status};

use super::{ASYNC_JSON_KEY, parse_records_containing};
use crate::leader::leadership::LeaderHandle;
use crate::rpc::forward::LeaderForwarder;
use crate::rpc::status::leadership_lost;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// An unacknowledged report is sent again after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends reports until the future is dropped.
pub(crate) async fn run_reporter(forwarder: LeaderForwarder) {
    let mut events = QueueUpdate::subscribe();
    // An empty folder name means all queues. Report them all at first, since this coordinator may
    // have been killed between accepting a request and reporting it.
    let mut unreported_folders = BTreeSet::from([String::new()]);
    let mut last_sent_at = Instant::now();
    let mut delay = REPORT_INTERVAL;

    loop {
        while let Ok(event) = timeout_at(last_sent_at + delay, events.recv()).await {
            match event {
                Ok(QueueUpdate::Stored(folder, _)) => unreported_folders.insert(folder),
                Ok(QueueUpdate::Reported(_)) => continue,
                Err(RecvError::Lagged(_)) => unreported_folders.insert(String::new()),
                Err(RecvError::Closed) => return,
            };
            delay = MIN_REPORT_INTERVAL;
            if last_sent_at.elapsed() >= delay {
                break;
            }
        }

        let has_queues = || {
            let records = forwarder.raft.records();
            !parse_records_containing::<IgnoredAny>(&records, KIND_ENDPOINT, ASYNC_JSON_KEY)
                .is_empty()
        };
        let should_report = forwarder.raft.members().has_ever_had_peers()
            && (unreported_folders.iter().any(|folder| !folder.is_empty()) || has_queues());

        // After a failure, the folders stay for the next report.
        if should_report
            && matches!(
                timeout(RESPONSE_TIMEOUT, send_report(&forwarder, &unreported_folders)).await,
                Ok(Ok(()))
            )
        {
            unreported_folders.clear();
        }
        last_sent_at = Instant::now();
        delay = REPORT_INTERVAL;
    }
}

async fn send_report(
    forwarder: &LeaderForwarder,
    folders: &BTreeSet<String>,
) -> Result<(), Status> {
    let command = Command::Queued { node: forwarder.peers.node, folders: folders.clone() };
    let request = Request::new(pb::ExecuteRequest {
        request_id: "queued".into(),
        command_json: serde_json::to_vec(&command).unwrap_or_default(),
        user: Some(String::new()),
    });

    // If this coordinator is the leader, it only has to confirm that it still leads. It already
    // knows the requests that it stored, and a later leader finds them by listing the store.
    let raft = forwarder.raft.clone();
    let handle_locally = move |_: LeaderHandle, _: pb::ExecuteRequest| async move {
        raft.confirm_leadership()
            .await
            .map(|()| pb::ExecuteReply::default())
            .map_err(|_| leadership_lost())
    };
    forwarder
        .route_to_leader(request, handle_locally, async |mut rpc, request| {
            rpc.execute(request).await
        })
        .await
        .map(drop)
}
