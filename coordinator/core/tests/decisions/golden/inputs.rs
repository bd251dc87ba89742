//! Converts script commands into inputs for the leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::caller::{AuthMethod, Caller};
use api::ids::{Generation, Name, Step as TrainStep, TaskId};
use api::price::{HostPrice, Market};
use api::protocol::command::{ApplyRequest, Command};
use api::protocol::events::{Evaluation, ModelArtifact, SlowestRank, StepMetrics, StepTime};
use api::protocol::session::{
    CURRENT_LEVEL, ExitCause, LeaveScope, OLDEST_LEVEL, RankReport, SetupFailure, StopCause,
    TaskEvent, TaskView, WorkerHello, WorkerMessage,
};
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_REPLICAS, Workload};
use api::resources::{GpuList, HostResources};
use api::spec::WorkloadSpec;
use api::spec::command::{KIND_COMMAND, PROGRAM_FINGERPRINT};
use api::spec::transform::TransformProgress;
use api::units::TimeSpan;
use coordinator_core::{EligibleWorkers, LeaderInput, SessionId, TaskAttempt};

use super::ScriptRunner;
use super::args::{ScriptArgs, parse_number, parse_task_id};
use super::specs::{command_spec, job_spec, parse_missing_capabilities, parse_queue_options};
use crate::support::{step_metrics, test_checkpoint, worker_hello};

impl ScriptRunner {
    pub(super) fn set_caller(&self, caller: &mut Caller, args: &ScriptArgs<'_>) {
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

    pub(super) fn parse_input(&mut self, args: &ScriptArgs<'_>) -> LeaderInput {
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
                LeaderInput::from(Command::Resume {
                    name: args.arg(1).into(),
                    spec: new_spec,
                    allow_changed_data: args.has_flag("allow-changed-data"),
                })
            }
            "deploy" => {
                let edit = serde_json::json!({ "edit": { "deploy": {
                    "model": args.options["model"],
                    "listen": args.options.get("listen").unwrap_or(&"127.0.0.1:0"),
                    "replicas": args.numeric_option("replicas"),
                }}});
                LeaderInput::from(Command::Apply(ApplyRequest::new(KIND_ENDPOINT, name(), edit)))
            }
            "demand" => {
                let waiting = args.numeric_option("waiting").unwrap_or(0);
                let running = args.numeric_option("running").unwrap_or(0) as f64;
                let source = (*args.options.get("from").unwrap_or(&"gateway")).to_owned();
                let demand = api::spec::serving::RequestLoad { waiting, running };
                LeaderInput::Demand { source, demands: [(name(), demand)].into() }
            }
            "pool" => LeaderInput::PoolAnnounced { valid_for_ms: parse_number(args.arg(1)) },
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
            // The `release` option simulates a worker of the previous release.
            level: if args.options.contains_key("release") { OLDEST_LEVEL } else { CURRENT_LEVEL },
            isolation: api::protocol::tenant::IsolationSupport {
                can_confine: !args.options.contains_key("obstacle"),
                unsupported_reason: option_or("obstacle", "").replace('_', " "),
                project: args.options.get("serves").map(|it| (*it).to_owned()),
            },
            missing_capabilities: parse_missing_capabilities(args),
            uploading_tasks: args
                .options
                .get("saving")
                .map(|id| parse_task_id(id))
                .into_iter()
                .collect(),
            tasks,
            snapshot_address: args
                .numeric_option("snapshots")
                .map(|port| SocketAddr::from(([127, 0, 0, 1], port as u16))),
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
            "sizes" => RankReport::FittingSizes {
                sizes: args.positional.iter().skip(2).map(|it| parse_number(it) as u32).collect(),
            },
            "hardware-error" => RankReport::HardwareError { message: args.join_from(2) },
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
            "evaluated" => {
                RankReport::Evaluation(Evaluation { step: step(), metrics: BTreeMap::new() })
            }
            "waits-for-store" => RankReport::waiting_for_store(),
            "waits-for-input" => RankReport::Busy { activity: RankReport::BUSY_WITH_INPUT.into() },
            "paused" => RankReport::Paused { step: step() },
            "ready" => RankReport::Ready {
                fingerprint: (*args.options.get("fingerprint").unwrap_or(&default_fingerprint))
                    .to_owned(),
            },
            "broken" => RankReport::Broken {
                step: args.positional.get(2).map(|step| TrainStep(parse_number(step))),
                message: match args.numeric_option("nccl") {
                    Some(code) => format!("an exchange failed with NCCL error {code}: no details"),
                    None => "its peer is gone".into(),
                },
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
                failed_check: None,
                serving_problem: None,
                sharded: false,
                key: format!("models/{}/{}", task.workload, task.generation),
                sha256: "ab".into(),
                bytes: args.numeric_option("bytes").unwrap_or(10),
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
                out_of_gpu_memory: args.options.contains_key("gpu_memory"),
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
}

fn submit_input(spec: impl Into<WorkloadSpec>) -> LeaderInput {
    LeaderInput::from(Command::Submit { spec: spec.into() })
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
        "not-started" => ExitCause::not_started(args.join_from(3)),
        other => panic!("`{other}` is not an end"),
    }
}
