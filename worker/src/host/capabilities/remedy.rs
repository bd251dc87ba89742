//! Says how to get a capability that this host refuses. The doctor, the leader's refusals and the
//! errors of `cluster exec` all show these texts.
//!
//! A remedy follows from the host's settings rather than from its distribution's name, because
//! administrators change them. Ubuntu 24.04 restricts user namespaces with AppArmor, Debian has
//! `kernel.unprivileged_userns_clone`, and hardened RHEL hosts set `user.max_user_namespaces` to 0.

use std::fs;
use std::path::Path;

use api::protocol::capabilities::Capability;
use nix::unistd::geteuid;

use crate::exec::namespace::{self, TUN_DEVICE};
use crate::host::cgroup::{self, Launcher};

/// The settings that decide why a capability is missing.
#[derive(Clone, Debug)]
pub(super) struct HostSettings {
    launcher: Launcher,
    /// Whether the worker is root, even if this process is a project's or an image's user.
    is_root: bool,
    /// The `cluster` program's path, quoted for a shell.
    program: String,
    has_apparmor_restriction: bool,
    has_debian_restriction: bool,
    /// The limits on namespaces that are set to 0.
    zero_limits: Vec<&'static str>,
    has_seccomp_filter: bool,
    has_fuse_device: bool,
    has_tun_device: bool,
}

const USER_LIMIT: &str = "user.max_user_namespaces";
const MOUNT_LIMIT: &str = "user.max_mnt_namespaces";
const NETWORK_LIMIT: &str = "user.max_net_namespaces";

/// Returns what to do on this host if it refuses the capability.
pub(crate) fn remedy(capability: Capability) -> String {
    HostSettings::read().remedy(capability)
}

fn sysctl_is(name: &str, value: &str) -> bool {
    let path = Path::new("/proc/sys").join(name.replace('.', "/"));
    fs::read_to_string(path).is_ok_and(|text| text.trim() == value)
}

fn set_sysctl(name: &str, value: u32) -> String {
    format!("run `sudo sysctl -w {name}={value}`, and save that setting in /etc/sysctl.d")
}

impl HostSettings {
    pub(super) fn read() -> Self {
        let program = std::env::current_exe().unwrap_or_else(|_| "cluster".into());
        let program = program.to_string_lossy();
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let limits = [USER_LIMIT, MOUNT_LIMIT, NETWORK_LIMIT];
        let is_root_on_host = geteuid().is_root() && namespace::is_real_root();

        Self {
            launcher: Launcher::detect(),
            is_root: is_root_on_host || namespace::is_prepared_by_root(),
            program: shlex::try_quote(&program).map_or_else(|_| "cluster".into(), String::from),
            has_apparmor_restriction: sysctl_is(
                "kernel.apparmor_restrict_unprivileged_userns",
                "1",
            ),
            has_debian_restriction: sysctl_is("kernel.unprivileged_userns_clone", "0"),
            zero_limits: limits.into_iter().filter(|name| sysctl_is(name, "0")).collect(),
            has_seccomp_filter: status.lines().any(|line| line == "Seccomp:\t2"),
            has_fuse_device: Path::new("/dev/fuse").exists(),
            has_tun_device: Path::new(TUN_DEVICE).exists(),
        }
    }

    pub(super) fn remedy(&self, capability: Capability) -> String {
        match capability {
            Capability::Mounts => self.allow_namespaces(&[USER_LIMIT, MOUNT_LIMIT]),
            Capability::UserNamespaces | Capability::Unknown => {
                self.allow_namespaces(&[USER_LIMIT])
            }
            Capability::NetworkNamespaces => self.allow_namespaces(&[USER_LIMIT, NETWORK_LIMIT]),
            Capability::Overlays => self.allow_overlays(),
            Capability::Fuse => self.provide_device("/dev/fuse", "fuse", self.has_fuse_device),
            Capability::Tun => self.provide_device(TUN_DEVICE, "tun", self.has_tun_device),
            Capability::Cgroups => cgroup::remedy().to_owned(),
        }
    }

    /// Lists every obstacle that the settings show. `limits` are the sysctls that must not be 0.
    fn allow_namespaces(&self, limits: &[&str]) -> String {
        let zero_limits = self.zero_limits.iter().filter(|name| limits.contains(*name));
        let mut steps: Vec<String> = zero_limits.map(|name| set_sysctl(name, 15_000)).collect();

        if let Some(step) = self.unconfine_container() {
            steps.iter_mut().for_each(|step| step.insert_str(0, "on the container's host, "));
            steps.push(step.to_owned());
            return steps.join("; ");
        }

        if self.has_debian_restriction && !self.is_root {
            steps.push(set_sysctl("kernel.unprivileged_userns_clone", 1));
        }
        if self.has_apparmor_restriction && !self.is_root {
            steps.push(format!(
                "run `sudo {} doctor --install-apparmor-profile`, because AppArmor restricts user \
                 namespaces",
                self.program
            ));
        }
        if !steps.is_empty() {
            return steps.join("; ");
        }

        let step = if self.has_seccomp_filter {
            "start the worker without its seccomp filter, such as RestrictNamespaces= or \
             SystemCallFilter= of a systemd service"
        } else if self.is_root {
            "give the worker the capability SYS_ADMIN, and start it outside any chroot"
        } else {
            "run the worker as root, or allow user namespaces in the host's security policy, whose \
             refusals `sudo journalctl -k` shows"
        };
        step.to_owned()
    }

    /// Returns the settings with which a container can mount, if the worker is in one. The default
    /// seccomp profiles refuse `pivot_root` even with `SYS_ADMIN`.
    fn unconfine_container(&self) -> Option<&'static str> {
        match self.launcher {
            Launcher::Kubernetes => Some(
                "in the securityContext of the worker's container, set `runAsUser: 0`, add the \
                 capability SYS_ADMIN, and set seccompProfile and appArmorProfile to `Unconfined`",
            ),
            Launcher::Container => Some(
                "start the worker's container with `--user 0 --cap-add SYS_ADMIN --security-opt \
                 seccomp=unconfined --security-opt apparmor=unconfined`",
            ),
            Launcher::Slurm | Launcher::UserManager | Launcher::Other => None,
        }
    }

    fn allow_overlays(&self) -> String {
        let host_step = if self.is_root {
            "run `sudo modprobe overlay`"
        } else {
            "run `sudo modprobe overlay`; before Linux 5.11, also run the worker as root"
        };
        self.unconfine_container().unwrap_or(host_step).to_owned()
    }

    fn provide_device(&self, device: &str, module: &str, exists: bool) -> String {
        match self.launcher {
            Launcher::Kubernetes => format!(
                "give the worker's pod {device} with a device plugin, or make its container privileged"
            ),
            Launcher::Container if exists && !self.is_root => format!(
                "start the worker's container with `--device {device}`; if it has that option, run \
                 `sudo chmod 666 {device}` on the container's host first"
            ),
            Launcher::Container => format!("start the worker's container with `--device {device}`"),
            _ if exists => format!("run `sudo modprobe {module}` and `sudo chmod 666 {device}`"),
            _ => format!(
                "run `sudo modprobe {module}`, and remove any PrivateDevices= from the worker's service"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ordinary_user() -> HostSettings {
        HostSettings {
            launcher: Launcher::Other,
            is_root: false,
            program: "/opt/bin/cluster".into(),
            has_apparmor_restriction: false,
            has_debian_restriction: false,
            zero_limits: Vec::new(),
            has_seccomp_filter: false,
            has_fuse_device: true,
            has_tun_device: true,
        }
    }

    #[test]
    fn each_kind_of_host_gets_its_own_remedy() {
        let ubuntu = HostSettings { has_apparmor_restriction: true, ..ordinary_user() };
        let debian = HostSettings { has_debian_restriction: true, ..ordinary_user() };
        let rhel = HostSettings { zero_limits: vec![USER_LIMIT], ..ordinary_user() };
        let service = HostSettings { has_seccomp_filter: true, ..ordinary_user() };
        let docker = HostSettings { launcher: Launcher::Container, ..ubuntu.clone() };
        let pod = HostSettings { launcher: Launcher::Kubernetes, ..ubuntu.clone() };
        let ubuntu_root = HostSettings { is_root: true, ..ubuntu.clone() };
        let no_fuse = HostSettings { has_fuse_device: false, ..ordinary_user() };

        let mounts = Capability::Mounts;
        for (host, capability, expected) in [
            (&ubuntu, mounts, "run `sudo /opt/bin/cluster doctor --install-apparmor-profile`"),
            (&debian, mounts, "run `sudo sysctl -w kernel.unprivileged_userns_clone=1`"),
            (&rhel, mounts, "run `sudo sysctl -w user.max_user_namespaces=15000`"),
            (&service, mounts, "start the worker without its seccomp filter"),
            (&docker, mounts, "start the worker's container with `--user 0 --cap-add SYS_ADMIN"),
            (&pod, Capability::Overlays, "in the securityContext"),
            (&ubuntu_root, mounts, "give the worker the capability SYS_ADMIN"),
            (&docker, Capability::Fuse, "start the worker's container with `--device /dev/fuse`"),
            (&no_fuse, Capability::Fuse, "run `sudo modprobe fuse`, and remove"),
        ] {
            let remedy = host.remedy(capability);
            assert!(remedy.starts_with(expected), "{remedy}");
        }
    }

    #[test]
    fn remedy_lists_every_obstacle_of_that_capability() {
        let host = HostSettings {
            has_apparmor_restriction: true,
            zero_limits: vec![USER_LIMIT, NETWORK_LIMIT],
            ..ordinary_user()
        };

        let remedy = host.remedy(Capability::Mounts);
        assert!(remedy.contains(USER_LIMIT) && remedy.contains("AppArmor"), "{remedy}");
        assert!(!remedy.contains(NETWORK_LIMIT), "{remedy}");
    }
}
