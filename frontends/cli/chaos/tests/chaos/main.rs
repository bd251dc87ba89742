//! Plans, traces and the simulator. They are one test program, because linking takes long.

mod goodput;
mod plans;
mod traces;
