//! Redacts the secrets in cluster.toml. Every string is hidden unless it is known to be harmless,
//! so a new setting cannot leak.

use serde_json::Value;

use crate::config::ClusterConfig;

/// The placeholder that replaces a secret.
pub const REDACTED: &str = "(hidden)";
/// Shorter secrets are not searched for in text, because they would match ordinary words.
const MIN_SECRET_BYTES: usize = 6;
/// The keys whose values are shown. A key whose default is a non-empty string is also shown,
/// without being listed here.
const NON_SECRET_KEYS: [&str; 34] = [
    "account",
    "address",
    "apps_url",
    "ca",
    "ca_bundle",
    "cache_size",
    "certificate",
    "client_id",
    "cloud_buckets",
    "console_url",
    "credentials_file",
    "data_address",
    "endpoint",
    "file",
    "gpus",
    "hosts",
    "issuer",
    "key_file",
    "labels",
    "media_hosts",
    "members",
    "metrics_listen",
    "name",
    "packages",
    "project",
    "project_disk",
    "project_shm",
    "reachable",
    "region",
    "roles",
    "scopes",
    "sources",
    "stream_cache_size",
    "uri",
];

/// A cluster.toml, split into displayable settings and secrets.
#[derive(Debug, Default)]
pub struct RedactedSettings {
    /// All settings, with [`REDACTED`] in place of secrets. A URL may still contain a password.
    pub visible: Value,
    /// The strings that were redacted. Callers can add more.
    pub secrets: Vec<String>,
}

impl RedactedSettings {
    /// Separates the secrets from the other settings.
    pub fn from_config(config: &ClusterConfig) -> Self {
        let json = |config: &ClusterConfig| serde_json::to_value(config).unwrap_or_default();
        let mut visible = json(config);
        let mut secrets = Vec::new();
        take_secrets(&mut visible, &json(&ClusterConfig::default()), &mut secrets);

        // Restore `tls.key`, which is only a path. It cannot be in `NON_SECRET_KEYS`, because other
        // settings named `key` may be secrets.
        visible["tls"]["key"] = config.tls.key.to_string_lossy().into();
        secrets.retain(|it| visible["tls"]["key"] != it.as_str());
        Self { visible, secrets }
    }

    /// Replaces the secrets in `text` with [`REDACTED`].
    pub fn redact(&self, text: &str) -> String {
        let long_secrets = self.secrets.iter().filter(|it| it.len() >= MIN_SECRET_BYTES);
        let mut secrets = Vec::from_iter(long_secrets);
        // Replace the longest first, because one secret may contain another.
        secrets.sort_by_key(|it| std::cmp::Reverse(it.len()));
        secrets.into_iter().fold(text.to_owned(), |text, it| text.replace(it.as_str(), REDACTED))
    }
}

fn take_secrets(value: &mut Value, default: &Value, secrets: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (key, value) in
                fields.iter_mut().filter(|(key, _)| !NON_SECRET_KEYS.contains(&key.as_str()))
            {
                take_secrets(value, &default[key.as_str()], secrets);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|it| take_secrets(it, default, secrets)),
        Value::String(text) if !text.is_empty() && default.as_str().is_none_or(str::is_empty) => {
            secrets.push(std::mem::replace(text, REDACTED.to_owned()));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_non_secret_strings_are_shown() {
        let text = r#"
            features.valkey = "redis://:planted-1@cache"
            openid.client_secret = "planted-2"
            store.encryption.key_command = ["echo", "planted-3"]
            store.s3 = { region = "far", access_key_id = "planted-4", secret_access_key = "planted-5", session_token = "planted-5-longer" }
            store.azure = { access_key = "planted-6", sas_token = "planted-7" }
            tls.key = "/etc/host.key"
            worker.stop_timeout = "7s"
        "#;

        let settings = RedactedSettings::from_config(&toml::from_str(text).expect("settings"));
        let visible = &settings.visible;
        assert!(!visible.to_string().contains("planted"), "{visible}");
        assert_eq!(visible["store"]["s3"]["region"], "far");
        assert_eq!(visible["worker"]["stop_timeout"], "7s");

        let redacted = settings.redact("echo planted-3, planted-5-longer in /etc/host.key");
        assert_eq!(redacted, "echo (hidden), (hidden) in /etc/host.key");
    }
}
