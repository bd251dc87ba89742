//! Forwards calls to the leader. If there is none, it waits for an election as long as a majority of the
//! coordinators answers.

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

/// Longest time to wait for an election.
const ELECTION_WAIT: Duration = Duration::from_secs(5);
/// Time between two checks of the other coordinators.
const MEMBERS_POLL: Duration = Duration::from_millis(500);

/// Answers calls or forwards them.
#[derive(Clone)]
pub(crate) struct Forwarder {
    pub(crate) leaderships: Leaderships,
    pub(crate) peers: Arc<Peers>,
    pub(crate) raft: RaftHandle,
}

/// The coordinator that answers a call.
enum Route {
    Here(Leadership),
    There(NodeId, ClusterClient<Channel>),
}

impl Forwarder {
    /// Answers a request with `here` if this coordinator leads, and otherwise forwards it with `there`.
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
        // The coordinator's own requests have none.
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
            found = found => found,
            status = self.no_leader() => Err(status),
        }
    }

    /// Waits for the answer of the leader. If the leader is lost, the client tries again as soon as there is a
    /// new one, and gets an error at once if there can be none.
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
                // The error is local, and not an answer of the leader.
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

    /// Returns why there is no leader: at once if no majority answers, else after `ELECTION_WAIT`.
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
