//! The top-level `cluster --help`: first the everyday commands, then all commands by workflow
//! stage.

/// The commands of one stage. Every command is in exactly one group.
struct Group {
    title: &'static str,
    /// The commands listed at the top of the help: an example without `cluster`, and a description.
    everyday: &'static [(&'static str, &'static str)],
    /// The names of the remaining commands, separated by spaces.
    others: &'static str,
    example: &'static str,
}

const GROUPS: &[Group] = &[
    Group {
        title: "Get started",
        everyday: &[
            ("train churn.csv --target churned", "Train a model on a table"),
            ("example digits", "Write an example to a folder"),
            ("up", "Run a cluster on this machine"),
            ("down", "Stop that cluster"),
            ("console", "Open the console in a browser"),
        ],
        others: "notebook env login logout whoami completions manual",
        example: "notebook",
    },
    Group {
        title: "Prepare data",
        everyday: &[],
        others: "data flow features label",
        example: "flow run flow.toml",
    },
    Group {
        title: "Train",
        everyday: &[
            ("submit digits/job.toml --follow", "Train a model from a job file"),
            ("run -- python3 train.py", "Run your own program"),
        ],
        others: "algorithms build plan tune resume rerun checkpoints checkpoint",
        example: "resume digits",
    },
    Group {
        title: "Follow and compare runs",
        everyday: &[
            ("jobs", "List jobs"),
            ("logs digits", "Print the output of a job"),
            ("metrics digits", "Show the metrics of a job"),
        ],
        others: "job follow flight queue runs experiments compare lineage download",
        example: "compare first-run second-run",
    },
    Group {
        title: "Manage models",
        everyday: &[("models", "List models")],
        others: "register approve reject alias model-group import adapt combine optimize export",
        example: "register digits --group classifiers",
    },
    Group {
        title: "Deploy and predict",
        everyday: &[
            ("deploy digits", "Serve a model as an endpoint"),
            ("endpoints", "List endpoints"),
            ("predict digits --input digits/sample.json", "Send a request to a model"),
        ],
        others: "catalogue chat serve transform scale shadow rollback recommend",
        example: "rollback digits",
    },
    Group {
        title: "Monitor",
        everyday: &[],
        others: "monitor alarm clarify",
        example: "monitor create churn --baseline train.csv",
    },
    Group {
        title: "Automate",
        everyday: &[],
        others: "pipeline schedule trigger",
        example: "pipeline run pipeline.toml",
    },
    Group {
        title: "Find and clean up",
        everyday: &[
            ("stop digits", "Stop a job or an endpoint"),
            ("delete digits", "Delete what has ended"),
        ],
        others: "get tag cost cleanup",
        example: "get transform",
    },
    Group {
        title: "Work as a team",
        everyday: &[],
        others: "user project team key roles audit",
        example: "project add vision",
    },
    Group {
        title: "Set up hosts",
        everyday: &[],
        others: "launch invite join revoke certs coordinator worker capacity packages",
        example: "join invitation.txt",
    },
    Group {
        title: "Operate a cluster",
        everyday: &[("doctor", "Find problems and what to do")],
        others: "status workers drain undrain renew-key token signing-key check bench chaos",
        example: "drain w1",
    },
    Group {
        title: "Back up",
        everyday: &[],
        others: "backup backup-schedule restore store",
        example: "backup backups/monday",
    },
];

fn name(example: &str) -> &str {
    example.split(' ').next().unwrap_or_default()
}

impl Group {
    fn names(&self) -> Vec<&'static str> {
        let everyday = self.everyday.iter().map(|(example, _)| name(example));
        everyday.chain(self.others.split(' ')).collect()
    }
}

/// Returns the clap template for the top-level help.
pub fn template() -> String {
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:\n".to_owned();
    for (example, what) in GROUPS.iter().flat_map(|group| group.everyday) {
        text += &format!("  {:<11}{what:<32}cluster {example}\n", name(example));
    }

    text += "\nAll commands by stage. `cluster COMMAND --help` describes one.\n";
    for group in GROUPS {
        let (title, names, example) = (group.title, group.names().join("  "), group.example);
        text += &format!("\n{title}:\n  {names}\n    Example: cluster {example}\n");
    }

    text + "\nOptions:\n{options}"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::spelling;

    #[test]
    fn every_command_is_in_one_group() {
        let root = spelling::command();
        let shown = root.get_subcommands().filter(|it| !it.is_hide_set());
        let mut commands: Vec<&str> = shown.map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(Group::names).collect();

        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands, "enter each command once in GROUPS");
    }

    #[test]
    fn every_example_parses_and_belongs_to_its_group() {
        for group in GROUPS {
            for example in group.everyday.iter().map(|(example, _)| *example).chain([group.example]) {
                assert!(group.names().contains(&name(example)), "{example}");
                let words = ["cluster"].into_iter().chain(example.split(' '));
                let parsed = spelling::command().try_get_matches_from(words);
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
        }
    }

    #[test]
    fn the_help_begins_with_everyday_commands_and_fits_100_columns() {
        let help = spelling::command().render_help().to_string();
        let first = help.split("Commands:\n").nth(1).expect("a list").lines();
        assert!((12..=18).contains(&first.take_while(|line| !line.is_empty()).count()), "{help}");
        assert!(help.contains("--json"), "{help}");
        assert!(template().lines().all(|line| line.len() <= 100), "{help}");
    }
}
