//! [`ClusterClient`] and its basic methods, most of which are thin wrappers around
//! [`ClusterClient::execute`].
//!
//! A `Command` is a request to the leader. In "a job, an endpoint or a command", the word instead
//! means a workload that runs a user's program.

use std::sync::{Arc, Mutex};

use api::config::TlsSection;
use api::diagnosis::finding::FlightReport;
use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::command::{Command, RecordWithVersion};
use api::protocol::connect::REPEATED_SINCE_KEY;
use api::protocol::events::ModelArtifact;
use api::protocol::query::{Condition, Operator};
use api::random::random_hex;
use api::records::{
    CheckpointRecord, JobRecord, KIND_CHECKPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS,
    KIND_WORKLOAD, ReplicasRecord, WorkerView, Workload,
};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;
use api::{Address, Generation, Name, Secret};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model};
use futures::future::BoxFuture;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use crate::coordinators::{CoordinatorPool, REQUEST_TIMEOUT, STATUS_TIMEOUT};
use crate::error::{ClientError, Result};
use crate::ignored::IgnoredSettingsReport;
use crate::isolated_folder::IsolatedFolder;
use crate::patience::Patience;
use crate::points::Outbox;
use crate::status::ClusterStatus;
use crate::stream::{EventStream, LineStream, follow_events, follow_lines};

/// Bytes of a request id. 128 random bits do not collide.
const REQUEST_ID_BYTES: usize = 16;

/// A cluster client, which is cheap to clone.
#[derive(Clone)]
pub struct ClusterClient {
    pub(crate) coordinators: CoordinatorPool,
    /// Metric points that are waiting to be sent.
    pub(crate) outbox: Arc<Mutex<Outbox>>,
    /// Set if this process belongs to a run that has a private view of its working folder.
    isolated_folder: Option<Arc<IsolatedFolder>>,
    /// Whether to print the leader's notices.
    prints_notices: bool,
    /// The request id for all commands, or `None` to generate a new one for each.
    request_id: Option<String>,
    /// The ignored settings to attach to the records that this client writes.
    pub(crate) ignored_settings: Option<Arc<IgnoredSettingsReport>>,
}

impl std::fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let addresses = self.coordinators.addresses();
        f.debug_struct("ClusterClient").field("tried", &addresses).finish_non_exhaustive()
    }
}

impl ClusterClient {
    /// Connects to a cluster through the first of `addresses` that responds.
    ///
    /// # Errors
    /// `Unreachable` if none responds; `Denied` if the token is refused.
    pub async fn connect(addresses: &[Address], tls: &TlsSection, token: Secret) -> Result<Self> {
        Self::new(addresses, tls, &token)?.connected().await
    }

    /// Connects now instead of on first use, and discovers the other coordinators.
    ///
    /// # Errors
    /// See [`ClusterClient::connect`].
    pub async fn connected(self) -> Result<Self> {
        self.coordinators.refresh_members().await?;
        Ok(self)
    }

    /// Makes requests wait for coordinators that are starting or overloaded. This suits a command
    /// that a user can interrupt, but not a server whose own clients expect a timely error.
    #[must_use]
    pub fn with_patience(mut self, patience: Patience) -> Self {
        self.coordinators.patience = Some(patience);
        self
    }

    /// Creates a client that connects on first use. `token` may be an API key. Must be called
    /// inside a tokio runtime.
    ///
    /// # Errors
    /// If the addresses, the certificates or the token cannot be used.
    pub fn new(addresses: &[Address], tls: &TlsSection, token: &Secret) -> Result<Self> {
        Self::with_keys(addresses, tls, &store::SigningKeys::from_token(token.clone()))
    }

    /// Like [`ClusterClient::new`], for use inside a coordinator. The client picks up a renewed
    /// token from `keys`.
    ///
    /// # Errors
    /// See [`ClusterClient::new`].
    pub fn with_keys(
        addresses: &[Address],
        tls: &TlsSection,
        keys: &store::SigningKeys,
    ) -> Result<Self> {
        let coordinators = CoordinatorPool::new(addresses, tls, keys.clone())?;
        let client = Self {
            coordinators,
            outbox: Arc::default(),
            isolated_folder: None,
            prints_notices: false,
            request_id: None,
            ignored_settings: None,
        };

        Ok(client.as_caller(match store::Credential::parse(keys.current_token().reveal()) {
            Some(key) => key.caller(),
            None => {
                api::caller::Caller::with_cluster_token(&std::env::var("USER").unwrap_or_default())
            }
        }))
    }

    /// Sends a command to the leader, and deserializes the response as `T`.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn execute<T: DeserializeOwned>(&self, command: &Command) -> Result<T> {
        serde_json::from_slice(&self.send(command).await?)
            .map_err(|error| ClientError::Protocol(error.to_string()))
    }

    /// Sends a command and returns the raw JSON. Boxed and not generic, so that it is compiled once
    /// rather than for each response type and crate.
    #[inline(never)]
    fn send<'a>(&'a self, command: &'a Command) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            let amended = self.ignored_settings.as_ref().and_then(|it| it.attach_to(command));
            let command = amended.as_ref().unwrap_or(command);

            let command_json = serde_json::to_vec(command);
            let command_json =
                command_json.map_err(|error| ClientError::Invalid(error.to_string()))?;
            let request_id =
                self.request_id.clone().map_or_else(random_hex::<REQUEST_ID_BYTES>, Ok)?;
            let request = pb::ExecuteRequest {
                request_id,
                command_json,
                user: Some(self.caller().user.clone()),
            };

            let commit_index = self.coordinators.recent_commit_index().await;
            let started_at = Instant::now();
            let send_rpc = |mut rpc: Rpc<Channel>, mut request: Request<pb::ExecuteRequest>| async move {
                // The cluster remembers only recent request ids. The index tells the leader whether
                // it would still recognize this one.
                if started_at.elapsed() > REQUEST_TIMEOUT {
                    let index = MetadataValue::from(commit_index);
                    request.metadata_mut().insert(REPEATED_SINCE_KEY, index);
                }
                rpc.execute(request).await
            };
            let reply: pb::ExecuteReply = self.coordinators.call(request, send_rpc).await?;
            if self.prints_notices {
                reply.notices.iter().for_each(|notice| store::unlisted_buckets::print_once(notice));
            }
            Ok(reply.json)
        })
    }

    /// Submits a job, an endpoint or a command, or changes the model of a running endpoint. Returns
    /// the record.
    ///
    /// # Errors
    /// `Exists` if the name is taken, `NotFound` if the model does not exist, `Invalid` for a
    /// wrong specification.
    pub async fn submit<S>(&self, spec: &S) -> Result<Workload<S>>
    where
        S: Clone + Into<WorkloadSpec> + DeserializeOwned,
    {
        self.execute_change(&Command::Submit { spec: spec.clone().into() }).await
    }

    /// Returns one job, endpoint or command.
    ///
    /// # Errors
    /// `NotFound` suggests a similar name.
    pub async fn workload(&self, kind: &str, name: &str) -> Result<Workload<WorkloadSpec>> {
        Ok(self.get(kind, name).await?.1)
    }

    /// Returns all jobs, each with its record version.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn jobs(&self) -> Result<Vec<(u64, JobRecord)>> {
        self.list(KIND_JOB, "").await
    }

    /// Returns one job and its record version.
    ///
    /// # Errors
    /// `NotFound` suggests a similar name.
    pub async fn job(&self, name: impl AsRef<str>) -> Result<(u64, JobRecord)> {
        self.get(KIND_JOB, name.as_ref()).await
    }

    /// Returns the workload that runs one endpoint variant's replicas.
    ///
    /// # Errors
    /// `NotFound` suggests a similar name.
    pub async fn replicas(&self, name: impl AsRef<str>) -> Result<ReplicasRecord> {
        Ok(self.get(KIND_REPLICAS, name.as_ref()).await?.1)
    }

    /// Returns the versions of one model or of all models, sorted by name and version.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn models(&self, name: Option<&Name>) -> Result<Vec<RecordOf<Model>>> {
        let filter = name.map(|name| Condition::new("name", Operator::Equal, name.as_str()));
        let mut versions: Vec<RecordOf<Model>> =
            self.records(KIND_MODEL, Vec::from_iter(filter)).await?;
        // Filter again, because the query treats names such as `1` and `01` as equal numbers.
        versions.retain(|version| {
            name.is_none_or(|name| coordinator_core::full_name::is_same_name(&version.name, name))
        });
        versions.sort_by_cached_key(model::id);
        Ok(versions)
    }

    /// Returns a job's committed checkpoints in step order, each with its record version.
    ///
    /// # Errors
    /// See [`ClientError`]. A job that does not exist has no checkpoints.
    pub async fn checkpoints(&self, job: &Name) -> Result<Vec<(u64, CheckpointRecord)>> {
        self.list(KIND_CHECKPOINT, &format!("{job}/")).await
    }

    /// Asks a job, an endpoint or a command to stop. A job saves a checkpoint first. `S` is the
    /// type of its specification.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn stop<S: DeserializeOwned>(&self, kind: &str, name: &str) -> Result<Workload<S>> {
        self.execute_change(&Command::Stop { kind: kind.to_owned(), name: name.to_owned() }).await
    }

    /// Resumes a job or command that has ended. Resuming a successful job requires a changed
    /// `spec`.
    ///
    /// # Errors
    /// `NotFound`, or `Conflict` if it still runs, or has succeeded and `spec` is missing.
    pub async fn resume(
        &self,
        name: impl AsRef<str>,
        spec: Option<WorkloadSpec>,
    ) -> Result<Workload<IgnoredAny>> {
        self.resume_with_data_choice(name, spec, false).await
    }

    /// Like [`Self::resume`], but can let a command continue although its data have changed, or a
    /// job although its ranks cannot compare their data with its checkpoint.
    ///
    /// # Errors
    /// As for `resume`.
    pub async fn resume_with_data_choice(
        &self,
        name: impl AsRef<str>,
        spec: Option<WorkloadSpec>,
        allow_changed_data: bool,
    ) -> Result<Workload<IgnoredAny>> {
        let name = name.as_ref().to_owned();
        self.execute_change(&Command::Resume { name, spec, allow_changed_data }).await
    }

    /// Deletes a job, an endpoint or a command that has ended, with everything that belongs to it,
    /// or a version of a model. Returns the id of what was deleted.
    ///
    /// # Errors
    /// `NotFound`, or `Conflict` while it runs or is served.
    pub async fn delete(&self, kind: &str, name: &str) -> Result<String> {
        self.execute(&Command::Delete {
            kind: kind.to_owned(),
            name: name.to_owned(),
            when_unused: false,
        })
        .await
    }

    /// Registers files in the store as a model's next version. `algorithm` is empty if the model
    /// has its own program. If a version already has the same files, that version is returned.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn register(
        &self,
        name: Name,
        algorithm: &str,
        artifact: ModelArtifact,
    ) -> Result<RecordOf<Model>> {
        let algorithm = algorithm.to_owned();
        let artifact = Box::new(artifact);
        self.execute_change(&Command::Register { name, algorithm, fact: artifact }).await
    }

    /// Returns the workers that the leader knows.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn workers(&self) -> Result<Vec<WorkerView>> {
        self.execute(&Command::Workers).await
    }

    /// Returns the workers, including those that are lost or have left.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn all_workers(&self) -> Result<Vec<WorkerView>> {
        self.execute(&Command::AllWorkers).await
    }

    /// Returns the waiting workloads with their reasons, and each project's resource usage.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn queue(&self) -> Result<api::queue::QueueView> {
        self.execute(&Command::Queue).await
    }

    /// Moves the tasks off a worker, within `deadline` if one is given, and schedules no more on
    /// it. Returns the state of the worker.
    ///
    /// # Errors
    /// `NotFound` lists the workers. `Conflict` if it is not connected or is leaving anyway.
    pub async fn drain(&self, worker: &Name, deadline: Option<TimeSpan>) -> Result<WorkerView> {
        self.execute(&Command::Drain { worker: worker.clone(), deadline, if_idle: false }).await
    }

    /// Schedules tasks on a drained worker again. Returns the state of the worker.
    ///
    /// # Errors
    /// `NotFound` lists the workers. `Conflict` if no user has drained it.
    pub async fn undrain(&self, worker: &Name) -> Result<WorkerView> {
        self.execute(&Command::Undrain { worker: worker.clone() }).await
    }

    /// Returns the state of all coordinators, and whether they form a majority.
    ///
    /// # Errors
    /// `Unreachable` if none responds.
    pub async fn status(&self) -> Result<ClusterStatus> {
        let request = pb::StatusRequest { ask_members: true, ask_hosts: false };
        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.status(request).await;
        let replies = match self.coordinators.call_all(request, send_rpc, STATUS_TIMEOUT).await {
            Err(ClientError::Unreachable { .. }) if self.coordinators.patience.is_some() => {
                vec![self.coordinators.first_status(request).await?]
            }
            replies => replies?,
        };
        Ok(ClusterStatus::from_replies(&replies))
    }

    /// Streams the log lines of a job, an endpoint or a command, oldest first. With `follow`, new
    /// lines are streamed until it ends. If the leader is lost, the stream continues with the next
    /// leader without repeating lines.
    ///
    /// # Errors
    /// `NotFound`. A later error is the last item of the stream.
    pub async fn logs(
        &self,
        job: impl AsRef<str>,
        rank: Option<u32>,
        follow: bool,
    ) -> Result<LineStream> {
        let job = job.as_ref().to_owned();
        self.read_logs(pb::LogsRequest { job, rank, follow, ..Default::default() }).await
    }

    /// Streams the lines that `request` selects. The stream also reports gaps (ranges of lost
    /// lines) that may have contained matches.
    ///
    /// # Errors
    /// As for [`logs`](Self::logs), and `Invalid`.
    pub async fn read_logs(&self, mut request: pb::LogsRequest) -> Result<LineStream> {
        request.job = self.resolve_workload_id(&request.job).await?;
        follow_lines(self.coordinators.clone(), request, false).await
    }

    /// Streams the newest `count` lines that `request` selects. For each process whose log has
    /// earlier lines, also returns the position at which the streamed lines start.
    ///
    /// # Errors
    /// As for [`read_logs`](Self::read_logs).
    pub async fn read_tail(
        &self,
        request: pb::LogsRequest,
        count: u64,
    ) -> Result<(Vec<pb::LogPosition>, LineStream)> {
        let job = self.resolve_workload_id(&request.job).await?;
        let request = pb::LogsRequest { job, tail: Some(count), ..request };
        let mut lines = follow_lines(self.coordinators.clone(), request, true).await?;
        let first_line = tokio_stream::StreamExt::next(&mut lines).await.transpose()?;
        Ok((first_line.unwrap_or_default().starts, lines))
    }

    /// Streams a job's events: its status, the recent events, and then new ones up to its final
    /// status. If the leader is lost, the stream continues with the next leader without repeating
    /// events.
    ///
    /// # Errors
    /// `NotFound`. A later error is the last item of the stream.
    pub async fn watch(&self, job: impl AsRef<str>) -> Result<EventStream> {
        let request = pb::WatchRequest { job: self.resolve_workload_id(job.as_ref()).await? };
        follow_events(self.coordinators.clone(), request).await
    }

    /// Returns the flight recorder logs of a job's ranks, with a diagnosis. `generation` selects
    /// one launch of the job's ranks. With `stacks`, also returns their current thread stacks.
    ///
    /// # Errors
    /// `NotFound`, or `Conflict` if the job has not run or has no flight log.
    pub async fn flight_report(
        &self,
        job: impl AsRef<str>,
        generation: Option<u64>,
        stacks: bool,
    ) -> Result<FlightReport> {
        let generation = generation.map(Generation);
        self.execute(&Command::Flight { job: job.as_ref().to_owned(), generation, stacks }).await
    }

    /// Resolves a workload name to `@ID`, so that a reconnecting stream does not switch to a later
    /// workload with the same name.
    async fn resolve_workload_id(&self, name: &str) -> Result<String> {
        let (_, workload) = self.get::<Workload<IgnoredAny>>(KIND_WORKLOAD, name).await?;
        Ok(format!("@{}", workload.id))
    }

    /// Configures the client for a run with a private view of its working folder, whose new files
    /// other workloads cannot see yet. `run_dir` comes from the `COHORT_APART` environment
    /// variable.
    #[must_use]
    pub fn with_isolated_folder(self, run_dir: &std::path::Path) -> Self {
        Self { isolated_folder: IsolatedFolder::from_run_dir(run_dir).map(Arc::new), ..self }
    }

    /// Makes the client print the leader's notices, such as a warning about an unknown AWS bucket.
    #[must_use]
    pub fn with_notices(self) -> Self {
        Self { prints_notices: true, ..self }
    }

    /// Makes a single change idempotent. The leader applies it once for this id, and returns the
    /// original response to any repeat.
    #[must_use]
    pub fn with_request_id(self, id: String) -> Self {
        Self { request_id: Some(id), ..self }
    }

    /// Executes a command that changes a record, and returns the changed record.
    pub(crate) async fn execute_change<T: DeserializeOwned>(&self, command: &Command) -> Result<T> {
        let adapted_command = self
            .isolated_folder
            .as_ref()
            .map_or(Ok(None), |folder| folder.share_files_with(command));
        let adapted_command =
            adapted_command.map_err(|error| ClientError::Invalid(error.to_string()))?;
        Ok(self
            .execute::<RecordWithVersion<T>>(adapted_command.as_ref().unwrap_or(command))
            .await?
            .record)
    }

    async fn list<T: DeserializeOwned>(
        &self,
        kind: &str,
        id_prefix: &str,
    ) -> Result<Vec<(u64, T)>> {
        let command = Command::List { kind: kind.to_owned(), id_prefix: id_prefix.to_owned() };
        let records: Vec<RecordWithVersion<T>> = self.execute(&command).await?;
        Ok(records.into_iter().map(|response| (response.version, response.record)).collect())
    }

    /// Returns a record of any kind by name or id, with its version.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn get<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Result<(u64, T)> {
        let command = Command::Get { kind: kind.to_owned(), id: id.to_owned() };
        let response: RecordWithVersion<T> = self.execute(&command).await?;
        Ok((response.version, response.record))
    }
}
