//! The `[store]` section of cluster.toml.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::Secret;
use crate::units::TimeSpan;

/// The object store for checkpoints, models and logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StoreSection {
    /// A `file://` folder or `s3://bucket/prefix` (also `gs://`, `az://`). Defaults to the `store`
    /// folder in cluster.dir.
    pub uri: String,
    /// How long a rank retries a checkpoint write while the store is full, before the rank fails.
    /// If the store does not respond at all, the rank waits indefinitely, unless this is "0s".
    pub patience: TimeSpan,
    /// Other cloud buckets that you use, such as ["s3://datasets"]. Work cannot write to any
    /// other bucket. Reading one prints a notice, and is rejected if its name resembles a known one
    /// or cluster.offline is set.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cloud_buckets: Vec<String>,
    /// Access to S3, also for training data.
    pub s3: S3Section,
    /// Access to Google Cloud Storage (`gs://`), also for training data.
    pub gcs: GcsSection,
    /// Access to Azure Blob Storage (`az://`), also for training data.
    pub azure: AzureSection,
    /// Encryption at rest. See [`EncryptionSection`].
    pub encryption: EncryptionSection,
    /// A marker object that must exist in the store folder. If it is missing, the folder counts as
    /// not mounted. Set by the worker, not by users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<String>,
}

impl Default for StoreSection {
    fn default() -> Self {
        Self {
            uri: String::new(),
            patience: TimeSpan::seconds(180),
            cloud_buckets: Vec::new(),
            s3: S3Section::default(),
            gcs: GcsSection::default(),
            azure: AzureSection::default(),
            encryption: EncryptionSection::default(),
            mark: None,
        }
    }
}

/// Encryption at rest, enabled by setting either field. The key must be the same on every host, and
/// set before the store is first used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionSection {
    /// File that contains the key: 64 hexadecimal digits, or 32 bytes. During key rotation, it has
    /// one key per line.
    pub key_file: PathBuf,
    /// Program that prints the key, with its arguments.
    pub key_command: Vec<String>,
}

/// Access to S3, also for training data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct S3Section {
    /// URL of an S3-compatible server. Defaults to AWS_ENDPOINT_URL, the AWS profile, or AWS.
    pub endpoint: String,
    /// The region. Defaults to AWS_REGION, the AWS profile, or us-east-1. Redirects to other
    /// regions are followed.
    pub region: String,
    /// The access key. Defaults to AWS_ACCESS_KEY_ID, the AWS profile, or the container or EC2
    /// instance role; see docs/guides/storage.md.
    pub access_key_id: String,
    /// The secret key. Defaults to AWS_SECRET_ACCESS_KEY.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<Secret>,
    /// The session token of temporary credentials. Defaults to AWS_SESSION_TOKEN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_token: Option<Secret>,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
    /// Where a request names its bucket: "path" (SERVER/BUCKET), "virtual" (BUCKET.SERVER), or
    /// "auto", which follows the AWS profile and otherwise uses the path.
    pub addressing_style: AddressingStyle,
    /// PEM file with extra certificate authorities for the server. Defaults to AWS_CA_BUNDLE, or
    /// the AWS profile.
    pub ca_bundle: PathBuf,
    /// The ARN of an IAM role that the coordinators may assume. If Cohort's own access roles are
    /// enabled, each task then gets short-lived keys scoped to its own locations. Workers that join
    /// the cluster get only short-lived keys. MinIO accepts any string as the ARN.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub role: String,
    /// URL of the service that issues the short-lived keys. Defaults to AWS_ENDPOINT_URL_STS, then
    /// `endpoint` or AWS.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub sts_endpoint: String,
    /// Where a worker's processes get their short-lived keys. Set by the worker, not by users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<CredentialIssuer>,
    /// The coordinators that act as the S3 server for a logged-in client, and the certificates to
    /// reach them. Not a user setting.
    #[serde(skip)]
    pub coordinator: Option<(Vec<crate::Address>, api_tls::TlsSection)>,
}

impl S3Section {
    /// Replaces the long-lived keys with an optional issuer of short-lived ones.
    #[must_use]
    pub fn without_keys(self, issuer: Option<CredentialIssuer>) -> Self {
        let access_key_id = String::new();
        Self { access_key_id, secret_access_key: None, session_token: None, issuer, ..self }
    }
}

/// How a worker or a task gets short-lived keys for S3.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CredentialIssuer {
    /// The URL of a coordinator's HTTP port.
    pub url: String,
    /// The credentials of a task.
    pub key: Option<Secret>,
    /// The file with the worker's key, used if `key` is `None`. It can be replaced while the worker
    /// runs.
    pub key_file: PathBuf,
    /// The storage access that the leader has granted to a task. When a worker requests the keys,
    /// the value is either `WORKLOAD_ID GRANT` or empty.
    pub grant: String,
}

/// Where a request to S3 names its bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AddressingStyle {
    /// Follow the AWS profile, and otherwise use the path.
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
    /// JSON key of a service account. Defaults to GOOGLE_APPLICATION_CREDENTIALS, the gcloud login,
    /// or the instance's service account.
    pub credentials_file: PathBuf,
    /// URL of the service. Defaults to STORAGE_EMULATOR_HOST, or Google.
    pub endpoint: String,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
}

/// Access to Azure Blob Storage (`az://`), also for training data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AzureSection {
    /// The storage account. Defaults to AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCOUNT.
    pub account: String,
    /// The account key. Defaults to AZURE_STORAGE_KEY, a service principal or the managed identity;
    /// see docs/guides/storage.md.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key: Option<Secret>,
    /// A shared access signature to use instead of the key. Defaults to AZURE_STORAGE_SAS_TOKEN.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sas_token: Option<Secret>,
    /// Secret of the service principal in AZURE_CLIENT_ID. Defaults to AZURE_CLIENT_SECRET.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<Secret>,
    /// URL of the account. Defaults to `https://ACCOUNT.blob.core.windows.net`.
    pub endpoint: String,
    /// Allow a server on another host without TLS.
    pub allow_http: bool,
}
