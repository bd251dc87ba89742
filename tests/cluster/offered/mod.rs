//! Backward compatibility tests: every interface offered by a release must keep working.
//! frontends/cli/src/args/offered.rs checks the commands and flags.

mod json;
mod json_fields;
mod json_reference;
mod list;
mod package;
mod permissions;
mod routes;
mod settings;
