//! Tests that queries for flight logs (each rank's recent operations) reach the workers through any
//! coordinator, and that the responses need no commit.

use crate::support::{CoordinatorGroup, FakeWorker, deploy, hello, job_spec, name, with_timeout};
use api::diagnosis::finding::{FlightReport, FlightSource};
use api::diagnosis::flight::FlightLog;
use api::protocol::session::{RankOrder, RankReport, WorkerMessage};
use api::{ExitClass, TaskId};
use client::{ClientError, ClusterClient};
use tokio::task::JoinHandle;

type PendingReport = JoinHandle<Result<FlightReport, ClientError>>;

fn request_report(client: &ClusterClient, job: &str) -> PendingReport {
    let client = client.clone();
    let job = name(job);
    // Request the latest generation (start of the job's ranks), without live stack traces.
    tokio::spawn(async move { client.flight_report(&job, None, false).await })
}

async fn await_report(pending_report: PendingReport) -> Result<FlightReport, ClientError> {
    with_timeout("an answer", pending_report).await.expect("no panic")
}

/// Receives the flight log query for each rank, and returns the query id that they share.
async fn receive_queries(worker: &mut FakeWorker, ranks: usize) -> u64 {
    let mut query_id = None;
    for _ in 0..ranks {
        let (task, order) = worker.expect_rank_order().await;
        let RankOrder::Flight { request, entries } = order else { panic!("{task}: {order:?}") };
        assert!(entries > 0);
        assert_eq!(*query_id.get_or_insert(request), request, "one question to all");
    }
    query_id.expect("asked")
}

fn flight_log(task: &TaskId, tag: &str) -> Option<Box<FlightLog>> {
    let generation = task.generation;
    let rank = task.rank;
    let tag = tag.to_owned();
    Some(Box::new(FlightLog { generation, rank, world_size: 2, tag, ..FlightLog::default() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flight_queries_work_through_a_follower_without_a_commit() {
    let mut group = CoordinatorGroup::start(3).await;
    let leader = group.leader().await;
    let follower = (1..=3).find(|node| *node != leader).expect("a follower");
    let client = group.client_for(&[group.address(follower)]).await;

    // A worker with 2 slots and no running tasks, for a job with 2 ranks.
    let worker_hello = hello("w1", 2, Vec::new());
    let mut worker =
        FakeWorker::attach(group.address(leader), worker_hello).await.expect("attaches");
    client.submit(&job_spec("a", 2)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(2).await;
    let sequence = worker.report(&tasks[0], RankReport::Running { step: api::Step(0) }).await;
    worker.wait_for_ack(sequence).await;

    // Read the commit index from the leader, because followers lag slightly.
    let leader_client = group.client_for(&[group.address(leader)]).await;
    let commit_index_before = leader_client.status().await.expect("answers").commit_index;

    let pending_report = request_report(&client, "a");
    let query_id = receive_queries(&mut worker, 2).await;
    for (task, tag) in tasks.iter().zip(["one", "two"]) {
        let (task, log) = (task.clone(), flight_log(task, tag));
        worker
            .send(WorkerMessage::Flight {
                request: query_id,
                task,
                log,
                missing_reason: String::new(),
            })
            .await;
    }

    let report = await_report(pending_report).await.expect("a report");
    let tags: Vec<&str> =
        report.ranks.iter().filter_map(|rank| rank.log.as_ref()).map(|log| &*log.tag).collect();
    assert_eq!(tags, ["one", "two"]);
    assert!(report.ranks.iter().all(|rank| rank.source == FlightSource::Live), "{report:?}");
    assert_eq!(report.ranks[0].host, "test-host");

    // One rank has no log and the other never responds. The report must still arrive in time.
    let pending_report = request_report(&client, "a");
    let query_id = receive_queries(&mut worker, 2).await;
    let task = tasks[0].clone();
    let missing_reason = "it is stopped".to_owned();
    worker.send(WorkerMessage::Flight { request: query_id, task, log: None, missing_reason }).await;

    let report = await_report(pending_report).await.expect("a report");
    assert!(report.verdict[0].starts_with("rank 0 has no flight log: it is stopped"), "{report:?}");
    assert!(report.verdict[1].starts_with("rank 1 has no flight log: it did not"), "{report:?}");
    assert_eq!(leader_client.status().await.expect("answers").commit_index, commit_index_before);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_flight_logs_give_clear_errors() {
    let mut group = CoordinatorGroup::start(1).await;
    let client = group.client().await;
    let missing_error = await_report(request_report(&client, "a")).await.expect_err("no such job");
    assert_eq!(missing_error.exit_class(), ExitClass::NotFound, "{missing_error}");

    client.submit(&job_spec("a", 1)).await.expect("accepted");
    let not_started_error =
        await_report(request_report(&client, "a")).await.expect_err("it has not run");
    assert!(not_started_error.to_string().contains("has not run yet"), "{not_started_error}");

    let worker_hello = hello("w1", 1, Vec::new());
    let mut worker = FakeWorker::attach(group.address(1), worker_hello).await.expect("attaches");
    let (tasks, _) = worker.run_gang(1).await;
    worker.finish_job(&tasks).await;
    let finished_error =
        await_report(request_report(&client, "a")).await.expect_err("nothing was kept");
    assert_eq!(finished_error.exit_class(), ExitClass::Conflict, "{finished_error}");
    assert!(finished_error.to_string().contains("no flight log"), "{finished_error}");

    let generation_error =
        client.flight_report(&name("a"), Some(9), false).await.expect_err("no such generation");
    assert_eq!(generation_error.exit_class(), ExitClass::Usage, "{generation_error}");

    deploy(&client, "talk", "a").await.expect("accepted");
    let endpoint_error =
        await_report(request_report(&client, "talk")).await.expect_err("an endpoint");
    assert!(endpoint_error.to_string().contains("that is an endpoint"), "{endpoint_error}");
    group.stop_all().await;
}
