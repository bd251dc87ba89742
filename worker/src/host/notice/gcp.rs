//! Google Compute Engine: preemption, about 30 seconds in advance, and maintenance that terminates
//! the VM.
//!
//! With `wait_for_change` the server answers when an item changes. The ETag in the next request
//! makes sure that no change between two requests is missed. (See "About VM metadata" and "Query
//! the metadata server for maintenance event notices" in the Compute Engine documentation.)

use std::time::{Duration, SystemTime};

use super::metadata::{MetadataError, MetadataRequest, MetadataServer};
use super::{NoticePoller, PollTiming, ReclaimNotice, Urgency};

const DEFAULT_HOST: &str = "metadata.google.internal";
/// The time between a spot VM's preemption notice and its shutdown.
const PREEMPTION_LEAD_TIME: Duration = Duration::from_secs(30);
/// An ETag that matches no value, so that the first response is immediate.
const NO_ETAG: &str = "0";

/// A metadata key to watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetadataItem {
    Preempted,
    MaintenanceEvent,
}

impl MetadataItem {
    fn key(self) -> &'static str {
        match self {
            Self::Preempted => "preempted",
            Self::MaintenanceEvent => "maintenance-event",
        }
    }

    /// Converts this item's value to a notice.
    fn parse_notice(
        self,
        value: &str,
        now: SystemTime,
    ) -> Result<Option<ReclaimNotice>, MetadataError> {
        let (cause, deadline) = match (self, value) {
            (Self::Preempted, "TRUE") => ("GCP preempts it", Some(now + PREEMPTION_LEAD_TIME)),
            (Self::Preempted, "FALSE") | (Self::MaintenanceEvent, "NONE") => return Ok(None),
            // Live migration does not stop the VM.
            (Self::MaintenanceEvent, "MIGRATE_ON_HOST_MAINTENANCE") => return Ok(None),
            (Self::MaintenanceEvent, "TERMINATE_ON_HOST_MAINTENANCE") => {
                ("GCP terminates it for host maintenance", None)
            }
            (Self::Preempted, _) => {
                return Err(MetadataError::unexpected(self.key(), value, "TRUE or FALSE"));
            }
            (Self::MaintenanceEvent, _) => {
                let expected = "NONE, MIGRATE_ON_HOST_MAINTENANCE or TERMINATE_ON_HOST_MAINTENANCE";
                return Err(MetadataError::unexpected(self.key(), value, expected));
            }
        };
        let cause = cause.to_owned();
        Ok(Some(ReclaimNotice { cause, deadline, urgency: Urgency::Leave, azure_event_id: None }))
    }
}

/// Watches one item of the `gcp` notice source.
pub(crate) struct GcpPoller {
    server: MetadataServer,
    timing: PollTiming,
    item: MetadataItem,
    etag: Option<String>,
    /// The last value.
    last_value: String,
    notice: Option<ReclaimNotice>,
}

impl GcpPoller {
    pub(crate) fn new(endpoint: &str, timing: PollTiming, item: MetadataItem) -> Self {
        let server = MetadataServer::new(endpoint, DEFAULT_HOST);
        Self { server, timing, item, etag: None, last_value: String::new(), notice: None }
    }
}

impl NoticePoller for GcpPoller {
    fn name(&self) -> &'static str {
        "gcp"
    }

    async fn poll(&mut self) -> Result<Option<ReclaimNotice>, MetadataError> {
        // Clear the stored ETag. If this request fails, the next one sends `NO_ETAG` and gets an
        // immediate response.
        let etag = self.etag.take();
        let path = format!(
            "/computeMetadata/v1/instance/{}?wait_for_change=true&timeout_sec={}&last_etag={}",
            self.item.key(),
            self.timing.long_poll_timeout.as_secs().max(1),
            etag.as_deref().unwrap_or(NO_ETAG)
        );
        let time_limit = self.timing.long_poll_timeout + self.timing.response_timeout;
        let headers = [("Metadata-Flavor", "Google")];
        let response = self.server.send(MetadataRequest::get(&path, &headers, time_limit)).await?;
        let response = response.error_for_status(self.item.key())?;

        if response.body != self.last_value {
            // The preemption deadline counts from the first response that announces it.
            self.notice = self.item.parse_notice(&response.body, SystemTime::now())?;
            self.last_value = response.body;
        }

        let is_valid_etag = |tag: &String| tag.bytes().all(|b| b.is_ascii_alphanumeric());
        self.etag = response.etag.filter(is_valid_etag);
        Ok(self.notice.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_map_to_notices() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let preempted =
            MetadataItem::Preempted.parse_notice("TRUE", now).expect("known").expect("a notice");
        assert_eq!(preempted.deadline, Some(now + Duration::from_secs(30)));

        let termination =
            MetadataItem::MaintenanceEvent.parse_notice("TERMINATE_ON_HOST_MAINTENANCE", now);
        let termination = termination.expect("known").expect("a notice");
        assert_eq!((termination.deadline, termination.urgency), (None, Urgency::Leave));

        for (item, value) in [
            (MetadataItem::Preempted, "FALSE"),
            (MetadataItem::MaintenanceEvent, "NONE"),
            (MetadataItem::MaintenanceEvent, "MIGRATE_ON_HOST_MAINTENANCE"),
        ] {
            assert_eq!(item.parse_notice(value, now).expect("known"), None, "{value}");
        }

        for item in [MetadataItem::Preempted, MetadataItem::MaintenanceEvent] {
            let error = item.parse_notice("<html>", now).expect_err("garbage").to_string();
            assert!(error.contains("returned `<html>`, expected"), "{error}");
        }
    }
}
