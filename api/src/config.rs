//! cluster.toml: all settings of every role. The file in the repository has every key with its default
//! and the description that is given here. A test compares the keys and the defaults.

mod store;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use self::store::{EncryptionSection, S3Section, StoreSection};
use crate::address::Address;
use crate::document::{self, DocumentError};
use crate::ids::{NodeId, Secret};
use crate::price::{HostPrice, Market};
use crate::protocol::data_plane::STREAMS_MAX;
use crate::resources::{GpuList, InstanceSize};
use crate::retired::Retired;
use crate::units::{ByteSize, Span};

/// The whole file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterConfig {
    /// The cluster and its files.
    pub cluster: ClusterSection,
    /// The coordinators.
    pub coordinator: CoordinatorSection,
    /// The worker of this host.
    pub worker: WorkerSection,
    /// The object store for checkpoints, models and logs.
    pub store: StoreSection,
    /// Certificates. Without them, the program listens on loopback addresses only.
    pub tls: TlsSection,
    /// Servers of models: `cluster serve` and the replicas of endpoints.
    pub serve: ServeSection,
    /// The HTTP port of every coordinator. It forwards /endpoints/NAME/invocations to the
    /// endpoint's replicas.
    pub http: HttpSection,
    /// The feature store.
    pub features: FeaturesSection,
    /// Further instance types for SageMaker's API, or other sizes for its own. The same on all coordinators.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instance_types: BTreeMap<String, InstanceSize>,
}

/// The cluster and its files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Name of the cluster. Workers and coordinators with another name are refused.
    pub id: String,
    /// Folder on this host for the Raft log, certificates, logs and data copies.
    pub dir: PathBuf,
    /// File with the token that workers and clients must show. `cluster certs` creates one.
    pub token_file: PathBuf,
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self { id: "cohort".into(), dir: ".cohort".into(), token_file: ".cohort/token".into() }
    }
}

/// The coordinators.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CoordinatorSection {
    /// Id of this coordinator in `members`. If its folder was lost, never use the id again.
    pub node: NodeId,
    /// All coordinators with id and address: one, three or five. The address is an IP address or a DNS name, with a
    /// port.
    pub members: Vec<Member>,
    /// Time without a heartbeat from the leader after which the others elect a new one.
    pub election_timeout: Span,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Span,
    /// Time without a message from a worker after which its tasks count as lost.
    pub worker_lease: Span,
    /// Time that a new leader waits for workers to connect before it counts them as lost.
    pub grace_period: Span,
    /// Number of log entries after which a snapshot replaces the older ones.
    pub snapshot_entries: u64,
    /// Time after which jobs and endpoints that have ended are deleted with their checkpoints and
    /// logs, such as "90d". Models are kept. "0s": never; delete them with `cluster delete`.
    pub retention: Span,
    /// Time after which the records of what has ended move from the coordinators' log to the store. They move sooner if
    /// there are thousands. Commands find them as before.
    pub archive_after: Span,
}

/// One coordinator's id and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its id, never 0.
    pub node: NodeId,
    /// Where it listens for clients, workers and the other coordinators: an IP address or a DNS name, with a port.
    pub address: Address,
}

/// A loopback address.
const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

impl CoordinatorSection {
    /// The addresses of all coordinators.
    pub fn addresses(&self) -> Vec<Address> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }
}

impl Default for CoordinatorSection {
    fn default() -> Self {
        Self {
            node: NodeId(1),
            members: vec![Member { node: NodeId(1), address: loopback(7070).into() }],
            election_timeout: Span::seconds(1),
            heartbeat_interval: Span::millis(100),
            worker_lease: Span::millis(2_500),
            grace_period: Span::seconds(10),
            snapshot_entries: 10_000,
            retention: Span::seconds(0),
            archive_after: Span::seconds(300),
        }
    }
}

impl CoordinatorSection {
    /// Checks the values of this section.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |message: String| Err(ConfigError::Disagreement(message));
        let mut nodes: Vec<NodeId> = self.members.iter().map(|m| m.node).collect();
        nodes.sort();
        nodes.dedup();
        if nodes.len() != self.members.len() || nodes.first() == Some(&NodeId(0)) {
            return fail("coordinator.members: every id must be different and not 0".into());
        }
        if !nodes.contains(&self.node) {
            let node = self.node.0;
            return fail(format!("coordinator.node = {node} is missing in coordinator.members"));
        }
        if nodes.len().is_multiple_of(2) {
            return fail(format!(
                "coordinator.members has {} entries: expected an odd number, because one more \
                 coordinator would not protect against more failures",
                nodes.len()
            ));
        }
        let heartbeat = self.heartbeat_interval;
        if heartbeat.0.is_zero() || heartbeat.0.saturating_mul(4) > self.election_timeout.0 {
            return fail(format!(
                "coordinator.heartbeat_interval = {heartbeat} must be more than 0 and at most a \
                 quarter of coordinator.election_timeout = {}",
                self.election_timeout
            ));
        }
        if self.snapshot_entries < SNAPSHOT_ENTRIES_MIN {
            return fail(format!(
                "coordinator.snapshot_entries = {}: expected at least {SNAPSHOT_ENTRIES_MIN}",
                self.snapshot_entries
            ));
        }
        Ok(())
    }
}

/// Smallest `coordinator.snapshot_entries`.
const SNAPSHOT_ENTRIES_MIN: u64 = 2;

/// The worker of this host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WorkerSection {
    /// Name of the worker; empty: the name of the host.
    pub name: String,
    /// Number of tasks that can run at the same time; 0: one per processor core.
    pub slots: u32,
    /// GPUs of this host: a number, or a list such as ["H200:141GiB", "H200:141GiB"]. Without this
    /// line, they are detected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<GpuList>,
    /// Address of this host at which ranks on other hosts reach its ranks. Default: the address from
    /// which this host connects to the first coordinator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_address: Option<IpAddr>,
    /// Turn off the encryption between ranks, on a network that you trust. Required if data_address
    /// is not a loopback address and `[tls]` is empty. Ranks always authenticate each other. The
    /// same on all workers.
    pub plaintext_data: bool,
    /// TCP connections between two ranks, 1 to 8. Use more than one if a single connection does not
    /// use the full network. The same on all workers.
    pub data_streams: u32,
    /// Whether ranks on one host exchange data through shared memory; false: through TCP. The same
    /// on all workers.
    pub shared_memory: bool,
    /// Size of the logs that are kept on disk per task. Older lines are deleted, and the log says
    /// so.
    pub log_bytes: ByteSize,
    /// Time that tasks have to save their state and end when they are asked to stop. Then they are
    /// killed.
    pub stop_timeout: Span,
    /// Time after which a task that was stopped by a signal (SIGSTOP) is killed and replaced; "0s":
    /// never.
    pub stopped_rank_timeout: Span,
    /// How this host is paid for: "on-demand" or "spot". `cluster job` shows the time on each.
    pub market: Market,
    /// Price of this host per hour, in any currency that is the same on all workers; 0: unknown.
    pub price_per_hour: f64,
    /// Price of the same host per hour on demand, to calculate the savings; 0: the same price.
    /// Required for a spot host with a price.
    pub on_demand_price_per_hour: f64,
    /// Address at which the worker answers /metrics for Prometheus. If the port is in use, it takes the
    /// next free one. Other hosts need `[tls]` and the token, as for http.listen. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics_listen: Option<SocketAddr>,
    /// How the worker learns that its host will be taken back; see docs/guides/spot.md.
    pub notices: NoticesSection,
    /// No effect; see [`crate::retired`].
    #[serde(skip_serializing)]
    pub algorithms: Retired,
}

impl Default for WorkerSection {
    fn default() -> Self {
        Self {
            name: String::new(),
            slots: 0,
            gpus: None,
            data_address: None,
            plaintext_data: false,
            data_streams: 1,
            shared_memory: true,
            log_bytes: ByteSize(16 << 20),
            stop_timeout: Span::seconds(60),
            stopped_rank_timeout: Span::seconds(2),
            market: Market::OnDemand,
            price_per_hour: 0.0,
            on_demand_price_per_hour: 0.0,
            metrics_listen: None,
            notices: NoticesSection::default(),
            algorithms: Retired,
        }
    }
}

impl WorkerSection {
    /// `data_address`, or 127.0.0.1 if it is not set.
    pub fn address(&self) -> IpAddr {
        self.data_address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    /// The market and the prices that the worker reports to the coordinator.
    pub fn host_price(&self) -> HostPrice {
        let known = |price: f64| (price > 0.0).then_some(price);
        let (price, on_demand) = (self.price_per_hour, self.on_demand_price_per_hour);
        HostPrice { market: self.market, price: known(price), on_demand: known(on_demand) }
    }

    /// A mistake in the prices.
    fn price_mistake(&self) -> Option<String> {
        let (price, on_demand) = (self.price_per_hour, self.on_demand_price_per_hour);
        let is_amount = |price: f64| price.is_finite() && price >= 0.0;
        for (key, price) in [("price_per_hour", price), ("on_demand_price_per_hour", on_demand)] {
            if !is_amount(price) {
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

/// How the worker learns that its host will be taken back; see docs/guides/spot.md.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NoticesSection {
    /// Where to look for notices: any of "aws", "gcp", "azure" and "file". SIGTERM always counts as
    /// a notice.
    pub sources: Vec<NoticeSource>,
    /// For the source "file": the worker leaves when this file appears. The file may be empty or
    /// contain JSON, such as {"deadline_seconds": 120, "reason": "maintenance"}.
    pub file: PathBuf,
    /// Metadata server to ask, such as "http://127.0.0.1:8099"; empty: the provider's own.
    pub endpoint: String,
    /// Time between two looks.
    pub interval: Span,
    /// Whether the worker leaves after a rebalance recommendation from AWS; false: it only gets no
    /// new tasks.
    pub act_on_rebalance: bool,
}

/// Where to learn that the host will be taken back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NoticeSource {
    /// Amazon EC2: spot interruptions and rebalance recommendations.
    Aws,
    /// Google Compute Engine: preemption and host maintenance.
    Gcp,
    /// Azure: scheduled events.
    Azure,
    /// A file on the host.
    File,
}

impl Default for NoticesSection {
    fn default() -> Self {
        Self {
            sources: Vec::new(),
            file: PathBuf::new(),
            endpoint: String::new(),
            interval: Span::seconds(1),
            act_on_rebalance: false,
        }
    }
}

impl NoticesSection {
    /// A mistake in this section.
    fn mistake(&self) -> Option<String> {
        let asks_file = self.sources.contains(&NoticeSource::File);
        let has_file = !self.file.as_os_str().is_empty();
        let clouds = self.sources.iter().filter(|source| **source != NoticeSource::File).count();
        if asks_file && !has_file {
            Some(
                "worker.notices.sources contains \"file\", but worker.notices.file is empty: set it \
                 to the path of the file"
                    .into(),
            )
        } else if has_file && !asks_file {
            Some(format!(
                "worker.notices.file = \"{}\" is set, but worker.notices.sources does not contain \
                 \"file\": add it, or remove worker.notices.file",
                self.file.display()
            ))
        } else if !self.endpoint.is_empty() && clouds == 0 {
            Some(format!(
                "worker.notices.endpoint = \"{}\" is set, but worker.notices.sources contains none of \
                 \"aws\", \"gcp\" and \"azure\": add one, or remove worker.notices.endpoint",
                self.endpoint
            ))
        } else if !self.endpoint.is_empty() && !self.endpoint.starts_with("http://") {
            Some(format!(
                "worker.notices.endpoint = \"{}\": expected http://HOST or http://HOST:PORT, because \
                 metadata servers do not use TLS",
                self.endpoint
            ))
        } else if self.interval < NOTICE_INTERVAL_MIN {
            Some(format!(
                "worker.notices.interval = {}: expected at least {NOTICE_INTERVAL_MIN}, because \
                 metadata servers refuse too many requests",
                self.interval
            ))
        } else {
            None
        }
    }
}

/// Shortest time between two requests to a metadata server.
const NOTICE_INTERVAL_MIN: Span = Span::millis(10);

/// Certificates. Without them, the program listens on loopback addresses only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Certificate of the cluster's authority, as PEM file; empty: no TLS.
    pub ca: PathBuf,
    /// Certificate of this host, as PEM file.
    pub certificate: PathBuf,
    /// Private key of this host, as PEM file.
    pub key: PathBuf,
}

impl TlsSection {
    /// Whether certificates are configured.
    pub fn is_enabled(&self) -> bool {
        !self.ca.as_os_str().is_empty()
    }

    /// A key that is set and one that is not, if only some of them are set.
    fn half(&self) -> Option<(&'static str, &'static str)> {
        let keys =
            [("tls.ca", &self.ca), ("tls.certificate", &self.certificate), ("tls.key", &self.key)];
        let find = |empty| keys.iter().find(|(_, path)| path.as_os_str().is_empty() == empty);
        Some((find(false)?.0, find(true)?.0))
    }
}

/// Servers of models: `cluster serve` and the replicas of endpoints.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServeSection {
    /// Address of `cluster serve`.
    pub listen: SocketAddr,
    /// Largest number of requests that are computed together.
    pub batch_max: u32,
    /// Longest time that a request waits for others to be computed together.
    pub batch_wait: Span,
    /// Largest number of waiting requests. Further ones are answered with 503.
    pub queue_max: u32,
    /// Largest body of a request.
    pub body_max: ByteSize,
    /// Largest size of all bodies in memory. Further ones are answered with 503.
    pub queue_bytes: ByteSize,
    /// Time that running requests have to finish when the server stops.
    pub drain_timeout: Span,
    /// Number of threads that compute; 0: one per processor core.
    pub threads: u32,
}

impl Default for ServeSection {
    fn default() -> Self {
        Self {
            listen: loopback(8080),
            batch_max: 32,
            batch_wait: Span::millis(2),
            queue_max: 256,
            body_max: ByteSize(8 << 20),
            queue_bytes: ByteSize(256 << 20),
            drain_timeout: Span::seconds(10),
            threads: 0,
        }
    }
}

/// The HTTP port of every coordinator. It forwards /endpoints/NAME/invocations to the endpoint's
/// replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpSection {
    /// Address; port 0: any free port. Other hosts can only connect if `[tls]` is set, and their
    /// clients must send the cluster's token: `Authorization: Bearer TOKEN`.
    pub listen: SocketAddr,
    /// Longest time that a request waits for a free replica. Then it is answered with 503.
    pub wait: Span,
    /// More names under which browsers may open the console, such as that of a proxy. IP addresses, `localhost` and the
    /// hosts of the coordinators are always accepted.
    pub hosts: Vec<String>,
    /// Port at which browsers reach notebooks and labeling jobs, on the address of `listen`; 0: the port of `listen`
    /// plus 5. If it is taken, a free one is used.
    pub apps_port: u16,
    /// The address under which a proxy offers that port, such as `https://apps.example.org`; empty: there is no proxy.
    pub apps_url: String,
}

impl HttpSection {
    /// A mistake in this section.
    fn mistake(&self) -> Option<String> {
        let url = self.apps_url.trim_end_matches('/');
        let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        let is_legal = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let is_origin = host.is_some_and(|host| host.chars().all(is_legal));
        (!self.apps_url.is_empty() && !is_origin).then(|| {
            format!(
                "http.apps_url = {:?}: expected an address without a path, such as \"https://apps.example.org\"",
                self.apps_url
            )
        })
    }
}

impl Default for HttpSection {
    fn default() -> Self {
        let (hosts, apps_port, apps_url) = Default::default();
        Self { listen: loopback(7080), wait: Span::seconds(30), hosts, apps_port, apps_url }
    }
}

/// The feature store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FeaturesSection {
    /// A server of Valkey or Redis as the online store; without this line: a database on the leader's disk. The same on
    /// all coordinators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub valkey: Option<Secret>,
}

/// An invalid cluster.toml.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read as a configuration.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// A value is not allowed, or does not fit another one.
    #[error("{0}")]
    Disagreement(String),
}

impl ClusterConfig {
    /// Reads and checks a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = document::read_text(path)?;
        let config: Self = document::parse(&text, &path.display().to_string())?;
        config.validate()?;
        Ok(config)
    }

    /// The text of a file with these settings.
    pub fn to_toml(&self) -> Result<String, String> {
        toml::to_string(self).map_err(|error| error.to_string())
    }

    /// Checks all values.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |message: String| Err(ConfigError::Disagreement(message));
        self.coordinator.validate()?;
        if self.serve.body_max > self.serve.queue_bytes {
            return fail(format!(
                "serve.body_max = {} must not be more than serve.queue_bytes = {}",
                self.serve.body_max, self.serve.queue_bytes
            ));
        }
        let EncryptionSection { key_file, key_command } = &self.store.encryption;
        if !key_file.as_os_str().is_empty() && !key_command.is_empty() {
            return fail(format!(
                "store.encryption.key_file = `{}` and store.encryption.key_command = `{}` are both \
                 set: remove one of them",
                key_file.display(),
                key_command[0]
            ));
        }
        if let Some((given, missing)) = self.tls.half() {
            return fail(format!(
                "{given} is set, but {missing} is not: TLS needs tls.ca, tls.certificate and tls.key"
            ));
        }
        for member in &self.coordinator.members {
            // Names are looked up when a coordinator begins to listen.
            if let Some(ip) = member.address.ip() {
                self.check_listener("coordinator.members", ip)?;
            }
        }
        self.check_listener("http.listen", self.http.listen.ip())?;
        let worker = &self.worker;
        if let Some(listen) = worker.metrics_listen {
            self.check_listener("worker.metrics_listen", listen.ip())?;
        }
        let mistake = worker.notices.mistake().or_else(|| worker.price_mistake());
        if let Some(mistake) = mistake.or_else(|| self.http.mistake()) {
            return fail(mistake);
        }
        self.check_data_plane()
    }

    /// Data between hosts must be encrypted, unless the user turns this off.
    fn check_data_plane(&self) -> Result<(), ConfigError> {
        let worker = &self.worker;
        let plaintext = worker.plaintext_data || self.tls.is_enabled();
        let message = if !worker.address().is_loopback() && !plaintext {
            format!(
                "worker.data_address = {} is not a loopback address and [tls] is empty: set tls.ca, \
                 tls.certificate and tls.key (`cluster certs` creates them), or \
                 worker.plaintext_data = true on a network that you trust",
                worker.address()
            )
        } else if !(1..=STREAMS_MAX).contains(&worker.data_streams) {
            format!("worker.data_streams = {}: expected 1 to {STREAMS_MAX}", worker.data_streams)
        } else {
            return Ok(());
        };
        Err(ConfigError::Disagreement(message))
    }

    /// Refuses an address that other hosts can reach if there are no certificates.
    pub fn check_listener(&self, key: &str, address: IpAddr) -> Result<(), ConfigError> {
        if address.is_loopback() || self.tls.is_enabled() {
            return Ok(());
        }
        Err(ConfigError::Disagreement(format!(
            "{key}: {address} is not a loopback address and [tls] is empty: set tls.ca, \
             tls.certificate and tls.key (`cluster certs` creates them), or listen on 127.0.0.1"
        )))
    }

    /// This coordinator's own address.
    pub fn own_address(&self) -> Option<&Address> {
        let own = |m: &&Member| m.node == self.coordinator.node;
        self.coordinator.members.iter().find(own).map(|m| &m.address)
    }

    /// The URI of the store, or its default.
    pub fn store_uri(&self) -> String {
        if !self.store.uri.is_empty() {
            return self.store.uri.clone();
        }
        let folder = self.cluster.dir.join("store");
        format!("file://{}", std::path::absolute(&folder).unwrap_or(folder).display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_file_parses_to_the_defaults() {
        let text = include_str!("../cluster.toml");
        let shipped: ClusterConfig = document::parse(text, "cluster.toml").expect("parses");
        assert_eq!(shipped, ClusterConfig::default());
        // Every key is present, so that the file documents all of them.
        let given: toml::Table = text.parse().expect("a table");
        let all = toml::Table::try_from(ClusterConfig::default()).expect("a table");
        assert_has_keys(&given, &all, "");
    }

    fn assert_has_keys(given: &toml::Table, all: &toml::Table, within: &str) {
        for (key, value) in all {
            let found =
                given.get(key).unwrap_or_else(|| panic!("cluster.toml lacks {within}{key}"));
            if let (toml::Value::Table(given), toml::Value::Table(all)) = (found, value) {
                assert_has_keys(given, all, &format!("{within}{key}."));
            }
        }
    }

    #[test]
    fn settings_for_notices_without_effect_are_refused() {
        let mistake = |text: &str| {
            let config: ClusterConfig = document::parse(text, "cluster.toml").expect("parses");
            config.validate().map_err(|error| error.to_string())
        };
        let file = "[worker.notices]\nsources = [\"file\"]\n";
        let text = mistake(file).expect_err("no file");
        assert!(text.contains("worker.notices.file is empty"), "{text}");
        mistake(&format!("{file}file = \"/run/leave\"\n")).expect("complete");
        let text = mistake("[worker.notices]\nfile = \"/run/leave\"\n").expect_err("no source");
        assert!(text.contains("does not contain \"file\""), "{text}");
        let aws = "[worker.notices]\nsources = [\"aws\"]\n";
        mistake(&format!("{aws}endpoint = \"http://127.0.0.1:1\"\n")).expect("complete");
        let text = mistake(&format!("{aws}endpoint = \"https://h\"\n")).expect_err("TLS");
        assert!(text.contains("expected http://HOST"), "{text}");
        let text = mistake(&format!("{aws}interval = \"1ms\"\n")).expect_err("too often");
        assert!(text.contains("1ms") && text.contains("at least 10ms"), "{text}");
        let unknown = document::parse::<ClusterConfig>(
            "[worker.notices]\nsources = [\"azur\"]\n",
            "cluster.toml",
        );
        let text = unknown.expect_err("unknown").to_string();
        assert!(text.contains("did you mean `azure`?"), "{text}");
    }

    #[test]
    fn open_listeners_without_tls_are_refused() {
        let mut config = ClusterConfig::default();
        config.coordinator.members[0].address = "0.0.0.0:7070".parse().expect("an address");
        let text = config.validate().expect_err("open").to_string();
        assert!(text.contains("0.0.0.0 is not a loopback address"), "{text}");
        let mut config = ClusterConfig::default();
        config.http.listen = "0.0.0.0:7080".parse().expect("an address");
        let text = config.validate().expect_err("open").to_string();
        assert!(text.starts_with("http.listen: 0.0.0.0 is not a loopback address"), "{text}");
    }

    #[test]
    fn data_between_hosts_is_encrypted_unless_the_user_turns_it_off() {
        let mut config = ClusterConfig::default();
        config.worker.data_address = Some(IpAddr::from([10, 0, 0, 1]));
        let text = config.validate().expect_err("in the open").to_string();
        for part in ["worker.data_address = 10.0.0.1", "[tls]", "worker.plaintext_data = true"] {
            assert!(text.contains(part), "`{part}` is missing: {text}");
        }
        config.worker.plaintext_data = true;
        config.validate().expect("permitted");
        config.worker.plaintext_data = false;
        config.tls =
            TlsSection { ca: "ca".into(), certificate: "host".into(), key: "host.key".into() };
        config.validate().expect("encrypted");
    }

    #[test]
    fn an_incomplete_tls_section_is_refused() {
        let mut config = ClusterConfig::default();
        config.tls.key = "host.key".into();
        let text = config.validate().expect_err("no authority").to_string();
        assert!(text.starts_with("tls.key is set, but tls.ca is not"), "{text}");
        config.tls.ca = "ca.pem".into();
        let text = config.validate().expect_err("no certificate").to_string();
        assert!(text.starts_with("tls.ca is set, but tls.certificate is not"), "{text}");
    }

    #[test]
    fn values_that_do_not_fit_together_are_refused() {
        let mut config = ClusterConfig::default();
        config.coordinator.node = NodeId(9);
        assert!(config.validate().is_err());
        let mut config = ClusterConfig::default();
        config.coordinator.heartbeat_interval = Span::seconds(1);
        let text = config.validate().expect_err("too slow").to_string();
        assert!(text.contains("1s") && text.contains("a quarter"), "{text}");
        let mut config = ClusterConfig::default();
        config.worker.data_streams = 9;
        let text = config.validate().expect_err("too many").to_string();
        assert_eq!(text, "worker.data_streams = 9: expected 1 to 8");
        let mut config = ClusterConfig::default();
        config.worker.market = Market::Spot;
        config.worker.price_per_hour = 0.3;
        let text = config.validate().expect_err("nothing to compare with").to_string();
        assert!(text.contains("= 0.3, but worker.on_demand_price_per_hour is not"), "{text}");
        config.worker.on_demand_price_per_hour = 1.2;
        assert!(config.validate().is_ok());
        config.worker.price_per_hour = -1.0;
        let text = config.validate().expect_err("no amount").to_string();
        assert!(text.starts_with("worker.price_per_hour = -1: expected an amount"), "{text}");
        let mut config = ClusterConfig::default();
        config.http.apps_url = "https://ml.example/apps".into();
        let text = config.validate().expect_err("a path").to_string();
        assert!(text.contains("expected an address without a path"), "{text}");
        config.serve.body_max = ByteSize(512 << 20);
        let text = config.validate().expect_err("too large").to_string();
        assert!(text.contains("512MiB") && text.contains("256MiB"), "{text}");
    }
}
