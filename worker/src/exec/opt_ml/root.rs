//! Detects processing scripts that only work when started in `/`, as they are in AWS's XGBoost
//! image.
//!
//! Other scripts start in the empty `/opt/ml/code`, because a name such as `data` may already exist
//! in the host's `/`.

use std::fs;
use std::path::Path;

use super::OPT_ML;

const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Returns whether a script on the command line must start in `/`. `folder` is the folder that
/// becomes `/opt/ml`.
pub(super) fn must_start_in_root(argv: &[String], folder: &Path) -> bool {
    let is_small =
        |metadata: fs::Metadata| metadata.is_file() && metadata.len() <= MAX_SCRIPT_BYTES;
    let files = argv.iter().filter_map(|argument| Path::new(argument).strip_prefix(OPT_ML).ok());
    let scripts = files.filter(|path| path.extension().is_some_and(|it| it == "py"));
    let scripts = scripts.map(|it| folder.join(it)).filter(|it| it.metadata().is_ok_and(is_small));
    scripts.filter_map(|path| fs::read_to_string(path).ok()).any(|text| expects_root(&text))
}

/// Detects a pattern from AWS's examples: unpacking a model to `..` and reading it from `.`, which
/// only works in `/`.
fn expects_root(script: &str) -> bool {
    let lines = script.lines().filter_map(|line| line.split('#').next());
    let code = String::from_iter(lines.flat_map(str::split_whitespace));
    let code = code.replace('\'', "\"").replace("(path=", "(");
    let contains_any = |patterns: &[&str]| patterns.iter().any(|pattern| code.contains(pattern));
    contains_any(&["extractall(\"..\"", "extractall(\"../\""])
        // Exclude scripts whose paths show that they expect to start in `/opt/ml/code`.
        && !contains_any(&["../processing", "\"..\",\"processing", "/opt/ml/code"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_script_that_unpacks_to_the_parent_folder_starts_in_the_root() {
        for (script, expected) in [
            ("tar.extractall(path=\"..\")", true),
            ("tar.extractall(\n    '../', filter='data')", true),
            ("tar.extractall(path='.')", false),
            ("tar.extractall('../model')", false),
            ("# tar.extractall('..')", false),
            ("tar.extractall('..')\nopen('../processing/test/rows.csv')", false),
        ] {
            assert_eq!(expects_root(script), expected, "{script}");
        }
    }
}
