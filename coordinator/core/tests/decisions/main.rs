//! The leader's decisions. One test binary, which is linked once.

mod addresses;
mod cascade;
mod flight;
mod generic;
mod golden;
mod histories;
mod large;
mod load;
mod support;
mod trace;
