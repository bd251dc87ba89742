//! Generates unique names for concurrent writers. The names are not suitable as secrets.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// Returns 16 hex digits that are unique across calls and processes.
pub fn nonce() -> String {
    static CALL_COUNT: AtomicU64 = AtomicU64::new(0);

    let mut hasher = blake3::Hasher::new();
    // The standard library seeds each process's hashers from the operating system.
    hasher.update(&RandomState::new().build_hasher().finish().to_le_bytes());
    hasher.update(&std::process::id().to_le_bytes());
    hasher.update(&CALL_COUNT.fetch_add(1, Ordering::Relaxed).to_le_bytes());
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    hasher.update(&since_epoch.as_nanos().to_le_bytes());
    hasher.finalize().to_hex()[..16].to_owned()
}
