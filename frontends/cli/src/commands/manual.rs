//! `cluster completions` and `cluster manual`. Both are generated from the definition of the command line.

use serde_json::json;

use crate::args::{CompletionsArgs, GlobalArgs, ManualArgs};
use crate::error::{ErrorContext, Result};
use crate::output;

/// Prints the completion script of a shell.
pub fn print_completions(
    global: &GlobalArgs,
    args: &CompletionsArgs,
    mut cli: clap::Command,
) -> Result<()> {
    // Generate into a buffer, because the generator panics on write errors such as a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut cli, "cluster", &mut script);
    let script = String::from_utf8_lossy(&script);

    let document = json!({ "shell": args.shell.to_string(), "script": script });
    output::print_result(global, &document, script.trim_end());
    Ok(())
}

/// Writes one manual page per command.
pub fn write_manual_pages(
    global: &GlobalArgs,
    args: &ManualArgs,
    cli: clap::Command,
) -> Result<()> {
    let folder = args.output.display();
    std::fs::create_dir_all(&args.output)
        .and_then(|()| clap_mangen::generate_to(cli, &args.output))
        .or_usage(format!("cannot write to `{folder}`"))?;

    let document = json!({ "folder": folder.to_string() });
    output::print_result(global, &document, &format!("wrote the manual pages to {folder}"));
    Ok(())
}
