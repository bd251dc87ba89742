//! Parses filters and `order_by` entries. Syntax errors report a position.

use std::collections::BTreeSet;

use super::{
    Comparator, FieldEntity, FieldType, FilterClause, Predicate, SearchField, SearchSchema,
    SortOrder, lower_case,
};
use crate::error::{MlflowError, Result, sanitize_for_message};

const MAX_CLAUSES: usize = 200;
const MAX_ORDER_FIELDS: usize = 20;
/// Bounds the time that a `LIKE` match can take.
const MAX_PATTERN_BYTES: usize = 1_000;
const QUOTES: [char; 3] = ['\'', '"', '`'];
const ENTITIES: [(FieldEntity, &[&str]); 5] = [
    (FieldEntity::Attribute, &["attributes", "attribute", "attr", "run"]),
    (FieldEntity::Metric, &["metrics", "metric"]),
    (FieldEntity::Parameter, &["params", "param", "parameters", "parameter"]),
    (FieldEntity::Tag, &["tags", "tag"]),
    (FieldEntity::Dataset, &["datasets", "dataset"]),
];
const DATASET_KEYS: [&str; 3] = ["name", "digest", "context"];
const COMPARATORS: [(&str, Comparator); 6] = [
    ("=", Comparator::Equal),
    ("!=", Comparator::NotEqual),
    ("<", Comparator::Less),
    ("<=", Comparator::LessOrEqual),
    (">", Comparator::Greater),
    (">=", Comparator::GreaterOrEqual),
];

impl SearchSchema {
    pub(crate) fn parse_filter(&self, text: &str) -> Result<Vec<FilterClause>> {
        let mut lexer = Lexer::new("filter", text);
        let mut clauses = Vec::new();
        // MLflow requires neither an `AND` between clauses nor a clause after an `AND`.
        while let Some(token) = lexer.next_token()? {
            if token.eq_ignore_ascii_case("or") {
                return Err(lexer.expected("AND; MLflow's filters have no OR"));
            } else if clauses.len() == MAX_CLAUSES {
                return Err(lexer.expected(&format!("the end after {MAX_CLAUSES} comparisons")));
            } else if !token.eq_ignore_ascii_case("and") {
                let (field, field_type) = self.read_field(&lexer)?;
                let predicate = self.read_predicate(&mut lexer, field.entity, field_type)?;
                clauses.push(FilterClause { field, predicate });
            }
        }
        Ok(clauses)
    }

    /// Parses a string that contains only a field.
    pub(crate) fn parse_field(&self, text: &str) -> Result<SearchField> {
        let mut lexer = Lexer::new("field", text);
        lexer.next_token()?;
        let (field, _) = self.read_field(&lexer)?;
        lexer.expect_end().map(|()| field)
    }

    /// Parses entries such as `metrics.loss DESC`.
    pub(crate) fn parse_order_by(&self, entries: &[&str]) -> Result<Vec<SortOrder>> {
        if entries.len() > MAX_ORDER_FIELDS {
            return Err(MlflowError::value(
                "order_by",
                entries,
                &format!("at most {MAX_ORDER_FIELDS} fields."),
            ));
        }

        let mut orders: Vec<SortOrder> = Vec::new();
        for text in entries {
            let mut lexer = Lexer::new("order_by clause", text);
            lexer.next_token()?;
            let (field, _) = self.read_field(&lexer)?;
            if field.entity == FieldEntity::Dataset {
                return Err(lexer.expected("an attribute, a metric, a parameter or a tag"));
            } else if orders.iter().any(|order| order.field == field) {
                return Err(lexer.expected("another field: `order_by` contains duplicate fields"));
            }

            let descending = match lexer.next_token()?.map(str::to_ascii_uppercase).as_deref() {
                None | Some("ASC") => false,
                Some("DESC") => true,
                Some(_) => return Err(lexer.expected("ASC or DESC")),
            };
            lexer.expect_end()?;
            orders.push(SortOrder { field, descending });
        }
        Ok(orders)
    }

    /// Parses the current token as a field.
    fn read_field(&self, lexer: &Lexer<'_>) -> Result<(SearchField, FieldType)> {
        let (entity, key) = lexer.token.split_once('.').unwrap_or(("attribute", lexer.token));
        let mut allowed_entities = ENTITIES.iter().filter(|(entity, _)| {
            *entity == FieldEntity::Attribute || self.entities.contains(entity)
        });
        let prefixes: Vec<&str> = allowed_entities.clone().map(|(_, names)| names[0]).collect();
        let Some(&(entity, _)) =
            allowed_entities.find(|(_, names)| names.contains(&strip_quotes(entity)))
        else {
            return Err(lexer.expected(&format!("an entity type: {}", prefixes.join(", "))));
        };

        let mut key = strip_quotes(key);
        let field_type = match entity {
            FieldEntity::Attribute => {
                key = self.aliases.iter().find(|(alias, _)| *alias == key).map_or(key, |it| it.1);
                let Some((_, field_type)) = self.attributes.iter().find(|(name, _)| *name == key)
                else {
                    let names: Vec<&str> = self.attributes.iter().map(|(name, _)| *name).collect();
                    let names = names.join(", ");
                    let prefixes = prefixes[1..].join(".KEY, ");
                    return Err(
                        lexer.expected(&format!("an attribute key ({names}) or {prefixes}.KEY"))
                    );
                };
                *field_type
            }
            FieldEntity::Dataset if DATASET_KEYS.contains(&key) => FieldType::Id,
            FieldEntity::Dataset => {
                return Err(lexer.expected("a dataset key: name, digest, context"));
            }
            _ if key.is_empty() => return Err(lexer.expected("a key after the dot")),
            FieldEntity::Metric => FieldType::Number,
            _ if self.allows_lists => FieldType::Id,
            _ => FieldType::Text,
        };
        Ok((SearchField { entity, key: key.to_owned() }, field_type))
    }

    fn read_predicate(
        &self,
        lexer: &mut Lexer<'_>,
        entity: FieldEntity,
        field_type: FieldType,
    ) -> Result<Predicate> {
        let comparator = lexer.next_token()?.unwrap_or_default().to_ascii_uppercase();
        if field_type == FieldType::Number {
            let Some((_, operator)) = COMPARATORS.iter().find(|(text, _)| *text == comparator)
            else {
                return Err(lexer.expected("a comparator for numbers: =, !=, <, <=, >, >="));
            };
            // Require a digit, because Rust would also parse `nan` and `inf`.
            let is_number =
                |text: &&str| text.contains(|character: char| character.is_ascii_digit());
            let number = lexer.next_token()?.filter(is_number).and_then(|text| text.parse().ok());
            let number = number.ok_or_else(|| lexer.expected("a numeric value, without quotes"))?;
            return Ok(Predicate::Number(*operator, number));
        }

        let allows_lists = field_type == FieldType::Id;
        let is_nullable = matches!(entity, FieldEntity::Parameter | FieldEntity::Tag);
        Ok(match comparator.as_str() {
            "=" => Predicate::In([lexer.read_string()?.to_owned()].into()),
            "!=" => Predicate::NotIn([lexer.read_string()?.to_owned()].into()),
            "LIKE" => Predicate::Like(lexer.read_pattern()?.to_owned()),
            "ILIKE" => Predicate::LikeIgnoreCase(lower_case(lexer.read_pattern()?)),
            "IN" if allows_lists => Predicate::In(lexer.read_list()?),
            "NOT" if allows_lists => {
                lexer.expect_one_of(&["IN"])?;
                Predicate::NotIn(lexer.read_list()?)
            }
            "IS" if is_nullable => match lexer.expect_one_of(&["NULL", "NOT"])? {
                "NULL" => Predicate::IsNull,
                _ => lexer.expect_one_of(&["NULL"]).map(|_| Predicate::IsNotNull)?,
            },
            _ => {
                let lists = if allows_lists { ", IN, NOT IN" } else { "" };
                let nulls = if is_nullable { ", IS NULL, IS NOT NULL" } else { "" };
                let expectation =
                    format!("a comparator for strings: =, !=, LIKE, ILIKE{lists}{nulls}");
                return Err(lexer.expected(&expectation));
            }
        })
    }
}

fn strip_quotes(text: &str) -> &str {
    let inner = |quote: &char| text.strip_prefix(*quote)?.strip_suffix(*quote);
    QUOTES.iter().find_map(inner).unwrap_or(text)
}

/// Returns the length of the quoted string at the start of `text`, including its quotes. As in
/// MLflow, a doubled or backslash-escaped quote does not close the string, and both characters stay
/// in the value. If nothing else closes it, the last backslash-escaped quote does.
fn quoted_length(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut position = 1;
    let mut last_escaped_quote = None;
    while let Some(&byte) = bytes.get(position) {
        // `bytes[0]` is the opening quote.
        if (byte == b'\\' || byte == bytes[0]) && bytes.get(position + 1) == Some(&bytes[0]) {
            position += 2;
            last_escaped_quote = (byte == b'\\').then_some(position).or(last_escaped_quote);
        } else if byte == bytes[0] {
            return Some(position + 1);
        } else {
            position += 1;
        }
    }
    last_escaped_quote
}

/// Splits a string into tokens.
struct Lexer<'a> {
    /// The name of the input in error messages, such as "filter".
    input_name: &'static str,
    text: &'a str,
    /// The current token, which begins at byte `start`. Empty at the end of the input.
    token: &'a str,
    start: usize,
}

impl<'a> Lexer<'a> {
    fn new(input_name: &'static str, text: &'a str) -> Self {
        Self { input_name, text, token: "", start: 0 }
    }

    fn expected(&self, expected: &str) -> MlflowError {
        let position = self.text[..self.start].chars().count() + 1;
        let actual = match self.token {
            "" => "the end".to_owned(),
            token => format!("`{}`", sanitize_for_message(token)),
        };
        let input_name = self.input_name;
        MlflowError::invalid(format!(
            "Invalid {input_name}: found {actual} at character {position}, expected {expected}."
        ))
    }

    fn next_token(&mut self) -> Result<Option<&'a str>> {
        let rest = self.text[self.start + self.token.len()..].trim_start();
        self.start = self.text.len() - rest.len();
        self.token = rest;

        let is_operator_char = |character: char| "<>=!".contains(character);
        let length = match rest.chars().next() {
            None => return Ok(None),
            Some('(' | ')' | ',' | ';') => 1,
            Some(first) if is_operator_char(first) => {
                rest.find(|it| !is_operator_char(it)).unwrap_or(rest.len())
            }
            Some(_) => self.word_length(rest)?,
        };

        self.token = &rest[..length];
        Ok(Some(self.token))
    }

    /// Returns the length of the leading word, which consists of dot-separated, optionally quoted
    /// parts.
    fn word_length(&self, text: &str) -> Result<usize> {
        let is_delimiter =
            |it: char| it.is_whitespace() || "<>=!(),;.".contains(it) || QUOTES.contains(&it);

        let mut length = 0;
        loop {
            let rest = &text[length..];
            length += match rest.starts_with(QUOTES) {
                true => quoted_length(rest).ok_or_else(|| self.expected("a closing quote"))?,
                false => rest.find(is_delimiter).unwrap_or(rest.len()),
            };
            if !text[length..].starts_with('.') {
                return Ok(length);
            }
            length += 1;
        }
    }

    fn expect_end(&mut self) -> Result<()> {
        self.next_token()?.map_or(Ok(()), |_| Err(self.expected("the end")))
    }

    fn expect_one_of(&mut self, words: &[&'static str]) -> Result<&'static str> {
        let token = self.next_token()?.unwrap_or_default();
        let matching_word = words.iter().find(|word| word.eq_ignore_ascii_case(token));
        matching_word.copied().ok_or_else(|| self.expected(&format!("`{}`", words.join("` or `"))))
    }

    fn read_string(&mut self) -> Result<&'a str> {
        self.next_token()?;
        self.current_string()
    }

    fn current_string(&self) -> Result<&'a str> {
        let token = self.token;
        match token.starts_with(['\'', '"']) && quoted_length(token) == Some(token.len()) {
            true => Ok(strip_quotes(token)),
            false => Err(self.expected("a quoted string value, such as 'my-value'")),
        }
    }

    fn read_pattern(&mut self) -> Result<&'a str> {
        let pattern =
            Some(self.read_string()?).filter(|pattern| pattern.len() <= MAX_PATTERN_BYTES);
        pattern.ok_or_else(|| self.expected(&format!("at most {MAX_PATTERN_BYTES} bytes")))
    }

    /// Reads a list. MLflow parses lists as Python tuples, so a trailing comma is allowed and
    /// backslashes are escapes.
    fn read_list(&mut self) -> Result<BTreeSet<String>> {
        self.expect_one_of(&["("])?;
        let mut values = BTreeSet::new();
        while self.next_token()? != Some(")") || values.is_empty() {
            let parts = self.current_string()?.split("\\\\");
            let parts: Vec<_> =
                parts.map(|it| it.replace("\\'", "'").replace("\\\"", "\"")).collect();
            values.insert(parts.join("\\"));
            if self.expect_one_of(&[",", ")"])? == ")" {
                break;
            }
        }
        Ok(values)
    }
}
