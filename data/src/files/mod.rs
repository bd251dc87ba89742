//! Finds files, and opens them whatever their compression and encoding.

pub(crate) mod encoding;
pub(crate) mod limits;
pub(crate) mod parts;
pub(crate) mod source;
pub(crate) mod walk;
