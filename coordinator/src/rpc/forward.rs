//! Forwards calls to the leader. If there is no leader, a call waits for an election, as long as a
//! majority of coordinators is reachable.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use api::NodeId;
use api::caller::Caller;
use api::pb::cluster_client::ClusterClient;
use api::protocol::connect::NO_MAJORITY_KEY;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::leader::leadership::{LeaderHandle, LeaderHandleWatch};
use crate::raft_node::RaftHandle;
use crate::rpc::peers::{FORWARDED_KEY, PeerClients};
use crate::rpc::status::mark_busy;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Routes each call to the leader, which may be this coordinator.
#[derive(Clone)]
pub(crate) struct LeaderForwarder {
    pub(crate) leaderships: LeaderHandleWatch,
    pub(crate) peers: Arc<PeerClients>,
    pub(crate) raft: RaftHandle,
}

/// Where a call is handled.
enum Route {
    Local(LeaderHandle),
    Remote(NodeId, ClusterClient<Channel>),
}

impl LeaderForwarder {
    /// Calls `handle_locally` if this coordinator is the leader, and otherwise `forward` with a
    /// client for the leader.
    pub(crate) async fn route_to_leader<Req, Resp, LocalFuture, RemoteFuture>(
        &self,
        request: Request<Req>,
        handle_locally: impl FnOnce(LeaderHandle, Req) -> LocalFuture,
        forward: impl FnOnce(ClusterClient<Channel>, Request<Req>) -> RemoteFuture,
    ) -> Result<Response<Resp>, Status>
    where
        LocalFuture: Future<Output = Result<Resp, Status>>,
        RemoteFuture: Future<Output = Result<Response<Resp>, Status>>,
    {
        let was_forwarded = request.metadata().contains_key(FORWARDED_KEY);
        // The coordinator's own requests have no caller.
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();

        match self.route(was_forwarded).await? {
            Route::Local(leadership) => {
                handle_locally(leadership, request).await.map(Response::new)
            }
            Route::Remote(leader, rpc) => {
                let mut request = self.peers.forwarded_request(request);
                caller.iter().for_each(|caller| caller.write_to_metadata(request.metadata_mut()));
                self.await_leader_response(leader, forward(rpc, request)).await
            }
        }
    }

    async fn route(&self, was_forwarded: bool) -> Result<Route, Status> {
        let mut leaderships = self.leaderships.clone();
        let mut status = self.raft.watch_status();
        let find_route = async {
            loop {
                if let Some(leadership) = leaderships.borrow_and_update().clone() {
                    return Ok(Route::Local(leadership));
                }

                let leader = status.borrow_and_update().leader;
                if let Some(leader) = leader.filter(|leader| *leader != self.peers.node) {
                    // Forward a call at most once, so that it cannot loop between coordinators.
                    if was_forwarded {
                        let status = Status::unavailable("the leader has changed: try again");
                        return Err(mark_busy(status));
                    }
                    return Ok(Route::Remote(leader, self.peers.client(leader)?));
                }

                let result = tokio::select! {
                    result = leaderships.changed() => result,
                    result = status.changed() => result,
                };
                if result.is_err() {
                    return Err(Status::unavailable("this coordinator is stopping: try again"));
                }
            }
        };

        tokio::select! {
            biased;
            route = find_route => route,
            status = self.no_leader_error() => Err(status),
        }
    }

    /// Waits for the leader's response. If the leader is lost, returns a retryable error as soon as
    /// the leader changes, or fails immediately if no election is possible.
    async fn await_leader_response<Resp>(
        &self,
        leader: NodeId,
        response: impl Future<Output = Result<Response<Resp>, Status>>,
    ) -> Result<Response<Resp>, Status> {
        let mut status = self.raft.watch_status();
        let mut leader_changed =
            std::pin::pin!(status.wait_for(|current| current.leader != Some(leader)));
        let leader_lost_error = || mark_busy(Status::unavailable("the leader was lost: try again"));

        tokio::select! {
            biased;
            response = response => match response {
                // A status with a source is a local transport error, not the leader's response.
                Err(status) if status.source().is_some() => {}
                response => return response,
            },
            _ = &mut leader_changed => return Err(leader_lost_error()),
        }

        tokio::select! {
            biased;
            _ = leader_changed => Err(leader_lost_error()),
            status = self.no_leader_error() => Err(status),
        }
    }

    /// Returns the reason why there is no leader: immediately if no majority is reachable, and
    /// otherwise after `ELECTION_TIMEOUT`.
    async fn no_leader_error(&self) -> Status {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while Instant::now() < deadline {
            if let Err(status) = self.peers.check_majority().await {
                // The peers may be slow rather than down. Only the client can tell.
                return match status.metadata().contains_key(NO_MAJORITY_KEY) {
                    true => mark_busy(status),
                    false => status,
                };
            }
            sleep(MAJORITY_POLL_INTERVAL).await;
        }
        mark_busy(Status::unavailable("the coordinators have not elected a leader yet: try again"))
    }
}
