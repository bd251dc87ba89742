//! The leader's decisions. One test binary, which is linked once.

mod cascade;
mod flight;
mod golden;
mod histories;
mod load;
mod support;
mod trace;
