//! The gRPC service for clients. Every coordinator answers, and forwards the calls to the leader if
//! necessary.

use std::pin::Pin;
use std::sync::Arc;

use api::pb;
use api::pb::cluster_client::ClusterClient;
use api::pb::cluster_server::Cluster;
use futures::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::http::HttpAddress;
use crate::leader::commands::Commands;
use crate::logs::log_stream::LogSources;
use crate::rpc::event_stream::watch;
use crate::rpc::forward::Forwarder;

/// The service.
pub(crate) struct ClusterService {
    pub(crate) forwarder: Forwarder,
    pub(crate) commands: Commands,
    pub(crate) logs: LogSources,
    pub(crate) http: HttpAddress,
}

type Items<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Cluster for ClusterService {
    type LogsStream = Items<pb::LogLine>;
    type WatchStream = Items<pb::JobEvent>;

    async fn execute(
        &self,
        request: Request<pb::ExecuteRequest>,
    ) -> Result<Response<pb::ExecuteReply>, Status> {
        let here = |leadership, request| self.commands.execute(leadership, request);
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.execute(r).await).await
    }

    async fn logs(
        &self,
        request: Request<pb::LogsRequest>,
    ) -> Result<Response<Items<pb::LogLine>>, Status> {
        let here = async |leadership, request| {
            let lines = self.logs.clone().open(&leadership, &request)?;
            Ok(Box::pin(ReceiverStream::new(lines)) as Items<_>)
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.logs(request).await?.map(|lines| Box::pin(lines) as Items<_>))
        };
        self.forwarder.answer(request, here, there).await
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Items<pb::JobEvent>>, Status> {
        let here = async |leadership, request: pb::WatchRequest| {
            let events = watch(&leadership, || self.logs.raft.records(), &request.job)?;
            Ok(Box::pin(ReceiverStream::new(events)) as Items<_>)
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.watch(request).await?.map(|events| Box::pin(events) as Items<_>))
        };
        self.forwarder.answer(request, here, there).await
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusReply>, Status> {
        let peers: &Arc<_> = &self.forwarder.peers;
        let answering = match request.get_ref().ask_members {
            true => peers.answering().await,
            false => Vec::new(),
        };
        let status = self.forwarder.raft.status();
        let members = peers.members.iter().map(|member| pb::Member {
            node: member.node.0,
            address: member.address.to_string(),
            answers: answering.contains(&member.node),
        });
        Ok(Response::new(pb::StatusReply {
            node: status.node.0,
            leader: status.leader.map_or(0, |leader| leader.0),
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            members: members.collect(),
            http: self.http.get().map(ToString::to_string).unwrap_or_default(),
        }))
    }
}
