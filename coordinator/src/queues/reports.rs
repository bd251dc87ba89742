//! Reports to the leader which queues this coordinator has stored requests in, so that the leader
//! need not poll the store.
//!
//! Coordinators report every second, even without new requests. While any coordinator is silent,
//! the leader falls back to polling: that coordinator may still reach the store, or may run an
//! earlier release.

use std::collections::BTreeSet;
use std::time::Duration;

use api::pb;
use api::protocol::command::Command;
use api::records::KIND_ENDPOINT;
use queue::News;
use serde::de::IgnoredAny;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Request, Status};

use super::{ASYNCHRONOUS, with_word};
use crate::leader::leadership::Leadership;
use crate::rpc::forward::Forwarder;
use crate::rpc::status::leadership_lost;

const INTERVAL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);
/// An unacknowledged report is sent again after this time.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Sends reports until the future is dropped.
pub(crate) async fn send(forwarder: Forwarder) {
    let mut news = News::subscribe();
    // Start by reporting all queues (the empty folder name), since this coordinator may have been
    // killed between accepting a request and reporting it.
    let (mut folders, mut sent) = (BTreeSet::from([String::new()]), Instant::now());
    let mut pause = INTERVAL;

    loop {
        while let Ok(received) = timeout_at(sent + pause, news.recv()).await {
            match received {
                Ok(News::Stored(folder, _)) => folders.insert(folder),
                Ok(News::Reported(_)) => continue,
                Err(RecvError::Lagged(_)) => folders.insert(String::new()),
                Err(RecvError::Closed) => return,
            };
            pause = PAUSE;
            if sent.elapsed() >= pause {
                break;
            }
        }

        let has_queues = || {
            let records = forwarder.raft.records();
            !with_word::<IgnoredAny>(&records, KIND_ENDPOINT, ASYNCHRONOUS).is_empty()
        };
        let is_needed = forwarder.raft.members().has_peers()
            && (folders.iter().any(|folder| !folder.is_empty()) || has_queues());

        // After a failure, the folders stay for the next report.
        if is_needed && matches!(timeout(ANSWER_WAIT, tell(&forwarder, &folders)).await, Ok(Ok(())))
        {
            folders.clear();
        }
        (sent, pause) = (Instant::now(), INTERVAL);
    }
}

async fn tell(forwarder: &Forwarder, folders: &BTreeSet<String>) -> Result<(), Status> {
    let command = Command::Queued { node: forwarder.peers.node, folders: folders.clone() };
    let request = Request::new(pb::ExecuteRequest {
        request_id: "queued".into(),
        command_json: serde_json::to_vec(&command).unwrap_or_default(),
        user: Some(String::new()),
    });

    // A leader already knows its own requests, and its successor lists them. It only has to confirm
    // that it still leads.
    let raft = forwarder.raft.clone();
    let here = move |_: Leadership, _: pb::ExecuteRequest| async move {
        raft.confirm().await.map(|()| pb::ExecuteReply::default()).map_err(|_| leadership_lost())
    };
    forwarder.answer(request, here, async |mut rpc, r| rpc.execute(r).await).await.map(drop)
}
