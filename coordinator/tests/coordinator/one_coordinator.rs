//! Tests one coordinator against a mock worker over gRPC: a job's lifecycle, its logs and events,
//! retried requests, and that secrets are never stored.
//!
//! A *gang* is all the ranks of a job, and an *order* is a message from the coordinator to a
//! worker. The number passed to `hello` is the worker's slot count, and the number passed to
//! `job_spec` is the job's rank count.

use crate::support::{
    CoordinatorGroup, FakeWorker, TOKEN, checkpoint, connect_raw, deploy, execute_request,
    folder_contains, hello, job_spec, name, rank_address, step_metrics, task_views, with_timeout,
};
use std::collections::BTreeMap;

use api::ids::Step;
use api::pb;
use api::protocol::command::{Command, RecordWithVersion};
use api::protocol::events::JobEvent;
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, RankOrder, RankReport, StopCause, WorkerMessage,
};
use api::records::{
    JobRecord, KIND_CHECKPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, Phase, ReplicasSpec,
};
use api::{ExitClass, JobSpec, Rank};
use client::EventStream;
use futures::future::join_all;
use tokio_stream::StreamExt as _;
use tonic::Code;

async fn next_event(events: &mut EventStream) -> Option<JobEvent> {
    with_timeout("an event", events.next()).await.map(|event| event.expect("an event"))
}

/// Reads events until one satisfies `predicate`.
async fn wait_for_event(
    events: &mut EventStream,
    predicate: impl Fn(&JobEvent) -> bool,
) -> JobEvent {
    loop {
        let event = next_event(events).await.expect("the stream goes on");
        if predicate(&event) {
            return event;
        }
    }
}

fn is_phase(event: &JobEvent, phase: Phase) -> bool {
    matches!(event, JobEvent::Status(status) if status.phase == phase)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_whose_heartbeats_wait_behind_log_lines_is_not_lost() {
    let lease = api::units::TimeSpan::seconds(2);
    let mut group =
        CoordinatorGroup::start_with(1, |config| config.coordinator.worker_lease = lease).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    client.submit(&job_spec("digits", 1)).await.expect("accepted");
    let (task, _) = worker.expect_start().await;

    // Send only log lines, and no heartbeat, for one and a half leases.
    for line in 0..60 {
        let sequence = worker.send_logs(&task, line, &["text"]).await;
        worker.wait_for_ack(sequence).await;
        tokio::time::sleep(lease.0 / 40).await;
    }

    let workers = client.workers().await.expect("lists");
    assert_eq!(workers[0].state, api::records::WorkerState::Attached);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_runs_to_completion_without_storing_secrets() {
    let mut group = CoordinatorGroup::start(1).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 2, Vec::new())).await.expect("attaches");
    let job = name("digits");

    let record = client.submit(&job_spec("digits", 2)).await.expect("accepted");
    assert_eq!(record.spec.name, job);
    let mut events = client.watch(&job).await.expect("watches");
    let first_event = next_event(&mut events).await.expect("an event");
    assert!(matches!(first_event, JobEvent::Status(_)), "{first_event:?}");

    let (tasks, secret) = worker.run_gang(2).await;
    assert_eq!(secret.len(), 64, "256 bits in hex");
    wait_for_event(&mut events, |event| is_phase(event, Phase::Running)).await;

    // Follow the logs of all ranks.
    let mut log_stream = client.logs(&job, None, true).await.expect("follows");
    worker.send_logs(&tasks[0], 0, &["zero", "one"]).await;
    worker.send_logs(&tasks[1], 0, &["of the other rank"]).await;
    // Resend line 1, as after a lost acknowledgement, with the new line 2. Then skip lines 3 and 4.
    worker.send_logs(&tasks[0], 1, &["one", "two"]).await;
    let sequence = worker.send_logs(&tasks[0], 5, &["five"]).await;
    worker.send(WorkerMessage::Heartbeat).await;
    worker.wait_for_ack(sequence).await;

    let mut lines = Vec::new();
    while lines.len() < 6 {
        let line = with_timeout("a line", log_stream.next()).await.expect("more").expect("a line");
        lines.push(format!("r{} {} {} {}", line.rank, line.sequence, line.stream, line.text));
    }
    lines.retain(|line| line.starts_with("r0"));
    assert_eq!(lines[..3], ["r0 0 stdout zero", "r0 1 stdout one", "r0 2 stdout two"]);
    assert!(lines[3].starts_with("r0 4 gap 2 lines are missing"), "{lines:?}");
    assert_eq!(lines[4], "r0 5 stdout five");

    // Read the logs of rank 1, without following.
    let rank_stream = client.logs(&job, Some(1), false).await.expect("reads");
    let rank_lines: Vec<_> =
        with_timeout("the lines of one rank", rank_stream.collect::<Vec<_>>()).await;
    let texts: Vec<_> = rank_lines.into_iter().map(|line| line.expect("a line").text).collect();
    assert_eq!(texts, ["of the other rank"]);

    worker.report(&tasks[0], RankReport::Step(step_metrics(1))).await;
    wait_for_event(
        &mut events,
        |event| matches!(event, JobEvent::Step(metrics) if metrics.step == Step(1)),
    )
    .await;

    let checkpoint_info = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(checkpoint_info.clone())).await;
    worker.wait_for_ack(sequence).await;
    let checkpoints = client.checkpoints(&job).await.expect("lists");
    let recorded_checkpoints: Vec<_> =
        checkpoints.into_iter().map(|(_, record)| record.fact).collect();
    assert_eq!(recorded_checkpoints, [checkpoint_info], "acknowledged before it was recorded");

    worker.finish_job(&tasks).await;
    let mut last_event = None;
    while let Some(event) = next_event(&mut events).await {
        last_event = Some(event);
    }
    assert!(is_phase(&last_event.expect("an event"), Phase::Succeeded));
    assert!(with_timeout("the end of the lines", log_stream.next()).await.is_none());

    let (_, record) = client.job(&job).await.expect("exists");
    assert!(record.status.model.is_some());
    assert_eq!(client.models(None).await.expect("lists").len(), 1);

    // A late watcher gets the final status, the buffered events, and then the final status again.
    let late_stream = client.watch(&job).await.expect("watches");
    let late_event_results: Vec<_> =
        with_timeout("the late events", late_stream.collect::<Vec<_>>()).await;
    let late_events: Vec<_> =
        late_event_results.into_iter().map(|event| event.expect("an event")).collect();
    assert!(
        is_phase(&late_events[0], Phase::Succeeded)
            && is_phase(&late_events[late_events.len() - 1], Phase::Succeeded)
    );
    assert!(
        late_events
            .iter()
            .any(|event| matches!(event, JobEvent::Step(metrics) if metrics.step == Step(1)))
    );

    let address = group.address(1);
    for kind in [KIND_JOB, KIND_CHECKPOINT, KIND_MODEL, KIND_REPLICAS] {
        let text = raw_records(address, kind).await;
        assert!(!text.contains(&secret) && !text.contains(TOKEN), "a secret in {kind}: {text}");
    }
    group.stop_all().await;

    // Finding the job's name on disk shows that the search works.
    assert!(folder_contains(group.dir.path(), b"digits"));
    assert!(!folder_contains(group.dir.path(), secret.as_bytes()), "the gang's secret is on disk");
    assert!(!folder_contains(group.dir.path(), TOKEN.as_bytes()), "the token is on disk");
}

fn submit_command(spec: JobSpec) -> Command {
    Command::Submit { spec: spec.into() }
}

/// Returns the raw JSON response that lists all records of a kind.
async fn raw_records(address: std::net::SocketAddr, kind: &str) -> String {
    let list = Command::List { kind: kind.to_owned(), id_prefix: String::new() };
    let list_response =
        connect_raw(address).await.execute(execute_request("x", &list)).await.expect("lists");
    String::from_utf8(list_response.into_inner().json).expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_idempotent_but_duplicate_names_are_rejected() {
    let mut group = CoordinatorGroup::start(1).await;
    let mut rpc = connect_raw(group.address(1)).await;
    let submit = |request_id| execute_request(request_id, &submit_command(job_spec("a", 1)));

    let first_response = rpc.execute(submit("x")).await.expect("accepted").into_inner();
    let retry_response = rpc.execute(submit("x")).await.expect("a retry is harmless").into_inner();
    let spec_of = |reply: pb::ExecuteReply| {
        let entry: RecordWithVersion<JobRecord> =
            serde_json::from_slice(&reply.json).expect("a record");
        entry.record.spec
    };
    assert_eq!(spec_of(first_response), spec_of(retry_response));

    let name_error = rpc.execute(submit("y")).await.expect_err("taken");
    assert_eq!(name_error.code(), Code::AlreadyExists, "{name_error}");
    let missing_id_error = rpc.execute(submit("")).await.expect_err("no request id");
    assert_eq!(missing_id_error.code(), Code::InvalidArgument, "{missing_id_error}");

    let mut unknown_request = execute_request("z", &Command::Workers);
    unknown_request.get_mut().command_json = br#"{"command":"divine"}"#.to_vec();
    let unknown_error = rpc.execute(unknown_request).await.expect_err("no such command");
    assert!(unknown_error.message().contains("unknown variant `divine`"), "{unknown_error}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_give_clear_errors() {
    let mut group = CoordinatorGroup::start(1).await;
    let client = group.client().await;
    client.submit(&job_spec("digits", 1)).await.expect("accepted");

    let error = client.job(&name("digit")).await.expect_err("mistyped");
    assert_eq!(error.exit_class(), ExitClass::NotFound);
    assert!(error.to_string().contains("did you mean `digits`?"), "{error}");
    let error = client.stop::<JobSpec>(KIND_JOB, "digit").await.expect_err("mistyped");
    assert_eq!(error.exit_class(), ExitClass::NotFound);
    let error = client.logs(&name("digit"), None, true).await.expect_err("mistyped");
    assert_eq!(error.exit_class(), ExitClass::NotFound);
    let error = client.watch(&name("zzz")).await.expect_err("unknown");
    assert_eq!(error.exit_class(), ExitClass::NotFound);

    let mut unknown_algorithm = job_spec("other", 1);
    unknown_algorithm.algorithm = "divination".into();
    let usage_error = client.submit(&unknown_algorithm).await.expect_err("unknown algorithm");
    assert_eq!(usage_error.exit_class(), ExitClass::Usage);
    assert!(usage_error.to_string().contains("divination"), "{usage_error}");

    // Each rank needs at least one *lane* (a fixed slice of the batch), and this job has 8.
    let mut too_many_ranks = job_spec("other", 1);
    too_many_ranks.resources.ranks = api::job::RankCount::Fixed(9.try_into().expect("not zero"));
    let usage_error = client.submit(&too_many_ranks).await.expect_err("more ranks than lanes");
    assert!(usage_error.to_string().contains("batch.lanes = 8"), "{usage_error}");
    assert_eq!(client.jobs().await.expect("lists").len(), 1, "a refused job was recorded");

    let conflict = client.resume(&name("digits"), None).await.expect_err("it has not finished");
    assert_eq!(conflict.exit_class(), ExitClass::Conflict, "{conflict}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_breaks_the_protocol_loses_its_session_only() {
    let mut group = CoordinatorGroup::start(1).await;
    let address = group.address(1);
    let attach = |worker: &'static str| FakeWorker::attach(address, hello(worker, 1, Vec::new()));

    let mut malformed_worker = attach("w1").await.expect("attaches");
    malformed_worker.send_raw(b"{\"message\":\"nonsense\"}".to_vec()).await;
    let status = malformed_worker.next_order().await.expect_err("closed");
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");

    let mut double_hello_worker = attach("w2").await.expect("attaches");
    double_hello_worker.send(WorkerMessage::Hello(Box::new(hello("w2", 1, Vec::new())))).await;
    let status = double_hello_worker.next_order().await.expect_err("closed");
    assert!(status.message().contains("second hello"), "{status}");

    // The coordinator keeps serving other workers.
    let mut healthy_worker = attach("w3").await.expect("attaches");
    let sequence = healthy_worker.send(WorkerMessage::Heartbeat).await;
    healthy_worker.wait_for_ack(sequence).await;

    let client = group.client().await;
    let workers = client.workers().await.expect("lists");
    assert!(workers.iter().any(|worker| worker.name == name("w3") && worker.is_connected));
    client.submit(&job_spec("a", 1)).await.expect("accepted");
    assert!(matches!(
        healthy_worker.next_order().await.expect("an order"),
        CoordinatorMessage::Start { .. }
    ));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_job_survives_a_coordinator_restart() {
    let mut group = CoordinatorGroup::start(1).await;
    let address = group.address(1);
    let job = name("a");
    let mut worker =
        FakeWorker::attach(address, hello("w1", 1, Vec::new())).await.expect("attaches");
    group.client().await.submit(&job_spec("a", 1)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(1).await;
    let checkpoint_info = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(checkpoint_info.clone())).await;
    worker.wait_for_ack(sequence).await;

    let mut events = group.client().await.watch(&job).await.expect("watches");
    assert!(is_phase(&next_event(&mut events).await.expect("an event"), Phase::Running));

    group.stop(1).await;
    group.restart(1).await;
    let mut worker =
        FakeWorker::attach(address, hello("w1", 1, task_views(&tasks))).await.expect("attaches");
    worker.finish_job(&tasks).await;

    let is_start = |order: &CoordinatorMessage| matches!(order, CoordinatorMessage::Start { .. });
    assert!(!worker.buffered_orders().iter().any(is_start), "a running rank was started again");
    let (_, record) = group.client().await.job(&job).await.expect("exists");
    assert_eq!((record.status.phase, record.status.restarts), (Phase::Succeeded, 0));
    assert_eq!(record.status.checkpoint, Some(checkpoint_info));

    // The watcher's stream outlived the restart.
    wait_for_event(&mut events, |event| is_phase(event, Phase::Succeeded)).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_resume_and_deploy_reach_the_worker() {
    let mut group = CoordinatorGroup::start(1).await;
    let client = group.client().await;
    let job = name("a");
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    client.submit(&job_spec("a", 1)).await.expect("accepted");
    let (tasks, first_secret) = worker.run_gang(1).await;
    let checkpoint_info = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(checkpoint_info.clone())).await;
    // After the acknowledgement, the leader knows that the rank is running.
    worker.wait_for_ack(sequence).await;

    let record = client.stop::<JobSpec>(KIND_JOB, job.as_str()).await.expect("stops");
    assert_eq!(record.status.phase, Phase::Stopping);
    assert!(matches!(worker.expect_rank_order().await.1, RankOrder::Stop { .. }));
    worker.report(&tasks[0], RankReport::Stopped { step: Step(50), cause: StopCause::Order }).await;
    let sequence = worker.report_exit(&tasks[0], ExitCause::Completed).await;
    worker.wait_for_ack(sequence).await;
    let (_, record) = client.job(&job).await.expect("exists");
    assert_eq!(record.status.phase, Phase::Stopped);

    client.resume(&job, None).await.expect("resumes");
    let (task, assignment) = worker.expect_start().await;
    assert!(task.generation > tasks[0].generation, "a generation was used twice");
    assert_eq!(assignment.restore, Some(checkpoint_info));
    let second_secret = assignment.secret.reveal();
    assert!(second_secret.len() == 64 && second_secret != first_secret);

    let address = rank_address(Rank(0));
    let fingerprint = "cpu/test".to_owned();
    worker.report(&task, RankReport::Listening { address, fingerprint }).await;
    assert!(matches!(worker.expect_rank_order().await.1, RankOrder::Peers { .. }));
    worker.report(&task, RankReport::Running { step: Step(50) }).await;
    worker.finish_job(&[task]).await;

    let error = deploy(&client, "a-endpoint", "b").await.expect_err("no such model");
    assert_eq!(error.exit_class(), ExitClass::NotFound, "{error}");

    let listen = "127.0.0.1:0".parse().expect("an address");
    let spec = ReplicasSpec::new(name("a-endpoint"), "a".parse().expect("a model"), listen);
    let error = client.submit(&spec).await.expect_err("only an endpoint starts replicas");
    assert!(error.to_string().contains("use `cluster deploy`"), "{error}");

    deploy(&client, "a-endpoint", "a").await.expect("accepted");
    let order = worker.next_order().await.expect("an order");
    let CoordinatorMessage::Start { task, assignment, .. } = order else { panic!("{order:?}") };
    assert!(matches!(*assignment, Assignment::Serve(_)));

    let fingerprint = String::new();
    worker.report(&task, RankReport::Listening { address, fingerprint }).await;
    let is_ready = |entry: &api::records::ReplicasRecord| entry.status.phase == Phase::Running;
    let wait_for_ready = client.wait_until(KIND_REPLICAS, spec.name.as_str(), is_ready);
    let endpoint =
        with_timeout("the replica", wait_for_ready).await.expect("answers").expect("recorded");
    assert_eq!(endpoint.status.replicas, BTreeMap::from([(Rank(0), address)]));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_execute_once_and_in_order() {
    let mut group = CoordinatorGroup::start(1).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    let rpc = connect_raw(group.address(1)).await;

    // Send each request twice at once, like a client that tries two coordinators.
    let requests = (0..100).map(|number| {
        let spec = job_spec(&format!("job-{}", number / 2), 1);
        let request = execute_request(&format!("request-{}", number / 2), &submit_command(spec));
        let mut rpc = rpc.clone();
        async move { rpc.execute(request).await }
    });
    let responses = with_timeout("the answers", join_all(requests)).await;
    responses.into_iter().for_each(|response| drop(response.expect("accepted")));

    let jobs = client.jobs().await.expect("lists");
    assert_eq!(jobs.len(), 50);

    // The leader sends orders only after their commit, so a job whose rank has started is already
    // recorded as starting.
    let (task, _) = worker.expect_start().await;
    let (_, job) = client.job(&task.workload).await.expect("exists");
    assert_eq!((job.status.phase, job.status.generation), (Phase::Starting, task.generation));
    group.stop_all().await;
}
