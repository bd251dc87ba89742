//! Parses list filters: conditions such as `metrics.loss < 0.5`, joined by `and`.

mod error;

use std::iter::Peekable;
use std::vec::IntoIter;

use serde_json::Value;

pub use self::error::FilterSyntaxError;
use super::query::{Condition, Operator};

const OPERATORS: &str = "=, !=, <, <=, >, >=, contains, in or not in";

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Quoted(String),
    Sign(String),
}

/// A token and the 1-based position of its first character.
type Placed = (Token, usize);
type Tokens = Peekable<IntoIter<Placed>>;

/// Parses a filter into its conditions.
///
/// # Errors
/// The error says what was found, where, and what was expected.
pub fn parse(text: &str) -> Result<Vec<Condition>, FilterSyntaxError> {
    let (mut tokens, mut conditions) = (tokens(text)?.into_iter().peekable(), Vec::new());
    loop {
        conditions.push(condition(&mut tokens)?);
        match tokens.next() {
            None => return Ok(conditions),
            Some(token) if is(&token, "and") => {}
            Some(token) if is(&token, "or") => {
                let (_, position) = token;
                return Err(FilterSyntaxError::UnsupportedOr { position });
            }
            other => return Err(expected("`and`; put a value with spaces in quotes", other)),
        }
    }
}

fn is((token, _): &Placed, text: &str) -> bool {
    matches!(token, Token::Word(found) | Token::Sign(found) if found.eq_ignore_ascii_case(text))
}

fn expected(what: &'static str, found: Option<Placed>) -> FilterSyntaxError {
    match found {
        Some((Token::Word(text) | Token::Quoted(text) | Token::Sign(text), at)) => {
            let text: String = text.chars().take(40).collect();
            FilterSyntaxError::UnexpectedToken { token: text, position: at, expected: what }
        }
        None => FilterSyntaxError::UnexpectedEnd { expected: what },
    }
}

fn condition(tokens: &mut Tokens) -> Result<Condition, FilterSyntaxError> {
    let field = match tokens.next() {
        Some((Token::Word(field) | Token::Quoted(field), _)) => field,
        other => return Err(expected("a field, as in `metrics.loss < 0.5`", other)),
    };

    let is_negated = tokens.next_if(|token| is(token, "not")).is_some();
    let operators: &[_] = match is_negated {
        true => &[("in", Operator::NotIn)],
        false => &[
            ("=", Operator::Equal),
            ("==", Operator::Equal),
            ("!=", Operator::NotEqual),
            ("<", Operator::Less),
            ("<=", Operator::LessOrEqual),
            (">", Operator::Greater),
            (">=", Operator::GreaterOrEqual),
            ("contains", Operator::Contains),
            ("in", Operator::In),
        ],
    };

    let token = tokens.next();
    let Some((_, operator)) =
        operators.iter().find(|(text, _)| token.as_ref().is_some_and(|it| is(it, text)))
    else {
        return Err(expected(if is_negated { "`in`" } else { OPERATORS }, token));
    };

    if !matches!(operator, Operator::In | Operator::NotIn) {
        return Ok(Condition::new(&field, *operator, value(tokens)?));
    }

    let mut values = Vec::new();
    loop {
        match tokens.next() {
            Some(token) if is(&token, if values.is_empty() { "(" } else { "," }) => {
                values.push(value(tokens)?)
            }
            Some(token) if is(&token, ")") && !values.is_empty() => {
                return Ok(Condition::new(&field, *operator, values));
            }
            other => return Err(expected("a list such as `(failed, stopped)`", other)),
        }
    }
}

/// Parses a value. Numbers stay strings, because the coordinator knows which fields compare
/// numerically.
fn value(tokens: &mut Tokens) -> Result<Value, FilterSyntaxError> {
    match tokens.next() {
        Some(token) if is(&token, "null") => Ok(Value::Null),
        Some((Token::Word(text) | Token::Quoted(text), _)) => Ok(text.into()),
        other => Err(expected("a value", other)),
    }
}

fn tokens(text: &str) -> Result<Vec<Placed>, FilterSyntaxError> {
    let (mut at, mut counted) = (1, 0);
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let offset = text.len() - rest.len();
        (at, counted) = (at + text[counted..offset].chars().count(), offset);

        let until = |ends: fn(char) -> bool| rest.find(ends).unwrap_or(rest.len());
        let (token, length) = match first {
            '\'' | '"' => {
                let open = || FilterSyntaxError::UnclosedQuote { quote: first, position: at };
                let end = rest[1..].find(first).ok_or_else(open)?;
                (Token::Quoted(rest[1..=end].to_owned()), end + 2)
            }
            '(' | ')' | ',' => (Token::Sign(first.into()), 1),
            '<' | '>' | '=' | '!' => {
                let end = until(|letter| !"<>=!".contains(letter));
                (Token::Sign(rest[..end].to_owned()), end)
            }
            _ => {
                let end = until(|letter| letter.is_whitespace() || "<>=!(),".contains(letter));
                (Token::Word(rest[..end].to_owned()), end)
            }
        };

        tokens.push((token, at));
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_are_read() {
        let text = "metrics.validation:accuracy>0.9 AND 'tags.a b' != null and reason contains \"it's and\" and \
                    state not in (failed, 'null') and user = ''";
        let expected = [
            Condition::new("metrics.validation:accuracy", Operator::Greater, "0.9"),
            Condition::new("tags.a b", Operator::NotEqual, Value::Null),
            Condition::new("reason", Operator::Contains, "it's and"),
            Condition::new("state", Operator::NotIn, json!(["failed", "null"])),
            Condition::new("user", Operator::Equal, ""),
        ];
        assert_eq!(parse(text).expect("a filter"), expected);
    }

    #[test]
    fn mistakes_are_named() {
        for (text, message) in [
            ("", "it ends too early: expected a field"),
            ("a => 1", "found `=>` at character 3, expected =, !=, <"),
            ("a = b c", "found `c` at character 7, expected `and`"),
            ("a = 1 or a = 2", "there is no `or`"),
            ("a in ()", "found `)` at character 7, expected a value"),
            ("a in b", "found `b` at character 6, expected a list"),
            ("é = 'b", "the quote ' at character 5 is not closed"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.starts_with(message), "{text}: {error}");
        }
    }

    #[test]
    fn any_text_gives_conditions_or_one_line() {
        let pieces = [
            "a", "é", " ", "\n", "'", "\"", "(", ")", ",", "<", "=", "!", " and ", " in ", " not ",
            "null",
        ];

        let (mut seed, mut read) = (7_u64, 0);
        for _ in 0..20_000 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let piece = |at: u64| pieces[(seed >> (56 - 4 * at)) as usize % pieces.len()];
            let text: String = (0..=seed >> 61).map(piece).collect();
            match parse(&text) {
                Ok(conditions) => read += conditions.len(),
                Err(error) => assert!(!error.to_string().contains('\n'), "{text:?}: {error}"),
            }
        }

        assert!(read > 10, "{read}");
    }
}
