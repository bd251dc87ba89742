//! The section `[http]` of cluster.toml.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::loopback;
use crate::units::Span;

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
    /// The address under which browsers reach that port; empty: the host of the console. With `*`, as in
    /// `https://*.apps.example.org:7085`, each app gets a host name of its own.
    pub apps_url: String,
}

impl HttpSection {
    /// A mistake in this section.
    pub(super) fn mistake(&self) -> Option<String> {
        let url = self.apps_url.trim_end_matches('/');
        let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
        let is_legal = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let is_origin = host
            .map(|host| host.strip_prefix("*.").unwrap_or(host))
            .is_some_and(|host| host.chars().all(is_legal));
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
        let (hosts, apps_port, apps_url) = Default::default();
        Self { listen: loopback(7080), wait: Span::seconds(30), hosts, apps_port, apps_url }
    }
}
