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
//! submit NAME [ranks=2] [min=1 max=4] [wait=5s] [spares=1] [replace] [keep=1] [keep_every=200] [keep_best=1] [max_failures=0] [max_time=60s] [max_wait=60s] [relaxed] [cuda] [fp8] [request=ID]
//! command NAME [ranks=2] [min=1 max=4] [retries=2] [type=CPUS/GPUS] [LIMIT=60s, such as since-start] [spares=1] [hang_min=30s] [keep=1] [publishes] [app] [program=TEXT] [module=algorithms.xgboost]     started TASK
//! options of submit and command: [priority=5] [fixed] (not preemptible) [zone=a] [kind=A100]
//! option of command: [gpus=1]; options of hello: [zone=a] [kinds=A100,L4]
//! cost [REQUEST as JSON] | cleanup     prints spending and idle resources; previews the cleanup rules
//! queue     prints the waiting workloads and their reasons
//! stop NAME | stop-endpoint NAME | stop-command NAME | resume NAME [allow-changed-data]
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
//! busy TASK    evaluated TASK STEP    broken TASK [STEP] [blames=r1] [nccl=ERROR_CODE]    paused TASK STEP    ready TASK [fingerprint=F] (a spare)
//! [of=g1] sets any report's generation (default: the newest that its process belongs to)
//! checkpoint TASK 100 [generation=1] [digest=D] [loss=0.5] finished TASK 200 [type=CPUS/GPUS]    stopped TASK 150 [time]
//! failed TASK [blames=r1] [fatal] MESSAGE …
//! exit TASK completed|killed|signal=9|code=1|not-started [fatal] [saving=yes] [setup=failed|declined] [MESSAGE …]
//! set-up TASK     the program of a command runs
//! saved TASK [100]    progressed TASK    released TASK 100     of a command
//! sizes TASK [1 3 …] (those that fit the batch)    hardware-error TASK MESSAGE …
//! option of command: [group=2] (replica group size); option of hello: [snapshots=PORT]
//! options of command: [image=NAME] [opt-ml] [processing] [isolated] [engine=spark]; option of hello: [lacks=mounts,fuse]
//! roster     records the list of workers
//! pool MILLISECONDS     an autoscaler announces that it can add workers for this long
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

mod args;
mod inputs;
mod output;
mod specs;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use api::ids::{Generation, TaskId};
use api::protocol::session::WorkerMessage;
use api::records::{KIND_JOB, ReplicasRecord, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::{LeaderInput, SessionId, kinds};
use coordinator_core::{cleanup, spending};

use self::args::{ScriptArgs, parse_number};
use crate::support::LeaderHarness;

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
            "roster" => vec![format!("  changed: {}", self.harness.record_worker_set().is_some())],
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
}

#[test]
fn a_starting_job_shows_a_store_outage_and_outlasts_it() {
    let mut runner = ScriptRunner::new();
    runner.run_command("hello w1 slots=2");
    runner.run_command("submit digits ranks=2");
    runner.run_command("listening digits/g1/r0");
    runner.run_command("wait +1795000");

    // The start timeout would expire during the outage.
    runner.run_command("waits-for-store digits/g1/r1");
    let trace = runner.run_command("wait +10000").join("\n");
    assert!(trace.contains("`digits` starting: waiting for the store"), "{trace}");

    let trace = runner.run_command("wait +10000").join("\n");
    assert!(trace.contains("`digits` starting: training starts on `w1`"), "{trace}");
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
