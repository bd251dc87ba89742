//! Logs whether this coordinator is ready, or what it is waiting for.

use std::net::SocketAddr;
use std::time::Duration;

use api::config::CoordinatorSection;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::info;

use crate::raft_node::RaftStatus;

/// A normal election finishes within this time, so a shorter wait is not logged.
const ELECTION_ALLOWANCE: Duration = Duration::from_secs(3);

/// Logs a line whenever the coordinator learns of a leader, or has been without a leader for a
/// while. Returns when the Raft node stops.
pub(crate) async fn log_readiness(
    mut status: watch::Receiver<RaftStatus>,
    section: CoordinatorSection,
    address: SocketAddr,
) {
    let node = section.node;
    let is_ready = |status: &RaftStatus| status.leader.is_some() && status.has_caught_up;
    loop {
        if timeout(ELECTION_ALLOWANCE, status.wait_for(is_ready)).await.is_err() {
            let wait_reason = describe_wait(&status.borrow(), &section);
            info!(target: "status", "coordinator {node} is waiting for {wait_reason}");
        }

        let Ok(Some(leader)) = status.wait_for(is_ready).await.map(|status| status.leader) else {
            return;
        };
        info!(target: "status", "coordinator {node} is ready at {address}; the leader is {leader}");

        if status.wait_for(|status| status.leader != Some(leader)).await.is_err() {
            return;
        }
    }
}

fn describe_wait(status: &RaftStatus, section: &CoordinatorSection) -> String {
    if let Some(leader) = status.leader {
        return format!("the records of the leader, {leader}");
    }
    if section.join && status.voters == 0 {
        return "`cluster coordinator add`".to_owned();
    }

    let addresses: Vec<String> = section.addresses().iter().map(ToString::to_string).collect();
    format!(
        "a leader: {} of {} coordinators must reach each other; coordinator.members has {}",
        status.voters / 2 + 1,
        status.voters,
        addresses.join(", ")
    )
}
