//! Generates docs/reference/json.md from the output of real commands, and checks that it is current.
//! frontends/cli/src/commands/reference_page.rs does the same for docs/reference/commands.md.

mod golden;
mod json;
mod json_fields;
mod json_reference;
