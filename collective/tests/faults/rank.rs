//! The code that runs inside each rank's process.

use std::collections::VecDeque;
use std::io::{Write, stdin, stdout};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank, Secret};
use chaos::Random;
use collective::{
    AbortHandle, CollectiveError, CollectiveQueue, Communicator, GroupOptions, Listener,
    ProcessGroup, ReduceOp, Transport,
};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

use crate::case::FaultCase;
use crate::message::{CallFailure, RankCommand, RankReport, monotonic_now};
use crate::mismatch::MismatchCase;
use crate::resources::ResourceSnapshot;
use crate::test_call::{CallBuffers, OPERATIONS, TestCall};

/// The ignored test that acts as a rank's `main` when [`RANK_ENV_VAR`] is set.
pub const RANK_TEST_NAME: &str = "rank::rank";
pub const RANK_ENV_VAR: &str = "COHORT_FAULTS_RANK";

/// Long enough for any healthy group, and shorter than the test's hang timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Element count of the checked all-reduce: too many to pass through shared memory in one piece.
const SUM_LEN: usize = 100_000;
const QUEUE_DEPTH: usize = 4;

#[test]
#[ignore = "a process of the other tests"]
fn rank() {
    if std::env::var_os(RANK_ENV_VAR).is_some() {
        // Exit together with the parent test, even while stopped.
        set_pdeathsig(Signal::SIGKILL).unwrap();
        // Terminate the test harness's partial output line.
        println!();
        RankState::new().serve();
    }
}

fn send_report(message: &RankReport) {
    let mut output = stdout().lock();
    writeln!(output, "{}", serde_json::to_string(message).unwrap()).unwrap();
}

/// A rank and the group it is in.
struct RankState {
    commands: Receiver<RankCommand>,
    /// Aborts the current group, whether it is forming or connected.
    abort: Arc<Mutex<Option<AbortHandle>>>,
    /// The listener and the time at which it was bound.
    listener: Option<(Listener, Duration)>,
    group: Option<ProcessGroup>,
    buffers: CallBuffers,
}

impl RankState {
    fn new() -> Self {
        let (sender, commands) = mpsc::channel();
        let abort = Arc::new(Mutex::new(None::<AbortHandle>));

        // A separate thread reads the commands, so that an abort can interrupt a blocked call.
        let shared_abort = Arc::clone(&abort);
        thread::spawn(move || {
            for line in stdin().lines() {
                match serde_json::from_str(&line.unwrap()).unwrap() {
                    RankCommand::Abort { reason } => {
                        // There is no handle if another rank's abort has already failed the group.
                        let handle = shared_abort.lock().unwrap_or_else(PoisonError::into_inner);
                        handle.iter().for_each(|handle| handle.abort(&reason));
                    }
                    command => sender.send(command).unwrap(),
                }
            }
            std::process::exit(0);
        });

        Self { commands, abort, listener: None, group: None, buffers: CallBuffers::new() }
    }

    fn serve(mut self) {
        send_report(&RankReport::Ready);
        while let Ok(command) = self.commands.recv() {
            let response = self.handle_command(command);
            send_report(&response);
        }
    }

    fn handle_command(&mut self, command: RankCommand) -> RankReport {
        match command {
            RankCommand::Listen { address } => {
                let listening_since = monotonic_now();
                let listener = Listener::bind(address).unwrap();
                let address = listener.address();
                self.set_abort_handle(Some(listener.abort_handle()));
                self.listener = Some((listener, listening_since));
                RankReport::Listening { address }
            }
            RankCommand::Form { generation, rank, peers, transport } => {
                let (listener, listening_since) = self.listener.take().unwrap();
                let world_size = peers.len() as u32;
                let options = group_options(generation, rank, world_size, &transport);
                match listener.connect(options, &peers) {
                    Ok(group) => {
                        let transport = group.transport().to_owned();
                        self.group = Some(group);
                        RankReport::Formed { elapsed: monotonic_now() - listening_since, transport }
                    }
                    Err(error) => {
                        self.set_abort_handle(None);
                        RankReport::FormFailed { error: error.to_string() }
                    }
                }
            }
            RankCommand::Repeat { seed } => self.run_until_failure(|group, buffers| {
                let case = FaultCase::from_seed(seed);
                if case.is_queued {
                    repeat_queued(group, &case)
                } else {
                    repeat_operation(group, buffers, &case)
                }
            }),
            RankCommand::RunMismatch { seed } => {
                self.run_until_failure(|group, buffers| run_mismatch(group, buffers, seed))
            }
            RankCommand::Abort { .. } => unreachable!("obeyed where commands are read"),
            RankCommand::Sum => {
                check_all_reduce(self.group.as_mut().unwrap());
                RankReport::Summed
            }
            RankCommand::Leave => {
                self.set_abort_handle(None);
                self.group = None;
                RankReport::Left
            }
            RankCommand::SnapshotResources => RankReport::Resources(ResourceSnapshot::capture()),
        }
    }

    fn set_abort_handle(&self, handle: Option<AbortHandle>) {
        *self.abort.lock().unwrap_or_else(PoisonError::into_inner) = handle;
    }

    /// Makes calls until one fails, which ends the group.
    fn run_until_failure(
        &mut self,
        calls: impl FnOnce(ProcessGroup, &mut CallBuffers) -> CallFailure,
    ) -> RankReport {
        let failure = calls(self.group.take().unwrap(), &mut self.buffers);
        self.set_abort_handle(None);
        RankReport::Failed(failure)
    }
}

impl CallFailure {
    fn new(started_at: Duration, error: &CollectiveError) -> Self {
        let peer = error.peer().map(|rank| rank.0);
        Self { started_at, failed_at: monotonic_now(), peer, error: error.to_string() }
    }
}

fn group_options(generation: u64, rank: u32, world_size: u32, transport: &str) -> GroupOptions {
    GroupOptions {
        job: "faults".parse().unwrap(),
        group: "world".to_owned(),
        generation: Generation(generation),
        rank: Rank(rank),
        world_size,
        // A real job gets a new secret with each generation (each new group of its ranks). Here,
        // only the generation number excludes a stale rank.
        secret: Secret::new("correct horse battery staple"),
        connect_timeout: CONNECT_TIMEOUT,
        protocol: Default::default(),
        transport: match transport {
            "shm" => Transport::Shared,
            "tcp" => Transport::Tcp,
            _ => Transport::Auto,
        },
        // Simulate two ranks per host.
        host: (transport == "hosts").then(|| format!("h{}", rank / 2)),
    }
}

/// Makes random calls of one operation until one fails.
fn repeat_operation(
    mut group: ProcessGroup,
    buffers: &mut CallBuffers,
    case: &FaultCase,
) -> CallFailure {
    let mut rng = Random::new(case.seed);
    let started_at = monotonic_now();
    let mut calls = || -> Result<!, CollectiveError> {
        let mut random_call = || TestCall::generate(case.operation, case.world_size, &mut rng);
        random_call().run_collectively(&mut group, buffers)?;
        send_report(&RankReport::Running);
        loop {
            random_call().run_collectively(&mut group, buffers)?;
        }
    };

    let Err(error) = calls();
    CallFailure::new(started_at, &error)
}

/// Keeps a queue filled with random operations until one fails.
fn repeat_queued(group: ProcessGroup, case: &FaultCase) -> CallFailure {
    let mut rng = Random::new(case.seed);
    let queue = CollectiveQueue::start(Box::new(group)).unwrap();
    let mut submit = |mut buffers: CallBuffers| {
        let call = TestCall::generate(rng.pick(&OPERATIONS), case.world_size, &mut rng);
        queue.submit(move |communicator| {
            call.run_collectively(communicator, &mut buffers).map(|()| buffers)
        })
    };

    let started_at = monotonic_now();
    let mut pending_calls: VecDeque<_> =
        (0..QUEUE_DEPTH).map(|_| submit(CallBuffers::new())).collect();
    let mut calls = || -> Result<!, CollectiveError> {
        let mut complete_next = || {
            let pending_call =
                pending_calls.pop_front().expect("each that ends is followed by another");
            let (buffers, _) = pending_call.wait()?;
            pending_calls.push_back(submit(buffers));
            Ok::<_, CollectiveError>(())
        };
        complete_next()?;
        send_report(&RankReport::Running);
        loop {
            complete_next()?;
        }
    };

    let Err(error) = calls();
    CallFailure::new(started_at, &error)
}

/// Makes this rank's calls in a mismatch case.
fn run_mismatch(mut group: ProcessGroup, buffers: &mut CallBuffers, seed: u64) -> CallFailure {
    let mismatch = MismatchCase::from_seed(seed);
    let rank_calls = mismatch.calls_for_rank(group.rank().0);
    let started_at = monotonic_now();
    let mut calls = || {
        rank_calls.iter().try_for_each(|call| call.run(&mut group, buffers))?;
        // A call may finish before a peer finds the mismatch. This barrier then returns the error.
        group.barrier()
    };

    let error = calls().expect_err("the calls differ");
    CallFailure::new(started_at, &error)
}

/// Checks an all-reduce of small integers, whose `f32` sums are exact.
fn check_all_reduce(group: &mut ProcessGroup) {
    let rank_factor = (group.rank().0 + 1) as f32;
    let total_factor = (group.world_size() * (group.world_size() + 1) / 2) as f32;
    let base_value = |index: usize| (index % 97) as f32;
    let mut buffer: Vec<f32> = (0..SUM_LEN).map(|index| rank_factor * base_value(index)).collect();

    group.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
    let first_wrong_index =
        (0..SUM_LEN).find(|&index| buffer[index] != total_factor * base_value(index));
    assert_eq!(first_wrong_index, None, "a wrong sum");
}
