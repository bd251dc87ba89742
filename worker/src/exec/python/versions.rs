//! Versions of Python, and the sets of them that lists of packages name.
//!
//! Source: "Version specifiers" in the specifications of Python packaging.

use std::fmt;
use std::ops::RangeInclusive;

/// The versions that are tried for a list that does not fit the host's usual one.
const KNOWN: RangeInclusive<u32> = 8..=15;

/// The second number of a version of Python 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Python(pub(super) u32);

impl Python {
    /// Reads the start of `3.12`, `3.12.1` or `3.13t`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let minor = text.strip_prefix("3.")?.split(|c: char| !c.is_ascii_digit()).next()?;
        minor.parse().ok().filter(|minor| *minor < u64::BITS).map(Self)
    }
}

impl fmt::Display for Python {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}", self.0)
    }
}

/// A set of them, with one bit for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pythons(u64);

impl Pythons {
    pub(super) const ANY: Self = Self(u64::MAX);
    /// Those with which all of Cohort's own Python code runs.
    pub(super) const OF_COHORT: Self = Self(u64::MAX << 10);
    /// Those with which its server of models does.
    pub(super) const OF_SERVER: Self = Self(u64::MAX << 9);
    /// Those that every list of Cohort fits.
    pub(super) const OF_ALL_LISTS: Self = Self(0b1111 << 10);

    /// The value of `key = ">=3.10,<3.15"` in a pyproject.toml, a uv.lock or a comment of a requirements.txt.
    pub(super) fn named(text: &str, key: &str) -> Option<Self> {
        let mut clauses = setting(text, key)?.split(',').map(str::trim);
        clauses.try_fold(Self::ANY, |all, clause| Some(all.and(Self::of_clause(clause)?)))
    }

    /// A version counts if one of its patch releases fits.
    fn of_clause(clause: &str) -> Option<Self> {
        let (operator, version) = clause.split_at(clause.find(|c: char| c.is_ascii_digit())?);
        let numbers = Vec::from_iter(version.split('.').map_while(|it| it.parse::<u32>().ok()));
        let named = (*numbers.first()?, numbers.get(1).copied().unwrap_or(0));
        let (patch, is_any) = (numbers.get(2).copied(), version.ends_with(".*"));
        let is_same = |own: (u32, u32)| own == named || numbers.len() == 1 && own.0 == named.0;
        let fits = |own: (u32, u32)| match operator.trim() {
            ">=" | ">" => Some(own >= named),
            "<=" => Some(own <= named),
            "<" => Some(own < named || own == named && patch.is_some_and(|it| it > 0)),
            "==" | "===" => Some(is_same(own)),
            "!=" => Some(!(is_any && patch.is_none() && is_same(own))),
            "~=" => Some(if patch.is_some() { own == named } else { own >= named }),
            _ => None,
        };
        let add = |bits: u64, minor: u32| Some(bits | (u64::from(fits((3, minor))?) << minor));
        (0..u64::BITS).try_fold(0, add).map(Self)
    }

    pub(super) fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn contains(self, python: Python) -> bool {
        self.0 & (1 << python.0) != 0
    }

    /// Those that are worth trying, the oldest first.
    pub(super) fn known(self) -> Vec<Python> {
        let known = Vec::from_iter(KNOWN.map(Python).filter(|it| self.contains(*it)));
        match known.is_empty() {
            true => (0..u64::BITS).map(Python).filter(|it| self.contains(*it)).take(1).collect(),
            false => known,
        }
    }
}

impl FromIterator<Python> for Pythons {
    fn from_iter<T: IntoIterator<Item = Python>>(all: T) -> Self {
        Self(all.into_iter().fold(0, |bits, python| bits | (1 << python.0)))
    }
}

impl fmt::Display for Pythons {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = self.known();
        match &known[..] {
            [] => write!(f, "of a version other than 3"),
            [first, _, .., last] if (last.0 - first.0) as usize + 1 == known.len() => {
                write!(f, "{first} to {last}")
            }
            all => write!(f, "{}", Vec::from_iter(all.iter().map(Python::to_string)).join(" or ")),
        }
    }
}

/// The text in the first line `key = "text"`, which may be a comment.
pub(super) fn setting<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let rest = line.trim_start_matches(['#', ' ', '\t']).strip_prefix(key)?;
        rest.trim_start().strip_prefix('=')?.split(['"', '\'']).nth(1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(specifier: &str) -> Option<Pythons> {
        Pythons::named(&format!("a\n# key = '{specifier}' # why\n"), "key")
    }

    #[test]
    fn specifiers_name_versions() {
        for (specifier, expected) in [
            (">=3.10,<3.15", "3.10 to 3.14"),
            (">= 3.13, < 4", "3.13 to 3.15"),
            (">3.9,<=3.10", "3.9 or 3.10"),
            (">=3.9.2,<3.11.4", "3.9 to 3.11"),
            ("==3.12.*", "3.12"),
            ("~=3.11.2", "3.11"),
            ("~=3.12,!=3.13.*,!=3.14.1", "3.12 or 3.14 or 3.15"),
            ("==3.*", "3.8 to 3.15"),
            (">=3.17", "3.17"),
        ] {
            assert_eq!(named(specifier).expect(specifier).to_string(), expected, "{specifier}");
        }
        for wrong in ["", "3.10", "^3.10", ">=three"] {
            assert_eq!(named(wrong), None, "{wrong}");
        }
        assert_eq!(Python::parse("3.13t"), Some(Python(13)));
        assert_eq!([Python::parse("2.7"), Python::parse("3.64")], [None, None]);
    }

    #[test]
    fn a_further_clause_never_adds_a_version() {
        let operators = [">=", ">", "<", "<=", "==", "!=", "~=", "é"];
        let versions = ["3", "3.9", "3.12.*", "3.12.1", "4", "3.99999999999", "3.", "2.7"];
        let clauses = operators.iter().flat_map(|it| versions.map(|own| format!("{it}{own}")));
        let clauses = Vec::from_iter(clauses);
        for (a, b) in clauses.iter().flat_map(|a| clauses.iter().map(move |b| (a, b))) {
            let expected = named(a).zip(named(b)).map(|(a, b)| a.and(b));
            assert_eq!(named(&format!("{a},{b}")), expected, "{a},{b}");
        }
    }
}
