//! Writes the diagnostics file of `cluster doctor --bundle` for bug reports, and keeps secrets out
//! of it.
//!
//! The bundle omits logs, records and the values of environment variables, where users may have put
//! secrets. Messages from other programs can still quote a secret, so known secrets and anything
//! that looks like one are redacted from every string.

use std::fs;
use std::path::Path;

use api::config::ClusterConfig;
use api::diagnosis::settings::{REDACTED, RedactedSettings};
use regex::Regex;
use serde_json::{Value, json};

use super::facts::DoctorFacts;
use super::findings::run_checks;
use crate::certificates::write_private;
use crate::commands::check::redact_user;
use crate::error::{CliError, ErrorContext, Result};

/// Patterns for likely secrets, in order: URL credentials, a URL query, a user's access key, an AWS
/// key id, a PEM line printed as bytes, and any very long word. The first capture group is kept.
const SECRET_PATTERNS: [&str; 6] = [
    r"(://)[^\s`]*@",
    r"(://[^\s`?]*\?)[^\s`]+",
    r"(\bkey-\w+\.)[\w.-]+",
    r"()\bA[KS]IA[A-Z0-9]{12,}",
    r"()\[(?:\d+, ){8,}\d+\]",
    r"()[A-Za-z0-9+=]{32,}",
];
/// An environment variable is treated as a secret if its name contains any of these words.
const SECRET_WORDS: [&str; 5] = ["KEY", "TOKEN", "SECRET", "PASSWORD", "CONNECTION_STRING"];
/// The bundle lists the names of the environment variables that contain one of these.
const REPORTED_VARIABLE_WORDS: [&str; 11] = [
    "COHORT_", "AWS_", "AZURE_", "GOOGLE_", "HF_", "UV_", "PIP_", "CUDA_", "NCCL_", "SSL_",
    "_PROXY",
];

/// Removes secrets from strings.
pub(super) struct Redactor {
    settings: RedactedSettings,
    patterns: Vec<Regex>,
}

impl Redactor {
    /// Collects the known secrets from the settings, the token file and the environment.
    pub(super) fn from_config(config: &ClusterConfig) -> Result<Self> {
        let mut settings = RedactedSettings::from_config(config);
        let token = api::protocol::connect::read_token(&config.cluster.token_file);
        settings.secrets.extend(token.ok().map(|token| token.reveal().to_owned()));
        settings
            .secrets
            .extend(matching_variables(&SECRET_WORDS).into_iter().map(|(_, value)| value));
        let patterns = SECRET_PATTERNS.into_iter().map(Regex::new).collect::<Result<Vec<_>, _>>();
        Ok(Self { settings, patterns: patterns.or_internal("cannot scan for secrets")? })
    }

    pub(super) fn redact(&self, text: &str) -> String {
        let replacement = format!("${{1}}{REDACTED}");
        let apply_pattern = |text: String, pattern: &Regex| {
            pattern.replace_all(&text, replacement.as_str()).into_owned()
        };
        self.patterns.iter().fold(self.settings.redact(text), apply_pattern)
    }

    /// Redacts every string in `value`, and also removes the user's name from paths.
    fn redact_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = redact_user(&self.redact(text)),
            Value::Array(items) => items.iter_mut().for_each(|it| self.redact_json(it)),
            Value::Object(members) => members.values_mut().for_each(|it| self.redact_json(it)),
            _ => {}
        }
    }
}

/// Returns the name and value of each environment variable whose name contains one of `words`.
fn matching_variables(words: &[&str]) -> Vec<(String, String)> {
    let to_string = |it: std::ffi::OsString| it.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (to_string(name), to_string(value)));
    variables
        .filter(|(name, _)| words.iter().any(|word| name.to_uppercase().contains(word)))
        .collect()
}

/// Writes the bundle to a file that only its owner can read.
pub(super) fn write_bundle(path: &Path, mut facts: DoctorFacts, redactor: &Redactor) -> Result<()> {
    // The bundle is renamed into place. With a path like `/dev/stdout`, that would replace the link
    // instead of writing to it.
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        let message = format!("--bundle {}: found a folder, a link or a device", path.display());
        return Err(
            CliError::usage(message).with_hint("specify a file, such as cohort-doctor.json")
        );
    }

    let is_bundle = |text: &[u8]| {
        serde_json::from_slice::<Value>(text).is_ok_and(|it| it["findings"].is_array())
    };
    if fs::read(path).is_ok_and(|contents| !contents.is_empty() && !is_bundle(&contents)) {
        let message = format!("--bundle {}: this file exists and is not a bundle", path.display());
        return Err(
            CliError::usage(message).with_hint("specify a new file, such as cohort-doctor.json")
        );
    }

    // The error can quote any line of a settings file that failed to load. The secrets in that file
    // are unknown, so they cannot be redacted.
    if let Some(error) = &mut facts.settings_error {
        *error = "the settings or the token cannot be used; `cluster doctor` prints why".to_owned();
    }

    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let os_release = read("/etc/os-release");
    let os_name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let mut bundle = json!({
        "version": env!("COHORT_VERSION"),
        "created_ms": api::now_ms(),
        "system": {
            "name": os_name.map(|name| name.trim_matches('"')),
            "kernel": read("/proc/sys/kernel/osrelease").trim(),
            "architecture": std::env::consts::ARCH,
        },
        "findings": run_checks(&facts),
        "facts": facts,
        "settings": redactor.settings.visible,
        "variables": Vec::from_iter(matching_variables(&REPORTED_VARIABLE_WORDS).into_iter().map(|(name, _)| name)),
    });

    redactor.redact_json(&mut bundle);
    write_private(path, format!("{bundle:#}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_likely_secrets_are_redacted() {
        let redactor = Redactor::from_config(&ClusterConfig::default()).expect("patterns");
        for (text, expected) in [
            ("at `https://ann:p/w@d@s3.lab/a`: 403", "at `https://(hidden)s3.lab/a`: 403"),
            ("GET https://a.lab/b?sv=1&sig=abc failed", "GET https://a.lab/b?(hidden) failed"),
            ("with key-0a1b.c2-d3.e4 here", "with key-0a1b.(hidden) here"),
            ("<Id>AKIAPLANTED012345678</Id>", "<Id>(hidden)</Id>"),
            ("start: [45, 45, 45, 45, 45, 66, 69, 71, 73, 78]", "start: (hidden)"),
            ("got 00112233445566778899aabbccddeeff.", "got (hidden)."),
        ] {
            assert_eq!(redactor.redact(text), expected);
        }

        let harmless_text =
            "`/var/lib/cohort/worker-gpu-host-17/host.key` at https://c1:7080; is it running?";
        assert_eq!(redactor.redact(harmless_text), harmless_text);
    }
}
