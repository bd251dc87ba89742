//! The project for which a task runs, while roles are on.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Address;
use crate::spec::buckets::{Service, object_path};

/// Each worker has its name in this label, which lists leave out. A project's users need it to reach their home there.
pub const WORKER_LABEL: &str = "cohort/worker";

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
    /// The addresses of backups and former stores, without a slash at the end.
    pub closed: Vec<String>,
    /// Whether the default project has only the buckets that it has claimed.
    pub is_strict: bool,
    /// When an earlier project of this name was removed; 0: there was none.
    pub removed_ms: u64,
    /// Which keys of the store the task may use, signed by the leader. Empty: the store issues no short-lived keys.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub grant: String,
    /// The leader's HTTP port, such as `https://host1:7080`. Empty: it has none.
    pub url: String,
}

/// Which projects a worker can serve with `--strict`. One of an earlier release says nothing, and serves none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Isolation {
    /// Whether it can keep the tasks of projects apart.
    pub can_confine: bool,
    /// Why not, such as "it is not root".
    pub obstacle: String,
    /// The only project that it wants to serve.
    pub project: Option<String>,
}

impl Isolation {
    /// Whether it may get the tasks of any project.
    pub fn serves_all(&self) -> bool {
        self.can_confine && self.project.is_none()
    }

    /// Whether it may get those of this one.
    pub fn serves(&self, project: &str) -> bool {
        self.project.as_ref().map_or(self.can_confine, |own| own == project)
    }

    /// Why it does not serve all. It follows the worker's name.
    pub fn limit(&self) -> String {
        match (&self.project, self.obstacle.as_str()) {
            (Some(project), _) => format!("serves only project `{project}`"),
            (None, "") => "has an earlier release, which cannot confine tasks as `--strict` requires: upgrade it".into(),
            (None, obstacle) => format!(
                "cannot confine tasks as `--strict` requires, because {obstacle}: change that, or give it one project with \
                 `cluster worker --project NAME`"
            ),
        }
    }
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
    /// Whether the leader's tasks refuse the links that lead elsewhere.
    pub is_strict: bool,
}

impl Reach {
    /// Whether an address is the project's. A path must contain no links.
    pub fn contains(&self, address: &str) -> bool {
        let fits = |address: &str| {
            let longest = |all: &[String]| {
                all.iter()
                    .filter(|start| address.starts_with(start.as_str()))
                    .map(String::len)
                    .max()
            };
            longest(&self.allowed) > longest(&self.denied)
        };
        // Some servers read `a//b` as `a/b`.
        let is_clear = |service: Service| {
            let (scheme, path) = (service.scheme(), object_path(address).unwrap_or_default());
            let parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
            let bucket = parts.first().unwrap_or(&"");
            let is_named = |start: &String| start.starts_with(&format!("{scheme}{bucket}/"));
            (is_plain_bucket(bucket) || self.allowed.iter().any(is_named))
                && fits(&format!("{scheme}{}/", parts.join("/")))
        };
        address.split('/').all(|part| !matches!(part, "." | ".."))
            && fits(&format!("{address}/"))
            && Service::of(address).is_none_or(is_clear)
    }
}

/// Whether no server takes this name for that of another bucket, as it might `%61`, `a#` or `A` for `a`.
pub fn is_plain_bucket(name: &str) -> bool {
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain)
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
