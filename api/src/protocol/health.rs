//! The health check of a host.

use std::time::Duration;

/// Longest time of a check. Parts that are not finished by then have failed.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
