//! The simulated world around the leader (clients, workers, tasks, the store and Raft), and the
//! steps that drive it.

mod clients;
mod commits;
mod processes;
mod ranks;
mod rest;
mod store;
mod tasks;
mod workers;

use std::collections::BTreeMap;

use api::protocol::command::Command;
use coordinator_core::{Input, Millis};

use self::clients::Clients;
use self::commits::Commits;
use self::store::Store;
use self::tasks::Tasks;
use self::workers::Worker;
use super::audit::{Audit, HOSTS};
use super::dice::Dice;
use super::plan::Step;
use super::reach::Reach;
use crate::support::Shell;

/// The simulation begins shortly before midnight, because costs are recorded per day.
const START_MS: u64 = 86_400_000 - 20_000;

/// The delay before the leader retries a record whose archive read failed.
const RETRY_MS: u64 = 1_000;

pub struct World {
    pub shell: Shell,
    pub reach: Reach,
    /// How many steps have begun.
    pub steps: usize,
    /// The steps and the leader's reasons. `None` unless a transcript was requested.
    pub story: Option<Vec<String>>,
    /// The current step's random generator.
    dice: Dice,
    audit: Audit,
    commits: Commits,
    clients: Clients,
    tasks: Tasks,
    store: Store,
    workers: BTreeMap<&'static str, Worker>,
    sessions: u64,
    /// Whether the ranks on `w3` have different numerics from the others.
    is_mixed: bool,
    /// The time by which the leader has retried everything that needed the archive index.
    caught_up: Millis,
    /// Whether fault injection has ended.
    is_resting: bool,
}

impl World {
    pub fn new(tells: bool) -> Self {
        Self {
            shell: Shell::new(),
            reach: Reach::default(),
            steps: 0,
            story: tells.then(Vec::new),
            dice: Dice::new(0),
            audit: Audit::default(),
            commits: Commits::default(),
            clients: Clients::default(),
            tasks: Tasks::default(),
            store: Store::default(),
            workers: BTreeMap::new(),
            sessions: 0,
            is_mixed: false,
            caught_up: Millis(0),
            is_resting: false,
        }
    }

    pub fn play(&mut self, steps: &[Step]) {
        HOSTS[..3].iter().for_each(|host| self.add_worker(host.name));
        self.shell.now = self.shell.now.plus(START_MS);
        self.begin_term();

        for step in steps {
            self.story.iter_mut().for_each(|story| story.push(step.to_string()));
            (self.steps, self.dice) = (self.steps + 1, Dice::new(step.dice));
            self.step(&step.text);
        }

        self.dice = Dice::new(0);
        self.rest();
        self.check_log();
        self.reach.merge(&self.audit.reach);
    }

    fn step(&mut self, text: &str) {
        let (verb, rest) = text.split_once(' ').unwrap_or((text, ""));
        let number = || rest.parse::<u64>().expect("a number");
        let worker = || HOSTS.iter().find(|host| host.name == rest).expect("a worker").name;
        let name = || rest.parse().expect("a name");

        match verb {
            // Clients. Some verbs take the kinds from which they pick a record.
            "as" => self.clients.change_caller(rest),
            "submit" => self.submit(rest),
            "apply" => self.apply(rest),
            "request" => self.request(rest),
            "stop" | "delete" | "tag" | "resume" | "again" => self.edit_any(verb, rest),
            "retry" => self.retry_run(),
            "answer" => self.answer_callback(),
            "repeat" => self.repeat_request(),
            "drain" => self.ask(Command::Drain { worker: name(), deadline: None, if_idle: false }),
            "undrain" => self.ask(Command::Undrain { worker: name() }),
            "demand" => self.demand(number()),
            "object" => self.tasks.objects += 1,
            "report" => self.check_report(),
            // Time.
            "pass" => self.pass(number()),
            "round" => self.round(1_000),
            // Workers.
            "mixed" => self.is_mixed = true,
            "join" => self.add_worker(worker()),
            "attach" => self.attach(worker()),
            "detach" => self.detach(worker()),
            "cut" => _ = self.cut(worker()),
            "die" => self.die(worker()),
            "restart" => self.restart(worker()),
            "leave" => self.leave(worker()),
            "freeze" => self.worker(worker()).is_frozen = true,
            "thaw" => self.thaw(worker()),
            "deliver" => self.deliver(worker(), 1),
            "exchange" => self.exchange(1),
            // Processes.
            "progress" => self.progress_any(),
            "accident" => self.accident(),
            // The leader's background work.
            "task" | "task-fails" | "task-is-lost" | "task-is-late" => self.end_any_task(verb),
            "adopt" => self.adopt(),
            "diagnose" => self.diagnose(),
            "collect" => self.collect_garbage(),
            "archive" => self.archive(),
            "index" => self.set_index(rest == "behind"),
            "retention" => self.keep_for(number()),
            // Raft.
            "slow" => self.slow_down(),
            "commit" => self.commit_all(),
            "new-leader" => self.change_leader(0),
            "outage" => self.change_leader(number()),
            "away" => self.pause_leader(number()),
            _ => panic!("`{verb}` is not a step"),
        }
    }

    /// Advances every healthy component by one step.
    fn round(&mut self, milliseconds: u64) {
        self.exchange(usize::MAX);
        self.end_all_tasks();
        self.adopt();
        self.diagnose();
        self.collect_garbage();
        self.progress_all();
        self.exchange(usize::MAX);
        self.pass(milliseconds);
    }

    /// Advances the clock. Every worker that is able to sends a heartbeat.
    fn pass(&mut self, milliseconds: u64) {
        self.shell.now = self.shell.now.plus(milliseconds);
        self.send_heartbeats();
        self.feed(Input::Tick);
        if self.commits.are_done() && !self.shell.is_behind && self.shell.now >= self.caught_up {
            self.audit.check_after_tick(self.shell.now);
        }
    }

    fn pause_leader(&mut self, milliseconds: u64) {
        self.shell.now = self.shell.now.plus(milliseconds);
        self.feed(Input::WasAway { milliseconds });
    }

    /// Runs one archiver step. Records can leave Raft at any moment and be needed again; the test
    /// harness checks that readers see no difference.
    fn archive(&mut self) {
        self.commit_all();
        self.shell.archive().into_iter().for_each(|input| self.feed(input));
    }

    fn set_index(&mut self, is_behind: bool) {
        if std::mem::replace(&mut self.shell.is_behind, is_behind) {
            self.caught_up = self.shell.now.plus(RETRY_MS);
        }
    }

    fn keep_for(&mut self, milliseconds: u64) {
        self.shell.retention_ms = Some(milliseconds);
        self.change_leader(0);
        self.audit.retention_ms = Some(milliseconds);
    }

    fn check_report(&mut self) {
        self.commit_all();
        self.audit.check_report(&self.shell.records, self.shell.now);
    }

    fn tell(&mut self, line: impl FnOnce() -> String) {
        let Some(story) = &mut self.story else { return };
        let line = format!("    # {}", line());
        if story.last() != Some(&line) {
            story.push(line);
        }
    }
}
