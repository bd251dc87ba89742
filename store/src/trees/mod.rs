//! User folders saved in the store as file trees: source code, job outputs and imported models.

mod conflicts;
mod failed_check;
pub(crate) mod import;
mod links;
pub(crate) mod names;
pub(crate) mod saved;
pub(crate) mod source;
pub(crate) mod tree;
