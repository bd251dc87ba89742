//! The gRPC service for clients. Every coordinator accepts calls, and forwards them to the leader
//! if necessary.

use std::sync::Arc;

use api::audit::AuditActor;
use api::caller::{AuthMethod, Caller, Role};
use api::pb;
use api::pb::cluster_client::ClusterClient;
use api::pb::cluster_server::Cluster;
use api::protocol::connect::REPEATED_SINCE_KEY;
use coordinator_core::permissions::{AccessRequest, Permissions, project_of_workload};
use coordinator_core::{Rejection, full_name};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::http::HttpAddress;
use crate::leader::commands::CommandExecutor;
use crate::leader::leadership::LeaderHandle;
use crate::logs::log_stream::LogSources;
use crate::rpc::authenticator::{Authenticator, ResponseStream, caller_of};
use crate::rpc::changes::change_stream;
use crate::rpc::event_stream::stream_job_events;
use crate::rpc::forward::LeaderForwarder;
use crate::rpc::reply::find_workload;

/// Implements the `Cluster` gRPC service.
pub(crate) struct ClusterService {
    pub(crate) authenticator: Authenticator,
    pub(crate) forwarder: LeaderForwarder,
    pub(crate) commands: CommandExecutor,
    pub(crate) logs: LogSources,
    pub(crate) hosts: Arc<super::hosts::HostInspector>,
    pub(crate) http: HttpAddress,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl ClusterService {
    fn require_administrator(
        &self,
        caller: &Caller,
        operation: &str,
    ) -> Result<Permissions, Status> {
        let permissions = self.authenticator.permissions(caller, operation)?;
        self.authenticator.authorize(
            &permissions,
            &self.authenticator.raft.records(),
            operation,
            AccessRequest::Administer,
        )?;
        Ok(permissions)
    }

    /// Checks that a caller may read the workload with this name, and replaces the name with
    /// `@<id>`.
    fn authorize_workload(
        &self,
        caller: &Caller,
        operation: &str,
        name: &mut String,
    ) -> Result<Permissions, Status> {
        let permissions = self.authenticator.permissions(caller, operation)?;
        if !permissions.is_administrator || !name.starts_with('@') {
            let key = self.authenticator.resolve_name(
                &permissions,
                operation,
                &[api::records::KIND_WORKLOAD],
                name.as_str(),
                |records| Ok(find_workload(records, name)?.0),
            )?;
            *name = format!("@{}", key.id);
        }
        Ok(permissions)
    }

    /// Removes the metric points that the caller may not log. Returns the rejections, each with its
    /// run's index in the request.
    fn remove_unauthorized_points(
        &self,
        caller: &Caller,
        request: &mut pb::LogPointsRequest,
    ) -> Result<Vec<(u32, pb::Refusal)>, Status> {
        const OPERATION: &str = "log-points";
        let permissions = self.authenticator.permissions(caller, OPERATION)?;
        let records = self.authenticator.raft.records();

        let mut rejections = Vec::new();
        for (run_index, pb::RunPoints { run, points }) in (0..).zip(&mut request.runs) {
            let action = AccessRequest::Workload(Role::Member, run);
            let is_missing = || {
                project_of_workload(&records, run).is_none()
                    && records.check_archive_reads().is_ok()
            };
            let authorization = match !permissions.is_administrator && is_missing() {
                true => Err(Status::not_found(format!("no run `{run:.80}`"))),
                false => self.authenticator.authorize(&permissions, &records, OPERATION, action),
            };

            match authorization {
                Ok(()) if caller.auth_method == AuthMethod::Token => {}
                Ok(()) => {
                    let project = project_of_workload(&records, run).unwrap_or_default();
                    let actor = AuditActor { project, ..AuditActor::from(&permissions.caller) };
                    self.authenticator.audit.record_frequent_change(
                        actor,
                        OPERATION,
                        &format!("run/{run}"),
                    );
                }
                Err(status) => {
                    points.clear();
                    let code = status.code().into();
                    let message = status.message().to_owned();
                    rejections.push((run_index, pb::Refusal { code, message }));
                }
            }
        }
        Ok(rejections)
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type ChangesStream = ResponseStream<pb::ChangesReply>;
    type LogsStream = ResponseStream<pb::LogLine>;
    type MetricsStream = ResponseStream<pb::MetricsFrame>;
    type ReadFeaturesStream = ResponseStream<pb::ExecuteReply>;
    type WatchStream = ResponseStream<pb::JobEvent>;

    async fn execute(&self, request: Request<pb::ExecuteRequest>) -> RpcResult<pb::ExecuteReply> {
        let caller = caller_of(&request)?;
        let repeated_since = request.metadata().get(REPEATED_SINCE_KEY);
        let repeated_since = repeated_since.and_then(|it| it.to_str().ok()?.parse::<u64>().ok());

        let handle_locally = |leadership, request| {
            self.commands.execute(&self.authenticator, leadership, caller, request, repeated_since)
        };
        let forward = |mut rpc: ClusterClient<Channel>,
                       mut request: Request<pb::ExecuteRequest>| async move {
            if let Some(index) = repeated_since {
                request.metadata_mut().insert(REPEATED_SINCE_KEY, MetadataValue::from(index));
            }
            rpc.execute(request).await
        };
        self.forwarder.route_to_leader(request, handle_locally, forward).await
    }

    async fn logs(
        &self,
        request: Request<pb::LogsRequest>,
    ) -> RpcResult<ResponseStream<pb::LogLine>> {
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership, mut request: pb::LogsRequest| {
            let permissions = self.authorize_workload(&caller, "logs", &mut request.job)?;
            let lines = self.logs.clone().open_stream(&leadership, &request)?;
            Ok(self.authenticator.guard_stream(permissions, "logs", ReceiverStream::new(lines)))
        };
        let forward_to_leader = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.logs(request).await?.map(|lines| Box::pin(lines) as ResponseStream<_>))
        };

        self.forwarder.route_to_leader(request, handle_locally, forward_to_leader).await
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> RpcResult<ResponseStream<pb::JobEvent>> {
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership, mut request: pb::WatchRequest| {
            let permissions = self.authorize_workload(&caller, "watch", &mut request.job)?;
            let events = stream_job_events(&leadership, || self.logs.raft.records(), &request.job)?;
            Ok(self.authenticator.guard_stream(permissions, "watch", ReceiverStream::new(events)))
        };
        let forward_to_leader = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.watch(request).await?.map(|events| Box::pin(events) as ResponseStream<_>))
        };

        self.forwarder.route_to_leader(request, handle_locally, forward_to_leader).await
    }

    async fn metrics(
        &self,
        request: Request<pb::MetricsRequest>,
    ) -> RpcResult<Self::MetricsStream> {
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership, request| {
            let store = self.logs.store.clone();
            let permissions = self.authenticator.permissions(&caller, "metrics")?;
            let run_resolver = super::metrics::RunResolver {
                commands: &self.commands,
                authenticator: &self.authenticator,
                permissions,
            };
            let frames =
                super::metrics::stream_metrics(&run_resolver, leadership, store, &request).await?;
            Ok(Box::pin(frames) as ResponseStream<_>)
        };
        let forward_to_leader = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.metrics(request).await?.map(|frames| Box::pin(frames) as ResponseStream<_>))
        };

        self.forwarder.route_to_leader(request, handle_locally, forward_to_leader).await
    }

    async fn log_points(
        &self,
        request: Request<pb::LogPointsRequest>,
    ) -> RpcResult<pb::LogPointsReply> {
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership: LeaderHandle, mut request: pb::LogPointsRequest| {
            let rejections = self.remove_unauthorized_points(&caller, &mut request)?;
            let mut reply = leadership.journal.append(request).await?;
            reply.refusals.extend(rejections);
            Ok(reply)
        };
        self.forwarder
            .route_to_leader(request, handle_locally, async |mut rpc, request| {
                rpc.log_points(request).await
            })
            .await
    }

    async fn features(&self, request: Request<pb::FeaturesRequest>) -> RpcResult<pb::ExecuteReply> {
        let caller = caller_of(&request)?;
        let handle_locally = |leadership, request| {
            crate::features::handle_call(&self.authenticator, &caller, leadership, request)
        };
        self.forwarder
            .route_to_leader(request, handle_locally, async |mut rpc, request| {
                rpc.features(request).await
            })
            .await
    }

    async fn read_features(
        &self,
        request: Request<Streaming<pb::FeaturesRequest>>,
    ) -> RpcResult<ResponseStream<pb::ExecuteReply>> {
        let caller = caller_of(&request)?;
        let leadership = self.forwarder.leaderships.borrow().clone();
        // If this coordinator is not the leader, return an empty stream. The calling coordinator
        // then falls back to a unary call, which waits for an election.
        let Some(leadership) = leadership else {
            return Ok(Response::new(Box::pin(futures::stream::empty())));
        };

        let permissions = self.require_administrator(&caller, "features")?;
        let authenticator = self.authenticator.clone();
        let requests = request.into_inner();
        let replies = crate::features::handle_stream(authenticator, caller, leadership, requests);
        Ok(Response::new(self.authenticator.guard_stream(permissions, "features", replies)))
    }

    async fn changes(
        &self,
        request: Request<pb::ChangesRequest>,
    ) -> RpcResult<Self::ChangesStream> {
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership: LeaderHandle, mut request: pb::ChangesRequest| {
            let raft = self.commands.raft.clone();
            let index = self.commands.index.clone();
            let permissions = self.authenticator.permissions(&caller, "changes")?;
            let records = raft.records();

            if let ([kind], Some(id)) = (&request.kinds[..], &mut request.id)
                && !api::WorkloadSpec::KINDS.contains(&kind.as_str())
            {
                *id = match permissions.resolve_id(&records, kind, id) {
                    // Watch the id that the record would get in the caller's project.
                    Err(Rejection::NotFound(_)) => {
                        full_name::qualify(kind, id, permissions.project())
                    }
                    Ok(resolved_id) if resolved_id.contains(full_name::PROJECT_SEPARATOR) => {
                        resolved_id
                    }
                    result => {
                        result.map(|_| id.clone()).map_err(super::status::rejection_status)?
                    }
                };
            }

            for (kind, id) in request.kinds.iter().zip(request.id.iter().cycle()) {
                if !permissions.is_administrator && records.get(kind, id).is_some() {
                    self.authenticator.authorize(
                        &permissions,
                        &records,
                        "changes",
                        AccessRequest::Record(Role::Viewer, kind, id),
                    )?;
                }
            }

            let changes =
                change_stream(raft, index, leadership.term_ended, permissions.clone(), request)?;
            Ok(self.authenticator.guard_stream(permissions, "changes", changes))
        };
        let forward_to_leader = async |mut rpc: ClusterClient<Channel>, request| {
            Ok(rpc.changes(request).await?.map(|changes| Box::pin(changes) as ResponseStream<_>))
        };

        self.forwarder.route_to_leader(request, handle_locally, forward_to_leader).await
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> RpcResult<pb::StatusReply> {
        // Ignore the project: clients use this call to connect, even to a coordinator that does not
        // know the projects yet.
        let caller = Caller { project: String::new(), ..caller_of(&request)? };
        let permissions = self.authenticator.permissions(&caller, "status")?;

        let mut hosts_json = Vec::new();
        let mut open_buckets = Vec::new();
        let mut buckets_error = String::new();
        if request.get_ref().ask_hosts && permissions.is_administrator {
            let records = self.authenticator.raft.records();
            (hosts_json, (open_buckets, buckets_error)) = tokio::join!(
                self.hosts.inspect_hosts(&records),
                self.hosts.list_unrestricted_buckets(Arc::clone(&records))
            );
        }

        let peers: &Arc<_> = &self.forwarder.peers;
        let reachable_nodes = match request.get_ref().ask_members {
            true => peers.reachable_nodes().await,
            false => Vec::new(),
        };

        let status = self.forwarder.raft.status();
        let membership = peers.raft.members();
        let required_archive_position = peers.raft.records().archive_head().evicted_through;
        let members = membership.members.iter().map(|member| pb::Member {
            node: member.node.0,
            address: member.address.to_string(),
            answers: reachable_nodes.contains(&member.node),
            is_joining: !member.is_voter,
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
            changes: membership.change_count,
            origin: membership.restored_from.clone(),
            has_archive: self.commands.index.position() >= required_archive_position,
            time_ms: api::now_ms(),
            hosts_json,
            open_buckets,
            buckets_error,
            token_id: match caller.auth_method {
                AuthMethod::Token => crate::token_file::token_id_in_file(&self.commands.token_file),
                _ => String::new(),
            },
        }))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> RpcResult<pb::ChangeMembersReply> {
        const OPERATION: &str = "change-members";
        let caller = caller_of(&request)?;
        let handle_locally = async |leadership: LeaderHandle, request: pb::ChangeMembersRequest| {
            let permissions = self.require_administrator(&caller, OPERATION)?;
            let audit_step = |step: &str| {
                self.authenticator.audit.record_change(&permissions.caller, OPERATION, step)
            };
            let peers = &self.forwarder.peers;
            let store = &self.logs.store;
            super::members::advance_change(peers, store, &leadership, request, audit_step).await
        };
        self.forwarder
            .route_to_leader(request, handle_locally, async |mut rpc, request| {
                rpc.change_members(request).await
            })
            .await
    }

    async fn backup(&self, request: Request<pb::BackupRequest>) -> RpcResult<pb::BackupReply> {
        let caller = caller_of(&request)?;
        let handle_locally = async |_: LeaderHandle, _: pb::BackupRequest| {
            let permissions = self.require_administrator(&caller, "backup")?;
            self.authenticator.audit.record_frequent_change(&permissions.caller, "backup", "");
            super::members::backup(&self.forwarder.raft).await
        };
        self.forwarder
            .route_to_leader(request, handle_locally, async |mut rpc, request| {
                rpc.backup(request).await
            })
            .await
    }
}
