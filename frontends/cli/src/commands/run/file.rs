//! Parses the `[run]` section of a job file, which describes a command.

use crate::args::{RunArgs, SubmitArgs};
use crate::commands::table;
use crate::error::{CliError, Result};

/// Parses a job file's `[run]` section, whose keys are the options of `cluster run`.
pub fn args_from_file(args: &SubmitArgs, file: toml::Table) -> Result<RunArgs> {
    let (origin, run) = table::take_command_table(args, file, "run")?;
    let run = args_from_table(&origin, run)?;
    let detach = !args.follow && !args.local;
    let experiment = args.experiment.clone().or(run.experiment);
    Ok(RunArgs { local: args.local, detach, experiment, ..run })
}

/// Parses a `[run]` table. `origin` locates the table in error messages.
pub fn args_from_table(origin: &str, mut run: toml::Table) -> Result<RunArgs> {
    let command = take_command(origin, &mut run)?;
    table::parse_options(origin, "run", &run, command)
}

/// Removes `command` from a table and returns its words. Rejects shell operators.
pub fn take_command(origin: &str, table: &mut toml::Table) -> Result<Vec<String>> {
    let usage_error = |problem: String| CliError::usage(format!("{origin}: {problem}"));
    let command = match table.remove("command") {
        Some(toml::Value::String(line)) => {
            if let Some(operator) = find_shell_operator(&line) {
                return Err(usage_error(format!(
                    "the command contains `{operator}`, but is not run in a shell: write sh -c '…', \
                     or a list of arguments if the program should get `{operator}` as it is"
                )));
            }
            shlex::split(&line)
        }
        Some(toml::Value::Array(words)) => {
            words.iter().map(|word| word.as_str().map(str::to_owned)).collect()
        }
        None => Some(Vec::new()),
        _ => None,
    };

    command.ok_or_else(|| {
        usage_error("expected command = \"python3 train.py\", or a list of strings".to_owned())
    })
}

/// Returns the first shell operator outside quotes and comments.
fn find_shell_operator(line: &str) -> Option<&'static str> {
    const OPERATORS: [&str; 7] = [">>", "&&", "||", ">", "<", "|", ";"];
    let mut chars = line.char_indices();
    let mut closing_delimiter = None;
    let mut is_word_start = true;

    while let Some((offset, character)) = chars.next() {
        match (closing_delimiter, character) {
            (None | Some('"'), '\\') => drop(chars.next()),
            (Some(end), _) if end == character => closing_delimiter = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => closing_delimiter = Some(character),
            (None, '#') if is_word_start => closing_delimiter = Some('\n'),
            (None, _) => {
                if let Some(operator) = OPERATORS.iter().find(|it| line[offset..].starts_with(**it))
                {
                    return Some(operator);
                }
            }
        }
        is_word_start = character.is_whitespace();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{find_shell_operator, take_command};

    #[test]
    fn an_operator_is_an_argument_only_in_a_list() {
        let take = |text: &str| {
            let mut table: toml::Table = toml::from_str(text).expect("TOML");
            take_command("job.toml", &mut table)
        };
        let error = take("command = 'prepare && train'").expect_err("needs a shell");
        assert!(error.message().contains("contains `&&`"), "{error:?}");
        assert_eq!(take("command = ['echo', '&&']").expect("a list"), ["echo", "&&"]);
    }

    #[test]
    fn finds_only_unquoted_shell_operators() {
        for (line, expected) in [
            ("echo hi > $OUT/x && echo ok", Some(">")),
            ("a 'b'>>c", Some(">>")),
            ("é&&b", Some("&&")),
            ("a # it's\nb || c", Some("||")),
            (r"a '\' x#; b", Some(";")),
            ("sh -c 'a > b; c'", None),
            (r#"a "b \" | c" \; http://host/?x=1&y=2 # > d"#, None),
        ] {
            assert_eq!(find_shell_operator(line), expected, "{line}");
        }
    }
}
