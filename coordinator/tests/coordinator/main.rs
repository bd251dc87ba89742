//! Integration tests for in-process coordinators and Raft groups. They share one test binary, so
//! that it is linked only once.

mod admission;
mod flight;
mod journal;
mod one_coordinator;
mod profile;
mod raft_group;
mod raft_kill;
mod raft_support;
mod runs;
mod support;
mod three_coordinators;
mod upgrade;
mod watches;
