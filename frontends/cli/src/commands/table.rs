//! Parses TOML tables whose keys are the options of a CLI command, such as `[run]`.

use api::document;
use clap::{Args, Command};
pub use requests::options::enum_parser;

use crate::args::SubmitArgs;
use crate::error::{CliError, Result};

/// Options that are given on the command line of `cluster submit`, and are not allowed as keys in
/// the file.
const RESERVED_OPTIONS: [&str; 8] =
    ["config", "detach", "dir", "help", "json", "local", "project", "verbose"];

/// Extracts the `[COMMAND]` table from a submitted file. Returns the file's quoted path, for error
/// messages, and the table.
pub fn take_command_table(
    args: &SubmitArgs,
    mut file: toml::Table,
    command: &str,
) -> Result<(String, toml::Table)> {
    let origin = args.job.path.display();
    api::job::apply_overrides(&mut file, &args.job.overrides)?;
    let usage_error = |problem: String| CliError::usage(format!("`{origin}`: {problem}"));
    let Some(toml::Value::Table(mut table)) = file.remove(command) else {
        return Err(usage_error(format!("`{command}` must be a table: write [{command}]")));
    };
    move_top_level_name(&mut file, &mut table, command).map_err(usage_error)?;
    if let Some((other, value)) = file.iter().next() {
        let advice = match value.is_table() {
            true => format!("remove [{other}], which does not apply to [{command}]"),
            false => format!("move `{other}` into [{command}], or remove it"),
        };
        return Err(usage_error(format!(
            "a file with [{command}] cannot have anything outside it: {advice}"
        )));
    }
    Ok((format!("`{origin}`"), table))
}

/// Moves a `name` at the top of a file, where the job files of built-in algorithms have it, into
/// the `[COMMAND]` table.
pub fn move_top_level_name(
    file: &mut toml::Table,
    table: &mut toml::Table,
    command: &str,
) -> Result<(), String> {
    let Some(name) = file.remove("name") else { return Ok(()) };
    match table.insert("name".to_owned(), name.clone()) {
        Some(other_name) if other_name != name => Err(format!(
            "`name` is {name} at the top of the file, but {other_name} in [{command}]: remove one"
        )),
        _ => Ok(()),
    }
}

/// Parses a `[COMMAND]` table as the options of `cluster COMMAND`, followed by `positionals`.
/// `origin` locates the table in error messages.
pub fn parse_options<T: Args>(
    origin: &str,
    command: &'static str,
    table: &toml::Table,
    positionals: Vec<String>,
) -> Result<T> {
    parse_named_options(origin, command, None, table, positionals)
}

/// Like [`parse_options`], for a command that may take a name before its options.
pub fn parse_named_options<T: Args>(
    origin: &str,
    command: &'static str,
    name: Option<String>,
    table: &toml::Table,
    positionals: Vec<String>,
) -> Result<T> {
    let usage_error =
        |problem: String| CliError::usage(format!("{origin}: [{command}]: {problem}"));
    if let Some(name) = table.keys().find(|name| RESERVED_OPTIONS.contains(&name.as_str())) {
        return Err(usage_error(format!("`{name}` is an option of `cluster submit`, not a key")));
    }

    let parser = T::augment_args(Command::new(command));
    let is_known = |name: &str| {
        parser.get_arguments().any(|argument| {
            argument.get_long() == Some(name)
                || argument.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
        })
    };
    let hint = format!("`cluster {command} --help` describes the keys");
    if let Some(name) = table.keys().find(|name| !is_known(name)) {
        let is_positional_key = |id: &&str| ["command", "model"].contains(id);
        let keys = parser.get_arguments();
        let keys = keys.filter_map(|it| {
            it.get_long().or(Some(it.get_id().as_str()).filter(is_positional_key))
        });
        let keys =
            Vec::from_iter(keys.filter(|key| key != name && !RESERVED_OPTIONS.contains(key)));
        let suggestion =
            document::closest_name(name, &keys).map(|key| format!("; did you mean `{key}`?"));
        let problem =
            format!("unknown key `{}`{}", name.escape_debug(), suggestion.unwrap_or_default());
        return Err(usage_error(problem).with_hint(hint));
    }

    let options = table.iter().flat_map(|(name, value)| key_to_args(name, value));
    let positionals =
        (!positionals.is_empty()).then(|| "--".to_owned()).into_iter().chain(positionals);
    let command_line =
        [command.to_owned()].into_iter().chain(name).chain(options).chain(positionals);
    let parse_result = parser.clone().try_get_matches_from(command_line);
    parse_result.and_then(|matches| T::from_arg_matches(&matches)).map_err(|error| {
        let message = error.to_string();
        let message =
            message.split("\n\nUsage").next().unwrap_or_default().trim_start_matches("error: ");
        usage_error(message.split_whitespace().collect::<Vec<_>>().join(" ")).with_hint(hint)
    })
}

/// Like [`parse_options`], for a command whose only positional argument comes from the `model` key.
pub fn parse_options_with_model<T: Args>(
    origin: &str,
    command: &'static str,
    table: &toml::Table,
) -> Result<T> {
    let mut table = table.clone();
    let Some(toml::Value::String(model)) = table.remove("model") else {
        return Err(CliError::usage(format!("{origin}: [{command}]: expected model = \"NAME\"")));
    };
    parse_options(origin, command, &table, vec![model])
}

/// Converts a key to command-line arguments: `gpus = 1` becomes `--gpus=1`, and `env = { A = "b" }`
/// becomes `--env=A=b`.
fn key_to_args(name: &str, value: &toml::Value) -> Vec<String> {
    let format_value =
        |value: &toml::Value| value.as_str().map_or(value.to_string(), str::to_owned);
    let format_option = |value: &toml::Value| format!("--{name}={}", format_value(value));
    match value {
        toml::Value::Boolean(true) => vec![format!("--{name}")],
        toml::Value::Boolean(false) => Vec::new(),
        toml::Value::Array(values) => values.iter().map(format_option).collect(),
        toml::Value::Table(values) => values
            .iter()
            .map(|(key, value)| format!("--{name}={key}={}", format_value(value)))
            .collect(),
        value => vec![format_option(value)],
    }
}
