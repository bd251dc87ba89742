//! Tests that a profile request reaches only the workers that can read it.

use api::diagnosis::profile::{ProfileProgress, ProfileRequest, ProfileResponse, RankProfile};
use api::protocol::command::Command;
use api::protocol::session::{
    CURRENT_LEVEL, CoordinatorMessage, OLDEST_LEVEL, RankOrder, RankReport, WorkerHello,
    WorkerMessage,
};
use api::{ExitClass, Step};
use client::ClusterClient;

use crate::support::{CoordinatorGroup, FakeWorker, hello, job_spec};

const REQUEST: ProfileRequest = ProfileRequest { id: 7, steps: 2, page: 0 };

fn profile_command() -> Command {
    Command::Profile { job: "a".into(), generation: None, ranks: [].into(), request: REQUEST }
}

/// Runs the job `a` with one rank, on a worker of this compatibility level.
async fn start_job(level: u32) -> (CoordinatorGroup, ClusterClient, FakeWorker) {
    let group = CoordinatorGroup::start(1).await;
    let address = group.address(group.leader().await);
    let client = group.client().await;
    let worker_hello = WorkerHello { level, ..hello("w1", 1, Vec::new()) };
    let mut worker = FakeWorker::attach(address, worker_hello).await.expect("attaches");

    client.submit(&job_spec("a", 1)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(1).await;
    let sequence = worker.report(&tasks[0], RankReport::Running { step: Step(0) }).await;
    worker.wait_for_ack(sequence).await;
    (group, client, worker)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_passes_on_the_request_and_the_page() {
    let (mut group, client, mut worker) = start_job(CURRENT_LEVEL).await;
    let page = RankProfile { first_step: Step(5), ..RankProfile::default() };
    let respond = async {
        let (task, order) = worker.expect_rank_order().await;
        let RankOrder::Profile { request, profile: REQUEST } = order else { panic!("{order:?}") };
        let response = ProfileResponse::Page(Box::new(page.clone()));
        worker.send(WorkerMessage::Profile { request, task, response }).await;
    };

    let command = profile_command();
    let (progress, ()) = tokio::join!(client.execute::<ProfileProgress>(&command), respond);
    assert_eq!(progress.expect("a response").pages, Some(vec![page]));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_of_an_earlier_release_never_gets_the_order() {
    let (mut group, client, mut worker) = start_job(OLDEST_LEVEL).await;
    let error = client.execute::<ProfileProgress>(&profile_command()).await.expect_err("too old");
    assert_eq!(error.exit_class(), ExitClass::Conflict);
    assert!(error.to_string().contains("upgrade its worker `w1`"), "{error}");

    // Messages arrive in order, so a profile order would come before this one.
    client.stop::<api::JobSpec>(api::records::KIND_JOB, "a").await.expect("stops");
    let message = worker.next_order().await.expect("connected");
    assert!(
        matches!(message, CoordinatorMessage::Deliver { order: RankOrder::Stop { .. }, .. }),
        "{message:?}"
    );
    group.stop_all().await;
}
