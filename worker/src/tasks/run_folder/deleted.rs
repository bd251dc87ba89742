//! Removes the folders of deleted commands and endpoints. The worker polls the leader about the
//! folders it has, so it need not have been connected at the time of the deletion.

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

/// How often to query a folder that was used within [`RECENT_USE_WINDOW`].
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RECENT_USE_WINDOW: Duration = Duration::from_secs(600);
/// Older folders are queried only once in this many rounds, to keep an idle cluster quiet.
const FULL_SCAN_ROUNDS: u64 = 15;

/// Polls for as long as the worker is connected to this leader. Calls `on_finished` for finished or
/// deleted commands.
pub(crate) async fn clean_up_deleted(
    folders: Arc<RunFolders>,
    leader: Channel,
    token: Secret,
    on_finished: impl Fn(&Name),
) {
    let mut leader = ClusterClient::new(leader);
    for round in 0..u64::MAX {
        for (id, age) in folders.unused_folders() {
            let is_due = age < RECENT_USE_WINDOW || round % FULL_SCAN_ROUNDS == 0;
            if !is_due {
                continue;
            }

            let lookup = look_up_workload(&mut leader, &token, &id).await;
            let is_deleted = matches!(lookup, WorkloadLookup::Deleted);
            if is_deleted
                || matches!(lookup, WorkloadLookup::Found(status) if status.phase.is_terminal())
            {
                on_finished(&id);
            }
            if is_deleted {
                let folders = Arc::clone(&folders);
                drop(tokio::task::spawn_blocking(move || folders.purge_deleted(&id)).await);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The leader's response about a workload.
pub(super) enum WorkloadLookup {
    NoResponse,
    Found(WorkloadStatus),
    Deleted,
}

/// The part of a workload's status that every worker may read.
#[derive(Deserialize)]
pub(super) struct WorkloadStatus {
    pub(super) phase: Phase,
    pub(super) submitted_ms: u64,
}

pub(super) async fn look_up_workload(
    leader: &mut ClusterClient<Channel>,
    token: &Secret,
    id: &Name,
) -> WorkloadLookup {
    for kind in [KIND_COMMAND, KIND_REPLICAS] {
        let command = Command::Get { kind: kind.to_owned(), id: format!("@{id}") };
        let (Ok(request_id), Ok(command_json)) = (random_hex::<16>(), serde_json::to_vec(&command))
        else {
            return WorkloadLookup::NoResponse;
        };

        let mut request = Request::new(ExecuteRequest { request_id, command_json, user: None });
        if let Some(token) = token_metadata(token) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }

        match leader.execute(request).await {
            Err(status) if status.code() == Code::NotFound => {}
            Err(_) => return WorkloadLookup::NoResponse,
            Ok(reply) => {
                let response: Value =
                    serde_json::from_slice(&reply.get_ref().json).unwrap_or_default();
                let status = WorkloadStatus::deserialize(&response["record"]["status"]);
                return status.map_or(WorkloadLookup::NoResponse, WorkloadLookup::Found);
            }
        }
    }
    WorkloadLookup::Deleted
}
