//! Reports the gateway's request load on autoscaled variants to the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use api::protocol::command::Command;
use api::spec::serving::Demand;
use api::{Name, pb};
use gateway::Demands;
use tokio::time::{sleep, timeout};
use tonic::{Request, Status};

use crate::leader::leadership::Leadership;
use crate::rpc::forward::Forwarder;

/// Reports are repeated, because the leader forgets old ones and a new leader has none.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
/// After this time, newer numbers are sent instead.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// Sends reports until the future is dropped. Nothing is sent while there are no requests.
pub(crate) async fn report(demands: Demands, forwarder: Forwarder) {
    loop {
        let all = demands.take();
        if all.is_empty() {
            demands.urgent().await;
        } else if let Ok(Ok(())) = timeout(ANSWER_WAIT, send(&forwarder, all)).await {
            let _ = timeout(INTERVAL, demands.urgent()).await;
        } else {
            sleep(RETRY).await;
        }
    }
}

async fn send(forwarder: &Forwarder, demands: BTreeMap<Name, Demand>) -> Result<(), Status> {
    let source = format!("gateway {}", forwarder.peers.node);
    let command = Command::Demand { source: source.clone(), demands: demands.clone() };
    let request = Request::new(pb::ExecuteRequest {
        request_id: "demand".into(),
        command_json: serde_json::to_vec(&command).unwrap_or_default(),
        user: Some(String::new()),
    });

    let here = async |leadership: Leadership, _| {
        leadership.demand(source, demands).await.map(|()| pb::ExecuteReply::default())
    };
    forwarder.answer(request, here, async |mut rpc, r| rpc.execute(r).await).await.map(drop)
}
