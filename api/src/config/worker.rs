//! The `[worker]` section of cluster.toml.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::notices::NoticesSection;
use crate::Name;
use crate::price::{HostPrice, Market};
use crate::queue::Labels;
use crate::resources::GpuList;
use crate::units::{ByteSize, TimeSpan};

/// The worker of this host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkerSection {
    /// The worker's name. Defaults to the host name.
    pub name: String,
    /// Number of tasks that can run at the same time. 0 means one per CPU core.
    pub slots: u32,
    /// This host's GPUs: a number, or a list such as ["H200:141GiB", "H200:141GiB"]. Detected by
    /// default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuList>,
    /// Labels by which workloads can select this host, such as { zone = "a" }.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The address that ranks on other hosts use to connect to this host. Default: the address from
    /// which this host connects to the first coordinator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_address: Option<IpAddr>,
    /// Turn off encryption between ranks, on a network that you trust. Required if data_address is
    /// not a loopback address and `[tls]` is empty. Ranks always authenticate each other. Must be
    /// the same on all workers.
    pub plaintext_data: bool,
    /// TCP connections between two ranks, 1 to 8. Use several if one does not saturate the network.
    /// Must be the same on all workers.
    pub data_streams: u32,
    /// Whether ranks on one host exchange data through shared memory instead of TCP. Must be the
    /// same on all workers.
    pub shared_memory: bool,
    /// Port on data_address at which workers exchange in-memory checkpoints. Default: any free
    /// port.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub snapshot_port: u16,
    /// Memory for in-memory checkpoints, or "0B" for none and no port. Default: a quarter of the
    /// memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_memory: Option<ByteSize>,
    /// Size of the logs that are kept on disk per task. Older lines are deleted, and the log says
    /// so.
    pub log_bytes: ByteSize,
    /// Time that tasks have to save their state and end when they are asked to stop. Then they are
    /// killed.
    pub stop_timeout: TimeSpan,
    /// Time after which a task that was stopped by SIGSTOP is killed and replaced. "0s" disables
    /// this.
    pub stopped_rank_timeout: TimeSpan,
    /// How this host is paid for: "on-demand" or "spot". `cluster job` shows how long a job ran on
    /// each type.
    pub market: Market,
    /// Hourly price of this host, in any currency as long as all workers use the same. 0 means
    /// unknown.
    pub price_per_hour: f64,
    /// Hourly on-demand price of this host, used to calculate savings. 0 means the same as
    /// `price_per_hour`. Required for a spot host with a price.
    pub on_demand_price_per_hour: f64,
    /// Address at which the worker serves /metrics for Prometheus. If the port is in use, it takes
    /// the next free one. Other hosts need `[tls]` and the token, as for http.listen. Default:
    /// none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_listen: Option<SocketAddr>,
    /// Folder that `cluster packages` has filled. Python packages then come from it alone. Default: the
    /// package index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packages: Option<PathBuf>,
    /// Size of this host's caches of packages, images, models and build layers. Unused entries are
    /// deleted to stay below it. Default: a quarter of their disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_size: Option<ByteSize>,
    /// Size of this host's cache of streamed training data: at least "64MiB", or "0B" for no cache.
    /// Default: a quarter of its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream_cache_size: Option<ByteSize>,
    /// Hosts that Hugging Face models may contact to fetch a URL in a request: names, "*.domain",
    /// networks, or "public" for all public addresses. Link-local addresses are always rejected.
    /// Default: only public addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub media_hosts: Option<Vec<MediaHost>>,
    /// With `cluster roles on --strict`: the only project that this worker serves. Required if the
    /// worker cannot sandbox tasks, for example because it is not root. Default: all projects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// With `--strict`: how much of the worker's disk each project may use. Default: half.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_disk: Option<ByteSize>,
    /// With `--strict`: the size of each project's /dev/shm on this host. Default: a quarter of the memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_shm: Option<ByteSize>,
    /// With `--strict`: how many processes and threads each project may have on this host. Default: half
    /// of what the host allows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project_processes: Option<NonZeroU32>,
    /// With `--strict`: loopback and link-local addresses that all tasks may reach, such as
    /// ["127.0.0.1:5432"]. Port 0 stands for every port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reachable: Vec<SocketAddr>,
    /// How the worker learns that its host will be reclaimed; see docs/guides/spot.md.
    pub notices: NoticesSection,
    /// No effect. The cluster.toml that came with release ffd6ef9 has this key, and a cluster that
    /// was set up from that file must still start.
    #[serde(skip_serializing)]
    pub algorithms: Option<String>,
}

/// An entry of `worker.media_hosts`. `python/cohort/serving/media.py` applies it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct MediaHost(String);

impl TryFrom<String> for MediaHost {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_dns_label = |label: &str| {
            !label.is_empty()
                && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
        };
        let is_host_name = text.strip_prefix("*.").unwrap_or(&text).split('.').all(is_dns_label);

        let (address, prefix_length) = text.split_once('/').unwrap_or((&text, "0"));
        let is_network = address.parse::<IpAddr>().is_ok_and(|address| {
            let bits = if address.is_ipv4() { 32 } else { 128 };
            prefix_length.parse::<u8>().is_ok_and(|prefix_length| prefix_length <= bits)
        });

        if is_host_name || is_network {
            return Ok(Self(text));
        }
        Err(format!(
            "found {text:?}, expected a host without scheme and port, such as \"images.example.com\", \
             \"*.example.com\", \"10.1.0.0/16\" or \"public\""
        ))
    }
}

impl Default for WorkerSection {
    fn default() -> Self {
        Self {
            name: String::new(),
            slots: 0,
            gpus: None,
            labels: Labels::new(),
            data_address: None,
            plaintext_data: false,
            data_streams: 1,
            shared_memory: true,
            snapshot_port: 0,
            snapshot_memory: None,
            log_bytes: ByteSize(16 << 20),
            stop_timeout: TimeSpan::seconds(60),
            stopped_rank_timeout: TimeSpan::seconds(2),
            market: Market::OnDemand,
            price_per_hour: 0.0,
            on_demand_price_per_hour: 0.0,
            metrics_listen: None,
            packages: None,
            cache_size: None,
            stream_cache_size: None,
            media_hosts: None,
            project: None,
            project_disk: None,
            project_shm: None,
            project_processes: None,
            reachable: Vec::new(),
            notices: NoticesSection::default(),
            algorithms: None,
        }
    }
}

impl WorkerSection {
    /// Returns `data_address`, or 127.0.0.1 if it is not set.
    pub fn data_ip(&self) -> IpAddr {
        self.data_address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    /// Returns the environment variable that passes `media_hosts` to model servers, if the setting
    /// is present.
    pub fn media_hosts_variable(&self) -> Option<(String, String)> {
        let hosts = Vec::from_iter(self.media_hosts.as_ref()?.iter().map(|host| host.0.as_str()));
        Some(("COHORT_MEDIA_HOSTS".into(), hosts.join(",")))
    }

    /// Returns the market and the prices that the worker reports to the coordinator.
    pub fn host_price(&self) -> HostPrice {
        let if_known = |price: f64| (price > 0.0).then_some(price);
        let price = self.price_per_hour;
        let on_demand = self.on_demand_price_per_hour;
        HostPrice { market: self.market, price: if_known(price), on_demand: if_known(on_demand) }
    }

    /// Returns an error message if the prices are invalid.
    pub(super) fn price_validation_error(&self) -> Option<String> {
        let price = self.price_per_hour;
        let on_demand = self.on_demand_price_per_hour;
        let is_valid_price = |price: f64| price.is_finite() && price >= 0.0;
        for (key, price) in [("price_per_hour", price), ("on_demand_price_per_hour", on_demand)] {
            if !is_valid_price(price) {
                return Some(format!(
                    "worker.{key} = {price}: expected an amount such as 0.35, or 0 if it is not known"
                ));
            }
        }

        if on_demand > 0.0 && price == 0.0 {
            return Some(format!(
                "worker.on_demand_price_per_hour = {on_demand} is set, but worker.price_per_hour is \
                 not: set both or neither"
            ));
        }

        if self.market == Market::Spot && price > 0.0 && on_demand == 0.0 {
            return Some(format!(
                "worker.market = \"spot\" and worker.price_per_hour = {price}, but \
                 worker.on_demand_price_per_hour is not set: set both or neither"
            ));
        }
        None
    }
}
