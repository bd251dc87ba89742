//! The gRPC service for clients. Every coordinator accepts calls, and forwards them to the leader
//! if necessary.

use std::sync::Arc;

use api::audit::Who;
use api::caller::{Caller, Proof, Role};
use api::pb::cluster_client::ClusterClient;
use api::pb::cluster_server::Cluster;
use api::protocol::command::Command;
use api::records::{KIND_ENDPOINT, KIND_JOB, ReplicasSpec};
use api::units::Span;
use api::{Generation, JobSpec, pb};
use coordinator_core::rights::{Action, Rights, project_of_workload};
use coordinator_core::{Refusal, full_name};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::http::HttpAddress;
use crate::leader::commands::Commands;
use crate::leader::leadership::Leadership;
use crate::logs::log_stream::LogSources;
use crate::rpc::changes::changes;
use crate::rpc::entrance::{Entrance, Items, caller};
use crate::rpc::event_stream::watch;
use crate::rpc::former;
use crate::rpc::forward::Forwarder;
use crate::rpc::reply::find_any;

/// Implements the `Cluster` gRPC service.
pub(crate) struct ClusterService {
    pub(crate) entrance: Entrance,
    pub(crate) forwarder: Forwarder,
    pub(crate) commands: Commands,
    pub(crate) logs: LogSources,
    pub(crate) hosts: Arc<super::hosts::Hosts>,
    pub(crate) http: HttpAddress,
}

type Reply<T> = Result<Response<T>, Status>;

impl ClusterService {
    fn administrator(&self, caller: &Caller, what: &str) -> Result<Rights, Status> {
        let rights = self.entrance.rights(caller, what)?;
        self.entrance.allow(&rights, &self.entrance.raft.records(), what, Action::Administer)?;
        Ok(rights)
    }

    /// Checks that a caller may read the workload with this name, and replaces the name by its id.
    fn workload(&self, caller: &Caller, what: &str, name: &mut String) -> Result<Rights, Status> {
        let rights = self.entrance.rights(caller, what)?;
        if !rights.is_administrator || !name.starts_with('@') {
            let named = (&[api::records::KIND_WORKLOAD][..], name.as_str());
            let key = self
                .entrance
                .find(&rights, what, named, |records| Ok(find_any(records, name)?.0))?;
            *name = format!("@{}", key.id);
        }
        Ok(rights)
    }

    /// Removes the points that the caller may not log. Returns the refusals, each with its run's
    /// index in the request.
    fn sift(
        &self,
        caller: &Caller,
        request: &mut pb::LogPointsRequest,
    ) -> Result<Vec<(u32, pb::Refusal)>, Status> {
        const WHAT: &str = "log-points";
        let (rights, records) = (self.entrance.rights(caller, WHAT)?, self.entrance.raft.records());

        let mut refusals = Vec::new();
        for (place, pb::RunPoints { run, points }) in (0..).zip(&mut request.runs) {
            let action = Action::Workload(Role::Member, run);
            let is_missing =
                || project_of_workload(&records, run).is_none() && records.sound().is_ok();
            let checked = match !rights.is_administrator && is_missing() {
                true => Err(Status::not_found(format!("no run `{run:.80}`"))),
                false => self.entrance.allow(&rights, &records, WHAT, action),
            };

            match checked {
                Ok(()) if caller.proof == Proof::Token => {}
                Ok(()) => {
                    let project = project_of_workload(&records, run).unwrap_or_default();
                    let who = Who { project, ..Who::from(&rights.caller) };
                    self.entrance.audit.counted(who, WHAT, &format!("run/{run}"));
                }
                Err(status) => {
                    points.clear();
                    let (code, message) = (status.code().into(), status.message().to_owned());
                    refusals.push((place, pb::Refusal { code, message }));
                }
            }
        }
        Ok(refusals)
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type ChangesStream = Items<pb::ChangesReply>;
    type LogsStream = Items<pb::LogLine>;
    type MetricsStream = Items<pb::MetricsFrame>;
    type ReadFeaturesStream = Items<pb::ExecuteReply>;
    type WatchStream = Items<pb::JobEvent>;

    async fn execute(&self, request: Request<pb::ExecuteRequest>) -> Reply<pb::ExecuteReply> {
        if request.get_ref().user.is_none() {
            return former::translate(self, request).await;
        }

        let caller = caller(&request)?;
        let here = |leadership, request| {
            self.commands.execute(&self.entrance, leadership, caller, request)
        };
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.execute(r).await).await
    }

    async fn logs(&self, request: Request<pb::LogsRequest>) -> Reply<Items<pb::LogLine>> {
        let caller = caller(&request)?;
        let here = async |leadership, mut request: pb::LogsRequest| {
            let rights = self.workload(&caller, "logs", &mut request.job)?;
            let lines = self.logs.clone().open(&leadership, &request)?;
            Ok(self.entrance.guard(rights, "logs", ReceiverStream::new(lines)))
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.logs(request).await?.map(|lines| Box::pin(lines) as Items<_>))
        };

        self.forwarder.answer(request, here, there).await
    }

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Reply<Items<pb::JobEvent>> {
        let caller = caller(&request)?;
        let here = async |leadership, mut request: pb::WatchRequest| {
            let rights = self.workload(&caller, "watch", &mut request.job)?;
            let events = watch(&leadership, || self.logs.raft.records(), &request.job)?;
            Ok(self.entrance.guard(rights, "watch", ReceiverStream::new(events)))
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.watch(request).await?.map(|events| Box::pin(events) as Items<_>))
        };

        self.forwarder.answer(request, here, there).await
    }

    async fn metrics(&self, request: Request<pb::MetricsRequest>) -> Reply<Self::MetricsStream> {
        let caller = caller(&request)?;
        let here = async |leadership, request| {
            let (store, rights) =
                (self.logs.store.clone(), self.entrance.rights(&caller, "metrics")?);
            let reader = super::metrics::Reader {
                commands: &self.commands,
                entrance: &self.entrance,
                rights,
            };
            let frames = super::metrics::answer(&reader, leadership, store, &request).await?;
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
        let caller = caller(&request)?;
        let here = async |leadership: Leadership, mut request: pb::LogPointsRequest| {
            let refusals = self.sift(&caller, &mut request)?;
            let mut reply = leadership.journal.append(request).await?;
            reply.refusals.extend(refusals);
            Ok(reply)
        };
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.log_points(r).await).await
    }

    async fn features(&self, request: Request<pb::FeaturesRequest>) -> Reply<pb::ExecuteReply> {
        let caller = caller(&request)?;
        let here = |leadership, request| {
            crate::features::answer_call(&self.entrance, &caller, leadership, request)
        };
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.features(r).await).await
    }

    async fn read_features(
        &self,
        request: Request<Streaming<pb::FeaturesRequest>>,
    ) -> Reply<Items<pb::ExecuteReply>> {
        let caller = caller(&request)?;
        let leadership = self.forwarder.leaderships.borrow().clone();
        // On an empty stream, the calling coordinator falls back to a unary call, which waits for
        // an election.
        let Some(leadership) = leadership else {
            return Ok(Response::new(Box::pin(futures::stream::empty())));
        };

        let rights = self.administrator(&caller, "features")?;
        let (entrance, requests) = (self.entrance.clone(), request.into_inner());
        let replies = crate::features::answer_stream(entrance, caller, leadership, requests);
        Ok(Response::new(self.entrance.guard(rights, "features", replies)))
    }

    async fn changes(&self, request: Request<pb::ChangesRequest>) -> Reply<Self::ChangesStream> {
        let caller = caller(&request)?;
        let here = async |leadership: Leadership, mut request: pb::ChangesRequest| {
            let (raft, index) = (self.commands.raft.clone(), self.commands.index.clone());
            let (rights, records) = (self.entrance.rights(&caller, "changes")?, raft.records());

            if let ([kind], Some(id)) = (&request.kinds[..], &mut request.id)
                && !api::Spec::KINDS.contains(&kind.as_str())
            {
                *id = match rights.id_of(&records, kind, id) {
                    // Watch the id that the record would get in the caller's project.
                    Err(Refusal::NotFound(_)) => full_name::of(kind, id, rights.project()),
                    Ok(found) if found.contains(full_name::MARK) => found,
                    found => found.map(|_| id.clone()).map_err(super::status::refused)?,
                };
            }

            for (kind, id) in request.kinds.iter().zip(request.id.iter().cycle()) {
                if !rights.is_administrator && records.get(kind, id).is_some() {
                    self.entrance.allow(
                        &rights,
                        &records,
                        "changes",
                        Action::Record(Role::Viewer, kind, id),
                    )?;
                }
            }

            let changes = changes(raft, index, leadership.over, rights.clone(), request)?;
            Ok(self.entrance.guard(rights, "changes", changes))
        };
        let there = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.changes(request).await?.map(|changes| Box::pin(changes) as Items<_>))
        };

        self.forwarder.answer(request, here, there).await
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Reply<pb::StatusReply> {
        // Ignore the project: clients use this call to connect, even to a coordinator that does not
        // know the projects yet.
        let caller = Caller { project: String::new(), ..caller(&request)? };
        let rights = self.entrance.rights(&caller, "status")?;

        let (mut hosts_json, mut open_buckets, mut buckets_error) =
            (Vec::new(), Vec::new(), String::new());
        if request.get_ref().ask_hosts && rights.is_administrator {
            let records = self.entrance.raft.records();
            (hosts_json, (open_buckets, buckets_error)) = tokio::join!(
                self.hosts.examine(&records),
                self.hosts.open_buckets(Arc::clone(&records))
            );
        }

        let peers: &Arc<_> = &self.forwarder.peers;
        let answering = match request.get_ref().ask_members {
            true => peers.answering().await,
            false => Vec::new(),
        };

        let status = self.forwarder.raft.status();
        let (group, needed) = (peers.raft.members(), peers.raft.records().head().needed);
        let members = group.seats.iter().map(|member| pb::Member {
            node: member.node.0,
            address: member.address.to_string(),
            answers: answering.contains(&member.node),
            is_joining: !member.votes,
        });

        Ok(Response::new(pb::StatusReply {
            node: status.node.0,
            leader: status.leader.map_or(0, |leader| leader.0),
            term: status.term,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            members: members.collect(),
            http: self.http.get().map(ToString::to_string).unwrap_or_default(),
            cluster_id: peers.cluster_id.clone(),
            changes: group.changes,
            origin: group.origin.clone(),
            has_archive: self.commands.index.position() >= needed,
            time_ms: api::now_ms(),
            hosts_json,
            open_buckets,
            buckets_error,
            token_id: match caller.proof {
                Proof::Token => crate::token_file::id_in_file(&self.commands.token_file),
                _ => String::new(),
            },
        }))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Reply<pb::ChangeMembersReply> {
        const WHAT: &str = "change-members";
        let caller = caller(&request)?;
        let here = async |leadership: Leadership, request: pb::ChangeMembersRequest| {
            let rights = self.administrator(&caller, WHAT)?;
            let note = |step: &str| self.entrance.audit.changed(&rights.caller, WHAT, step);
            let (peers, store) = (&self.forwarder.peers, &self.logs.store);
            super::members::change(peers, store, &leadership, request, note).await
        };
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.change_members(r).await).await
    }

    async fn backup(&self, request: Request<pb::BackupRequest>) -> Reply<pb::BackupReply> {
        let caller = caller(&request)?;
        let here = async |_: Leadership, _: pb::BackupRequest| {
            let rights = self.administrator(&caller, "backup")?;
            self.entrance.audit.counted(&rights.caller, "backup", "");
            super::members::backup(&self.forwarder.raft).await
        };
        self.forwarder.answer(request, here, async |mut rpc, r| rpc.backup(r).await).await
    }

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> Reply<pb::Record> {
        let (call, pb::SubmitRequest { request_id, spec_json }) = former::called(self, request)?;
        former::one(call, KIND_JOB, Some(request_id), former::submit::<JobSpec>(&spec_json)?).await
    }

    async fn deploy(&self, request: Request<pb::DeployRequest>) -> Reply<pb::Record> {
        let (call, pb::DeployRequest { request_id, spec_json }) = former::called(self, request)?;
        let command = former::submit::<ReplicasSpec>(&spec_json)?;
        former::one(call, KIND_ENDPOINT, Some(request_id), command).await
    }

    async fn get(&self, request: Request<pb::GetRequest>) -> Reply<pb::Record> {
        let (call, pb::GetRequest { kind, id }) = former::called(self, request)?;
        former::one(call, &kind, None, Command::Get { kind: kind.clone(), id }).await
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListReply> {
        let (call, pb::ListRequest { kind, id_prefix }) = former::called(self, request)?;
        let command = Command::List { kind: kind.clone(), id_prefix };
        let found: Vec<_> = former::execute(call, None, command).await?;
        let records = found.into_iter().map(|one| former::record(&kind, one)).collect();
        Ok(Response::new(pb::ListReply { records }))
    }

    async fn stop(&self, request: Request<pb::StopRequest>) -> Reply<pb::Record> {
        let (call, pb::StopRequest { request_id, kind, name }) = former::called(self, request)?;
        former::one(call, &kind, Some(request_id), Command::Stop { kind: kind.clone(), name }).await
    }

    async fn resume(&self, request: Request<pb::ResumeRequest>) -> Reply<pb::Record> {
        let (call, pb::ResumeRequest { request_id, name }) = former::called(self, request)?;
        former::one(call, KIND_JOB, Some(request_id), Command::Resume { name, spec: None }).await
    }

    async fn workers(&self, request: Request<pb::WorkersRequest>) -> Reply<pb::WorkersReply> {
        let (call, _) = former::called(self, request)?;
        let views: Vec<_> = former::execute(call, None, Command::Workers).await?;
        let workers_json = views.iter().map(former::worker_json).collect();
        Ok(Response::new(pb::WorkersReply { workers_json }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> Reply<pb::DrainReply> {
        let (call, pb::DrainRequest { worker, deadline_ms }) = former::called(self, request)?;
        let (worker, deadline) = (former::worker(&worker)?, deadline_ms.map(Span::millis));
        let view = former::execute(call, None, Command::Drain { worker, deadline, if_idle: false })
            .await?;
        Ok(Response::new(pb::DrainReply { worker_json: former::worker_json(&view) }))
    }

    async fn undrain(&self, request: Request<pb::UndrainRequest>) -> Reply<pb::DrainReply> {
        let (call, request) = former::called(self, request)?;
        let worker = former::worker(&request.worker)?;
        let view = former::execute(call, None, Command::Undrain { worker }).await?;
        Ok(Response::new(pb::DrainReply { worker_json: former::worker_json(&view) }))
    }

    async fn flight(&self, request: Request<pb::FlightRequest>) -> Reply<pb::FlightReply> {
        let (call, pb::FlightRequest { job, generation, stacks }) = former::called(self, request)?;
        let command = Command::Flight { job, generation: generation.map(Generation), stacks };
        let report: serde_json::Value = former::execute(call, None, command).await?;
        Ok(Response::new(pb::FlightReply { json: report.to_string().into_bytes() }))
    }
}
