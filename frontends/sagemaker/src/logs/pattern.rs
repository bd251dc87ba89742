//! Translates CloudWatch filter patterns for unstructured text into regular expressions.

/// Returns the regexes that a line must match and the regexes that it must not match.
///
/// A pattern is either `%REGEX%` or a list of terms, each a word or a "quoted phrase". Plain terms
/// are required, and terms prefixed with `-` are excluded. At least one `?` term must match, but
/// CloudWatch ignores `?` terms if there are any other terms.
pub(super) fn to_regexes(pattern: &str) -> Result<(Vec<String>, Vec<String>), String> {
    let mut rest = pattern.trim();
    if let Some(regex) = rest.strip_prefix('%').and_then(|rest| rest.strip_suffix('%')) {
        return Ok((vec![regex.to_owned()], Vec::new()));
    }
    if rest.starts_with(['{', '[']) {
        return Err("filterPattern: JSON and field patterns are not available here; use terms, \
                    \"phrases\" or %REGEX%"
            .into());
    }

    let mut required = Vec::new();
    let mut excluded = Vec::new();
    let mut optional = Vec::new();
    while !rest.is_empty() {
        let (terms, start) = match rest.as_bytes()[0] {
            b'-' => (&mut excluded, 1),
            b'?' => (&mut optional, 1),
            _ => (&mut required, 0),
        };
        let (term, remainder) = parse_term(rest[start..].trim_start())?;
        // `" "` matches everything.
        terms.extend((!term.trim().is_empty()).then(|| regex::escape(&term)));
        rest = remainder.trim_start();
    }

    if required.is_empty() && excluded.is_empty() && !optional.is_empty() {
        required.push(optional.join("|"));
    }
    Ok((required, excluded))
}

/// Splits off the first word or quoted phrase and returns it with the remaining text.
fn parse_term(text: &str) -> Result<(String, &str), String> {
    let Some(phrase) = text.strip_prefix('"') else {
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        return Ok((word.to_owned(), rest));
    };

    let mut term = String::new();
    let mut chars = phrase.chars();
    while let Some(character) = chars.next() {
        match character {
            '"' => return Ok((term, chars.as_str())),
            '\\' if chars.as_str().starts_with(['"', '\\']) => term.extend(chars.next()),
            other => term.push(other),
        }
    }
    Err("filterPattern: a phrase has no closing `\"`".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_become_regular_expressions() {
        for (pattern, required, excluded) in [
            (r#"" ""#, "", ""),
            (r#"ERROR "a \"b\"." -INFO - "x y""#, r#"ERROR,a "b"\."#, "INFO,x y"),
            ("?ERROR ?é+", r"ERROR|é\+", ""),
            ("?ERROR ?WARN -REQUEST", "", "REQUEST"),
            (" %gr[ae]y% ", "gr[ae]y", ""),
        ] {
            let regexes = to_regexes(pattern).expect("valid");
            assert_eq!(
                [regexes.0.join(","), regexes.1.join(",")],
                [required, excluded],
                "{pattern}"
            );
        }

        for pattern in ["{ $.a = 1 }", "[a, b]", "\"open"] {
            assert!(to_regexes(pattern).is_err(), "{pattern}");
        }
    }
}
