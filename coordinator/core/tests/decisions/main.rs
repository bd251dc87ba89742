//! Tests of the leader's decisions, in one test binary so that they are linked only once.

mod addresses;
mod cascade;
mod flight;
mod generic;
mod golden;
mod large;
mod load;
mod shared_store;
mod simulation;
mod support;
mod trace;
