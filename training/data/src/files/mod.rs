//! Finds files, and opens them whatever their compression.

pub(crate) mod limits;
pub(crate) mod source;
pub(crate) mod splits;
pub(crate) mod walk;
