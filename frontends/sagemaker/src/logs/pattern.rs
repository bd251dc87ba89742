//! CloudWatch's filter patterns for unstructured text, as regular expressions.

/// The expressions that a line must match, and those that it must not.
///
/// A pattern is `%REGEX%`, or terms: words and "phrases". All must be in a line, except those with `-`, which must not.
/// One of the terms with `?` must be, but CloudWatch ignores these if there are other terms.
pub(super) fn translate(pattern: &str) -> Result<(Vec<String>, Vec<String>), String> {
    let mut rest = pattern.trim();
    if let Some(regex) = rest.strip_prefix('%').and_then(|rest| rest.strip_suffix('%')) {
        return Ok((vec![regex.to_owned()], Vec::new()));
    }
    if rest.starts_with(['{', '[']) {
        return Err("filterPattern: patterns for JSON and for fields are not available here; use \
                    terms, \"phrases\" or %REGEX%"
            .into());
    }
    let (mut required, mut excluded, mut optional) = (Vec::new(), Vec::new(), Vec::new());
    while !rest.is_empty() {
        let (terms, start) = match rest.as_bytes()[0] {
            b'-' => (&mut excluded, 1),
            b'?' => (&mut optional, 1),
            _ => (&mut required, 0),
        };
        let (term, after) = term(rest[start..].trim_start())?;
        // `" "` matches everything.
        terms.extend((!term.trim().is_empty()).then(|| regex::escape(&term)));
        rest = after.trim_start();
    }
    if required.is_empty() && excluded.is_empty() && !optional.is_empty() {
        required.push(optional.join("|"));
    }
    Ok((required, excluded))
}

/// The first word or phrase, and the text after it.
fn term(text: &str) -> Result<(String, &str), String> {
    let Some(phrase) = text.strip_prefix('"') else {
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        return Ok((word.to_owned(), rest));
    };
    let (mut term, mut chars) = (String::new(), phrase.chars());
    while let Some(next) = chars.next() {
        match next {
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
            let found = translate(pattern).expect("valid");
            assert_eq!([found.0.join(","), found.1.join(",")], [required, excluded], "{pattern}");
        }
        for pattern in ["{ $.a = 1 }", "[a, b]", "\"open"] {
            assert!(translate(pattern).is_err(), "{pattern}");
        }
    }
}
