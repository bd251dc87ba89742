//! The top-level `cluster --help`: first the everyday commands, then all commands by workflow
//! stage.

/// The commands of one workflow stage. Every command is in exactly one group.
struct CommandGroup {
    title: &'static str,
    /// The commands listed at the top of the help: an example without `cluster`, and a description.
    common_commands: &'static [(&'static str, &'static str)],
    /// The names of the remaining commands, separated by spaces.
    other_commands: &'static str,
    example: &'static str,
}

const GROUPS: &[CommandGroup] = &[
    CommandGroup {
        title: "Get started",
        common_commands: &[
            ("train churn.csv --target churned", "Train a model on a table"),
            ("example digits", "Write an example to a folder"),
            ("up", "Run a cluster on this machine"),
            ("down", "Stop that cluster"),
            ("console", "Open the console in a browser"),
        ],
        other_commands: "notebook env login logout whoami completions manual",
        example: "notebook",
    },
    CommandGroup {
        title: "Prepare data",
        common_commands: &[],
        other_commands: "data flow features label",
        example: "flow run flow.toml",
    },
    CommandGroup {
        title: "Train",
        common_commands: &[
            ("submit digits/job.toml --follow", "Train a model from a job file"),
            ("run -- python3 train.py", "Run your own program"),
        ],
        other_commands: "algorithms build plan tune resume rerun profile checkpoints checkpoint",
        example: "resume digits",
    },
    CommandGroup {
        title: "Follow and compare runs",
        common_commands: &[
            ("jobs", "List jobs"),
            ("logs digits", "Print the output of a job"),
            ("metrics digits", "Show the metrics of a job"),
        ],
        other_commands: "job follow flight queue runs experiments compare lineage download",
        example: "compare first-run second-run",
    },
    CommandGroup {
        title: "Manage models",
        common_commands: &[("models", "List models")],
        other_commands: "register approve reject alias model-group import adapt combine optimize export",
        example: "register digits --group classifiers",
    },
    CommandGroup {
        title: "Deploy and predict",
        common_commands: &[
            ("deploy digits", "Serve a model as an endpoint"),
            ("endpoints", "List endpoints"),
            ("predict digits --input digits/sample.json", "Send a request to a model"),
        ],
        other_commands: "catalogue chat serve transform scale shadow rollback recommend",
        example: "rollback digits",
    },
    CommandGroup {
        title: "Monitor",
        common_commands: &[],
        other_commands: "monitor alarm clarify",
        example: "monitor create churn --baseline train.csv",
    },
    CommandGroup {
        title: "Automate",
        common_commands: &[],
        other_commands: "pipeline schedule trigger",
        example: "pipeline run pipeline.toml",
    },
    CommandGroup {
        title: "Find and clean up",
        common_commands: &[
            ("stop digits", "Stop a job or an endpoint"),
            ("delete digits", "Delete a finished resource"),
        ],
        other_commands: "get tag cost cleanup",
        example: "get transform",
    },
    CommandGroup {
        title: "Work as a team",
        common_commands: &[],
        other_commands: "user project team key roles audit",
        example: "project add vision",
    },
    CommandGroup {
        title: "Set up hosts",
        common_commands: &[],
        other_commands: "launch invite join revoke certs coordinator worker capacity packages",
        example: "join invitation.txt",
    },
    CommandGroup {
        title: "Operate a cluster",
        common_commands: &[("doctor", "Find problems and suggest fixes")],
        other_commands: "status workers drain undrain renew-key token signing-key check bench chaos",
        example: "drain w1",
    },
    CommandGroup {
        title: "Back up",
        common_commands: &[],
        other_commands: "backup backup-schedule restore store",
        example: "backup backups/monday",
    },
];

fn command_name(example: &str) -> &str {
    example.split(' ').next().unwrap_or_default()
}

impl CommandGroup {
    fn names(&self) -> Vec<&'static str> {
        let common_commands = self.common_commands.iter().map(|(example, _)| command_name(example));
        common_commands.chain(self.other_commands.split(' ')).collect()
    }
}

/// Returns the clap template for the top-level help.
pub fn template() -> String {
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:\n".to_owned();
    for (example, description) in GROUPS.iter().flat_map(|group| group.common_commands) {
        text += &format!("  {:<11}{description:<32}cluster {example}\n", command_name(example));
    }

    text += "\nAll commands by stage. `cluster COMMAND --help` describes one.\n";
    for group in GROUPS {
        let title = group.title;
        let names = group.names().join("  ");
        let example = group.example;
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
        let root = spelling::build_command();
        let visible_commands = root.get_subcommands().filter(|it| !it.is_hide_set());
        let mut commands: Vec<&str> = visible_commands.map(clap::Command::get_name).collect();
        let mut grouped_commands: Vec<&str> = GROUPS.iter().flat_map(CommandGroup::names).collect();

        commands.sort_unstable();
        grouped_commands.sort_unstable();
        assert_eq!(grouped_commands, commands, "enter each command once in GROUPS");
    }

    #[test]
    fn every_example_parses_and_belongs_to_its_group() {
        for group in GROUPS {
            for example in
                group.common_commands.iter().map(|(example, _)| *example).chain([group.example])
            {
                assert!(group.names().contains(&command_name(example)), "{example}");
                let words = ["cluster"].into_iter().chain(example.split(' '));
                let result = spelling::build_command().try_get_matches_from(words);
                assert!(result.is_ok(), "{example}: {result:?}");
            }
        }
    }

    #[test]
    fn the_help_begins_with_everyday_commands_and_fits_100_columns() {
        let help = spelling::build_command().render_help().to_string();
        let first_list = help.split("Commands:\n").nth(1).expect("a list").lines();
        assert!(
            (12..=18).contains(&first_list.take_while(|line| !line.is_empty()).count()),
            "{help}"
        );
        assert!(help.contains("--json"), "{help}");
        assert!(template().lines().all(|line| line.len() <= 100), "{help}");
    }
}
