//! Test helper that runs a group of ranks as threads of one process.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use api::{Generation, Rank, Secret};
use collective::{GroupOptions, Listener, ProcessGroup};

/// Runs `work` once per rank over real sockets, and returns the results in rank order.
pub fn run_ranks<T: Send>(count: u32, work: impl Fn(Rank, ProcessGroup) -> T + Sync) -> Vec<T> {
    let listen = |_| Listener::bind(Ipv4Addr::LOCALHOST.into()).expect("a port");
    let listeners: Vec<Listener> = (0..count).map(listen).collect();
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();
    let peers = &peers;
    let work = &work;

    std::thread::scope(|scope| {
        let start = |(rank, listener): (Rank, Listener)| {
            let options = GroupOptions {
                job: "a".parse().expect("a name"),
                group: "data".into(),
                generation: Generation(1),
                rank,
                world_size: count,
                secret: Secret::new("of the test"),
                connect_timeout: Duration::from_secs(60),
                protocol: Default::default(),
                transport: Default::default(),
                host: None,
            };
            scope.spawn(move || work(rank, listener.connect(options, peers).expect("connects")))
        };

        let ranks: Vec<_> = (0..).map(Rank).zip(listeners).map(start).collect();
        ranks.into_iter().map(|rank| rank.join().expect("no panic")).collect()
    })
}
