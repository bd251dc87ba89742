//! The supported NCCL versions.
//!
//! When a rank dies, the other ranks' processes keep running, so they must be able to abort a
//! communicator. Versions in which an abort can hang are rejected before a job uses them.

use std::ffi::c_int;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of NCCL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NcclVersion {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
    /// The patch version.
    pub patch: u32,
}

/// In older versions, non-blocking calls can hang at random (PyTorch issue 153960).
const MIN_VERSION: NcclVersion = NcclVersion::new(2, 27, 3);
/// An inclusive range of later versions whose abort can hang.
const BROKEN_VERSIONS: (NcclVersion, NcclVersion) =
    (NcclVersion::new(2, 28, 3), NcclVersion::new(2, 28, 8));
/// The oldest version that accepts several ranks on one GPU.
pub(super) const MIN_SHARED_GPU_VERSION: NcclVersion = NcclVersion::new(2, 30, 0);

impl NcclVersion {
    /// Creates a version from its components.
    pub(super) const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self { major, minor, patch }
    }

    /// Decodes the result of `ncclGetVersion` (`NCCL_VERSION` in nccl.h). Up to 2.8, the code has
    /// one digit fewer.
    pub(super) fn from_code(code: c_int) -> Self {
        let code = u32::try_from(code).unwrap_or(0);
        let major_scale = if code < 10_000 { 1000 } else { 10_000 };
        Self { major: code / major_scale, minor: code % major_scale / 100, patch: code % 100 }
    }

    /// Returns why this version is unsupported, or `None` if it is supported.
    pub(super) fn rejection_reason(self) -> Option<String> {
        let (first, last) = BROKEN_VERSIONS;
        (self < MIN_VERSION || (first..=last).contains(&self)).then(|| {
            format!(
                "has version {self}, which can hang all ranks; expected {MIN_VERSION} or newer, \
                 but not {first} to {last}"
            )
        })
    }
}

impl fmt::Display for NcclVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_version_codes() {
        for (code, expected) in [
            (2708, "2.7.8"),
            (2804, "2.8.4"),
            (20_905, "2.9.5"),
            (22_602, "2.26.2"),
            (23_007, "2.30.7"),
            (-1, "0.0.0"),
        ] {
            assert_eq!(NcclVersion::from_code(code).to_string(), expected);
        }
    }

    #[test]
    fn versions_whose_abort_hangs_are_rejected() {
        let is_rejected = |code| NcclVersion::from_code(code).rejection_reason().is_some();
        assert!([2804, 22_606, 22_803, 22_808].into_iter().all(is_rejected));
        assert!(![22_703, 22_802, 22_809, 23_007].into_iter().any(is_rejected));
    }
}
