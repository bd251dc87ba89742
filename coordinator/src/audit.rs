//! The audit log.
//!
//! An event starts as a record in Raft (`pending.rs`). A command's event is written in the
//! command's own transaction, so no change goes unlogged. Every coordinator sends its other events
//! to the leader (`recorder.rs`).
//!
//! The leader periodically writes the pending events to the store, as the next lines of a hash
//! chain (`chain.rs`). It then commits the new *head*, which holds the last line's hash, and
//! deletes the pending records (`log.rs`). Readers follow the chain backwards from the head, so
//! they detect any changed or removed entry, including the last one.

mod chain;
mod log;
mod pending;
mod recorder;

pub(crate) use self::log::AuditLog;
pub(crate) use self::pending::{AuditAppender, AuditedCommand, rejected_actor};
pub(crate) use self::recorder::AuditRecorder;
