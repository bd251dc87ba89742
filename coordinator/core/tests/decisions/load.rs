//! Benchmarks the leader's decisions with many workloads. Run it with `benches/speed/leader.sh`.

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
use coordinator_core::{Effect, Leader, LeaderInput, Millis, Records, SessionId, Transaction};

use crate::support::archive::{MockArchiveIndex, MockArchiver};
use crate::support::worker_hello;
use crate::trace::{leader_without_lease_expiry, project_request, set_project_quota};

const WORKER_COUNT: u64 = 100;
const SLOTS_PER_WORKER: u32 = 10;
const QUEUED_JOBS: usize = 10_000;
const MEASURED_PLACEMENTS: usize = 2_000;

/// A fault-free cluster that applies the leader's decisions and simulates the workers.
struct BenchCluster {
    leader: Leader,
    records: Records,
    now: Millis,
    /// The running tasks, each with its worker's session.
    running_tasks: Vec<(SessionId, TaskId)>,
    started_count: usize,
}

impl BenchCluster {
    fn feed(&mut self, input: LeaderInput) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            self.now = self.now.plus(1);
            let decision = self.leader.decide(&self.records, self.now, input);
            if let Some(transaction) = decision.transaction {
                let index = self.records.applied_index() + 1;
                self.records
                    .apply(index, &Transaction { request_id: String::new(), ..transaction });
                inputs.push(LeaderInput::Committed);
            }
            for effect in decision.effects {
                if let Effect::Send { session, message } = effect {
                    self.simulate_worker(session, message, &mut inputs);
                }
            }
        }
    }

    fn simulate_worker(
        &mut self,
        session: SessionId,
        message: CoordinatorMessage,
        inputs: &mut Vec<LeaderInput>,
    ) {
        let CoordinatorMessage::Start { task, .. } = message else { return };
        self.started_count += 1;

        let address = SocketAddr::from(([127, 0, 0, 1], 4_000));
        let fingerprint = "cpu".to_owned();
        // `inputs` is a stack, so the last report is processed first.
        let reports =
            [RankReport::Running { step: Step(0) }, RankReport::Listening { address, fingerprint }];
        inputs.extend(reports.map(|report| report_input(session, &task, report)));
        self.running_tasks.push((session, task));
    }
}

fn report_input(session: SessionId, task: &TaskId, report: RankReport) -> LeaderInput {
    let event = TaskEvent::Report { generation: task.generation, report };
    LeaderInput::WorkerMessage {
        session,
        message: WorkerMessage::Task { task: task.clone(), event },
    }
}

#[test]
#[ignore = "measures; run by benches/speed/leader.sh"]
fn many_workloads() {
    run_benchmark(0);
    println!("in five projects with quotas:");
    run_benchmark(5);
}

fn run_benchmark(project_count: usize) {
    let records = Records::default();
    // 2026-01-01 00:00 UTC.
    let now = Millis(1_767_225_600_000);
    let leader = leader_without_lease_expiry(&records, now);
    let mut cluster =
        BenchCluster { leader, records, now, running_tasks: Vec::new(), started_count: 0 };
    for number in 1..=WORKER_COUNT {
        let hello = worker_hello(&format!("w{number}"), SLOTS_PER_WORKER);
        cluster.feed(LeaderInput::WorkerHello { session: SessionId(number), hello });
    }

    let total_slots = WORKER_COUNT as usize * SLOTS_PER_WORKER as usize;
    for number in 0..project_count {
        cluster.feed(set_project_quota(
            number,
            serde_json::json!({ "cpus": total_slots / project_count }),
        ));
    }

    let text = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1000\n";
    let spec = JobSpec::parse(text, "job.toml", Path::new("/"), &[]).expect("a job");
    let started_at = Instant::now();
    for number in 0..total_slots + QUEUED_JOBS {
        let name = format!("job-{number}").parse().expect("a name");
        let spec = JobSpec { name, ..spec.clone() }.into();
        let project = number
            .checked_rem(project_count)
            .map(|project_index| format!("p{project_index}"))
            .unwrap_or_default();
        cluster.feed(project_request(project, Command::Submit { spec }));
    }
    println!(
        "submitted {} jobs in {:.1} s",
        total_slots + QUEUED_JOBS,
        started_at.elapsed().as_secs_f64()
    );
    assert_eq!(cluster.started_count, total_slots);

    let ticks = 50;
    let started_at = Instant::now();
    (0..ticks).for_each(|_| cluster.feed(LeaderInput::Tick));
    let seconds_per_tick = started_at.elapsed().as_secs_f64() / f64::from(ticks);
    // The CPU share assumes five ticks per second.
    println!(
        "nothing changes: {:.1} ms a look, {:.1} % of a core",
        seconds_per_tick * 1e3,
        seconds_per_tick * 5.0 * 100.0
    );

    let started_at = Instant::now();
    for _ in 0..MEASURED_PLACEMENTS {
        let (session, task) = cluster.running_tasks.remove(0);
        let model =
            api::protocol::events::ModelArtifact { step: Step(1_000), ..Default::default() };
        cluster.feed(report_input(session, &task, RankReport::Finished(model)));
        let event = TaskEvent::Exited {
            cause: ExitCause::Completed,
            is_uploading: false,
            setup_failure: None,
        };
        cluster.feed(LeaderInput::WorkerMessage {
            session,
            message: WorkerMessage::Task { task, event },
        });
    }

    let elapsed_seconds = started_at.elapsed().as_secs_f64();
    assert_eq!(cluster.started_count, total_slots + MEASURED_PLACEMENTS);
    let quota_label = if project_count == 0 { "without" } else { "with" };
    println!(
        "placements a second {quota_label} quotas: {:.0}",
        MEASURED_PLACEMENTS as f64 / elapsed_seconds
    );
    println!("snapshot: {:.1} MiB", cluster.records.snapshot().len() as f64 / f64::from(1 << 20));

    let jobs: Vec<_> = cluster.records.list(KIND_JOB, "").collect();
    for (key, _) in &jobs {
        let name = format!("@{}", key.id);
        cluster.feed(LeaderInput::from(Command::Stop { kind: KIND_JOB.into(), name }));
    }
    while let Some((session, task)) = cluster.running_tasks.pop() {
        let event = TaskEvent::Exited {
            cause: ExitCause::Completed,
            is_uploading: false,
            setup_failure: None,
        };
        cluster.feed(LeaderInput::WorkerMessage {
            session,
            message: WorkerMessage::Task { task, event },
        });
    }

    let archive_index = Arc::new(MockArchiveIndex::default());
    let mut archiver = MockArchiver::default();
    cluster.records = cluster.records.with_archive(archive_index.clone());
    let bytes_before = cluster.records.snapshot().len();
    // Archiving takes three steps: write a segment, record it, and evict its records.
    for _ in 0..3 {
        archiver
            .step(&cluster.records, &archive_index)
            .into_iter()
            .for_each(|input| cluster.feed(input));
    }

    let bytes_after = cluster.records.snapshot().len();
    assert_eq!(cluster.records.list(KIND_JOB, "").count(), jobs.len());
    println!(
        "snapshot of {} ended jobs: {bytes_before} bytes; once they are archived: {bytes_after}",
        jobs.len()
    );
}
