//! Reads filters and the entries of `order_by`. Every error names a position.

use std::collections::BTreeSet;

use super::{Clause, Entity, Field, Language, Order, Sign, Test, Type, lower_case};
use crate::error::{Error, Result, shown};

const CLAUSES_MAX: usize = 200;
const ORDERS_MAX: usize = 20;
/// The time that `LIKE` can take grows with this.
const PATTERN_BYTES_MAX: usize = 1_000;
const QUOTES: [char; 3] = ['\'', '"', '`'];
const ENTITIES: [(Entity, &[&str]); 5] = [
    (Entity::Attribute, &["attributes", "attribute", "attr", "run"]),
    (Entity::Metric, &["metrics", "metric"]),
    (Entity::Parameter, &["params", "param", "parameters", "parameter"]),
    (Entity::Tag, &["tags", "tag"]),
    (Entity::Dataset, &["datasets", "dataset"]),
];
const DATASET_KEYS: [&str; 3] = ["name", "digest", "context"];
const SIGNS: [(&str, Sign); 6] = [
    ("=", Sign::Equal),
    ("!=", Sign::NotEqual),
    ("<", Sign::Less),
    ("<=", Sign::LessOrEqual),
    (">", Sign::Greater),
    (">=", Sign::GreaterOrEqual),
];

impl Language {
    pub(crate) fn filter(&self, text: &str) -> Result<Vec<Clause>> {
        let (mut reader, mut clauses) = (Reader::new("filter", text), Vec::new());
        // MLflow does not insist on an `AND` between clauses, nor on a clause after it.
        while let Some(token) = reader.next()? {
            if token.eq_ignore_ascii_case("or") {
                return Err(reader.expected("AND; MLflow's filters have no OR"));
            } else if clauses.len() == CLAUSES_MAX {
                return Err(reader.expected(&format!("the end after {CLAUSES_MAX} comparisons")));
            } else if !token.eq_ignore_ascii_case("and") {
                let (field, kind) = self.read_field(&reader)?;
                let test = self.read_test(&mut reader, field.entity, kind)?;
                clauses.push(Clause { field, test });
            }
        }
        Ok(clauses)
    }

    /// A text that is only a field.
    pub(crate) fn field(&self, text: &str) -> Result<Field> {
        let mut reader = Reader::new("field", text);
        reader.next()?;
        let (field, _) = self.read_field(&reader)?;
        reader.end().map(|()| field)
    }

    /// Entries such as `metrics.loss DESC`.
    pub(crate) fn orders(&self, texts: &[&str]) -> Result<Vec<Order>> {
        if texts.len() > ORDERS_MAX {
            return Err(Error::value("order_by", texts, &format!("at most {ORDERS_MAX} fields.")));
        }
        let mut orders: Vec<Order> = Vec::new();
        for text in texts {
            let mut reader = Reader::new("order_by clause", text);
            reader.next()?;
            let (field, _) = self.read_field(&reader)?;
            if field.entity == Entity::Dataset {
                return Err(reader.expected("an attribute, a metric, a parameter or a tag"));
            } else if orders.iter().any(|order| order.field == field) {
                return Err(reader.expected("another field: `order_by` contains duplicate fields"));
            }
            let descending = match reader.next()?.map(str::to_ascii_uppercase).as_deref() {
                None | Some("ASC") => false,
                Some("DESC") => true,
                Some(_) => return Err(reader.expected("ASC or DESC")),
            };
            reader.end()?;
            orders.push(Order { field, descending });
        }
        Ok(orders)
    }

    /// The present token as a field.
    fn read_field(&self, reader: &Reader<'_>) -> Result<(Field, Type)> {
        let (entity, key) = reader.token.split_once('.').unwrap_or(("attribute", reader.token));
        let mut known = ENTITIES
            .iter()
            .filter(|(entity, _)| *entity == Entity::Attribute || self.entities.contains(entity));
        let prefixes: Vec<&str> = known.clone().map(|(_, names)| names[0]).collect();
        let Some(&(entity, _)) = known.find(|(_, names)| names.contains(&unquoted(entity))) else {
            return Err(reader.expected(&format!("an entity type: {}", prefixes.join(", "))));
        };
        let mut key = unquoted(key);
        let kind = match entity {
            Entity::Attribute => {
                key = self.aliases.iter().find(|(alias, _)| *alias == key).map_or(key, |it| it.1);
                let Some((_, kind)) = self.attributes.iter().find(|(name, _)| *name == key) else {
                    let names: Vec<&str> = self.attributes.iter().map(|(name, _)| *name).collect();
                    let (names, prefixes) = (names.join(", "), prefixes[1..].join(".KEY, "));
                    return Err(
                        reader.expected(&format!("an attribute key ({names}) or {prefixes}.KEY"))
                    );
                };
                *kind
            }
            Entity::Dataset if DATASET_KEYS.contains(&key) => Type::Id,
            Entity::Dataset => return Err(reader.expected("a dataset key: name, digest, context")),
            _ if key.is_empty() => return Err(reader.expected("a key after the dot")),
            Entity::Metric => Type::Number,
            _ if self.lists => Type::Id,
            _ => Type::Text,
        };
        Ok((Field { entity, key: key.to_owned() }, kind))
    }

    fn read_test(&self, reader: &mut Reader<'_>, entity: Entity, kind: Type) -> Result<Test> {
        let comparator = reader.next()?.unwrap_or_default().to_ascii_uppercase();
        if kind == Type::Number {
            let Some((_, sign)) = SIGNS.iter().find(|(text, _)| *text == comparator) else {
                return Err(reader.expected("a comparator for numbers: =, !=, <, <=, >, >="));
            };
            let is_number = |text: &&str| text.contains(|letter: char| letter.is_ascii_digit());
            let number = reader.next()?.filter(is_number).and_then(|text| text.parse().ok());
            let number =
                number.ok_or_else(|| reader.expected("a numeric value, without quotes"))?;
            return Ok(Test::Number(*sign, number));
        }
        let (has_lists, is_optional) =
            (kind == Type::Id, matches!(entity, Entity::Parameter | Entity::Tag));
        Ok(match comparator.as_str() {
            "=" => Test::Among([reader.text()?.to_owned()].into()),
            "!=" => Test::NotAmong([reader.text()?.to_owned()].into()),
            "LIKE" => Test::Like(reader.pattern()?.to_owned()),
            "ILIKE" => Test::LikeInAnyCase(lower_case(reader.pattern()?)),
            "IN" if has_lists => Test::Among(reader.list()?),
            "NOT" if has_lists => {
                reader.one_of(&["IN"])?;
                Test::NotAmong(reader.list()?)
            }
            "IS" if is_optional => match reader.one_of(&["NULL", "NOT"])? {
                "NULL" => Test::Absent,
                _ => reader.one_of(&["NULL"]).map(|_| Test::Present)?,
            },
            _ => {
                let lists = if has_lists { ", IN, NOT IN" } else { "" };
                let nulls = if is_optional { ", IS NULL, IS NOT NULL" } else { "" };
                let all = format!("a comparator for strings: =, !=, LIKE, ILIKE{lists}{nulls}");
                return Err(reader.expected(&all));
            }
        })
    }
}

fn unquoted(text: &str) -> &str {
    let inner = |quote: &char| text.strip_prefix(*quote)?.strip_suffix(*quote);
    QUOTES.iter().find_map(inner).unwrap_or(text)
}

/// The length of the quoted text at the start, with its quotes. As in MLflow, a quote that is doubled or follows a
/// backslash does not end it, unless no other one does; and both characters stay in the value.
fn quoted_length(text: &str) -> Option<usize> {
    let (bytes, mut at, mut escaped) = (text.as_bytes(), 1, None);
    while let Some(&byte) = bytes.get(at) {
        if (byte == b'\\' || byte == bytes[0]) && bytes.get(at + 1) == Some(&bytes[0]) {
            at += 2;
            escaped = (byte == b'\\').then_some(at).or(escaped);
        } else if byte == bytes[0] {
            return Some(at + 1);
        } else {
            at += 1;
        }
    }
    escaped
}

/// Cuts a text into tokens.
struct Reader<'a> {
    /// What the text is, for messages.
    what: &'static str,
    text: &'a str,
    /// The last token, and the byte at which it starts. It is empty at the end.
    token: &'a str,
    start: usize,
}

impl<'a> Reader<'a> {
    fn new(what: &'static str, text: &'a str) -> Self {
        Self { what, text, token: "", start: 0 }
    }

    fn expected(&self, expected: &str) -> Error {
        let at = self.text[..self.start].chars().count() + 1;
        let found = match self.token {
            "" => "the end".to_owned(),
            token => format!("`{}`", shown(token)),
        };
        let what = self.what;
        Error::invalid(format!(
            "Invalid {what}: found {found} at character {at}, expected {expected}."
        ))
    }

    fn next(&mut self) -> Result<Option<&'a str>> {
        let rest = self.text[self.start + self.token.len()..].trim_start();
        (self.start, self.token) = (self.text.len() - rest.len(), rest);
        let is_sign = |letter: char| "<>=!".contains(letter);
        let length = match rest.chars().next() {
            None => return Ok(None),
            Some('(' | ')' | ',' | ';') => 1,
            Some(first) if is_sign(first) => rest.find(|it| !is_sign(it)).unwrap_or(rest.len()),
            Some(_) => self.word_length(rest)?,
        };
        self.token = &rest[..length];
        Ok(Some(self.token))
    }

    /// A word consists of parts with dots between them, and each part can be in quotes.
    fn word_length(&self, text: &str) -> Result<usize> {
        let ends =
            |it: char| it.is_whitespace() || "<>=!(),;.".contains(it) || QUOTES.contains(&it);
        let mut length = 0;
        loop {
            let rest = &text[length..];
            length += match rest.starts_with(QUOTES) {
                true => quoted_length(rest).ok_or_else(|| self.expected("a closing quote"))?,
                false => rest.find(ends).unwrap_or(rest.len()),
            };
            if !text[length..].starts_with('.') {
                return Ok(length);
            }
            length += 1;
        }
    }

    fn end(&mut self) -> Result<()> {
        self.next()?.map_or(Ok(()), |_| Err(self.expected("the end")))
    }

    fn one_of(&mut self, words: &[&'static str]) -> Result<&'static str> {
        let token = self.next()?.unwrap_or_default();
        let found = words.iter().find(|word| word.eq_ignore_ascii_case(token));
        found.copied().ok_or_else(|| self.expected(&format!("`{}`", words.join("` or `"))))
    }

    fn text(&mut self) -> Result<&'a str> {
        self.next()?;
        self.present_text()
    }

    fn present_text(&self) -> Result<&'a str> {
        let token = self.token;
        match token.starts_with(['\'', '"']) && quoted_length(token) == Some(token.len()) {
            true => Ok(unquoted(token)),
            false => Err(self.expected("a quoted string value, such as 'my-value'")),
        }
    }

    fn pattern(&mut self) -> Result<&'a str> {
        let pattern = Some(self.text()?).filter(|pattern| pattern.len() <= PATTERN_BYTES_MAX);
        pattern.ok_or_else(|| self.expected(&format!("at most {PATTERN_BYTES_MAX} bytes")))
    }

    /// MLflow reads a list as a tuple of Python. So it can end with a comma, and backslashes escape.
    fn list(&mut self) -> Result<BTreeSet<String>> {
        self.one_of(&["("])?;
        let mut texts = BTreeSet::new();
        while self.next()? != Some(")") || texts.is_empty() {
            let parts = self.present_text()?.split("\\\\");
            let parts: Vec<_> =
                parts.map(|it| it.replace("\\'", "'").replace("\\\"", "\"")).collect();
            texts.insert(parts.join("\\"));
            if self.one_of(&[",", ")"])? == ")" {
                break;
            }
        }
        Ok(texts)
    }
}
