//! Extracts parameters from a command line, for lists and for `cluster rerun`. SageMaker's
//! `hyperparameters.json` uses the simpler rule in [`api::spec::command::hyperparameters`].

use std::collections::BTreeMap;
use std::ops::Range;

/// The placeholder shown instead of a secret.
pub(super) const REDACTED: &str = "(hidden)";
/// Interpreters, whose short options (such as `-c` and `-m`) are not parameters of the user's
/// program.
const INTERPRETERS: [&str; 8] = ["bash", "dash", "node", "perl", "python", "sh", "torchrun", "zsh"];
/// After one of these words, `token` means a vocabulary token, not a secret.
const VOCABULARY_TOKEN_WORDS: [&str; 11] =
    ["bos", "cls", "end", "eos", "mask", "pad", "per", "sep", "start", "stop", "unk"];
/// After one of these words, `key` means a data field, not a secret.
const DATA_KEY_WORDS: [&str; 10] =
    ["group", "id", "image", "input", "label", "metric", "output", "sort", "target", "text"];

/// A command-line parameter, such as `--lr 0.1`, `--lr=0.1`, `--fast`, `--layers 64 32`, `-b 4` or
/// `lr=0.1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandLineParameter {
    /// The name without leading dashes or Hydra's `+`.
    pub name: String,
    /// The value, which is `true` for a flag. Several numbers are joined by spaces.
    pub value: String,
    /// The indices of the arguments that make up the parameter.
    pub argv_range: Range<usize>,
}

/// Returns all parameters in command-line order.
pub fn parse_parameters(argv: &[String]) -> Vec<CommandLineParameter> {
    let mut parameters = Vec::new();
    let mut index = 0;
    let mut follows_interpreter = false;
    while let Some(word) = argv.get(index) {
        let may_be_parameter = word.starts_with("--") || index > 0 && !follows_interpreter;
        if let Some(parameter) = parse_at(argv, index).filter(|_| may_be_parameter) {
            index = parameter.argv_range.end;
            parameters.push(parameter);
            continue;
        }

        if !word.starts_with('-') {
            let program = word.rsplit('/').next().unwrap_or(word);
            let program = program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
            follows_interpreter = INTERPRETERS.contains(&program);
        }
        index += 1;
    }
    parameters
}

/// Returns the parameters by name. Among duplicates, the `--name` form takes priority, and then the
/// last occurrence.
pub fn by_name(argv: &[String]) -> BTreeMap<String, CommandLineParameter> {
    let mut parameters = parse_parameters(argv);
    parameters.sort_by_key(|parameter| argv[parameter.argv_range.start].starts_with("--"));
    parameters.into_iter().map(|parameter| (parameter.name.clone(), parameter)).collect()
}

fn parse_at(argv: &[String], index: usize) -> Option<CommandLineParameter> {
    let word = &argv[index];
    let make_parameter = |name: &str, value: String, word_count: usize| {
        Some(CommandLineParameter {
            name: name.to_owned(),
            value,
            argv_range: index..index + word_count,
        })
    };

    let Some(name) = word.strip_prefix("--").or_else(|| short_option(word)) else {
        let (name, value) = word.trim_start_matches('+').split_once('=')?;
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-./@".contains(c));
        return make_parameter(name, value.to_owned(), 1).filter(|_| is_name);
    };
    if let Some((name, value)) = name.split_once('=') {
        return make_parameter(name, value.to_owned(), 1);
    }

    let rest = &argv[index + 1..];
    let number_count = rest.iter().take_while(|word| word.parse::<f64>().is_ok()).count();
    match rest.first().filter(|next| !is_option(next)) {
        _ if name.is_empty() => None,
        Some(_) => {
            make_parameter(name, rest[..number_count.max(1)].join(" "), 1 + number_count.max(1))
        }
        None => make_parameter(name, "true".into(), 1).filter(|_| word.starts_with("--")),
    }
}

/// Returns the letter of a short option such as `-b`.
fn short_option(word: &str) -> Option<&str> {
    word.strip_prefix('-').filter(|it| it.len() == 1 && it.as_bytes()[0].is_ascii_alphabetic())
}

/// Returns whether a word is an option, and so cannot be the previous option's value.
pub fn is_option(word: &str) -> bool {
    word.starts_with("--") || short_option(word).is_some()
}

/// Returns whether the parameter's name suggests that its value is a secret.
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    let mut words = name.rsplit(['-', '_', '.']);
    let last_word = words.next().unwrap_or_default();
    let previous_word = words.next().unwrap_or_default();
    let has_secret_name = match last_word {
        "apikey" | "password" | "secret" => true,
        "token" => !VOCABULARY_TOKEN_WORDS.contains(&previous_word),
        "key" => !DATA_KEY_WORDS.contains(&previous_word),
        _ => false,
    };

    has_secret_name && !["true", "false"].iter().any(|flag| value.eq_ignore_ascii_case(flag))
}

/// Returns the command line with secret values redacted.
pub(super) fn redact_secrets(argv: &[String]) -> Vec<String> {
    let mut redacted = argv.to_vec();
    for CommandLineParameter { name, value, argv_range } in parse_parameters(argv) {
        if is_secret(&name, &value) {
            if let Some((option, _)) = argv[argv_range.start].split_once('=') {
                redacted[argv_range.start] = format!("{option}={REDACTED}");
            }
            redacted[argv_range.start + 1..argv_range.end].fill(REDACTED.to_owned());
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_argv(line: &str) -> Vec<String> {
        line.split(' ').map(String::from).collect()
    }

    #[test]
    fn every_form_is_a_parameter() {
        for (line, expected) in [
            ("python3.12 -u t.py --layers 64 32 -b 4 -v", "b=4,layers=64 32"),
            ("uv run python -m t lr=0.1 +a.b=c=d --set x=1", "a.b=c=d,lr=0.1,set=x=1"),
            ("t --fast -b -1 --lr 1 data.csv -- http://a?b=c", "b=-1,fast=true,lr=1"),
            ("/bin/sh -c a=1 --b=2 -b 3", "b=2"),
        ] {
            let parsed = by_name(&split_argv(line)).into_values();
            let parsed = Vec::from_iter(parsed.map(|it| format!("{}={}", it.name, it.value)));
            assert_eq!(parsed.join(","), expected);
        }
    }

    #[test]
    fn only_secrets_are_hidden() {
        let line = "t --hf-token x --hf-token=x db.password=x --API_KEY x --max_tokens 5 --tokenizer a \
                    --pad-token b --sort-key c --use-token";
        let expected = line.replace(" x", " (hidden)").replace("=x", "=(hidden)");
        assert_eq!(redact_secrets(&split_argv(line)).join(" "), expected);
    }
}
