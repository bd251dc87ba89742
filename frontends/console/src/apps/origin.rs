//! Gives each app, such as JupyterLab, its own host name, so that browsers isolate its scripts and
//! cookies from other apps.

use api::Secret;
use api::spec::command::KIND_COMMAND;
use axum::extract::Request;
use coordinator_core::Records;
use coordinator_core::kinds::team::is_strict;
use coordinator_core::permissions::project_of;

use crate::context::ConsoleOptions;
use crate::guard;

/// Browsers resolve names with this suffix without DNS.
const LOCALHOST_SUFFIX: &str = ".localhost";
/// The length of the digest that ends a DNS label, long enough that no project can find a collision
/// with another's app.
const DIGEST_DIGITS: usize = 32;
/// The space left for the app's name in a 63-character DNS label.
const MAX_NAME_CHARS: usize = 62 - DIGEST_DIGITS;

/// The origin that should serve a request for an app.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AppOrigin {
    /// The host that the request was sent to.
    Current,
    /// Another origin, including its scheme and port.
    Redirect(String),
    /// The app does not exist, so it has no origin yet.
    Unknown,
    /// The app needs its own origin, but no host name is available.
    Unavailable,
}

/// Determines the origin for a request to the app `name`.
pub(super) fn resolve(
    options: &ConsoleOptions,
    records: &Records,
    request: &Request,
    name: &str,
) -> AppOrigin {
    let url = options.apps.url.as_str();
    let host = guard::request_host(request);
    let host_name = guard::host_name(host).unwrap_or_default();
    let is_local = ["localhost", "127.0.0.1", "::1"].contains(&&*host_name)
        || host_name.ends_with(LOCALHOST_SUFFIX);

    // Not every client resolves `*.localhost`, so a separate host is required only when roles are
    // in strict mode, which isolates projects from each other.
    let is_strict = is_strict(records);
    let pattern = if url.contains('*') {
        url.to_owned()
    } else if is_local && (is_strict || is_app_host(url, host)) {
        let port = host.rsplit_once(':').filter(|_| !host.ends_with(']'));
        let port = port.map(|(_, port)| format!(":{port}")).unwrap_or_default();
        format!("{}://*{LOCALHOST_SUFFIX}{port}", scheme(options))
    } else {
        return if is_strict { AppOrigin::Unavailable } else { AppOrigin::Current };
    };

    let command = coordinator_core::locate_record(records, KIND_COMMAND, name);
    let Some(project) = command.and_then(|key| project_of(records, &key.kind, &key.id)) else {
        return AppOrigin::Unknown;
    };
    let origin = pattern.replace('*', &dns_label(name, &project));
    if host_of(&origin) == Some(host_name) {
        AppOrigin::Current
    } else {
        AppOrigin::Redirect(origin)
    }
}

/// Returns the scheme that browsers use to reach the apps port.
pub(super) fn scheme(options: &ConsoleOptions) -> &'static str {
    if options.apps.url.starts_with("https:") { "https" } else { options.scheme() }
}

/// Returns whether `host` could be an app's own host. `url` is `http.apps_url`.
pub(super) fn is_app_host(url: &str, host: &str) -> bool {
    let Some(host) = guard::host_name(host) else { return false };
    let Some((label, domain)) = host.split_once('.') else { return false };
    if url.contains('*') {
        return host_of(&url.replace("*.", "")).is_some_and(|it| it == domain);
    }

    let digest = label.rsplit('-').next().unwrap_or_default();
    domain == &LOCALHOST_SUFFIX[1..]
        && digest.len() == DIGEST_DIGITS
        && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn host_of(url: &str) -> Option<String> {
    guard::host_name(url.split_once("://")?.1)
}

/// Returns an app's DNS label. The label depends on the project, because browsers retain an app's
/// scripts and data even after another project reuses its name.
fn dns_label(name: &str, project: &str) -> String {
    let digest = store::derive_secret(&Secret::new(project), &format!("origin of {name}"));
    // Collapse repeated hyphens, because browsers decode labels that start with `xn--` as Punycode.
    let normalized_name = Vec::from_iter(name.split('-').filter(|word| !word.is_empty())).join("-");
    let short_name = format!("{:.*}", MAX_NAME_CHARS, normalized_name);
    let short_digest = format!("{:.*}", DIGEST_DIGITS, digest.reveal());
    format!("{}-{short_digest}", short_name.trim_end_matches('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_labels_are_valid_and_unique_per_app_and_project() {
        let long_prefix = "a".repeat(62);
        let long_name = format!("{long_prefix}1");
        let apps = [("lab", "a"), ("lab", "b"), ("xn--a", "a"), (long_name.as_str(), "a")];
        let mut labels = Vec::from(apps.map(|(name, project)| dns_label(name, project)));
        labels.push(dns_label(&format!("{long_prefix}2"), "a"));

        for label in &labels {
            assert!(label.parse::<api::Name>().is_ok() && !label.contains("--"), "{label}");
            assert!(is_app_host("", &format!("{label}.localhost:7085")), "{label}");
            assert_eq!(labels.iter().filter(|it| *it == label).count(), 1);
        }
        assert_eq!(labels[0].len(), "lab-".len() + 128 / 4);

        let url = "https://*.apps.example:7085";
        assert!(is_app_host(url, "a.apps.example:7085") && !is_app_host(url, "a.b.apps.example"));
        assert!(!is_app_host(url, "a.other.example") && !is_app_host("", "console.localhost"));
    }
}
