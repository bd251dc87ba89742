//! Converts the log lines of raft-rs (slog) into tracing events. `info` and `debug` lines are
//! lowered by one level, because raft-rs logs protocol details as `info`.

use std::fmt::{self, Write};

use slog::{KV, Level};

/// Passes every record to tracing.
struct TracingDrain;

/// Returns the logger to pass to raft-rs.
pub(super) fn logger() -> slog::Logger {
    slog::Logger::root(TracingDrain, slog::o!())
}

impl slog::Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(
        &self,
        record: &slog::Record<'_>,
        values: &slog::OwnedKVList,
    ) -> Result<(), slog::Never> {
        if !is_level_enabled(record.level()) {
            return Ok(());
        }

        let mut line = LineBuffer(record.msg().to_string());
        // Writing into a String cannot fail.
        let _ = record.kv().serialize(record, &mut line);
        let _ = values.serialize(record, &mut line);

        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{}", line.0),
            Level::Warning => tracing::warn!(target: "raft", "{}", line.0),
            Level::Info => tracing::debug!(target: "raft", "{}", line.0),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{}", line.0),
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        is_level_enabled(level)
    }
}

/// Returns whether tracing records lines of this level.
fn is_level_enabled(level: Level) -> bool {
    match level {
        Level::Critical | Level::Error => tracing::enabled!(target: "raft", tracing::Level::ERROR),
        Level::Warning => tracing::enabled!(target: "raft", tracing::Level::WARN),
        Level::Info => tracing::enabled!(target: "raft", tracing::Level::DEBUG),
        Level::Debug | Level::Trace => tracing::enabled!(target: "raft", tracing::Level::TRACE),
    }
}

/// A message followed by its ` key=value` fields.
struct LineBuffer(String);

impl slog::Serializer for LineBuffer {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        // Writing into a String cannot fail.
        let _ = write!(self.0, " {key}={value}");
        Ok(())
    }
}
