//! The leader's decisions. One test binary, which is linked once.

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
