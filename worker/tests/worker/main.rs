//! Tests of the worker with a coordinator that the test controls and with ranks that are shell
//! scripts.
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
