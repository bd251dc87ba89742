//! Finds what keeps a command's Python from loading the cluster's `sitecustomize.py`: an isolating
//! flag, or a `PYTHONPATH` that replaces the worker's.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use worker::{is_shell, shell_script_index};

use crate::error::{CliError, Result};

/// Only this much of a script is searched.
const MAX_SCRIPT_BYTES: u64 = 1 << 20;
/// Ends a line of a script that does not train, and is therefore not searched.
const SKIP_COMMENT: &str = "# no-recover";
const ISOLATING_FLAGS: &str = "IES";
/// Flags whose value is the rest of the argument, or else the next argument.
const FLAGS_WITH_VALUE: &str = "WX";
/// Flags after which all arguments belong to the program.
const FINAL_FLAGS: &str = "cm-";

#[derive(Debug, PartialEq)]
enum SiteBypass {
    /// The letter of Python's `-I`, `-E` or `-S`.
    Flag(char),
    /// An assignment that drops the previous `PYTHONPATH`.
    ReplacedPath,
}

/// Fails if `--recover` may have no effect on `command`, so that a restart would lose all progress.
pub(super) fn check_recovery_can_load(command: &[String]) -> Result<()> {
    let (cause, remedy) = match find_site_bypass(command) {
        None => return Ok(()),
        Some(SiteBypass::Flag(flag)) => (format!("`python -{flag}`"), format!("remove -{flag}")),
        Some(SiteBypass::ReplacedPath) => (
            "a replaced PYTHONPATH".to_owned(),
            "extend it with PYTHONPATH=FOLDER:$PYTHONPATH, or use --env PYTHONPATH=FOLDER"
                .to_owned(),
        ),
    };
    let message =
        format!("--recover does not work under {cause}: a restart would train from the beginning");
    let hint = format!(
        "{remedy}; if that line of a shell script does not affect the training, end it with \
         `{SKIP_COMMENT}`"
    );
    Err(CliError::usage(message).with_hint(hint))
}

/// Searches `command`, and the shell script that it runs, if any. This is a text search, so it can
/// miss a bypass, or find one that applies to another program than the training.
fn find_site_bypass(command: &[String]) -> Option<SiteBypass> {
    let bypass_in_script = read_script(command).and_then(|text| find_in_script(&text));

    // An inline script has just been searched line by line.
    let mut words = command.to_vec();
    if let Some(script) = shell_script_index(command).and_then(|index| words.get_mut(index)) {
        script.clear();
    }
    bypass_in_script.or_else(|| find_in_words(&words))
}

/// Returns the text of the shell script that `command` runs.
fn read_script(command: &[String]) -> Option<String> {
    if let Some(index) = shell_script_index(command) {
        return command.get(index).cloned();
    }

    // The shell's flags and their values are not files, so the first file is the script.
    if let Some(shell_position) = command.iter().position(|word| is_shell(word)) {
        return command[shell_position + 1..].iter().find_map(|word| read_file_prefix(word));
    }

    let text = read_file_prefix(command.first()?)?;
    let interpreter = text.strip_prefix("#!")?.lines().next()?;
    interpreter.split_whitespace().any(is_shell).then_some(text)
}

fn read_file_prefix(path: &str) -> Option<String> {
    // Reading a pipe would take its data away from the command.
    if !Path::new(path).is_file() {
        return None;
    }

    let mut bytes = Vec::new();
    File::open(path).ok()?.take(MAX_SCRIPT_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn find_in_script(script: &str) -> Option<SiteBypass> {
    let joined_lines = script.replace("\\\n", " ");
    let spaced_commands = joined_lines.replace(';', " ; ");
    let lines = spaced_commands.lines().filter(|line| !line.trim_end().ends_with(SKIP_COMMENT));
    lines.filter_map(shlex::split).find_map(|words| find_in_words(&words))
}

fn find_in_words(words: &[String]) -> Option<SiteBypass> {
    // All words count, because a value such as `$(dirname $0):$PYTHONPATH` is split at its space.
    let keeps_path =
        words.iter().any(|word| word.contains("$PYTHONPATH") || word.contains("${PYTHONPATH"));
    if !keeps_path && words.iter().any(|word| word.starts_with("PYTHONPATH=")) {
        return Some(SiteBypass::ReplacedPath);
    }

    (0..words.len()).find_map(|start| find_isolating_flag(&words[start..])).map(SiteBypass::Flag)
}

/// Returns the letter of `-I`, `-E` or `-S`, if `command` starts Python with such a flag.
fn find_isolating_flag(command: &[String]) -> Option<char> {
    let (program, arguments) = command.split_first()?;
    let version = program.rsplit('/').next()?.strip_prefix("python")?;
    if !version.chars().all(|it| it.is_ascii_digit() || it == '.') {
        return None;
    }

    let mut arguments = arguments.iter();
    loop {
        let mut flags = arguments.next()?.strip_prefix('-').filter(|it| !it.is_empty())?.chars();
        while let Some(flag) = flags.next() {
            if ISOLATING_FLAGS.contains(flag) {
                return Some(flag);
            }
            if FINAL_FLAGS.contains(flag) {
                return None;
            }
            if FLAGS_WITH_VALUE.contains(flag) {
                if flags.as_str().is_empty() {
                    arguments.next();
                }
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flags_of_the_interpreter_count() {
        let cases = [
            ("python -I train.py", Some('I')),
            ("/venv/bin/python3.12 -uE train.py", Some('E')),
            ("python -W ignore -X dev -S train.py", Some('S')),
            ("python -Wignore::ImportWarning train.py", None),
            ("python -u train.py -I", None),
            ("python -m Inference -E", None),
            ("pythonista -I", None),
            ("python", None),
        ];
        for (command, expected) in cases {
            let arguments = Vec::from_iter(command.split(' ').map(str::to_owned));
            assert_eq!(find_site_bypass(&arguments), expected.map(SiteBypass::Flag), "{command}");
        }
    }

    #[test]
    fn script_files_and_inline_scripts_are_searched() {
        let cases = [
            ("export PYTHONPATH=.\npython train.py", Some(SiteBypass::ReplacedPath)),
            ("cd src;PYTHONPATH=\"$EXTRA_PYTHONPATH\" python a.py", Some(SiteBypass::ReplacedPath)),
            ("exec python \\\n  -I train.py", Some(SiteBypass::Flag('I'))),
            ("export PYTHONPATH=\"src${PYTHONPATH:+:$PYTHONPATH}\"\npython train.py", None),
            ("export PYTHONPATH=$(dirname $0):$PYTHONPATH\npython train.py", None),
            ("# export PYTHONPATH=.\npython train.py # not python -I", None),
            ("python -I fetch.py # no-recover\npython train.py", None),
            ("PYTHONPATH=tools python fetch.py # no-recover\npython train.py", None),
            ("python -I fetch.py # no-recover\npython -E train.py", Some(SiteBypass::Flag('E'))),
        ];
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("train").display().to_string();

        for (script, expected) in cases {
            std::fs::write(&path, format!("#!/usr/bin/env bash\n{script}\n")).expect("written");
            let commands: [&[&str]; 4] = [
                &[&path],
                &["/bin/bash", "--norc", "-euo", "pipefail", &path],
                &["uv", "run", "bash", "+x", &path],
                &["sh", "-ec", script],
            ];
            for command in commands {
                let words = Vec::from_iter(command.iter().map(|word| (*word).to_owned()));
                assert_eq!(find_site_bypass(&words), expected, "{command:?}: {script}");
            }
        }
    }

    #[test]
    fn a_python_script_is_not_read_as_a_shell_script() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("train").display().to_string();
        std::fs::write(&path, "#!/usr/bin/env python3\nPYTHONPATH='src'\n").expect("written");

        assert_eq!(find_site_bypass(&[path]), None);
    }

    #[test]
    fn recovery_is_refused_where_it_cannot_load() {
        let check = |line: &str| check_recovery_can_load(&shlex::split(line).expect("words"));
        check("python train.py").expect("loads");
        check("sh -c 'PYTHONPATH=src:$PYTHONPATH python train.py'").expect("loads");
        for (line, cause) in [
            ("python -I train.py", "`python -I`"),
            ("sh -c 'PYTHONPATH=src python train.py'", "a replaced PYTHONPATH"),
        ] {
            let error = check(line).expect_err("does not load");
            assert!(error.message().contains(cause), "{error:?}");
        }
    }
}
