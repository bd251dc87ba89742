//! Extracts parameters from a command line, for lists and for `cluster rerun`. SageMaker's
//! `hyperparameters.json` uses the simpler rule in [`api::spec::command::hyperparameters`].

use std::collections::BTreeMap;
use std::ops::Range;

/// The placeholder shown instead of a secret.
pub(super) const HIDDEN: &str = "(hidden)";
/// Interpreters, whose short options (such as `-c` and `-m`) are not parameters of the user's
/// program.
const INTERPRETERS: [&str; 8] = ["bash", "dash", "node", "perl", "python", "sh", "torchrun", "zsh"];
/// After one of these words, `token` means a vocabulary token, not a secret.
const VOCABULARY: [&str; 11] =
    ["bos", "cls", "end", "eos", "mask", "pad", "per", "sep", "start", "stop", "unk"];
/// After one of these words, `key` means a data field, not a secret.
const COLUMNS: [&str; 10] =
    ["group", "id", "image", "input", "label", "metric", "output", "sort", "target", "text"];

/// A command-line parameter, such as `--lr 0.1`, `--lr=0.1`, `--fast`, `--layers 64 32`, `-b 4` or
/// `lr=0.1`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// The name without leading dashes or Hydra's `+`.
    pub name: String,
    /// `true` for a flag. Several numbers are joined by spaces.
    pub value: String,
    /// The indices of the arguments that make up the parameter.
    pub words: Range<usize>,
}

/// Returns all parameters in command-line order.
pub fn all(argv: &[String]) -> Vec<Parameter> {
    let (mut found, mut at, mut is_interpreted) = (Vec::new(), 0, false);
    while let Some(word) = argv.get(at) {
        let is_read = word.starts_with("--") || at > 0 && !is_interpreted;
        if let Some(parameter) = read(argv, at).filter(|_| is_read) {
            at = parameter.words.end;
            found.push(parameter);
            continue;
        }

        if !word.starts_with('-') {
            let program = word.rsplit('/').next().unwrap_or(word);
            let program = program.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
            is_interpreted = INTERPRETERS.contains(&program);
        }
        at += 1;
    }
    found
}

/// Returns the parameters by name. Among duplicates, the `--name` form takes priority, and then the
/// last occurrence.
pub fn by_name(argv: &[String]) -> BTreeMap<String, Parameter> {
    let mut all = all(argv);
    all.sort_by_key(|one| argv[one.words.start].starts_with("--"));
    all.into_iter().map(|one| (one.name.clone(), one)).collect()
}

fn read(argv: &[String], at: usize) -> Option<Parameter> {
    let word = &argv[at];
    let found = |name: &str, value: String, count: usize| {
        Some(Parameter { name: name.to_owned(), value, words: at..at + count })
    };

    let Some(name) = word.strip_prefix("--").or_else(|| short(word)) else {
        let (name, value) = word.trim_start_matches('+').split_once('=')?;
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-./@".contains(c));
        return found(name, value.to_owned(), 1).filter(|_| is_name);
    };
    if let Some((name, value)) = name.split_once('=') {
        return found(name, value.to_owned(), 1);
    }

    let rest = &argv[at + 1..];
    let numbers = rest.iter().take_while(|word| word.parse::<f64>().is_ok()).count();
    match rest.first().filter(|next| !is_option(next)) {
        _ if name.is_empty() => None,
        Some(_) => found(name, rest[..numbers.max(1)].join(" "), 1 + numbers.max(1)),
        None => found(name, "true".into(), 1).filter(|_| word.starts_with("--")),
    }
}

/// Returns the letter of a short option such as `-b`.
fn short(word: &str) -> Option<&str> {
    word.strip_prefix('-').filter(|it| it.len() == 1 && it.as_bytes()[0].is_ascii_alphabetic())
}

/// Returns whether a word is an option, and so cannot be the previous option's value.
pub fn is_option(word: &str) -> bool {
    word.starts_with("--") || short(word).is_some()
}

/// Returns whether the parameter's name suggests that its value is a secret.
pub(super) fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    let mut words = name.rsplit(['-', '_', '.']);
    let (last, before) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let is_named = match last {
        "apikey" | "password" | "secret" => true,
        "token" => !VOCABULARY.contains(&before),
        "key" => !COLUMNS.contains(&before),
        _ => false,
    };

    is_named && !["true", "false"].iter().any(|flag| value.eq_ignore_ascii_case(flag))
}

/// Returns the command line with secret values redacted.
pub(super) fn without_secrets(argv: &[String]) -> Vec<String> {
    let mut shown = argv.to_vec();
    for Parameter { name, value, words } in all(argv) {
        if is_secret(&name, &value) {
            if let Some((start, _)) = argv[words.start].split_once('=') {
                shown[words.start] = format!("{start}={HIDDEN}");
            }
            shown[words.start + 1..words.end].fill(HIDDEN.to_owned());
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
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
            let found = by_name(&words(line)).into_values();
            let found = Vec::from_iter(found.map(|it| format!("{}={}", it.name, it.value)));
            assert_eq!(found.join(","), expected);
        }
    }

    #[test]
    fn only_secrets_are_hidden() {
        let line = "t --hf-token x --hf-token=x db.password=x --API_KEY x --max_tokens 5 --tokenizer a \
                    --pad-token b --sort-key c --use-token";
        let expected = line.replace(" x", " (hidden)").replace("=x", "=(hidden)");
        assert_eq!(without_secrets(&words(line)).join(" "), expected);
    }
}
