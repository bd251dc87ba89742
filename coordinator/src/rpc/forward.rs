//! Forwards calls to the leader. If there is no leader, a call waits for an election, as long as a
//! majority of coordinators is reachable.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use api::NodeId;
use api::caller::Caller;
use api::pb::cluster_client::ClusterClient;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::leader::leadership::{Leadership, Leaderships};
use crate::raft_node::RaftHandle;
use crate::rpc::peers::{FORWARDED_KEY, Peers};

const ELECTION_WAIT: Duration = Duration::from_secs(5);
const MEMBERS_POLL: Duration = Duration::from_millis(500);

/// Routes each call to the leader, which may be this coordinator.
#[derive(Clone)]
pub(crate) struct Forwarder {
    pub(crate) leaderships: Leaderships,
    pub(crate) peers: Arc<Peers>,
    pub(crate) raft: RaftHandle,
}

/// Where a call is handled.
enum Route {
    Here(Leadership),
    There(NodeId, ClusterClient<Channel>),
}

impl Forwarder {
    /// Calls `handle_locally` if this coordinator is the leader, and otherwise `forward` with a
    /// client for the leader.
    pub(crate) async fn answer<Q, A, Here, There>(
        &self,
        request: Request<Q>,
        here: impl FnOnce(Leadership, Q) -> Here,
        there: impl FnOnce(ClusterClient<Channel>, Request<Q>) -> There,
    ) -> Result<Response<A>, Status>
    where
        Here: Future<Output = Result<A, Status>>,
        There: Future<Output = Result<Response<A>, Status>>,
    {
        let was_forwarded = request.metadata().contains_key(FORWARDED_KEY);
        // The coordinator's own requests have no caller.
        let caller = request.extensions().get::<Caller>().cloned();
        let request = request.into_inner();

        match self.route(was_forwarded).await? {
            Route::Here(leadership) => here(leadership, request).await.map(Response::new),
            Route::There(leader, rpc) => {
                let mut request = self.peers.forwarded(request);
                caller.iter().for_each(|caller| caller.attach(request.metadata_mut()));
                self.wait_for(leader, there(rpc, request)).await
            }
        }
    }

    async fn route(&self, was_forwarded: bool) -> Result<Route, Status> {
        let mut leaderships = self.leaderships.clone();
        let mut status = self.raft.watch_status();
        let found = async {
            loop {
                if let Some(leadership) = leaderships.borrow_and_update().clone() {
                    return Ok(Route::Here(leadership));
                }

                let leader = status.borrow_and_update().leader;
                if let Some(leader) = leader.filter(|leader| *leader != self.peers.node) {
                    if was_forwarded {
                        return Err(Status::unavailable("the leader has changed: try again"));
                    }
                    return Ok(Route::There(leader, self.peers.client(leader)?));
                }

                let changed = tokio::select! {
                    changed = leaderships.changed() => changed,
                    changed = status.changed() => changed,
                };
                if changed.is_err() {
                    return Err(Status::unavailable("this coordinator is stopping: try again"));
                }
            }
        };

        tokio::select! {
            biased;
            route = found => route,
            status = self.no_leader() => Err(status),
        }
    }

    /// Waits for the leader's response. If the leader is lost, returns a retryable error as soon as
    /// the leader changes, or fails immediately if no election is possible.
    async fn wait_for<A>(
        &self,
        leader: NodeId,
        answer: impl Future<Output = Result<Response<A>, Status>>,
    ) -> Result<Response<A>, Status> {
        let mut status = self.raft.watch_status();
        let mut replaced = std::pin::pin!(status.wait_for(|now| now.leader != Some(leader)));
        let changed = || Status::unavailable("the leader was lost: try again");

        tokio::select! {
            biased;
            answer = answer => match answer {
                // A status with a source is a local transport error, not the leader's response.
                Err(status) if status.source().is_some() => {}
                answer => return answer,
            },
            _ = &mut replaced => return Err(changed()),
        }

        tokio::select! {
            biased;
            _ = replaced => Err(changed()),
            status = self.no_leader() => Err(status),
        }
    }

    /// Returns the reason why there is no leader: immediately if no majority is reachable, and
    /// otherwise after `ELECTION_TIMEOUT`.
    async fn no_leader(&self) -> Status {
        let until = Instant::now() + ELECTION_WAIT;
        while Instant::now() < until {
            if let Err(status) = self.peers.find_majority().await {
                return status;
            }
            sleep(MEMBERS_POLL).await;
        }
        Status::unavailable("the coordinators have not elected a leader yet: try again")
    }
}
