//! Handles the `Metrics` call on the leader, which can resolve run names and has the newest logged
//! points.

use std::sync::Arc;

use api::caller::Role;
use api::protocol::query::{Condition, Operator, PAGE_RECORDS_MAX, Page, Query};
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_REPLICAS, Workload, noun};
use api::spec::command::KIND_COMMAND;
use api::tracking::KIND_RUN;
use api::{Name, Spec, pb};
use coordinator_core::full_name::same;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::run::Outside;
use coordinator_core::rights::{Action, Meaning, Rights};
use coordinator_core::{Records, locate, miss};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use history::curves::{CurveError, Run, Selection, Source, send_run};
use serde::de::DeserializeOwned;
use store::Store;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::leader::commands::Commands;
use crate::leader::leadership::Leadership;
use crate::rpc::entrance::Entrance;
use crate::rpc::status::refused;

/// The record kinds that have metrics, in the order in which names are looked up.
const KINDS: [&str; 4] = [KIND_JOB, KIND_COMMAND, KIND_ENDPOINT, KIND_RUN];
const READS_MAX: usize = 8;
const FRAMES_AHEAD: usize = 2;

/// Resolves run names on behalf of a caller.
pub(crate) struct Reader<'a> {
    pub(crate) commands: &'a Commands,
    pub(crate) entrance: &'a Entrance,
    pub(crate) rights: Rights,
}

impl Reader<'_> {
    /// Finds a run and checks that the caller may read it. Runs in the caller's own projects take
    /// precedence.
    async fn find(&self, kind: Option<&str>, name: &str) -> Result<(Run, Vec<Source>), Status> {
        let Self { commands, entrance, rights } = self;
        // The selected project only filters lists, not lookups by name.
        let mut own = rights.clone();
        own.caller.project.clear();

        let kinds = kind.map_or(KINDS.to_vec(), |kind| vec![kind]);
        let meaning = rights.meaning(&commands.raft.records(), &kinds, name).map_err(refused)?;
        let project = match &meaning {
            Meaning::In(project) => Some(project.as_str()),
            // One of the caller's own runs may have this name as its title.
            Meaning::Foreign(_) => rights.only_project(),
            Meaning::Plain => None,
        };
        if let Some(project) = project {
            own.roles = [(project.to_owned(), Role::Viewer)].into();
            own.is_administrator = false;
        }

        let may_be_any = !matches!(meaning, Meaning::In(_)) && !rights.is_administrator;
        let (found, is_own) = match find(commands, &own, kind, name).await {
            Err(missing) if missing.code() == tonic::Code::NotFound && may_be_any => {
                let all = Rights { is_administrator: true, ..Rights::default() };
                (find(commands, &all, kind, name).await.map_err(|_| missing)?, false)
            }
            found => (found?, true),
        };

        let records = commands.raft.records();
        let (_, sources) = &found;
        for source in sources {
            entrance.allow(
                rights,
                &records,
                "metrics",
                Action::Workload(Role::Viewer, source.id.as_str()),
            )?;
        }

        match meaning {
            Meaning::Foreign(text) if !is_own => Err(Status::not_found(text)),
            _ => Ok(found),
        }
    }
}

/// Returns a stream of metric frames. Unknown run names are rejected before the stream starts.
pub(crate) async fn answer(
    reader: &Reader<'_>,
    leadership: Leadership,
    store: Store,
    request: &pb::MetricsRequest,
) -> Result<impl Stream<Item = Result<pb::MetricsFrame, Status>> + use<>, Status> {
    let selection: Selection = serde_json::from_slice(&request.json)
        .map_err(|error| Status::invalid_argument(format!("cannot read the selection: {error}")))?;
    if let Some(mistake) = selection.mistake() {
        return Err(Status::invalid_argument(mistake));
    }

    let mut runs = Vec::new();
    for name in &selection.runs {
        runs.push(reader.find(selection.kind.as_deref(), name).await?);
    }

    leadership.journal.replayed().await?;
    let mut uploads = Vec::new();
    for (_, sources) in runs.iter().filter(|(run, _)| run.kind == KIND_ENDPOINT) {
        for Source { id, status, .. } in sources {
            let running = status.as_ref().filter(|status| !status.gang.is_empty());
            uploads.extend(running.map(|it| leadership.upload_points(id.clone(), it.generation)));
        }
    }
    futures::future::join_all(uploads).await;

    let selection = Arc::new(selection);
    let read = move |(mut run, mut sources): (Run, Vec<Source>)| {
        if let Some(warning) = leadership.journal.warning().filter(|_| run.kind != KIND_ENDPOINT)
        {
            let source_warnings = sources.iter().filter_map(|source| source.status.as_ref()?.warning.clone());
            run.warning = Some(Vec::from_iter(source_warnings.chain([warning])).join("; "));
        }
        for source in &mut sources {
            source.unwritten = leadership.journal.unwritten(source.id.as_str());
        }

        let (store, selection) = (store.clone(), Arc::clone(&selection));
        let (frames, received) = mpsc::channel(FRAMES_AHEAD);
        let sender = frames.clone();
        let reading =
            tokio::spawn(async move { send_run(&store, (run, sources), &selection, &sender).await });
        tokio::spawn(async move {
            // Report panics too, so that the client does not mistake partial curves for complete
            // ones. Sending fails if it has disconnected.
            let _ = match reading.await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => frames.send(Err(error)).await,
                Err(panic) => frames.send(Err(CurveError::Bug(panic.to_string()))).await,
            };
        });
        std::future::ready(ReceiverStream::new(received))
    };

    let frames = stream::iter(runs).map(read).buffered(READS_MAX).flatten();
    Ok(frames.map_ok(|packed| pb::MetricsFrame { packed }).map_err(|error| match error {
        CurveError::TooLong(..) => Status::invalid_argument(error.to_string()),
        CurveError::Store(_) => Status::unavailable(error.to_string()),
        CurveError::Bug(_) => Status::internal(error.to_string()),
    }))
}

/// Returns the run with this name, and the sources of its points.
async fn find(
    commands: &Commands,
    rights: &Rights,
    kind: Option<&str>,
    name: &str,
) -> Result<(Run, Vec<Source>), Status> {
    let kinds: Vec<_> =
        KINDS.into_iter().filter(|it| kind.is_none_or(|kind| kind == *it)).collect();
    if let (Some(other), true) = (kind, kinds.is_empty()) {
        let text =
            format!("a `{other}` has no metrics: expected a job, a command, an endpoint or a run");
        return Err(Status::invalid_argument(text));
    }

    let all = commands.raft.records();
    let records = rights.readable(&all);
    for kind in &kinds {
        if *kind == KIND_RUN {
            if let Some(run) = outside(commands, rights, &records, name).await? {
                return Ok(run);
            }
            continue;
        }

        let mut found = Vec::new();
        if *kind == KIND_ENDPOINT && !name.starts_with('@') {
            let parent = Condition::new("parent", Operator::Equal, format!("{kind}/{name}"));
            found = list(commands, rights, KIND_REPLICAS, parent, u32::MAX).await?;
        }
        if found.is_empty() {
            found.extend(read(&records, stored_as(kind), name)?);
        }
        if !found.is_empty() {
            return Ok(run_of(name, found));
        }
    }

    // Suggestions are slow, so compute them only after all lookups have failed.
    let absent = kinds.iter().filter(|kind| locate(&records, stored_as(kind), name).is_none());
    let mut misses = absent.map(|kind| miss(&records, stored_as(kind), name));
    Err(Status::not_found(match misses.find(|it| kind.is_some() || it.meant.is_some()) {
        Some(miss) => miss.text,
        None => format!(
            "there is no job, command or endpoint `{name}`, and no other run: `cluster runs` and `cluster endpoints` \
             list them"
        ),
    }))
}

fn stored_as(kind: &str) -> &str {
    if kind == KIND_ENDPOINT { KIND_REPLICAS } else { kind }
}

/// Finds a run tracked from outside the cluster, by id or by unique name.
async fn outside(
    commands: &Commands,
    rights: &Rights,
    records: &Records,
    name: &str,
) -> Result<Option<(Run, Vec<Source>)>, Status> {
    let mut found: Vec<RecordOf<Outside>> = Vec::from_iter(read(records, KIND_RUN, name)?);
    if found.is_empty() && !name.starts_with('@') {
        found = list(commands, rights, KIND_RUN, Condition::new("title", Operator::Equal, name), 2)
            .await?;
    }
    if found.len() > 1 {
        return Err(Status::failed_precondition(format!(
            "several runs are named `{name:.80}`: use an id, such as {}; `cluster runs` lists them",
            found[0].id
        )));
    }

    let Some(record) = found.pop() else { return Ok(None) };
    let id: Name = record.id.parse().map_err(internal)?;
    let title = record.status.tracking.title.unwrap_or_else(|| record.name.to_string());
    let run = Run {
        label: if title == name { name } else { id.as_str() }.to_owned(),
        name: title,
        id: record.id,
        kind: KIND_RUN.to_owned(),
        state: record.status.phase,
        started_ms: Some(record.status.started_ms),
        ..Run::default()
    };
    Ok(Some((run, vec![Source { id, variant: String::new(), status: None, unwritten: [].into() }])))
}

/// Reads a record by name or id.
fn read<T: DeserializeOwned>(
    records: &Records,
    kind: &str,
    name: &str,
) -> Result<Option<T>, Status> {
    let found = locate(records, kind, name).and_then(|key| records.get(kind, &key.id));
    records.sound().map_err(|fault| refused(fault.into()))?;
    found.map(|found| serde_json::from_slice(&found.json).map_err(internal)).transpose()
}

/// Lists the records that meet a condition, oldest first. Stops paging at `target_count` records.
async fn list<T: DeserializeOwned>(
    commands: &Commands,
    rights: &Rights,
    kind: &str,
    condition: Condition,
    enough: u32,
) -> Result<Vec<T>, Status> {
    let limit = Some(enough.min(PAGE_RECORDS_MAX));
    let mut query =
        Query { kinds: vec![kind.into()], filter: vec![condition], limit, ..Query::default() };
    rights.narrow(&mut query);

    let mut found = Vec::new();
    loop {
        let json = commands.index.page(&commands.raft, &query).await?;
        let page: Page<T> = serde_json::from_slice(&json).map_err(internal)?;
        found.extend(page.records.into_iter().map(|listed| listed.record));
        query.cursor = page.cursor;
        if query.cursor.is_none() || found.len() >= enough as usize {
            return Ok(found);
        }
    }
}

fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

fn run_of(name: &str, workloads: Vec<Workload<Spec>>) -> (Run, Vec<Source>) {
    let started_ms = workloads.iter().filter_map(|one| one.status.started_ms).min();
    let mut run = Run { started_ms, ..Run::default() };

    // An endpoint takes its state from its newest replica set that has not ended.
    if let Some(one) = workloads.iter().max_by_key(|one| !one.status.phase.is_terminal()) {
        (run.kind, run.state) = (noun(one.spec.kind()).to_owned(), one.status.phase);
        (run.name, run.id) = match &one.parent {
            Some(parent) if parent.kind == KIND_ENDPOINT && same(&parent.id, name) => {
                (name.to_owned(), name.to_owned())
            }
            _ => (one.name.to_string(), one.id.to_string()),
        };
    }

    if same(&run.name, name) {
        run.name = name.to_owned();
    }
    run.label = if run.name == name { name } else { &run.id }.to_owned();

    let source = |one: Workload<Spec>| {
        let variant = match one.spec {
            Spec::Replicas(replicas) => replicas.variant.unwrap_or_default(),
            _ => String::new(),
        };
        Source { id: one.id, variant, status: Some(one.status), unwritten: [].into() }
    };
    (run, workloads.into_iter().map(source).collect())
}
