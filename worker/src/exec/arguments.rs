//! Expands folder variables such as `$CLUSTER_MODEL_DIR` or `${CLUSTER_MODEL_DIR}` in a command's
//! arguments. All other text is left unchanged.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::variable_suffix;

const OUTPUT_VARIABLES: [&str; 5] = [
    "CLUSTER_TENSORBOARD_DIR",
    "CLUSTER_CHECKPOINT_DIR",
    "CLUSTER_OUTPUT_DIR",
    "CLUSTER_MODEL_DIR",
    "CLUSTER_METRICS_FILE",
];
const SHELLS: [&str; 7] = ["sh", "ash", "bash", "dash", "fish", "ksh", "zsh"];

/// Returns `argv` with the output folder and data channel variables expanded.
pub(super) fn expand_folder_variables(
    argv: &[String],
    channels: &BTreeMap<String, PathBuf>,
) -> Vec<String> {
    let outputs = OUTPUT_VARIABLES
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), std::env::var(name).ok()?)));
    let data = channels.iter().map(|(name, path)| {
        (format!("CLUSTER_DATA_{}", variable_suffix(name)), path.to_string_lossy().into_owned())
    });
    let paths = outputs.chain(data).collect();

    for name in unknown_names(argv, &paths) {
        let known_names: Vec<&str> = paths.keys().map(String::as_str).collect();
        eprintln!(
            "cluster: ${name} is not expanded; the folder variables are {}",
            known_names.join(", ")
        );
    }
    expand(argv, &paths)
}

/// Returns the `CLUSTER_*` variables that `argv` mentions but that are not set.
fn unknown_names<'a>(argv: &'a [String], paths: &BTreeMap<String, String>) -> Vec<&'a str> {
    let references = argv.iter().flat_map(|text| text.split('$').skip(1));
    let names = references.filter_map(|text| {
        text.trim_start_matches('{').split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
    });
    let is_set = |name: &str| paths.contains_key(name) || std::env::var_os(name).is_some();
    names.filter(|name| name.starts_with("CLUSTER_") && !is_set(name)).collect()
}

fn expand(argv: &[String], paths: &BTreeMap<String, String>) -> Vec<String> {
    // The shell expands its script itself, and would treat special characters in an inserted path as
    // code.
    let script = shell_script_index(argv);
    let arguments = argv.iter().enumerate();
    arguments
        .map(
            |(index, text)| {
                if Some(index) == script { text.clone() } else { expand_argument(text, paths) }
            },
        )
        .collect()
}

/// Returns whether `program` is the name or path of a shell.
pub fn is_shell(program: &str) -> bool {
    Path::new(program).file_name().is_some_and(|name| SHELLS.iter().any(|shell| name == *shell))
}

/// Returns the index of the script in `sh -c SCRIPT`.
pub fn shell_script_index(argv: &[String]) -> Option<usize> {
    let is_command_option = |word: &String| {
        word.strip_prefix('-').is_some_and(|letters| {
            letters.contains('c') && letters.chars().all(|letter| letter.is_ascii_alphabetic())
        })
    };

    let later_words =
        argv.iter().enumerate().skip(argv.iter().position(|word| is_shell(word))? + 1);
    // Stop at the first word that looks like a script file. Any later `-c` is an argument of that
    // script.
    let mut shell_options = later_words.take_while(|(_, word)| !word.contains(['.', '/']));
    shell_options.find(|(_, word)| is_command_option(word)).map(|(index, _)| index + 1)
}

/// Expands the variables in one argument. `$$` before a known name yields a literal `$`.
fn expand_argument(text: &str, paths: &BTreeMap<String, String>) -> String {
    let mut output = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        output.push_str(before);
        let escaped = after.strip_prefix('$').filter(|after| path_at(after, paths).is_some());
        let (replacement, remainder) =
            path_at(after, paths).unwrap_or(("$", escaped.unwrap_or(after)));
        output.push_str(replacement);
        rest = remainder;
    }
    output + rest
}

/// If `text` starts with a known variable name, returns its path and the text after the name.
fn path_at<'a>(text: &'a str, paths: &'a BTreeMap<String, String>) -> Option<(&'a str, &'a str)> {
    let braced = text.strip_prefix('{');
    let start = braced.unwrap_or(text);
    let end = start.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let (name, rest) = start.split_at(end.unwrap_or(start.len()));
    let rest = if braced.is_some() { rest.strip_prefix('}')? } else { rest };
    Some((paths.get(name)?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_words(argv: &[&str]) -> Vec<String> {
        let paths = BTreeMap::from([("M".to_owned(), "/a $M".to_owned())]);
        expand(&argv.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>(), &paths)
    }

    #[test]
    fn expands_only_folder_variables() {
        for (input, expected) in [
            ("--out=$M/x", "--out=/a $M/x"),
            ("${M}x:$M", "/a $Mx:/a $M"),
            ("$$M $${M}", "$M ${M}"),
        ] {
            assert_eq!(expand_words(&["python", input])[1], expected);
        }

        assert_eq!(expand_words(&["/bin/bash", "-ec", "ls $M", "$M"])[2..], ["ls $M", "/a $M"]);
        assert_eq!(expand_words(&["bash", "run.sh", "-c", "$M"])[3], "/a $M");
    }

    #[test]
    fn mistyped_names_are_found() {
        let argv = ["--out=${CLUSTER_DATA_a}/x", "$CLUSTER_DATA_A:$OTHER"].map(String::from);
        let paths = BTreeMap::from([("CLUSTER_DATA_A".to_owned(), String::new())]);
        assert_eq!(unknown_names(&argv, &paths), ["CLUSTER_DATA_a"]);
    }

    #[test]
    fn other_text_is_unchanged() {
        let parts = ["$", "{", "}", "Mx", "M_", "HOME", "ü", "(", "${M:-a}"];
        for number in 0..parts.len().pow(4) {
            let text: String =
                (0..4).map(|index| parts[number / parts.len().pow(index) % parts.len()]).collect();
            assert_eq!(expand_words(&[&text]), [text.as_str()]);
        }
    }
}
