//! Serves `cluster flight`. A *flight log* lists a rank's recent collective operations. This module
//! queries the running ranks for theirs, reads the stored logs of the other ranks, and has the core
//! compare them.
//!
//! Queries are best effort, and nothing is written to Raft. A rank that does not respond in time
//! has no log, which is itself a useful finding.
//!
//! A generation is one incarnation of a job's set of ranks (its gang).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::diagnosis::finding::{FlightReport, FlightSource, RankFlight};
use api::diagnosis::flight::{FlightLog, MAX_FLIGHT_ENTRIES, MAX_FLIGHT_LOG_BYTES};
use api::diagnosis::profile::ProfileResponse;
use api::diagnosis::stacks::{MAX_DUMP_BYTES, StackDump};
use api::job::MAX_LANES;
use api::lock;
use api::protocol::session::FINAL_FLIGHT_LOG_REQUEST;
use api::records::Workload;
use api::{Generation, Name, Rank, TaskId, WorkloadSpec};
use coordinator_core::TaskLocation;
use coordinator_core::flight::compare_logs;
use futures::stream::{self, StreamExt as _};
use serde::de::DeserializeOwned;
use store::{Store, StoreError, keys};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::leader::attempts;
use crate::leader::leadership::{LeaderHandle, RankQuery};
use crate::rpc::status::leadership_lost;

/// A running rank responds within a few milliseconds, if it gets CPU time and is reachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A worker gets a rank's thread stacks within two seconds, from the rank or from the kernel.
const STACKS_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for one store request. It is short, so that a partial report is returned before the
/// client times out.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_READS: usize = 16;
/// Maximum number of operations across all ranks. At about 350 bytes each, the response stays well
/// below the size limit.
const MAX_TOTAL_ENTRIES: usize = 64 << 10;
/// Minimum number of operations requested per rank: the current one and those just before it.
const MIN_ENTRIES_PER_RANK: usize = 16;

/// How many of a job's newest generations keep their logs.
const RETAINED_GENERATIONS: usize = 8;

/// A rank's response, or the reason that there is none.
type RankResult = Result<RankResponse, String>;

/// A rank's response to a diagnostic query.
#[derive(Debug)]
pub(crate) enum RankResponse {
    /// The rank's most recent collective operations.
    Flight(Box<FlightLog>),
    /// The stacks of the rank's threads.
    Stacks(Box<StackDump>),
    /// The state of the rank's profile.
    Profile(ProfileResponse),
}

/// Selects the stack dumps to include in a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StackSelection {
    /// No stacks.
    None,
    /// The stored stacks of ranks that were replaced.
    Stored,
    /// The current stacks of running ranks.
    Live,
}

/// The queries to ranks that are waiting for responses.
pub(crate) struct RankQueries {
    next_id: AtomicU64,
    open_queries: Mutex<BTreeMap<u64, OpenQuery>>,
}

struct OpenQuery {
    job: Name,
    responses: mpsc::Sender<(TaskId, RankResult)>,
}

impl Default for RankQueries {
    fn default() -> Self {
        Self {
            // Skip the id that is reserved for a rank's final flight log.
            next_id: AtomicU64::new(FINAL_FLIGHT_LOG_REQUEST + 1),
            open_queries: Mutex::default(),
        }
    }
}

impl RankQueries {
    /// Opens a query to at most `ranks` ranks.
    fn start_query(self: &Arc<Self>, job: &Name, ranks: usize) -> QueryHandle {
        let query_id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (responses, inbox) = mpsc::channel(ranks.max(1));
        lock(&self.open_queries).insert(query_id, OpenQuery { job: job.clone(), responses });
        QueryHandle { query_id, queries: Arc::clone(self), inbox }
    }

    /// Delivers a worker's response. A response that matches no open query is dropped.
    pub(crate) fn deliver_response(&self, query_id: u64, task: &TaskId, result: RankResult) {
        let open_queries = lock(&self.open_queries);
        let Some(query) = open_queries.get(&query_id) else { return };
        if query.job == task.workload {
            // The channel is full only if more responses arrive than were requested.
            let _ = query.responses.try_send((task.clone(), result));
        }
    }
}

/// The receiving end of an open query. Dropping it closes the query.
struct QueryHandle {
    query_id: u64,
    queries: Arc<RankQueries>,
    inbox: mpsc::Receiver<(TaskId, RankResult)>,
}

impl QueryHandle {
    /// Waits for `count` responses, or returns those that arrived within `max_wait`.
    async fn collect_responses(
        &mut self,
        count: usize,
        max_wait: Duration,
    ) -> BTreeMap<TaskId, RankResult> {
        let deadline = Instant::now() + max_wait;
        let mut responses = BTreeMap::new();
        while responses.len() < count
            && let Ok(Some((task, result))) = timeout_at(deadline, self.inbox.recv()).await
        {
            responses.insert(task, result);
        }
        responses
    }
}

impl Drop for QueryHandle {
    fn drop(&mut self) {
        lock(&self.queries.open_queries).remove(&self.query_id);
    }
}

/// Collects flight logs and stacks.
pub(crate) struct FlightLogCollector {
    pub(crate) store: Store,
    pub(crate) queries: Arc<RankQueries>,
}

impl FlightLogCollector {
    /// Builds a job's flight report. Without `requested`, it covers the current generation, or else
    /// the newest one with stored logs.
    pub(crate) async fn report(
        &self,
        leadership: &LeaderHandle,
        job: &Workload<WorkloadSpec>,
        requested: Option<Generation>,
        stacks: StackSelection,
    ) -> Result<FlightReport, Status> {
        let name = &job.id;
        let status = &job.status;
        if status.generation == Generation(0) {
            let message = format!("job `{name}` has not run yet: {}", status.reason);
            return Err(Status::failed_precondition(message));
        }
        if let Some(requested) = requested.filter(|requested| *requested > status.generation) {
            return Err(Status::invalid_argument(format!(
                "job `{name}` has no generation {}: the newest is {}",
                requested.0, status.generation.0
            )));
        }

        let mut generation = requested.unwrap_or(status.generation);
        let count = rank_count(job, generation);
        let mut ranks: Vec<RankFlight> =
            (0..count).map(|rank| placeholder_entry(job, Rank(rank))).collect();
        let mut notes = Vec::new();
        let entries_per_rank =
            (MAX_TOTAL_ENTRIES / ranks.len()).clamp(MIN_ENTRIES_PER_RANK, MAX_FLIGHT_ENTRIES);
        let is_live = generation == status.generation
            && self
                .query_flight_logs(leadership, name, generation, entries_per_rank, &mut ranks)
                .await?;

        let stored_keys =
            with_store_timeout(list_stored_keys(&self.store, name, keys::parse_flight_log)).await;
        let stored_keys = stored_keys.unwrap_or_else(|reason| {
            notes.push(format!("the saved flight logs cannot be listed: {reason}"));
            BTreeMap::new()
        });

        let stacks = match stacks {
            StackSelection::None => Vec::new(),
            StackSelection::Live => {
                // Query all ranks, and do not store the dumps.
                self.query_stacks(leadership, name, generation, None, false).await?
            }
            StackSelection::Stored => {
                self.read_stored_stacks(name, requested).await.unwrap_or_else(|reason| {
                    notes.push(format!("the saved stacks cannot be read: {reason}"));
                    Vec::new()
                })
            }
        };

        if !is_live && requested.is_none() && !stored_keys.contains_key(&generation) {
            let newest = stored_keys
                .keys()
                .rev()
                .find(|stored_generation| **stored_generation < generation)
                .copied();
            // A rank that hung may have left only stacks.
            let newest = newest.or_else(|| stacks.first().map(|dump| dump.generation));
            generation = newest.ok_or_else(|| {
                let reason = notes.first().map(|note| format!("; {note}")).unwrap_or_default();
                Status::failed_precondition(format!(
                    "job `{name}` has no flight log: no rank is running, and none was saved from \
                     a rank that failed or was killed (the job is {}: {}){reason}",
                    status.phase, status.reason
                ))
            })?;
            notes.push(format!(
                "generation {} has no flight logs; showing generation {}",
                status.generation.0, generation.0
            ));
            ranks.extend(
                (count..rank_count(job, generation)).map(|rank| placeholder_entry(job, Rank(rank))),
            );
        }

        let generation_keys = stored_keys.get(&generation).cloned().unwrap_or_default();
        self.read_stored_logs(
            job,
            generation,
            &generation_keys,
            entries_per_rank,
            &mut ranks,
            is_live,
        )
        .await;
        let findings = compare_logs(generation, &ranks);
        let verdict = findings.iter().map(ToString::to_string).collect();
        let job = name.clone();
        let phase = status.phase;
        Ok(FlightReport { job, phase, generation, ranks, notes, findings, verdict, stacks })
    }

    /// Queries the running ranks, and waits for their responses.
    pub(crate) async fn query_ranks(
        &self,
        leadership: &LeaderHandle,
        job: &Name,
        generation: Generation,
        request: RankQuery,
        max_wait: Duration,
    ) -> Result<Vec<(TaskLocation, Option<RankResult>)>, Status> {
        // `MAX_LANES` is also the upper bound on a job's rank count.
        let mut query = self.queries.start_query(job, MAX_LANES as usize);
        let query_id = query.query_id;
        let locations =
            leadership.query_ranks(job.clone(), generation, query_id, request.clone()).await?;

        let connected_count = locations.iter().filter_map(|it| request.session_to(it)).count();
        let mut responses = tokio::select! {
            responses = query.collect_responses(connected_count, max_wait) => responses,
            // The sessions ended with the leadership, so missing responses would say nothing about
            // the ranks.
            () = leadership.term_ended.cancelled() => return Err(leadership_lost()),
        };

        let results = locations.into_iter().map(|placement| {
            let result = responses.remove(&placement.task);
            (placement, result)
        });
        Ok(results.collect())
    }

    /// Fills `ranks` with the running ranks' flight logs. Returns `false` if no rank is running.
    async fn query_flight_logs(
        &self,
        leadership: &LeaderHandle,
        job: &Name,
        generation: Generation,
        entries_per_rank: usize,
        ranks: &mut [RankFlight],
    ) -> Result<bool, Status> {
        let request = RankQuery::FlightLog { max_entries: entries_per_rank as u32 };
        let responses =
            self.query_ranks(leadership, job, generation, request, RESPONSE_TIMEOUT).await?;
        let is_live = !responses.is_empty();

        for (placement, result) in responses {
            let Some(flight) = ranks.iter_mut().find(|flight| flight.rank == placement.rank) else {
                continue;
            };
            flight.missing_reason = match result {
                Some(Ok(RankResponse::Flight(log))) => {
                    flight.source = FlightSource::Live;
                    flight.log = Some(*log);
                    String::new()
                }
                Some(Ok(_)) => "it sent an unexpected response".into(),
                Some(Err(reason)) => reason,
                None if placement.session.is_none() => {
                    format!("its worker `{}` is not connected", placement.worker)
                }
                None => format!(
                    "it did not respond within {} s: its process on `{}` gets no CPU time, or cannot be \
                     reached",
                    RESPONSE_TIMEOUT.as_secs(),
                    placement.worker
                ),
            };
            flight.worker = Some(placement.worker);
            flight.host = placement.host;
        }
        Ok(is_live)
    }

    /// Requests thread stacks from all running ranks, or only from `target_rank`. Returns the dumps
    /// that arrived in time, ordered by rank. With `keep`, the workers also store them.
    pub(crate) async fn query_stacks(
        &self,
        leadership: &LeaderHandle,
        job: &Name,
        generation: Generation,
        target_rank: Option<Rank>,
        keep: bool,
    ) -> Result<Vec<StackDump>, Status> {
        let request = RankQuery::Stacks { only_rank: target_rank, keep };
        let responses =
            self.query_ranks(leadership, job, generation, request, STACKS_TIMEOUT).await?;
        let stacks = responses.into_iter().filter_map(|(_, result)| match result? {
            Ok(RankResponse::Stacks(dump)) => Some(*dump),
            _ => None,
        });
        Ok(stacks.collect())
    }

    /// Reads the stored stacks of the `requested` generation, or else of the newest one that has
    /// any.
    async fn read_stored_stacks(
        &self,
        job: &Name,
        requested: Option<Generation>,
    ) -> Result<Vec<StackDump>, String> {
        let stored_keys =
            with_store_timeout(list_stored_keys(&self.store, job, keys::parse_stacks)).await?;
        let selected_generation = requested.or_else(|| stored_keys.keys().next_back().copied());
        let mut dumps = Vec::new();
        for key in selected_generation
            .and_then(|requested| stored_keys.get(&requested))
            .into_iter()
            .flat_map(StoredKeys::values)
        {
            dumps.push(self.read_json(key, MAX_DUMP_BYTES).await?);
        }
        Ok(dumps)
    }

    /// Reads the stored logs of ranks that have not responded.
    async fn read_stored_logs(
        &self,
        job: &Workload<WorkloadSpec>,
        generation: Generation,
        stored_keys: &StoredKeys,
        entries_per_rank: usize,
        ranks: &mut [RankFlight],
        is_live: bool,
    ) {
        let mut logs_to_read = Vec::new();
        for flight in ranks.iter_mut().filter(|flight| flight.log.is_none()) {
            if let Some(exit_reason) = recorded_exit_reason(job, generation, flight.rank) {
                flight.missing_reason = exit_reason;
            }
            if let Some(key) = stored_keys.get(&flight.rank) {
                logs_to_read.push((key, flight));
            } else if !is_live {
                flight.missing_reason =
                    format!("{}, and its log was not saved", flight.missing_reason);
            }
        }

        let read = async |(key, flight): (&String, &mut RankFlight)| {
            match self.read_json::<FlightLog>(key, MAX_FLIGHT_LOG_BYTES).await {
                Ok(mut log) => {
                    // Truncate right away, because the full logs of a large gang would exhaust
                    // memory.
                    log.keep_last(entries_per_rank);
                    flight.missing_reason.clear();
                    flight.source = FlightSource::Kept;
                    flight.host = log.host.clone();
                    flight.log = Some(log);
                }
                Err(reason) => {
                    flight.missing_reason = format!("its saved log cannot be read: {reason}")
                }
            }
        };
        stream::iter(logs_to_read).for_each_concurrent(MAX_CONCURRENT_READS, read).await;
    }

    async fn read_json<T: DeserializeOwned>(&self, key: &str, max_bytes: u64) -> Result<T, String> {
        let bytes = with_store_timeout(self.store.get_bounded(key, max_bytes)).await?;
        serde_json::from_slice(&bytes).map_err(|error| error.to_string())
    }
}

/// Extracts the generation and rank from the object key of a job's flight log or stack dump.
type ParseKey = fn(&Name, &str) -> Option<(Generation, Rank)>;

/// The object keys stored for one generation, by rank.
type StoredKeys = BTreeMap<Rank, String>;

/// Lists the stored objects that `parse` recognises, by generation.
async fn list_stored_keys(
    store: &Store,
    job: &Name,
    parse: ParseKey,
) -> Result<BTreeMap<Generation, StoredKeys>, StoreError> {
    let mut stored_keys: BTreeMap<Generation, StoredKeys> = BTreeMap::new();
    for object in store.list(&keys::flight_logs(job)).await? {
        if let Some((generation, rank)) = parse(job, &object.key) {
            stored_keys.entry(generation).or_default().insert(rank, object.key);
        }
    }
    Ok(stored_keys)
}

/// Deletes the stored logs and stacks of all but the newest generations.
pub(crate) async fn delete_old_flight_logs(store: &Store, job: &Name) -> Result<(), StoreError> {
    for parse in [keys::parse_flight_log as ParseKey, keys::parse_stacks] {
        let stored_keys = list_stored_keys(store, job, parse).await?;
        let old_keys: Vec<String> = stored_keys
            .into_values()
            .rev()
            .skip(RETAINED_GENERATIONS)
            .flat_map(StoredKeys::into_values)
            .collect();
        store.delete_all(old_keys).await?;
    }
    Ok(())
}

async fn with_store_timeout<T>(
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, String> {
    attempts::with_timeout(STORE_TIMEOUT, work).await.map_err(|error| error.to_string())
}

/// Returns the number of ranks in a generation. That is not recorded for earlier generations, so
/// the estimate is the larger of the job's minimum and its current size.
fn rank_count(job: &Workload<WorkloadSpec>, generation: Generation) -> u32 {
    let current_size = u32::try_from(job.status.gang.len()).unwrap_or(u32::MAX);
    match &job.spec {
        _ if current_size > 0 && generation == job.status.generation => current_size,
        WorkloadSpec::Job(spec) => current_size.max(spec.resources.ranks.min()),
        WorkloadSpec::Command(spec) => current_size.max(spec.ranks.min()),
        WorkloadSpec::Replicas(_) => current_size.max(1),
    }
}

/// Returns a report entry for a rank of which only the placement is known.
fn placeholder_entry(job: &Workload<WorkloadSpec>, rank: Rank) -> RankFlight {
    let placement = job.status.gang.iter().find(|placement| placement.rank == rank);
    RankFlight {
        rank,
        worker: placement.map(|placement| placement.worker.clone()),
        host: String::new(),
        source: FlightSource::None,
        missing_reason: "it is not running".into(),
        log: None,
    }
}

/// Describes how a rank ended, if the job's record says so.
fn recorded_exit_reason(
    job: &Workload<WorkloadSpec>,
    generation: Generation,
    rank: Rank,
) -> Option<String> {
    let cause = job.status.first_cause.as_ref()?;
    let is_this_rank = cause.generation == generation && cause.rank == Some(rank);
    is_this_rank.then(|| format!("it failed first: {}", cause.cause))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use api::JobSpec;
    use api::records::{JobStatus, Placement};

    use super::*;

    #[test]
    fn rank_count_follows_a_gang_below_its_minimum_size() {
        let text = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n\
                    [resources]\nranks = 3\n";
        let spec = JobSpec::parse(text, "job.toml", Path::new("/"), &[]).expect("a job");
        let survivor = Placement::new(Rank(0), "w1".parse().expect("a name"), 0);
        let status =
            JobStatus { generation: Generation(4), gang: vec![survivor], ..JobStatus::default() };
        let name = spec.name.clone();
        let mut job = Workload::from_parts(name.clone(), name, WorkloadSpec::Job(spec), status);

        assert_eq!((rank_count(&job, Generation(4)), rank_count(&job, Generation(3))), (1, 3));
        job.status.gang.clear();
        assert_eq!(rank_count(&job, Generation(4)), 3);
    }

    #[tokio::test]
    async fn the_logs_of_the_newest_generations_are_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&api::config::StoreSection::default(), &uri).expect("opens");
        let job: Name = "a".parse().expect("a name");

        let last = RETAINED_GENERATIONS as u64 + 3;
        for generation in 1..=last {
            for rank in [0, 11] {
                for key in [keys::flight_log, keys::stacks] {
                    let key = key(&job, Generation(generation), Rank(rank));
                    store.put(&key, "{}".into()).await.expect("stored");
                }
            }
        }

        delete_old_flight_logs(&store, &job).await.expect("deletes");
        for parse in [keys::parse_flight_log as ParseKey, keys::parse_stacks] {
            let stored_keys = list_stored_keys(&store, &job, parse).await.expect("lists");
            let generations: Vec<u64> = stored_keys.keys().map(|generation| generation.0).collect();
            assert_eq!(generations, (4..=last).collect::<Vec<_>>());
            assert!(stored_keys.values().all(|ranks| ranks.keys().eq(&[Rank(0), Rank(11)])));
        }
    }

    fn task(generation: u64, rank: u32) -> TaskId {
        let workload = "a".parse().expect("a name");
        TaskId { workload, generation: Generation(generation), rank: Rank(rank) }
    }

    #[tokio::test]
    async fn responses_from_other_jobs_and_closed_queries_are_ignored() {
        let queries = Arc::new(RankQueries::default());
        let job: Name = "a".parse().expect("a name");
        let mut query = queries.start_query(&job, 3);
        let query_id = query.query_id;
        assert_ne!(query_id, FINAL_FLIGHT_LOG_REQUEST);

        let log = |rank| {
            let log = FlightLog { rank: Rank(rank), ..FlightLog::default() };
            Ok(RankResponse::Flight(Box::new(log)))
        };
        queries.deliver_response(query_id, &task(2, 0), log(0));
        let other = TaskId { workload: "b".parse().expect("a name"), ..task(2, 1) };
        queries.deliver_response(query_id, &other, log(1));
        queries.deliver_response(query_id + 1, &task(2, 1), log(1));
        queries.deliver_response(query_id, &task(2, 2), Err("it has just been started".into()));

        let responses = query.collect_responses(2, RESPONSE_TIMEOUT).await;
        let outcomes: Vec<_> =
            responses.iter().map(|(task, log)| (task.rank.0, log.is_ok())).collect();
        assert_eq!(outcomes, [(0, true), (2, false)]);

        drop(query);
        assert!(lock(&queries.open_queries).is_empty());
        queries.deliver_response(query_id, &task(2, 1), log(1));

        let mut query = queries.start_query(&job, 1);
        queries.deliver_response(query.query_id, &task(2, 0), log(0));
        assert_eq!(
            query.collect_responses(1, RESPONSE_TIMEOUT).await.len(),
            1,
            "nothing more is waited for"
        );
    }
}
