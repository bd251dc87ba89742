//! Picks the warnings out of a task's output, so that a pipeline's run can show them.

use std::collections::BTreeSet;

use api::display::truncate;
use api::protocol::session::{LogStream, RankReport};
use api::records::JobStatus;

use crate::strip_escapes;

const MAX_WARNING_CHARS: usize = 600;

/// The warnings that a task has printed so far.
#[derive(Default)]
pub(super) struct PrintedWarnings {
    reported: BTreeSet<String>,
    /// Before the program starts, standard error carries the warnings of package installers.
    pub(super) has_program_started: bool,
}

impl PrintedWarnings {
    /// Returns a report for the leader if the line is a new warning.
    pub(super) fn observe_line(&mut self, stream: LogStream, line: &str) -> Option<RankReport> {
        let is_from_program = stream == LogStream::Stdout || self.has_program_started;
        if !is_from_program
            || !line.starts_with(RankReport::PRINTED_WARNING_PREFIX)
            || self.reported.len() >= JobStatus::MAX_PRINTED_WARNINGS
        {
            return None;
        }

        let text = truncate(strip_escapes(line).trim_end(), MAX_WARNING_CHARS);
        self.reported.insert(text.clone()).then_some(RankReport::Warning { text })
    }
}
