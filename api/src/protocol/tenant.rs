//! The project for which a task runs, while roles are on.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Address;

/// What the leader tells a worker about the project of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenant {
    /// Its name.
    pub project: String,
    /// The folders of the hosts that it may read.
    pub folders: Vec<PathBuf>,
    /// The names of its buckets.
    pub buckets: Vec<String>,
    /// The folders of all other projects.
    pub other_folders: Vec<PathBuf>,
    /// Their buckets.
    pub other_buckets: Vec<String>,
    /// The leader's HTTP port, such as `https://host1:7080`. Empty: it has none.
    pub url: String,
}

/// The addresses that a task may use: `s3://…/` and `file:///…/`. The longest one that fits decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reach {
    /// The name of its project.
    pub project: String,
    /// What is below them is the project's.
    pub allowed: Vec<String>,
    /// What is below them is not.
    pub denied: Vec<String>,
}

impl Reach {
    /// Whether an address is the project's. A path must contain no links.
    pub fn contains(&self, address: &str) -> bool {
        let address = format!("{address}/");
        let longest = |all: &[String]| {
            all.iter().filter(|start| address.starts_with(start.as_str())).map(String::len).max()
        };
        let is_plain = address.split('/').all(|part| !matches!(part, "." | ".."));
        is_plain && longest(&self.allowed) > longest(&self.denied)
    }
}

/// The URL of an HTTP port that listens on `listen`. `reached`: the gRPC address of its coordinator.
pub fn http_url(listen: SocketAddr, reached: &Address) -> String {
    let reached = reached.to_string();
    let host = reached.rsplit_once(':').map_or(reached.as_str(), |(host, _)| host);
    match listen.ip() {
        ip if ip.is_loopback() => format!("http://{listen}"),
        ip if ip.is_unspecified() => format!("https://{host}:{}", listen.port()),
        _ => format!("https://{listen}"),
    }
}
