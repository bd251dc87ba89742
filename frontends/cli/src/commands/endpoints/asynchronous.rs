//! The options of `cluster deploy` for asynchronous requests.

use clap::Args;
use serde_json::{Map, Value, json};

#[derive(Debug, Args)]
#[command(next_help_heading = "Asynchronous requests")]
pub(super) struct Asynchronous {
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
    /// Refuse new requests once this many are queued [default: 100000 at first, else unchanged].
    #[arg(long, value_name = "NUMBER")]
    async_backlog: Option<u32>,
    /// Announce each output to the triggers of this topic; "" turns this off [default: unchanged].
    #[arg(long, value_name = "TOPIC")]
    success_topic: Option<String>,
    /// Like --success-topic, for failures.
    #[arg(long, value_name = "TOPIC")]
    error_topic: Option<String>,
}

impl Asynchronous {
    /// Returns a JSON patch for [`api::spec::serving::Asynchronous`], or `None` if no flag is set.
    pub(super) fn patch(&self) -> Option<Value> {
        let given = |members: &[(&str, Option<Value>)]| -> Map<String, Value> {
            members
                .iter()
                .filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?)))
                .collect()
        };
        let text = |flag: &Option<String>| {
            flag.as_ref().map(|value| json!(Some(value).filter(|value| !value.is_empty())))
        };

        let topics =
            given(&[("success", text(&self.success_topic)), ("error", text(&self.error_topic))]);
        let changes = given(&[
            ("output", text(&self.async_output)),
            ("failures", text(&self.async_failures)),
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
