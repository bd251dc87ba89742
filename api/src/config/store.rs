//! The section `[store]` of cluster.toml.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::Secret;
use crate::units::Span;

/// The object store for checkpoints, models and logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// `file://` folder or `s3://bucket/prefix` (also `gs://`, `az://`); empty: the folder `store` in cluster.dir.
    pub uri: String,
    /// How long a rank tries to write a checkpoint while the store is full. Then the rank fails. A store
    /// that does not answer is waited for without a limit, unless this is "0s".
    pub patience: Span,
    /// Further buckets of a cloud that you use, such as ["s3://datasets"]. Commands print a notice before
    /// they use any other, and refuse it with cluster.offline.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cloud_buckets: Vec<String>,
    /// Access to S3, also for training data.
    pub s3: S3Section,
    /// Access to Google Cloud Storage (`gs://`), also for training data.
    pub gcs: GcsSection,
    /// Access to Azure Blob Storage (`az://`), also for training data.
    pub azure: AzureSection,
    /// Encryption of what the cluster stores. Set one of the two keys to turn it on. It must be the
    /// same on every host, and set before the store is used for the first time.
    pub encryption: EncryptionSection,
    /// No setting: a worker names here the object without which a folder counts as not mounted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<String>,
}

impl Default for StoreSection {
    fn default() -> Self {
        Self {
            uri: String::new(),
            patience: Span::seconds(180),
            cloud_buckets: Vec::new(),
            s3: S3Section::default(),
            gcs: GcsSection::default(),
            azure: AzureSection::default(),
            encryption: EncryptionSection::default(),
            mark: None,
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
    /// Where a request names its bucket: "path" (SERVER/BUCKET), "virtual" (BUCKET.SERVER), or "auto": as the
    /// AWS profile says, and otherwise in the path.
    pub addressing_style: AddressingStyle,
    /// PEM file with further certificate authorities for the server; empty: AWS_CA_BUNDLE, or the AWS profile.
    pub ca_bundle: PathBuf,
    /// A role that the coordinators may assume, as an ARN. With roles on, each task then gets short-lived keys for its
    /// own places, and workers that join get no others. MinIO takes any text.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// Address of the service that issues these keys; empty: AWS_ENDPOINT_URL_STS, or else `endpoint` or AWS.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sts_endpoint: String,
    /// No setting: a worker says here where its processes get these keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<Issuer>,
    /// No setting: the server is any of these coordinators, which a login reaches with these certificates.
    #[serde(skip)]
    pub coordinator: Option<(Vec<crate::Address>, api_tls::TlsSection)>,
}

impl S3Section {
    /// The same without lasting keys.
    #[must_use]
    pub fn without_keys(self, issuer: Option<Issuer>) -> Self {
        let access_key_id = String::new();
        Self { access_key_id, secret_access_key: None, session_token: None, issuer, ..self }
    }
}

/// How a worker or a task gets short-lived keys for S3.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Issuer {
    /// A coordinator's HTTP port.
    pub url: String,
    /// The credentials of a task.
    pub key: Option<Secret>,
    /// Otherwise the file with a worker's key, which can be replaced while it runs.
    pub key_file: PathBuf,
    /// What the leader has granted to a task. A worker puts the id of the workload and a space before it, or leaves it empty.
    pub grant: String,
}

/// Where a request to S3 names its bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressingStyle {
    /// As the AWS profile says, and otherwise in the path.
    #[default]
    Auto,
    /// `SERVER/BUCKET/KEY`.
    Path,
    /// `BUCKET.SERVER/KEY`.
    Virtual,
}

/// Access to Google Cloud Storage (`gs://`), also for training data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GcsSection {
    /// JSON key of a service account; empty: GOOGLE_APPLICATION_CREDENTIALS, the login of gcloud, or the
    /// service account of the instance.
    pub credentials_file: PathBuf,
    /// Address of the service; empty: STORAGE_EMULATOR_HOST, or Google.
    pub endpoint: String,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
}

/// Access to Azure Blob Storage (`az://`), also for training data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AzureSection {
    /// Storage account; empty: AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCOUNT.
    pub account: String,
    /// Key of the account; without this line: AZURE_STORAGE_KEY, a service principal or the managed
    /// identity; see docs/guides/storage.md.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key: Option<Secret>,
    /// Shared access signature, in place of the key; without this line: AZURE_STORAGE_SAS_TOKEN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sas_token: Option<Secret>,
    /// Secret of the service principal in AZURE_CLIENT_ID; without this line: AZURE_CLIENT_SECRET.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<Secret>,
    /// Address of the account; empty: `https://ACCOUNT.blob.core.windows.net`.
    pub endpoint: String,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
}
