//! Finds the processing scripts that work only if they start in `/`, as they do in AWS's image of XGBoost.
//!
//! The others start in `/opt/ml/code`, which is empty: in the host's `/`, a name such as `data` may be taken.

use std::fs;
use std::path::Path;

use super::OPT_ML;

const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// Whether a script on the command line needs it. `folder` becomes `/opt/ml`.
pub(super) fn is_needed(argv: &[String], folder: &Path) -> bool {
    let is_small = |it: fs::Metadata| it.is_file() && it.len() <= SCRIPT_BYTES_MAX;
    let files = argv.iter().filter_map(|word| Path::new(word).strip_prefix(OPT_ML).ok());
    let scripts = files.filter(|path| path.extension().is_some_and(|it| it == "py"));
    let scripts = scripts.map(|it| folder.join(it)).filter(|it| it.metadata().is_ok_and(is_small));
    scripts.filter_map(|path| fs::read_to_string(path).ok()).any(|text| expects_root(&text))
}

/// AWS's examples unpack a model to `..`, and read it from `.`. Only in `/` is that the same folder.
fn expects_root(script: &str) -> bool {
    let lines = script.lines().filter_map(|line| line.split('#').next());
    let code = String::from_iter(lines.flat_map(str::split_whitespace));
    let code = code.replace('\'', "\"").replace("(path=", "(");
    let has = |parts: &[&str]| parts.iter().any(|part| code.contains(part));
    has(&["extractall(\"..\"", "extractall(\"../\""])
        && !has(&["../processing", "\"..\",\"processing", "/opt/ml/code"])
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
