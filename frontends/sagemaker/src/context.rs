//! The SageMaker frontend's dependencies, and the context and caller of each request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{EncryptionSection, StoreSection, TlsSection};
use api::resources::{InstanceSize, JobCapacity};
use api::schema::AlgorithmSchema;
pub(crate) use api::spec::image::AWS_ACCOUNT_ID;
use api::{Address, JobSpec};
use client::ClusterClient;
use coordinator_core::kinds::child::RequestSender;
use coordinator_core::permissions::AccessRequest;
use futures::future::LocalBoxFuture;
use gate::AuthorizedRequest;
use serde_json::Value;
use store::{BucketBackend, SigningKeys, Store, StoreError};

use crate::catalogue::Catalogue;
use crate::error::Result;

/// How long a response may wait for a state change when the client would otherwise poll again much
/// later. Clients time out after a minute.
pub(crate) const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(45);
/// Requests from the SageMaker SDK are long-polled only until the job is this old, because the SDK
/// shows no logs while it waits for a response.
const SDK_LONG_POLL_WINDOW_MS: u64 = 15_000;

/// The configuration of the SageMaker frontend.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// The addresses of all coordinators.
    pub coordinators: Vec<Address>,
    /// The TLS settings for connecting to the coordinators.
    pub tls: TlsSection,
    /// The cluster's token and signing keys.
    pub keys: SigningKeys,
    /// The cluster's store.
    pub store: StoreSection,
    /// Where the buckets are.
    pub buckets: BucketBackend,
    /// Holds files while they are being written to a bucket. If the buckets are local folders, this
    /// folder is on the same disk as they are.
    pub staging_dir: PathBuf,
    /// The instance types defined in cluster.toml.
    pub instance_types: BTreeMap<String, InstanceSize>,
    /// Whether to refuse protections that Cohort cannot give, instead of reporting them.
    pub refuse_ignored_protections: bool,
    /// The pretrained models.
    pub catalogue: Catalogue,
    /// The built-in algorithms.
    pub algorithms: Arc<[AlgorithmSchema]>,
    /// Chooses a job's unset settings for the cluster's GPUs, and returns a note for the user.
    pub choose_gpu_settings: fn(&mut JobSpec, &JobCapacity) -> Option<String>,
    /// Converts a third-party model in a folder to the named algorithm's format, if the algorithm
    /// can read it. The new files are added to the folder. Blocking.
    pub convert_model: fn(&str, &Path) -> Result<(), String>,
    /// Converts a third-party language model. Blocking.
    pub convert_language_model:
        fn(LanguageModelConversion) -> LocalBoxFuture<'static, Result<(), String>>,
}

impl ApiOptions {
    /// Returns whether the cluster itself encrypts all objects in its buckets.
    pub(crate) fn is_encrypted_at_rest(&self) -> bool {
        matches!(self.buckets, BucketBackend::Folder(_))
            && self.store.encryption != EncryptionSection::default()
    }
}

/// The state that operation handlers use.
#[derive(Clone)]
pub(crate) struct ApiContext {
    pub(crate) options: Arc<ApiOptions>,
    /// A cluster client that acts as the user who signed the request.
    pub(crate) client: ClusterClient,
    /// `None` in a background task of the leading coordinator. Such a task's input was authorized
    /// when the task started.
    pub(crate) authorization: Option<AuthorizedRequest>,
    /// Whether role-based access control is enabled.
    pub(crate) are_roles_on: bool,
}

impl ApiContext {
    /// Creates the context without connecting, because the coordinator in this process starts
    /// later.
    pub(crate) fn new(options: ApiOptions) -> std::io::Result<Self> {
        std::fs::create_dir_all(&options.staging_dir)?;
        let client = ClusterClient::with_keys(&options.coordinators, &options.tls, &options.keys);
        let client = client.map_err(std::io::Error::other)?;
        Ok(Self { options: Arc::new(options), client, authorization: None, are_roles_on: false })
    }

    /// Returns a copy that acts as the caller of one request.
    pub(crate) fn with_authorization(&self, authorization: &AuthorizedRequest) -> Self {
        let client = self.client.as_caller(authorization.caller().clone());
        let are_roles_on = authorization.permissions().are_roles_on;
        Self {
            options: Arc::clone(&self.options),
            client,
            authorization: Some(authorization.clone()),
            are_roles_on,
        }
    }

    /// Returns a copy for checking whether a name is free. See [`ClusterClient::for_name_check`].
    pub(crate) fn for_name_check(&self) -> Self {
        Self { client: self.client.for_name_check(), ..self.clone() }
    }

    /// Creates the context for a request that a record, such as a pipeline run, makes on a user's
    /// behalf.
    pub(crate) async fn for_sender(options: ApiOptions, sender: &RequestSender) -> Result<Self> {
        let api = Self::new(options)?;
        let client = api.client.as_caller(sender.caller());
        Ok(Self { are_roles_on: client.whoami().await?.are_roles_on, client, ..api })
    }

    /// Authorizes an action that the frontend performs itself, and that the leading coordinator
    /// therefore never checks.
    pub(crate) async fn authorize(&self, action: AccessRequest<'_>) -> Result<()> {
        match &self.authorization {
            Some(authorization) => Ok(authorization.authorize(action).await?),
            None => Ok(()),
        }
    }

    pub(crate) fn store(&self) -> Result<Store, StoreError> {
        Store::open(&self.options.store, &self.options.store.uri)
    }
}

/// A call to an API operation.
#[derive(Clone, Copy)]
pub(crate) struct OperationCall<'a> {
    pub(crate) api: &'a ApiContext,
    pub(crate) caller: &'a ApiCaller,
    pub(crate) operation: &'a str,
    pub(crate) request: &'a Value,
}

impl<'a> OperationCall<'a> {
    pub(crate) fn new(
        api: &'a ApiContext,
        caller: &'a ApiCaller,
        operation: &'a str,
        request: &'a Value,
    ) -> Self {
        Self { api, caller, operation, request }
    }
}

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct ApiCaller {
    pub(crate) user: String,
    pub(crate) region: String,
    /// The URL at which the caller reached this API. Jobs use the same URL.
    pub(crate) url: String,
    /// How the caller polls for state changes.
    pub(crate) polling: PollingStyle,
}

impl ApiCaller {
    /// Restores the caller stored in a record, such as a pipeline run, that makes requests on the
    /// caller's behalf.
    pub(crate) fn from_sender(RequestSender { user, region, url, .. }: RequestSender) -> Self {
        Self { user, region, url, polling: PollingStyle::Once }
    }

    /// Converts the caller to the form that records store.
    pub(crate) fn to_sender(&self) -> RequestSender {
        let Self { user, region, url, .. } = self.clone();
        // The leader fills in the record's project.
        RequestSender { user, region, url, project: String::new() }
    }

    /// Returns how long a response may wait for a job created at `created_ms` to finish.
    pub(crate) fn long_poll_duration(&self, created_ms: u64) -> Duration {
        match self.polling {
            PollingStyle::Waiter => LONG_POLL_TIMEOUT,
            PollingStyle::Sdk => remaining_wait(created_ms, SDK_LONG_POLL_WINDOW_MS),
            PollingStyle::Once => Duration::ZERO,
        }
    }

    /// Formats a resource's ARN.
    pub(crate) fn arn(&self, resource_type: &str, name: &str) -> String {
        format!("arn:aws:sagemaker:{}:{AWS_ACCOUNT_ID}:{resource_type}/{name}", self.region)
    }
}

/// Returns the time left in a window of `window_ms` that started at `since_ms`.
pub(crate) fn remaining_wait(since_ms: u64, window_ms: u64) -> Duration {
    Duration::from_millis((since_ms + window_ms).saturating_sub(api::now_ms()).min(window_ms))
}

/// How a client polls for a resource's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PollingStyle {
    /// Any other client: it is not assumed to poll, so it gets an immediate response.
    Once,
    /// The SageMaker SDK: polls every 30 seconds until the job finishes, showing logs in between.
    Sdk,
    /// A boto3 waiter: polls every one or two minutes until the job finishes.
    Waiter,
}

/// A request to convert a language model.
pub struct LanguageModelConversion {
    /// The model to convert.
    pub source: LanguageModelSource,
    /// The data type for the weight matrices, such as `q8_0`. `None` leaves it unchanged.
    pub weights: Option<&'static str>,
    /// An empty folder for `model.safetensors` and `model.json`, or for the original files if the
    /// built-in engine does not support the model.
    pub output_dir: PathBuf,
}

/// The location of a language model.
pub enum LanguageModelSource {
    /// A folder in Hugging Face's layout, or a GGUF file.
    Folder(PathBuf),
    /// The Hugging Face hub.
    Hub {
        /// `ORG/NAME`.
        name: String,
        /// A branch, a tag or a commit.
        revision: Option<String>,
        /// The Hub access token from the request.
        token: Option<String>,
        /// An empty folder for the download.
        cache: PathBuf,
    },
}
