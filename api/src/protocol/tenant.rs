//! Project isolation when roles are enabled: the project that a task runs for, and what it may
//! access.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Address;
use crate::spec::buckets::{StorageService, object_path};

/// The host label that holds each worker's name. Listings hide this label. A project's users need
/// it to select the worker that has their home folder.
pub const WORKER_LABEL: &str = "cohort/worker";

/// A task's project, as the leader describes it to a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tenant {
    /// The project's name.
    pub project: String,
    /// The host folders that the project may read.
    pub folders: Vec<PathBuf>,
    /// The names of the project's buckets.
    pub buckets: Vec<String>,
    /// The folders of all other projects.
    pub other_folders: Vec<PathBuf>,
    /// The buckets of all other projects.
    pub other_buckets: Vec<String>,
    /// The URIs of backups and previous stores, without a trailing slash.
    #[serde(rename = "closed")]
    pub denied_uris: Vec<String>,
    /// Whether strict isolation (`cluster roles on --strict`) is on. If so, even the default
    /// project has only the buckets that it has claimed.
    pub is_strict: bool,
    /// When an earlier project with this name was removed, or 0 if there was none.
    pub removed_ms: u64,
    /// The object keys that the task may access, signed by the leader. Empty if the store issues no
    /// short-lived credentials.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub grant: String,
    /// The URL of the leader's HTTP port, such as `https://host1:7080`. Empty if it has none.
    pub url: String,
}

/// Which projects a worker can serve with `--strict`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IsolationSupport {
    /// Whether the worker can isolate the tasks of different projects.
    pub can_confine: bool,
    /// Why the worker cannot isolate tasks, such as "it is not root".
    #[serde(rename = "obstacle")]
    pub unsupported_reason: String,
    /// The only project that the worker is configured to serve.
    pub project: Option<String>,
}

impl IsolationSupport {
    /// Returns whether the worker may get the tasks of any project.
    pub fn serves_all_projects(&self) -> bool {
        self.can_confine && self.project.is_none()
    }

    /// Returns whether the worker may get the tasks of this project.
    pub fn serves_project(&self, project: &str) -> bool {
        self.project.as_ref().map_or(self.can_confine, |worker_project| worker_project == project)
    }

    /// Explains why the worker does not serve all projects, as a phrase that follows its name.
    pub fn describe_restriction(&self) -> String {
        match &self.project {
            Some(project) => format!("serves only project `{project}`"),
            None => format!(
                "cannot confine tasks as `--strict` requires, because {}: fix that, or dedicate it \
                 to one project with `cluster worker --project NAME`",
                self.unsupported_reason
            ),
        }
    }
}

/// The URI prefixes that a task may use: `s3://…/` and `file:///…/`. The longest matching prefix
/// decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessScope {
    /// The name of the task's project.
    pub project: String,
    /// Prefixes that the project may access.
    pub allowed: Vec<String>,
    /// Prefixes that the project may not access.
    pub denied: Vec<String>,
    /// Whether the leader's tasks reject symlinks that lead outside the scope.
    pub is_strict: bool,
}

impl AccessScope {
    /// Returns whether the project may access a URI. A path must contain no symlinks.
    pub fn contains(&self, uri: &str) -> bool {
        let is_allowed = |uri: &str| {
            let longest_match = |prefixes: &[String]| {
                prefixes
                    .iter()
                    .filter(|prefix| uri.starts_with(prefix.as_str()))
                    .map(String::len)
                    .max()
            };
            longest_match(&self.allowed) > longest_match(&self.denied)
        };

        // Some servers read `a//b` as `a/b`, so the URI must also be allowed with repeated slashes
        // removed.
        let is_allowed_when_normalized = |service: StorageService| {
            let scheme = service.scheme();
            let path = object_path(uri).unwrap_or_default();
            let parts = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
            let bucket = parts.first().unwrap_or(&"");
            let is_in_bucket = |prefix: &String| prefix.starts_with(&format!("{scheme}{bucket}/"));
            // An ambiguous bucket name is accepted only if an allowed prefix spells it exactly.
            (is_unambiguous_bucket_name(bucket) || self.allowed.iter().any(is_in_bucket))
                && is_allowed(&format!("{scheme}{}/", parts.join("/")))
        };

        uri.split('/').all(|part| !matches!(part, "." | ".."))
            && is_allowed(&format!("{uri}/"))
            && StorageService::from_uri(uri).is_none_or(is_allowed_when_normalized)
    }
}

/// Returns whether every server reads this bucket name literally. Other names can alias another
/// bucket: a server might read `%61`, `a#` or `A` as `a`.
pub fn is_unambiguous_bucket_name(name: &str) -> bool {
    let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain)
}

/// Returns the URL of a coordinator's HTTP port, given its listen address and the coordinator's
/// gRPC address.
pub fn http_url(listen: SocketAddr, grpc_address: &Address) -> String {
    let grpc_address = grpc_address.to_string();
    let host = grpc_address.rsplit_once(':').map_or(grpc_address.as_str(), |(host, _)| host);
    match listen.ip() {
        ip if ip.is_loopback() => format!("http://{listen}"),
        ip if ip.is_unspecified() => format!("https://{host}:{}", listen.port()),
        _ => format!("https://{listen}"),
    }
}
