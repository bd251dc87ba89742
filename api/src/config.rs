//! cluster.toml: the settings of coordinators, workers and clients. The copy in the repository
//! documents every key with its default, and a test compares its keys and defaults with these
//! types.

mod coordinator;
mod http;
mod notices;
mod openid;
mod paths;
mod store;
mod worker;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use api_job::MAX_STREAMS;
pub use api_job::serve::ServeSection;
pub use api_tls::TlsSection;
use serde::{Deserialize, Serialize};

pub use self::coordinator::{CoordinatorMember, CoordinatorSection};
pub use self::http::HttpSection;
pub use self::notices::{NoticeSource, NoticesSection};
pub use self::openid::OpenIdSection;
pub use self::store::{
    AddressingStyle, AzureSection, CredentialIssuer, EncryptionSection, GcsSection, S3Section,
    StoreSection,
};
pub use self::worker::WorkerSection;
use crate::address::Address;
use crate::document::{self, DocumentError};
use crate::ids::Secret;
use crate::resources::InstanceSize;

const MIN_STREAM_CACHE_BYTES: u64 = 64 << 20;

/// The contents of cluster.toml.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterConfig {
    /// The cluster and its files.
    pub cluster: ClusterSection,
    /// The coordinators.
    pub coordinator: CoordinatorSection,
    /// The worker of this host.
    pub worker: WorkerSection,
    /// The object store for checkpoints, models and logs.
    pub store: StoreSection,
    /// Certificates. Without them, Cohort listens on loopback addresses only.
    pub tls: TlsSection,
    /// Model servers: `cluster serve` and endpoint replicas.
    pub serve: ServeSection,
    /// The HTTP port of every coordinator. It forwards /endpoints/NAME/invocations to the
    /// endpoint's replicas.
    pub http: HttpSection,
    /// Console sign-in with OpenID Connect. Must be the same on all coordinators.
    #[serde(skip_serializing_if = "OpenIdSection::is_unused")]
    pub openid: OpenIdSection,
    /// The feature store.
    pub features: FeaturesSection,
    /// Extra instance types for the SageMaker API, or overrides of the built-in sizes. Must be the
    /// same on all coordinators.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub instance_types: BTreeMap<String, InstanceSize>,
}

/// The cluster and its files.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Name of the cluster. Workers and coordinators with another name are refused.
    pub id: String,
    /// Folder on this host for the Raft log, certificates, logs and data copies.
    pub dir: PathBuf,
    /// File with the token that workers and clients must present. `cluster certs` creates one.
    pub token_file: PathBuf,
    /// Contact only hosts that you have configured explicitly. No default package index, model hub,
    /// registry or cloud is contacted; see docs/reference/outside-hosts.md. Set this on every host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// File with extra entries for the pretrained model catalogue; see docs/reference/catalogue.md.
    /// Must be the same on all coordinators, which read it at startup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catalogue: Option<PathBuf>,
}

/// Returns the folder next to the token file that keeps previous tokens. Restoring a backup needs
/// the token that was current when the backup was made.
pub fn previous_tokens_dir(token_file: &Path) -> PathBuf {
    let mut folder = token_file.as_os_str().to_owned();
    folder.push(".former");
    folder.into()
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            id: "cohort".into(),
            dir: ".cohort".into(),
            token_file: ".cohort/token".into(),
            offline: false,
            catalogue: None,
        }
    }
}

/// Returns the IPv4 loopback address with this port.
const fn loopback(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// The feature store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FeaturesSection {
    /// A Valkey or Redis server to use as the online store. Defaults to a database on the leader's
    /// disk. Must be the same on all coordinators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub valkey: Option<Secret>,
}

/// An invalid cluster.toml.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read as a configuration.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// A value is not allowed, or conflicts with another one.
    #[error("{0}")]
    InvalidValue(String),
    /// The configuration cannot be written as TOML.
    #[error(transparent)]
    Serialize(toml::ser::Error),
}

impl ClusterConfig {
    /// Reads and validates a config file. If a relative path in it does not exist in the current
    /// folder, the path is looked up next to the config file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = document::read_text(path)?;
        let mut config: Self = document::parse(&text, &path.display().to_string())?;
        config.validate()?;
        config.resolve_paths(path);
        Ok(config)
    }

    /// Serializes these settings as TOML.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        toml::to_string(self).map_err(ConfigError::Serialize)
    }

    /// Checks all values.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |message: String| Err(ConfigError::InvalidValue(message));
        self.coordinator.validate()?;

        if self.serve.body_max > self.serve.queue_bytes {
            return fail(format!(
                "serve.body_max = {} must not be more than serve.queue_bytes = {}",
                self.serve.body_max, self.serve.queue_bytes
            ));
        }

        if let Some(size) = self.worker.stream_cache_size
            && (1..MIN_STREAM_CACHE_BYTES).contains(&size.0)
        {
            return fail(format!(
                "worker.stream_cache_size = \"{size}\" is too small for the blocks that a stream \
                 reads ahead: expected at least 64MiB, or \"0B\" for no cache"
            ));
        }

        let EncryptionSection { key_file, key_command } = &self.store.encryption;
        if !key_file.as_os_str().is_empty() && !key_command.is_empty() {
            return fail(format!(
                "store.encryption.key_file = `{}` and store.encryption.key_command = `{}` are both \
                 set: remove one of them",
                key_file.display(),
                key_command[0]
            ));
        }

        let is_bucket = |uri: &str| {
            let name = uri.strip_prefix("s3://").or_else(|| uri.strip_prefix("gs://"));
            let name = name.unwrap_or_default().trim_end_matches('/');
            !name.is_empty() && !name.contains(['/', '*', ' '])
        };
        if let Some(uri) = self.store.cloud_buckets.iter().find(|uri| !is_bucket(uri)) {
            return fail(format!(
                "store.cloud_buckets has `{uri}`: expected a whole bucket, such as s3://NAME or gs://NAME"
            ));
        }

        if let Some((present, missing)) = self.tls.find_missing_key() {
            return fail(format!(
                "{present} is set, but {missing} is not: TLS needs tls.ca, tls.certificate and tls.key"
            ));
        }

        for member in &self.coordinator.members {
            // DNS names are skipped here. They are resolved only when the coordinator starts
            // listening.
            if let Some(ip) = member.address.ip() {
                self.check_listener("coordinator.members", ip)?;
            }
        }
        self.check_listener("http.listen", self.http.listen.ip())?;

        let worker = &self.worker;
        if let Some(listen) = worker.metrics_listen {
            self.check_listener("worker.metrics_listen", listen.ip())?;
        }
        if let Err(error) = crate::queue::check_labels(&worker.labels) {
            return fail(format!("worker.labels: {error}"));
        }
        if let Some(disk) = worker.project_disk.filter(|disk| disk.0 < 1 << 20) {
            return fail(format!(
                "worker.project_disk = \"{disk}\": expected at least 1MiB; the default is half of the disk"
            ));
        }
        if let Some(size) = worker.project_shm.filter(|size| size.0 < 1 << 20) {
            return fail(format!(
                "worker.project_shm = \"{size}\": expected at least 1MiB; the default is a quarter of the memory"
            ));
        }

        let worker_error =
            worker.notices.validation_error().or_else(|| worker.price_validation_error());
        if let Some(message) = worker_error
            .or_else(|| self.http.validation_error())
            .or_else(|| self.openid.validation_error())
        {
            return fail(message);
        }

        self.check_data_plane()
    }

    /// Checks the number of data streams, and that data between hosts is encrypted unless the user
    /// has turned that off.
    fn check_data_plane(&self) -> Result<(), ConfigError> {
        let worker = &self.worker;
        let is_encrypted_or_exempt = worker.plaintext_data || self.tls.is_enabled();
        let message = if !worker.data_ip().is_loopback() && !is_encrypted_or_exempt {
            format!(
                "worker.data_address = {} is not a loopback address and [tls] is empty: set tls.ca, \
                 tls.certificate and tls.key (`cluster certs` creates them), or \
                 worker.plaintext_data = true on a network that you trust",
                worker.data_ip()
            )
        } else if !(1..=MAX_STREAMS).contains(&worker.data_streams) {
            format!("worker.data_streams = {}: expected 1 to {MAX_STREAMS}", worker.data_streams)
        } else {
            return Ok(());
        };
        Err(ConfigError::InvalidValue(message))
    }

    /// Rejects a non-loopback listen address unless TLS is enabled. `setting_name` is used in the
    /// error.
    pub fn check_listener(&self, setting_name: &str, address: IpAddr) -> Result<(), ConfigError> {
        if address.is_loopback() || self.tls.is_enabled() {
            return Ok(());
        }
        Err(ConfigError::InvalidValue(format!(
            "{setting_name}: {address} is not a loopback address and [tls] is empty: set tls.ca, \
             tls.certificate and tls.key (`cluster certs` creates them), or listen on 127.0.0.1"
        )))
    }

    /// Returns this coordinator's address.
    pub fn own_address(&self) -> Option<&Address> {
        let is_this_node = |m: &&CoordinatorMember| m.node == self.coordinator.node;
        self.coordinator.members.iter().find(is_this_node).map(|m| &m.address)
    }

    /// Returns the absolute paths of the files and folders on this host that must be hidden from
    /// users' workloads.
    pub fn secret_paths(&self) -> Vec<PathBuf> {
        let cluster = &self.cluster;
        let store = &self.store;
        // `cluster certs` writes the CA key next to the CA certificate.
        let ca_key = self.tls.ca.parent().map(|folder| folder.join("ca.key"));
        let google_credentials =
            std::env::var_os("GOOGLE_APPLICATION_CREDENTIALS").map(PathBuf::from);

        let google_files = google_credentials.iter().chain([&store.gcs.credentials_file]);
        let subject_tokens = Vec::from_iter(google_files.filter_map(|it| subject_token_file(it)));

        let paths = [&cluster.dir, &cluster.token_file, &self.tls.key, &store.encryption.key_file];
        let paths = paths.into_iter().chain(&ca_key).chain(&google_credentials);
        let previous_tokens = previous_tokens_dir(&cluster.token_file);
        let paths = paths.chain([&store.gcs.credentials_file, &previous_tokens]);
        let paths = paths.chain(&subject_tokens);

        // This also drops unset paths, because `absolute` fails for an empty path.
        let paths = paths.filter_map(|path| std::path::absolute(path).ok());
        // Never treat the root folder as a secret.
        paths.filter(|path| path.parent().is_some()).collect()
    }

    /// Returns the store settings, with the URI filled in from [`Self::store_uri`].
    pub fn store_section(&self) -> StoreSection {
        StoreSection { uri: self.store_uri(), ..self.store.clone() }
    }

    /// Returns the configured store URI, or the default one.
    pub fn store_uri(&self) -> String {
        if !self.store.uri.is_empty() {
            return self.store.uri.clone();
        }
        let folder = self.cluster.dir.join("store");
        format!("file://{}", std::path::absolute(&folder).unwrap_or(folder).display())
    }
}

/// Returns the token file that a Google credentials file names for identity federation. Anyone who
/// can read that token can get the cluster's access.
fn subject_token_file(credentials_file: &Path) -> Option<PathBuf> {
    let content = std::fs::read(credentials_file).ok()?;
    let credentials: serde_json::Value = serde_json::from_slice(&content).ok()?;
    let account = credentials.get("source_credentials").unwrap_or(&credentials);
    account["credential_source"]["file"].as_str().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;
    use crate::price::Market;
    use crate::units::{ByteSize, TimeSpan};

    #[test]
    fn the_token_of_a_federated_google_identity_is_secret() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, r#"{"credential_source": {"file": "/run/token"}}"#).expect("written");

        let mut config = ClusterConfig::default();
        config.store.gcs.credentials_file = file.path().to_owned();
        assert!(config.secret_paths().contains(&PathBuf::from("/run/token")));
    }

    #[test]
    fn the_shipped_file_parses_to_the_defaults() {
        let text = include_str!("../cluster.toml");
        let shipped_config: ClusterConfig = document::parse(text, "cluster.toml").expect("parses");
        assert_eq!(shipped_config, ClusterConfig::default());

        // Every key is present, so that the file documents all of them.
        let documented: toml::Table = text.parse().expect("a table");
        let defaults = toml::Table::try_from(ClusterConfig::default()).expect("a table");
        assert_has_keys(&documented, &defaults, "");
    }

    fn assert_has_keys(documented: &toml::Table, defaults: &toml::Table, prefix: &str) {
        for (key, value) in defaults {
            let documented_value =
                documented.get(key).unwrap_or_else(|| panic!("cluster.toml lacks {prefix}{key}"));
            if let (toml::Value::Table(documented), toml::Value::Table(defaults)) =
                (documented_value, value)
            {
                assert_has_keys(documented, defaults, &format!("{prefix}{key}."));
            }
        }
    }

    #[test]
    fn ineffective_spot_notice_settings_are_rejected() {
        let validate_toml = |text: &str| {
            let config: ClusterConfig = document::parse(text, "cluster.toml").expect("parses");
            config.validate().map_err(|error| error.to_string())
        };

        let file_source_toml = "[worker.notices]\nsources = [\"file\"]\n";
        let text = validate_toml(file_source_toml).expect_err("no file");
        assert!(text.contains("worker.notices.file is empty"), "{text}");
        validate_toml(&format!("{file_source_toml}file = \"/run/leave\"\n")).expect("complete");
        let text =
            validate_toml("[worker.notices]\nfile = \"/run/leave\"\n").expect_err("no source");
        assert!(text.contains("does not contain \"file\""), "{text}");

        let aws_source_toml = "[worker.notices]\nsources = [\"aws\"]\n";
        validate_toml(&format!("{aws_source_toml}endpoint = \"http://127.0.0.1:1\"\n"))
            .expect("complete");
        let text = validate_toml(&format!("{aws_source_toml}endpoint = \"https://h\"\n"))
            .expect_err("TLS");
        assert!(text.contains("expected http://HOST"), "{text}");
        let text = validate_toml(&format!("{aws_source_toml}interval = \"1ms\"\n"))
            .expect_err("too often");
        assert!(text.contains("1ms") && text.contains("at least 10ms"), "{text}");

        let unknown_source = document::parse::<ClusterConfig>(
            "[worker.notices]\nsources = [\"azur\"]\n",
            "cluster.toml",
        );
        let text = unknown_source.expect_err("unknown").to_string();
        assert!(text.contains("did you mean `azure`?"), "{text}");
    }

    #[test]
    fn public_listeners_without_tls_are_rejected() {
        let mut config = ClusterConfig::default();
        config.coordinator.members[0].address = "0.0.0.0:7070".parse().expect("an address");
        let text = config.validate().expect_err("open").to_string();
        assert!(text.contains("0.0.0.0 is not a loopback address"), "{text}");

        let mut config = ClusterConfig::default();
        config.http.listen = "0.0.0.0:7080".parse().expect("an address");
        let text = config.validate().expect_err("open").to_string();
        assert!(text.starts_with("http.listen: 0.0.0.0 is not a loopback address"), "{text}");
    }

    #[test]
    fn data_between_hosts_is_encrypted_unless_the_user_turns_it_off() {
        let mut config = ClusterConfig::default();
        config.worker.data_address = Some(IpAddr::from([10, 0, 0, 1]));
        let text = config.validate().expect_err("unencrypted").to_string();
        for part in ["worker.data_address = 10.0.0.1", "[tls]", "worker.plaintext_data = true"] {
            assert!(text.contains(part), "`{part}` is missing: {text}");
        }

        config.worker.plaintext_data = true;
        config.validate().expect("permitted");

        config.worker.plaintext_data = false;
        config.tls =
            TlsSection { ca: "ca".into(), certificate: "host".into(), key: "host.key".into() };
        config.validate().expect("encrypted");
    }

    #[test]
    fn only_whole_buckets_can_be_named() {
        let mut config = ClusterConfig::default();
        config.store.cloud_buckets = vec!["s3://a".into(), "gs://b/".into()];
        config.validate().expect("buckets");

        for invalid_uri in ["a", "s3://", "s3://a/folder", "s3://*", "https://a"] {
            config.store.cloud_buckets = vec![invalid_uri.into()];
            let text = config.validate().expect_err(invalid_uri).to_string();
            assert!(
                text.starts_with(&format!("store.cloud_buckets has `{invalid_uri}`")),
                "{text}"
            );
        }
    }

    #[test]
    fn incomplete_tls_section_is_rejected() {
        let mut config = ClusterConfig::default();
        config.tls.key = "host.key".into();
        let text = config.validate().expect_err("no certificate authority").to_string();
        assert!(text.starts_with("tls.key is set, but tls.ca is not"), "{text}");

        config.tls.ca = "ca.pem".into();
        let text = config.validate().expect_err("no certificate").to_string();
        assert!(text.starts_with("tls.ca is set, but tls.certificate is not"), "{text}");
    }

    #[test]
    fn conflicting_values_are_rejected() {
        let mut config = ClusterConfig::default();
        config.coordinator.node = NodeId(9);
        assert!(config.validate().is_err());

        let mut config = ClusterConfig::default();
        config.coordinator.heartbeat_interval = TimeSpan::seconds(1);
        let text = config.validate().expect_err("too slow").to_string();
        assert!(text.contains("1s") && text.contains("a quarter"), "{text}");

        let mut config = ClusterConfig::default();
        config.worker.data_streams = 9;
        let text = config.validate().expect_err("too many").to_string();
        assert_eq!(text, "worker.data_streams = 9: expected 1 to 8");

        let mut config = ClusterConfig::default();
        config.worker.market = Market::Spot;
        config.worker.price_per_hour = 0.3;
        let text = config.validate().expect_err("nothing to compare with").to_string();
        assert!(text.contains("= 0.3, but worker.on_demand_price_per_hour is not"), "{text}");
        config.worker.on_demand_price_per_hour = 1.2;
        assert!(config.validate().is_ok());

        config.worker.price_per_hour = -1.0;
        let text = config.validate().expect_err("negative price").to_string();
        assert!(text.starts_with("worker.price_per_hour = -1: expected an amount"), "{text}");

        let mut config = ClusterConfig::default();
        config.http.apps_url = "https://ml.example/apps".into();
        let text = config.validate().expect_err("a path").to_string();
        assert!(text.contains("expected an address without a path"), "{text}");

        config.serve.body_max = ByteSize(512 << 20);
        let text = config.validate().expect_err("too large").to_string();
        assert!(text.contains("512MiB") && text.contains("256MiB"), "{text}");
    }
}
