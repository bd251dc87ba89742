//! The `[http]` section of cluster.toml.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::loopback;
use crate::units::TimeSpan;

/// The HTTP port of every coordinator. It forwards /endpoints/NAME/invocations to the endpoint's
/// replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpSection {
    /// The listen address. Port 0 picks any free port. Other hosts can connect only if `[tls]` is
    /// set, and must send the cluster token: `Authorization: Bearer TOKEN`.
    pub listen: SocketAddr,
    /// Maximum time that a request waits for a free replica before it gets a 503 response.
    pub wait: TimeSpan,
    /// Extra host names under which browsers may open the console, such as a proxy's. IP addresses,
    /// `localhost` and the coordinators' hosts are always accepted.
    pub hosts: Vec<String>,
    /// The port for apps (notebooks and labeling jobs), on the IP address of `listen`. 0 means the
    /// `listen` port plus 5. If the port is taken, a free one is used.
    pub apps_port: u16,
    /// The URL at which browsers reach `apps_port`. Defaults to the console's host. With `*`, as in
    /// `https://*.apps.example.org:7085`, each app gets its own host name.
    pub apps_url: String,
}

impl HttpSection {
    /// Returns an error message if this section is invalid.
    pub(super) fn validation_error(&self) -> Option<String> {
        let url = self.apps_url.trim_end_matches('/');
        let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let is_origin = host
            .map(|host| host.strip_prefix("*.").unwrap_or(host))
            .is_some_and(|host| host.chars().all(is_allowed));

        (!self.apps_url.is_empty() && !is_origin).then(|| {
            format!(
                "http.apps_url = {:?}: expected an address without a path, such as \"https://*.apps.example.org\"",
                self.apps_url
            )
        })
    }
}

impl Default for HttpSection {
    fn default() -> Self {
        Self {
            listen: loopback(7080),
            wait: TimeSpan::seconds(30),
            hosts: Vec::new(),
            apps_port: 0,
            apps_url: String::new(),
        }
    }
}
