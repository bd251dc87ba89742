//! Parses the command line, and corrects near misses such as `cluster list jobs`. Only an invalid
//! command line is corrected, so a guess never changes the meaning of a valid command.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};

use super::{Cli, help, record_lookup, verbs};

/// The global flags whose value is the next word.
const GLOBAL_FLAGS_WITH_VALUE: [&str; 3] = ["--dir", "--config", "--project"];

/// The nouns whose plural is a list command, each with the command that shows a single item.
const LIST_COMMANDS: &[(&str, Option<&str>)] = &[
    ("algorithm", Some("algorithms")),
    ("endpoint", Some("get endpoint --describe")),
    ("experiment", Some("experiments")),
    ("job", Some("job")),
    ("model", Some("models")),
    ("run", Some("job")),
    ("worker", None),
];

/// Command names that users know from other tools, each with a hint about the equivalent here.
const UNKNOWN_COMMAND_HINTS: &[(&str, &str)] = &[
    (
        "evaluate eval score test",
        "`cluster metrics RUN` shows the scores of a run, and `cluster compare RUN RUN` compares runs. \
         `cluster transform MODEL --data URI --output URI` writes a model's predictions for other data",
    ),
    ("init new", "`cluster example` lists the examples, and `cluster example NAME` writes one"),
    ("start", "`cluster up` starts a cluster, and `cluster submit JOB.toml` a job"),
    (
        "upload cp",
        "after `eval \"$(cluster env)\"`, `aws s3 cp FILE s3://BUCKET/KEY` uploads a file",
    ),
    (
        "list ls ps",
        "`cluster jobs`, `cluster models`, `cluster endpoints` and `cluster get KIND` list resources",
    ),
    (
        "show describe",
        "`cluster job NAME`, `cluster models NAME` and `cluster get KIND NAME --describe` show one",
    ),
    ("rm remove", "`cluster delete NAME` deletes a finished resource"),
    ("kill cancel", "`cluster stop NAME` stops a job or anything else"),
    ("undeploy", "`cluster stop NAME --kind endpoint` stops an endpoint"),
    ("invoke infer", "`cluster predict MODEL --input FILE` sends a request"),
];

/// Builds the complete clap command, with the help template and the added verbs: aliases such as
/// `monitor delete` that stand for other commands.
pub fn build_command() -> clap::Command {
    Cli::command().mut_subcommands(verbs::add_missing_verbs).help_template(help::template())
}

/// Parses the command line. Also returns a note to print if the user may have meant something else.
pub fn parse_command_line(words: Vec<OsString>) -> Result<(Cli, Option<String>), clap::Error> {
    let line = CommandLine(words);
    let (first, second) = line.command_words();
    let error = match line.parse() {
        Ok(cli) => return Ok((cli, note_if_list_used_as_name(first, second))),
        Err(help) if !help.use_stderr() => return Err(help),
        Err(error) => error,
    };

    let root = build_command();
    let typed_words = |word_count: usize| [first, second][..word_count].join(" ");
    if let Some((word_count, replacement)) = guess_command(&root, first, second) {
        let note =
            format!("`cluster {}` is taken as `cluster {replacement}`", typed_words(word_count));
        return Ok((line.replace(word_count, &replacement).parse()?, Some(note)));
    }

    let Some((word_count, hint)) = suggest_command(first, second) else { return Err(error) };
    let message =
        format!("there is no command `cluster {}`\nhint: {hint}\n", typed_words(word_count));
    Err(clap::Error::raw(ErrorKind::InvalidSubcommand, message))
}

/// The binary's name and its arguments.
struct CommandLine(Vec<OsString>);

impl CommandLine {
    /// Returns the positions of the first two command words, skipping global flags and stopping at
    /// any other flag.
    fn command_word_positions(&self) -> Vec<usize> {
        let mut positions = Vec::new();
        let mut index = 1;
        while let Some(word) = self.0.get(index).and_then(|word| word.to_str()) {
            match word.split('=').next().unwrap_or_default() {
                flag if GLOBAL_FLAGS_WITH_VALUE.contains(&flag) => {
                    // Skip the flag's value, unless it was attached with `=`.
                    index += usize::from(flag == word)
                }
                "--json" | "--verbose" => {}
                flag if flag.starts_with("-v") => {}
                flag if flag.starts_with('-') || positions.len() == 2 => break,
                _ => positions.push(index),
            }
            index += 1;
        }
        positions
    }

    /// Returns the first two command words, with an empty string for a missing one.
    fn command_words(&self) -> (&str, &str) {
        let mut words =
            self.command_word_positions().into_iter().filter_map(|index| self.0[index].to_str());
        (words.next().unwrap_or_default(), words.next().unwrap_or_default())
    }

    /// Returns a copy with the first `word_count` command words replaced.
    fn replace(&self, word_count: usize, replacement: &str) -> Self {
        let mut words = Vec::new();
        let positions = self.command_word_positions();
        for (index, word) in self.0.iter().enumerate() {
            match positions.iter().take(word_count).position(|position| *position == index) {
                Some(0) => words.extend(replacement.split(' ').map(OsString::from)),
                Some(_) => {}
                None => words.push(word.clone()),
            }
        }
        Self(words)
    }

    /// Parses the line without guessing.
    fn parse(&self) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(&self.0).or_else(|error| {
            // The complete command produces the help and errors. If it accepts the line, the line
            // uses one of the added verbs.
            build_command().try_get_matches_from(&self.0)?;
            let (noun, verb) = self.command_words();
            let alias = verbs::resolve_alias(noun, verb).ok_or(error)?;
            Cli::try_parse_from(self.replace(2, &alias.target_command).0)
        })
    }
}

fn singular(word: &str) -> &str {
    word.strip_suffix('s').unwrap_or(word)
}

/// Returns a note for lines like `cluster jobs list`, which searches for jobs named `list`. Users
/// rarely mean that.
fn note_if_list_used_as_name(first: &str, second: &str) -> Option<String> {
    let list_command = match first {
        "jobs" | "runs" | "experiments" | "models" | "algorithms" => first,
        "job" => "jobs",
        "notebook" => "get notebook",
        _ => return None,
    };
    ["list", "ls"]
        .contains(&second)
        .then(|| format!("`{second}` is taken as a name here; `cluster {list_command}` lists all"))
}

/// If the intended command is clear, returns the number of words to replace and their replacement.
fn guess_command(root: &clap::Command, first: &str, second: &str) -> Option<(usize, String)> {
    let find_kind = |word: &str| {
        record_lookup::kinds_in_search_order()
            .into_iter()
            .find(|it| [word, singular(word)].contains(it))
    };
    let find_list_entry =
        |word: &str| LIST_COMMANDS.iter().find(|(name, _)| *name == singular(word));
    // Finds the command group with a `list` subcommand that `word` refers to.
    let find_group = |word: &str| {
        let mut groups = root.get_subcommands().filter(|it| it.find_subcommand("list").is_some());
        groups.find(|it| singular(it.get_name()) == singular(word)).map(clap::Command::get_name)
    };

    let list_command_for = |word: &str| {
        let dedicated_command = find_list_entry(word).map(|(name, _)| format!("{name}s"));
        let group_command = || find_group(word).map(|noun| format!("{noun} list"));
        dedicated_command
            .or_else(group_command)
            .or_else(|| find_kind(word).map(|kind| format!("get {kind}")))
    };
    let show_command_for = |word: &str| {
        let dedicated_command =
            find_list_entry(word).and_then(|(_, show_one)| *show_one).map(str::to_owned);
        let group_command = || find_group(word).map(|noun| format!("{noun} show"));
        dedicated_command
            .or_else(group_command)
            .or_else(|| find_kind(word).map(|kind| format!("get {kind} --describe")))
    };

    let is_command = root.find_subcommand(first).is_some();
    let (word_count, replacement) = match (first, second) {
        ("get", word) => (
            2,
            find_kind(word).map(|kind| format!("get {kind}")).or_else(|| list_command_for(word))?,
        ),
        ("list" | "ls", word) => (2, list_command_for(word)?),
        ("show" | "describe", word) => (2, show_command_for(word)?),
        // The word after `run` is the user's program, so it must not be corrected.
        ("run", _) => return None,
        (word, "list" | "ls") => (2, list_command_for(word)?),
        (word, "show" | "describe") => (2, show_command_for(word)?),
        (word, "") if !is_command => (1, list_command_for(word)?),
        (word, _) if !is_command => (1, find_group(word)?.to_owned()),
        _ => return None,
    };
    (replacement != [first, second][..word_count].join(" ")).then_some((word_count, replacement))
}

/// Suggests a command for a guess that is too ambiguous or destructive to run. Also returns how
/// many words the suggestion replaces.
fn suggest_command(first: &str, second: &str) -> Option<(usize, String)> {
    if let Some((_, hint)) =
        UNKNOWN_COMMAND_HINTS.iter().find(|(names, _)| names.split(' ').any(|word| word == first))
    {
        return Some((1, (*hint).to_owned()));
    }

    let hint = match (first, second) {
        ("job" | "jobs" | "runs", "delete" | "stop") => format!("use `cluster {second} NAME`"),
        ("model" | "models", "delete") => "use `cluster delete NAME:VERSION`".to_owned(),
        ("endpoint" | "endpoints", "delete" | "stop") => {
            format!("use `cluster {second} NAME --kind endpoint`")
        }
        ("endpoint" | "endpoints", "create") => "use `cluster deploy MODEL`".to_owned(),
        ("checkpoint", "show") => {
            "`cluster checkpoint list JOB` lists a job's checkpoints".to_owned()
        }
        ("checkpoint", "delete") => {
            "`cluster delete JOB` deletes a job with its checkpoints".to_owned()
        }
        _ => return None,
    };
    Some((2, hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(line: &str) -> Vec<OsString> {
        ["cluster"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
    }

    /// Asserts that `line` parses to the same command as `canonical`, and returns the note.
    fn assert_parses_as(line: &str, canonical: &str) -> Option<String> {
        let (actual, note) =
            parse_command_line(split_args(line)).unwrap_or_else(|error| panic!("{line}: {error}"));
        let expected = Cli::try_parse_from(split_args(canonical)).expect(canonical);
        assert_eq!(format!("{actual:?}"), format!("{expected:?}"), "{line}");
        note
    }

    #[test]
    fn added_verbs_stand_for_other_commands() {
        for (line, canonical) in [
            ("monitor delete a b", "delete a b --kind monitor"),
            ("--dir list pipeline --json delete a", "delete a --kind pipeline --json --dir list"),
            ("--project=p -vv flow list", "get flow --project p -vv"),
            ("flow show list", "get flow list --describe"),
            ("user delete a", "user remove a"),
            ("key delete a", "key revoke a"),
            ("coordinator show", "status"),
            ("checkpoint list a", "checkpoints a"),
            ("schedule delete a", "schedule delete a"),
        ] {
            assert_eq!(assert_parses_as(line, canonical), None, "{line}");
        }
    }

    #[test]
    fn clear_guess_is_accepted_with_a_note() {
        for (line, canonical) in [
            ("get models", "get model"),
            ("get workers", "workers"),
            ("pipelines", "pipeline list"),
            ("pipelines runs", "pipeline runs"),
            ("flows", "get flow"),
            ("notebooks", "get notebook"),
            ("endpoints list --json", "endpoints --json"),
            ("list jobs --all", "jobs --all"),
            ("model show a", "models a"),
            ("describe schedule a", "schedule show a"),
        ] {
            assert!(
                assert_parses_as(line, canonical).is_some_and(|note| note.contains("is taken as")),
                "{line}"
            );
        }
    }

    #[test]
    fn list_is_parsed_as_a_name_where_valid() {
        for line in ["jobs list", "models list", "runs list", "job list", "notebook list"] {
            assert!(
                assert_parses_as(line, line).is_some_and(|note| note.contains("lists all")),
                "{line}"
            );
        }
        for line in ["run list", "models delete", "get model models", "delete monitor a"] {
            assert_eq!(assert_parses_as(line, line), None, "{line}");
        }
    }

    #[test]
    fn ambiguous_guesses_fail_with_a_suggestion() {
        for (line, expected) in [
            ("evaluate a", "`cluster metrics RUN`"),
            ("models delete a", "`cluster delete NAME:VERSION`"),
            ("endpoint delete a", "`cluster delete NAME --kind endpoint`"),
            ("monitor delete", "<NAME>"),
            ("monitor delete a --kind job", "--kind"),
            ("get nothing", "possible values"),
            ("deplyo a", "deploy"),
        ] {
            let error = parse_command_line(split_args(line)).expect_err(line);
            assert!(error.exit_code() == 2 && error.to_string().contains(expected), "{error}");
        }

        let root = build_command();
        let mut hinted_names = UNKNOWN_COMMAND_HINTS.iter().flat_map(|(names, _)| names.split(' '));
        assert_eq!(hinted_names.find(|word| root.find_subcommand(word).is_some()), None);
    }
}
