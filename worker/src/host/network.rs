//! Finds this host's network interfaces and chooses its NCCL settings.

use std::net::IpAddr;
use std::path::PathBuf;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;

use crate::host::gpu_use::driver_cuda_version;

const NCCL_SOCKET_IFNAME: &str = "NCCL_SOCKET_IFNAME";
const NCCL_SOCKET_FAMILY: &str = "NCCL_SOCKET_FAMILY";
const NCCL_NET: &str = "NCCL_NET";
/// With `0`, NCCL shares host memory through `/dev/shm` instead of the driver.
pub(crate) const NCCL_CUMEM_HOST_ENABLE: &str = "NCCL_CUMEM_HOST_ENABLE";

/// Returns the name of the interface with this address.
pub(crate) fn interface_of(address: IpAddr) -> Option<String> {
    let ip_of = |storage: &SockaddrStorage| {
        let v4 = storage.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| storage.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    };
    let matching_interface = getifaddrs()
        .ok()?
        .find(|interface| interface.address.as_ref().and_then(ip_of) == Some(address));
    matching_interface.map(|interface| interface.interface_name)
}

/// Returns the variables that make NCCL listen only on the interface of `address` and work with
/// this host's driver. By default NCCL prefers any other interface to loopback. Variables that the
/// user has set are omitted.
pub fn nccl_environment(address: IpAddr) -> Vec<(&'static str, String)> {
    nccl_network_defaults(address, user_setting_checker())
        .into_iter()
        .chain(nccl_driver_workaround())
        .collect()
}

/// Disables cuMem host allocations before CUDA 13.0, where they can fail between GPUs without P2P
/// (see "cuMem host allocations" in NCCL's guide). Later versions keep the default, which makes
/// aborts more reliable.
pub(crate) fn nccl_driver_workaround() -> Option<(&'static str, String)> {
    let is_needed =
        driver_cuda_version() == Some(12) && !user_setting_checker()(NCCL_CUMEM_HOST_ENABLE);
    is_needed.then(|| (NCCL_CUMEM_HOST_ENABLE, "0".to_owned()))
}

/// Returns a predicate for whether a variable is set in the environment or in an NCCL config file.
fn user_setting_checker() -> impl Fn(&str) -> bool {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let home_config = || Some(PathBuf::from(variable("HOME")?).join(".nccl.conf"));
    let user_config = variable("NCCL_CONF_FILE").map(PathBuf::from).or_else(home_config);
    let files = user_config.into_iter().chain(["/etc/nccl.conf".into()]);
    let config_texts: Vec<String> =
        files.filter_map(|path| std::fs::read_to_string(path).ok()).collect();

    move |name: &str| {
        let mut lines = config_texts.iter().flat_map(|text| text.lines());
        variable(name).is_some() || lines.any(|line| line.split('=').next() == Some(name))
    }
}

fn nccl_network_defaults(
    address: IpAddr,
    is_set: impl Fn(&str) -> bool,
) -> Vec<(&'static str, String)> {
    // Disable NCCL's RAS diagnostics service. It accepts any user of the host on a fixed port, and
    // opens extra sockets between ranks.
    let mut variables = vec![("NCCL_RAS_ENABLE", "0".to_owned())];

    let (address, is_loopback) = (address.to_canonical(), address.to_canonical().is_loopback());
    let interface = if is_loopback { Some("lo".to_owned()) } else { interface_of(address) };
    // If the user chose an interface, set none of these variables: that interface may use another
    // address family or reach other hosts.
    if let Some(interface) = interface.filter(|_| !is_set(NCCL_SOCKET_IFNAME)) {
        // NCCL ignores `::1`.
        let family = if is_loopback || address.is_ipv4() { "AF_INET" } else { "AF_INET6" };
        variables.extend([
            // A leading `=` makes NCCL match the exact name instead of a prefix.
            (NCCL_SOCKET_IFNAME, format!("={interface}")),
            (NCCL_SOCKET_FAMILY, family.to_owned()),
        ]);
        // InfiniBand and cloud plugins use their own addresses. A single host needs neither.
        variables.extend(is_loopback.then(|| (NCCL_NET, "Socket".to_owned())));
    }

    variables.retain(|(name, _)| !is_set(name));
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nccl_stays_on_loopback_unless_the_user_has_chosen() {
        let format_defaults = |address: &str, user_variable: &str| {
            let variables =
                nccl_network_defaults(address.parse().unwrap(), |name| name == user_variable);
            variables.iter().map(|(name, value)| format!("{name}={value} ")).collect::<String>()
        };
        let loopback_defaults =
            "NCCL_RAS_ENABLE=0 NCCL_SOCKET_IFNAME==lo NCCL_SOCKET_FAMILY=AF_INET ";

        for address in ["127.0.0.1", "127.0.0.9", "::1"] {
            assert_eq!(
                format_defaults(address, ""),
                format!("{loopback_defaults}NCCL_NET=Socket ")
            );
        }
        assert_eq!(format_defaults("127.0.0.1", NCCL_NET), loopback_defaults);
        assert_eq!(format_defaults("127.0.0.1", NCCL_SOCKET_IFNAME), "NCCL_RAS_ENABLE=0 ");
        assert_eq!(interface_of([127, 0, 0, 1].into()).as_deref(), Some("lo"));
    }
}
