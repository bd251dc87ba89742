//! The simulated world around the leader (clients, workers, tasks, the store and Raft), and the
//! steps that drive it.

mod clients;
mod commits;
mod outages;
mod processes;
mod ranks;
mod settle;
mod sharing;
mod store;
mod tasks;
mod workers;

use std::collections::BTreeMap;

use api::protocol::command::Command;
use coordinator_core::{LeaderInput, Millis};

use self::clients::SimulatedClients;
use self::commits::CommitQueue;
use self::store::SimulatedStore;
use self::tasks::SimulatedTasks;
use self::workers::SimulatedWorker;
use super::audit::{Audit, HOSTS};
use super::coverage::Coverage;
use super::plan::SimulationStep;
use super::rng::SimulationRng;
use crate::support::LeaderHarness;

/// The simulation starts shortly before midnight, so that the per-day cost records span two days.
const START_MS: u64 = 86_400_000 - 20_000;

/// The delay before the leader retries a record whose archive read failed.
const ARCHIVE_RETRY_MS: u64 = 1_000;

pub struct World {
    pub harness: LeaderHarness,
    pub coverage: Coverage,
    /// How many steps have begun.
    pub steps_started: usize,
    /// The steps and the leader's reasons. `None` unless a transcript was requested.
    pub transcript: Option<Vec<String>>,
    /// The current step's random generator.
    rng: SimulationRng,
    audit: Audit,
    commits: CommitQueue,
    clients: SimulatedClients,
    tasks: SimulatedTasks,
    store: SimulatedStore,
    workers: BTreeMap<&'static str, SimulatedWorker>,
    session_count: u64,
    /// Whether the ranks on `w3` report a different numeric fingerprint, meaning that their
    /// floating-point results would differ.
    has_mixed_numerics: bool,
    /// The time by which the leader has retried everything that needed the archive index.
    caught_up_at: Millis,
    /// Whether fault injection has ended.
    is_settling: bool,
}

impl World {
    pub fn new(with_transcript: bool) -> Self {
        Self {
            harness: LeaderHarness::new(),
            coverage: Coverage::default(),
            steps_started: 0,
            transcript: with_transcript.then(Vec::new),
            rng: SimulationRng::new(0),
            audit: Audit::default(),
            commits: CommitQueue::default(),
            clients: SimulatedClients::default(),
            tasks: SimulatedTasks::default(),
            store: SimulatedStore::default(),
            workers: BTreeMap::new(),
            session_count: 0,
            has_mixed_numerics: false,
            caught_up_at: Millis(0),
            is_settling: false,
        }
    }

    pub fn run_steps(&mut self, steps: &[SimulationStep]) {
        HOSTS[..3].iter().for_each(|host| self.add_worker(host.name));
        self.harness.now = self.harness.now.plus(START_MS);
        self.start_term();

        for step in steps {
            self.transcript.iter_mut().for_each(|transcript| transcript.push(step.to_string()));
            self.steps_started += 1;
            self.rng = SimulationRng::new(step.seed);
            self.run_step(&step.text);
        }

        self.rng = SimulationRng::new(0);
        self.settle_and_clean_up();
        self.check_log_replay();
        self.coverage.merge(&self.audit.coverage);
    }

    fn run_step(&mut self, text: &str) {
        let (verb, argument) = text.split_once(' ').unwrap_or((text, ""));
        let number = || argument.parse::<u64>().expect("a number");
        let worker = || HOSTS.iter().find(|host| host.name == argument).expect("a worker").name;
        let name = || argument.parse().expect("a name");

        match verb {
            // Clients. For `stop`, `delete` and similar verbs, the argument lists the record kinds
            // to pick from.
            "as" => self.clients.change_caller(argument),
            "submit" => self.send_submit(argument),
            "apply" => self.send_apply(argument),
            "request" => self.send_json_command(argument),
            "stop" | "delete" | "tag" | "resume" | "again" => {
                self.edit_random_record(verb, argument)
            }
            "retry" => self.retry_pipeline_run(),
            "answer" => self.respond_to_callback(),
            "repeat" => self.repeat_request(),
            "drain" => {
                self.send_command(Command::Drain { worker: name(), deadline: None, if_idle: false })
            }
            "undrain" => self.send_command(Command::Undrain { worker: name() }),
            "demand" => self.report_demand(number()),
            "object" => self.tasks.object_count += 1,
            "report" => self.check_cost_report(),
            // Time.
            "pass" => self.advance_time(number()),
            "pass-gradually" => self.pass_gradually(number()),
            "round" => self.run_round(1_000),
            // Workers.
            "mixed" => self.has_mixed_numerics = true,
            "join" => self.add_worker(worker()),
            "attach" => self.attach_worker(worker()),
            "detach" => self.detach_worker(worker()),
            "cut" => _ = self.drop_connection(worker()),
            "die" => self.kill_worker(worker()),
            "restart" => self.restart_worker(worker()),
            "leave" => self.shut_down_worker(worker()),
            "freeze" => self.worker(worker()).is_frozen = true,
            "thaw" => self.thaw_worker(worker()),
            "deliver" => self.deliver_events(worker(), 1),
            "exchange" => self.deliver_from_all_workers(1),
            // Processes.
            "progress" => self.advance_random_process(),
            "accident" => self.inject_process_failure(),
            // The leader's background work.
            "task" | "task-fails" | "task-is-lost" | "task-is-late" => {
                self.finish_random_task(verb)
            }
            "adopt" => self.run_checkpoint_search(),
            "diagnose" => self.run_pending_diagnosis(),
            "collect" => self.collect_garbage(),
            "archive" => self.run_archiver_step(),
            "index" => self.set_index_behind(argument == "behind"),
            "retention" => self.set_retention(number()),
            // The store, and the other cluster on it.
            "store" => self.set_store_down(argument == "down"),
            "share-store" => self.share_store(argument == "first"),
            "answer-claims" => self.answer_pending_claims(),
            "adopt-run" => self.adopt_run(argument),
            // Raft.
            "slow" => self.delay_commits(),
            "commit" => self.commit_all(),
            "new-leader" => self.change_leader(0),
            "outage" => self.change_leader(number()),
            "away" => self.pause_leader(number()),
            _ => panic!("`{verb}` is not a step"),
        }
    }

    /// Advances every healthy component by one step, and then the clock by `milliseconds`.
    fn run_round(&mut self, milliseconds: u64) {
        self.deliver_from_all_workers(usize::MAX);
        self.answer_pending_claims();
        self.finish_all_tasks();
        self.run_checkpoint_search();
        self.run_pending_diagnosis();
        self.collect_garbage();
        self.advance_all_processes();
        self.deliver_from_all_workers(usize::MAX);
        self.advance_time(milliseconds);
    }

    /// Advances the clock. Every connected worker that is not frozen sends a heartbeat.
    fn advance_time(&mut self, milliseconds: u64) {
        self.harness.now = self.harness.now.plus(milliseconds);
        let waiting_processes = self.report_store_waits();
        self.send_heartbeats();

        let waits = self.observe_waits(waiting_processes);
        self.feed(LeaderInput::Tick);
        waits.iter().for_each(|wait| self.check_wait_is_respected(wait));

        // A record that waits for a claim cannot do its due work yet.
        if self.commits.is_immediate()
            && self.store.pending_claims.is_empty()
            && !self.harness.is_index_behind
            && self.harness.now >= self.caught_up_at
        {
            self.audit.check_after_tick(self.harness.now);
        }
    }

    fn pause_leader(&mut self, milliseconds: u64) {
        self.harness.now = self.harness.now.plus(milliseconds);
        self.feed(LeaderInput::WasPaused { milliseconds });
    }

    /// Runs one archiver step. Records can leave Raft at any moment and be needed again; the test
    /// harness checks that readers see no difference.
    fn run_archiver_step(&mut self) {
        self.commit_all();
        self.harness.step_archiver().into_iter().for_each(|input| self.feed(input));
    }

    fn set_index_behind(&mut self, is_behind: bool) {
        if std::mem::replace(&mut self.harness.is_index_behind, is_behind) {
            self.caught_up_at = self.harness.now.plus(ARCHIVE_RETRY_MS);
        }
    }

    fn set_retention(&mut self, milliseconds: u64) {
        self.harness.retention_ms = Some(milliseconds);
        self.change_leader(0);
        self.audit.retention_ms = Some(milliseconds);
    }

    fn check_cost_report(&mut self) {
        self.commit_all();
        self.audit.check_report(&self.harness.records, self.harness.now);
    }

    fn append_to_transcript(&mut self, line: impl FnOnce() -> String) {
        let Some(transcript) = &mut self.transcript else { return };
        let line = format!("    # {}", line());
        if transcript.last() != Some(&line) {
            transcript.push(line);
        }
    }
}
