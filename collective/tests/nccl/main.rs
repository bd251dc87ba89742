//! Tests NCCL groups against the mock libraries in `tests/gpu`, which detect races and misuse.
//! `cluster check gpu` tests a real GPU.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod faults;
mod hosts;
mod operations;
mod ranks;
