//! Backward compatibility tests: every interface offered by a release must keep working.
//! frontends/cli/src/args/offered.rs checks the commands and flags.

mod json;
mod list;
mod package;
mod rights;
mod routes;
mod settings;
