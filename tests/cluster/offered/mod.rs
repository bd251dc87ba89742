//! What a release offered keeps working. cli/src/args/offered.rs checks the commands and flags.

mod json;
mod list;
mod rights;
mod routes;
mod settings;
