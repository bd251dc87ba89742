//! The options of `cluster deploy` that configure how replicas serve. Omitted options keep their
//! current values.

use api::spec::engine::ServingEngine;
use clap::Args;
use client::ClusterClient;
use serde_json::{Map, Value, json};

use crate::error::{CliError, Result};

#[derive(Debug, Args)]
pub(super) struct ServingFlags {
    /// Capture this percentage of the requests and their responses, for monitors; 0 turns it off
    /// [default: unchanged].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(..=100))]
    capture: Option<u32>,
    /// Where captured requests go [default: unchanged; at first s3://cohort/capture, or files/capture in the store if that
    /// is S3].
    #[arg(long, value_name = "URI", requires = "capture")]
    capture_to: Option<String>,
    /// Compute threads per replica; 0 uses `serve.threads` [default: unchanged].
    #[arg(long)]
    threads: Option<u32>,
    /// Maximum number of requests per batch; 0 uses `serve.batch_max` [default: unchanged].
    #[arg(long, value_name = "NUMBER")]
    batch_max: Option<u32>,
    /// Engine for a language model: `auto` or `vllm` [default: unchanged; at first `auto`].
    #[arg(long)]
    engine: Option<ServingEngine>,
    /// Context length in vLLM; 0 uses the longest that fits the GPUs [default: unchanged].
    #[arg(long, value_name = "TOKENS")]
    max_model_len: Option<u32>,
    /// Add a feature group's newest values to each row of a request, looked up by id. FIELD names
    /// the id field if it differs from the group's. May be repeated [default: unchanged].
    #[arg(long, value_name = "GROUP[=FIELD]")]
    features: Vec<String>,
    /// Stop looking up features.
    #[arg(long, conflicts_with = "features")]
    no_features: bool,
    /// Run replicas only on hosts with this label; KEY= removes the constraint [default:
    /// unchanged].
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::args::parse_label)]
    host_label: Vec<(String, String)>,
    /// Run replicas only on GPUs with these words in their name, such as H200; '' removes the
    /// constraint [default: unchanged].
    #[arg(long, value_name = "KIND")]
    gpu_kind: Option<String>,
    #[command(flatten)]
    asynchronous: super::asynchronous::AsyncInferenceFlags,
}

impl ServingFlags {
    /// Fails if a feature group in `--features` has no online store.
    pub(super) async fn check_feature_groups(&self, client: &ClusterClient) -> Result<()> {
        for name in self.features.iter().filter_map(|text| text.split('=').next()) {
            if !client.feature_group(name).await?.spec.online {
                return Err(CliError::usage(format!("feature group `{name}` has no online store")));
            }
        }
        Ok(())
    }

    /// Returns a JSON patch for [`api::spec::serving::ServingOptions`], in which `null` removes a setting.
    pub(super) fn to_patch(&self, files_uri: &str) -> Map<String, Value> {
        let null_if_zero = |number: u32| json!((number > 0).then_some(number));
        let capture = self.capture.map(|percent| match (percent, &self.capture_to) {
            (0, _) => Value::Null,
            (_, Some(uri)) => json!({ "percent": percent, "uri": uri }),
            (_, None) => requests::monitor::capture_setting(percent, files_uri),
        });

        let null_if_empty = |text: &String| json!((!text.is_empty()).then_some(text));
        let labels = self.host_label.iter().map(|(key, value)| (key.clone(), null_if_empty(value)));
        let mut host_constraints = Map::new();
        host_constraints
            .extend((!self.host_label.is_empty()).then(|| ("labels".into(), labels.collect())));
        host_constraints
            .extend(self.gpu_kind.as_ref().map(|kind| ("gpu_kind".into(), null_if_empty(kind))));

        let changes = [
            ("hosts", (!host_constraints.is_empty()).then_some(Value::Object(host_constraints))),
            ("asynchronous", self.asynchronous.to_patch()),
            ("capture", capture),
            (
                "features",
                (self.no_features || !self.features.is_empty()).then(|| json!(self.features)),
            ),
            ("engine", self.engine.map(|engine| json!(engine))),
            ("max_model_len", self.max_model_len.map(null_if_zero)),
            ("threads", self.threads.map(null_if_zero)),
            ("batch_max", self.batch_max.map(null_if_zero)),
        ];
        changes.into_iter().filter_map(|(name, value)| Some((name.into(), value?))).collect()
    }
}
