//! Restricts the files that a thread may open, with Landlock (Linux 5.13 or newer). It needs no root.

use std::fs::File;
use std::io;
use std::sync::LazyLock;

use landlock::{
    ABI, Access, AccessFs, BitFlags, CompatLevel, Compatible, PathBeneath, Ruleset, RulesetAttr,
    RulesetCreated, RulesetCreatedAttr, RulesetStatus,
};

/// This version covers every file permission except device `ioctl`s. Older kernels enforce the
/// permissions that they know.
const LANDLOCK_VERSION: ABI = ABI::V3;

/// Returns whether the kernel supports Landlock.
pub fn is_available() -> bool {
    static IS_AVAILABLE: LazyLock<bool> = LazyLock::new(|| {
        Ruleset::default()
            .set_compatibility(CompatLevel::HardRequirement)
            .handle_access(AccessFs::ReadFile)
            .is_ok()
    });
    *IS_AVAILABLE
}

/// The files that a thread may use.
pub(super) struct LandlockRules(RulesetCreated);

impl LandlockRules {
    /// Creates rules that allow no file, or returns `None` if the kernel has no Landlock.
    pub(super) fn new() -> io::Result<Option<Self>> {
        if !is_available() {
            return Ok(None);
        }

        let ruleset = Ruleset::default()
            .handle_access(AccessFs::from_all(LANDLOCK_VERSION))
            .and_then(Ruleset::create)
            .map_err(io::Error::other)?;
        Ok(Some(Self(ruleset)))
    }

    pub(super) fn allow_reading(&self, file: &File) -> io::Result<()> {
        let mut permissions = BitFlags::from(AccessFs::ReadFile);
        if file.metadata()?.is_dir() {
            permissions |= AccessFs::ReadDir;
        }
        self.allow(file, permissions)
    }

    pub(super) fn allow_writing(&self, folder: &File) -> io::Result<()> {
        self.allow(folder, AccessFs::from_all(LANDLOCK_VERSION) & !AccessFs::Execute)
    }

    fn allow(&self, file: &File, permissions: BitFlags<AccessFs>) -> io::Result<()> {
        // A clone refers to the same ruleset in the kernel, so the rule is added to `self`.
        let ruleset = self.0.try_clone()?;
        ruleset.add_rule(PathBeneath::new(file, permissions)).map_err(io::Error::other)?;
        Ok(())
    }

    /// Restricts the current thread permanently. Other threads keep their permissions.
    pub(super) fn restrict_current_thread(&self) -> io::Result<()> {
        let status = self.0.try_clone()?.restrict_self().map_err(io::Error::other)?;
        if status.ruleset == RulesetStatus::NotEnforced {
            return Err(io::Error::other("the kernel did not enforce the Landlock rules"));
        }
        Ok(())
    }
}
