//! Generates docs/reference/commands.md from the command-line definitions, and checks that it is
//! current.

#[path = "../../../../tests/cluster/reference_pages/golden.rs"]
mod golden;

use clap::{Arg, Command};

use super::spelling;

/// Returns every user-facing command with its full name and its non-inherited arguments.
fn visible_commands() -> Vec<(String, Command, Vec<Arg>)> {
    fn visit(
        name: String,
        command: &Command,
        inherited: &[Arg],
        commands: &mut Vec<(String, Command, Vec<Arg>)>,
    ) {
        let is_declared_here = |arg: &&Arg| {
            !inherited.iter().any(|other| other.is_global_set() && other.get_id() == arg.get_id())
                && (inherited.is_empty() || !["help", "version"].contains(&arg.get_id().as_str()))
        };
        let declared_args = command.get_arguments().filter(is_declared_here).cloned().collect();
        commands.push((name.clone(), command.clone(), declared_args));

        let arguments: Vec<Arg> = command.get_arguments().cloned().collect();
        for subcommand in command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
        {
            visit(format!("{name} {}", subcommand.get_name()), subcommand, &arguments, commands);
        }
    }

    let mut root = spelling::build_command();
    let mut commands = Vec::new();
    root.build();
    visit("cluster".to_owned(), &root, &[], &mut commands);
    commands
}

fn flag_spellings(arg: &Arg) -> Vec<String> {
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    shorts.map(|short| format!("-{short}")).chain(longs.map(|long| format!("--{long}"))).collect()
}

/// Formats help text on one line and restores the final period, which clap removes.
fn format_help(text: Option<&clap::builder::StyledStr>) -> String {
    let text = text.map(ToString::to_string).unwrap_or_default();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() || text.ends_with('.') { text } else { text + "." }
}

fn argument_row(arg: &Arg) -> String {
    let has_value = arg.get_action().takes_values();
    let value = arg.get_value_names().filter(|_| has_value).unwrap_or_default().join(" ");
    let name = format!("{} {value}", flag_spellings(arg).join(", "));

    let mut text = format_help(arg.get_help());
    let values = arg.get_possible_values();
    if values.iter().any(|value| value.get_help().is_some()) {
        for value in values {
            text += &format!("<br>`{}`: {}", value.get_name(), format_help(value.get_help()));
        }
    } else if !values.is_empty() {
        let names: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
        text += &format!(" One of `{}`.", names.join("`, `"));
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Variable: `{}`.", variable.display());
    }

    let defaults: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|default_value| default_value.to_string_lossy())
        .collect();
    let default = match defaults.is_empty() || !has_value {
        true if arg.is_required_set() => "required".to_owned(),
        true => String::new(),
        false => format!("`{}`", defaults.join(",")),
    };

    format!("| `{}` | {default} | {} |\n", name.trim(), text.replace('|', "\\|"))
}

#[test]
fn command_reference_page_is_up_to_date() {
    let mut page = "# Commands and options\n\nGenerated from the program; `cluster COMMAND --help` prints the same. \
                    The options of `cluster` apply to every command.\n[json.md](json.md) lists the fields that `--json` prints.\n"
        .to_owned();

    for (name, mut command, arguments) in visible_commands() {
        let usage = command.render_usage().to_string();
        let usage = usage.trim_start_matches("Usage: ");
        let about = format_help(command.get_about());
        page += &format!("\n## `{name}`\n\n{about}\n\n```text\n{usage}\n```\n");
        if !arguments.is_empty() {
            page += "\n| argument | default | meaning |\n|---|---|---|\n";
            page.extend(arguments.iter().map(argument_row));
        }

        let subcommands: Vec<_> = command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
            .collect();
        if !subcommands.is_empty() {
            page += "\n| command | what it does |\n|---|---|\n";
        }
        for subcommand in subcommands {
            let anchor = format!("{name} {}", subcommand.get_name()).replace(' ', "-");
            page += &format!(
                "| [`{}`](#{anchor}) | {} |\n",
                subcommand.get_name(),
                format_help(subcommand.get_about())
            );
        }
    }

    golden::assert_page_is_current("docs/reference/commands.md", &page);
}
