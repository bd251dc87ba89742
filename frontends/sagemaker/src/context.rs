//! What a request is answered with, and who sends it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::Address;
use api::config::{StoreSection, TlsSection};
use api::resources::InstanceSize;
use api::schema::AlgorithmSchema;
pub(crate) use api::spec::image::ACCOUNT;
use client::ClusterClient;
use coordinator_core::kinds::child::Sender;
use coordinator_core::rights::Action;
use futures::future::LocalBoxFuture;
use gate::Pass;
use serde_json::Value;
use store::{Buckets, SigningKeys, Store, StoreError};

use crate::catalogue::Catalogue;
use crate::error::Result;

/// How long an answer waits for a change, if the caller would only ask again much later. Clients wait a minute for an
/// answer.
pub(crate) const HOLD: Duration = Duration::from_secs(45);
/// The SDK shows no logs while it waits for an answer. So it only waits while the job is young, in milliseconds.
const YOUNG_MS: u64 = 15_000;

/// What the API needs.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// All coordinators.
    pub coordinators: Vec<Address>,
    /// Certificates for them.
    pub tls: TlsSection,
    /// The cluster's token and signing keys.
    pub keys: SigningKeys,
    /// The cluster's store.
    pub store: StoreSection,
    /// Where the buckets are.
    pub buckets: Buckets,
    /// A folder for files on their way to a bucket, on the same disk if the buckets are folders.
    pub staging: PathBuf,
    /// The instance types of cluster.toml.
    pub instance_types: BTreeMap<String, InstanceSize>,
    /// The pretrained models.
    pub catalogue: Catalogue,
    /// The built-in algorithms.
    pub algorithms: Arc<[AlgorithmSchema]>,
    /// Adds the files of an algorithm's model to a folder with a model of other software, if the algorithm reads that. It
    /// blocks.
    pub convert: fn(&str, &Path) -> Result<(), String>,
    /// Converts a language model of other software. It blocks, too.
    pub convert_text: fn(TextModel) -> LocalBoxFuture<'static, Result<(), String>>,
}

/// What requests are answered with.
#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) options: Arc<ApiOptions>,
    /// The cluster. Its commands carry the user who has signed the request.
    pub(crate) client: ClusterClient,
    /// Absent in a task of the leader, whose input was checked when it began.
    pub(crate) pass: Option<Pass>,
    pub(crate) are_roles_on: bool,
}

impl Api {
    /// Does not connect yet: the coordinator in this process starts later.
    pub(crate) fn new(options: ApiOptions) -> std::io::Result<Self> {
        std::fs::create_dir_all(&options.staging)?;
        let client = ClusterClient::with_keys(&options.coordinators, &options.tls, &options.keys);
        let client = client.map_err(std::io::Error::other)?;
        Ok(Self { options: Arc::new(options), client, pass: None, are_roles_on: false })
    }

    /// The same for one request.
    pub(crate) fn with_pass(&self, pass: &Pass) -> Self {
        let (client, are_roles_on) =
            (self.client.as_caller(pass.caller().clone()), pass.rights().are_roles_on);
        Self { options: Arc::clone(&self.options), client, pass: Some(pass.clone()), are_roles_on }
    }

    /// The same to ask whether a name is free. See [`ClusterClient::probing`].
    pub(crate) fn probing(&self) -> Self {
        Self { client: self.client.probing(), ..self.clone() }
    }

    /// The same for the request of a record.
    pub(crate) async fn of_sender(options: ApiOptions, sender: &Sender) -> Result<Self> {
        let api = Self::new(options)?;
        let client = api.client.as_caller(sender.caller());
        Ok(Self { are_roles_on: client.whoami().await?.are_roles_on, client, ..api })
    }

    /// Decides about what the leader is not asked for.
    pub(crate) async fn allow(&self, action: Action<'_>) -> Result<()> {
        match &self.pass {
            Some(pass) => Ok(pass.allow(action).await?),
            None => Ok(()),
        }
    }

    pub(crate) fn store(&self) -> Result<Store, StoreError> {
        Store::open(&self.options.store, &self.options.store.uri)
    }
}

/// An operation that is to be answered.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) api: &'a Api,
    pub(crate) caller: &'a Caller,
    pub(crate) operation: &'a str,
    pub(crate) request: &'a Value,
}

impl<'a> Call<'a> {
    pub(crate) fn new(
        api: &'a Api,
        caller: &'a Caller,
        operation: &'a str,
        request: &'a Value,
    ) -> Self {
        Self { api, caller, operation, request }
    }
}

/// Who sends a request.
#[derive(Clone)]
pub(crate) struct Caller {
    pub(crate) user: String,
    pub(crate) region: String,
    /// Where the caller has found this API. Jobs use the same address.
    pub(crate) url: String,
    /// How it asks.
    pub(crate) asks: Asks,
}

impl Caller {
    /// The one in whose name a record makes a request.
    pub(crate) fn of(Sender { user, region, url, .. }: Sender) -> Self {
        Self { user, region, url, asks: Asks::Once }
    }

    /// What a record keeps of it.
    pub(crate) fn sender(&self) -> Sender {
        let Self { user, region, url, .. } = self.clone();
        // The leader adds the project of the record.
        Sender { user, region, url, project: String::new() }
    }

    /// How long an answer waits for the end of a job that was created at this time.
    pub(crate) fn hold(&self, created_ms: u64) -> Duration {
        match self.asks {
            Asks::Waiter => HOLD,
            Asks::Sdk => left(created_ms, YOUNG_MS),
            Asks::Once => Duration::ZERO,
        }
    }

    /// The name of a resource.
    pub(crate) fn arn(&self, kind: &str, name: &str) -> String {
        format!("arn:aws:sagemaker:{}:{ACCOUNT}:{kind}/{name}", self.region)
    }
}

/// What is left of a wait that has begun at this time.
pub(crate) fn left(since_ms: u64, hold_ms: u64) -> Duration {
    Duration::from_millis((since_ms + hold_ms).saturating_sub(api::now_ms()).min(hold_ms))
}

/// How a client asks for the state of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asks {
    Once,
    /// As the SageMaker SDK: every half minute until it has ended. Meanwhile it shows the logs.
    Sdk,
    /// As the waiters of boto3: every one or two minutes until it has ended.
    Waiter,
}

/// A language model that is to be converted.
pub struct TextModel {
    /// Where it is.
    pub source: TextSource,
    /// The type of its matrices, such as `q8_0`; absent: their own.
    pub weights: Option<&'static str>,
    /// An empty folder for `model.safetensors` and `model.json`, or for its own files if the built-in engine lacks it.
    pub to: PathBuf,
}

/// Where a language model is.
pub enum TextSource {
    /// A folder as Hugging Face stores models, or a GGUF file.
    Folder(PathBuf),
    /// The Hugging Face hub.
    Hub {
        /// `ORG/NAME`.
        name: String,
        /// A branch, a tag or a commit.
        revision: Option<String>,
        /// That of the request.
        token: Option<String>,
        /// An empty folder for the download.
        cache: PathBuf,
    },
}
