//! Network namespaces that are connected by a bridge: one per rank, each with a link that can be
//! cut.

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

/// A hub namespace that holds the bridge, plus one namespace per rank.
pub struct VirtualNetwork {
    /// The prefix of the namespace names, unique on this host.
    name: String,
    rank_count: u32,
}

impl VirtualNetwork {
    /// # Errors
    /// If this process cannot create network namespaces.
    pub fn new(rank_count: u32) -> Result<Self, String> {
        let name_prefix = format!("cohort-faults-{}", std::process::id());
        // Construct the value first, so that `Drop` cleans up if a later step fails.
        let network = Self { name: name_prefix, rank_count };

        let hub = network.hub_namespace();
        run_ip(&["netns", "add", &hub])?;
        run_ip(&["-n", &hub, "link", "add", "bridge", "type", "bridge"])?;
        run_ip(&["-n", &hub, "link", "set", "bridge", "up"])?;
        (0..rank_count).for_each(|rank| network.add_rank(rank));
        Ok(network)
    }

    /// Creates a rank's namespace, in which its end of the link is `eth0`.
    fn add_rank(&self, rank: u32) {
        let hub = self.hub_namespace();
        let namespace = self.namespace(rank);
        let port = bridge_port(rank);
        let address = format!("{}/24", Self::address(rank));
        let commands: [&[&str]; 5] = [
            &["netns", "add", &namespace],
            &[
                "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns",
                &namespace,
            ],
            &["-n", &hub, "link", "set", &port, "master", "bridge", "up"],
            &["-n", &namespace, "address", "add", &address, "dev", "eth0"],
            &["-n", &namespace, "link", "set", "eth0", "up"],
        ];
        commands.into_iter().for_each(|command| run_ip(command).unwrap());
    }

    pub fn namespace(&self, rank: u32) -> String {
        format!("{}-{rank}", self.name)
    }

    pub fn address(rank: u32) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, 231, 0, 1 + rank as u8))
    }

    /// Disconnects a rank from the others.
    pub fn cut_link(&self, rank: u32) {
        run_ip(&["-n", &self.hub_namespace(), "link", "set", &bridge_port(rank), "down"]).unwrap();
    }

    pub fn restore_link(&self, rank: u32) {
        run_ip(&["-n", &self.hub_namespace(), "link", "set", &bridge_port(rank), "up"]).unwrap();
    }

    fn hub_namespace(&self) -> String {
        format!("{}-hub", self.name)
    }
}

impl Drop for VirtualNetwork {
    fn drop(&mut self) {
        let namespaces = (0..self.rank_count).map(|rank| self.namespace(rank));
        for namespace in namespaces.chain([self.hub_namespace()]) {
            // An error means that the namespace was never created.
            let _ = run_ip(&["netns", "delete", &namespace]);
        }
    }
}

/// Returns the name of the bridge's end of a rank's link.
fn bridge_port(rank: u32) -> String {
    format!("port{rank}")
}

fn run_ip(arguments: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(arguments).output();
    let output = output.map_err(|error| format!("`ip`: {error}"))?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("`ip {}`: {}", arguments.join(" "), stderr.trim()))
}
