//! The options of `cluster deploy` that say how replicas serve. Those that are not given stay as they are.

use clap::Args;
use client::ClusterClient;
use serde_json::{Map, Value, json};

use crate::error::{CliError, Result};

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Keep this percentage of the requests, with their answers, for monitors; 0 ends it [default: unchanged].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(..=100))]
    capture: Option<u32>,
    /// Where captured requests go [default: unchanged; at first s3://cohort/capture, or files/capture in the store if that
    /// is S3].
    #[arg(long, value_name = "URI", requires = "capture")]
    capture_to: Option<String>,
    /// Threads with which each replica computes; 0: as `serve.threads` says [default: unchanged].
    #[arg(long)]
    threads: Option<u32>,
    /// Most requests that are computed together; 0: as `serve.batch_max` says [default: unchanged].
    #[arg(long, value_name = "NUMBER")]
    batch_max: Option<u32>,
    /// Add the newest values of a feature group to each row of a request, by its id. FIELD has the id, if that has another
    /// name than in the group. May be repeated [default: unchanged].
    #[arg(long, value_name = "GROUP[=FIELD]")]
    features: Vec<String>,
    /// Look no features up any more.
    #[arg(long, conflicts_with = "features")]
    no_features: bool,
    /// Run replicas only on hosts with this label; KEY= takes that back [default: unchanged].
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::args::label)]
    host_label: Vec<(String, String)>,
    /// Run replicas only on GPUs with these words in their name, such as H200; '' takes that back [default: unchanged].
    #[arg(long, value_name = "KIND")]
    gpu_kind: Option<String>,
    #[command(flatten)]
    asynchronous: super::asynchronous::Asynchronous,
}

impl Settings {
    /// Refuses a feature group in which nothing can be looked up.
    pub(super) async fn check(&self, client: &ClusterClient) -> Result<()> {
        for name in self.features.iter().filter_map(|text| text.split('=').next()) {
            if !client.feature_group(name).await?.spec.online {
                return Err(CliError::usage(format!("feature group `{name}` has no online store")));
            }
        }
        Ok(())
    }

    /// The changes of [`api::spec::serving::Serving`]. `null` removes a setting.
    pub(super) fn patch(&self, files: &str) -> Map<String, Value> {
        let unless_zero = |number: u32| json!((number > 0).then_some(number));
        let capture = self.capture.map(|percent| match (percent, &self.capture_to) {
            (0, _) => Value::Null,
            (_, Some(uri)) => json!({ "percent": percent, "uri": uri }),
            (_, None) => requests::monitor::capture(percent, files),
        });
        let unless_empty = |text: &String| json!((!text.is_empty()).then_some(text));
        let labels = self.host_label.iter().map(|(key, value)| (key.clone(), unless_empty(value)));
        let mut hosts = Map::new();
        hosts.extend((!self.host_label.is_empty()).then(|| ("labels".into(), labels.collect())));
        hosts.extend(self.gpu_kind.as_ref().map(|kind| ("gpu_kind".into(), unless_empty(kind))));
        let changes = [
            ("hosts", (!hosts.is_empty()).then_some(Value::Object(hosts))),
            ("asynchronous", self.asynchronous.patch()),
            ("capture", capture),
            (
                "features",
                (self.no_features || !self.features.is_empty()).then(|| json!(self.features)),
            ),
            ("threads", self.threads.map(unless_zero)),
            ("batch_max", self.batch_max.map(unless_zero)),
        ];
        changes.into_iter().filter_map(|(name, value)| Some((name.into(), value?))).collect()
    }
}
