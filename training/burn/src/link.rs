//! A rank's connection to its worker, with the protocol of `api/src/protocol/session/rank.rs`.
//!
//! A user's binary outlives upgrades of the cluster, so it reads only the fields that it needs, and
//! ignores unknown orders. A thread reads the orders, so that they can interrupt a blocked rank.

use std::fs::OpenOptions;
use std::io::{self, BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{env, process, thread};

use api_job::{Generation, Rank, Secret};
use collective::{AbortHandle, FlightRecorder};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, Result};

const SOCKET_VARIABLE: &str = "COHORT_RANK_SOCKET";
const EXIT_ORPHANED: i32 = 10;
/// After this long between two steps, a rank reports that it is busy, so as not to seem hung.
const BUSY_AFTER: Duration = Duration::from_millis(250);

/// Opens a connection for the purpose `hello`. Returns `None` outside a cluster.
pub(crate) fn connect(hello: &str) -> Result<Option<UnixStream>> {
    let Some(path) = env::var_os(SOCKET_VARIABLE).filter(|path| !path.is_empty()) else {
        return Ok(None);
    };
    connect_to(Path::new(&path), hello).map(Some).map_err(|error| {
        let path = path.display();
        Error::retryable(format!("cannot reach the worker at {path} ({SOCKET_VARIABLE}): {error}"))
    })
}

fn connect_to(path: &Path, hello: &str) -> io::Result<UnixStream> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    // A socket address holds only 108 bytes, so the path goes through the folder's descriptor.
    let folder = OpenOptions::new().read(true).custom_flags(nix::libc::O_PATH).open(folder)?;
    let short_path = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string()).join(name);

    let mut socket = UnixStream::connect(short_path)?;
    socket.write_all(format!("{}\n", json!({ "hello": hello })).as_bytes())?;
    Ok(socket)
}

/// This process's place in one *generation*, which is one formation of the group of ranks.
#[derive(Clone, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    pub(crate) world_size: u32,
    pub(crate) secret: Secret,
    pub(crate) restore: Option<CommittedCheckpoint>,
}

#[derive(Clone, Copy, Deserialize)]
pub(crate) struct CommittedCheckpoint {
    pub(crate) step: u64,
}

#[derive(Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case")]
enum Order {
    Refused {
        reason: String,
    },
    Regroup(Assignment),
    Peers {
        generation: Generation,
        addresses: Vec<SocketAddr>,
    },
    Pause {},
    Stop {
        #[serde(default)]
        with_model: bool,
    },
    Flight {
        request: u64,
        entries: usize,
    },
    Stacks {},
    #[serde(other)]
    Other,
}

/// The orders that take effect between two steps.
#[derive(Clone, Copy, Default, serde::Serialize, Deserialize)]
pub(crate) struct PendingOrders {
    pub(crate) pause: bool,
    pub(crate) stop: bool,
    /// Stop, but write the model as if training were complete.
    pub(crate) finish: bool,
}

/// What the training thread shares with the thread that reads orders.
#[derive(Default)]
pub(crate) struct LinkState {
    /// The latest assignment. A spare has none.
    pub(crate) assignment: Option<Assignment>,
    pub(crate) peers: Option<Vec<SocketAddr>>,
    pub(crate) orders: PendingOrders,
    /// The generation that reports belong to.
    pub(crate) generation: Generation,
    pub(crate) abort: Option<AbortHandle>,
    pub(crate) recorder: Option<FlightRecorder>,
    pub(crate) in_user_code_since: Option<Instant>,
    /// Whether training is over, so that losing the worker is no longer an error.
    pub(crate) is_released: bool,
}

impl LinkState {
    pub(crate) fn assigned_generation(&self) -> Option<Generation> {
        self.assignment.as_ref().map(|assignment| assignment.generation)
    }
}

/// Outside a cluster, a link receives no orders and discards reports.
#[derive(Default)]
pub(crate) struct WorkerLink {
    socket: Option<Mutex<UnixStream>>,
    state: Mutex<LinkState>,
    changed: Condvar,
}

impl WorkerLink {
    pub(crate) fn open() -> Result<Arc<Self>> {
        let Some(socket) = connect("rank")? else {
            return Self::alone("they were not started by `cluster run`");
        };
        let socket_error =
            |error: io::Error| Error::retryable(format!("the worker assigned no rank: {error}"));

        let mut reader = BufReader::new(socket.try_clone().map_err(socket_error)?);
        let mut line = String::new();
        reader.read_line(&mut line).map_err(socket_error)?;
        let order: Order = serde_json::from_str(&line).map_err(|it| socket_error(it.into()))?;
        if let Order::Refused { reason } = &order {
            return Self::alone(reason);
        }

        socket.set_read_timeout(Some(BUSY_AFTER)).map_err(socket_error)?;
        let link = Arc::new(Self { socket: Some(Mutex::new(socket)), ..Self::default() });
        if let Order::Regroup(assignment) = &order {
            link.state().generation = assignment.generation;
        }
        link.handle_order(order);

        let thread_link = Arc::clone(&link);
        thread::Builder::new()
            .name("cohort-orders".into())
            .spawn(move || thread_link.read_orders(reader))
            .map_err(socket_error)?;
        Ok(link)
    }

    /// Creates a link without a worker, unless several processes would each train on their own.
    fn alone(reason: &str) -> Result<Arc<Self>> {
        match env::var("WORLD_SIZE").ok().and_then(|size| size.parse::<u32>().ok()) {
            Some(size @ 2..) => Err(Error::usage(format!(
                "WORLD_SIZE is {size}, but the processes cannot train together: {reason}"
            ))),
            _ => Ok(Arc::default()),
        }
    }

    pub(crate) fn has_worker(&self) -> bool {
        self.socket.is_some()
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until `poll` returns a value. It runs again after each order.
    pub(crate) fn wait_for<T>(&self, mut poll: impl FnMut(&mut LinkState) -> Option<T>) -> T {
        let mut state = self.state();
        loop {
            if let Some(value) = poll(&mut state) {
                return value;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns whether the next generation is assigned within `timeout`.
    pub(crate) fn regroups_within(&self, timeout: Duration) -> bool {
        let result = self.changed.wait_timeout_while(self.state(), timeout, |state| {
            state.assigned_generation() == Some(state.generation)
        });
        result.is_ok_and(|(_state, wait)| !wait.timed_out())
    }

    /// Waits for the next generation or an order to stop, and returns whether it was the former.
    pub(crate) fn regroups_before_stop(&self) -> bool {
        self.wait_for(|state| {
            let is_regrouping = state.assigned_generation() != Some(state.generation);
            (is_regrouping || state.orders.stop || state.orders.finish).then_some(is_regrouping)
        })
    }

    /// Sends a report. `fields` is a JSON object.
    pub(crate) fn report(&self, kind: &str, mut fields: Value) {
        let Some(socket) = &self.socket else { return };
        fields["report"] = kind.into();
        let generation = self.state().generation;
        let line = format!("{}\n", json!({ "generation": generation, "report": fields }));

        // If the worker is gone, the reading thread ends the process.
        let _ = socket.lock().unwrap_or_else(PoisonError::into_inner).write_all(line.as_bytes());
    }

    pub(crate) fn report_flight_log(&self, request: u64, entries: usize) {
        let log = self.state().recorder.as_ref().map(|recorder| recorder.snapshot_recent(entries));
        self.report("flight", json!({ "request": request, "log": log }));
    }

    fn read_orders(&self, mut reader: BufReader<UnixStream>) {
        let mut line = Vec::new();
        let problem = loop {
            match reader.read_until(b'\n', &mut line) {
                Ok(0) => break "it was closed".to_owned(),
                Ok(_) => match serde_json::from_slice(&std::mem::take(&mut line)) {
                    Ok(order) => self.handle_order(order),
                    Err(error) => break error.to_string(),
                },
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.report_if_busy(),
                Err(error) => break error.to_string(),
            }
        };

        if !self.state().is_released {
            // `eprintln!` would panic, because the worker held the other end of standard error.
            let _ = writeln!(io::stderr(), "error: lost the connection to the worker: {problem}");
            process::exit(EXIT_ORPHANED);
        }
    }

    fn report_if_busy(&self) {
        let since = self.state().in_user_code_since.take_if(|since| since.elapsed() >= BUSY_AFTER);
        if since.is_some() {
            self.report("busy", json!({ "what": "the program's code between two steps" }));
        }
    }

    fn handle_order(&self, order: Order) {
        match order {
            Order::Regroup(assignment) => {
                let mut state = self.state();
                if Some(assignment.generation) > state.assigned_generation() {
                    state.assignment = Some(assignment);
                    state.peers = None;
                    state.orders = PendingOrders::default();
                    if let Some(abort) = state.abort.take() {
                        abort.abort("the ranks regroup");
                    }
                }
            }
            Order::Peers { generation, addresses } => {
                let mut state = self.state();
                if Some(generation) == state.assigned_generation() {
                    state.peers = Some(addresses);
                }
            }
            Order::Pause {} => self.state().orders.pause = true,
            Order::Stop { with_model: true } => self.state().orders.finish = true,
            Order::Stop { with_model: false } => self.state().orders.stop = true,
            Order::Flight { request, entries } => self.report_flight_log(request, entries),
            Order::Stacks {} => {
                let reason = "cohort-burn does not record stacks";
                self.report("stacks", json!({ "threads": [], "absent": reason }));
            }
            Order::Refused { .. } | Order::Other => {}
        }
        self.changed.notify_all();
    }
}
