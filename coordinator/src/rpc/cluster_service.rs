//! The gRPC service for clients. Every coordinator answers, and forwards the calls to the leader if
//! necessary.

use std::pin::Pin;
use std::sync::Arc;

use api::pb::cluster_client::ClusterClient;
use api::pb::cluster_server::Cluster;
use api::protocol::command::Command;
use api::records::{KIND_ENDPOINT, KIND_JOB, ReplicasSpec};
use api::units::Span;
use api::{Generation, JobSpec, pb};
use futures::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::http::HttpAddress;
use crate::leader::commands::Commands;
use crate::leader::leadership::Leadership;
use crate::logs::log_stream::LogSources;
use crate::rpc::changes::changes;
use crate::rpc::event_stream::watch;
use crate::rpc::former;
use crate::rpc::forward::Forwarder;

/// The service.
pub(crate) struct ClusterService {
    pub(crate) forwarder: Forwarder,
    pub(crate) commands: Commands,
    pub(crate) logs: LogSources,
    pub(crate) http: HttpAddress,
}

type Reply<T> = Result<Response<T>, Status>;
type Items<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Cluster for ClusterService {
    type ChangesStream = Items<pb::ChangesReply>;
    type LogsStream = Items<pb::LogLine>;
    type MetricsStream = Items<pb::MetricsFrame>;
    type WatchStream = Items<pb::JobEvent>;

    async fn execute(
        &self,
        request: Request<pb::ExecuteRequest>,
    ) -> Result<Response<pb::ExecuteReply>, Status> {
        if request.get_ref().user.is_none() {
            return former::translate(self, request).await;
        }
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

    async fn metrics(&self, request: Request<pb::MetricsRequest>) -> Reply<Self::MetricsStream> {
        let here = async |leadership, request| {
            let store = self.logs.store.clone();
            let frames =
                super::metrics::answer(&self.commands, leadership, store, &request).await?;
            Ok(Box::pin(frames) as Items<_>)
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.metrics(request).await?.map(|frames| Box::pin(frames) as Items<_>))
        };
        self.forwarder.answer(request, here, there).await
    }

    async fn log_points(
        &self,
        request: Request<pb::LogPointsRequest>,
    ) -> Reply<pb::LogPointsReply> {
        let here = async |leadership: Leadership, request| leadership.journal.append(request).await;
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.log_points(r).await).await
    }

    async fn features(&self, request: Request<pb::FeaturesRequest>) -> Reply<pb::ExecuteReply> {
        let here = crate::features::answer_call;
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.features(r).await).await
    }

    async fn changes(&self, request: Request<pb::ChangesRequest>) -> Reply<Self::ChangesStream> {
        let here = async |leadership: Leadership, request| {
            let (raft, index) = (self.commands.raft.clone(), self.commands.index.clone());
            Ok(Box::pin(changes(raft, index, leadership.over, request)?) as Items<_>)
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.changes(request).await?.map(|changes| Box::pin(changes) as Items<_>))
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

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> Reply<pb::Record> {
        let pb::SubmitRequest { request_id, spec_json } = request.into_inner();
        former::one(self, KIND_JOB, Some(request_id), former::submit::<JobSpec>(&spec_json)?).await
    }

    async fn deploy(&self, request: Request<pb::DeployRequest>) -> Reply<pb::Record> {
        let pb::DeployRequest { request_id, spec_json } = request.into_inner();
        let command = former::submit::<ReplicasSpec>(&spec_json)?;
        former::one(self, KIND_ENDPOINT, Some(request_id), command).await
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> Reply<pb::Record> {
        let pb::GetRequest { kind, id } = request.into_inner();
        former::one(self, &kind, None, Command::Get { kind: kind.clone(), id }).await
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListReply> {
        let pb::ListRequest { kind, id_prefix } = request.into_inner();
        let command = Command::List { kind: kind.clone(), id_prefix };
        let found: Vec<_> = former::execute(self, None, command).await?;
        let records = found.into_iter().map(|one| former::record(&kind, one)).collect();
        Ok(Response::new(pb::ListReply { records }))
    }

    async fn stop(&self, request: Request<pb::StopRequest>) -> Reply<pb::Record> {
        let pb::StopRequest { request_id, kind, name } = request.into_inner();
        former::one(self, &kind, Some(request_id), Command::Stop { kind: kind.clone(), name }).await
    }

    async fn resume(&self, request: Request<pb::ResumeRequest>) -> Reply<pb::Record> {
        let pb::ResumeRequest { request_id, name } = request.into_inner();
        former::one(self, KIND_JOB, Some(request_id), Command::Resume { name, spec: None }).await
    }

    async fn workers(&self, _: Request<pb::WorkersRequest>) -> Reply<pb::WorkersReply> {
        let views: Vec<_> = former::execute(self, None, Command::Workers).await?;
        let workers_json = views.iter().map(former::worker_json).collect();
        Ok(Response::new(pb::WorkersReply { workers_json }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> Reply<pb::DrainReply> {
        let pb::DrainRequest { worker, deadline_ms } = request.into_inner();
        let (worker, deadline) = (former::worker(&worker)?, deadline_ms.map(Span::millis));
        let view = former::execute(self, None, Command::Drain { worker, deadline }).await?;
        Ok(Response::new(pb::DrainReply { worker_json: former::worker_json(&view) }))
    }

    async fn undrain(&self, request: Request<pb::UndrainRequest>) -> Reply<pb::DrainReply> {
        let worker = former::worker(&request.get_ref().worker)?;
        let view = former::execute(self, None, Command::Undrain { worker }).await?;
        Ok(Response::new(pb::DrainReply { worker_json: former::worker_json(&view) }))
    }

    async fn flight(&self, request: Request<pb::FlightRequest>) -> Reply<pb::FlightReply> {
        let pb::FlightRequest { job, generation, stacks } = request.into_inner();
        let command = Command::Flight { job, generation: generation.map(Generation), stacks };
        let report: serde_json::Value = former::execute(self, None, command).await?;
        Ok(Response::new(pb::FlightReply { json: report.to_string().into_bytes() }))
    }
}
