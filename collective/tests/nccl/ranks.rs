//! Ranks as threads, each with a GPU and a CPU group.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock, mpsc};
use std::thread;
use std::time::Duration;

use api_job::{Generation, Rank, Secret};
use collective::nccl::{Exchanges, Nccl};
use collective::{Communicator, Group, GroupOptions, Listener, ProcessGroup, Transport};
use cuda::{Gpu, Libraries};

/// Much longer than any test takes on a busy machine: a test that takes this long hangs.
pub const HANG: Duration = Duration::from_secs(120);

pub static LIBRARIES: LazyLock<&Libraries> =
    LazyLock::new(|| Libraries::open(vec![cuda::testing::stand_ins()]).unwrap());

pub struct Member {
    pub rank: u32,
    pub gpu: Gpu,
    pub cpu: ProcessGroup,
}

impl Member {
    pub fn exchanges(&self, deadline: Duration) -> Exchanges {
        Exchanges::new(&Nccl::open(&LIBRARIES).unwrap(), self.gpu, deadline).unwrap()
    }

    /// One more CPU group of all ranks.
    pub fn another(&mut self, name: &str) -> Box<dyn Communicator> {
        let ranks = (0..self.cpu.world_size()).collect();
        self.cpu.subgroup(&Group { name: name.into(), ranks }).unwrap()
    }
}

/// Runs one thread per rank, and returns the results by rank.
pub fn ranks<R: Send + 'static>(
    world: u32,
    body: impl Fn(Member) -> R + Send + Sync + 'static,
) -> Vec<R> {
    let bind = |_| Listener::bind(Ipv4Addr::LOCALHOST.into()).unwrap();
    let listeners: Vec<Listener> = (0..world).map(bind).collect();
    let peers: Vec<SocketAddr> = listeners.iter().map(Listener::address).collect();
    let body = Arc::new(body);
    let start = |(rank, listener): (u32, Listener)| {
        let (body, peers, (sender, receiver)) = (body.clone(), peers.clone(), mpsc::channel());
        let gpu = Gpu::open(&LIBRARIES, rank).unwrap();
        let options = GroupOptions {
            job: "digits".parse().unwrap(),
            group: "world".to_owned(),
            generation: Generation(3),
            rank: Rank(rank),
            world_size: world,
            secret: Secret::new("correct horse battery staple"),
            connect_timeout: HANG,
            transport: Transport::Tcp,
            host: None,
        };
        thread::spawn(move || {
            let cpu = listener.connect(options, &peers).unwrap();
            let result = cuda::catch(|| body(Member { rank, gpu, cpu })).unwrap();
            drop(sender.send(result));
        });
        receiver
    };
    let started: Vec<_> = (0..world).zip(listeners).map(start).collect();
    started.iter().map(|rank| rank.recv_timeout(HANG).expect("a rank hangs or panicked")).collect()
}
