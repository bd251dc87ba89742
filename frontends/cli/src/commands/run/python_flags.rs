//! Finds the flags with which Python ignores the cluster's `sitecustomize.py`.

const ISOLATING_FLAGS: &str = "IES";
/// Flags whose value is the rest of the argument, or else the next argument.
const FLAGS_WITH_VALUE: &str = "WX";
/// Flags after which all arguments belong to the program.
const FINAL_FLAGS: &str = "cm-";

/// Returns the letter of `-I`, `-E` or `-S`, if `command` starts Python with such a flag.
pub(super) fn find_isolating_flag(command: &[String]) -> Option<char> {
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
            assert_eq!(find_isolating_flag(&arguments), expected, "{command}");
        }
    }
}
