//! Adds `list`, `show` and `delete` subcommands (verbs) to the command groups (nouns) that lack
//! them. Each added verb is an alias for an existing command.

use clap::{Arg, Command};

const VERBS: [&str; 3] = ["list", "show", "delete"];

/// The command groups that manage records, each with its record kind.
const NOUNS: &[(&str, &str)] = &[
    ("alarm", "alarm"),
    ("backup-schedule", "backup-schedule"),
    ("features", "feature-group"),
    ("flow", "flow"),
    ("key", "key"),
    ("monitor", "monitor"),
    ("pipeline", "pipeline"),
    ("project", "project"),
    ("schedule", "schedule"),
    ("trigger", "trigger"),
    ("user", "user"),
];

/// The command that a verb stands for.
pub struct Meaning {
    /// The target command without `cluster`. The user's arguments are appended.
    pub words: String,
    names: Names,
}

/// How many names a verb takes.
enum Names {
    None,
    One,
    Many,
}

/// Returns the command that `cluster NOUN VERB` stands for when the noun lacks that verb.
pub fn meaning(noun: &str, verb: &str) -> Option<Meaning> {
    let kind = NOUNS.iter().find(|(name, _)| *name == noun).map(|(_, kind)| *kind);
    let (words, names) = match (noun, verb) {
        ("user" | "project" | "coordinator", "delete") => (format!("{noun} remove"), Names::One),
        ("key", "delete") => ("key revoke".to_owned(), Names::One),
        ("coordinator", "show") => ("status".to_owned(), Names::None),
        ("checkpoint", "list") => ("checkpoints".to_owned(), Names::One),
        (_, "list") => (format!("get {}", kind?), Names::None),
        (_, "show") => (format!("get {} --describe", kind?), Names::One),
        (_, "delete") => (format!("delete --kind {}", kind?), Names::Many),
        _ => return None,
    };
    Some(Meaning { words, names })
}

/// Adds the verbs that a command lacks.
pub fn add(mut noun: Command) -> Command {
    let name = noun.get_name().to_owned();
    for verb in VERBS {
        let missing = meaning(&name, verb).filter(|_| noun.find_subcommand(verb).is_none());
        let Some(Meaning { words, names }) = missing else { continue };

        let thing = if name == "checkpoint" { "job" } else { name.as_str() };
        let argument = Arg::new("name").value_name("NAME").required(true);
        let argument = argument.help(format!("The name or id of the {thing}"));
        let what = match (verb, &names) {
            ("list", _) if name == "flow" => {
                "List the flows that were saved in the console".to_owned()
            }
            ("list", _) => format!("List the {name}s"),
            ("show", Names::None) => format!("Show the {name}s"),
            ("show", _) => format!("Show a {name}"),
            _ => format!("Delete a {name}"),
        };

        let added = Command::new(verb).about(format!("{what}, as `cluster {words}` does"));
        noun = noun.subcommand(match names {
            Names::None => added,
            Names::One => added.arg(argument),
            Names::Many => added.arg(argument.num_args(1..)),
        });
    }
    noun
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{named, spelling};

    #[test]
    fn every_noun_has_list_show_and_delete() {
        // These manage no records. Checkpoints belong to their job, and are deleted with it.
        let others = [
            "bench",
            "chaos",
            "check",
            "checkpoint",
            "data",
            "launch",
            "roles",
            "signing-key",
            "store",
            "team",
            "token",
        ];

        let root = spelling::command();
        for noun in root.get_subcommands().filter(|it| it.has_subcommands()) {
            let has_all = VERBS.iter().all(|verb| noun.find_subcommand(verb).is_some());
            assert_eq!(has_all, !others.contains(&noun.get_name()), "{}", noun.get_name());
        }
        assert!(NOUNS.iter().all(|(_, kind)| named::kinds().contains(kind)));
    }
}
