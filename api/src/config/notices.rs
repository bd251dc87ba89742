//! The `[worker.notices]` section of cluster.toml. A notice is a warning that the host is about to
//! be reclaimed, such as a spot interruption.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::offline::{self, OfflineError};
use crate::units::TimeSpan;

/// How the worker learns that its host will be reclaimed; see docs/guides/spot.md.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NoticesSection {
    /// Where to look for notices: any of "aws", "gcp", "azure" and "file". SIGTERM always counts as
    /// a notice.
    pub sources: Vec<NoticeSource>,
    /// For the source "file": the worker leaves the cluster when this file appears. The file may be
    /// empty or contain JSON, such as {"deadline_seconds": 120, "reason": "maintenance"}.
    pub file: PathBuf,
    /// A relative `file` resolved against the folder of cluster.toml. The worker watches both
    /// paths. Not a user setting: it is filled in when cluster.toml is loaded.
    #[serde(skip)]
    pub file_next_to_config: Option<PathBuf>,
    /// The metadata server to poll, such as "http://127.0.0.1:8099". Defaults to the provider's
    /// own.
    pub endpoint: String,
    /// The polling interval.
    pub interval: TimeSpan,
    /// Whether the worker leaves after a rebalance recommendation from AWS. If not, it only stops
    /// getting new tasks.
    pub act_on_rebalance: bool,
}

/// A source of notices that the host will be reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NoticeSource {
    /// Amazon EC2: spot interruptions and rebalance recommendations.
    Aws,
    /// Google Compute Engine: preemption and host maintenance.
    Gcp,
    /// Azure: scheduled events.
    Azure,
    /// A file on the host.
    File,
}

impl Default for NoticesSection {
    fn default() -> Self {
        Self {
            sources: Vec::new(),
            file: PathBuf::new(),
            file_next_to_config: None,
            endpoint: String::new(),
            interval: TimeSpan::seconds(1),
            act_on_rebalance: false,
        }
    }
}

impl NoticesSection {
    /// In offline mode, refuses to poll a cloud's metadata server unless `endpoint` names it.
    pub fn check_offline(&self) -> Result<(), OfflineError> {
        let has_cloud_source = self.sources.iter().any(|source| *source != NoticeSource::File);
        if !has_cloud_source || !self.endpoint.is_empty() {
            return Ok(());
        }

        offline::check_host_allowed(
            "the metadata server for worker.notices.sources",
            "specify it with worker.notices.endpoint = \"http://169.254.169.254\", or remove the source",
        )
    }

    /// Returns an error message if this section is invalid.
    pub(super) fn validation_error(&self) -> Option<String> {
        let has_file_source = self.sources.contains(&NoticeSource::File);
        let has_file = !self.file.as_os_str().is_empty();
        let cloud_source_count =
            self.sources.iter().filter(|source| **source != NoticeSource::File).count();

        if has_file_source && !has_file {
            Some(
                "worker.notices.sources contains \"file\", but worker.notices.file is empty: set it \
                 to the path of the file"
                    .into(),
            )
        } else if has_file && !has_file_source {
            Some(format!(
                "worker.notices.file = \"{}\" is set, but worker.notices.sources does not contain \
                 \"file\": add it, or remove worker.notices.file",
                self.file.display()
            ))
        } else if !self.endpoint.is_empty() && cloud_source_count == 0 {
            Some(format!(
                "worker.notices.endpoint = \"{}\" is set, but worker.notices.sources contains none of \
                 \"aws\", \"gcp\" and \"azure\": add one, or remove worker.notices.endpoint",
                self.endpoint
            ))
        } else if !self.endpoint.is_empty() && !self.endpoint.starts_with("http://") {
            Some(format!(
                "worker.notices.endpoint = \"{}\": expected http://HOST or http://HOST:PORT, because \
                 metadata servers do not use TLS",
                self.endpoint
            ))
        } else if self.interval < MIN_NOTICE_INTERVAL {
            Some(format!(
                "worker.notices.interval = {}: expected at least {MIN_NOTICE_INTERVAL}, because \
                 metadata servers refuse too many requests",
                self.interval
            ))
        } else {
            None
        }
    }
}

/// Shortest time between two requests to a metadata server.
const MIN_NOTICE_INTERVAL: TimeSpan = TimeSpan::millis(10);
