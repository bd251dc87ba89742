//! Frees the folders of commands and endpoints that were deleted. The worker asks the leader about those that it keeps, so
//! it does not matter whether it was connected at the time.

use std::sync::Arc;
use std::time::Duration;

use api::pb::ExecuteRequest;
use api::pb::cluster_client::ClusterClient;
use api::protocol::command::Command;
use api::protocol::connect::{TOKEN_KEY, token_metadata};
use api::random::random_hex;
use api::records::{KIND_REPLICAS, Phase};
use api::spec::command::KIND_COMMAND;
use api::{Name, Secret};
use serde::Deserialize;
use serde_json::Value;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::RunFolders;

/// How often to ask about a folder that was used within [`RECENT`].
const INTERVAL: Duration = Duration::from_secs(2);
const RECENT: Duration = Duration::from_secs(600);
/// The others are included once in so many times, because an idle cluster should be quiet.
const ROUNDS: u64 = 15;

/// Runs for as long as the worker is connected to this leader. `ended` hears of the commands that have ended.
pub(crate) async fn free_deleted(
    folders: Arc<RunFolders>,
    leader: Channel,
    token: Secret,
    ended: impl Fn(&Name),
) {
    let mut leader = ClusterClient::new(leader);
    for round in 0_u64.. {
        for (id, age) in folders.unused() {
            let is_due = age < RECENT || round % ROUNDS == 0;
            if !is_due {
                continue;
            }
            let found = look_up(&mut leader, &token, &id).await;
            let is_deleted = matches!(found, Lookup::Deleted);
            if is_deleted || matches!(found, Lookup::Found(status) if status.phase.is_terminal()) {
                ended(&id);
            }
            if is_deleted {
                let folders = Arc::clone(&folders);
                drop(tokio::task::spawn_blocking(move || folders.forget(&id)).await);
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What the leader says about a workload.
pub(super) enum Lookup {
    Unanswered,
    Found(Status),
    Deleted,
}

/// The part of a workload's status that every worker may read.
#[derive(Deserialize)]
pub(super) struct Status {
    pub(super) phase: Phase,
    /// Leaders of earlier releases may leave it out.
    #[serde(default)]
    pub(super) submitted_ms: u64,
}

pub(super) async fn look_up(
    leader: &mut ClusterClient<Channel>,
    token: &Secret,
    id: &Name,
) -> Lookup {
    for kind in [KIND_COMMAND, KIND_REPLICAS] {
        let command = Command::Get { kind: kind.to_owned(), id: format!("@{id}") };
        let (Ok(request_id), Ok(command_json)) = (random_hex::<16>(), serde_json::to_vec(&command))
        else {
            return Lookup::Unanswered;
        };
        let mut request = Request::new(ExecuteRequest { request_id, command_json, user: None });
        if let Some(token) = token_metadata(token) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        match leader.execute(request).await {
            Err(status) if status.code() == Code::NotFound => {}
            Err(_) => return Lookup::Unanswered,
            Ok(reply) => {
                let listed: Value =
                    serde_json::from_slice(&reply.get_ref().json).unwrap_or_default();
                let status = Status::deserialize(&listed["record"]["status"]);
                return status.map_or(Lookup::Unanswered, Lookup::Found);
            }
        }
    }
    Lookup::Deleted
}
