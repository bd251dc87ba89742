//! Benchmarks the leader's decisions with many workloads. Run it with `benches/leader.sh`.

#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use api::ids::{Step, TaskId};
use api::job::JobSpec;
use api::protocol::command::Command;
use api::protocol::session::{CoordinatorMessage, ExitCause, RankReport, TaskEvent, WorkerMessage};
use api::records::KIND_JOB;
use coordinator_core::{Effect, Input, Leader, Millis, Records, SessionId, Transaction};

use crate::support::archive::{Archiver, Index};
use crate::support::hello;
use crate::trace::{lasting_leader, project, request};

const WORKERS: u64 = 100;
const SLOTS: u32 = 10;
const QUEUED: usize = 10_000;
const PLACED: usize = 2_000;

/// A fault-free cluster that applies the leader's decisions and plays the workers.
struct Cluster {
    leader: Leader,
    records: Records,
    now: Millis,
    /// The running tasks, each with its worker's session.
    running: Vec<(SessionId, TaskId)>,
    started: usize,
}

impl Cluster {
    fn feed(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            self.now = self.now.plus(1);
            let decision = self.leader.decide(&self.records, self.now, input);
            if let Some(transaction) = decision.transaction {
                let index = self.records.applied() + 1;
                self.records
                    .apply(index, &Transaction { request_id: String::new(), ..transaction });
                inputs.push(Input::Committed);
            }
            for effect in decision.effects {
                if let Effect::Send { session, message } = effect {
                    self.obey(session, message, &mut inputs);
                }
            }
        }
    }

    fn obey(&mut self, session: SessionId, message: CoordinatorMessage, inputs: &mut Vec<Input>) {
        let CoordinatorMessage::Start { task, .. } = message else { return };
        self.started += 1;

        let address = SocketAddr::from(([127, 0, 0, 1], 4_000));
        let fingerprint = "cpu".to_owned();
        // `inputs` is a stack, so the last report is processed first.
        let reports =
            [RankReport::Running { step: Step(0) }, RankReport::Listening { address, fingerprint }];
        inputs.extend(reports.map(|report| say(session, &task, report)));
        self.running.push((session, task));
    }
}

fn say(session: SessionId, task: &TaskId, report: RankReport) -> Input {
    let event = TaskEvent::Report { generation: task.generation, report };
    Input::WorkerMessage { session, message: WorkerMessage::Task { task: task.clone(), event } }
}

#[test]
#[ignore = "measures; run by benches/leader.sh"]
fn many_workloads() {
    measure(0);
    println!("in five projects with quotas:");
    measure(5);
}

fn measure(projects: usize) {
    let (records, now) = (Records::default(), Millis(1_767_225_600_000));
    let leader = lasting_leader(&records, now);
    let mut cluster = Cluster { leader, records, now, running: Vec::new(), started: 0 };
    for number in 1..=WORKERS {
        let hello = hello(&format!("w{number}"), SLOTS);
        cluster.feed(Input::WorkerHello { session: SessionId(number), hello });
    }

    let running = WORKERS as usize * SLOTS as usize;
    for number in 0..projects {
        cluster.feed(project(number, serde_json::json!({ "cpus": running / projects })));
    }

    let text = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1000\n";
    let spec = JobSpec::parse(text, "job.toml", Path::new("/"), &[]).expect("a job");
    let began = Instant::now();
    for number in 0..running + QUEUED {
        let name = format!("job-{number}").parse().expect("a name");
        let spec = JobSpec { name, ..spec.clone() }.into();
        let project = number.checked_rem(projects).map(|at| format!("p{at}")).unwrap_or_default();
        cluster.feed(request(project, Command::Submit { owner: String::new(), spec }));
    }
    println!("submitted {} jobs in {:.1} s", running + QUEUED, began.elapsed().as_secs_f64());
    assert_eq!(cluster.started, running);

    let ticks = 50;
    let began = Instant::now();
    (0..ticks).for_each(|_| cluster.feed(Input::Tick));
    let tick = began.elapsed().as_secs_f64() / f64::from(ticks);
    println!("nothing changes: {:.1} ms a look, {:.1} % of a core", tick * 1e3, tick * 5.0 * 100.0);

    let began = Instant::now();
    for _ in 0..PLACED {
        let (session, task) = cluster.running.remove(0);
        let model = api::protocol::events::ModelFact { step: Step(1_000), ..Default::default() };
        cluster.feed(say(session, &task, RankReport::Finished(model)));
        let event = TaskEvent::Exited { cause: ExitCause::Completed, saving: false, setup: None };
        cluster
            .feed(Input::WorkerMessage { session, message: WorkerMessage::Task { task, event } });
    }

    let took = began.elapsed().as_secs_f64();
    assert_eq!(cluster.started, running + PLACED);
    let quotas = if projects == 0 { "without" } else { "with" };
    println!("placements a second {quotas} quotas: {:.0}", PLACED as f64 / took);
    println!("snapshot: {:.1} MiB", cluster.records.snapshot().len() as f64 / f64::from(1 << 20));

    let jobs: Vec<_> = cluster.records.list(KIND_JOB, "").collect();
    for (key, _) in &jobs {
        let name = format!("@{}", key.id);
        cluster.feed(Input::from(Command::Stop { kind: KIND_JOB.into(), name }));
    }
    while let Some((session, task)) = cluster.running.pop() {
        let event = TaskEvent::Exited { cause: ExitCause::Completed, saving: false, setup: None };
        cluster
            .feed(Input::WorkerMessage { session, message: WorkerMessage::Task { task, event } });
    }

    let (index, mut archiver) = (Arc::new(Index::default()), Archiver::default());
    cluster.records = cluster.records.with_archive(index.clone());
    let before = cluster.records.snapshot().len();
    for _ in 0..3 {
        archiver.step(&cluster.records, &index).into_iter().for_each(|input| cluster.feed(input));
    }

    let after = cluster.records.snapshot().len();
    assert_eq!(cluster.records.list(KIND_JOB, "").count(), jobs.len());
    println!(
        "snapshot of {} ended jobs: {before} bytes; once they are archived: {after}",
        jobs.len()
    );
}
