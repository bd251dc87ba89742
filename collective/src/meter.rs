//! Counts the bytes received during a call, for the flight recorder (the log of recent operations).
//! The count is passed on only when the call blocks, since a call that never blocks finishes too
//! quickly to be inspected.

use crate::flight::{FlightRecorder, FlightToken};

/// The received-byte counter of the current call.
#[derive(Debug, Default)]
pub(crate) struct ByteMeter {
    /// Bytes not yet reported to the recorder.
    unreported_bytes: u64,
    log: Option<(FlightRecorder, FlightToken)>,
}

impl ByteMeter {
    /// Resets the counter for a new call.
    pub(crate) fn start_call(&mut self, recorder: &FlightRecorder, token: FlightToken) {
        self.unreported_bytes = 0;
        // If the recorder is unchanged, replace only the token, which saves a clone per call.
        match &mut self.log {
            Some((current_recorder, current_token))
                if current_recorder.shares_log_with(recorder) =>
            {
                *current_token = token
            }
            log => *log = Some((recorder.clone(), token)),
        }
    }

    /// Counts newly received bytes.
    pub(crate) fn add_bytes(&mut self, bytes: usize) {
        self.unreported_bytes += bytes as u64;
    }

    /// Reports the pending bytes to the recorder. Call this before blocking.
    pub(crate) fn flush(&mut self) {
        if let (Some((recorder, token)), 1..) = (&self.log, self.unreported_bytes) {
            recorder.record_received(*token, std::mem::take(&mut self.unreported_bytes));
        }
    }
}
