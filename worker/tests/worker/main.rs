//! Integration tests for the worker, with a mock coordinator and shell scripts as ranks.
//!
//! The tests wait for events and never for a fixed time.

#[path = "../../src/host/notice/fake.rs"]
#[allow(dead_code, reason = "the tests of the sources use all of it")]
mod fake;
mod flights;
mod harness;
mod health;
mod notices;
mod restarts;
mod sessions;
mod stacks;
mod tasks;
