//! Parses TOML tables whose keys are the options of a CLI command, such as `[run]`.

use api::document;
use clap::{Args, Command};
pub use requests::options::one_of;

use crate::args::Submit;
use crate::error::{CliError, Result};

/// Options that belong to the command that reads the file, and are not allowed as keys.
const NO_KEYS: [&str; 8] =
    ["config", "detach", "dir", "help", "json", "local", "project", "verbose"];

/// The table `[COMMAND]` of a file that is submitted, and where it is for messages.
pub fn in_file(
    args: &Submit,
    mut file: toml::Table,
    command: &str,
) -> Result<(String, toml::Table)> {
    let origin = args.job.path.display();
    api::job::apply(&mut file, &args.job.overrides)?;
    let wrong = |problem: String| CliError::usage(format!("`{origin}`: {problem}"));
    let Some(toml::Value::Table(table)) = file.remove(command) else {
        return Err(wrong(format!("`{command}` must be a table: write [{command}]")));
    };
    if let Some(other) = file.keys().next() {
        return Err(wrong(format!(
            "a file with [{command}] has no other sections: move `{other}` into [{command}], or remove it"
        )));
    }
    Ok((format!("`{origin}`"), table))
}

/// Parses a `[COMMAND]` table as the options of `cluster COMMAND`, followed by `positionals`.
/// `origin` locates the table in error messages.
pub fn options<T: Args>(
    origin: &str,
    command: &'static str,
    table: &toml::Table,
    words: Vec<String>,
) -> Result<T> {
    named(origin, command, None, table, words)
}

/// Like [`parse_options`], for a command that may take a name before its options.
pub fn named<T: Args>(
    origin: &str,
    command: &'static str,
    name: Option<String>,
    table: &toml::Table,
    words: Vec<String>,
) -> Result<T> {
    let wrong = |problem: String| CliError::usage(format!("{origin}: [{command}]: {problem}"));
    if let Some(name) = table.keys().find(|name| NO_KEYS.contains(&name.as_str())) {
        return Err(wrong(format!("`{name}` is an option of `cluster submit`, not a key")));
    }

    let parser = T::augment_args(Command::new(command));
    let is_known = |name: &str| {
        parser.get_arguments().any(|it| {
            it.get_long() == Some(name)
                || it.get_all_aliases().is_some_and(|all| all.contains(&name))
        })
    };
    let hint = format!("`cluster {command} --help` describes the keys");
    if let Some(name) = table.keys().find(|name| !is_known(name)) {
        let is_key = |id: &&str| ["command", "model"].contains(id);
        let keys = parser.get_arguments();
        let keys =
            keys.filter_map(|it| it.get_long().or(Some(it.get_id().as_str()).filter(is_key)));
        let keys = Vec::from_iter(keys.filter(|key| key != name && !NO_KEYS.contains(key)));
        let near = document::nearest(name, &keys).map(|key| format!("; did you mean `{key}`?"));
        let problem = format!("unknown key `{}`{}", name.escape_debug(), near.unwrap_or_default());
        return Err(wrong(problem).with_hint(hint));
    }

    let options = table.iter().flat_map(|(name, value)| option(name, value));
    let words = (!words.is_empty()).then(|| "--".to_owned()).into_iter().chain(words);
    let line = [command.to_owned()].into_iter().chain(name).chain(options).chain(words);
    let found = parser.clone().try_get_matches_from(line);
    found.and_then(|found| T::from_arg_matches(&found)).map_err(|error| {
        let text = error.to_string();
        let text = text.split("\n\nUsage").next().unwrap_or_default().trim_start_matches("error: ");
        wrong(text.split_whitespace().collect::<Vec<_>>().join(" ")).with_hint(hint)
    })
}

/// Like [`parse_options`], for a command whose only positional argument comes from the `model` key.
pub fn with_model<T: Args>(origin: &str, command: &'static str, table: &toml::Table) -> Result<T> {
    let mut table = table.clone();
    let Some(toml::Value::String(model)) = table.remove("model") else {
        return Err(CliError::usage(format!("{origin}: [{command}]: expected model = \"NAME\"")));
    };
    options(origin, command, &table, vec![model])
}

/// Converts a key to command-line arguments: `gpus = 1` becomes `--gpus=1`, and `env = { A = "b" }`
/// becomes `--env=A=b`.
fn option(name: &str, value: &toml::Value) -> Vec<String> {
    let text = |value: &toml::Value| value.as_str().map_or(value.to_string(), str::to_owned);
    let option = |value: &toml::Value| format!("--{name}={}", text(value));
    match value {
        toml::Value::Boolean(true) => vec![format!("--{name}")],
        toml::Value::Boolean(false) => Vec::new(),
        toml::Value::Array(values) => values.iter().map(option).collect(),
        toml::Value::Table(values) => {
            values.iter().map(|(key, value)| format!("--{name}={key}={}", text(value))).collect()
        }
        value => vec![option(value)],
    }
}
