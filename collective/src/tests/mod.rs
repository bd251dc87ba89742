//! Tests of whole groups, whose ranks are threads that use real sockets: results, failures, hostile
//! peers.

mod connections;
mod failures;
mod hostile;
mod moves;
mod queue;
mod results;
mod scripts;

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank, Secret};

use crate::{CollectiveError, GroupOptions, Listener, ProcessGroup, TcpOptions, Transport};

/// Much longer than any test takes on a busy machine: a test that takes this long hangs.
pub(crate) const HANG: Duration = Duration::from_secs(120);
/// How long "at once" may take on a busy machine.
const QUICK: Duration = Duration::from_secs(20);

thread_local! {
    /// The options for the groups of this test.
    pub(crate) static TRANSPORT: Cell<Transport> = const { Cell::new(Transport::Tcp) };
    static TCP: RefCell<TcpOptions> = RefCell::default();
    /// A letter for the host of each rank; ranks without a letter are on this host.
    static HOSTS: Cell<&'static str> = const { Cell::new("") };
}

/// Repeats tests of this folder over shared memory, and over memory and sockets together: with
/// hosts of one and of several ranks, all equally large or not.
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

fn options(rank: u32, world_size: u32) -> GroupOptions {
    GroupOptions {
        job: "digits".parse().unwrap(),
        group: "world".to_owned(),
        generation: Generation(3),
        rank: Rank(rank),
        world_size,
        secret: Secret::new("correct horse battery staple"),
        connect_timeout: HANG,
        transport: TRANSPORT.get(),
        host: HOSTS.get().get(rank as usize..=rank as usize).map(str::to_owned),
    }
}

fn listeners(world: u32) -> (Vec<Listener>, Vec<SocketAddr>) {
    let bind = |_| {
        let listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
        listener.with_tcp(TCP.with_borrow(Clone::clone))
    };
    let listeners: Vec<Listener> = (0..world).map(bind).collect();
    let peers = listeners.iter().map(Listener::address).collect();
    (listeners, peers)
}

/// Runs one thread per rank; returns the results by rank.
fn in_parallel<R: Send + 'static>(
    world: u32,
    body: impl Fn(u32, Listener, Vec<SocketAddr>) -> R + Clone + Send + 'static,
) -> Vec<R> {
    let (listeners, peers) = listeners(world);
    let (sender, receiver) = mpsc::channel();
    for (rank, listener) in listeners.into_iter().enumerate() {
        let (body, sender, peers) = (body.clone(), sender.clone(), peers.clone());
        let (transport, hosts) = (TRANSPORT.get(), HOSTS.get());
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
    let mut results: Vec<Option<R>> = (0..world).map(|_| None).collect();
    for _ in 0..world {
        match receiver.recv_timeout(HANG) {
            Ok((rank, result)) => results[rank] = Some(result),
            Err(error) => {
                let missing: Vec<usize> =
                    (0..results.len()).filter(|rank| results[*rank].is_none()).collect();
                panic!("ranks {missing:?} hang or panicked: {error}");
            }
        }
    }
    results.into_iter().flatten().collect()
}

/// Forms a group and runs one thread per rank; returns the results by rank.
pub(crate) fn group<R: Send + 'static>(
    world: u32,
    body: impl Fn(u32, &mut ProcessGroup) -> R + Clone + Send + 'static,
) -> Vec<R> {
    let formed = Arc::new(Barrier::new(world as usize));
    in_parallel(world, move |rank, listener, peers| {
        let mut communicator = listener.connect(options(rank, world), &peers).unwrap();
        // If a rank fails in its first call, the others must have formed the group already.
        formed.wait();
        body(rank, &mut communicator)
    })
}

/// The error of a call that must fail.
fn error<R: std::fmt::Debug>(result: Result<R, CollectiveError>) -> CollectiveError {
    result.expect_err("the call fails")
}
