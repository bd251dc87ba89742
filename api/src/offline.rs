//! Offline mode, in which a process contacts only those outside hosts that the user has configured.
//! Code that would fall back to a default host, such as Docker Hub, checks here first.
//! `docs/reference/outside-hosts.md` lists the default hosts.
//!
//! A process is offline if its cluster.toml says so, or if [`OFFLINE_VARIABLE`] is set.
//! [`child_env`] passes that variable on to child processes.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

/// Has the same effect as `cluster.offline = true`.
pub const OFFLINE_VARIABLE: &str = "COHORT_OFFLINE";

/// Environment variables that disable telemetry and update checks in common libraries.
pub const NO_TELEMETRY: [(&str, &str); 9] = [
    // Otherwise transformers asks a Hugging Face service to convert each model that it loads.
    ("DISABLE_SAFETENSORS_CONVERSION", "true"),
    ("DO_NOT_TRACK", "1"),
    ("HF_HUB_DISABLE_TELEMETRY", "1"),
    ("HF_HUB_DISABLE_UPDATE_CHECK", "1"),
    ("MLFLOW_DISABLE_TELEMETRY", "true"),
    ("NO_ALBUMENTATIONS_UPDATE", "1"),
    ("ORT_DISABLE_TELEMETRY", "1"),
    ("PIP_DISABLE_PIP_VERSION_CHECK", "1"),
    ("RAY_USAGE_STATS_ENABLED", "0"),
];

static IS_OFFLINE: AtomicBool = AtomicBool::new(false);

/// A host was not contacted, because this process is offline.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{host} is not contacted, because Cohort is offline (`offline = true` in cluster.toml, or COHORT_OFFLINE): {remedy}"
)]
pub struct OfflineError {
    host: String,
    remedy: String,
}

/// Makes this process offline for the rest of its life.
pub fn go_offline() {
    IS_OFFLINE.store(true, Ordering::Relaxed);
}

/// Returns whether this process may contact only hosts that the user has named.
pub fn is_offline() -> bool {
    let variable = || std::env::var_os(OFFLINE_VARIABLE).unwrap_or_default();
    IS_OFFLINE.load(Ordering::Relaxed) || is_enabled(&variable().to_string_lossy())
}

/// Treats everything but an explicit "off" value as enabled, so that a typo cannot allow outside
/// calls.
fn is_enabled(value: &str) -> bool {
    !["", "0", "false", "no", "off"].contains(&value.trim().to_lowercase().as_str())
}

/// Fails if this process is offline. Call this before contacting a default host.
///
/// `host` describes the host, such as "Docker Hub". `remedy` tells the user how to configure the
/// host explicitly, or how to do without it.
pub fn check_host_allowed(host: &str, remedy: &str) -> Result<(), OfflineError> {
    match is_offline() {
        true => Err(OfflineError { host: host.to_owned(), remedy: remedy.to_owned() }),
        false => Ok(()),
    }
}

/// Returns whether the host of a URL is this machine.
pub fn is_loopback(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Returns the variables to add to a child process's environment. `is_set` says whether the child
/// already has a variable.
pub fn child_env(is_set: impl Fn(&str) -> bool) -> Vec<(&'static str, &'static str)> {
    child_env_for_mode(is_offline(), &is_set)
}

fn child_env_for_mode(
    is_offline: bool,
    is_set: &dyn Fn(&str) -> bool,
) -> Vec<(&'static str, &'static str)> {
    let mut env_vars = Vec::from_iter(NO_TELEMETRY.into_iter().filter(|(name, _)| !is_set(name)));
    if is_offline {
        env_vars.push((OFFLINE_VARIABLE, "1"));
    }
    env_vars
}

/// Like [`child_env`], for a Python or user program, whose libraries have default hosts of their
/// own.
pub fn program_env(is_set: impl Fn(&str) -> bool) -> Vec<(&'static str, &'static str)> {
    program_env_for_mode(is_offline(), &is_set)
}

fn program_env_for_mode(
    is_offline: bool,
    is_set: &dyn Fn(&str) -> bool,
) -> Vec<(&'static str, &'static str)> {
    // Each entry is `((variable, value), host_variable)`. The pair puts a library into offline
    // mode, unless the user has configured a host in `host_variable`.
    let switches = [
        (("HF_HUB_OFFLINE", "1"), "HF_ENDPOINT"),
        (("AWS_EC2_METADATA_DISABLED", "true"), "AWS_EC2_METADATA_SERVICE_ENDPOINT"),
    ];
    let needed_switches =
        switches.into_iter().filter(|(_, host_variable)| is_offline && !is_set(host_variable));

    let mut env_vars = child_env_for_mode(is_offline, is_set);
    env_vars.extend(needed_switches.map(|(switch, _)| switch));
    env_vars
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_off_value_disables_offline_mode() {
        for value in ["1", "true", "TRUE", "yes", " on\r", "ture"] {
            assert!(is_enabled(value), "{value:?}");
        }
        for value in ["", "0", "False", "no", "off\n"] {
            assert!(!is_enabled(value), "{value:?}");
        }
    }

    #[test]
    fn telemetry_is_off_unless_the_user_has_chosen() {
        let online_env = program_env_for_mode(false, &|name| name == NO_TELEMETRY[0].0);
        assert_eq!(online_env, NO_TELEMETRY[1..]);
    }

    #[test]
    fn offline_mode_disables_library_hosts_unless_the_user_names_them() {
        let offline_variable_names = |preset_variable: &str| {
            let env_vars = program_env_for_mode(true, &|name| name == preset_variable);
            Vec::from_iter(env_vars[NO_TELEMETRY.len()..].iter().map(|(name, _)| *name))
        };

        let expected = [OFFLINE_VARIABLE, "HF_HUB_OFFLINE", "AWS_EC2_METADATA_DISABLED"];
        assert_eq!(offline_variable_names(""), expected);
        assert_eq!(
            offline_variable_names(OFFLINE_VARIABLE),
            expected,
            "a job cannot switch it off"
        );
        assert_eq!(offline_variable_names("HF_ENDPOINT"), [expected[0], expected[2]]);
        assert_eq!(offline_variable_names("AWS_EC2_METADATA_SERVICE_ENDPOINT"), expected[..2]);
    }
}
