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
pub struct VerbAlias {
    /// The target command without `cluster`. The user's arguments are appended.
    pub target_command: String,
    arity: NameArity,
}

/// How many names a verb takes.
enum NameArity {
    None,
    One,
    Many,
}

/// Returns the command that `cluster NOUN VERB` stands for when the noun lacks that verb.
pub fn resolve_alias(noun: &str, verb: &str) -> Option<VerbAlias> {
    let kind = NOUNS.iter().find(|(name, _)| *name == noun).map(|(_, kind)| *kind);
    let (target_command, arity) = match (noun, verb) {
        ("user" | "project" | "coordinator", "delete") => {
            (format!("{noun} remove"), NameArity::One)
        }
        ("key", "delete") => ("key revoke".to_owned(), NameArity::One),
        ("coordinator", "show") => ("status".to_owned(), NameArity::None),
        ("checkpoint", "list") => ("checkpoints".to_owned(), NameArity::One),
        (_, "list") => (format!("get {}", kind?), NameArity::None),
        (_, "show") => (format!("get {} --describe", kind?), NameArity::One),
        (_, "delete") => (format!("delete --kind {}", kind?), NameArity::Many),
        _ => return None,
    };
    Some(VerbAlias { target_command, arity })
}

/// Adds the verbs that a command lacks.
pub fn add_missing_verbs(mut noun: Command) -> Command {
    let name = noun.get_name().to_owned();
    for verb in VERBS {
        let alias = resolve_alias(&name, verb).filter(|_| noun.find_subcommand(verb).is_none());
        let Some(VerbAlias { target_command, arity }) = alias else { continue };

        let subject = if name == "checkpoint" { "job" } else { name.as_str() };
        let argument = Arg::new("name").value_name("NAME").required(true);
        let argument = argument.help(format!("The name or id of the {subject}"));
        let description = match (verb, &arity) {
            ("list", _) if name == "flow" => {
                "List the flows that were saved in the console".to_owned()
            }
            ("list", _) => format!("List the {name}s"),
            ("show", NameArity::None) => format!("Show the {name}s"),
            ("show", _) => format!("Show a {name}"),
            _ => format!("Delete a {name}"),
        };

        let subcommand =
            Command::new(verb).about(format!("{description}, same as `cluster {target_command}`"));
        noun = noun.subcommand(match arity {
            NameArity::None => subcommand,
            NameArity::One => subcommand.arg(argument),
            NameArity::Many => subcommand.arg(argument.num_args(1..)),
        });
    }
    noun
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{record_lookup, spelling};

    #[test]
    fn every_noun_has_list_show_and_delete() {
        // These groups manage no records of their own. Checkpoints belong to their job, and are
        // deleted with it.
        let exempt_groups = [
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

        let root = spelling::build_command();
        for noun in root.get_subcommands().filter(|it| it.has_subcommands()) {
            let has_all = VERBS.iter().all(|verb| noun.find_subcommand(verb).is_some());
            assert_eq!(has_all, !exempt_groups.contains(&noun.get_name()), "{}", noun.get_name());
        }
        assert!(
            NOUNS.iter().all(|(_, kind)| record_lookup::kinds_in_search_order().contains(kind))
        );
    }
}
