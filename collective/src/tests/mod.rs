//! Helpers for testing whole process groups, with one thread per rank and real sockets.

mod connections;
mod failures;
mod hostile;
mod queue;
mod random_calls;
mod results;
mod scatter;
mod sparse;
mod tls_link;
mod transfers;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank, Secret};

use crate::{CollectiveError, GroupOptions, Listener, ProcessGroup, TcpOptions, Transport};

/// Much longer than any test takes on a busy machine. A test that exceeds it is considered hung.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);
/// The time within which a failure must be detected, allowing for a busy machine.
const FAILURE_DETECTION_LIMIT: Duration = Duration::from_secs(20);

thread_local! {
    /// The transport for groups created by the current test.
    pub(crate) static TRANSPORT: Cell<Transport> = const { Cell::new(Transport::Tcp) };
    static TCP: RefCell<TcpOptions> = RefCell::default();
    /// The simulated host of each rank, as one letter per rank: "aab" puts ranks 0 and 1 on one
    /// host. Ranks beyond the end of the string are on the real host.
    static HOSTS: Cell<&'static str> = const { Cell::new("") };
}

/// Reruns the listed tests over shared memory, and over simulated multi-host layouts that mix
/// shared memory and TCP. The layouts have hosts with one or several ranks, in equal and unequal
/// numbers.
macro_rules! also_over_memory_and_hosts {
    ($($test:ident),* $(,)?) => {
        mod shared_memory {
            $(
                #[test]
                fn $test() {
                    crate::tests::TRANSPORT.set(crate::Transport::Shared);
                    super::$test();
                }
            )*
        }

        mod several_hosts {
            $(
                #[test]
                fn $test() {
                    for hosts in ["aabbccddeeffgghh", "abbbbccccddddddd", "aaabbbccdddddddd"] {
                        crate::tests::TRANSPORT.set(crate::Transport::Auto);
                        crate::tests::HOSTS.set(hosts);
                        super::$test();
                    }
                }
            )*
        }
    };
}
use also_over_memory_and_hosts;

fn group_options(rank: u32, world_size: u32) -> GroupOptions {
    GroupOptions {
        job: "digits".parse().unwrap(),
        group: "world".to_owned(),
        generation: Generation(3),
        rank: Rank(rank),
        world_size,
        secret: Secret::new("correct horse battery staple"),
        connect_timeout: HANG_TIMEOUT,
        protocol: Default::default(),
        transport: TRANSPORT.get(),
        host: HOSTS.get().get(rank as usize..=rank as usize).map(str::to_owned),
    }
}

fn bind_listeners(world_size: u32) -> (Vec<Listener>, Vec<SocketAddr>) {
    let bind = |_| {
        let listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
        listener.with_tcp(TCP.with_borrow(Clone::clone))
    };
    let listeners: Vec<Listener> = (0..world_size).map(bind).collect();
    let peers = listeners.iter().map(Listener::address).collect();
    (listeners, peers)
}

/// Runs one thread per rank; returns the results by rank.
fn run_ranks<R: Send + 'static>(
    world_size: u32,
    body: impl Fn(u32, Listener, Vec<SocketAddr>) -> R + Clone + Send + 'static,
) -> Vec<R> {
    let (listeners, peers) = bind_listeners(world_size);
    let (sender, receiver) = mpsc::channel();

    for (rank, listener) in listeners.into_iter().enumerate() {
        let body = body.clone();
        let sender = sender.clone();
        let peers = peers.clone();
        let transport = TRANSPORT.get();
        let hosts = HOSTS.get();
        let tcp = TCP.with_borrow(Clone::clone);
        thread::spawn(move || {
            TRANSPORT.set(transport);
            HOSTS.set(hosts);
            TCP.set(tcp);
            let result = body(rank as u32, listener, peers);
            // The receiver is gone only if the test has failed.
            let _ = sender.send((rank, result));
        });
    }
    drop(sender);

    let mut results: Vec<Option<R>> = (0..world_size).map(|_| None).collect();
    for _ in 0..world_size {
        match receiver.recv_timeout(HANG_TIMEOUT) {
            Ok((rank, result)) => results[rank] = Some(result),
            Err(error) => {
                let missing_ranks: Vec<usize> =
                    (0..results.len()).filter(|rank| results[*rank].is_none()).collect();
                panic!("ranks {missing_ranks:?} hang or panicked: {error}");
            }
        }
    }

    results.into_iter().flatten().collect()
}

/// Forms a group and runs one thread per rank; returns the results by rank.
pub(crate) fn run_group<R: Send + 'static>(
    world_size: u32,
    body: impl Fn(u32, &mut ProcessGroup) -> R + Clone + Send + 'static,
) -> Vec<R> {
    let all_connected = Arc::new(Barrier::new(world_size as usize));
    run_ranks(world_size, move |rank, listener, peers| {
        let mut communicator = listener.connect(group_options(rank, world_size), &peers).unwrap();
        // Wait until all ranks have connected, so that a failure in a first call cannot disrupt
        // another rank's setup.
        all_connected.wait();
        body(rank, &mut communicator)
    })
}

fn expect_error<R: std::fmt::Debug>(result: Result<R, CollectiveError>) -> CollectiveError {
    result.expect_err("the call fails")
}
