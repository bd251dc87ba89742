//! Parses list filters: conditions such as `metrics.loss < 0.5`, joined by `and`.

mod error;

use std::iter::Peekable;
use std::vec::IntoIter;

use serde_json::Value;

pub use self::error::FilterSyntaxError;
use super::query::{Condition, Operator};

const OPERATOR_LIST: &str = "=, !=, <, <=, >, >=, contains, in or not in";

#[derive(Debug, PartialEq)]
enum Token {
    Word(String),
    Quoted(String),
    Symbol(String),
}

/// A token and the 1-based position of its first character.
type PositionedToken = (Token, usize);
type TokenStream = Peekable<IntoIter<PositionedToken>>;

/// Parses a filter into its conditions.
///
/// # Errors
/// The error says what was found, where, and what was expected.
pub fn parse(text: &str) -> Result<Vec<Condition>, FilterSyntaxError> {
    let mut tokens = tokenize(text)?.into_iter().peekable();
    let mut conditions = Vec::new();
    loop {
        conditions.push(parse_condition(&mut tokens)?);
        match tokens.next() {
            None => return Ok(conditions),
            Some(token) if token_matches(&token, "and") => {}
            Some(token) if token_matches(&token, "or") => {
                let (_, position) = token;
                return Err(FilterSyntaxError::UnsupportedOr { position });
            }
            other => {
                return Err(unexpected_token_error(
                    "`and`; put a value with spaces in quotes",
                    other,
                ));
            }
        }
    }
}

fn token_matches((token, _): &PositionedToken, text: &str) -> bool {
    matches!(token, Token::Word(token_text) | Token::Symbol(token_text) if token_text.eq_ignore_ascii_case(text))
}

fn unexpected_token_error(
    expectation: &'static str,
    actual_token: Option<PositionedToken>,
) -> FilterSyntaxError {
    match actual_token {
        Some((Token::Word(text) | Token::Quoted(text) | Token::Symbol(text), position)) => {
            let text: String = text.chars().take(40).collect();
            FilterSyntaxError::UnexpectedToken { token: text, position, expected: expectation }
        }
        None => FilterSyntaxError::UnexpectedEnd { expected: expectation },
    }
}

fn parse_condition(tokens: &mut TokenStream) -> Result<Condition, FilterSyntaxError> {
    let field = match tokens.next() {
        Some((Token::Word(field) | Token::Quoted(field), _)) => field,
        other => return Err(unexpected_token_error("a field, as in `metrics.loss < 0.5`", other)),
    };

    let is_negated = tokens.next_if(|token| token_matches(token, "not")).is_some();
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
        operators.iter().find(|(text, _)| token.as_ref().is_some_and(|it| token_matches(it, text)))
    else {
        return Err(unexpected_token_error(if is_negated { "`in`" } else { OPERATOR_LIST }, token));
    };

    if !matches!(operator, Operator::In | Operator::NotIn) {
        return Ok(Condition::new(&field, *operator, parse_value(tokens)?));
    }

    let mut values = Vec::new();
    loop {
        match tokens.next() {
            Some(token) if token_matches(&token, if values.is_empty() { "(" } else { "," }) => {
                values.push(parse_value(tokens)?)
            }
            Some(token) if token_matches(&token, ")") && !values.is_empty() => {
                return Ok(Condition::new(&field, *operator, values));
            }
            other => {
                return Err(unexpected_token_error("a list such as `(failed, stopped)`", other));
            }
        }
    }
}

/// Parses a value. Numbers stay strings, because the coordinator knows which fields compare
/// numerically.
fn parse_value(tokens: &mut TokenStream) -> Result<Value, FilterSyntaxError> {
    match tokens.next() {
        Some(token) if token_matches(&token, "null") => Ok(Value::Null),
        Some((Token::Word(text) | Token::Quoted(text), _)) => Ok(text.into()),
        other => Err(unexpected_token_error("a value", other)),
    }
}

fn tokenize(text: &str) -> Result<Vec<PositionedToken>, FilterSyntaxError> {
    let mut position = 1;
    let mut counted_bytes = 0;
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first_char) = rest.chars().next() {
        let offset = text.len() - rest.len();
        position += text[counted_bytes..offset].chars().count();
        counted_bytes = offset;

        let length_until =
            |is_delimiter: fn(char) -> bool| rest.find(is_delimiter).unwrap_or(rest.len());
        let (token, length) = match first_char {
            '\'' | '"' => {
                let unclosed_quote_error =
                    || FilterSyntaxError::UnclosedQuote { quote: first_char, position };
                let end = rest[1..].find(first_char).ok_or_else(unclosed_quote_error)?;
                (Token::Quoted(rest[1..=end].to_owned()), end + 2)
            }
            '(' | ')' | ',' => (Token::Symbol(first_char.into()), 1),
            '<' | '>' | '=' | '!' => {
                let end = length_until(|character| !"<>=!".contains(character));
                (Token::Symbol(rest[..end].to_owned()), end)
            }
            _ => {
                let end = length_until(|character| {
                    character.is_whitespace() || "<>=!(),".contains(character)
                });
                (Token::Word(rest[..end].to_owned()), end)
            }
        };

        tokens.push((token, position));
        rest = rest[length..].trim_start();
    }

    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_conditions() {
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
    fn errors_describe_the_mistake() {
        for (text, message) in [
            ("", "unexpected end of input: expected a field"),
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
    fn random_input_parses_or_gives_a_one_line_error() {
        let pieces = [
            "a", "é", " ", "\n", "'", "\"", "(", ")", ",", "<", "=", "!", " and ", " in ", " not ",
            "null",
        ];

        let mut seed = 7_u64;
        let mut parsed_count = 0;
        for _ in 0..20_000 {
            // A linear congruential generator. The top 3 bits give the length, and each piece uses
            // 4 lower bits.
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let random_piece =
                |index: u64| pieces[(seed >> (56 - 4 * index)) as usize % pieces.len()];
            let text: String = (0..=seed >> 61).map(random_piece).collect();
            match parse(&text) {
                Ok(conditions) => parsed_count += conditions.len(),
                Err(error) => assert!(!error.to_string().contains('\n'), "{text:?}: {error}"),
            }
        }

        assert!(parsed_count > 10, "{parsed_count}");
    }
}
