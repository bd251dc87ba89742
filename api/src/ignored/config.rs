//! Finds the settings of cluster.toml that have no effect, given the file's other settings.

use super::IgnoredSetting;
use crate::config::{ClusterConfig, NoticeSource};
use crate::units::ByteSize;

impl ClusterConfig {
    /// Returns the settings that differ from their defaults, but have no effect.
    pub fn ignored_settings(&self) -> Vec<IgnoredSetting> {
        let Self { worker, store, .. } = self;
        let defaults = Self::default();
        let notices = &worker.notices;

        let checks = [
            (
                "worker.notices.interval",
                notices.interval != defaults.worker.notices.interval && notices.sources.is_empty(),
                "worker.notices.sources is empty",
            ),
            (
                "worker.notices.act_on_rebalance",
                notices.act_on_rebalance && !notices.sources.contains(&NoticeSource::Aws),
                "worker.notices.sources does not contain \"aws\"",
            ),
            (
                "worker.algorithms",
                worker.algorithms.is_some(),
                "the algorithm of each collective operation is chosen automatically",
            ),
            (
                "worker.snapshot_port",
                worker.snapshot_port != 0 && worker.snapshot_memory == Some(ByteSize(0)),
                "worker.snapshot_memory is 0, so no port is opened",
            ),
            (
                "store.s3.sts_endpoint",
                !store.s3.sts_endpoint.is_empty() && store.s3.role.is_empty(),
                "store.s3.role is not set, so no keys are requested",
            ),
        ];

        let ineffective = checks.into_iter().filter(|(_, is_ineffective, _)| *is_ineffective);
        ineffective.map(|(name, _, reason)| IgnoredSetting::new(name, reason)).collect()
    }
}
