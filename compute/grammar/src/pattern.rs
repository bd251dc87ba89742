//! Parses JSON Schema regular expressions, which use JavaScript syntax.
//!
//! Rust's regex parser interprets some constructs differently (`\d`, `\w`, `.`, `[[]`) and lacks
//! lookahead, which zod and pydantic use.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use crate::language::UNBOUNDED;

const MAX_NESTING_DEPTH: usize = 30;
const WHITESPACE_CLASS: &str = r"[\t-\r\p{Zs}\u2028\u2029\ufeff]";

pub(crate) enum Pattern {
    Class(ClassUnicode),
    Sequence(Vec<Pattern>),
    Alternation(Vec<Pattern>),
    /// A pattern with its minimum and maximum repeat counts. Never contains an anchor or a
    /// lookahead.
    Repeat(Box<Pattern>, u32, u32),
    /// `^`. The parser only accepts it where no character can have been matched yet.
    Start,
    End,
    Lookahead {
        pattern: Box<Pattern>,
        is_negative: bool,
    },
}

type Result<T> = std::result::Result<T, String>;

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut parser = PatternParser { remaining: text, is_at_start: true, assertion_count: 0 };
        let pattern = parser.parse_alternation(0)?;
        if parser.remaining.is_empty() {
            Ok(pattern)
        } else {
            Err("a `)` has no matching `(`".into())
        }
    }
}

pub(crate) fn char_range(first: char, last: char) -> ClassUnicode {
    ClassUnicode::new([ClassUnicodeRange::new(first, last)])
}

/// Parses a character class written in Rust's regex syntax.
fn parse_rust_class(class: &str) -> Result<ClassUnicode> {
    match regex_syntax::parse(class).map(|it| it.into_kind()) {
        Ok(HirKind::Class(Class::Unicode(class))) => Ok(class),
        _ => Err("a Unicode property is unknown".into()),
    }
}

struct PatternParser<'a> {
    remaining: &'a str,
    /// True while nothing parsed so far can match a character, so that `^` is still allowed.
    is_at_start: bool,
    /// Number of anchors and lookaheads parsed so far.
    assertion_count: usize,
}

impl<'a> PatternParser<'a> {
    fn eat(&mut self, prefix: &str) -> bool {
        self.remaining.strip_prefix(prefix).map(|remaining| self.remaining = remaining).is_some()
    }

    fn next_char(&mut self) -> Result<char> {
        let mut chars = self.remaining.chars();
        let character = chars.next().ok_or("it ends unexpectedly")?;
        self.remaining = chars.as_str();
        Ok(character)
    }

    fn take_until(&mut self, end: char) -> Result<&'a str> {
        let (contents, remaining) =
            self.remaining.split_once(end).ok_or(format!("a `{end}` is missing"))?;
        self.remaining = remaining;
        Ok(contents)
    }

    fn parse_alternation(&mut self, depth: usize) -> Result<Pattern> {
        if depth > MAX_NESTING_DEPTH {
            return Err(format!("it has more than {MAX_NESTING_DEPTH} levels of groups"));
        }

        let was_at_start = self.is_at_start;
        let mut stays_at_start = true;
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.eat("|") {
            self.is_at_start = was_at_start;
            let mut parts = Vec::new();
            while !self.remaining.is_empty() && !self.remaining.starts_with(['|', ')']) {
                parts.push(self.parse_repetition(depth)?);
            }
            stays_at_start &= self.is_at_start;
            alternatives.push(Pattern::Sequence(parts));
        }

        self.is_at_start = stays_at_start;
        Ok(Pattern::Alternation(alternatives))
    }

    fn parse_repetition(&mut self, depth: usize) -> Result<Pattern> {
        let assertions_before = self.assertion_count;
        let atom = self.parse_atom(depth)?;
        let Some((min, max)) = self.parse_quantifier() else { return Ok(atom) };

        // A lazy quantifier matches the same strings as a greedy one.
        self.eat("?");
        match (min, max) {
            _ if min > max => Err(format!("`{{{min},{max}}}` is in the wrong order")),
            (0, 1) => Ok(Pattern::Alternation(vec![atom, Pattern::Sequence(Vec::new())])),
            _ if self.assertion_count > assertions_before => {
                Err("an anchor or a lookahead in a repeated group is not supported".into())
            }
            _ => Ok(Pattern::Repeat(Box::new(atom), min, max)),
        }
    }

    fn parse_quantifier(&mut self) -> Option<(u32, u32)> {
        let shorthands = [("*", (0, UNBOUNDED)), ("+", (1, UNBOUNDED)), ("?", (0, 1))];
        if let Some((_, counts)) = shorthands.into_iter().find(|(symbol, _)| self.eat(symbol)) {
            return Some(counts);
        }

        let (contents, remaining) = self.remaining.strip_prefix('{')?.split_once('}')?;
        let (min, max) = contents.split_once(',').unwrap_or((contents, contents));
        let counts =
            (min.parse().ok()?, if max.is_empty() { UNBOUNDED } else { max.parse().ok()? });
        self.remaining = remaining;
        Some(counts)
    }

    fn parse_atom(&mut self, depth: usize) -> Result<Pattern> {
        let class = match self.next_char()? {
            '(' => return self.parse_group(depth),
            '^' if !self.is_at_start => return Err("`^` is only supported at the start".into()),
            anchor @ ('^' | '$') => {
                self.assertion_count += 1;
                return Ok(if anchor == '^' { Pattern::Start } else { Pattern::End });
            }
            // Reject malformed repetitions such as `{,3}`, which regex dialects interpret
            // differently.
            '{' if self.remaining.starts_with(|it: char| it == ',' || it.is_ascii_digit()) => {
                return Err("a `{` does not start a valid repetition such as `a{0,3}`".into());
            }
            symbol @ ('*' | '+' | '?') => {
                return Err(format!("a `{symbol}` has nothing to repeat"));
            }
            '.' => parse_rust_class(r"[^\n\r\u2028\u2029]")?,
            '[' => self.parse_class()?,
            '\\' => self.parse_escape()?,
            literal => char_range(literal, literal),
        };

        self.is_at_start = false;
        Ok(Pattern::Class(class))
    }

    fn parse_group(&mut self, depth: usize) -> Result<Pattern> {
        let was_at_start = self.is_at_start;
        let is_negative = self.eat("?!");
        let is_lookahead = is_negative || self.eat("?=");
        // The only other supported `(?` form is a named group. Its name is skipped.
        if !is_lookahead && !self.eat("?:") && self.eat("?") {
            if !(self.eat("<") || self.eat("P<")) || self.remaining.starts_with(['=', '!']) {
                return Err("lookbehinds and flags are not supported".into());
            }
            self.take_until('>')?;
        }

        let pattern = self.parse_alternation(depth + 1)?;
        self.take_until(')')?;
        if !is_lookahead {
            return Ok(pattern);
        }

        self.is_at_start = was_at_start;
        self.assertion_count += 1;
        Ok(Pattern::Lookahead { pattern: Box::new(pattern), is_negative })
    }

    fn parse_class(&mut self) -> Result<ClassUnicode> {
        let as_single_char = |class: &ClassUnicode| match class.ranges() {
            [only_range] if only_range.start() == only_range.end() => Some(only_range.start()),
            _ => None,
        };

        let is_negated = self.eat("^");
        let mut ranges = Vec::new();
        while !self.eat("]") {
            let mut member = self.parse_class_member()?;
            if let Some(first) = as_single_char(&member)
                && !self.remaining.starts_with("-]")
                && self.eat("-")
            {
                let last =
                    as_single_char(&self.parse_class_member()?).filter(|last| *last >= first);
                member = char_range(first, last.ok_or("a range of characters has no valid end")?);
            }
            ranges.extend_from_slice(member.ranges());
        }

        let mut class = ClassUnicode::new(ranges);
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn parse_class_member(&mut self) -> Result<ClassUnicode> {
        if self.remaining.starts_with("[:") {
            return Err("classes such as `[:alpha:]` are not supported".into());
        }
        match self.next_char()? {
            '\\' => self.parse_escape(),
            literal => Ok(char_range(literal, literal)),
        }
    }

    fn parse_escape(&mut self) -> Result<ClassUnicode> {
        let letter = self.next_char()?;
        let mut class = match letter {
            'd' | 'D' => char_range('0', '9'),
            'w' | 'W' => parse_rust_class("[0-9A-Za-z_]")?,
            's' | 'S' => parse_rust_class(WHITESPACE_CLASS)?,
            'p' | 'P' if self.eat("{") => {
                parse_rust_class(&format!(r"\p{{{}}}", self.take_until('}')?))?
            }
            _ => return self.parse_escaped_char(letter).map(|it| char_range(it, it)),
        };

        if letter.is_ascii_uppercase() {
            class.negate();
        }
        Ok(class)
    }

    fn parse_escaped_char(&mut self, letter: char) -> Result<char> {
        let digits = match letter {
            'u' if self.eat("{") => self.take_until('}')?.to_owned(),
            'u' => (0..4).map(|_| self.next_char()).collect::<Result<_>>()?,
            'x' => (0..2).map(|_| self.next_char()).collect::<Result<_>>()?,
            'n' => return Ok('\n'),
            'r' => return Ok('\r'),
            't' => return Ok('\t'),
            'f' => return Ok('\x0c'),
            'v' => return Ok('\x0b'),
            _ if letter.is_ascii_alphanumeric() => {
                return Err(format!(r"`\{letter}` is not supported"));
            }
            _ => return Ok(letter),
        };

        let code_point = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
        code_point.ok_or_else(|| format!(r"a `\{letter}` escape is not a valid Unicode character"))
    }
}
