//! Reports the gateway's request load on autoscaled variants to the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use api::protocol::command::Command;
use api::spec::serving::RequestLoad;
use api::{Name, pb};
use gateway::DemandTracker;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use crate::leader::leadership::LeaderHandle;
use crate::rpc::forward::LeaderForwarder;

/// Reports are repeated at this interval, because they expire on the leader and are lost in a
/// leader change.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// If the leader does not respond within this time, the report is abandoned and a fresh one is
/// sent.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends reports until the future is dropped. Nothing is sent while there are no requests.
pub(crate) async fn report_loop(demand_tracker: DemandTracker, forwarder: LeaderForwarder) {
    loop {
        let snapshot = demand_tracker.take_report();
        if snapshot.is_empty() {
            demand_tracker.wait_until_urgent().await;
        } else if let Ok(Ok(())) = timeout(RESPONSE_TIMEOUT, send(&forwarder, snapshot)).await {
            let _ = timeout(REPORT_INTERVAL, demand_tracker.wait_until_urgent()).await;
        } else {
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn send(
    forwarder: &LeaderForwarder,
    demands: BTreeMap<Name, RequestLoad>,
) -> Result<(), Status> {
    let source = format!("gateway {}", forwarder.peers.node);
    let command = Command::Demand { source: source.clone(), demands: demands.clone() };
    let request = Request::new(pb::ExecuteRequest {
        request_id: "demand".into(),
        command_json: serde_json::to_vec(&command).unwrap_or_default(),
        user: Some(String::new()),
    });

    let handle_locally = async |leadership: LeaderHandle, _| {
        leadership.report_demand(source, demands).await.map(|()| pb::ExecuteReply::default())
    };
    forwarder
        .route_to_leader(request, handle_locally, async |mut rpc, forwarded_request| {
            rpc.execute(forwarded_request).await
        })
        .await
        .map(drop)
}
