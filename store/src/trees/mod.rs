//! Folders of users in the store: sources, saved files and imported models.

pub(crate) mod import;
mod links;
pub(crate) mod saved;
pub(crate) mod source;
pub(crate) mod tree;
