//! The usage and per-request cost of an endpoint variant.

use std::fmt;

use api::display::{format_metric, format_money};
use api::format_count;
use api::records::JobStatus;
use serde::Serialize;

/// Totals for a variant's replicas as of the last write of their workload record, including startup
/// and idle time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct VariantUsage {
    /// The number of requests reported by the replicas.
    pub requests: u64,
    /// The total time that the replicas occupied worker slots.
    pub replica_seconds: f64,
    /// The part of `replica_seconds` spent on workers without prices.
    pub unpriced_replica_seconds: f64,
    /// The cost of the priced time. `None` if no price is known.
    pub paid: Option<f64>,
    /// The mean replica time per request. `None` if there were no requests.
    pub replica_seconds_per_request: Option<f64>,
    /// The mean cost per request. `None` if there were no requests or no price is known.
    pub paid_per_request: Option<f64>,
}

impl VariantUsage {
    /// Computes the usage from a workload's status.
    pub fn from_status(status: &JobStatus) -> Self {
        let total = status.cost.total();
        let requests = status.requests.unwrap_or(0);
        let replica_seconds = total.rank_ms as f64 / 1e3;
        let paid = (total.priced_ms > 0).then_some(total.paid);
        let per_request = |sum: f64| (requests > 0).then(|| sum / requests as f64);

        Self {
            requests,
            replica_seconds,
            unpriced_replica_seconds: status.cost.unpriced_ms() as f64 / 1e3,
            paid,
            replica_seconds_per_request: per_request(replica_seconds),
            paid_per_request: paid.and_then(per_request),
        }
    }
}

/// Formats as "40 requests in 12.0 replica-seconds, 0.3 for each; paid 0.02, 0.50 for 1,000
/// requests".
impl fmt::Display for VariantUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} in {:.1} replica-seconds",
            format_count(self.requests, "request"),
            self.replica_seconds
        )?;
        if let Some(per_request) = self.replica_seconds_per_request {
            write!(f, ", {} per request", format_metric(per_request))?;
        }

        let Some(paid) = self.paid else { return Ok(()) };
        write!(f, "; paid {}", format_money(paid))?;
        if let Some(per_request) = self.paid_per_request {
            write!(f, ", {} per 1,000 requests", format_money(per_request * 1e3))?;
        }

        match self.unpriced_replica_seconds {
            0.0 => Ok(()),
            seconds => write!(f, ", excluding {seconds:.1} replica-seconds that have no price"),
        }
    }
}
