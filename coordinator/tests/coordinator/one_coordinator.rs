//! Tests one coordinator against a mock worker over gRPC: a job's lifecycle, its logs and events,
//! retried requests, and that secrets are never stored.

use crate::support::{
    FakeWorker, Group, TOKEN, checkpoint, execute, folder_holds, guard, hello, inventory, metrics,
    name, rank_address, rpc, spec,
};
use std::collections::BTreeMap;

use api::ids::Step;
use api::pb;
use api::protocol::command::{Command, Recorded};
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
    guard("an event", events.next()).await.map(|event| event.expect("an event"))
}

/// Reads events until one satisfies `predicate`.
async fn until(events: &mut EventStream, wanted: impl Fn(&JobEvent) -> bool) -> JobEvent {
    loop {
        let event = next_event(events).await.expect("the stream goes on");
        if wanted(&event) {
            return event;
        }
    }
}

fn is_phase(event: &JobEvent, phase: Phase) -> bool {
    matches!(event, JobEvent::Status(status) if status.phase == phase)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_whose_heartbeats_wait_behind_log_lines_is_not_lost() {
    let lease = api::units::Span::seconds(2);
    let mut group = Group::start_with(1, |config| config.coordinator.worker_lease = lease).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    client.submit(&spec("digits", 1)).await.expect("accepted");
    let (task, _) = worker.start().await;

    for line in 0..60 {
        let sequence = worker.log(&task, line, &["text"]).await;
        worker.acknowledged(sequence).await;
        tokio::time::sleep(lease.0 / 40).await;
    }

    let workers = client.workers().await.expect("lists");
    assert_eq!(workers[0].state, api::records::WorkerState::Attached);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_lives_from_submit_to_its_model_and_no_secret_is_kept() {
    let mut group = Group::start(1).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 2, Vec::new())).await.expect("attaches");
    let job = name("digits");

    let record = client.submit(&spec("digits", 2)).await.expect("accepted");
    assert_eq!(record.spec.name, job);
    let mut events = client.watch(&job).await.expect("watches");
    let first = next_event(&mut events).await.expect("an event");
    assert!(matches!(first, JobEvent::Status(_)), "{first:?}");

    let (tasks, secret) = worker.run_gang(2).await;
    assert_eq!(secret.len(), 64, "256 bits in hex");
    until(&mut events, |event| is_phase(event, Phase::Running)).await;

    let mut followed = client.logs(&job, None, true).await.expect("follows");
    worker.log(&tasks[0], 0, &["zero", "one"]).await;
    worker.log(&tasks[1], 0, &["of the other rank"]).await;
    // Resend line 1, as after a lost acknowledgement, with the new line 2. Then skip lines 3 and 4.
    worker.log(&tasks[0], 1, &["one", "two"]).await;
    let sequence = worker.log(&tasks[0], 5, &["five"]).await;
    worker.say(WorkerMessage::Heartbeat).await;
    worker.acknowledged(sequence).await;

    let mut lines = Vec::new();
    while lines.len() < 6 {
        let line = guard("a line", followed.next()).await.expect("more").expect("a line");
        lines.push(format!("r{} {} {} {}", line.rank, line.sequence, line.stream, line.text));
    }
    lines.retain(|line| line.starts_with("r0"));
    assert_eq!(lines[..3], ["r0 0 stdout zero", "r0 1 stdout one", "r0 2 stdout two"]);
    assert!(lines[3].starts_with("r0 4 gap 2 lines are missing"), "{lines:?}");
    assert_eq!(lines[4], "r0 5 stdout five");

    let only = client.logs(&job, Some(1), false).await.expect("reads");
    let only: Vec<_> = guard("the lines of one rank", only.collect::<Vec<_>>()).await;
    let texts: Vec<_> = only.into_iter().map(|line| line.expect("a line").text).collect();
    assert_eq!(texts, ["of the other rank"]);

    worker.report(&tasks[0], RankReport::Step(metrics(1))).await;
    until(&mut events, |event| matches!(event, JobEvent::Step(m) if m.step == Step(1))).await;

    let fact = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(fact.clone())).await;
    worker.acknowledged(sequence).await;
    let checkpoints = client.checkpoints(&job).await.expect("lists");
    let facts: Vec<_> = checkpoints.into_iter().map(|(_, record)| record.fact).collect();
    assert_eq!(facts, [fact], "acknowledged before it was recorded");

    worker.finish(&tasks).await;
    let mut last = None;
    while let Some(event) = next_event(&mut events).await {
        last = Some(event);
    }
    assert!(is_phase(&last.expect("an event"), Phase::Succeeded));
    assert!(guard("the end of the lines", followed.next()).await.is_none());

    let (_, record) = client.job(&job).await.expect("exists");
    assert!(record.status.model.is_some());
    assert_eq!(client.models(None).await.expect("lists").len(), 1);

    // A late watcher gets the final status, the buffered events, and then the final status again.
    let late = client.watch(&job).await.expect("watches");
    let late: Vec<_> = guard("the late events", late.collect::<Vec<_>>()).await;
    let late: Vec<_> = late.into_iter().map(|event| event.expect("an event")).collect();
    assert!(
        is_phase(&late[0], Phase::Succeeded) && is_phase(&late[late.len() - 1], Phase::Succeeded)
    );
    assert!(late.iter().any(|event| matches!(event, JobEvent::Step(m) if m.step == Step(1))));

    let address = group.address(1);
    for kind in [KIND_JOB, KIND_CHECKPOINT, KIND_MODEL, KIND_REPLICAS] {
        let text = raw_records(address, kind).await;
        assert!(!text.contains(&secret) && !text.contains(TOKEN), "a secret in {kind}: {text}");
    }
    group.stop_all().await;

    // Finding the job's name on disk shows that the search works.
    assert!(folder_holds(group.dir.path(), b"digits"));
    assert!(!folder_holds(group.dir.path(), secret.as_bytes()), "the gang's secret is on disk");
    assert!(!folder_holds(group.dir.path(), TOKEN.as_bytes()), "the token is on disk");
}

fn submission(spec: JobSpec) -> Command {
    Command::Submit { owner: String::new(), spec: spec.into() }
}

fn model_id(text: &str) -> api::ModelId {
    text.parse().expect("a model")
}

/// Returns the raw JSON response that lists all records of a kind.
async fn raw_records(address: std::net::SocketAddr, kind: &str) -> String {
    let list = Command::List { kind: kind.to_owned(), id_prefix: String::new() };
    let listed = rpc(address).await.execute(execute("x", &list)).await.expect("lists");
    String::from_utf8(listed.into_inner().json).expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_answered_again_and_another_request_of_that_name_is_not() {
    let mut group = Group::start(1).await;
    let mut rpc = rpc(group.address(1)).await;
    let submit = |request_id| execute(request_id, &submission(spec("a", 1)));

    let first = rpc.execute(submit("x")).await.expect("accepted").into_inner();
    let again = rpc.execute(submit("x")).await.expect("a retry is harmless").into_inner();
    let spec = |reply: pb::ExecuteReply| {
        let found: Recorded<JobRecord> = serde_json::from_slice(&reply.json).expect("a record");
        found.record.spec
    };
    assert_eq!(spec(first), spec(again));

    let taken = rpc.execute(submit("y")).await.expect_err("taken");
    assert_eq!(taken.code(), Code::AlreadyExists, "{taken}");
    let unnamed = rpc.execute(submit("")).await.expect_err("no request id");
    assert_eq!(unnamed.code(), Code::InvalidArgument, "{unnamed}");

    let mut newer = execute("z", &Command::Workers);
    newer.get_mut().command_json = br#"{"command":"divine"}"#.to_vec();
    let unknown = rpc.execute(newer).await.expect_err("no such command");
    assert!(unknown.message().contains("unknown variant `divine`"), "{unknown}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_done_is_refused_in_one_clear_message() {
    let mut group = Group::start(1).await;
    let client = group.client().await;
    client.submit(&spec("digits", 1)).await.expect("accepted");

    let missing = client.job(&name("digit")).await.expect_err("mistyped");
    assert_eq!(missing.exit_class(), ExitClass::NotFound);
    assert!(missing.to_string().contains("did you mean `digits`?"), "{missing}");
    let missing = client.stop::<JobSpec>(KIND_JOB, "digit").await.expect_err("mistyped");
    assert_eq!(missing.exit_class(), ExitClass::NotFound);
    let missing = client.logs(&name("digit"), None, true).await.expect_err("mistyped");
    assert_eq!(missing.exit_class(), ExitClass::NotFound);
    let missing = client.watch(&name("zzz")).await.expect_err("unknown");
    assert_eq!(missing.exit_class(), ExitClass::NotFound);

    let mut unknown = spec("other", 1);
    unknown.algorithm = "divination".into();
    let invalid = client.submit(&unknown).await.expect_err("unknown algorithm");
    assert_eq!(invalid.exit_class(), ExitClass::Usage);
    assert!(invalid.to_string().contains("divination"), "{invalid}");

    let mut crowded = spec("other", 1);
    crowded.resources.ranks = api::job::Ranks::Fixed(9.try_into().expect("not zero"));
    let invalid = client.submit(&crowded).await.expect_err("more ranks than lanes");
    assert!(invalid.to_string().contains("batch.lanes = 8"), "{invalid}");
    assert_eq!(client.jobs().await.expect("lists").len(), 1, "a refused job was recorded");

    let conflict = client.resume(&name("digits"), None).await.expect_err("it has not ended");
    assert_eq!(conflict.exit_class(), ExitClass::Conflict, "{conflict}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_breaks_the_protocol_loses_its_session_only() {
    let mut group = Group::start(1).await;
    let address = group.address(1);
    let attach = |worker: &'static str| FakeWorker::attach(address, hello(worker, 1, Vec::new()));

    let mut garbled = attach("w1").await.expect("attaches");
    garbled.say_raw(b"{\"message\":\"nonsense\"}".to_vec()).await;
    let refused = garbled.order().await.expect_err("closed");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");

    let mut twice = attach("w2").await.expect("attaches");
    twice.say(WorkerMessage::Hello(Box::new(hello("w2", 1, Vec::new())))).await;
    let refused = twice.order().await.expect_err("closed");
    assert!(refused.message().contains("second hello"), "{refused}");

    // The coordinator keeps serving other workers.
    let mut healthy = attach("w3").await.expect("attaches");
    let sequence = healthy.say(WorkerMessage::Heartbeat).await;
    healthy.acknowledged(sequence).await;

    let client = group.client().await;
    let workers = client.workers().await.expect("lists");
    assert!(workers.iter().any(|worker| worker.name == name("w3") && worker.attached));
    client.submit(&spec("a", 1)).await.expect("accepted");
    assert!(matches!(healthy.order().await.expect("an order"), CoordinatorMessage::Start { .. }));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_coordinator_goes_on_where_it_was() {
    let mut group = Group::start(1).await;
    let address = group.address(1);
    let job = name("a");
    let mut worker =
        FakeWorker::attach(address, hello("w1", 1, Vec::new())).await.expect("attaches");
    group.client().await.submit(&spec("a", 1)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(1).await;
    let fact = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(fact.clone())).await;
    worker.acknowledged(sequence).await;

    let mut events = group.client().await.watch(&job).await.expect("watches");
    assert!(is_phase(&next_event(&mut events).await.expect("an event"), Phase::Running));

    group.stop(1).await;
    group.restart(1).await;
    let mut worker =
        FakeWorker::attach(address, hello("w1", 1, inventory(&tasks))).await.expect("attaches");
    worker.finish(&tasks).await;

    let starts = |order: &CoordinatorMessage| matches!(order, CoordinatorMessage::Start { .. });
    assert!(!worker.early().iter().any(starts), "a running rank was started again");
    let (_, record) = group.client().await.job(&job).await.expect("exists");
    assert_eq!((record.status.phase, record.status.restarts), (Phase::Succeeded, 0));
    assert_eq!(record.status.checkpoint, Some(fact));

    // The watcher's stream outlived the restart.
    until(&mut events, |event| is_phase(event, Phase::Succeeded)).await;
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_resume_and_deploy_reach_the_worker() {
    let mut group = Group::start(1).await;
    let client = group.client().await;
    let job = name("a");
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    client.submit(&spec("a", 1)).await.expect("accepted");
    let (tasks, first_secret) = worker.run_gang(1).await;
    let fact = checkpoint(&tasks[0], 50);
    let sequence = worker.report(&tasks[0], RankReport::Checkpoint(fact.clone())).await;
    // After the acknowledgement, the leader knows that the rank is running.
    worker.acknowledged(sequence).await;

    let record = client.stop::<JobSpec>(KIND_JOB, job.as_str()).await.expect("stops");
    assert_eq!(record.status.phase, Phase::Stopping);
    assert!(matches!(worker.deliver().await.1, RankOrder::Stop { .. }));
    worker.report(&tasks[0], RankReport::Stopped { step: Step(50), why: StopCause::Order }).await;
    let sequence = worker.exited(&tasks[0], ExitCause::Completed).await;
    worker.acknowledged(sequence).await;
    let (_, record) = client.job(&job).await.expect("exists");
    assert_eq!(record.status.phase, Phase::Stopped);

    client.resume(&job, None).await.expect("resumes");
    let (task, assignment) = worker.start().await;
    assert!(task.generation > tasks[0].generation, "a generation was used twice");
    assert_eq!(assignment.restore, Some(fact));
    let second_secret = assignment.secret.reveal();
    assert!(second_secret.len() == 64 && second_secret != first_secret);

    let address = rank_address(Rank(0));
    let fingerprint = "cpu/test".to_owned();
    worker.report(&task, RankReport::Listening { address, fingerprint }).await;
    assert!(matches!(worker.deliver().await.1, RankOrder::Peers { .. }));
    worker.report(&task, RankReport::Running { step: Step(50) }).await;
    worker.finish(&[task]).await;

    let listen = "127.0.0.1:0".parse().expect("an address");
    let spec = ReplicasSpec::new(name("a-endpoint"), model_id("b"), listen);
    let missing = client.submit(&spec).await.expect_err("no such model");
    assert_eq!(missing.exit_class(), ExitClass::NotFound, "{missing}");

    client.submit(&ReplicasSpec { model: model_id("a"), ..spec.clone() }).await.expect("accepted");
    let order = worker.order().await.expect("an order");
    let CoordinatorMessage::Start { task, assignment, .. } = order else { panic!("{order:?}") };
    assert!(matches!(*assignment, Assignment::Serve(_)));

    let fingerprint = String::new();
    worker.report(&task, RankReport::Listening { address, fingerprint }).await;
    let is_ready = |found: &api::records::ReplicasRecord| found.status.phase == Phase::Running;
    let ready = client.wait_until(KIND_REPLICAS, spec.name.as_str(), is_ready);
    let endpoint = guard("the replica", ready).await.expect("answers").expect("recorded");
    assert_eq!(endpoint.status.replicas, BTreeMap::from([(Rank(0), address)]));

    // A client of release 2e51e9c sends no user, and uses the kind `endpoint` for replicas.
    let rpc = rpc(group.address(1)).await;
    let former = async |command: Command| {
        let mut request = execute(command.name(), &command);
        request.get_mut().user = None;
        let answer = rpc.clone().execute(request).await.expect("answers").into_inner();
        serde_json::from_slice::<serde_json::Value>(&answer.json).expect("JSON")
    };

    let listed = former(Command::List { kind: "endpoint".into(), id_prefix: String::new() }).await;
    let expected = serde_json::json!({ "name": "a-endpoint", "model": "a:1", "listen": listen, "replicas": 1 });
    assert_eq!(listed[0]["record"]["spec"], expected);

    let stopped =
        former(Command::Stop { kind: "endpoint".into(), name: "a-endpoint".into() }).await;
    assert_eq!(stopped["record"]["status"]["phase"], "stopping");
    let (_, owner) =
        client.get::<api::records::AnyRecord>("endpoint", "a-endpoint").await.expect("recorded");
    assert_eq!(owner.desired, api::records::Desired::Stopped);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_whose_commits_overlap_are_each_carried_out_once_and_in_order() {
    let mut group = Group::start(1).await;
    let client = group.client().await;
    let mut worker =
        FakeWorker::attach(group.address(1), hello("w1", 1, Vec::new())).await.expect("attaches");
    let rpc = rpc(group.address(1)).await;

    // Send each request twice at once, like a client that tries two coordinators.
    let asked = (0..100).map(|number| {
        let spec = spec(&format!("job-{}", number / 2), 1);
        let request = execute(&format!("request-{}", number / 2), &submission(spec));
        let mut rpc = rpc.clone();
        async move { rpc.execute(request).await }
    });
    let answers = guard("the answers", join_all(asked)).await;
    answers.into_iter().for_each(|answer| drop(answer.expect("accepted")));

    let jobs = client.jobs().await.expect("lists");
    assert_eq!(jobs.len(), 50);

    // Effects follow their commit, so a job whose rank has started is already recorded as starting.
    let (task, _) = worker.start().await;
    let (_, job) = client.job(&task.workload).await.expect("exists");
    assert_eq!((job.status.phase, job.status.generation), (Phase::Starting, task.generation));
    group.stop_all().await;
}
