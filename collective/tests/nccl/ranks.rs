//! Runs test ranks as threads, each with a mock GPU and a CPU process group.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank, Secret};
use collective::nccl::{Exchanges, Nccl};
use collective::{
    Communicator, GroupOptions, Listener, ProcessGroup, Protocol, SubgroupSpec, Transport,
};
use cuda::{Gpu, Libraries};

/// Much longer than any test takes on a busy machine. A test that exceeds it is considered hung.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(120);

pub static LIBRARIES: LazyLock<&Libraries> =
    LazyLock::new(|| Libraries::open(vec![cuda::testing::mock_library_dir()]).unwrap());

pub struct TestRank {
    pub rank: u32,
    pub gpu: Gpu,
    pub cpu_group: ProcessGroup,
}

impl TestRank {
    pub fn open_nccl(&self, timeout: Duration) -> Exchanges {
        Exchanges::new(&Nccl::open(&LIBRARIES).unwrap(), self.gpu, timeout).unwrap()
    }

    /// Creates an additional CPU group that contains all ranks.
    pub fn new_cpu_group(&mut self, name: &str) -> Box<dyn Communicator> {
        let ranks = (0..self.cpu_group.world_size()).collect();
        self.cpu_group.subgroup(&SubgroupSpec { name: name.into(), ranks }).unwrap()
    }
}

/// Runs one thread per rank, and returns the results by rank.
pub fn run_ranks<R: Send + 'static>(
    world_size: u32,
    body: impl Fn(TestRank) -> R + Send + Sync + 'static,
) -> Vec<R> {
    run_ranks_on_hosts(&vec![0; world_size as usize], Protocol::Hierarchical, body)
}

/// Works like [`run_ranks`], with each rank on the given host.
pub fn run_ranks_on_hosts<R: Send + 'static>(
    host_ids: &[u32],
    protocol: Protocol,
    body: impl Fn(TestRank) -> R + Send + Sync + 'static,
) -> Vec<R> {
    let world_size = host_ids.len() as u32;
    let bind = |_| Listener::bind(Ipv4Addr::LOCALHOST.into()).unwrap();
    let listeners: Vec<Listener> = (0..world_size).map(bind).collect();
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();
    let body = Arc::new(body);

    let spawn_rank = |(rank, listener): (u32, Listener)| {
        let body = body.clone();
        let peers = peers.clone();
        let (sender, receiver) = mpsc::channel();
        let gpu = Gpu::open(&LIBRARIES, rank).unwrap();
        let options = GroupOptions {
            job: "digits".parse().unwrap(),
            group: "world".to_owned(),
            generation: Generation(3),
            rank: Rank(rank),
            world_size,
            secret: Secret::new("correct horse battery staple"),
            connect_timeout: HANG_TIMEOUT,
            transport: Transport::Tcp,
            host: Some(format!("host {}", host_ids[rank as usize])),
            protocol,
        };

        thread::spawn(move || {
            let cpu_group = listener.connect(options, &peers).unwrap();
            let result = cuda::catch(|| body(TestRank { rank, gpu, cpu_group })).unwrap();
            drop(sender.send(result));
        });
        receiver
    };

    let receivers: Vec<_> = (0..world_size).zip(listeners).map(spawn_rank).collect();
    receivers
        .iter()
        .map(|receiver| receiver.recv_timeout(HANG_TIMEOUT).expect("a rank hangs or panicked"))
        .collect()
}
