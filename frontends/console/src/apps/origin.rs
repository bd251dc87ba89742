//! The origin of each app: a host name of its own, so that a browser keeps its scripts and cookies from all others.

use api::Secret;
use api::spec::command::KIND_COMMAND;
use axum::extract::Request;
use coordinator_core::Records;
use coordinator_core::kinds::team::is_strict;
use coordinator_core::rights::project_of;

use crate::guard;
use crate::visit::ConsoleOptions;

/// Browsers resolve all names that end with it themselves.
const LOCALHOST: &str = ".localhost";
/// Of the digest at the end of a label: too many for a project to find a name with the label of another's app.
const DIGITS: usize = 32;
/// What is left for the name in the 63 characters of a label.
const NAME_CHARS: usize = 62 - DIGITS;

/// Where a request for an app belongs.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// At the host for which it has asked.
    Here,
    /// At this one, with its scheme and port.
    At(String),
    /// There is no such app, so it has none yet.
    Unknown,
    /// It needs its own, and no host name is available.
    Unavailable,
}

/// The origin for a request for the app with this name.
pub(super) fn of(
    options: &ConsoleOptions,
    records: &Records,
    request: &Request,
    name: &str,
) -> Origin {
    let (url, host) = (options.apps.url.as_str(), guard::host(request));
    let own = guard::name_of(host).unwrap_or_default();
    let is_local = ["localhost", "127.0.0.1", "::1"].contains(&&*own) || own.ends_with(LOCALHOST);
    // Not every client resolves such names, so plain roles keep the addresses of earlier releases.
    let is_strict = is_strict(records);
    let pattern = if url.contains('*') {
        url.to_owned()
    } else if is_local && (is_strict || is_of_app(url, host)) {
        let port = host.rsplit_once(':').filter(|_| !host.ends_with(']'));
        let port = port.map(|(_, port)| format!(":{port}")).unwrap_or_default();
        format!("{}://*{LOCALHOST}{port}", scheme(options))
    } else {
        return if is_strict { Origin::Unavailable } else { Origin::Here };
    };
    let command = coordinator_core::locate(records, KIND_COMMAND, name);
    let Some(project) = command.and_then(|key| project_of(records, &key.kind, &key.id)) else {
        return Origin::Unknown;
    };
    let origin = pattern.replace('*', &label(name, &project));
    if host_of(&origin) == Some(own) { Origin::Here } else { Origin::At(origin) }
}

/// The scheme by which browsers reach the port of the apps.
pub(super) fn scheme(options: &ConsoleOptions) -> &'static str {
    if options.apps.url.starts_with("https:") { "https" } else { options.scheme() }
}

/// Whether a host can be that of an app. `url`: `http.apps_url`.
pub(super) fn is_of_app(url: &str, host: &str) -> bool {
    let Some(host) = guard::name_of(host) else { return false };
    let Some((label, domain)) = host.split_once('.') else { return false };
    if url.contains('*') {
        return host_of(&url.replace("*.", "")).is_some_and(|it| it == domain);
    }
    let digest = label.rsplit('-').next().unwrap_or_default();
    domain == &LOCALHOST[1..]
        && digest.len() == DIGITS
        && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn host_of(url: &str) -> Option<String> {
    guard::name_of(url.split_once("://")?.1)
}

/// With the project, because a browser keeps the scripts and the data of an app after another project has taken its name.
fn label(name: &str, project: &str) -> String {
    let digest = store::derive_secret(&Secret::new(project), &format!("origin of {name}"));
    // Browsers decode labels that begin with `xn--`.
    let words = Vec::from_iter(name.split('-').filter(|word| !word.is_empty())).join("-");
    format!(
        "{}-{:.DIGITS$}",
        format!("{words:.NAME_CHARS$}").trim_end_matches('-'),
        digest.reveal()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_a_host_name_for_one_app_of_one_project() {
        let long = "a".repeat(62);
        let first = format!("{long}1");
        let apps = [("lab", "a"), ("lab", "b"), ("xn--a", "a"), (first.as_str(), "a")];
        let mut all = Vec::from(apps.map(|(name, project)| label(name, project)));
        all.push(label(&format!("{long}2"), "a"));
        for label in &all {
            assert!(label.parse::<api::Name>().is_ok() && !label.contains("--"), "{label}");
            assert!(is_of_app("", &format!("{label}.localhost:7085")), "{label}");
            assert_eq!(all.iter().filter(|it| *it == label).count(), 1);
        }
        assert_eq!(all[0].len(), "lab-".len() + 128 / 4);
        let url = "https://*.apps.example:7085";
        assert!(is_of_app(url, "a.apps.example:7085") && !is_of_app(url, "a.b.apps.example"));
        assert!(!is_of_app(url, "a.other.example") && !is_of_app("", "console.localhost"));
    }
}
