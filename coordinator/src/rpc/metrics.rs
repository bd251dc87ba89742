//! Handles the `Metrics` call on the leader, which can resolve run names and has the newest logged
//! points.

use std::sync::Arc;

use api::caller::Role;
use api::protocol::query::{Condition, MAX_PAGE_RECORDS, Operator, Query, QueryPage};
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_REPLICAS, Workload, kind_display_name};
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_RUN;
use api::{Name, WorkloadSpec, pb};
use coordinator_core::full_name::is_same_name;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::run::ExternalRun;
use coordinator_core::permissions::{AccessRequest, NameScope, Permissions};
use coordinator_core::{Records, locate_record, not_found_hint};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use history::curves::{CurveError, CurveSelection, CurveSource, RunCurves, send_run};
use serde::de::DeserializeOwned;
use store::Store;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::leader::commands::CommandExecutor;
use crate::leader::leadership::LeaderHandle;
use crate::rpc::authenticator::Authenticator;
use crate::rpc::status::rejection_status;

/// The record kinds that have metrics, in the order in which names are looked up.
const METRIC_KINDS: [&str; 4] = [KIND_JOB, KIND_COMMAND, KIND_ENDPOINT, KIND_RUN];
const MAX_CONCURRENT_READS: usize = 8;
const MAX_BUFFERED_FRAMES: usize = 2;

/// Resolves run names on behalf of a caller.
pub(crate) struct RunResolver<'a> {
    pub(crate) commands: &'a CommandExecutor,
    pub(crate) authenticator: &'a Authenticator,
    pub(crate) permissions: Permissions,
}

impl RunResolver<'_> {
    /// Finds a run and checks that the caller may read it. Runs in the caller's own projects take
    /// precedence.
    async fn resolve(
        &self,
        kind: Option<&str>,
        name: &str,
    ) -> Result<(RunCurves, Vec<CurveSource>), Status> {
        let Self { commands, authenticator, permissions } = self;
        // The selected project only filters lists, not lookups by name.
        let mut lookup_permissions = permissions.clone();
        lookup_permissions.caller.project.clear();

        let kinds = kind.map_or(METRIC_KINDS.to_vec(), |kind| vec![kind]);
        let name_scope = permissions
            .name_scope(&commands.raft.records(), &kinds, name)
            .map_err(rejection_status)?;
        let project = match &name_scope {
            NameScope::Project(project) => Some(project.as_str()),
            // One of the caller's own runs may have this name as its title.
            NameScope::OtherProject(_) => permissions.only_project(),
            NameScope::Unscoped => None,
        };
        if let Some(project) = project {
            lookup_permissions.roles = [(project.to_owned(), Role::Viewer)].into();
            lookup_permissions.is_administrator = false;
        }

        let may_search_all_projects =
            !matches!(name_scope, NameScope::Project(_)) && !permissions.is_administrator;
        // If the run is not in the caller's projects, search all projects, so that `authorize`
        // below can report the denial.
        let (run_and_sources, found_in_own_projects) =
            match find_run(commands, &lookup_permissions, kind, name).await {
                Err(not_found)
                    if not_found.code() == tonic::Code::NotFound && may_search_all_projects =>
                {
                    let admin_permissions =
                        Permissions { is_administrator: true, ..Permissions::default() };
                    (
                        find_run(commands, &admin_permissions, kind, name)
                            .await
                            .map_err(|_| not_found)?,
                        false,
                    )
                }
                result => (result?, true),
            };

        let records = commands.raft.records();
        let (_, sources) = &run_and_sources;
        for source in sources {
            authenticator.authorize(
                permissions,
                &records,
                "metrics",
                AccessRequest::Workload(Role::Viewer, source.id.as_str()),
            )?;
        }

        match name_scope {
            NameScope::OtherProject(text) if !found_in_own_projects => Err(Status::not_found(text)),
            _ => Ok(run_and_sources),
        }
    }
}

/// Returns a stream of metric frames. Unknown run names are rejected before the stream starts.
pub(crate) async fn stream_metrics(
    resolver: &RunResolver<'_>,
    leadership: LeaderHandle,
    store: Store,
    request: &pb::MetricsRequest,
) -> Result<impl Stream<Item = Result<pb::MetricsFrame, Status>> + use<>, Status> {
    let selection: CurveSelection = serde_json::from_slice(&request.json)
        .map_err(|error| Status::invalid_argument(format!("cannot read the selection: {error}")))?;
    if let Some(problem) = selection.validation_error() {
        return Err(Status::invalid_argument(problem));
    }

    let mut runs = Vec::new();
    for name in &selection.runs {
        runs.push(resolver.resolve(selection.kind.as_deref(), name).await?);
    }

    leadership.journal.wait_for_replay().await?;
    // Workers buffer the points of idle endpoints, so have them upload those points before reading.
    let mut uploads = Vec::new();
    for (_, sources) in runs.iter().filter(|(run, _)| run.kind == KIND_ENDPOINT) {
        for CurveSource { id, status, .. } in sources {
            let running_status = status.as_ref().filter(|status| !status.gang.is_empty());
            uploads.extend(
                running_status.map(|it| leadership.upload_points(id.clone(), it.generation)),
            );
        }
    }
    futures::future::join_all(uploads).await;

    let selection = Arc::new(selection);
    let read_run = move |(mut run, mut sources): (RunCurves, Vec<CurveSource>)| {
        if let Some(warning) =
            leadership.journal.damage_warning().filter(|_| run.kind != KIND_ENDPOINT)
        {
            let source_warnings =
                sources.iter().filter_map(|source| source.status.as_ref()?.warning.clone());
            run.warning = Some(Vec::from_iter(source_warnings.chain([warning])).join("; "));
        }
        for source in &mut sources {
            source.unflushed_points = leadership.journal.unflushed_points(source.id.as_str());
        }

        let store = store.clone();
        let selection = Arc::clone(&selection);
        let (frame_tx, frame_rx) = mpsc::channel(MAX_BUFFERED_FRAMES);
        let sender = frame_tx.clone();
        let read_task =
            tokio::spawn(async move { send_run(&store, run, sources, &selection, &sender).await });
        tokio::spawn(async move {
            // Report panics too, so that the client does not mistake partial curves for complete
            // ones. Sending fails only if the client has disconnected.
            let _ = match read_task.await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => frame_tx.send(Err(error)).await,
                Err(panic) => frame_tx.send(Err(CurveError::Bug(panic.to_string()))).await,
            };
        });
        std::future::ready(ReceiverStream::new(frame_rx))
    };

    let frames = stream::iter(runs).map(read_run).buffered(MAX_CONCURRENT_READS).flatten();
    Ok(frames.map_ok(|packed| pb::MetricsFrame { packed }).map_err(|error| match error {
        CurveError::TooLong(..) => Status::invalid_argument(error.to_string()),
        CurveError::Store(_) => Status::unavailable(error.to_string()),
        CurveError::Bug(_) => Status::internal(error.to_string()),
    }))
}

/// Returns the run with this name, and the sources of its points.
async fn find_run(
    commands: &CommandExecutor,
    permissions: &Permissions,
    kind: Option<&str>,
    name: &str,
) -> Result<(RunCurves, Vec<CurveSource>), Status> {
    let kinds: Vec<_> =
        METRIC_KINDS.into_iter().filter(|it| kind.is_none_or(|kind| kind == *it)).collect();
    if let (Some(unsupported_kind), true) = (kind, kinds.is_empty()) {
        let text = format!(
            "a `{unsupported_kind}` has no metrics: expected a job, a command, an endpoint or a run"
        );
        return Err(Status::invalid_argument(text));
    }

    let all_records = commands.raft.records();
    let records = permissions.readable_records(&all_records);
    for kind in &kinds {
        if *kind == KIND_RUN {
            if let Some(run) = find_external_run(commands, permissions, &records, name).await? {
                return Ok(run);
            }
            continue;
        }

        let mut workloads = Vec::new();
        if *kind == KIND_ENDPOINT && !name.starts_with('@') {
            let parent = Condition::new("parent", Operator::Equal, format!("{kind}/{name}"));
            workloads =
                list_records(commands, permissions, KIND_REPLICAS, parent, u32::MAX).await?;
        }
        if workloads.is_empty() {
            workloads.extend(read_record(&records, storage_kind(kind), name)?);
        }
        if !workloads.is_empty() {
            return Ok(run_from_workloads(name, workloads));
        }
    }

    // Suggestions are slow, so compute them only after all lookups have failed.
    let kinds_without_match =
        kinds.iter().filter(|kind| locate_record(&records, storage_kind(kind), name).is_none());
    let mut not_found_hints =
        kinds_without_match.map(|kind| not_found_hint(&records, storage_kind(kind), name));
    Err(Status::not_found(
        match not_found_hints.find(|it| kind.is_some() || it.suggestion.is_some()) {
            Some(hint) => hint.message,
            None => format!(
                "there is no job, command or endpoint `{name}`, and no other run: `cluster runs` and `cluster endpoints` \
             list them"
            ),
        },
    ))
}

/// Returns the record kind under which metrics are stored. An endpoint's metrics belong to its
/// replica sets.
fn storage_kind(kind: &str) -> &str {
    if kind == KIND_ENDPOINT { KIND_REPLICAS } else { kind }
}

/// Finds a run tracked from outside the cluster, by id or by unique name.
async fn find_external_run(
    commands: &CommandExecutor,
    permissions: &Permissions,
    records: &Records,
    name: &str,
) -> Result<Option<(RunCurves, Vec<CurveSource>)>, Status> {
    let mut runs: Vec<RecordOf<ExternalRun>> =
        Vec::from_iter(read_record(records, KIND_RUN, name)?);
    if runs.is_empty() && !name.starts_with('@') {
        runs = list_records(
            commands,
            permissions,
            KIND_RUN,
            Condition::new("title", Operator::Equal, name),
            // Two matches are enough to show that the name is ambiguous.
            2,
        )
        .await?;
    }
    if runs.len() > 1 {
        return Err(Status::failed_precondition(format!(
            "several runs are named `{name:.80}`: use an id, such as {}; `cluster runs` lists them",
            runs[0].id
        )));
    }

    let Some(record) = runs.pop() else { return Ok(None) };
    let id: Name = record.id.parse().map_err(internal_error)?;
    let title = record.status.tracking.title.unwrap_or_else(|| record.name.to_string());
    let run = RunCurves {
        label: if title == name { name } else { id.as_str() }.to_owned(),
        name: title,
        id: record.id,
        kind: KIND_RUN.to_owned(),
        state: record.status.phase,
        started_ms: Some(record.status.started_ms),
        ..RunCurves::default()
    };
    Ok(Some((
        run,
        vec![CurveSource { id, variant: String::new(), status: None, unflushed_points: [].into() }],
    )))
}

/// Reads a record by name or id.
fn read_record<T: DeserializeOwned>(
    records: &Records,
    kind: &str,
    name: &str,
) -> Result<Option<T>, Status> {
    let entry = locate_record(records, kind, name).and_then(|key| records.get(kind, &key.id));
    records.check_archive_reads().map_err(|error| rejection_status(error.into()))?;
    entry.map(|entry| serde_json::from_slice(&entry.json).map_err(internal_error)).transpose()
}

/// Lists the records that meet a condition, oldest first. Stops paging at `target_count` records.
async fn list_records<T: DeserializeOwned>(
    commands: &CommandExecutor,
    permissions: &Permissions,
    kind: &str,
    condition: Condition,
    target_count: u32,
) -> Result<Vec<T>, Status> {
    let limit = Some(target_count.min(MAX_PAGE_RECORDS));
    let mut query =
        Query { kinds: vec![kind.into()], filter: vec![condition], limit, ..Query::default() };
    permissions.restrict_query(&mut query);

    let mut records = Vec::new();
    loop {
        let json = commands.index.query_page(&commands.raft, &query).await?;
        let page: QueryPage<T> = serde_json::from_slice(&json).map_err(internal_error)?;
        records.extend(page.records.into_iter().map(|entry| entry.record));
        query.cursor = page.cursor;
        if query.cursor.is_none() || records.len() >= target_count as usize {
            return Ok(records);
        }
    }
}

fn internal_error(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

fn run_from_workloads(
    name: &str,
    workloads: Vec<Workload<WorkloadSpec>>,
) -> (RunCurves, Vec<CurveSource>) {
    let started_ms = workloads.iter().filter_map(|workload| workload.status.started_ms).min();
    let mut run = RunCurves { started_ms, ..RunCurves::default() };

    // An endpoint takes its state from its newest replica set that has not ended.
    if let Some(workload) =
        workloads.iter().max_by_key(|workload| !workload.status.phase.is_terminal())
    {
        run.kind = kind_display_name(workload.spec.kind()).to_owned();
        run.state = workload.status.phase;
        (run.name, run.id) = match &workload.parent {
            Some(parent) if parent.kind == KIND_ENDPOINT && is_same_name(&parent.id, name) => {
                (name.to_owned(), name.to_owned())
            }
            _ => (workload.name.to_string(), workload.id.to_string()),
        };
    }

    if is_same_name(&run.name, name) {
        run.name = name.to_owned();
    }
    run.label = if run.name == name { name } else { &run.id }.to_owned();

    let to_source = |workload: Workload<WorkloadSpec>| {
        let variant = match workload.spec {
            WorkloadSpec::Replicas(replicas) => replicas.variant.unwrap_or_default(),
            _ => String::new(),
        };
        CurveSource {
            id: workload.id,
            variant,
            status: Some(workload.status),
            unflushed_points: [].into(),
        }
    };
    (run, workloads.into_iter().map(to_source).collect())
}
