//! Parses the `[run]` section of a job file, which describes a command.

use crate::args::{Run, Submit};
use crate::commands::table;
use crate::error::{CliError, Result};

/// The command of a job file with a section `[run]`, whose keys are the options of `cluster run`.
pub fn of_file(args: &Submit, file: toml::Table) -> Result<Run> {
    let (origin, mut run) = table::in_file(args, file, "run")?;
    // Earlier releases have run such a file.
    if let Some(problem) = needs_shell(&run) {
        eprintln!("warning: {origin}: {problem}");
    }

    let command = words_in(&origin, &mut run)?;
    let run: Run = table::options(&origin, "run", &run, command)?;
    let detach = !args.follow && !args.local;
    let experiment = args.experiment.clone().or(run.experiment);
    Ok(Run { local: args.local, detach, experiment, ..run })
}

/// Parses a `[run]` table. `origin` locates the table in error messages.
pub fn of_table(origin: &str, mut run: toml::Table) -> Result<Run> {
    let command = command_in(origin, &mut run)?;
    table::options(origin, "run", &run, command)
}

/// Removes `command` from a table and returns its words. Rejects shell operators.
pub fn command_in(origin: &str, table: &mut toml::Table) -> Result<Vec<String>> {
    match needs_shell(table) {
        Some(problem) => Err(CliError::usage(format!("{origin}: {problem}"))),
        None => words_in(origin, table),
    }
}

/// Returns an error message if `command` contains a shell operator.
fn needs_shell(table: &toml::Table) -> Option<String> {
    let operator = shell_operator(table.get("command")?.as_str()?)?;
    Some(format!(
        "the command has `{operator}`, but no shell runs it: write sh -c '…', or a list of words if the program \
         should get `{operator}` as it is"
    ))
}

/// Returns the first shell operator outside quotes and comments.
fn shell_operator(line: &str) -> Option<&'static str> {
    const OPERATORS: [&str; 7] = [">>", "&&", "||", ">", "<", "|", ";"];
    let (mut letters, mut closing, mut begins_word) = (line.char_indices(), None, true);

    while let Some((at, letter)) = letters.next() {
        match (closing, letter) {
            (None | Some('"'), '\\') => drop(letters.next()),
            (Some(end), _) if end == letter => closing = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => closing = Some(letter),
            (None, '#') if begins_word => closing = Some('\n'),
            (None, _) => {
                if let Some(found) = OPERATORS.iter().find(|it| line[at..].starts_with(**it)) {
                    return Some(found);
                }
            }
        }
        begins_word = letter.is_whitespace();
    }
    None
}

fn words_in(origin: &str, table: &mut toml::Table) -> Result<Vec<String>> {
    let wrong = |problem: String| CliError::usage(format!("{origin}: {problem}"));
    let command = match table.remove("command") {
        Some(toml::Value::String(line)) => shlex::split(&line),
        Some(toml::Value::Array(words)) => {
            words.iter().map(|word| word.as_str().map(str::to_owned)).collect()
        }
        None => Some(Vec::new()),
        _ => None,
    };

    command.ok_or_else(|| {
        wrong("expected command = \"python3 train.py\", or a list of strings".to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::shell_operator;

    #[test]
    fn only_operators_that_a_shell_would_follow_are_found() {
        for (line, expected) in [
            ("echo hi > $OUT/x && echo ok", Some(">")),
            ("a 'b'>>c", Some(">>")),
            ("é&&b", Some("&&")),
            ("a # it's\nb || c", Some("||")),
            (r"a '\' x#; b", Some(";")),
            ("sh -c 'a > b; c'", None),
            (r#"a "b \" | c" \; http://host/?x=1&y=2 # > d"#, None),
        ] {
            assert_eq!(shell_operator(line), expected, "{line}");
        }
    }
}
