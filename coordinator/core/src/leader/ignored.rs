//! Chooses the process whose log reports a workload's ignored settings.

use api::ids::Rank;
use api::ignored::IgnoredSetting;
use api::records::Placement;

use super::index::Workload;

impl Workload {
    /// Returns the ignored settings that a process of a job or command writes to its log. Only the
    /// first rank does, so that a large job does not repeat them.
    pub(super) fn ignored_settings_to_log(&self, placement: &Placement) -> Vec<IgnoredSetting> {
        match placement.rank {
            Rank(0) => self.ignored_settings.clone(),
            _ => Vec::new(),
        }
    }
}
