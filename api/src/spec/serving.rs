//! Serving options for the replicas of an endpoint variant (one of the endpoint's models). The
//! options do not depend on the model. A replica that was started with different options is
//! replaced.

use serde::{Deserialize, Serialize};

use crate::queue::HostSelector;
use crate::spec::engine::ServingEngine;
use crate::units::{ByteSize, TimeSpan};

/// The header that selects a model on a multi-model endpoint.
pub const TARGET_MODEL_HEADER: &str = "x-amzn-sagemaker-target-model";

/// How a variant's replicas serve. By default, they respond to each request immediately and store
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServingOptions {
    /// If set, the variant has replicas only while it has requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serverless: Option<ServerlessConfig>,
    /// If the variant may scale to zero, the time without requests after which its last replica
    /// stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "idle")]
    pub idle_timeout: Option<TimeSpan>,
    /// If set, requests are queued in the store, and responses are written there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<AsyncInferenceConfig>,
    /// If set, requests and responses are captured for monitors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capture: Option<DataCaptureConfig>,
    /// Compute threads per replica. Defaults to `serve.threads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<u32>,
    /// Maximum number of requests in a batch. Defaults to `serve.batch_max`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch_max: Option<u32>,
    /// The engine for a language model.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub engine: ServingEngine,
    /// The context length in vLLM. Defaults to the longest that fits the GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_model_len: Option<u32>,
    /// The memory in which a multi-model replica caches models. By default, the worker decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_memory: Option<ByteSize>,
    /// The disk space in which a multi-model replica caches model files. Defaults to half of the
    /// free space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_disk: Option<ByteSize>,
    /// The feature groups in which each row of a request is looked up. The gateway, which forwards
    /// requests to replicas, does the lookup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(serialize_with = "super::address::feature_group")]
    pub features: Vec<String>,
    /// The hosts on which the replicas may run.
    #[serde(skip_serializing_if = "HostSelector::matches_any_host")]
    pub hosts: HostSelector,
    /// Whether the model's programs are cut off from the network, whatever the model itself says.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub network_isolation: bool,
    /// If set, responses include an explanation of each prediction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explainer: Option<Box<super::explainer::ExplainerConfig>>,
}

impl ServingOptions {
    /// Returns the idle timeout, which is 5 minutes by default.
    pub fn idle_timeout(&self) -> TimeSpan {
        self.idle_timeout.unwrap_or(TimeSpan::seconds(300))
    }

    /// Returns whether nothing is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The settings of a variant that scales to zero while it is idle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServerlessConfig {
    /// Maximum number of concurrent requests that a coordinator accepts for the variant.
    pub max_concurrency: u32,
    /// The number of requests per replica above which another replica is added.
    pub per_replica: u32,
    /// Number of replicas that stay up while the variant is idle.
    pub provisioned: u32,
    /// Each replica's memory limit, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
}

impl ServerlessConfig {
    /// Returns the maximum number of replicas that requests can start.
    pub fn max_replicas(&self) -> u32 {
        self.max_concurrency.div_ceil(self.per_replica.max(1))
    }
}

impl Default for ServerlessConfig {
    fn default() -> Self {
        Self { max_concurrency: 20, per_replica: 4, provisioned: 0, memory: None }
    }
}

/// The request load that a gateway or queue has for a variant's replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestLoad {
    /// Requests now waiting for a replica. For a queue, all requests without a response.
    pub waiting: u64,
    /// The average number of requests in flight at replicas since the last report.
    pub running: f64,
}

/// The settings of a variant that serves requests from a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AsyncInferenceConfig {
    /// The output folder, as `s3://BUCKET/PREFIX`. If empty, the endpoint's location in the store
    /// is used.
    #[serde(serialize_with = "super::address::written")]
    pub output: String,
    /// The folder for failures. Defaults to the output folder.
    #[serde(serialize_with = "super::address::written")]
    pub failures: Option<String>,
    /// Maximum number of concurrent requests per replica.
    pub concurrency: u32,
    /// The number of waiting requests and notifications at which the queue is full.
    pub backlog_max: u32,
    /// The topics to notify when a request has ended.
    pub topics: NotificationTopics,
}

impl AsyncInferenceConfig {
    /// The default of `concurrency`.
    pub const DEFAULT_CONCURRENCY: u32 = 4;
    /// The limit of `concurrency`, as in SageMaker.
    pub const MAX_CONCURRENCY: u32 = 1_000;
    /// The default and the limit of `backlog_max`.
    pub const MAX_BACKLOG: u32 = 100_000;

    /// Returns the folder for failures.
    pub fn failure_uri(&self) -> &str {
        self.failures.as_ref().unwrap_or(&self.output)
    }
}

impl Default for AsyncInferenceConfig {
    fn default() -> Self {
        Self {
            output: String::new(),
            failures: None,
            concurrency: Self::DEFAULT_CONCURRENCY,
            backlog_max: Self::MAX_BACKLOG,
            topics: NotificationTopics::default(),
        }
    }
}

/// The topics for notifications about asynchronous requests. A topic is only a name. Triggers,
/// which start runs or call webhooks, can subscribe to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NotificationTopics {
    /// The topic for successful requests.
    #[serde(serialize_with = "super::address::topic")]
    pub success: Option<String>,
    /// The topic for failed requests.
    #[serde(serialize_with = "super::address::topic")]
    pub error: Option<String>,
    /// Whether a notification includes the output, if that is small.
    pub with_output: bool,
    /// Whether a notification includes the failure, if that is small.
    pub with_failure: bool,
}

/// Which requests are captured, and where they are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DataCaptureConfig {
    /// The capture folder shared by all endpoints, as `s3://BUCKET/PREFIX`.
    #[serde(serialize_with = "super::address::written")]
    pub uri: String,
    /// The variant's subfolder, `ENDPOINT/VARIANT`. Filled in by the leader.
    #[serde(serialize_with = "super::address::subfolder")]
    pub folder: String,
    /// The percentage of requests to capture.
    pub percent: u32,
    /// Whether to capture request bodies.
    pub input: bool,
    /// Whether to capture response bodies.
    pub output: bool,
    /// The content types stored as CSV. Types that are neither CSV nor JSON are stored as Base64.
    pub csv_types: Vec<String>,
    /// The content types stored as JSON.
    pub json_types: Vec<String>,
}

impl DataCaptureConfig {
    /// Where `cluster deploy --capture` stores captured data.
    pub const DEFAULT_URI: &str = "s3://cohort/capture";

    /// Returns the variant's capture folder, as `s3://BUCKET/PREFIX`. The folder has one subfolder
    /// per year.
    pub fn destination(&self) -> String {
        format!("{}/{}", self.uri.trim_end_matches('/'), self.folder)
    }
}

impl Default for DataCaptureConfig {
    fn default() -> Self {
        Self {
            uri: Self::DEFAULT_URI.into(),
            folder: String::new(),
            percent: 100,
            input: true,
            output: true,
            csv_types: vec!["text/csv".into()],
            json_types: vec!["application/json".into()],
        }
    }
}
