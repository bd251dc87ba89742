//! Redacts the secrets in cluster.toml. Every string is hidden unless it is known to be harmless,
//! so a new setting cannot leak.

use serde_json::Value;

use crate::config::ClusterConfig;

/// The placeholder that replaces a secret.
pub const HIDDEN: &str = "(hidden)";
/// Shorter secrets are not searched for in text, because they would match ordinary words.
const SECRET_BYTES_MIN: usize = 6;
/// The keys whose values are shown, in addition to those with a non-empty default string.
const HARMLESS: [&str; 33] = [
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
    "uri",
];

/// A cluster.toml, split into displayable settings and secrets.
#[derive(Debug, Default)]
pub struct Settings {
    /// All settings, with [`REDACTED`] in place of secrets. A URL may still contain a password.
    pub shown: Value,
    /// The strings that were redacted. Callers can add more.
    pub secrets: Vec<String>,
}

impl Settings {
    /// Separates the secrets from the other settings.
    pub fn of(config: &ClusterConfig) -> Self {
        let json = |config: &ClusterConfig| serde_json::to_value(config).unwrap_or_default();
        let (mut shown, mut secrets) = (json(config), Vec::new());
        take_secrets(&mut shown, &json(&ClusterConfig::default()), &mut secrets);

        // `tls.key` is only a path, but other settings named `key` may be secrets.
        shown["tls"]["key"] = config.tls.key.to_string_lossy().into();
        secrets.retain(|it| shown["tls"]["key"] != it.as_str());
        Self { shown, secrets }
    }

    /// Replaces the secrets in `text` with [`REDACTED`].
    pub fn hide(&self, text: &str) -> String {
        let long = self.secrets.iter().filter(|it| it.len() >= SECRET_BYTES_MIN);
        let mut secrets = Vec::from_iter(long);
        // Replace the longest first, because one secret may contain another.
        secrets.sort_by_key(|it| std::cmp::Reverse(it.len()));
        secrets.into_iter().fold(text.to_owned(), |text, it| text.replace(it.as_str(), HIDDEN))
    }
}

fn take_secrets(value: &mut Value, default: &Value, secrets: &mut Vec<String>) {
    match value {
        Value::Object(members) => {
            for (key, value) in members.iter_mut().filter(|(key, _)| !HARMLESS.contains(&key.as_str())) {
                take_secrets(value, &default[key.as_str()], secrets);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|it| take_secrets(it, default, secrets)),
        Value::String(text) if !text.is_empty() && default.as_str().is_none_or(str::is_empty) => {
            secrets.push(std::mem::replace(text, HIDDEN.to_owned()));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_harmless_texts_are_shown() {
        let text = r#"
            features.valkey = "redis://:planted-1@cache"
            openid.client_secret = "planted-2"
            store.encryption.key_command = ["echo", "planted-3"]
            store.s3 = { region = "far", access_key_id = "planted-4", secret_access_key = "planted-5", session_token = "planted-5-longer" }
            store.azure = { access_key = "planted-6", sas_token = "planted-7" }
            tls.key = "/etc/host.key"
            worker.stop_timeout = "7s"
        "#;

        let settings = Settings::of(&toml::from_str(text).expect("settings"));
        let shown = &settings.shown;
        assert!(!shown.to_string().contains("planted"), "{shown}");
        assert_eq!(shown["store"]["s3"]["region"], "far");
        assert_eq!(shown["worker"]["stop_timeout"], "7s");

        let told = settings.hide("echo planted-3, planted-5-longer in /etc/host.key");
        assert_eq!(told, "echo (hidden), (hidden) in /etc/host.key");
    }
}
