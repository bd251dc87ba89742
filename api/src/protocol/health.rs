//! The health check of a host.

use std::time::Duration;

/// The timeout of a health check. Parts that have not finished by then count as failed.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
