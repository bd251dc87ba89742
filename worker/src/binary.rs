//! Support for commands whose program is a compiled binary, such as `target/release/my-model`.

pub(crate) mod check;
pub(crate) mod copy;
pub(crate) mod header;
