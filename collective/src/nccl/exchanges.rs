//! All NCCL groups of a rank, and the watchdogs that end them together.
//!
//! The abort of a communicator waits for the stream, in which a kernel of another one may hang. So each has its own
//! watchdog. A hanging GPU can also block calls of the driver. So the watchdogs make none, and one more thread asks which
//! exchanges have finished.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use cuda::{Buffer, Gpu};

use crate::abort::AbortHandle;
use crate::communicator::Communicator;
use crate::error::{CollectiveError, Outcome};
use crate::nccl::comm::Comm;
use crate::nccl::connect::meet;
use crate::nccl::group::NcclGroup;
use crate::nccl::library::Nccl;
use crate::nccl::ordered::SOURCE;
use crate::nccl::progress::{Launched, Track};
use crate::queue::lock;

/// Between two looks of a watchdog.
const PAUSE: Duration = Duration::from_millis(20);
/// A launch usually takes much less. After this the launching thread sleeps between its looks.
const SPIN: Duration = Duration::from_millis(1);

/// The NCCL groups of one rank in one generation; cheap to clone.
///
/// When the last clone and the last group are dropped, the communicators are aborted. If an exchange is unfinished then,
/// so are the CPU groups, because its peers may get arbitrary numbers.
#[derive(Clone)]
pub struct Exchanges(Arc<Owner>);

struct Owner {
    nccl: Nccl,
    watched: Arc<Watched>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    scratch: Mutex<Weak<Buffer>>,
}

struct Watched {
    gpu: Gpu,
    deadline: Duration,
    /// The first cause. It is set before any communicator is aborted.
    failure: OnceLock<CollectiveError>,
    cpu_groups: Mutex<Vec<AbortHandle>>,
    unfinished: Mutex<VecDeque<Unfinished>>,
}

struct Unfinished {
    exchange: Arc<Launched>,
    /// Its launch, or the end of the exchange before it.
    since: Instant,
}

impl Exchanges {
    /// Connecting a group may take as long as `deadline`, and so may each exchange.
    ///
    /// # Errors
    /// If the GPU refuses the kernel of the sums.
    pub fn new(nccl: &Nccl, gpu: Gpu, deadline: Duration) -> Outcome<Self> {
        // Now, because loading can wait for exchanges.
        gpu.load(&SOURCE)?;
        let watched = Arc::new(Watched {
            gpu,
            deadline,
            failure: OnceLock::new(),
            cpu_groups: Mutex::default(),
            unfinished: Mutex::default(),
        });
        let (threads, scratch) = Default::default();
        let exchanges = Self(Arc::new(Owner { nccl: nccl.clone(), watched, threads, scratch }));
        exchanges.watch("nccl-progress", Watched::forget_finished, || ())?;
        Ok(exchanges)
    }

    /// Connects the GPUs of the ranks of a CPU group. All of them call this, for all of their groups in the same order.
    /// From now on an abort of that group aborts all others, and the other way round.
    ///
    /// # Errors
    /// [`CollectiveError::Unavailable`] if the ranks have different versions of NCCL or share a GPU; otherwise the failure.
    pub fn connect(&self, cpu: &mut dyn Communicator) -> Outcome<NcclGroup> {
        let Owner { nccl, watched, .. } = &*self.0;
        let (rank, world, handle) = (cpu.rank().0, cpu.world_size(), cpu.abort_handle());
        self.check()?;
        self.gpu().enter()?;
        let id = meet(nccl, self.gpu(), cpu)?;
        lock(&watched.cpu_groups).push(handle.clone());
        let comm = Comm::begin(nccl, cpu.name(), id, world, rank);
        let comm = Arc::new(comm.map_err(|error| watched.fail(error))?);
        let (looked_at, ended) = (comm.clone(), comm.clone());
        let look = move |watched: &Watched| {
            handle.raised().map_or(Ok(()), Err)?;
            let named = |it: &Unfinished| (it.exchange.track.name.clone(), it.since);
            let first = lock(&watched.unfinished).front().map(named);
            // While nothing is exchanged, a peer may leave.
            let Some((group, since)) = first else { return Ok(()) };
            looked_at.is_ready()?;
            watched.in_time(&group, since)
        };
        self.complete(&comm, self.watch("nccl-watchdog", look, move || ended.abort()))?;
        Ok(NcclGroup::new(self.clone(), comm, Track::beside(cpu), rank, world))
    }

    /// Ends all exchanges and the CPU groups beside them. It does not wait.
    pub fn abort(&self, reason: &str) {
        self.0.watched.fail(CollectiveError::Aborted { reason: reason.to_owned() });
    }

    /// Whether this rank has aborted nothing so far. A peer may have: see [`Exchanges::confirm`].
    ///
    /// # Errors
    /// The first failure.
    pub fn check(&self) -> Outcome<()> {
        self.0.watched.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Makes sure that all results so far are right: no rank of `world` had aborted when it had its own. It waits for the
    /// GPU only if an exchange is unfinished. A wait, [`Exchanges::check`] and then any collective of `world` do the same.
    ///
    /// # Errors
    /// If the results are void.
    pub fn confirm(&self, world: &mut dyn Communicator) -> Outcome<()> {
        if !self.0.watched.is_idle() {
            self.gpu().exchanges().wait();
        }
        self.check()?;
        world.barrier().map_err(|error| self.0.watched.fail(error))
    }

    pub(super) fn gpu(&self) -> Gpu {
        self.0.watched.gpu
    }

    /// Waits until NCCL has completed the call that was `begun`. After an error it launches nothing more either.
    pub(super) fn complete(&self, comm: &Comm, begun: Outcome<()>) -> Outcome<()> {
        let (watched, since) = (&self.0.watched, Instant::now());
        let completed = begun.and_then(|()| {
            while !comm.is_ready()? {
                self.check()?;
                watched.in_time(&comm.name, since)?;
                if since.elapsed() < SPIN { thread::yield_now() } else { thread::sleep(SPIN / 5) }
            }
            Ok(())
        });
        completed.map_err(|error| watched.fail(error)).inspect_err(|_| comm.abort())
    }

    /// Holds an exchange to the deadline.
    pub(super) fn expect(&self, exchange: Launched) {
        let exchange = Unfinished { exchange: Arc::new(exchange), since: Instant::now() };
        lock(&self.0.watched.unfinished).push_back(exchange);
    }

    /// At least so many elements for one exchange. Exchanges run one after another, so all pending ones share them.
    pub(super) fn scratch(&self, len: usize) -> Arc<Buffer> {
        let mut shared = lock(&self.0.scratch);
        let scratch = shared.upgrade().filter(|scratch| scratch.len() >= len);
        let scratch = scratch.unwrap_or_else(|| Arc::new(self.gpu().unwritten(len)));
        *shared = Arc::downgrade(&scratch);
        scratch
    }

    /// Starts a thread that repeats `look` until the first failure, and then runs `end`.
    fn watch(
        &self,
        name: &str,
        look: impl Fn(&Watched) -> Outcome<()> + Send + 'static,
        end: impl FnOnce() + Send + 'static,
    ) -> Outcome<()> {
        let (watched, (entered, has_entered)) = (self.0.watched.clone(), mpsc::channel());
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Without a GPU of its thread, an abort would open the first one of the host.
            let _ = entered.send(watched.gpu.enter());
            while watched.failure.get().is_none() {
                match look(&watched) {
                    Ok(()) => thread::park_timeout(PAUSE),
                    Err(error) => drop(watched.fail(error)),
                }
            }
            end();
        });
        let thread = thread.map_err(|error| CollectiveError::socket("start a thread", error))?;
        lock(&self.0.threads).push(thread);
        Ok(has_entered.recv().unwrap_or(Ok(()))?)
    }
}

impl Watched {
    /// Makes the watchdogs abort, tells the peers, and returns the first failure.
    fn fail(&self, error: CollectiveError) -> CollectiveError {
        let first = self.failure.get_or_init(|| error);
        let reason = match first {
            CollectiveError::Aborted { reason } => reason.clone(),
            other => other.to_string(),
        };
        lock(&self.cpu_groups).drain(..).for_each(|group| group.abort(&reason));
        first.clone()
    }

    fn in_time(&self, group: &str, since: Instant) -> Outcome<()> {
        if since.elapsed() > self.deadline {
            return Err(CollectiveError::Stalled { group: group.into(), waited: self.deadline });
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        self.forget_finished().is_ok() && lock(&self.unfinished).is_empty()
    }

    /// It holds no lock while it calls the driver.
    fn forget_finished(&self) -> Outcome<()> {
        let first = || lock(&self.unfinished).front().map(|first| first.exchange.clone());
        while let Some(exchange) = first()
            && exchange.has_ended()?
        {
            let mut unfinished = lock(&self.unfinished);
            if unfinished.pop_front_if(|first| Arc::ptr_eq(&first.exchange, &exchange)).is_some() {
                exchange.finish(self.failure.get());
            }
            unfinished.front_mut().into_iter().for_each(|next| next.since = Instant::now());
        }
        Ok(())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let watched = &self.watched;
        if watched.is_idle() {
            // They may be used further.
            lock(&watched.cpu_groups).clear();
        }
        watched.fail(CollectiveError::Aborted { reason: "it left during an exchange".into() });
        let threads = std::mem::take(&mut *lock(&self.threads));
        threads.iter().for_each(|thread| thread.thread().unpark());
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}
