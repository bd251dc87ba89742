//! Tests of fault plans, spot traces and the simulator. They share one binary, because linking is
//! slow.

mod goodput;
mod plans;
mod traces;
