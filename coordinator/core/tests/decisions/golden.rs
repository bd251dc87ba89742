//! Golden tests for the leader: each script in `tests/decisions/scripts/*.txt` specifies a
//! behaviour.
//!
//! A script is a sequence of blocks separated by blank lines. Each block has comments (`#`),
//! commands, `---`, and the complete trace of the leader's decisions. `UPDATE_GOLDEN=1` rewrites
//! the traces; read the diff before you commit it. `GOLDEN_ONLY=TEXT` runs only the scripts whose
//! names contain `TEXT`. Commands:
//!
//! ```text
//! submit NAME [ranks=2] [min=1 max=4] [wait=5s] [spares=1] [replace] [keep=1] [keep_every=200] [keep_best=1] [max_failures=0] [max_time=60s] [max_wait=60s] [relaxed] [cuda] [request=ID]
//! command NAME [ranks=2] [min=1 max=4] [retries=2] [type=CPUS/GPUS] [LIMIT=60s, such as since-start] [spares=1] [hang_min=30s] [keep=1] [publishes] [app] [program=TEXT]     started TASK
//! [priority=5] [fixed] (not preemptible) [zone=a] [kind=A100] with both; [gpus=1] with command; [zone=a] [kinds=A100,L4] with hello
//! cost [REQUEST as JSON] | cleanup     prints spending and idle resources; previews the cleanup rules
//! queue     prints the waiting workloads and their reasons
//! stop NAME | stop-endpoint NAME | stop-command NAME | resume NAME
//! deploy NAME model=MODEL[:VERSION] [replicas=2] [listen=127.0.0.1:0] [request=ID]
//! demand REPLICAS [waiting=1] [running=4] [from=SOURCE]
//! delete KIND NAME [when-unused]
//! apply KIND NAME [user=ann] JSON | halt KIND NAME | tag KIND NAME [KEY=VALUE …] [REMOVED …] | show KIND ID
//! log JSON | measure JSON | experiment JSON     `$a` stands for an id of 32 times `a`; `$big` for a text of 900,000 bytes
//! default-experiment | columns KIND ID | [experiment=TITLE] with submit and resume
//! trials SEARCH | trial COMMAND [METRIC=VALUE …]     the latter starts, reports and succeeds
//! shares ENDPOINT    prints the traffic share of each variant
//! steps RUN     prints a pipeline run's steps, with their attempts
//! task TICKET JSON | task TICKET ERROR …     ends a task
//! attempt TICKET [host=H|none] [after-error | WHY THE LAST ONE WAS LOST …]     a heavy task is ready
//! hello WORKER [release=earlier] [obstacle=WHY_IT_CANNOT_CONFINE] [serves=PROJECT] [slots=2] [endpoint_slots=8] [cpus=4] [gpus=2] [spot=0.3/1.2] [on_demand=1.2] [unhealthy=WHY] [host=H] [incarnation=1] [cluster=ID] [saving=TASK] [TASK[@PORT][~GENERATION][+peers][+state][+waits] …]
//! detach WORKER | heartbeat WORKER | staying WORKER
//! leaving WORKER [scope=drains|avoided] [CAUSE …]
//! drain WORKER [deadline=120000] [if-idle] | undrain WORKER
//! checked WORKER [late] [WHAT FAILED …]     answers its last check order, or one that nobody waits for
//! listening TASK [on=WORKER] [fingerprint=F]    running TASK [STEP]
//! step TASK 7 [compute=1.5]    measured TASK [requests=100]
//! judged TASK [RULE=STATE …] [mark=3 [value=7]] [TEXT …]     [rule=stall:stop] with submit and command
//! answered TASK RECORDS [sent=0] [last]     of a transform with 100 records
//! busy TASK    broken TASK [STEP] [blames=r1]    paused TASK STEP    ready TASK [fingerprint=F] (a spare)
//! [of=g1] with any report: the generation it was made in; else the newest its process is part of
//! checkpoint TASK 100 [generation=1] [digest=D] [loss=0.5] finished TASK 200 [type=CPUS/GPUS]    stopped TASK 150 [time]
//! failed TASK [blames=r1] [fatal] MESSAGE …
//! exit TASK completed|killed|signal=9|code=1|not-started [fatal] [saving=yes] [setup=failed|declined] [MESSAGE …]
//! set-up TASK     the program of a command runs
//! saved TASK [100]    progressed TASK    released TASK 100     of a command
//! adopted NAME g1 [200 300 …]    diagnosed NAME g1 [suspect=r1] TEXT …
//! tick [+MILLISECONDS] | wait +MILLISECONDS (with heartbeats and ticks) | new-leader | workers | record NAME | goodput NAME | timeline NAME
//! archive [STEPS]    the archiver's three steps, or fewer: write a segment, record it, evict
//! index behind|whole | retention MILLISECONDS (of the next leader)
//! [as=USER | key=NUMBER, from 0 | job=TASK | as=nobody] [in=PROJECT] with any request: its caller, in place of the token
//! request JSON     any command
//! quiet COMMAND      runs a command without its trace, for setup that another script covers
//! run NAME [STEP]       quiet: every rank of the current gang listens, then runs
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use crate::support::{Shell, Step, fact, hello, metrics};
use api::caller::{Caller, Proof};
use api::ids::{Generation, Name, Step as TrainStep, TaskId};
use api::job::{BestMode, Determinism, DeviceKind, Elastic, JobSpec, KeepBest, Ranks};
use api::price::{HostPrice, Market};
use api::protocol::command::{Apply, Command};
use api::protocol::events::{JobEvent, ModelFact, Slowest, StepMetrics, StepTime};
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, LeaveScope, RankOrder, RankReport, SetupFailure,
    StopCause, TaskEvent, TaskView, WorkerHello, WorkerMessage,
};
use api::records::{
    CheckpointRecord, KIND_CHECKPOINT, KIND_JOB, KIND_REPLICAS, Placement, ReplicasRecord,
    ReplicasSpec, Workload,
};
use api::resources::{GpuList, GrantedResources, HostResources};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND, PROGRAM_FINGERPRINT};
use api::spec::limit::Limit;
use api::spec::transform::Progress;
use api::units::Span;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::records::{Head, KIND_ARCHIVE};
use coordinator_core::{
    Attempt, Decision, Effect, Eligible, Input, Outcome, Place, Refusal, SessionId, Write, kinds,
};
use coordinator_core::{cleanup, spending};
use serde::de::IgnoredAny;

#[test]
fn every_script_gives_its_trace() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/decisions/scripts");
    let entries = fs::read_dir(&folder).expect("the scripts' folder");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(paths.len() >= 20, "found only {} scripts in {}", paths.len(), folder.display());

    let only = std::env::var_os("GOLDEN_ONLY").unwrap_or_default().to_string_lossy().into_owned();
    paths.retain(|path| path.file_name().is_some_and(|it| it.to_string_lossy().contains(&only)));

    let is_update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut differing = Vec::new();
    for path in paths {
        let script = fs::read_to_string(&path).expect("a script");
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let played = catch_unwind(AssertUnwindSafe(|| play(&name, &script)));
        let Ok(traced) = played else {
            differing.push(format!("{name}: failed, see above"));
            continue;
        };

        if traced == script {
            continue;
        }
        if is_update {
            fs::write(&path, &traced).expect("the script can be written");
        } else {
            differing.push(format!("{name}:\n{}", first_difference(&script, &traced)));
        }
    }

    assert!(differing.is_empty(), "traces differ:\n\n{}", differing.join("\n\n"));
}

fn first_difference(expected: &str, found: &str) -> String {
    let lines = expected.lines().map(Some).chain(std::iter::repeat(None));
    let others = found.lines().map(Some).chain(std::iter::repeat(None));
    let longest = expected.lines().count().max(found.lines().count());
    let mut pairs = lines.zip(others).take(longest).enumerate();
    match pairs.find(|(_, (a, b))| a != b) {
        Some((line, (a, b))) => format!(
            "line {}\n  expected: {}\n  found:    {}",
            line + 1,
            a.unwrap_or("(end)"),
            b.unwrap_or("(end)")
        ),
        None => "they differ in line ends".into(),
    }
}

/// Runs a script, and returns its text with the actual traces filled in.
fn play(name: &str, script: &str) -> String {
    let mut stage = Stage::new();
    let mut played = String::new();
    for block in script.split("\n\n").map(|block| block.trim_matches('\n')) {
        if block.is_empty() {
            continue;
        }

        let mut input: Vec<&str> = block.lines().take_while(|line| *line != "---").collect();
        input.retain(|line| !line.trim().is_empty());

        let mut trace = String::new();
        for line in input.iter().filter(|line| !line.starts_with('#')) {
            let several = input.iter().filter(|line| !line.starts_with('#')).count() > 1;
            let is_silent = line.starts_with("quiet ") || line.starts_with("run ");
            if several && !is_silent {
                writeln!(trace, "> {line}").expect("memory");
            }
            let lines = catch_unwind(AssertUnwindSafe(|| stage.command(line)))
                .unwrap_or_else(|_| panic!("{name}: `{line}` failed, see above"));
            lines.iter().for_each(|line| writeln!(trace, "{line}").expect("memory"));
        }

        if !played.is_empty() {
            played.push('\n');
        }
        writeln!(played, "{}", input.join("\n")).expect("memory");
        if !trace.is_empty() {
            write!(played, "---\n{trace}").expect("memory");
        }
    }
    played
}

/// Runs script commands, and tracks what scripts leave implicit: session numbers, and which worker
/// runs each task.
struct Stage {
    shell: Shell,
    sessions: u64,
    attached: BTreeMap<String, SessionId>,
    hosts: BTreeMap<TaskId, String>,
    /// The request number of the last health check sent to each worker.
    checks: BTreeMap<String, u64>,
}

/// A parsed script line: positional words and `key=value` options.
struct Words<'a> {
    plain: Vec<&'a str>,
    pairs: BTreeMap<&'a str, &'a str>,
}

impl<'a> Words<'a> {
    fn of(line: &'a str) -> Self {
        let mut words = Self { plain: Vec::new(), pairs: BTreeMap::new() };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((key, value)) => {
                    words.pairs.insert(key, value);
                }
                None => words.plain.push(word),
            }
        }
        words
    }

    fn at(&self, index: usize) -> &'a str {
        self.plain
            .get(index)
            .unwrap_or_else(|| panic!("word {index} of {:?} is missing", self.plain))
    }

    fn number(&self, key: &str) -> Option<u64> {
        self.pairs.get(key).map(|text| number(text))
    }

    fn has(&self, word: &str) -> bool {
        self.plain.contains(&word)
    }

    fn rest(&self, from: usize) -> String {
        let rest: Vec<&str> =
            self.plain.iter().skip(from).copied().filter(|word| *word != "fatal").collect();
        rest.join(" ")
    }
}

impl Stage {
    fn new() -> Self {
        let (attached, hosts, checks) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { shell: Shell::new(), sessions: 0, attached, hosts, checks }
    }

    fn command(&mut self, line: &str) -> Vec<String> {
        if let Some(command) = line.strip_prefix("quiet ") {
            self.command(command);
            return Vec::new();
        }

        // The workload id of an additional endpoint variant contains a number that a script cannot
        // know.
        let mut variants = self.shell.endpoints();
        variants.sort_by_key(|it| it.status.phase.is_terminal());
        let variants = variants
            .into_iter()
            .filter(|it| it.name.as_str().contains("--") || it.status.phase.is_active());
        let line = variants.fold(line.to_owned(), |line, it| {
            line.replace(&format!(" {}/", it.name), &format!(" {}/", it.id))
        });

        let line =
            line.replace("$big", &"x".repeat(if line.contains("$big") { 900_000 } else { 0 }));
        let line = ["a", "b", "c"]
            .iter()
            .fold(line, |line, it| line.replace(&format!("${it}"), &it.repeat(32)));

        let words = Words::of(&line);
        match words.at(0) {
            "run" => {
                self.run(words.at(1), words.plain.get(2).unwrap_or(&"0"));
                Vec::new()
            }
            "new-leader" => {
                self.shell.new_leader();
                self.attached.clear();
                Vec::new()
            }
            "wait" => self.wait(number(words.at(1))),
            "archive" => {
                let mut lines = Vec::new();
                for step in 0..words.plain.get(1).map_or(3, |steps| number(steps)) {
                    match self.shell.archive().map(|input| self.shell.feed(input, None)) {
                        Some(steps) => lines.extend(self.trace(&steps)),
                        None if step > 0 => return vec!["  nothing to archive".into()],
                        None => {}
                    }
                }
                lines
            }
            "index" => {
                self.shell.is_behind = words.has("behind");
                Vec::new()
            }
            "retention" => {
                self.shell.retention_ms = Some(number(words.at(1)));
                Vec::new()
            }
            "workers" => self.workers(),
            "cost" => {
                let request =
                    serde_json::from_str(words.plain.get(1).unwrap_or(&"{}")).expect("a request");
                let Shell { records, leader, now, .. } = &self.shell;
                let report = match spending::report(records, &request, *now, &|_| true) {
                    Ok(report) => report,
                    Err(refusal) => return vec![format!("  {refusal}")],
                };

                let (from, to, header) =
                    (report.from, report.to, api::spending::Line::HEADER.join(", "));
                let mut lines = vec![format!("  {from} to {to}: {header}")];
                lines.extend(
                    report
                        .lines
                        .iter()
                        .map(|it| format!("  {:?}: {}", it.group, it.cells().join(", "))),
                );
                lines.extend(
                    report.budgets.iter().map(|it| format!("  budget: {}", it.cells().join(", "))),
                );
                let idle = leader.idle(&request, *now);
                lines.extend(idle.iter().map(|it| format!("  idle: {}", it.cells().join(", "))));
                lines
            }
            "cleanup" => {
                let Shell { records, now, .. } = &self.shell;
                let found =
                    cleanup::candidates(records, &cleanup::rules(records), *now).expect("readable");
                let line = |it: api::cleanup::Item| {
                    let verdict =
                        it.kept_by.map(|holder| format!("kept by {holder}")).or(it.storage_class);
                    format!("  {}/{}: {}", it.kind, it.id, verdict.as_deref().unwrap_or("deleted"))
                };
                found.into_iter().map(|one| line(one.item)).collect()
            }
            "queue" => {
                let view = self.shell.leader.queue(self.shell.now);
                let waiting = view.waiting.iter();
                let waiting =
                    waiting.map(|it| format!("  {} ({:?}): {}", it.name, it.cause, it.reason));
                let projects = view.projects.iter().map(|it| {
                    format!("  project {}: {} processors, {} GPUs", it.project, it.cpus, it.gpus)
                });
                waiting.chain(projects).collect()
            }
            "record" => self.record(words.at(1)),
            "show" => {
                let found = self.shell.records.get(words.at(1), words.at(2)).expect("a record");
                vec![format!("  {}", String::from_utf8_lossy(&found.json))]
            }
            "columns" => {
                let found = self.shell.records.get(words.at(1), words.at(2)).expect("a record");
                let row =
                    kinds::named(words.at(1)).expect("a kind").row(&found.json).expect("a row");
                vec![format!("  {}", serde_json::json!(row.columns))]
            }
            "shares" => {
                type Endpoint = kinds::endpoint::EndpointRecord;
                let found = self.shell.records.read::<Endpoint>("endpoint", words.at(1));
                let status = found.expect("readable").expect("an endpoint").1.status;
                let own = status.shares().into_iter().map(|it| (it, "answers"));
                let all = own.chain(status.mirrored().map(|it| (it, "copies")));
                let line = |((it, share), what): ((&kinds::endpoint::Variant, f64), _)| {
                    let settings = Some(&it.spec.serving).filter(|it| !it.is_plain());
                    let settings = settings.map(|it| format!(" {}", serde_json::json!(it)));
                    format!(
                        "  {} ({}, {:?}): {what} {share:.2}{}",
                        it.workload,
                        it.spec.model,
                        it.state,
                        settings.unwrap_or_default()
                    )
                };
                all.map(line).collect()
            }
            "trials" => {
                let found =
                    self.shell.records.read::<kinds::RecordOf<Tuning>>("tuning", words.at(1));
                let line = |it: &kinds::tuning::Trial| {
                    let (values, value) = (serde_json::json!(it.parameters), it.value());
                    format!("  {} {values} {} {value:?} {}", it.name, it.phase, it.reason)
                };
                let status = found.expect("readable").expect("a search").1.status;
                let trials = status.trials.iter().map(|it| line(it).trim_end().to_owned());
                trials.chain([format!("  {}: {}", status.phase, status.reason)]).collect()
            }
            "steps" => {
                type Run = kinds::RecordOf<kinds::pipeline::PipelineRun>;
                let found = self.shell.records.read::<Run>("pipeline-run", words.at(1));
                let status = found.expect("readable").expect("a run").1.status;
                let steps = status.steps.iter().map(|(name, step)| {
                    let record = step.record.as_ref().map(|reference| &reference.id);
                    let token = step.token.as_ref();
                    let details: String = [&step.reason, &step.cache]
                        .into_iter()
                        .chain(record)
                        .chain(token)
                        .filter(|detail| !detail.is_empty())
                        .map(|detail| format!("; {detail}"))
                        .collect();
                    format!("  {name}: {} ({}){details}", step.state, step.attempts)
                });
                steps.chain([format!("  {}: {}", status.phase, status.reason)]).collect()
            }
            // Simulate a program that starts, reports these metrics and exits.
            "trial" => {
                let (task, metrics) = (format!("{}/g1/r0", words.at(1)), line.split(' ').skip(2));
                self.command(&format!("started {task}"));
                self.command(&format!("measured {task} {}", Vec::from_iter(metrics).join(" ")));
                self.command(&format!("exit {task} completed"))
            }
            "default-experiment" => {
                vec![format!("  created: {}", self.shell.create_default().is_some())]
            }
            "goodput" => self.goodput(words.at(1)),
            "timeline" => {
                let all = self.record(words.at(1)).into_iter();
                all.filter(|line| line.starts_with("  timeline")).collect()
            }
            _ => {
                let mut input = self.input(&words);
                if let Input::Command { caller, .. } = &mut input {
                    self.identify(caller, &words);
                }
                let steps = self.shell.feed(input, words.pairs.get("request").copied());

                // While an endpoint changes its model, a new replica may share a slot with an old one.
                let endpoints = self.shell.endpoints();
                let changes =
                    |one: &&ReplicasRecord| !one.status.gang.iter().all(|it| one.spec.is_for(it));
                let sharing = endpoints.iter().filter(changes).count();
                for view in self.shell.leader.workers(self.shell.now) {
                    let slots = view.slots + sharing as u32;
                    assert!(view.used <= slots, "oversubscribed: {view:?}");
                }
                self.trace(&steps)
            }
        }
    }

    fn run(&mut self, name: &str, step: &str) {
        let job = self.workload(name).expect("a job to run");
        let tasks = job.status.gang.iter().map(|place| place.task(&job.id, job.status.generation));
        for command in ["listening", "running"] {
            for task in tasks.clone() {
                self.command(&format!("{command} {task} {step}"));
            }
        }

        let status = self.workload(name).expect("a job to run").status;
        assert_eq!(status.phase, api::records::Phase::Running, "`run {name}`: {status:?}");
    }

    /// Returns the job or command with this id.
    fn workload(&self, id: &str) -> Option<Workload<Spec>> {
        let read = |kind| self.shell.records.read(kind, id).expect("readable");
        Some(read(KIND_JOB).or_else(|| read(KIND_COMMAND))?.1)
    }

    /// Advances the clock, while every attached worker sends heartbeats.
    fn wait(&mut self, milliseconds: u64) -> Vec<String> {
        let mut left = milliseconds;
        let mut lines = Vec::new();
        while left > 0 {
            let step = left.min(1_000);
            left -= step;
            self.shell.now = self.shell.now.plus(step);
            for session in self.attached.clone().into_values() {
                let message = WorkerMessage::Heartbeat;
                self.shell.feed(Input::WorkerMessage { session, message }, None);
            }
            let steps = self.shell.feed(Input::Tick, None);
            lines.extend(self.trace(&steps));
        }

        // Collapse a line that repeats every second.
        lines.dedup();
        lines
    }

    fn identify(&self, caller: &mut Caller, words: &Words<'_>) {
        match words.pairs.get("as").copied() {
            Some("nobody") => *caller = Caller::named("nobody"),
            Some(user) => {
                let proof = Proof::Session { since_ms: self.shell.now.0 };
                *caller = Caller { proof, ..Caller::named(user) };
            }
            None => {}
        }

        if let Some(number) = words.number("key") {
            let found = self.shell.records.live("key", "").nth(number as usize);
            caller.proof = Proof::Key(found.map(|(key, _)| key.id.clone()).unwrap_or_default());
        }
        if let Some(id) = words.pairs.get("job") {
            caller.proof = Proof::Job(task(id));
        }

        caller.project = words.pairs.get("in").copied().unwrap_or_default().to_owned();
    }

    fn input(&mut self, words: &Words<'_>) -> Input {
        let name = || -> Name { words.at(1).parse().expect("a name") };
        match words.at(0) {
            "tick" => {
                if let Some(text) = words.plain.get(1) {
                    self.shell.now = self.shell.now.plus(number(text));
                }
                Input::Tick
            }
            "away" => {
                let milliseconds = number(words.at(1));
                self.shell.now = self.shell.now.plus(milliseconds);
                Input::WasAway { milliseconds }
            }
            "submit" => submit(spec(words)),
            "stop" => {
                Input::from(Command::Stop { kind: KIND_JOB.into(), name: words.at(1).into() })
            }
            "command" => submit(command(name().as_str(), words)),
            "stop-command" => {
                Input::from(Command::Stop { kind: KIND_COMMAND.into(), name: words.at(1).into() })
            }
            "stop-endpoint" => {
                Input::from(Command::Stop { kind: KIND_REPLICAS.into(), name: words.at(1).into() })
            }
            "delete" => Input::from(Command::Delete {
                kind: words.at(1).into(),
                name: words.at(2).into(),
                when_unused: words.has("when-unused"),
            }),
            "resume" => {
                let changed = (!words.pairs.is_empty()).then(|| spec(words).into());
                Input::from(Command::Resume { name: words.at(1).into(), spec: changed })
            }
            "deploy" => {
                let model = words.pairs["model"].parse().expect("a name");
                let listen = words.pairs.get("listen").unwrap_or(&"127.0.0.1:0");
                let listen = listen.parse().expect("an address");
                let replicas = words.number("replicas").map(|n| n as u32);
                submit(ReplicasSpec { replicas, ..ReplicasSpec::new(name(), model, listen) })
            }
            "demand" => {
                let waiting = words.number("waiting").unwrap_or(0);
                let running = words.number("running").unwrap_or(0) as f64;
                let source = (*words.pairs.get("from").unwrap_or(&"gateway")).to_owned();
                let demand = api::spec::serving::Demand { waiting, running };
                Input::Demand { source, demands: [(name(), demand)].into() }
            }
            "adopted" => {
                let generation = Generation(number(words.at(2)));
                let steps = words.plain.iter().skip(3).map(|step| number(step));
                let facts = steps.map(|step| fact(words.at(1), generation, step, "aa")).collect();
                Input::Adopted { job: name(), generation, facts }
            }
            "diagnosed" => Input::Diagnosed {
                job: name(),
                generation: Generation(number(words.at(2))),
                suspect: words.number("suspect").map(|rank| api::Rank(rank as u32)),
                text: words.rest(3),
            },
            "hello" => self.hello(words),
            "detach" => {
                let session = self.attached.remove(words.at(1)).expect("an attached worker");
                Input::WorkerDetached { session }
            }
            "heartbeat" => {
                let session = self.attached[words.at(1)];
                Input::WorkerMessage { session, message: WorkerMessage::Heartbeat }
            }
            "leaving" => {
                let session = self.attached[words.at(1)];
                let scope = match words.pairs.get("scope").copied() {
                    None => LeaveScope::Ends,
                    Some("drains") => LeaveScope::Drains,
                    Some("avoided") => LeaveScope::Avoided,
                    Some(other) => panic!("`{other}` is not a scope"),
                };
                let (deadline_ms, cause) = (None, words.rest(2));
                let message = WorkerMessage::Leaving { deadline_ms, cause, scope };
                Input::WorkerMessage { session, message }
            }
            "staying" => {
                let session = self.attached[words.at(1)];
                Input::WorkerMessage { session, message: WorkerMessage::Staying }
            }
            "checked" => {
                let session = self.attached[words.at(1)];
                let late = u64::from(words.has("late"));
                let request = self.checks.get(words.at(1)).copied().unwrap_or_default() + late;
                let failed = words.rest(2).replace("late", "");
                let failed = (!failed.is_empty()).then_some(failed).into_iter().collect();
                Input::WorkerMessage {
                    session,
                    message: WorkerMessage::Checked { request, failed },
                }
            }
            "drain" => {
                let deadline = words.number("deadline").map(Span::millis);
                Input::from(Command::Drain {
                    worker: name(),
                    deadline,
                    if_idle: words.has("if-idle"),
                })
            }
            "attempt" => Input::TaskReady {
                ticket: number(words.at(1)),
                workers: match words.pairs.get("host").copied() {
                    None => Eligible::All,
                    Some("none") => Eligible::None,
                    Some(host) => Eligible::OnHost(host.to_owned()),
                },
                attempt: match words.plain.get(2).copied() {
                    None => Attempt::First,
                    Some("after-error") => Attempt::AfterError,
                    Some(_) => Attempt::AfterLoss(words.rest(2)),
                },
            },
            "task" => Input::TaskEnded {
                ticket: number(words.at(1)),
                result: serde_json::from_str(&words.rest(2)).map_err(|_| words.rest(2)),
            },
            "apply" => {
                let spec = serde_json::from_str(&words.rest(3)).expect("JSON");
                let apply = Apply::new(words.at(1), words.at(2).parse().expect("a name"), spec);
                let user = words.pairs.get("user").copied().unwrap_or_default().to_owned();
                Input::Command { caller: Caller::token(&user), command: Command::Apply(apply) }
            }
            "request" => {
                Input::from(serde_json::from_str::<Command>(&words.rest(1)).expect("a command"))
            }
            verb @ ("log" | "measure" | "experiment") => {
                let mut json: serde_json::Value =
                    serde_json::from_str(&words.rest(1)).expect("JSON");
                json["command"] = verb.into();
                Input::Command {
                    caller: Caller::token("ann"),
                    command: serde_json::from_value(json).expect("a command"),
                }
            }
            "halt" => {
                Input::from(Command::Stop { kind: words.at(1).into(), name: words.at(2).into() })
            }
            "tag" => Input::from(Command::Tag {
                kind: words.at(1).into(),
                name: words.at(2).into(),
                set: words.pairs.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
                remove: words.plain[3..].iter().map(|name| (*name).into()).collect(),
            }),
            "undrain" => Input::from(Command::Undrain { worker: name() }),
            _ => self.task_event(words),
        }
    }

    fn hello(&mut self, words: &Words<'_>) -> Input {
        let worker = words.at(1);
        self.sessions += 1;
        let session = SessionId(self.sessions);
        self.attached.insert(worker.to_owned(), session);

        let view = |word: &&str| {
            let strip_flag = |text: &'_ str, flag: &str| match text.strip_suffix(flag) {
                Some(rest) => (rest.to_owned(), true),
                None => (text.to_owned(), false),
            };
            let (rest, waits) = strip_flag(word, "+waits");
            let (rest, holds_state) = strip_flag(&rest, "+state");
            let (rest, has_peers) = strip_flag(&rest, "+peers");
            let (rest, generation) = match rest.split_once('~') {
                Some((rest, generation)) => (rest, Some(Generation(number(generation)))),
                None => (rest.as_str(), None),
            };
            let (id, port) = rest.split_once('@').unwrap_or((rest, ""));
            let port = (!port.is_empty()).then(|| u16::try_from(number(port)).expect("a port"));
            let address = port.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            TaskView {
                task: task(id),
                address,
                has_peers,
                generation,
                holds_state,
                waits,
                resources: Default::default(),
            }
        };

        let tasks: Vec<TaskView> = words.plain.iter().skip(2).map(view).collect();
        for view in &tasks {
            self.hosts.insert(view.task.clone(), worker.to_owned());
        }

        let text = |key: &str, other: &str| (*words.pairs.get(key).unwrap_or(&other)).to_owned();
        let gpus = words.number("gpus").unwrap_or_default() as u32;
        let kinds = |text: &&str| {
            let kind = |kind| format!("{kind}:1GiB").try_into().expect("a GPU");
            GpuList::Kinds(text.split(',').map(kind).collect())
        };
        let slots = words.number("slots").unwrap_or(2) as u32;

        let hello = WorkerHello {
            cluster_id: text("cluster", "cohort"),
            host: text("host", &format!("host-of-{worker}")),
            resources: HostResources {
                cpus: words.number("cpus").unwrap_or_default() as u32,
                gpus: words.pairs.get("kinds").map_or(GpuList::Count(gpus), kinds).gpus(),
                labels: queueing(words).host_labels,
                endpoint_slots: words.number("endpoint_slots").unwrap_or_default() as u32,
                ..HostResources::default()
            },
            price: price(words),
            unhealthy: words.pairs.get("unhealthy").map(|text| (*text).to_owned()),
            incarnation: words.number("incarnation").unwrap_or(1),
            takes_offloads: !words.pairs.contains_key("release"),
            holds_points: true,
            has_rank_sockets: !words.pairs.contains_key("release"),
            level: match words.pairs.contains_key("release") {
                true => 0,
                false => CommandSpec::LEVEL,
            },
            isolation: api::protocol::tenant::Isolation {
                can_confine: ["release", "obstacle"]
                    .iter()
                    .all(|key| !words.pairs.contains_key(key)),
                obstacle: text("obstacle", "").replace('_', " "),
                project: words.pairs.get("serves").map(|it| (*it).to_owned()),
            },
            saving: words.pairs.get("saving").map(|id| task(id)).into_iter().collect(),
            tasks,
            ..hello(worker, slots)
        };
        Input::WorkerHello { session, hello }
    }

    fn task_event(&mut self, words: &Words<'_>) -> Input {
        let task = task(words.at(1));
        let step = || TrainStep(number(words.at(2)));
        let generation = words.number("of").map(Generation);
        let generation = generation.unwrap_or_else(|| self.generation_of(&task));
        let is_rank = |it: Workload<Spec>| matches!(it.spec, Spec::Command(spec) if !spec.app);
        let is_program = self.workload(task.workload.as_str()).is_some_and(is_rank);
        let usual = if is_program { PROGRAM_FINGERPRINT } else { "avx2/1" };

        let report = match words.at(0) {
            "progressed" => RankReport::Progressed,
            "released" => RankReport::Released { step: step() },
            "saved" => {
                let generation = words.number("generation").map_or(generation, Generation);
                let saved = |step| fact(task.workload.as_str(), generation, number(step), "aa");
                let fact = words.plain.get(2).copied().map(saved);
                return self.say(words, task, TaskEvent::Saved { fact });
            }
            "listening" => RankReport::Listening {
                address: SocketAddr::from(([127, 0, 0, 1], 4_000 + task.rank.0 as u16)),
                fingerprint: (*words.pairs.get("fingerprint").unwrap_or(&usual)).to_owned(),
            },
            "running" => {
                let step = words.plain.get(2).map_or(0, |step| number(step));
                RankReport::Running { step: TrainStep(step) }
            }
            "measured" => RankReport::Measured {
                metrics: words
                    .pairs
                    .iter()
                    .map(|(name, it)| ((*name).into(), it.parse().expect("a number")))
                    .collect(),
            },
            "judged" => {
                let verdict = |(rule, state)| {
                    let verdict =
                        serde_json::json!({ "rule": rule, "state": state, "text": words.rest(2) });
                    serde_json::from_value(verdict).ok()
                };
                let value = words.number("value").map(|value| value as f64);
                let (mean, least, most) = (value, value, value);
                let mark = |count| api::rules::Mark { count, value, mean, least, most };
                RankReport::Judged {
                    verdicts: words.pairs.iter().filter_map(verdict).collect(),
                    marks: words.number("mark").map(mark).into_iter().collect(),
                }
            }
            "answered" => {
                let (records, is_last) = (number(words.at(2)), words.plain.contains(&"last"));
                let (sent, bytes) = (words.number("sent").unwrap_or(records), records);
                let (all_files, all_bytes) = (1, 100);
                RankReport::Answered(Progress {
                    records,
                    bytes,
                    sent,
                    all_files,
                    all_bytes,
                    is_last,
                })
            }
            "busy" => RankReport::Busy { what: "validation".into() },
            "waits-for-store" => RankReport::waiting_for_store(),
            "paused" => RankReport::Paused { step: step() },
            "ready" => RankReport::Ready {
                fingerprint: (*words.pairs.get("fingerprint").unwrap_or(&usual)).to_owned(),
            },
            "broken" => RankReport::Broken {
                step: words.plain.get(2).map(|step| TrainStep(number(step))),
                message: "its peer is gone".into(),
                blames: words.number("blames").map(|rank| api::Rank(rank as u32)),
            },
            "step" => {
                let slowest = words
                    .number("slowest")
                    .map(|rank| Slowest { rank: api::Rank(rank as u32), ratio: 2.0 });
                let compute =
                    words.pairs.get("compute").map_or(0.0, |s| s.parse().expect("seconds"));
                let time = StepTime { compute, ..StepTime::default() };
                RankReport::Step(StepMetrics { slowest, time, ..metrics(step()) })
            }
            "checkpoint" => {
                let generation = words.number("generation").map_or(generation, Generation);
                let digest = words.pairs.get("digest").copied().unwrap_or("aa");
                let job = task.workload.to_string();
                let mut fact = fact(&job, generation, number(words.at(2)), digest);
                if let Some(loss) = words.pairs.get("loss") {
                    let loss = loss.parse().expect("a number");
                    fact.metrics.insert("validation:loss".into(), loss);
                }
                RankReport::Checkpoint(fact)
            }
            "finished" => RankReport::Finished(ModelFact {
                key: format!("models/{}/{}", task.workload, task.generation),
                sha256: "ab".into(),
                bytes: 10,
                step: step(),
                metrics: BTreeMap::from([("train:loss".into(), 0.5), ("bad".into(), f64::NAN)]),
                samples: None,
                chain: None,
                environment: BTreeMap::new(),
                many: None,
                program: words.pairs.get("type").map(|_| Box::new(command("serve", words))),
            }),
            "stopped" => {
                let by_time = words.has("time").then_some(StopCause::MaxTime);
                RankReport::Stopped { step: step(), why: by_time.unwrap_or_default() }
            }
            "failed" => RankReport::Failed {
                message: words.rest(2),
                retryable: !words.has("fatal"),
                blames: words.number("blames").map(|rank| api::Rank(rank as u32)),
                damaged: words.number("damaged").map(TrainStep),
            },
            "exit" => {
                return self.say(
                    words,
                    task,
                    TaskEvent::Exited {
                        cause: cause(words),
                        saving: words.pairs.contains_key("saving"),
                        setup: words.pairs.get("setup").map(|kind| match *kind {
                            "declined" => SetupFailure::Declined,
                            _ => SetupFailure::Failed,
                        }),
                    },
                );
            }
            "set-up" => {
                return self.say(words, task, TaskEvent::Started { pid: 1, is_set_up: true });
            }
            "started" => {
                return self.say(words, task, TaskEvent::Started { pid: 1, is_set_up: false });
            }
            other => panic!("`{other}` is not a command"),
        };
        self.say(words, task, TaskEvent::Report { generation, report })
    }

    /// Returns the newest generation that the task's process belongs to.
    fn generation_of(&self, task: &TaskId) -> Generation {
        let job = self.workload(task.workload.as_str());
        let current = job.map(|job| (job.status.generation, job.status.gang));
        match current {
            Some((generation, gang))
                if gang.iter().any(|place| place.task(&task.workload, generation) == *task) =>
            {
                generation
            }
            _ => task.generation,
        }
    }

    fn say(&self, words: &Words<'_>, task: TaskId, event: TaskEvent) -> Input {
        let host = self.hosts.get(&task).map(String::as_str);
        let worker = words.pairs.get("on").copied().or(host);
        let worker = worker.unwrap_or_else(|| panic!("nobody was told to start {task}: say on=…"));
        let session = *self.attached.get(worker).unwrap_or(&SessionId(0));
        Input::WorkerMessage { session, message: WorkerMessage::Task { task, event } }
    }

    // ---- the trace --------------------------------------------------------------------------

    fn trace(&mut self, steps: &[Step]) -> Vec<String> {
        let mut lines = Vec::new();
        for step in steps {
            let mut own = self.trace_decision(&step.decision, step.outcome.as_ref());
            if step.is_tick && own.is_empty() {
                continue;
            }
            if step.is_tick {
                own.insert(0, "tick".into());
            }
            lines.extend(own);
        }

        if lines.is_empty() {
            lines.push("(nothing)".into());
        }
        lines
    }

    fn trace_decision(&mut self, decision: &Decision, outcome: Option<&Outcome>) -> Vec<String> {
        let mut lines = Vec::new();
        if decision.transaction.is_none()
            && let Some(outcome) = outcome
        {
            lines.push(format!("  answered before: {outcome:?}"));
        }

        if let Some(reason) = &decision.reason {
            lines.push(format!("  because {reason}"));
        }
        if let Some(transaction) = &decision.transaction {
            // Ledger writes are hidden here, because the `cost` command shows them.
            let is_shown = |it: &&Write| {
                ![spending::KIND_USAGE, spending::KIND_SPENT].contains(&it.key().kind.as_str())
            };
            lines.extend(transaction.writes.iter().filter(is_shown).map(trace_write));
        }

        match &decision.reply {
            Some(Ok(key)) => lines.push(format!("  reply {key}")),
            Some(Err(Refusal::NotFound(text))) => lines.push(format!("  not found: {text}")),
            Some(Err(Refusal::Exists(text) | Refusal::Conflict(text))) => {
                lines.push(format!("  conflict: {text}"))
            }
            Some(Err(Refusal::Invalid(text))) => lines.push(format!("  invalid: {text}")),
            Some(Err(Refusal::Denied(why))) => lines.push(format!("  denied: {why}")),
            Some(Err(Refusal::Unavailable(fault))) => lines.push(format!("  unavailable: {fault}")),
            None => {}
        }

        let effects = decision.effects.iter().filter_map(|effect| self.trace_effect(effect));
        lines.extend(effects.collect::<Vec<_>>());
        lines
    }

    fn worker_of(&self, session: SessionId) -> String {
        let found = self.attached.iter().find(|(_, other)| **other == session);
        found.map_or_else(|| format!("session {session}"), |(worker, _)| worker.clone())
    }

    fn trace_effect(&mut self, effect: &Effect) -> Option<String> {
        let text = match effect {
            Effect::Send { session, message } => {
                let worker = self.worker_of(*session);
                if let CoordinatorMessage::Start { task, .. } = message {
                    self.hosts.insert(task.clone(), worker.clone());
                }
                if let CoordinatorMessage::Check { request, .. } = message {
                    self.checks.insert(worker.clone(), *request);
                }
                format!("to {worker}: {}", trace_message(message))
            }
            Effect::CloseSession { session, reason } => {
                let worker = self.worker_of(*session);
                self.attached.retain(|_, other| other != session);
                format!("close {worker}: {reason}")
            }
            // The traced record write already shows the status.
            Effect::Publish { event: JobEvent::Status(status), .. } => {
                assert!(status.tracking.is_empty(), "an event has what was logged");
                return None;
            }
            Effect::Publish { job, event } => format!("publish {job}: {}", trace_event(event)),
            Effect::Adopt { job, generation, after } => {
                let after = after.map_or("the beginning".into(), |step| step.to_string());
                format!("search the store for checkpoints of {job} {generation} after {after}")
            }
            Effect::Diagnose { job, generation } => {
                format!("lay the flight logs of {job} {generation} side by side")
            }
            Effect::CollectGarbage { job, ended } => {
                let ended = ended.map(|ended| format!(", {ended} has ended")).unwrap_or_default();
                format!("collect the garbage of {job}{ended}")
            }
            Effect::Delete { workload, model, .. } => match model {
                Some(key) => format!("delete {key} of {workload}"),
                None => format!("delete what {workload} has in the store"),
            },
            Effect::StartTask { ticket, owner, task }
                if task.work == kinds::publish::PUBLISH.work =>
            {
                let outputs = task.input["outputs"].as_array().expect("outputs").iter();
                let folders: Vec<_> = outputs.filter_map(|it| it["folder"].as_str()).collect();
                let model = task.input["model"].as_str().map(|key| format!(" from {key}"));
                format!(
                    "task {ticket} for {owner}: publish {}{}",
                    folders.join(" "),
                    model.unwrap_or_default()
                )
            }
            Effect::StartTask { ticket, owner, task } => {
                format!("task {ticket} for {owner}: {} {}", task.work, task.input)
            }
            Effect::PlaceTask { ticket, place } => match place {
                Place::Worker(session, _) => {
                    format!("run task {ticket} on {}", self.worker_of(*session))
                }
                Place::Coordinator => format!("run task {ticket} beside the coordinator"),
                Place::Later => format!("task {ticket} waits for workers"),
            },
            Effect::CancelTask { ticket } => format!("cancel task {ticket}"),
            Effect::ForgetSecret { job, generation } => format!("forget secret {job} {generation}"),
        };
        Some(format!("  {text}"))
    }

    fn workers(&self) -> Vec<String> {
        let views = self.shell.leader.workers(self.shell.now);
        let lines = views.into_iter().map(|view| {
            format!(
                "  {} {} of {} used, {}, lease {} ms: {}",
                view.name,
                view.used,
                view.slots,
                match view.reason.as_str() {
                    "" => view.state.to_string(),
                    reason => format!("{} ({reason})", view.state),
                },
                view.lease_ms,
                view.tasks.join(" ")
            )
        });
        lines.collect()
    }

    /// Formats the breakdown of a job's time, leaving out the categories that are zero.
    fn goodput(&self, name: &str) -> Vec<String> {
        let job = self.workload(name).expect("a job");
        let json = serde_json::to_value(job.status.goodput).expect("a book");
        let fields = json.as_object().expect("an object").iter().filter(|(_, value)| **value != 0);
        let parts: Vec<String> = fields.map(|(key, value)| format!("{key} {value}")).collect();
        vec![format!("  {}", parts.join(", "))]
    }

    fn record(&self, name: &str) -> Vec<String> {
        let status = match self.workload(name) {
            Some(job) => job.status,
            None => self.shell.endpoint(name).expect("a job or an endpoint").status,
        };
        let json = serde_json::to_value(&status).expect("a status");
        let fields = json.as_object().expect("an object").iter();
        fields.map(|(key, value)| format!("  {key}: {value}")).collect()
    }
}

fn submit(spec: impl Into<Spec>) -> Input {
    Input::from(Command::Submit { owner: String::new(), spec: spec.into() })
}

/// Parses a task id such as "digits/g1/r0".
fn task(text: &str) -> TaskId {
    let mut parts = text.split('/');
    let mut next = |what: &str| parts.next().unwrap_or_else(|| panic!("{text}: no {what}"));
    let workload = next("name").parse().expect("a name");
    let generation = number(next("generation"));
    let rank = number(next("rank"));
    TaskId {
        workload,
        generation: Generation(generation),
        rank: api::Rank(u32::try_from(rank).expect("a rank")),
    }
}

/// Parses the number in "g3", "r1" or "100".
fn number(text: &str) -> u64 {
    text.trim_start_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .unwrap_or_else(|_| panic!("`{text}` is not a number"))
}

fn nonzero(words: &Words<'_>, key: &str) -> Option<NonZeroU32> {
    NonZeroU32::new(u32::try_from(words.number(key)?).expect("small"))
}

fn ranks(words: &Words<'_>) -> Option<Ranks> {
    let elastic = nonzero(words, "min").zip(nonzero(words, "max"));
    let elastic = elastic.map(|(min, max)| Ranks::Elastic(Elastic { min, max }));
    elastic.or(nonzero(words, "ranks").map(Ranks::Fixed))
}

fn command(name: &str, words: &Words<'_>) -> CommandSpec {
    let ranks = ranks(words).unwrap_or(Ranks::Fixed(NonZeroU32::MIN));
    let retries = words.number("retries").unwrap_or_default();
    let size = words.pairs.get("type").and_then(|size| size.split_once('/'));
    let instance = size.map(|(cpus, gpus)| {
        let size =
            serde_json::json!({ "cpus": number(cpus), "memory": "1GiB", "gpus": number(gpus) });
        serde_json::json!({ "name": "ml.x", "size": size })
    });

    let is_limit =
        |(name, _): &(&&str, _)| serde_json::from_value::<Limit>((**name).into()).is_ok();
    let limits: BTreeMap<_, _> = words.pairs.iter().filter(is_limit).collect();
    let argv = [words.pairs.get("program").unwrap_or(&"train")];
    let spec = serde_json::json!({
        "name": name, "argv": argv, "ranks": ranks, "retries": retries, "instance": instance,
        "limits": limits, "rules": rules(words), "app": words.has("app"),
        "queue": queueing(words), "resources": { "gpus": words.number("gpus").unwrap_or(0) },
    });
    let mut spec: CommandSpec = serde_json::from_value(spec).expect("a command");

    let mut recovery = CommandSpec::USUAL_RECOVERY;
    recovery.spares = words.number("spares").unwrap_or_default() as u32;
    if let Some(time) = words.pairs.get("hang_min") {
        recovery.hang_min = time.parse().expect("a time");
    }
    spec.recovery = (recovery != CommandSpec::USUAL_RECOVERY).then(|| Box::new(recovery));
    spec.keep = nonzero(words, "keep")
        .map(|keep| Box::new(api::job::CheckpointPolicy { keep, ..Default::default() }));

    let request = serde_json::json!({
        "TrainingJobName": name, "OutputDataConfig": { "S3OutputPath": "s3://b" },
        "CheckpointConfig": { "S3Uri": "s3://b/c" },
    });
    if words.has("publishes") { spec.with_request(request) } else { spec }
}

fn queueing(words: &Words<'_>) -> api::queue::Queueing {
    let text = |key: &str| words.pairs.get(key).map(|text| (*text).to_owned());
    api::queue::Queueing {
        priority: text("priority").map_or(0, |text| text.parse().expect("a number")),
        preemptible: !words.has("fixed"),
        host_labels: text("zone").map(|zone| ("zone".into(), zone)).into_iter().collect(),
        gpu_kind: text("kind"),
    }
}

fn rules(words: &Words<'_>) -> api::rules::Rules {
    let parse = |text: &&str| api::rules::Rule::parse(text).expect("a rule");
    words.pairs.get("rule").map(parse).into_iter().collect()
}

fn on_gpus(resources: &GrantedResources) -> String {
    resources.gpus.iter().map(|id| format!(" on GPU {id}")).collect()
}

fn spec(words: &Words<'_>) -> JobSpec {
    let text = format!(
        "name = \"{}\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1000\n",
        words.at(1)
    );
    let mut spec = JobSpec::parse(&text, "job.toml", Path::new("/data"), &[]).expect("a job");

    let nonzero = |key: &str| nonzero(words, key);
    if let Some(ranks) = ranks(words) {
        spec.resources.ranks = ranks;
    }
    if let Some(wait) = words.pairs.get("wait") {
        spec.recovery.wait_for_replacement = wait.parse().expect("a span");
    }
    (spec.rules, spec.queue) = (rules(words), queueing(words));
    if words.has("replace") {
        spec.recovery.stragglers = api::job::Stragglers::Replace;
    }
    spec.experiment = words.pairs.get("experiment").map(|title| (*title).to_owned());
    if let Some(steps) = words.number("steps") {
        spec.stop.max_steps = Some(steps);
    }
    if let Some(spares) = words.number("spares") {
        spec.recovery.spares = spares as u32;
    }

    if let Some(keep) = nonzero("keep") {
        spec.checkpoint.keep = keep;
    }
    if let Some(steps) = words.number("keep_every") {
        spec.checkpoint.keep_every_steps = steps;
    }
    if let Some(count) = nonzero("keep_best") {
        let metric = "validation:loss".to_owned();
        spec.evaluate.every_steps = spec.checkpoint.every_steps;
        spec.checkpoint.keep_best = Some(KeepBest { metric, mode: BestMode::Min, count });
    }

    if let Some(failures) = words.number("max_failures") {
        spec.recovery.max_failures = failures as u32;
    }
    if let Some(time) = words.pairs.get("max_time") {
        spec.stop.max_time = Some(time.parse().expect("a span"));
    }
    if let Some(time) = words.pairs.get("max_wait") {
        spec.stop.max_wait = Some(time.parse().expect("a span"));
    }

    if words.has("cuda") {
        spec.resources.device = DeviceKind::Cuda;
    }
    if let Some(seconds) = words.number("requested") {
        let request = serde_json::json!({
            "TrainingJobName": spec.name,
            "OutputDataConfig": { "S3OutputPath": "s3://b" },
            "StoppingCondition": { "MaxRuntimeInSeconds": seconds },
        });
        spec.requested = Some(Box::new(api::spec::Requested::default().with_request(request)));
    }
    if words.has("relaxed") {
        spec.parallel.determinism = Determinism::Relaxed;
    }
    spec
}

/// Parses `spot=0.3/1.2` or `on_demand=1.2`. The default is an on-demand host without a price.
fn price(words: &Words<'_>) -> HostPrice {
    let number = |text: &str| text.parse::<f64>().expect("a price");
    if let Some((paid, on_demand)) = words.pairs.get("spot").and_then(|text| text.split_once('/')) {
        let (price, on_demand) = (Some(number(paid)), Some(number(on_demand)));
        return HostPrice { market: Market::Spot, price, on_demand };
    }
    let price = words.pairs.get("on_demand").map(|text| number(text));
    HostPrice { market: Market::OnDemand, price, on_demand: None }
}

fn cause(words: &Words<'_>) -> ExitCause {
    if let Some(signal) = words.number("signal") {
        return ExitCause::Signal { signal: signal as i32, message: words.rest(2) };
    }
    if let Some(code) = words.number("code") {
        let retryable = !words.has("fatal");
        let damaged = words.number("damaged").map(TrainStep);
        return ExitCause::Code { code: code as i32, message: words.rest(2), retryable, damaged };
    }

    match words.at(2) {
        "completed" => ExitCause::Completed,
        "killed" if words.plain.len() > 3 => ExitCause::Killed { reason: words.rest(3) },
        "killed" => ExitCause::Killed { reason: "told to".into() },
        "not-started" => ExitCause::NotStarted { reason: words.rest(3) },
        other => panic!("`{other}` is not an end"),
    }
}

fn trace_write(write: &Write) -> String {
    let (key, json) = match write {
        Write::Put { key, .. } if write.deletes() => {
            return format!("  delete {key}, with a tombstone");
        }
        Write::Put { key, json } => (key, json),
        Write::Evict { key } => return format!("  evict {key}"),
        Write::Delete { key } => return format!("  delete {key}"),
    };

    let text = match key.kind.as_str() {
        KIND_JOB | KIND_COMMAND => {
            let job: Workload<IgnoredAny> = serde_json::from_slice(json).expect("a job");
            let s = job.status;
            let checkpoint = s.checkpoint.map_or("-".into(), |fact| fact.step.to_string());
            let place = |p: &Placement| {
                let stays = if p.started_as.is_some() { "*" } else { "" };
                format!("{}:{}{stays}", p.rank, p.worker)
            };
            let gang: Vec<_> = s.gang.iter().map(place).collect();
            let completed: Vec<_> = s.completed.iter().map(ToString::to_string).collect();
            let completed = match completed.is_empty() {
                true => String::new(),
                false => format!(" completed {}", completed.join(" ")),
            };
            let app = s.app.map(|address| format!(" at {address}")).unwrap_or_default();
            format!(
                "{} {} [{}]{completed}{app} failures {} checkpoint {checkpoint}: {}",
                s.phase,
                s.generation,
                gang.join(" "),
                s.failures,
                s.reason
            )
        }
        KIND_REPLICAS => {
            let endpoint: ReplicasRecord = serde_json::from_slice(json).expect("an endpoint");
            let s = endpoint.status;
            let gang: Vec<_> = s.gang.iter().map(|p| p.worker.to_string()).collect();
            let address = s.replicas.values().map(ToString::to_string).collect::<Vec<_>>();
            let address = if address.is_empty() { "-".into() } else { address.join(" ") };
            format!(
                "{} {} [{}] failures {} address {address}: {}",
                s.phase,
                s.generation,
                gang.join(" "),
                s.failures,
                s.reason
            )
        }
        KIND_ARCHIVE => {
            let head: Head = serde_json::from_slice(json).expect("a head");
            format!("{} batches, {} needed", head.last(), head.needed)
        }
        KIND_CHECKPOINT => {
            let record: CheckpointRecord = serde_json::from_slice(json).expect("a checkpoint");
            let damaged = if record.damaged.is_some() { ", damaged" } else { "" };
            format!("{} of {}{damaged}", record.fact.step, record.fact.generation)
        }
        kind => match kinds::named(kind).map(|kind| kind.row(json).expect("a row")) {
            Some(row) => format!("{}: {}", row.phase, row.reason),
            None => String::from_utf8_lossy(json).into_owned(),
        },
    };
    format!("  put {key}: {text}")
}

fn trace_message(message: &CoordinatorMessage) -> String {
    match message {
        CoordinatorMessage::Welcome { node, heartbeat } => {
            format!("welcome by {node}, heartbeat {heartbeat}")
        }
        CoordinatorMessage::Start { task, assignment, resources, .. } => {
            match assignment.as_ref() {
                Assignment::Train(train) => {
                    assert!(train.secret.reveal().is_empty(), "the core knows no secret");
                    assert_eq!(train.spec.experiment, None, "no rank depends on the experiment");
                    let restore = train.restore.as_ref();
                    let restore = restore.map_or("nothing".into(), |fact| fact.step.to_string());
                    let spare = if train.spare { " as a spare" } else { "" };
                    format!(
                        "start {task}{spare} of {} local {}/{} restoring {restore} elapsed {}{}",
                        train.world_size,
                        train.local_rank,
                        train.local_world_size,
                        train.elapsed,
                        on_gpus(resources)
                    )
                }
                Assignment::Serve(serve) => {
                    let former = serve.former.iter().map(|address| format!(" after {address}"));
                    let former: String = former.collect();
                    format!(
                        "start {task} serving {}{former}{}",
                        serve.model.key,
                        on_gpus(resources)
                    )
                }
                Assignment::Command(command) => {
                    assert_eq!(command.secret, None, "the core knows no secret");
                    assert!(command.spec.recovery.is_none() && command.spec.keep.is_none());
                    let mut text = format!("start {task}: {}", command.spec.argv.join(" "));
                    if command.is_joining {
                        let role = if command.spare { "a spare" } else { "a new rank" };
                        let (local, sees) = (command.local_rank, &command.local_gpus);
                        write!(text, " as {role}, local {local}, sees GPUs {sees:?}")
                            .expect("memory");
                    }
                    if let Some(fact) = &command.restore {
                        write!(text, " restoring {}", fact.step).expect("memory");
                    }
                    text + &on_gpus(resources)
                }
            }
        }
        CoordinatorMessage::Deliver { task, order } => {
            let order = match order {
                RankOrder::Peers { addresses, .. } => {
                    let ports: Vec<String> = addresses.iter().map(ToString::to_string).collect();
                    format!("peers {}", ports.join(" "))
                }
                RankOrder::Regroup(regroup) => {
                    assert!(regroup.secret.reveal().is_empty(), "the core knows no secret");
                    format!(
                        "regroup as {} of {} in {} ({})",
                        regroup.rank, regroup.world_size, regroup.generation, regroup.reason
                    )
                }
                RankOrder::Stop { reason, with_model: false } => format!("stop ({reason})"),
                RankOrder::Stop { reason, .. } => format!("stop with a model ({reason})"),
                RankOrder::Pause { reason } => format!("pause ({reason})"),
                other => format!("{other:?}"),
            };
            format!("{task} {order}")
        }
        CoordinatorMessage::Kill { task, reason } => format!("kill {task} ({reason})"),
        CoordinatorMessage::Stacks { task, .. } => format!("stacks of {task}"),
        CoordinatorMessage::Drain { deadline, reason } => {
            let within = deadline.map(|span| format!(" within {span}")).unwrap_or_default();
            format!("drain{within} ({reason})")
        }
        CoordinatorMessage::Undrain => "undrain".into(),
        CoordinatorMessage::Offload { .. } | CoordinatorMessage::Upload { .. } => {
            panic!("the core sends no such order")
        }
        CoordinatorMessage::Check { reason, .. } => format!("check the host ({reason})"),
    }
}

fn trace_event(event: &JobEvent) -> String {
    match event {
        JobEvent::Status(status) => format!("status {}", status.phase),
        JobEvent::Step(metrics) => format!("step {}", metrics.step),
        JobEvent::Evaluation(evaluation) => format!("evaluation {}", evaluation.step),
        JobEvent::Checkpoint(fact) => format!("checkpoint {}", fact.step),
        JobEvent::Note { generation, rank, text, .. } => {
            let rank = rank.map(|rank| format!(" {rank}")).unwrap_or_default();
            format!("note {generation}{rank}: {text}")
        }
    }
}

#[test]
fn replicas_keep_a_short_history() {
    let mut stage = Stage::new();
    let files =
        r#"{"algorithm":"mlp","fact":{"key":"k","sha256":"","bytes":1,"step":0,"metrics":{}}}"#;
    stage.command(&format!(r#"apply model m {{"files":{files}}}"#));
    stage.command("deploy web model=m:1");

    // Each leader starts the replica again.
    for _ in 0..40 {
        stage.command("new-leader");
        stage.command("hello w1 slots=1");
    }

    let history = stage.shell.endpoint("web").expect("deployed").status.history;
    assert_eq!((history.len(), history[63].generation), (64, Generation(40)));
}
