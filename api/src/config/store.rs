//! The section `[store]` of cluster.toml.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::Secret;
use crate::units::Span;

/// The object store for checkpoints, models and logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// `file://` folder or `s3://bucket/prefix`; empty: the folder `store` in cluster.dir.
    pub uri: String,
    /// How long a rank tries to write a checkpoint while the store is full or does not answer. Then
    /// the rank fails.
    pub patience: Span,
    /// Access to S3, also for training data.
    pub s3: S3Section,
    /// Encryption of what the cluster stores. Set one of the two keys to turn it on. It must be the
    /// same on every host, and set before the store is used for the first time.
    pub encryption: EncryptionSection,
}

impl Default for StoreSection {
    fn default() -> Self {
        Self {
            uri: String::new(),
            patience: Span::seconds(180),
            s3: S3Section::default(),
            encryption: EncryptionSection::default(),
        }
    }
}

/// Encryption of what the cluster stores. Set one of the two keys to turn it on. It must be the same
/// on every host, and set before the store is used for the first time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionSection {
    /// File that contains the key: 64 hexadecimal digits, or 32 bytes. While it is renewed: a key in each line.
    pub key_file: PathBuf,
    /// Program that prints the key, with its arguments.
    pub key_command: Vec<String>,
}

/// Access to S3, also for training data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct S3Section {
    /// Address of an S3-compatible server; empty: AWS_ENDPOINT_URL, the AWS profile, or AWS.
    pub endpoint: String,
    /// Region; empty: AWS_REGION, the AWS profile, or us-east-1. Buckets in other regions are followed.
    pub region: String,
    /// Access key; empty: AWS_ACCESS_KEY_ID, the AWS profile, or the role of the container or the EC2
    /// instance; see docs/guides/storage.md.
    pub access_key_id: String,
    /// Secret key; without this line: AWS_SECRET_ACCESS_KEY.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<Secret>,
    /// Session token of temporary credentials; without this line: AWS_SESSION_TOKEN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_token: Option<Secret>,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
    /// No setting: the server is a coordinator, which a login reaches with these certificates.
    #[serde(skip)]
    pub coordinator: Option<api_tls::TlsSection>,
}
