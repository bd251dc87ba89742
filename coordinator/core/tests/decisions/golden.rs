//! Golden tests for the leader: each script in `tests/decisions/scripts/*.txt` specifies a
//! behaviour.
//!
//! A script is a sequence of blocks separated by blank lines. Each block has comments (`#`),
//! commands, `---`, and the complete trace of the leader's decisions. `UPDATE_GOLDEN=1` rewrites
//! the traces; read the diff before you commit it. `GOLDEN_ONLY=TEXT` runs only the scripts whose
//! names contain `TEXT`.
//!
//! In the script commands below, `TASK` is a process such as `digits/g1/r0`: workload, generation
//! (incarnation of its set of ranks, the gang) and rank. `TICKET` is the number of one of the
//! leader's background tasks. `command` submits a workload that runs a user's program.
//!
//! ```text
//! submit NAME [ranks=2] [min=1 max=4] [wait=5s] [spares=1] [replace] [keep=1] [keep_every=200] [keep_best=1] [max_failures=0] [max_time=60s] [max_wait=60s] [relaxed] [cuda] [request=ID]
//! command NAME [ranks=2] [min=1 max=4] [retries=2] [type=CPUS/GPUS] [LIMIT=60s, such as since-start] [spares=1] [hang_min=30s] [keep=1] [publishes] [app] [program=TEXT]     started TASK
//! options of submit and command: [priority=5] [fixed] (not preemptible) [zone=a] [kind=A100]
//! option of command: [gpus=1]; options of hello: [zone=a] [kinds=A100,L4]
//! cost [REQUEST as JSON] | cleanup     prints spending and idle resources; previews the cleanup rules
//! queue     prints the waiting workloads and their reasons
//! stop NAME | stop-endpoint NAME | stop-command NAME | resume NAME
//! deploy NAME model=MODEL[:VERSION] [replicas=2] [listen=127.0.0.1:0] [request=ID]
//! demand REPLICAS [waiting=1] [running=4] [from=SOURCE]
//! delete KIND NAME [when-unused]
//! apply KIND NAME [user=ann] JSON | halt KIND NAME | tag KIND NAME [KEY=VALUE …] [REMOVED …] | show KIND ID
//! log JSON | measure JSON | experiment JSON     `$a` stands for an id of 32 times `a`; `$big` for a text of 900,000 bytes
//! default-experiment | columns KIND ID | [experiment=TITLE] with submit and resume
//! trials SEARCH (prints the trials of a hyperparameter search)
//! trial COMMAND [METRIC=VALUE …] (a trial starts, reports these metrics and succeeds)
//! shares ENDPOINT    prints the traffic share of each variant
//! steps RUN     prints a pipeline run's steps, with their attempts
//! task TICKET JSON | task TICKET ERROR …     ends a task
//! attempt TICKET [host=H|none] [after-error | WHY THE LAST ONE WAS LOST …]     a heavy task is ready
//! hello WORKER [release=earlier] [obstacle=WHY_IT_CANNOT_CONFINE] [serves=PROJECT] [slots=2] [endpoint_slots=8] [cpus=4] [gpus=2] [spot=0.3/1.2] [on_demand=1.2] [unhealthy=WHY] [host=H] [incarnation=1] [cluster=ID] [saving=TASK] [TASK[@PORT][~GENERATION][+peers][+state][+waits] …]
//! detach WORKER | heartbeat WORKER | staying WORKER
//! leaving WORKER [scope=drains|avoided] [CAUSE …]
//! drain WORKER [deadline=120000] [if-idle] | undrain WORKER
//! checked WORKER [late] [WHAT FAILED …] (health check result; `late` uses a wrong request id)
//! listening TASK [on=WORKER] [fingerprint=F]    running TASK [STEP]
//! step TASK 7 [compute=1.5]    measured TASK [requests=100]
//! judged TASK [RULE=STATE …] [mark=3 [value=7]] [TEXT …]     [rule=stall:stop] with submit and command
//! answered TASK RECORDS [sent=0] [last] (progress of a batch transform with 100 records)
//! busy TASK    broken TASK [STEP] [blames=r1]    paused TASK STEP    ready TASK [fingerprint=F] (a spare)
//! [of=g1] sets any report's generation (default: the newest that its process belongs to)
//! checkpoint TASK 100 [generation=1] [digest=D] [loss=0.5] finished TASK 200 [type=CPUS/GPUS]    stopped TASK 150 [time]
//! failed TASK [blames=r1] [fatal] MESSAGE …
//! exit TASK completed|killed|signal=9|code=1|not-started [fatal] [saving=yes] [setup=failed|declined] [MESSAGE …]
//! set-up TASK     the program of a command runs
//! saved TASK [100]    progressed TASK    released TASK 100     of a command
//! adopted NAME g1 [200 300 …]    diagnosed NAME g1 [suspect=r1] TEXT …
//! tick [+MILLISECONDS] | wait +MILLISECONDS (with heartbeats and ticks) | new-leader | workers | record NAME | goodput NAME | timeline NAME
//! archive [STEPS]    the archiver's three steps, or fewer: write a segment, record it, evict
//! index behind|whole (whether the archive index lags)
//! retention MILLISECONDS (record retention, from the next leader on)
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

use crate::support::{DecisionStep, LeaderHarness, step_metrics, test_checkpoint, worker_hello};
use api::caller::{AuthMethod, Caller};
use api::ids::{Generation, Name, Step as TrainStep, TaskId};
use api::job::{BestMode, Determinism, DeviceKind, ElasticRange, JobSpec, KeepBest, RankCount};
use api::price::{HostPrice, Market};
use api::protocol::command::{ApplyRequest, Command};
use api::protocol::events::{JobEvent, ModelArtifact, SlowestRank, StepMetrics, StepTime};
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, LeaveScope, RankOrder, RankReport, SetupFailure,
    StopCause, TaskEvent, TaskView, WorkerHello, WorkerMessage,
};
use api::records::{
    CheckpointRecord, KIND_CHECKPOINT, KIND_JOB, KIND_REPLICAS, Placement, ReplicasRecord,
    ReplicasSpec, Workload,
};
use api::resources::{GpuList, GrantedResources, HostResources};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, KIND_COMMAND, PROGRAM_FINGERPRINT};
use api::spec::limit::TimeLimit;
use api::spec::transform::TransformProgress;
use api::units::TimeSpan;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::records::{ArchiveHead, KIND_ARCHIVE};
use coordinator_core::{
    Decision, Effect, EligibleWorkers, LeaderInput, RecordWrite, Rejection, SessionId, TaskAttempt,
    TaskPlacement, TransactionOutcome, kinds,
};
use coordinator_core::{cleanup, spending};
use serde::de::IgnoredAny;

#[test]
fn every_script_matches_its_golden_trace() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/decisions/scripts");
    let entries = fs::read_dir(&folder).expect("the scripts' folder");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(paths.len() >= 20, "found only {} scripts in {}", paths.len(), folder.display());

    let name_filter =
        std::env::var_os("GOLDEN_ONLY").unwrap_or_default().to_string_lossy().into_owned();
    paths.retain(|path| {
        path.file_name().is_some_and(|it| it.to_string_lossy().contains(&name_filter))
    });

    let is_update = std::env::var_os("UPDATE_GOLDEN").is_some();
    let mut mismatches = Vec::new();
    for path in paths {
        let script = fs::read_to_string(&path).expect("a script");
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let result = catch_unwind(AssertUnwindSafe(|| run_script(&name, &script)));
        let Ok(actual) = result else {
            mismatches.push(format!("{name}: failed, see above"));
            continue;
        };

        if actual == script {
            continue;
        }
        if is_update {
            fs::write(&path, &actual).expect("the script can be written");
        } else {
            mismatches.push(format!("{name}:\n{}", first_difference(&script, &actual)));
        }
    }

    assert!(mismatches.is_empty(), "traces differ:\n\n{}", mismatches.join("\n\n"));
}

fn first_difference(expected: &str, actual: &str) -> String {
    let expected_lines = expected.lines().map(Some).chain(std::iter::repeat(None));
    let actual_lines = actual.lines().map(Some).chain(std::iter::repeat(None));
    let line_count = expected.lines().count().max(actual.lines().count());
    let mut pairs = expected_lines.zip(actual_lines).take(line_count).enumerate();
    match pairs.find(|(_, (expected_line, actual_line))| expected_line != actual_line) {
        Some((line, (expected_line, actual_line))) => format!(
            "line {}\n  expected: {}\n  found:    {}",
            line + 1,
            expected_line.unwrap_or("(end)"),
            actual_line.unwrap_or("(end)")
        ),
        None => "they differ in line ends".into(),
    }
}

/// Runs a script, and returns its text with the actual traces filled in.
fn run_script(name: &str, script: &str) -> String {
    let mut runner = ScriptRunner::new();
    let mut output = String::new();
    for block in script.split("\n\n").map(|block| block.trim_matches('\n')) {
        if block.is_empty() {
            continue;
        }

        let mut input: Vec<&str> = block.lines().take_while(|line| *line != "---").collect();
        input.retain(|line| !line.trim().is_empty());

        let mut trace = String::new();
        for line in input.iter().filter(|line| !line.starts_with('#')) {
            let has_several_commands =
                input.iter().filter(|line| !line.starts_with('#')).count() > 1;
            let is_silent = line.starts_with("quiet ") || line.starts_with("run ");
            if has_several_commands && !is_silent {
                writeln!(trace, "> {line}").expect("memory");
            }
            let lines = catch_unwind(AssertUnwindSafe(|| runner.run_command(line)))
                .unwrap_or_else(|_| panic!("{name}: `{line}` failed, see above"));
            lines.iter().for_each(|line| writeln!(trace, "{line}").expect("memory"));
        }

        if !output.is_empty() {
            output.push('\n');
        }
        writeln!(output, "{}", input.join("\n")).expect("memory");
        if !trace.is_empty() {
            write!(output, "---\n{trace}").expect("memory");
        }
    }
    output
}

/// Runs script commands, and tracks what scripts leave implicit: session numbers, and which worker
/// runs each task.
struct ScriptRunner {
    harness: LeaderHarness,
    session_count: u64,
    worker_sessions: BTreeMap<String, SessionId>,
    task_workers: BTreeMap<TaskId, String>,
    /// The request number of the last health check sent to each worker.
    last_check_requests: BTreeMap<String, u64>,
}

/// A parsed script line: positional words and `key=value` options.
struct ScriptArgs<'a> {
    positional: Vec<&'a str>,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> ScriptArgs<'a> {
    fn parse(line: &'a str) -> Self {
        let mut args = Self { positional: Vec::new(), options: BTreeMap::new() };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((key, value)) => {
                    args.options.insert(key, value);
                }
                None => args.positional.push(word),
            }
        }
        args
    }

    fn arg(&self, index: usize) -> &'a str {
        self.positional
            .get(index)
            .unwrap_or_else(|| panic!("word {index} of {:?} is missing", self.positional))
    }

    fn numeric_option(&self, key: &str) -> Option<u64> {
        self.options.get(key).map(|text| parse_number(text))
    }

    fn has_flag(&self, word: &str) -> bool {
        self.positional.contains(&word)
    }

    /// Joins the positional words from index `from` into free text, leaving out the `fatal` flag.
    fn join_from(&self, from: usize) -> String {
        let rest: Vec<&str> =
            self.positional.iter().skip(from).copied().filter(|word| *word != "fatal").collect();
        rest.join(" ")
    }
}

impl ScriptRunner {
    fn new() -> Self {
        let worker_sessions = BTreeMap::new();
        let task_workers = BTreeMap::new();
        let last_check_requests = BTreeMap::new();
        Self {
            harness: LeaderHarness::new(),
            session_count: 0,
            worker_sessions,
            task_workers,
            last_check_requests,
        }
    }

    fn run_command(&mut self, line: &str) -> Vec<String> {
        if let Some(command) = line.strip_prefix("quiet ") {
            self.run_command(command);
            return Vec::new();
        }

        // Replace endpoint variant names with their workload ids, which can contain a number that a
        // script cannot predict.
        let mut variants = self.harness.replicas_records();
        variants.sort_by_key(|it| it.status.phase.is_terminal());
        let variants = variants
            .into_iter()
            .filter(|it| it.name.as_str().contains("--") || it.status.phase.is_active());
        let line = variants.fold(line.to_owned(), |line, variant| {
            line.replace(&format!(" {}/", variant.name), &format!(" {}/", variant.id))
        });

        let line =
            line.replace("$big", &"x".repeat(if line.contains("$big") { 900_000 } else { 0 }));
        let line = ["a", "b", "c"]
            .iter()
            .fold(line, |line, it| line.replace(&format!("${it}"), &it.repeat(32)));

        let args = ScriptArgs::parse(&line);
        match args.arg(0) {
            "run" => {
                self.start_all_ranks(args.arg(1), args.positional.get(2).unwrap_or(&"0"));
                Vec::new()
            }
            "new-leader" => {
                self.harness.fail_over();
                self.worker_sessions.clear();
                Vec::new()
            }
            "wait" => self.wait(parse_number(args.arg(1))),
            "archive" => {
                let mut lines = Vec::new();
                for step in 0..args.positional.get(1).map_or(3, |steps| parse_number(steps)) {
                    match self.harness.step_archiver().map(|input| self.harness.feed(input, None)) {
                        Some(steps) => lines.extend(self.trace_steps(&steps)),
                        None if step > 0 => return vec!["  nothing to archive".into()],
                        None => {}
                    }
                }
                lines
            }
            "index" => {
                self.harness.is_index_behind = args.has_flag("behind");
                Vec::new()
            }
            "retention" => {
                self.harness.retention_ms = Some(parse_number(args.arg(1)));
                Vec::new()
            }
            "workers" => self.format_workers(),
            "cost" => {
                let request = serde_json::from_str(args.positional.get(1).unwrap_or(&"{}"))
                    .expect("a request");
                let LeaderHarness { records, leader, now, .. } = &self.harness;
                let report = match spending::build_report(records, &request, *now, &|_| true) {
                    Ok(report) => report,
                    Err(error) => return vec![format!("  {error}")],
                };

                let from = report.from;
                let to = report.to;
                let header = api::spending::SpendingLine::HEADER.join(", ");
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
                let idle = leader.find_idle_resources(&request, *now);
                lines.extend(idle.iter().map(|it| format!("  idle: {}", it.cells().join(", "))));
                lines
            }
            "cleanup" => {
                let LeaderHarness { records, now, .. } = &self.harness;
                let candidates =
                    cleanup::find_candidates(records, &cleanup::rules_by_project(records), *now)
                        .expect("readable");
                let format_item = |item: api::cleanup::CleanupCandidate| {
                    let verdict = item
                        .kept_by
                        .map(|holder| format!("kept by {holder}"))
                        .or(item.storage_class);
                    format!(
                        "  {}/{}: {}",
                        item.kind,
                        item.id,
                        verdict.as_deref().unwrap_or("deleted")
                    )
                };
                candidates.into_iter().map(|candidate| format_item(candidate.item)).collect()
            }
            "queue" => {
                let view = self.harness.leader.queue_view(self.harness.now);
                let waiting = view.waiting.iter();
                let waiting =
                    waiting.map(|it| format!("  {} ({:?}): {}", it.name, it.cause, it.reason));
                let projects = view.projects.iter().map(|usage| {
                    format!(
                        "  project {}: {} processors, {} GPUs",
                        usage.project, usage.cpus, usage.gpus
                    )
                });
                waiting.chain(projects).collect()
            }
            "record" => self.format_status(args.arg(1)),
            "show" => {
                let stored_record =
                    self.harness.records.get(args.arg(1), args.arg(2)).expect("a record");
                vec![format!("  {}", String::from_utf8_lossy(&stored_record.json))]
            }
            "columns" => {
                let stored_record =
                    self.harness.records.get(args.arg(1), args.arg(2)).expect("a record");
                let row = kinds::by_name(args.arg(1))
                    .expect("a kind")
                    .row(&stored_record.json)
                    .expect("a row");
                vec![format!("  {}", serde_json::json!(row.columns))]
            }
            "shares" => {
                type Endpoint = kinds::endpoint::EndpointRecord;
                let stored_record = self.harness.records.read::<Endpoint>("endpoint", args.arg(1));
                let status = stored_record.expect("readable").expect("an endpoint").1.status;
                let serving_shares = status.traffic_shares().into_iter().map(|it| (it, "answers"));
                let all_shares =
                    serving_shares.chain(status.shadow_share().map(|it| (it, "copies")));
                let format_share =
                    |((variant, share), role): ((&kinds::endpoint::Variant, f64), _)| {
                        let settings = Some(&variant.spec.serving).filter(|it| !it.is_default());
                        let settings = settings.map(|it| format!(" {}", serde_json::json!(it)));
                        format!(
                            "  {} ({}, {:?}): {role} {share:.2}{}",
                            variant.workload,
                            variant.spec.model,
                            variant.state,
                            settings.unwrap_or_default()
                        )
                    };
                all_shares.map(format_share).collect()
            }
            "trials" => {
                let stored_record =
                    self.harness.records.read::<kinds::RecordOf<Tuning>>("tuning", args.arg(1));
                let format_trial = |trial: &kinds::tuning::Trial| {
                    let values = serde_json::json!(trial.parameters);
                    let value = trial.value();
                    format!("  {} {values} {} {value:?} {}", trial.name, trial.phase, trial.reason)
                };
                let status = stored_record.expect("readable").expect("a search").1.status;
                let trials = status.trials.iter().map(|it| format_trial(it).trim_end().to_owned());
                trials.chain([format!("  {}: {}", status.phase, status.reason)]).collect()
            }
            "steps" => {
                type Run = kinds::RecordOf<kinds::pipeline::PipelineRun>;
                let stored_record = self.harness.records.read::<Run>("pipeline-run", args.arg(1));
                let status = stored_record.expect("readable").expect("a run").1.status;
                let steps = status.steps.iter().map(|(name, step)| {
                    let record = step.record.as_ref().map(|reference| &reference.id);
                    let token = step.token.as_ref();
                    let details: String = [&step.reason, &step.cache_note]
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
                let task = format!("{}/g1/r0", args.arg(1));
                let metrics = line.split(' ').skip(2);
                self.run_command(&format!("started {task}"));
                self.run_command(&format!("measured {task} {}", Vec::from_iter(metrics).join(" ")));
                self.run_command(&format!("exit {task} completed"))
            }
            "default-experiment" => {
                vec![format!("  created: {}", self.harness.create_default_experiment().is_some())]
            }
            "goodput" => self.format_goodput(args.arg(1)),
            "timeline" => {
                let status_lines = self.format_status(args.arg(1)).into_iter();
                status_lines.filter(|line| line.starts_with("  timeline")).collect()
            }
            _ => {
                let mut input = self.parse_input(&args);
                if let LeaderInput::Command { caller, .. } = &mut input {
                    self.set_caller(caller, &args);
                }
                let steps = self.harness.feed(input, args.options.get("request").copied());

                // While an endpoint changes its model, a new replica may share a slot with an old one.
                let endpoints = self.harness.replicas_records();
                let is_changing_model = |replicas: &&ReplicasRecord| {
                    !replicas.status.gang.iter().all(|it| replicas.spec.matches_placement(it))
                };
                let shared_slots = endpoints.iter().filter(is_changing_model).count();
                for view in self.harness.leader.workers(self.harness.now) {
                    let slots = view.slots + shared_slots as u32;
                    assert!(view.used_slots <= slots, "oversubscribed: {view:?}");
                }
                self.trace_steps(&steps)
            }
        }
    }

    fn start_all_ranks(&mut self, name: &str, step: &str) {
        let job = self.workload(name).expect("a job to run");
        let tasks =
            job.status.gang.iter().map(|placement| placement.task(&job.id, job.status.generation));
        for command in ["listening", "running"] {
            for task in tasks.clone() {
                self.run_command(&format!("{command} {task} {step}"));
            }
        }

        let status = self.workload(name).expect("a job to run").status;
        assert_eq!(status.phase, api::records::Phase::Running, "`run {name}`: {status:?}");
    }

    /// Returns the job or command with this id.
    fn workload(&self, id: &str) -> Option<Workload<WorkloadSpec>> {
        let read = |kind| self.harness.records.read(kind, id).expect("readable");
        Some(read(KIND_JOB).or_else(|| read(KIND_COMMAND))?.1)
    }

    /// Advances the clock, while every attached worker sends heartbeats.
    fn wait(&mut self, milliseconds: u64) -> Vec<String> {
        let mut remaining_ms = milliseconds;
        let mut lines = Vec::new();
        while remaining_ms > 0 {
            let interval_ms = remaining_ms.min(1_000);
            remaining_ms -= interval_ms;
            self.harness.now = self.harness.now.plus(interval_ms);
            for session in self.worker_sessions.clone().into_values() {
                let message = WorkerMessage::Heartbeat;
                self.harness.feed(LeaderInput::WorkerMessage { session, message }, None);
            }
            let steps = self.harness.feed(LeaderInput::Tick, None);
            lines.extend(self.trace_steps(&steps));
        }

        // Collapse a line that repeats every second.
        lines.dedup();
        lines
    }

    fn set_caller(&self, caller: &mut Caller, args: &ScriptArgs<'_>) {
        match args.options.get("as").copied() {
            Some("nobody") => *caller = Caller::from_user_name("nobody"),
            Some(user) => {
                let auth_method = AuthMethod::Session { since_ms: self.harness.now.0 };
                *caller = Caller { auth_method, ..Caller::from_user_name(user) };
            }
            None => {}
        }

        if let Some(number) = args.numeric_option("key") {
            let stored_record = self.harness.records.list_live("key", "").nth(number as usize);
            caller.auth_method =
                AuthMethod::Key(stored_record.map(|(key, _)| key.id.clone()).unwrap_or_default());
        }
        if let Some(id) = args.options.get("job") {
            caller.auth_method = AuthMethod::Job(parse_task_id(id));
        }

        caller.project = args.options.get("in").copied().unwrap_or_default().to_owned();
    }

    fn parse_input(&mut self, args: &ScriptArgs<'_>) -> LeaderInput {
        let name = || -> Name { args.arg(1).parse().expect("a name") };
        match args.arg(0) {
            "tick" => {
                if let Some(text) = args.positional.get(1) {
                    self.harness.now = self.harness.now.plus(parse_number(text));
                }
                LeaderInput::Tick
            }
            "away" => {
                let milliseconds = parse_number(args.arg(1));
                self.harness.now = self.harness.now.plus(milliseconds);
                LeaderInput::WasPaused { milliseconds }
            }
            "submit" => submit_input(job_spec(args)),
            "stop" => {
                LeaderInput::from(Command::Stop { kind: KIND_JOB.into(), name: args.arg(1).into() })
            }
            "command" => submit_input(command_spec(name().as_str(), args)),
            "stop-command" => LeaderInput::from(Command::Stop {
                kind: KIND_COMMAND.into(),
                name: args.arg(1).into(),
            }),
            "stop-endpoint" => LeaderInput::from(Command::Stop {
                kind: KIND_REPLICAS.into(),
                name: args.arg(1).into(),
            }),
            "delete" => LeaderInput::from(Command::Delete {
                kind: args.arg(1).into(),
                name: args.arg(2).into(),
                when_unused: args.has_flag("when-unused"),
            }),
            "resume" => {
                let new_spec = (!args.options.is_empty()).then(|| job_spec(args).into());
                LeaderInput::from(Command::Resume { name: args.arg(1).into(), spec: new_spec })
            }
            "deploy" => {
                let model = args.options["model"].parse().expect("a name");
                let listen = args.options.get("listen").unwrap_or(&"127.0.0.1:0");
                let listen = listen.parse().expect("an address");
                let replicas = args.numeric_option("replicas").map(|n| n as u32);
                submit_input(ReplicasSpec { replicas, ..ReplicasSpec::new(name(), model, listen) })
            }
            "demand" => {
                let waiting = args.numeric_option("waiting").unwrap_or(0);
                let running = args.numeric_option("running").unwrap_or(0) as f64;
                let source = (*args.options.get("from").unwrap_or(&"gateway")).to_owned();
                let demand = api::spec::serving::RequestLoad { waiting, running };
                LeaderInput::Demand { source, demands: [(name(), demand)].into() }
            }
            "adopted" => {
                let generation = Generation(parse_number(args.arg(2)));
                let steps = args.positional.iter().skip(3).map(|step| parse_number(step));
                let checkpoints = steps
                    .map(|step| test_checkpoint(args.arg(1), generation, step, "aa"))
                    .collect();
                LeaderInput::Adopted { job: name(), generation, checkpoints }
            }
            "diagnosed" => LeaderInput::Diagnosed {
                job: name(),
                generation: Generation(parse_number(args.arg(2))),
                suspect: args.numeric_option("suspect").map(|rank| api::Rank(rank as u32)),
                text: args.join_from(3),
            },
            "hello" => self.parse_hello(args),
            "detach" => {
                let session = self.worker_sessions.remove(args.arg(1)).expect("an attached worker");
                LeaderInput::WorkerDetached { session }
            }
            "heartbeat" => {
                let session = self.worker_sessions[args.arg(1)];
                LeaderInput::WorkerMessage { session, message: WorkerMessage::Heartbeat }
            }
            "leaving" => {
                let session = self.worker_sessions[args.arg(1)];
                let scope = match args.options.get("scope").copied() {
                    None => LeaveScope::Exit,
                    Some("drains") => LeaveScope::Drain,
                    Some("avoided") => LeaveScope::Cordon,
                    Some(other) => panic!("`{other}` is not a scope"),
                };
                let deadline_ms = None;
                let cause = args.join_from(2);
                let message = WorkerMessage::Leaving { deadline_ms, cause, scope };
                LeaderInput::WorkerMessage { session, message }
            }
            "staying" => {
                let session = self.worker_sessions[args.arg(1)];
                LeaderInput::WorkerMessage { session, message: WorkerMessage::Staying }
            }
            "checked" => {
                let session = self.worker_sessions[args.arg(1)];
                // `late` changes the request id, so that the leader does not recognise the result.
                let request_offset = u64::from(args.has_flag("late"));
                let request =
                    self.last_check_requests.get(args.arg(1)).copied().unwrap_or_default()
                        + request_offset;
                let failures = args.join_from(2).replace("late", "");
                let failures = (!failures.is_empty()).then_some(failures).into_iter().collect();
                LeaderInput::WorkerMessage {
                    session,
                    message: WorkerMessage::Checked { request, failures },
                }
            }
            "drain" => {
                let deadline = args.numeric_option("deadline").map(TimeSpan::millis);
                LeaderInput::from(Command::Drain {
                    worker: name(),
                    deadline,
                    if_idle: args.has_flag("if-idle"),
                })
            }
            "attempt" => LeaderInput::TaskReady {
                ticket: parse_number(args.arg(1)),
                workers: match args.options.get("host").copied() {
                    None => EligibleWorkers::All,
                    Some("none") => EligibleWorkers::None,
                    Some(host) => EligibleWorkers::OnHost(host.to_owned()),
                },
                attempt: match args.positional.get(2).copied() {
                    None => TaskAttempt::First,
                    Some("after-error") => TaskAttempt::AfterError,
                    Some(_) => TaskAttempt::AfterLoss(args.join_from(2)),
                },
            },
            "task" => LeaderInput::TaskEnded {
                ticket: parse_number(args.arg(1)),
                result: serde_json::from_str(&args.join_from(2)).map_err(|_| args.join_from(2)),
            },
            "apply" => {
                let spec = serde_json::from_str(&args.join_from(3)).expect("JSON");
                let apply =
                    ApplyRequest::new(args.arg(1), args.arg(2).parse().expect("a name"), spec);
                let user = args.options.get("user").copied().unwrap_or_default().to_owned();
                LeaderInput::Command {
                    caller: Caller::with_cluster_token(&user),
                    command: Command::Apply(apply),
                }
            }
            "request" => LeaderInput::from(
                serde_json::from_str::<Command>(&args.join_from(1)).expect("a command"),
            ),
            verb @ ("log" | "measure" | "experiment") => {
                let mut json: serde_json::Value =
                    serde_json::from_str(&args.join_from(1)).expect("JSON");
                json["command"] = verb.into();
                LeaderInput::Command {
                    caller: Caller::with_cluster_token("ann"),
                    command: serde_json::from_value(json).expect("a command"),
                }
            }
            "halt" => LeaderInput::from(Command::Stop {
                kind: args.arg(1).into(),
                name: args.arg(2).into(),
            }),
            "tag" => LeaderInput::from(Command::Tag {
                kind: args.arg(1).into(),
                name: args.arg(2).into(),
                set: args.options.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
                remove: args.positional[3..].iter().map(|name| (*name).into()).collect(),
            }),
            "undrain" => LeaderInput::from(Command::Undrain { worker: name() }),
            _ => self.parse_task_event(args),
        }
    }

    fn parse_hello(&mut self, args: &ScriptArgs<'_>) -> LeaderInput {
        let worker = args.arg(1);
        self.session_count += 1;
        let session = SessionId(self.session_count);
        self.worker_sessions.insert(worker.to_owned(), session);

        let parse_task_view = |word: &&str| {
            let strip_flag = |text: &'_ str, flag: &str| match text.strip_suffix(flag) {
                Some(rest) => (rest.to_owned(), true),
                None => (text.to_owned(), false),
            };
            let (rest, awaits_regroup) = strip_flag(word, "+waits");
            let (rest, holds_state) = strip_flag(&rest, "+state");
            let (rest, has_peers) = strip_flag(&rest, "+peers");
            let (rest, generation) = match rest.split_once('~') {
                Some((rest, generation)) => (rest, Some(Generation(parse_number(generation)))),
                None => (rest.as_str(), None),
            };
            let (id, port) = rest.split_once('@').unwrap_or((rest, ""));
            let port =
                (!port.is_empty()).then(|| u16::try_from(parse_number(port)).expect("a port"));
            let address = port.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            TaskView {
                task: parse_task_id(id),
                address,
                has_peers,
                generation,
                holds_state,
                awaits_regroup,
                resources: Default::default(),
            }
        };

        let tasks: Vec<TaskView> = args.positional.iter().skip(2).map(parse_task_view).collect();
        for view in &tasks {
            self.task_workers.insert(view.task.clone(), worker.to_owned());
        }

        let option_or = |key: &str, default_value: &str| {
            (*args.options.get(key).unwrap_or(&default_value)).to_owned()
        };
        let gpus = args.numeric_option("gpus").unwrap_or_default() as u32;
        let parse_gpu_kinds = |text: &&str| {
            let kind = |kind| format!("{kind}:1GiB").try_into().expect("a GPU");
            GpuList::Kinds(text.split(',').map(kind).collect())
        };
        let slots = args.numeric_option("slots").unwrap_or(2) as u32;

        let hello = WorkerHello {
            cluster_id: option_or("cluster", "cohort"),
            host: option_or("host", &format!("host-of-{worker}")),
            resources: HostResources {
                cpus: args.numeric_option("cpus").unwrap_or_default() as u32,
                gpus: args
                    .options
                    .get("kinds")
                    .map_or(GpuList::Count(gpus), parse_gpu_kinds)
                    .gpus(),
                labels: parse_queue_options(args).host_labels,
                endpoint_slots: args.numeric_option("endpoint_slots").unwrap_or_default() as u32,
                ..HostResources::default()
            },
            price: parse_price(args),
            unhealthy_reason: args.options.get("unhealthy").map(|text| (*text).to_owned()),
            incarnation: args.numeric_option("incarnation").unwrap_or(1),
            // The `release` option simulates a worker from an earlier release.
            supports_offloads: !args.options.contains_key("release"),
            buffers_metric_points: true,
            has_rank_sockets: !args.options.contains_key("release"),
            level: match args.options.contains_key("release") {
                true => 0,
                false => CommandSpec::LEVEL,
            },
            isolation: api::protocol::tenant::IsolationSupport {
                can_confine: ["release", "obstacle"]
                    .iter()
                    .all(|key| !args.options.contains_key(key)),
                unsupported_reason: option_or("obstacle", "").replace('_', " "),
                project: args.options.get("serves").map(|it| (*it).to_owned()),
            },
            uploading_tasks: args
                .options
                .get("saving")
                .map(|id| parse_task_id(id))
                .into_iter()
                .collect(),
            tasks,
            ..worker_hello(worker, slots)
        };
        LeaderInput::WorkerHello { session, hello }
    }

    fn parse_task_event(&mut self, args: &ScriptArgs<'_>) -> LeaderInput {
        let task = parse_task_id(args.arg(1));
        let step = || TrainStep(parse_number(args.arg(2)));
        let generation = args.numeric_option("of").map(Generation);
        let generation = generation.unwrap_or_else(|| self.generation_of(&task));
        let is_non_app_command = |it: Workload<WorkloadSpec>| matches!(it.spec, WorkloadSpec::Command(spec) if !spec.app);
        let is_program = self.workload(task.workload.as_str()).is_some_and(is_non_app_command);
        let default_fingerprint = if is_program { PROGRAM_FINGERPRINT } else { "avx2/1" };

        let report = match args.arg(0) {
            "progressed" => RankReport::Progressed,
            "released" => RankReport::Released { step: step() },
            "saved" => {
                let generation = args.numeric_option("generation").map_or(generation, Generation);
                let checkpoint_at = |step| {
                    test_checkpoint(task.workload.as_str(), generation, parse_number(step), "aa")
                };
                let saved_checkpoint = args.positional.get(2).copied().map(checkpoint_at);
                return self.task_message(
                    args,
                    task,
                    TaskEvent::Saved { checkpoint: saved_checkpoint },
                );
            }
            "listening" => RankReport::Listening {
                address: SocketAddr::from(([127, 0, 0, 1], 4_000 + task.rank.0 as u16)),
                fingerprint: (*args.options.get("fingerprint").unwrap_or(&default_fingerprint))
                    .to_owned(),
            },
            "running" => {
                let step = args.positional.get(2).map_or(0, |step| parse_number(step));
                RankReport::Running { step: TrainStep(step) }
            }
            "measured" => RankReport::Measured {
                metrics: args
                    .options
                    .iter()
                    .map(|(name, it)| ((*name).into(), it.parse().expect("a number")))
                    .collect(),
            },
            "judged" => {
                let parse_verdict = |(rule, state)| {
                    let verdict = serde_json::json!({ "rule": rule, "state": state, "text": args.join_from(2) });
                    serde_json::from_value(verdict).ok()
                };
                let value = args.numeric_option("value").map(|value| value as f64);
                let mean = value;
                let min_value = value;
                let max_value = value;
                let to_milestone = |count| api::rules::Milestone {
                    count,
                    value,
                    mean,
                    min: min_value,
                    max: max_value,
                };
                RankReport::RulesEvaluated {
                    verdicts: args.options.iter().filter_map(parse_verdict).collect(),
                    milestones: args.numeric_option("mark").map(to_milestone).into_iter().collect(),
                }
            }
            "answered" => {
                let records = parse_number(args.arg(2));
                let is_finished = args.positional.contains(&"last");
                let records_sent = args.numeric_option("sent").unwrap_or(records);
                let bytes = records;
                let total_files = 1;
                let total_bytes = 100;
                RankReport::TransformProgress(TransformProgress {
                    records,
                    bytes,
                    records_sent,
                    total_files,
                    total_bytes,
                    is_finished,
                })
            }
            "busy" => RankReport::Busy { activity: "validation".into() },
            "waits-for-store" => RankReport::waiting_for_store(),
            "paused" => RankReport::Paused { step: step() },
            "ready" => RankReport::Ready {
                fingerprint: (*args.options.get("fingerprint").unwrap_or(&default_fingerprint))
                    .to_owned(),
            },
            "broken" => RankReport::Broken {
                step: args.positional.get(2).map(|step| TrainStep(parse_number(step))),
                message: "its peer is gone".into(),
                culprit_rank: args.numeric_option("blames").map(|rank| api::Rank(rank as u32)),
            },
            "step" => {
                let slowest = args
                    .numeric_option("slowest")
                    .map(|rank| SlowestRank { rank: api::Rank(rank as u32), ratio: 2.0 });
                let compute = args
                    .options
                    .get("compute")
                    .map_or(0.0, |seconds| seconds.parse().expect("seconds"));
                let time = StepTime { compute, ..StepTime::default() };
                RankReport::Step(StepMetrics { slowest, time, ..step_metrics(step()) })
            }
            "checkpoint" => {
                let generation = args.numeric_option("generation").map_or(generation, Generation);
                let digest = args.options.get("digest").copied().unwrap_or("aa");
                let job = task.workload.to_string();
                let mut checkpoint =
                    test_checkpoint(&job, generation, parse_number(args.arg(2)), digest);
                if let Some(loss) = args.options.get("loss") {
                    let loss = loss.parse().expect("a number");
                    checkpoint.metrics.insert("validation:loss".into(), loss);
                }
                RankReport::Checkpoint(checkpoint)
            }
            "finished" => RankReport::Finished(ModelArtifact {
                key: format!("models/{}/{}", task.workload, task.generation),
                sha256: "ab".into(),
                bytes: 10,
                step: step(),
                metrics: BTreeMap::from([("train:loss".into(), 0.5), ("bad".into(), f64::NAN)]),
                samples: None,
                chain: None,
                environment: BTreeMap::new(),
                multi_model_uri: None,
                program: args.options.get("type").map(|_| Box::new(command_spec("serve", args))),
            }),
            "stopped" => {
                let time_limit_cause = args.has_flag("time").then_some(StopCause::MaxTime);
                RankReport::Stopped { step: step(), cause: time_limit_cause.unwrap_or_default() }
            }
            "failed" => RankReport::Failed {
                message: args.join_from(2),
                retryable: !args.has_flag("fatal"),
                culprit_rank: args.numeric_option("blames").map(|rank| api::Rank(rank as u32)),
                damaged_checkpoint: args.numeric_option("damaged").map(TrainStep),
            },
            "exit" => {
                return self.task_message(
                    args,
                    task,
                    TaskEvent::Exited {
                        cause: parse_exit_cause(args),
                        is_uploading: args.options.contains_key("saving"),
                        setup_failure: args.options.get("setup").map(|kind| match *kind {
                            "declined" => SetupFailure::Declined,
                            _ => SetupFailure::Failed,
                        }),
                    },
                );
            }
            "set-up" => {
                return self.task_message(
                    args,
                    task,
                    TaskEvent::Started { pid: 1, is_set_up: true },
                );
            }
            "started" => {
                return self.task_message(
                    args,
                    task,
                    TaskEvent::Started { pid: 1, is_set_up: false },
                );
            }
            other => panic!("`{other}` is not a command"),
        };
        self.task_message(args, task, TaskEvent::Report { generation, report })
    }

    /// Returns the newest generation that the task's process belongs to.
    fn generation_of(&self, task: &TaskId) -> Generation {
        let job = self.workload(task.workload.as_str());
        let current = job.map(|job| (job.status.generation, job.status.gang));
        match current {
            Some((generation, gang))
                if gang
                    .iter()
                    .any(|placement| placement.task(&task.workload, generation) == *task) =>
            {
                generation
            }
            _ => task.generation,
        }
    }

    fn task_message(&self, args: &ScriptArgs<'_>, task: TaskId, event: TaskEvent) -> LeaderInput {
        let assigned_worker = self.task_workers.get(&task).map(String::as_str);
        let worker = args.options.get("on").copied().or(assigned_worker);
        let worker = worker.unwrap_or_else(|| panic!("nobody was told to start {task}: say on=…"));
        let session = *self.worker_sessions.get(worker).unwrap_or(&SessionId(0));
        LeaderInput::WorkerMessage { session, message: WorkerMessage::Task { task, event } }
    }

    // Trace formatting.

    fn trace_steps(&mut self, steps: &[DecisionStep]) -> Vec<String> {
        let mut lines = Vec::new();
        for step in steps {
            let mut step_lines = self.trace_decision(&step.decision, step.outcome.as_ref());
            if step.is_tick && step_lines.is_empty() {
                continue;
            }
            if step.is_tick {
                step_lines.insert(0, "tick".into());
            }
            lines.extend(step_lines);
        }

        if lines.is_empty() {
            lines.push("(nothing)".into());
        }
        lines
    }

    fn trace_decision(
        &mut self,
        decision: &Decision,
        outcome: Option<&TransactionOutcome>,
    ) -> Vec<String> {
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
            let is_shown = |it: &&RecordWrite| {
                ![spending::KIND_USAGE, spending::KIND_SPENT].contains(&it.key().kind.as_str())
            };
            lines.extend(transaction.writes.iter().filter(is_shown).map(trace_write));
        }

        match &decision.reply {
            Some(Ok(key)) => lines.push(format!("  reply {key}")),
            Some(Err(Rejection::NotFound(text))) => lines.push(format!("  not found: {text}")),
            Some(Err(Rejection::Exists(text) | Rejection::Conflict(text))) => {
                lines.push(format!("  conflict: {text}"))
            }
            Some(Err(Rejection::Invalid(text))) => lines.push(format!("  invalid: {text}")),
            Some(Err(Rejection::Denied(reason))) => lines.push(format!("  denied: {reason}")),
            Some(Err(Rejection::Unavailable(error))) => {
                lines.push(format!("  unavailable: {error}"))
            }
            None => {}
        }

        let effects = decision.effects.iter().filter_map(|effect| self.trace_effect(effect));
        lines.extend(effects.collect::<Vec<_>>());
        lines
    }

    fn worker_name(&self, session: SessionId) -> String {
        let attached_worker = self.worker_sessions.iter().find(|(_, other)| **other == session);
        attached_worker.map_or_else(|| format!("session {session}"), |(worker, _)| worker.clone())
    }

    fn trace_effect(&mut self, effect: &Effect) -> Option<String> {
        let text = match effect {
            Effect::Send { session, message } => {
                let worker = self.worker_name(*session);
                if let CoordinatorMessage::Start { task, .. } = message {
                    self.task_workers.insert(task.clone(), worker.clone());
                }
                if let CoordinatorMessage::Check { request, .. } = message {
                    self.last_check_requests.insert(worker.clone(), *request);
                }
                format!("to {worker}: {}", trace_message(message))
            }
            Effect::CloseSession { session, reason } => {
                let worker = self.worker_name(*session);
                self.worker_sessions.retain(|_, other| other != session);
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
            Effect::CollectGarbage { job, ended_generation: exited_generation } => {
                let exited_generation = exited_generation
                    .map(|exited_generation| format!(", {exited_generation} has ended"))
                    .unwrap_or_default();
                format!("collect the garbage of {job}{exited_generation}")
            }
            Effect::Delete { workload, model, .. } => match model {
                Some(key) => format!("delete {key} of {workload}"),
                None => format!("delete what {workload} has in the store"),
            },
            Effect::StartTask { ticket, owner, task }
                if task.work_type == kinds::publish::PUBLISH_TASK.description =>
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
                format!("task {ticket} for {owner}: {} {}", task.work_type, task.input)
            }
            Effect::PlaceTask { ticket, placement } => match placement {
                TaskPlacement::Worker(session, _) => {
                    format!("run task {ticket} on {}", self.worker_name(*session))
                }
                TaskPlacement::Coordinator => format!("run task {ticket} beside the coordinator"),
                TaskPlacement::Later => format!("task {ticket} waits for workers"),
            },
            Effect::CancelTask { ticket } => format!("cancel task {ticket}"),
            Effect::ForgetSecret { job, generation } => format!("forget secret {job} {generation}"),
        };
        Some(format!("  {text}"))
    }

    fn format_workers(&self) -> Vec<String> {
        let views = self.harness.leader.workers(self.harness.now);
        let lines = views.into_iter().map(|view| {
            format!(
                "  {} {} of {} used, {}, lease {} ms: {}",
                view.name,
                view.used_slots,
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
    fn format_goodput(&self, name: &str) -> Vec<String> {
        let job = self.workload(name).expect("a job");
        let json = serde_json::to_value(job.status.goodput).expect("a book");
        let fields = json.as_object().expect("an object").iter().filter(|(_, value)| **value != 0);
        let parts: Vec<String> = fields.map(|(key, value)| format!("{key} {value}")).collect();
        vec![format!("  {}", parts.join(", "))]
    }

    fn format_status(&self, name: &str) -> Vec<String> {
        let status = match self.workload(name) {
            Some(job) => job.status,
            None => self.harness.endpoint(name).expect("a job or an endpoint").status,
        };
        let json = serde_json::to_value(&status).expect("a status");
        let fields = json.as_object().expect("an object").iter();
        fields.map(|(key, value)| format!("  {key}: {value}")).collect()
    }
}

fn submit_input(spec: impl Into<WorkloadSpec>) -> LeaderInput {
    LeaderInput::from(Command::Submit { owner: String::new(), spec: spec.into() })
}

/// Parses a task id such as "digits/g1/r0".
fn parse_task_id(text: &str) -> TaskId {
    let mut parts = text.split('/');
    let mut next =
        |part_name: &str| parts.next().unwrap_or_else(|| panic!("{text}: no {part_name}"));
    let workload = next("name").parse().expect("a name");
    let generation = parse_number(next("generation"));
    let rank = parse_number(next("rank"));
    TaskId {
        workload,
        generation: Generation(generation),
        rank: api::Rank(u32::try_from(rank).expect("a rank")),
    }
}

/// Parses the number in "g3", "r1" or "100".
fn parse_number(text: &str) -> u64 {
    text.trim_start_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .unwrap_or_else(|_| panic!("`{text}` is not a number"))
}

fn nonzero_option(args: &ScriptArgs<'_>, key: &str) -> Option<NonZeroU32> {
    NonZeroU32::new(u32::try_from(args.numeric_option(key)?).expect("small"))
}

fn parse_ranks(args: &ScriptArgs<'_>) -> Option<RankCount> {
    let elastic = nonzero_option(args, "min").zip(nonzero_option(args, "max"));
    let elastic = elastic.map(|(min, max)| RankCount::Elastic(ElasticRange { min, max }));
    elastic.or(nonzero_option(args, "ranks").map(RankCount::Fixed))
}

fn command_spec(name: &str, args: &ScriptArgs<'_>) -> CommandSpec {
    let ranks = parse_ranks(args).unwrap_or(RankCount::Fixed(NonZeroU32::MIN));
    let retries = args.numeric_option("retries").unwrap_or_default();
    let size = args.options.get("type").and_then(|size| size.split_once('/'));
    let instance = size.map(|(cpus, gpus)| {
        let size =
            serde_json::json!({ "cpus": parse_number(cpus), "memory": "1GiB", "gpus": parse_number(gpus) });
        serde_json::json!({ "name": "ml.x", "size": size })
    });

    let is_limit =
        |(name, _): &(&&str, _)| serde_json::from_value::<TimeLimit>((**name).into()).is_ok();
    let limits: BTreeMap<_, _> = args.options.iter().filter(is_limit).collect();
    let argv = [args.options.get("program").unwrap_or(&"train")];
    let spec = serde_json::json!({
        "name": name, "argv": argv, "ranks": ranks, "retries": retries, "instance": instance,
        "limits": limits, "rules": parse_rules(args), "app": args.has_flag("app"),
        "queue": parse_queue_options(args), "resources": { "gpus": args.numeric_option("gpus").unwrap_or(0) },
    });
    let mut spec: CommandSpec = serde_json::from_value(spec).expect("a command");

    let mut recovery = CommandSpec::DEFAULT_RECOVERY;
    recovery.spares = args.numeric_option("spares").unwrap_or_default() as u32;
    if let Some(time) = args.options.get("hang_min") {
        recovery.hang_min = time.parse().expect("a time");
    }
    spec.recovery = (recovery != CommandSpec::DEFAULT_RECOVERY).then(|| Box::new(recovery));
    spec.checkpoint_retention = nonzero_option(args, "keep")
        .map(|keep| Box::new(api::job::CheckpointPolicy { keep, ..Default::default() }));

    let request = serde_json::json!({
        "TrainingJobName": name, "OutputDataConfig": { "S3OutputPath": "s3://b" },
        "CheckpointConfig": { "S3Uri": "s3://b/c" },
    });
    if args.has_flag("publishes") { spec.with_request(request) } else { spec }
}

fn parse_queue_options(args: &ScriptArgs<'_>) -> api::queue::QueueOptions {
    let text = |key: &str| args.options.get(key).map(|text| (*text).to_owned());
    api::queue::QueueOptions {
        priority: text("priority").map_or(0, |text| text.parse().expect("a number")),
        preemptible: !args.has_flag("fixed"),
        host_labels: text("zone").map(|zone| ("zone".into(), zone)).into_iter().collect(),
        gpu_kind: text("kind"),
    }
}

fn parse_rules(args: &ScriptArgs<'_>) -> api::rules::Rules {
    let parse = |text: &&str| api::rules::Rule::parse(text).expect("a rule");
    args.options.get("rule").map(parse).into_iter().collect()
}

fn format_gpus(resources: &GrantedResources) -> String {
    resources.gpus.iter().map(|id| format!(" on GPU {id}")).collect()
}

fn job_spec(args: &ScriptArgs<'_>) -> JobSpec {
    let text = format!(
        "name = \"{}\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1000\n",
        args.arg(1)
    );
    let mut spec = JobSpec::parse(&text, "job.toml", Path::new("/data"), &[]).expect("a job");

    let nonzero = |key: &str| nonzero_option(args, key);
    if let Some(ranks) = parse_ranks(args) {
        spec.resources.ranks = ranks;
    }
    if let Some(wait) = args.options.get("wait") {
        spec.recovery.wait_for_replacement = wait.parse().expect("a span");
    }
    spec.rules = parse_rules(args);
    spec.queue = parse_queue_options(args);
    if args.has_flag("replace") {
        spec.recovery.stragglers = api::job::StragglerPolicy::Replace;
    }
    spec.experiment = args.options.get("experiment").map(|title| (*title).to_owned());
    if let Some(steps) = args.numeric_option("steps") {
        spec.stop.max_steps = Some(steps);
    }
    if let Some(spares) = args.numeric_option("spares") {
        spec.recovery.spares = spares as u32;
    }

    if let Some(keep) = nonzero("keep") {
        spec.checkpoint.keep = keep;
    }
    if let Some(steps) = args.numeric_option("keep_every") {
        spec.checkpoint.keep_every_steps = steps;
    }
    if let Some(count) = nonzero("keep_best") {
        let metric = "validation:loss".to_owned();
        spec.evaluate.every_steps = spec.checkpoint.every_steps;
        spec.checkpoint.keep_best = Some(KeepBest { metric, mode: BestMode::Min, count });
    }

    if let Some(failures) = args.numeric_option("max_failures") {
        spec.recovery.max_failures = failures as u32;
    }
    if let Some(time) = args.options.get("max_time") {
        spec.stop.max_time = Some(time.parse().expect("a span"));
    }
    if let Some(time) = args.options.get("max_wait") {
        spec.stop.max_wait = Some(time.parse().expect("a span"));
    }

    if args.has_flag("cuda") {
        spec.resources.device = DeviceKind::Cuda;
    }
    if let Some(seconds) = args.numeric_option("requested") {
        let request = serde_json::json!({
            "TrainingJobName": spec.name,
            "OutputDataConfig": { "S3OutputPath": "s3://b" },
            "StoppingCondition": { "MaxRuntimeInSeconds": seconds },
        });
        spec.requested =
            Some(Box::new(api::spec::SageMakerRequest::default().with_request(request)));
    }
    if args.has_flag("relaxed") {
        spec.parallel.determinism = Determinism::Relaxed;
    }
    spec
}

/// Parses `spot=0.3/1.2` or `on_demand=1.2`. The default is an on-demand host without a price.
fn parse_price(args: &ScriptArgs<'_>) -> HostPrice {
    let number = |text: &str| text.parse::<f64>().expect("a price");
    if let Some((spot_price, on_demand)) =
        args.options.get("spot").and_then(|text| text.split_once('/'))
    {
        let price = Some(number(spot_price));
        let on_demand = Some(number(on_demand));
        return HostPrice { market: Market::Spot, price, on_demand };
    }
    let price = args.options.get("on_demand").map(|text| number(text));
    HostPrice { market: Market::OnDemand, price, on_demand: None }
}

fn parse_exit_cause(args: &ScriptArgs<'_>) -> ExitCause {
    if let Some(signal) = args.numeric_option("signal") {
        return ExitCause::Signal { signal: signal as i32, message: args.join_from(2) };
    }
    if let Some(code) = args.numeric_option("code") {
        let retryable = !args.has_flag("fatal");
        let damaged_step = args.numeric_option("damaged").map(TrainStep);
        return ExitCause::Code {
            code: code as i32,
            message: args.join_from(2),
            retryable,
            damaged_checkpoint: damaged_step,
        };
    }

    match args.arg(2) {
        "completed" => ExitCause::Completed,
        "killed" if args.positional.len() > 3 => ExitCause::Killed { reason: args.join_from(3) },
        "killed" => ExitCause::Killed { reason: "told to".into() },
        "not-started" => ExitCause::NotStarted { reason: args.join_from(3) },
        other => panic!("`{other}` is not an end"),
    }
}

fn trace_write(write: &RecordWrite) -> String {
    let (key, json) = match write {
        RecordWrite::Put { key, .. } if write.is_delete() => {
            return format!("  delete {key}, with a tombstone");
        }
        RecordWrite::Put { key, json } => (key, json),
        RecordWrite::Evict { key } => return format!("  evict {key}"),
        RecordWrite::Delete { key } => return format!("  delete {key}"),
    };

    let text = match key.kind.as_str() {
        KIND_JOB | KIND_COMMAND => {
            let job: Workload<IgnoredAny> = serde_json::from_slice(json).expect("a job");
            let status = job.status;
            let checkpoint = status.checkpoint.map_or("-".into(), |info| info.step.to_string());
            let format_placement = |placement: &Placement| {
                let survivor_marker = if placement.started_as.is_some() { "*" } else { "" };
                format!("{}:{}{survivor_marker}", placement.rank, placement.worker)
            };
            let gang: Vec<_> = status.gang.iter().map(format_placement).collect();
            let completed: Vec<_> =
                status.completed_ranks.iter().map(ToString::to_string).collect();
            let completed = match completed.is_empty() {
                true => String::new(),
                false => format!(" completed {}", completed.join(" ")),
            };
            let app = status.app.map(|address| format!(" at {address}")).unwrap_or_default();
            format!(
                "{} {} [{}]{completed}{app} failures {} checkpoint {checkpoint}: {}",
                status.phase,
                status.generation,
                gang.join(" "),
                status.failures,
                status.reason
            )
        }
        KIND_REPLICAS => {
            let endpoint: ReplicasRecord = serde_json::from_slice(json).expect("an endpoint");
            let status = endpoint.status;
            let gang: Vec<_> =
                status.gang.iter().map(|placement| placement.worker.to_string()).collect();
            let address = status.replicas.values().map(ToString::to_string).collect::<Vec<_>>();
            let address = if address.is_empty() { "-".into() } else { address.join(" ") };
            format!(
                "{} {} [{}] failures {} address {address}: {}",
                status.phase,
                status.generation,
                gang.join(" "),
                status.failures,
                status.reason
            )
        }
        KIND_ARCHIVE => {
            let head: ArchiveHead = serde_json::from_slice(json).expect("a head");
            format!("{} batches, {} needed", head.last_batch(), head.evicted_through)
        }
        KIND_CHECKPOINT => {
            let record: CheckpointRecord = serde_json::from_slice(json).expect("a checkpoint");
            let damaged = if record.damage_reason.is_some() { ", damaged" } else { "" };
            format!("{} of {}{damaged}", record.fact.step, record.fact.generation)
        }
        kind => match kinds::by_name(kind).map(|kind| kind.row(json).expect("a row")) {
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
                    let restore =
                        restore.map_or("nothing".into(), |checkpoint| checkpoint.step.to_string());
                    let spare = if train.spare { " as a spare" } else { "" };
                    format!(
                        "start {task}{spare} of {} local {}/{} restoring {restore} elapsed {}{}",
                        train.world_size,
                        train.local_rank,
                        train.local_world_size,
                        train.elapsed,
                        format_gpus(resources)
                    )
                }
                Assignment::Serve(serve) => {
                    let previous_addresses =
                        serve.previous_replicas.iter().map(|address| format!(" after {address}"));
                    let previous_addresses: String = previous_addresses.collect();
                    format!(
                        "start {task} serving {}{previous_addresses}{}",
                        serve.model.key,
                        format_gpus(resources)
                    )
                }
                Assignment::Command(command) => {
                    assert_eq!(command.secret, None, "the core knows no secret");
                    assert!(
                        command.spec.recovery.is_none()
                            && command.spec.checkpoint_retention.is_none()
                    );
                    let mut text = format!("start {task}: {}", command.spec.argv.join(" "));
                    if command.is_joining {
                        let role = if command.spare { "a spare" } else { "a new rank" };
                        let local_rank = command.local_rank;
                        let visible_gpus = &command.local_gpus;
                        write!(text, " as {role}, local {local_rank}, sees GPUs {visible_gpus:?}")
                            .expect("memory");
                    }
                    if let Some(checkpoint) = &command.restore {
                        write!(text, " restoring {}", checkpoint.step).expect("memory");
                    }
                    text + &format_gpus(resources)
                }
            }
        }
        CoordinatorMessage::Deliver { task, order } => {
            let order = match order {
                RankOrder::Peers { addresses, .. } => {
                    let peer_addresses: Vec<String> =
                        addresses.iter().map(ToString::to_string).collect();
                    format!("peers {}", peer_addresses.join(" "))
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
            let deadline_suffix =
                deadline.map(|span| format!(" within {span}")).unwrap_or_default();
            format!("drain{deadline_suffix} ({reason})")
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
        JobEvent::Checkpoint(checkpoint) => format!("checkpoint {}", checkpoint.step),
        JobEvent::Note { generation, rank, text, .. } => {
            let rank = rank.map(|rank| format!(" {rank}")).unwrap_or_default();
            format!("note {generation}{rank}: {text}")
        }
    }
}

#[test]
fn replicas_keep_a_short_history() {
    let mut runner = ScriptRunner::new();
    let files =
        r#"{"algorithm":"mlp","fact":{"key":"k","sha256":"","bytes":1,"step":0,"metrics":{}}}"#;
    runner.run_command(&format!(r#"apply model m {{"files":{files}}}"#));
    runner.run_command("deploy web model=m:1");

    // Each leader starts the replica again.
    for _ in 0..40 {
        runner.run_command("new-leader");
        runner.run_command("hello w1 slots=1");
    }

    let history = runner.harness.endpoint("web").expect("deployed").status.history;
    // The history is capped at 64 entries and includes the newest generation.
    assert_eq!((history.len(), history[63].generation), (64, Generation(40)));
}
