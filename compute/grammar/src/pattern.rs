//! Reads the regular expressions of JSON Schema, which are JavaScript's.
//!
//! Rust's parser would give some of them another meaning (`\d`, `\w`, `.`, `[[]`), and has no lookahead, which zod and
//! pydantic use.

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use crate::language::MANY;

const NESTING_MAX: usize = 30;
const SPACES: &str = r"[\t-\r\p{Zs}\u2028\u2029\ufeff]";

pub(crate) enum Pattern {
    Class(ClassUnicode),
    Sequence(Vec<Pattern>),
    Either(Vec<Pattern>),
    /// Contains none of the three below.
    Repeat(Box<Pattern>, u32, u32),
    /// `^`. Nothing before it can match a character.
    Start,
    End,
    Ahead {
        pattern: Box<Pattern>,
        is_negative: bool,
    },
}

type Result<T> = std::result::Result<T, String>;

impl Pattern {
    pub(crate) fn read(text: &str) -> Result<Self> {
        let mut reader = Reader { rest: text, is_at_start: true, assertions: 0 };
        let pattern = reader.either(0)?;
        if reader.rest.is_empty() { Ok(pattern) } else { Err("a `)` closes nothing".into()) }
    }
}

pub(crate) fn range(first: char, last: char) -> ClassUnicode {
    ClassUnicode::new([ClassUnicodeRange::new(first, last)])
}

/// A class in Rust's syntax.
fn named(class: &str) -> Result<ClassUnicode> {
    match regex_syntax::parse(class).map(|it| it.into_kind()) {
        Ok(HirKind::Class(Class::Unicode(class))) => Ok(class),
        _ => Err("a Unicode property is unknown".into()),
    }
}

struct Reader<'a> {
    rest: &'a str,
    is_at_start: bool,
    /// How many anchors and lookaheads have been read.
    assertions: usize,
}

impl<'a> Reader<'a> {
    fn eat(&mut self, start: &str) -> bool {
        self.rest.strip_prefix(start).map(|rest| self.rest = rest).is_some()
    }

    fn next(&mut self) -> Result<char> {
        let mut chars = self.rest.chars();
        let next = chars.next().ok_or("it ends too early")?;
        self.rest = chars.as_str();
        Ok(next)
    }

    fn until(&mut self, end: char) -> Result<&'a str> {
        let (inside, rest) = self.rest.split_once(end).ok_or(format!("a `{end}` is missing"))?;
        self.rest = rest;
        Ok(inside)
    }

    fn either(&mut self, depth: usize) -> Result<Pattern> {
        if depth > NESTING_MAX {
            return Err(format!("it has more than {NESTING_MAX} levels of groups"));
        }
        let (was_at_start, mut stays_at_start) = (self.is_at_start, true);
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.eat("|") {
            self.is_at_start = was_at_start;
            let mut parts = Vec::new();
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
                parts.push(self.repeated(depth)?);
            }
            stays_at_start &= self.is_at_start;
            alternatives.push(Pattern::Sequence(parts));
        }
        self.is_at_start = stays_at_start;
        Ok(Pattern::Either(alternatives))
    }

    fn repeated(&mut self, depth: usize) -> Result<Pattern> {
        let before = self.assertions;
        let atom = self.atom(depth)?;
        let Some((min, max)) = self.quantifier() else { return Ok(atom) };
        // Whether it is lazy does not change what matches.
        self.eat("?");
        match (min, max) {
            _ if min > max => Err(format!("`{{{min},{max}}}` is in the wrong order")),
            (0, 1) => Ok(Pattern::Either(vec![atom, Pattern::Sequence(Vec::new())])),
            _ if self.assertions > before => {
                Err("an anchor or a lookahead in a repeated group is not supported".into())
            }
            _ => Ok(Pattern::Repeat(Box::new(atom), min, max)),
        }
    }

    fn quantifier(&mut self) -> Option<(u32, u32)> {
        let short = [("*", (0, MANY)), ("+", (1, MANY)), ("?", (0, 1))];
        if let Some((_, counts)) = short.into_iter().find(|(sign, _)| self.eat(sign)) {
            return Some(counts);
        }
        let (inside, rest) = self.rest.strip_prefix('{')?.split_once('}')?;
        let (min, max) = inside.split_once(',').unwrap_or((inside, inside));
        let counts = (min.parse().ok()?, if max.is_empty() { MANY } else { max.parse().ok()? });
        self.rest = rest;
        Some(counts)
    }

    fn atom(&mut self, depth: usize) -> Result<Pattern> {
        let class = match self.next()? {
            '(' => return self.group(depth),
            '^' if !self.is_at_start => return Err("`^` is only supported at the start".into()),
            anchor @ ('^' | '$') => {
                self.assertions += 1;
                return Ok(if anchor == '^' { Pattern::Start } else { Pattern::End });
            }
            // Dialects disagree on `{,3}`.
            '{' if self.rest.starts_with(|it: char| it == ',' || it.is_ascii_digit()) => {
                return Err("a `{` is no repetition such as `a{0,3}`".into());
            }
            sign @ ('*' | '+' | '?') => return Err(format!("a `{sign}` repeats nothing")),
            '.' => named(r"[^\n\r\u2028\u2029]")?,
            '[' => self.class()?,
            '\\' => self.escape()?,
            plain => range(plain, plain),
        };
        self.is_at_start = false;
        Ok(Pattern::Class(class))
    }

    fn group(&mut self, depth: usize) -> Result<Pattern> {
        let (was_at_start, is_negative) = (self.is_at_start, self.eat("?!"));
        let is_lookahead = is_negative || self.eat("?=");
        if !is_lookahead && !self.eat("?:") && self.eat("?") {
            if !(self.eat("<") || self.eat("P<")) || self.rest.starts_with(['=', '!']) {
                return Err("lookbehinds and flags are not supported".into());
            }
            self.until('>')?;
        }
        let pattern = self.either(depth + 1)?;
        self.until(')')?;
        if !is_lookahead {
            return Ok(pattern);
        }
        self.is_at_start = was_at_start;
        self.assertions += 1;
        Ok(Pattern::Ahead { pattern: Box::new(pattern), is_negative })
    }

    fn class(&mut self) -> Result<ClassUnicode> {
        let single = |class: &ClassUnicode| match class.ranges() {
            [only] if only.start() == only.end() => Some(only.start()),
            _ => None,
        };
        let (is_negated, mut ranges) = (self.eat("^"), Vec::new());
        while !self.eat("]") {
            let mut member = self.member()?;
            if let Some(first) = single(&member)
                && !self.rest.starts_with("-]")
                && self.eat("-")
            {
                let last = single(&self.member()?).filter(|last| *last >= first);
                member = range(first, last.ok_or("a range of characters has no valid end")?);
            }
            ranges.extend_from_slice(member.ranges());
        }
        let mut class = ClassUnicode::new(ranges);
        if is_negated {
            class.negate();
        }
        Ok(class)
    }

    fn member(&mut self) -> Result<ClassUnicode> {
        if self.rest.starts_with("[:") {
            return Err("classes such as `[:alpha:]` are not supported".into());
        }
        match self.next()? {
            '\\' => self.escape(),
            plain => Ok(range(plain, plain)),
        }
    }

    fn escape(&mut self) -> Result<ClassUnicode> {
        let letter = self.next()?;
        let mut class = match letter {
            'd' | 'D' => range('0', '9'),
            'w' | 'W' => named("[0-9A-Za-z_]")?,
            's' | 'S' => named(SPACES)?,
            'p' | 'P' if self.eat("{") => named(&format!(r"\p{{{}}}", self.until('}')?))?,
            _ => return self.character(letter).map(|it| range(it, it)),
        };
        if letter.is_ascii_uppercase() {
            class.negate();
        }
        Ok(class)
    }

    fn character(&mut self, letter: char) -> Result<char> {
        let digits = match letter {
            'u' if self.eat("{") => self.until('}')?.to_owned(),
            'u' => (0..4).map(|_| self.next()).collect::<Result<_>>()?,
            'x' => (0..2).map(|_| self.next()).collect::<Result<_>>()?,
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
        let code = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
        code.ok_or_else(|| format!(r"a `\{letter}` names no whole character"))
    }
}
