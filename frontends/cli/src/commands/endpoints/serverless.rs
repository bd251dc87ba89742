//! The serverless and autoscaling options of `cluster deploy`.

use api::units::{ByteSize, TimeSpan};
use clap::{Args, value_parser};
use coordinator_core::kinds::endpoint::{TargetPolicy, TrackedMetric};
use serde_json::{Map, Value, json};

#[derive(Debug, Args)]
pub(super) struct ScalingFlags {
    /// Run replicas only while there are requests; the first request waits for one. --replicas
    /// turns this off.
    #[arg(long, conflicts_with_all = ["replicas", "target_requests", "target_backlog"])]
    serverless: bool,
    /// With --serverless: maximum concurrent requests; further ones get the status 429 [default: 20
    /// at first, else unchanged].
    #[arg(long, value_name = "NUMBER", requires = "serverless")]
    max_concurrency: Option<u32>,
    /// With --serverless: replicas that keep running while idle [default: 0 at first, else
    /// unchanged].
    #[arg(long, value_name = "NUMBER", requires = "serverless")]
    provisioned: Option<u32>,
    /// With --serverless: the memory of each replica, such as 2GiB; 0: no limit [default: unchanged].
    #[arg(long, value_name = "SIZE", requires = "serverless")]
    memory: Option<ByteSize>,
    /// With --serverless or 0..MAX: the last replica stops after this time without a request [default: 5m at first,
    /// else unchanged].
    #[arg(long, value_name = "TIME")]
    idle: Option<TimeSpan>,
    /// With --serverless or MIN..MAX: the target number of concurrent requests per replica [default
    /// with --serverless: 4 at first, else unchanged].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..))]
    target_concurrency: Option<u32>,
    /// With MIN..MAX: the target number of queued requests per replica [default for asynchronous
    /// endpoints: 10 at first, else unchanged].
    #[arg(long, value_name = "NUMBER", value_parser = value_parser!(u32).range(1..))]
    target_backlog: Option<u32>,
}

impl ScalingFlags {
    /// Adds these flags to a JSON patch for [`api::spec::serving::ServingOptions`].
    pub(super) fn extend_patch(&self, serving: &mut Map<String, Value>) {
        serving.extend(self.idle.map(|idle| ("idle".into(), json!(idle))));

        let changes = [
            ("max_concurrency", self.max_concurrency.map(Value::from)),
            ("per_replica", self.target_concurrency.map(Value::from)),
            ("provisioned", self.provisioned.map(Value::from)),
            ("memory", self.memory.map(|size| json!((size.0 > 0).then_some(size)))),
        ];
        let set_fields = changes.into_iter().filter_map(|(name, value)| Some((name, value?)));
        serving.extend(self.serverless.then(|| ("serverless".into(), set_fields.collect())));
    }

    /// Returns the target-tracking policies for `--replicas MIN..MAX`.
    pub(super) fn target_policies(&self) -> Vec<TargetPolicy> {
        let concurrency = self.target_concurrency.filter(|_| !self.serverless);
        let targets = [
            (TrackedMetric::Concurrency, concurrency),
            (TrackedMetric::Backlog, self.target_backlog),
        ];
        targets
            .into_iter()
            .filter_map(|(metric, target)| Some(TargetPolicy::new(metric, target?.into())))
            .collect()
    }
}
