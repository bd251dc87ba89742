//! How the replicas of a variant serve, whatever their model is. A replica that was started with other settings is replaced.

use serde::{Deserialize, Serialize};

use crate::queue::Hosts;
use crate::units::{ByteSize, Span};

/// The header with which a request chooses one of many models.
pub const TARGET_MODEL: &str = "x-amzn-sagemaker-target-model";

/// The settings. With none of them, replicas answer each request at once, and keep nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Serving {
    /// It has replicas only while it has requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serverless: Option<Serverless>,
    /// If it may have no replica: the last one stops after this time without a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle: Option<Span>,
    /// Its requests wait in the store, and their answers go there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asynchronous: Option<Asynchronous>,
    /// It keeps requests and answers for monitors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capture: Option<Capture>,
    /// Threads with which a replica computes; absent: `serve.threads`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<u32>,
    /// Most requests that are computed together; absent: `serve.batch_max`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch_max: Option<u32>,
    /// With many models: the memory in which a replica keeps them; absent: the worker decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_memory: Option<ByteSize>,
    /// The same for their files; absent: half of what is free.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_disk: Option<ByteSize>,
    /// The feature groups in which the gateway looks up each row of a request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(serialize_with = "super::address::feature_group")]
    pub features: Vec<String>,
    /// The hosts on which its replicas may run.
    #[serde(skip_serializing_if = "Hosts::is_any")]
    pub hosts: Hosts,
}

impl Serving {
    /// The idle time, by default 5 minutes.
    pub fn idle(&self) -> Span {
        self.idle.unwrap_or(Span::seconds(300))
    }

    /// Whether nothing is set.
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }
}

/// A variant without replicas while it is idle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Serverless {
    /// Most requests that a coordinator accepts for it at the same time.
    pub max_concurrency: u32,
    /// It gets another replica if they have more than so many requests each.
    pub per_replica: u32,
    /// Replicas that stay when it is idle.
    pub provisioned: u32,
    /// The memory that a replica has; absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
}

impl Serverless {
    /// Most replicas that requests can start.
    pub fn replicas_max(&self) -> u32 {
        self.max_concurrency.div_ceil(self.per_replica.max(1))
    }
}

impl Default for Serverless {
    fn default() -> Self {
        Self { max_concurrency: 20, per_replica: 4, provisioned: 0, memory: None }
    }
}

/// The requests that a gateway or a queue has for the replicas of a variant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Demand {
    /// Those that wait for a replica now. For a queue: all that have no answer yet.
    pub waiting: u64,
    /// Those that were at replicas, on average since the last report.
    pub running: f64,
}

/// A variant with a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Asynchronous {
    /// The folder of the outputs, as `s3://BUCKET/PREFIX`; empty: the store's place for this endpoint.
    #[serde(serialize_with = "super::address::written")]
    pub output: String,
    /// The folder of the failures; absent: that of the outputs.
    #[serde(serialize_with = "super::address::written")]
    pub failures: Option<String>,
    /// Most requests that a replica has at the same time.
    pub concurrency: u32,
    /// With so many requests and notifications that wait, the queue is full.
    pub backlog_max: u32,
    /// Who is told when a request has ended.
    pub topics: Topics,
}

impl Asynchronous {
    /// The default of `concurrency`.
    pub const CONCURRENCY: u32 = 4;
    /// Its limit, as in SageMaker.
    pub const CONCURRENCY_MAX: u32 = 1_000;
    /// The default and the limit of `backlog_max`.
    pub const BACKLOG_MAX: u32 = 100_000;

    /// The folder of the failures.
    pub fn failures(&self) -> &str {
        self.failures.as_ref().unwrap_or(&self.output)
    }
}

impl Default for Asynchronous {
    fn default() -> Self {
        let (output, failures, topics) = Default::default();
        let (concurrency, backlog_max) = (Self::CONCURRENCY, Self::BACKLOG_MAX);
        Self { output, failures, concurrency, backlog_max, topics }
    }
}

/// The topics of the notifications about asynchronous requests. A topic is only a name, to which triggers can listen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Topics {
    /// For requests with an output.
    #[serde(serialize_with = "super::address::topic")]
    pub success: Option<String>,
    /// For those that have failed.
    #[serde(serialize_with = "super::address::topic")]
    pub error: Option<String>,
    /// Whether a notification has the output, if that is small.
    pub with_output: bool,
    /// The same for a failure.
    pub with_failure: bool,
}

/// Which requests are kept, and where.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Capture {
    /// The folder of all endpoints, as `s3://BUCKET/PREFIX`.
    #[serde(serialize_with = "super::address::written")]
    pub uri: String,
    /// The folder of the variant in it, `ENDPOINT/VARIANT`. The leader fills it in.
    #[serde(serialize_with = "super::address::subfolder")]
    pub folder: String,
    /// The share of the requests.
    pub percent: u32,
    /// Whether it keeps the bodies of requests.
    pub input: bool,
    /// Whether it keeps the bodies of answers.
    pub output: bool,
    /// The content types that are kept as CSV. All others but those of JSON are kept in Base64.
    pub csv_types: Vec<String>,
    /// The content types that are kept as JSON.
    pub json_types: Vec<String>,
}

impl Capture {
    /// Where `cluster deploy --capture` keeps them.
    pub const URI: &str = "s3://cohort/capture";

    /// The folder with the years of the variant, as `s3://BUCKET/PREFIX`.
    pub fn destination(&self) -> String {
        format!("{}/{}", self.uri.trim_end_matches('/'), self.folder)
    }
}

impl Default for Capture {
    fn default() -> Self {
        Self {
            uri: Self::URI.into(),
            folder: String::new(),
            percent: 100,
            input: true,
            output: true,
            csv_types: vec!["text/csv".into()],
            json_types: vec!["application/json".into()],
        }
    }
}
