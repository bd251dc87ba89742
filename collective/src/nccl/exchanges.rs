//! Owns a rank's NCCL groups, and the watchdogs that abort them together. An *exchange* is one
//! launched NCCL operation.
//!
//! Each communicator has its own watchdog thread. An abort waits for the shared stream, in which
//! another communicator's kernel may hang, so the aborts must run concurrently.
//!
//! A hung GPU can also block CUDA driver calls, so the watchdogs never poll the driver. A separate
//! thread polls it for finished exchanges.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use cuda::{Buffer, Gpu};

use crate::abort::AbortHandle;
use crate::communicator::{Communicator, Protocol};
use crate::error::{CollectiveError, CollectiveResult};
use crate::nccl::comm::NcclComm;
use crate::nccl::connect::rendezvous;
use crate::nccl::group::NcclGroup;
use crate::nccl::kernels::{BF16_SOURCE, PACK_SOURCE, SOURCE};
use crate::nccl::library::Nccl;
use crate::nccl::progress::{GroupFlightLog, LaunchedExchange};
use crate::queue::lock;

/// The time between watchdog checks.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);
/// How long the launching thread spins before sleeping between polls. A launch usually takes much
/// less.
const LAUNCH_SPIN_TIME: Duration = Duration::from_millis(1);

/// A rank's NCCL groups for one launch of the job. Cheap to clone.
///
/// Dropping the last clone and the last group aborts the communicators. If an exchange is still
/// pending, the CPU groups are aborted too, because peers may have received garbage.
#[derive(Clone)]
pub struct Exchanges(Arc<ExchangesInner>);

struct ExchangesInner {
    nccl: Nccl,
    state: Arc<WatchdogState>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    scratch: Mutex<Weak<Buffer>>,
}

struct WatchdogState {
    gpu: Gpu,
    timeout: Duration,
    /// The first failure, set before any communicator is aborted.
    failure: OnceLock<CollectiveError>,
    cpu_groups: Mutex<Vec<AbortHandle>>,
    in_flight: Mutex<VecDeque<InFlightExchange>>,
}

struct InFlightExchange {
    exchange: Arc<LaunchedExchange>,
    /// When the exchange was launched, or when the previous one finished.
    waiting_since: Instant,
}

impl Exchanges {
    /// Creates an empty set of NCCL groups. `timeout` applies to connecting each group and to each
    /// exchange.
    ///
    /// # Errors
    /// Fails if the GPU cannot load the summation kernel.
    pub fn new(nccl: &Nccl, gpu: Gpu, timeout: Duration) -> CollectiveResult<Self> {
        // Load the kernels up front, because loading them later could block on pending exchanges.
        gpu.load(&SOURCE)?;
        gpu.load(&BF16_SOURCE)?;
        gpu.load(&PACK_SOURCE)?;

        let state = Arc::new(WatchdogState {
            gpu,
            timeout,
            failure: OnceLock::new(),
            cpu_groups: Mutex::default(),
            in_flight: Mutex::default(),
        });

        let (threads, scratch) = Default::default();
        let exchanges =
            Self(Arc::new(ExchangesInner { nccl: nccl.clone(), state, threads, scratch }));
        exchanges.spawn_watchdog("nccl-progress", WatchdogState::remove_finished, || ())?;
        Ok(exchanges)
    }

    /// Connects the GPUs of a CPU group's ranks. All ranks must connect their groups in the same
    /// order. Afterwards, aborting any of the groups aborts all of them.
    ///
    /// # Errors
    /// Returns [`CollectiveError::Unavailable`] if the ranks have different NCCL versions or share
    /// a GPU. Otherwise returns the first failure of any of this rank's groups.
    pub fn connect(&self, cpu_group: &mut dyn Communicator) -> CollectiveResult<NcclGroup> {
        let ExchangesInner { nccl, state, .. } = &*self.0;
        let rank = cpu_group.rank().0;
        let world_size = cpu_group.world_size();
        let abort_handle = cpu_group.abort_handle();
        self.check()?;
        self.gpu().enter()?;

        let id = rendezvous(nccl, self.gpu(), cpu_group)?;
        lock(&state.cpu_groups).push(abort_handle.clone());
        let comm = NcclComm::start_init(nccl, cpu_group.name(), id, world_size, rank);
        let comm = Arc::new(comm.map_err(|error| state.fail(error))?);

        let comm_to_poll = comm.clone();
        let comm_to_abort = comm.clone();
        let poll = move |state: &WatchdogState| {
            abort_handle.abort_error().map_or(Ok(()), Err)?;
            let group_and_start = |entry: &InFlightExchange| {
                (entry.exchange.flight_log.name.clone(), entry.waiting_since)
            };
            let oldest_exchange = lock(&state.in_flight).front().map(group_and_start);
            // Check for NCCL errors only while an exchange is pending. At other times, a peer is
            // free to leave.
            let Some((group, waiting_since)) = oldest_exchange else { return Ok(()) };
            comm_to_poll.is_ready()?;
            state.check_timeout(&group, waiting_since)
        };

        self.wait_until_ready(
            &comm,
            self.spawn_watchdog("nccl-watchdog", poll, move || comm_to_abort.abort()),
        )?;

        // The flat protocol ignores hosts.
        let host_ids = match cpu_group.protocol() {
            Protocol::Flat => vec![0; world_size as usize],
            Protocol::Hierarchical => cpu_group.host_ids(),
        };
        let flight_log = GroupFlightLog::for_cpu_group(cpu_group);
        Ok(NcclGroup::new(self.clone(), comm, flight_log, rank, host_ids))
    }

    /// Aborts all exchanges and the associated CPU groups, without waiting.
    pub fn abort(&self, reason: &str) {
        self.0.state.fail(CollectiveError::Aborted { reason: reason.to_owned() });
    }

    /// Checks that this rank has not aborted. To check the peers too, use
    /// [`Exchanges::confirm`].
    ///
    /// # Errors
    /// Returns the first failure.
    pub fn check(&self) -> CollectiveResult<()> {
        self.0.state.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Confirms that all results so far are valid, meaning that no rank of `world` aborted before
    /// it finished its exchanges. Waits for the GPU only if an exchange is pending. Equivalent to
    /// waiting, calling [`Exchanges::check`], and then running any collective on `world`.
    ///
    /// # Errors
    /// Fails if the results must be discarded.
    pub fn confirm(&self, world: &mut dyn Communicator) -> CollectiveResult<()> {
        if !self.0.state.is_idle() {
            self.gpu().communication_stream().wait();
        }
        self.check()?;
        world.barrier().map_err(|error| self.0.state.fail(error))
    }

    pub(super) fn gpu(&self) -> Gpu {
        self.0.state.gpu
    }

    /// Waits for NCCL to complete the call that returned `start_result`. On error, aborts the
    /// communicator so that it launches nothing more.
    pub(super) fn wait_until_ready(
        &self,
        comm: &NcclComm,
        start_result: CollectiveResult<()>,
    ) -> CollectiveResult<()> {
        let state = &self.0.state;
        let waiting_since = Instant::now();
        let result = start_result.and_then(|()| {
            while !comm.is_ready()? {
                self.check()?;
                state.check_timeout(&comm.group_name, waiting_since)?;
                if waiting_since.elapsed() < LAUNCH_SPIN_TIME {
                    thread::yield_now()
                } else {
                    thread::sleep(LAUNCH_SPIN_TIME / 5)
                }
            }
            Ok(())
        });

        result.map_err(|error| state.fail(error)).inspect_err(|_| comm.abort())
    }

    /// Subjects a launched exchange to the timeout.
    pub(super) fn track_exchange(&self, exchange: LaunchedExchange) {
        let exchange =
            InFlightExchange { exchange: Arc::new(exchange), waiting_since: Instant::now() };
        lock(&self.0.state.in_flight).push_back(exchange);
    }

    /// Returns a scratch buffer of at least `len` elements. Exchanges run sequentially, so all
    /// pending ones share it.
    pub(super) fn scratch(&self, len: usize) -> Arc<Buffer> {
        let mut cached_scratch = lock(&self.0.scratch);
        let scratch = cached_scratch.upgrade().filter(|scratch| scratch.len() >= len);
        let scratch = scratch.unwrap_or_else(|| Arc::new(self.gpu().alloc_uninit(len)));
        *cached_scratch = Arc::downgrade(&scratch);
        scratch
    }

    /// Spawns a thread that calls `poll` until the first failure, then calls `on_failure`.
    fn spawn_watchdog(
        &self,
        name: &str,
        poll: impl Fn(&WatchdogState) -> CollectiveResult<()> + Send + 'static,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> CollectiveResult<()> {
        let state = self.0.state.clone();
        let (startup_sender, startup_receiver) = mpsc::channel();
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Bind the thread to the GPU; otherwise an abort would open the host's first GPU.
            let _ = startup_sender.send(state.gpu.enter());
            while state.failure.get().is_none() {
                match poll(&state) {
                    Ok(()) => thread::park_timeout(WATCHDOG_INTERVAL),
                    Err(error) => drop(state.fail(error)),
                }
            }
            on_failure();
        });

        let thread = thread.map_err(|error| CollectiveError::socket("start a thread", error))?;
        lock(&self.0.threads).push(thread);
        Ok(startup_receiver.recv().unwrap_or(Ok(()))?)
    }
}

impl WatchdogState {
    /// Triggers the watchdogs' aborts, notifies the peers, and returns the first failure.
    fn fail(&self, error: CollectiveError) -> CollectiveError {
        let first_error = self.failure.get_or_init(|| error);
        let reason = match first_error {
            CollectiveError::Aborted { reason } => reason.clone(),
            other => other.to_string(),
        };

        lock(&self.cpu_groups).drain(..).for_each(|group| group.abort(&reason));
        first_error.clone()
    }

    fn check_timeout(&self, group: &str, waiting_since: Instant) -> CollectiveResult<()> {
        if waiting_since.elapsed() > self.timeout {
            return Err(CollectiveError::Stalled { group: group.into(), waited: self.timeout });
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        self.remove_finished().is_ok() && lock(&self.in_flight).is_empty()
    }

    /// Removes finished exchanges from the queue. Holds no lock while calling the driver.
    fn remove_finished(&self) -> CollectiveResult<()> {
        let oldest_exchange = || {
            lock(&self.in_flight).front().map(|oldest_exchange| oldest_exchange.exchange.clone())
        };
        while let Some(exchange) = oldest_exchange()
            && exchange.poll_finished()?
        {
            let mut in_flight = lock(&self.in_flight);
            if in_flight.pop_front_if(|first| Arc::ptr_eq(&first.exchange, &exchange)).is_some() {
                exchange.finish(self.failure.get());
            }
            in_flight.front_mut().into_iter().for_each(|next| next.waiting_since = Instant::now());
        }
        Ok(())
    }
}

impl Drop for ExchangesInner {
    fn drop(&mut self) {
        let state = &self.state;
        if state.is_idle() {
            // Do not abort the CPU groups, which may still be in use.
            lock(&state.cpu_groups).clear();
        }
        // Record a failure even when idle, because that is what makes the watchdogs exit.
        state.fail(CollectiveError::Aborted { reason: "it left during an exchange".into() });

        let threads = std::mem::take(&mut *lock(&self.threads));
        threads.iter().for_each(|thread| thread.thread().unpark());
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}
