//! Serves `cluster flight`. A *flight log* lists a rank's recent collective operations. This module
//! queries the running ranks for theirs, reads the stored logs of the other ranks, and has the core
//! compare them.
//!
//! Nothing here is recorded or acknowledged. A rank that does not respond in time has no log, which
//! is itself a useful finding.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::diagnosis::finding::{FlightReport, FlightSource, RankFlight};
use api::diagnosis::flight::{FLIGHT_ENTRIES_MAX, FLIGHT_LOG_BYTES_MAX, FlightLog};
use api::diagnosis::stacks::{STACKS_BYTES_MAX, StackDump};
use api::job::LANES_MAX;
use api::lock;
use api::protocol::session::FLIGHT_LAST;
use api::records::Workload;
use api::{Generation, Name, Rank, Spec, TaskId};
use coordinator_core::TaskPlace;
use coordinator_core::flight::findings;
use futures::stream::{self, StreamExt as _};
use serde::de::DeserializeOwned;
use store::{Store, StoreError, keys};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::leader::attempts;
use crate::leader::leadership::{LeaderQuestion, Leadership};
use crate::rpc::status::leadership_lost;

/// A running rank responds within a few milliseconds, if it gets CPU time and is reachable.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// A worker gets a rank's thread stacks within two seconds, from the rank or from the kernel.
const STACKS_WAIT: Duration = Duration::from_secs(3);
/// If a store request takes longer, the report is built without it, before the caller gives up.
const STORE_WAIT: Duration = Duration::from_secs(3);
const READS_AT_ONCE: usize = 16;
/// The most operations across all ranks. At about 350 bytes each, the response stays well below the
/// size limit.
const ENTRIES_IN_ALL: usize = 64 << 10;
/// The fewest operations requested per rank: the current one and those just before it.
const ENTRIES_MIN: usize = 16;

/// How many of a job's newest generations keep their logs.
const GENERATIONS_KEPT: usize = 8;

/// A rank's response, or the reason that there is none.
type Told = Result<Answer, String>;

/// A rank's response to a diagnostic query.
#[derive(Debug)]
pub(crate) enum Answer {
    /// The rank's most recent collective operations.
    Flight(Box<FlightLog>),
    /// The stacks of the rank's threads.
    Stacks(Box<StackDump>),
}

/// Selects the stack dumps to include in a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WantedStacks {
    /// No stacks.
    None,
    /// The stored stacks of ranks that were replaced.
    Kept,
    /// The current stacks of running ranks.
    Live,
}

/// The queries to ranks that are waiting for responses.
pub(crate) struct Questions {
    next: AtomicU64,
    open: Mutex<BTreeMap<u64, Open>>,
}

struct Open {
    job: Name,
    answers: mpsc::Sender<(TaskId, Told)>,
}

impl Default for Questions {
    fn default() -> Self {
        Self { next: AtomicU64::new(FLIGHT_LAST + 1), open: Mutex::default() }
    }
}

impl Questions {
    /// Opens a query to at most `ranks` ranks.
    fn ask(self: &Arc<Self>, job: &Name, ranks: usize) -> Question {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (answers, inbox) = mpsc::channel(ranks.max(1));
        lock(&self.open).insert(number, Open { job: job.clone(), answers });
        Question { number, questions: Arc::clone(self), inbox }
    }

    /// Delivers a worker's response. A response that matches no open query is dropped.
    pub(crate) fn answer(&self, number: u64, task: &TaskId, told: Told) {
        let open = lock(&self.open);
        let Some(question) = open.get(&number) else { return };
        if question.job == task.workload {
            // The channel is full only if more responses arrive than were requested.
            let _ = question.answers.try_send((task.clone(), told));
        }
    }
}

/// The receiving end of an open query. Dropping it closes the query.
struct Question {
    number: u64,
    questions: Arc<Questions>,
    inbox: mpsc::Receiver<(TaskId, Told)>,
}

impl Question {
    /// Waits for `count` responses, or returns those that arrived within `wait`.
    async fn answers(&mut self, count: usize, wait: Duration) -> BTreeMap<TaskId, Told> {
        let deadline = Instant::now() + wait;
        let mut answers = BTreeMap::new();
        while answers.len() < count
            && let Ok(Some((task, told))) = timeout_at(deadline, self.inbox.recv()).await
        {
            answers.insert(task, told);
        }
        answers
    }
}

impl Drop for Question {
    fn drop(&mut self) {
        lock(&self.questions.open).remove(&self.number);
    }
}

/// Collects flight logs and stacks.
pub(crate) struct FlightLogCollector {
    pub(crate) store: Store,
    pub(crate) questions: Arc<Questions>,
}

impl FlightLogCollector {
    /// Builds a job's flight report. Without `requested`, it covers the current generation, or else
    /// the newest one with stored logs.
    pub(crate) async fn report(
        &self,
        leadership: &Leadership,
        job: &Workload<Spec>,
        wanted: Option<Generation>,
        stacks: WantedStacks,
    ) -> Result<FlightReport, Status> {
        let (name, status) = (&job.id, &job.status);
        if status.generation == Generation(0) {
            let text = format!("job `{name}` has not run yet: {}", status.reason);
            return Err(Status::failed_precondition(text));
        }
        if let Some(wanted) = wanted.filter(|wanted| *wanted > status.generation) {
            return Err(Status::invalid_argument(format!(
                "job `{name}` has no generation {}: the newest is {}",
                wanted.0, status.generation.0
            )));
        }

        let mut generation = wanted.unwrap_or(status.generation);
        let count = ranks_in(job, generation);
        let mut ranks: Vec<RankFlight> = (0..count).map(|rank| unknown(job, Rank(rank))).collect();
        let mut notes = Vec::new();
        let entries = (ENTRIES_IN_ALL / ranks.len()).clamp(ENTRIES_MIN, FLIGHT_ENTRIES_MAX);
        let is_live = generation == status.generation
            && self.ask_logs(leadership, name, generation, entries, &mut ranks).await?;

        let kept = in_time(list(&self.store, name, keys::parse_flight)).await;
        let kept = kept.unwrap_or_else(|why| {
            notes.push(format!("the kept flight logs cannot be listed: {why}"));
            BTreeMap::new()
        });

        let stacks = match stacks {
            WantedStacks::None => Vec::new(),
            WantedStacks::Live => {
                self.ask_stacks(leadership, name, generation, None, false).await?
            }
            WantedStacks::Kept => self.read_stacks(name, wanted).await.unwrap_or_else(|why| {
                notes.push(format!("the kept stacks cannot be read: {why}"));
                Vec::new()
            }),
        };

        if !is_live && wanted.is_none() && !kept.contains_key(&generation) {
            let newest = kept.keys().rev().find(|kept| **kept < generation).copied();
            // A rank that hung may have left only stacks.
            let newest = newest.or_else(|| stacks.first().map(|dump| dump.generation));
            generation = newest.ok_or_else(|| {
                let why = notes.first().map(|note| format!("; {note}")).unwrap_or_default();
                Status::failed_precondition(format!(
                    "job `{name}` has no flight log: no rank is running, and none was kept of a rank that \
                     failed or was killed (the job is {}: {}){why}",
                    status.phase, status.reason
                ))
            })?;
            notes.push(format!(
                "generation {} has no flight logs; these are of generation {}",
                status.generation.0, generation.0
            ));
            ranks.extend((count..ranks_in(job, generation)).map(|rank| unknown(job, Rank(rank))));
        }

        let own = kept.get(&generation).cloned().unwrap_or_default();
        self.read_kept(job, generation, &own, entries, &mut ranks, is_live).await;
        let findings = findings(generation, &ranks);
        let verdict = findings.iter().map(ToString::to_string).collect();
        let (job, phase) = (name.clone(), status.phase);
        Ok(FlightReport { job, phase, generation, ranks, notes, findings, verdict, stacks })
    }

    /// Queries the running ranks, and waits for their responses.
    async fn ask(
        &self,
        leadership: &Leadership,
        job: &Name,
        generation: Generation,
        asked: LeaderQuestion,
        wait: Duration,
    ) -> Result<Vec<(TaskPlace, Option<Told>)>, Status> {
        let mut question = self.questions.ask(job, LANES_MAX as usize);
        let number = question.number;
        let places = leadership.ask_ranks(job.clone(), generation, number, asked).await?;

        let reached = places.iter().filter(|place| place.session.is_some()).count();
        let mut answers = tokio::select! {
            answers = question.answers(reached, wait) => answers,
            // The sessions ended with the leadership, so missing responses would say nothing about
            // the ranks.
            () = leadership.over.cancelled() => return Err(leadership_lost()),
        };

        let told = places.into_iter().map(|place| {
            let told = answers.remove(&place.task);
            (place, told)
        });
        Ok(told.collect())
    }

    /// Fills `ranks` with the running ranks' flight logs. Returns `false` if no rank is running.
    async fn ask_logs(
        &self,
        leadership: &Leadership,
        job: &Name,
        generation: Generation,
        entries: usize,
        ranks: &mut [RankFlight],
    ) -> Result<bool, Status> {
        let asked = LeaderQuestion::Flight { entries: entries as u32 };
        let answers = self.ask(leadership, job, generation, asked, ANSWER_WAIT).await?;
        let is_live = !answers.is_empty();

        for (place, told) in answers {
            let Some(flight) = ranks.iter_mut().find(|flight| flight.rank == place.rank) else {
                continue;
            };
            flight.absent = match told {
                Some(Ok(Answer::Flight(log))) => {
                    (flight.source, flight.log) = (FlightSource::Live, Some(*log));
                    String::new()
                }
                Some(Ok(Answer::Stacks(_))) => "it gave another answer".into(),
                Some(Err(why)) => why,
                None if place.session.is_none() => {
                    format!("its worker `{}` is not connected", place.worker)
                }
                None => format!(
                    "it did not answer within {} s: its process on `{}` gets no processor time, or cannot be \
                     reached",
                    ANSWER_WAIT.as_secs(),
                    place.worker
                ),
            };
            (flight.worker, flight.host) = (Some(place.worker), place.host);
        }
        Ok(is_live)
    }

    /// Requests thread stacks from all running ranks, or from `only` one. Returns the dumps that
    /// arrived in time, ordered by rank. With `keep`, the workers also store them.
    pub(crate) async fn ask_stacks(
        &self,
        leadership: &Leadership,
        job: &Name,
        generation: Generation,
        only: Option<Rank>,
        keep: bool,
    ) -> Result<Vec<StackDump>, Status> {
        let asked = LeaderQuestion::Stacks { only, keep };
        let answers = self.ask(leadership, job, generation, asked, STACKS_WAIT).await?;
        let stacks = answers.into_iter().filter_map(|(_, told)| match told? {
            Ok(Answer::Stacks(dump)) => Some(*dump),
            _ => None,
        });
        Ok(stacks.collect())
    }

    /// Reads the stored stacks of the `requested` generation, or else of the newest one that has
    /// any.
    async fn read_stacks(
        &self,
        job: &Name,
        wanted: Option<Generation>,
    ) -> Result<Vec<StackDump>, String> {
        let kept = in_time(list(&self.store, job, keys::parse_stacks)).await?;
        let newest = wanted.or_else(|| kept.keys().next_back().copied());
        let mut dumps = Vec::new();
        for key in newest.and_then(|wanted| kept.get(&wanted)).into_iter().flat_map(Kept::values) {
            dumps.push(self.read(key, STACKS_BYTES_MAX).await?);
        }
        Ok(dumps)
    }

    /// Reads the stored logs of ranks that have not responded.
    async fn read_kept(
        &self,
        job: &Workload<Spec>,
        generation: Generation,
        kept: &Kept,
        entries: usize,
        ranks: &mut [RankFlight],
        is_live: bool,
    ) {
        let mut wanted = Vec::new();
        for flight in ranks.iter_mut().filter(|flight| flight.log.is_none()) {
            if let Some(end) = known_end(job, generation, flight.rank) {
                flight.absent = end;
            }
            if let Some(key) = kept.get(&flight.rank) {
                wanted.push((key, flight));
            } else if !is_live {
                flight.absent = format!("{}, and its log was not kept", flight.absent);
            }
        }

        let read = async |(key, flight): (&String, &mut RankFlight)| {
            match self.read::<FlightLog>(key, FLIGHT_LOG_BYTES_MAX).await {
                Ok(mut log) => {
                    // Truncate right away, because the full logs of a large gang would exhaust
                    // memory.
                    log.keep_last(entries);
                    flight.absent.clear();
                    (flight.source, flight.host) = (FlightSource::Kept, log.host.clone());
                    flight.log = Some(log);
                }
                Err(why) => flight.absent = format!("its kept log cannot be read: {why}"),
            }
        };
        stream::iter(wanted).for_each_concurrent(READS_AT_ONCE, read).await;
    }

    async fn read<T: DeserializeOwned>(&self, key: &str, bytes_max: u64) -> Result<T, String> {
        let bytes = in_time(self.store.get_bounded(key, bytes_max)).await?;
        serde_json::from_slice(&bytes).map_err(|error| error.to_string())
    }
}

/// Parses keys of one kind.
type ParseKey = fn(&Name, &str) -> Option<(Generation, Rank)>;

/// The object keys stored for one generation, by rank.
type Kept = BTreeMap<Rank, String>;

/// Lists the stored objects that `parse` recognises, by generation.
async fn list(
    store: &Store,
    job: &Name,
    parse: ParseKey,
) -> Result<BTreeMap<Generation, Kept>, StoreError> {
    let mut kept: BTreeMap<Generation, Kept> = BTreeMap::new();
    for object in store.list(&keys::flights(job)).await? {
        if let Some((generation, rank)) = parse(job, &object.key) {
            kept.entry(generation).or_default().insert(rank, object.key);
        }
    }
    Ok(kept)
}

/// Deletes the stored logs and stacks of all but the newest generations.
pub(crate) async fn drop_old_flights(store: &Store, job: &Name) -> Result<(), StoreError> {
    for parse in [keys::parse_flight as ParseKey, keys::parse_stacks] {
        let kept = list(store, job, parse).await?;
        let old: Vec<String> =
            kept.into_values().rev().skip(GENERATIONS_KEPT).flat_map(Kept::into_values).collect();
        store.delete_all(old).await?;
    }
    Ok(())
}

async fn in_time<T>(work: impl Future<Output = Result<T, StoreError>>) -> Result<T, String> {
    attempts::in_time(STORE_WAIT, work).await.map_err(|error| error.to_string())
}

/// Returns the number of ranks in a generation. That is not recorded for earlier generations, so
/// the estimate is the larger of the job's minimum and its current size.
fn ranks_in(job: &Workload<Spec>, generation: Generation) -> u32 {
    let present = u32::try_from(job.status.gang.len()).unwrap_or(u32::MAX);
    match &job.spec {
        _ if present > 0 && generation == job.status.generation => present,
        Spec::Job(spec) => present.max(spec.resources.ranks.min()),
        Spec::Command(spec) => present.max(spec.ranks.min()),
        Spec::Replicas(_) => present.max(1),
    }
}

/// Returns a report entry for a rank of which only the placement is known.
fn unknown(job: &Workload<Spec>, rank: Rank) -> RankFlight {
    let place = job.status.gang.iter().find(|place| place.rank == rank);
    RankFlight {
        rank,
        worker: place.map(|place| place.worker.clone()),
        host: String::new(),
        source: FlightSource::None,
        absent: "it is not running".into(),
        log: None,
    }
}

/// Describes how a rank ended, if the job's record says so.
fn known_end(job: &Workload<Spec>, generation: Generation, rank: Rank) -> Option<String> {
    let cause = job.status.first_cause.as_ref()?;
    let is_it = cause.generation == generation && cause.rank == Some(rank);
    is_it.then(|| format!("it failed first: {}", cause.cause))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use api::JobSpec;
    use api::records::{JobStatus, Placement};

    use super::*;

    #[test]
    fn a_gang_that_is_smaller_than_the_job_needs_has_no_silent_ranks() {
        let text = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n\
                    [resources]\nranks = 3\n";
        let spec = JobSpec::parse(text, "job.toml", Path::new("/"), &[]).expect("a job");
        let left = Placement::new(Rank(0), "w1".parse().expect("a name"), 0);
        let status =
            JobStatus { generation: Generation(4), gang: vec![left], ..JobStatus::default() };
        let name = spec.name.clone();
        let mut job = Workload::of(name.clone(), name, Spec::Job(spec), status);

        assert_eq!((ranks_in(&job, Generation(4)), ranks_in(&job, Generation(3))), (1, 3));
        job.status.gang.clear();
        assert_eq!(ranks_in(&job, Generation(4)), 3);
    }

    #[tokio::test]
    async fn the_logs_of_the_newest_generations_are_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&api::config::StoreSection::default(), &uri).expect("opens");
        let job: Name = "a".parse().expect("a name");

        let last = GENERATIONS_KEPT as u64 + 3;
        for generation in 1..=last {
            for rank in [0, 11] {
                for key in [keys::flight, keys::stacks] {
                    let key = key(&job, Generation(generation), Rank(rank));
                    store.put(&key, "{}".into()).await.expect("stored");
                }
            }
        }

        drop_old_flights(&store, &job).await.expect("deletes");
        for parse in [keys::parse_flight as ParseKey, keys::parse_stacks] {
            let kept = list(&store, &job, parse).await.expect("lists");
            let generations: Vec<u64> = kept.keys().map(|generation| generation.0).collect();
            assert_eq!(generations, (4..=last).collect::<Vec<_>>());
            assert!(kept.values().all(|ranks| ranks.keys().eq(&[Rank(0), Rank(11)])));
        }
    }

    fn task(generation: u64, rank: u32) -> TaskId {
        let workload = "a".parse().expect("a name");
        TaskId { workload, generation: Generation(generation), rank: Rank(rank) }
    }

    #[tokio::test]
    async fn answers_of_the_right_job_count_and_late_ones_do_not() {
        let questions = Arc::new(Questions::default());
        let job: Name = "a".parse().expect("a name");
        let mut question = questions.ask(&job, 3);
        let number = question.number;
        assert_ne!(number, FLIGHT_LAST);

        let log = |rank| {
            let log = FlightLog { rank: Rank(rank), ..FlightLog::default() };
            Ok(Answer::Flight(Box::new(log)))
        };
        questions.answer(number, &task(2, 0), log(0));
        let other = TaskId { workload: "b".parse().expect("a name"), ..task(2, 1) };
        questions.answer(number, &other, log(1));
        questions.answer(number + 1, &task(2, 1), log(1));
        questions.answer(number, &task(2, 2), Err("it has just been started".into()));

        let answers = question.answers(2, ANSWER_WAIT).await;
        let told: Vec<_> = answers.iter().map(|(task, log)| (task.rank.0, log.is_ok())).collect();
        assert_eq!(told, [(0, true), (2, false)]);

        drop(question);
        assert!(lock(&questions.open).is_empty());
        questions.answer(number, &task(2, 1), log(1));

        let mut question = questions.ask(&job, 1);
        questions.answer(question.number, &task(2, 0), log(0));
        assert_eq!(question.answers(1, ANSWER_WAIT).await.len(), 1, "nothing more is waited for");
    }
}
