//! The options of `cluster deploy` for asynchronous requests.

use clap::Args;
use serde_json::{Map, Value, json};

#[derive(Debug, Args)]
#[command(next_help_heading = "Asynchronous requests")]
pub(super) struct AsyncInferenceFlags {
    /// Accept queued requests, with payloads of up to 1 GiB: see `cluster predict --async`. The
    /// options below imply this [default: unchanged].
    #[arg(long = "async")]
    is_on: bool,
    /// Stop accepting queued requests. Those already in the queue are still processed.
    #[arg(long, conflicts_with_all = ["is_on", "async_output", "async_failures", "async_concurrency", "async_backlog", "success_topic", "error_topic"])]
    no_async: bool,
    /// Where outputs go [default: s3://cohort/async/ENDPOINT at first, else unchanged].
    #[arg(long, value_name = "URI")]
    async_output: Option<String>,
    /// Where failures go [default: with the outputs at first, else unchanged].
    #[arg(long, value_name = "URI")]
    async_failures: Option<String>,
    /// Maximum number of concurrent requests per replica [default: 4 at first, else unchanged].
    #[arg(long, value_name = "NUMBER")]
    async_concurrency: Option<u32>,
    /// Reject new requests once this many are queued [default: 100000 at first, else unchanged].
    #[arg(long, value_name = "NUMBER")]
    async_backlog: Option<u32>,
    /// Announce each output to the triggers of this topic; "" turns this off [default: unchanged].
    #[arg(long, value_name = "TOPIC")]
    success_topic: Option<String>,
    /// Like --success-topic, for failures.
    #[arg(long, value_name = "TOPIC")]
    error_topic: Option<String>,
}

impl AsyncInferenceFlags {
    /// Returns a JSON patch for [`api::spec::serving::AsyncInferenceConfig`], or `None` if no flag is set.
    pub(super) fn to_patch(&self) -> Option<Value> {
        let present_fields = |members: &[(&str, Option<Value>)]| -> Map<String, Value> {
            members
                .iter()
                .filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?)))
                .collect()
        };
        // An empty string becomes `null`, which clears the setting.
        let string_or_null = |flag: &Option<String>| {
            flag.as_ref().map(|value| json!(Some(value).filter(|value| !value.is_empty())))
        };

        let topics = present_fields(&[
            ("success", string_or_null(&self.success_topic)),
            ("error", string_or_null(&self.error_topic)),
        ]);
        let changes = present_fields(&[
            ("output", string_or_null(&self.async_output)),
            ("failures", string_or_null(&self.async_failures)),
            ("concurrency", self.async_concurrency.map(Value::from)),
            ("backlog_max", self.async_backlog.map(Value::from)),
            ("topics", (!topics.is_empty()).then(|| topics.into())),
        ]);

        match self.no_async {
            true => Some(Value::Null),
            false => (self.is_on || !changes.is_empty()).then(|| changes.into()),
        }
    }
}
