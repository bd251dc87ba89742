//! The audit log.
//!
//! An event is first a record in Raft (`pending.rs`). That of a command is written in the command's own transaction, so there
//! is no change without it. Every coordinator sends its other events to the leader (`recorder.rs`). From time to time the
//! leader writes the pending events to the store, as the next lines of a chain of hashes (`chain.rs`). Then it commits the
//! new *head*, which has the hash of the last line, and deletes their records (`log.rs`). Readers follow the chain backwards
//! from the head, so they notice every entry that was changed or removed, also the last one.

mod chain;
mod log;
mod pending;
mod recorder;

pub(crate) use self::log::AuditLog;
pub(crate) use self::pending::{Appender, Attempt, who_is_refused};
pub(crate) use self::recorder::AuditRecorder;
