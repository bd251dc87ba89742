//! Python versions, and the version sets that requirements files declare.
//!
//! Source: "Version specifiers" in the specifications of Python packaging.

use std::fmt;
use std::ops::RangeInclusive;

/// The versions to try when the requirements do not work with the host's default Python.
const KNOWN_MINOR_VERSIONS: RangeInclusive<u32> = 8..=15;

/// A minor version of Python 3.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PythonVersion(pub(super) u32);

impl PythonVersion {
    /// Parses the minor version from `3.12`, `3.12.1` or `3.13t`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let minor = text.strip_prefix("3.")?.split(|c: char| !c.is_ascii_digit()).next()?;
        minor.parse().ok().filter(|minor| *minor < u64::BITS).map(Self)
    }
}

impl fmt::Display for PythonVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}", self.0)
    }
}

/// A set of Python 3 versions, with one bit per minor version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PythonVersionSet(u64);

impl PythonVersionSet {
    pub(super) const ANY: Self = Self(u64::MAX);
    /// The versions that run all of Cohort's Python code: 3.10 and later.
    pub(super) const SUPPORTED_BY_COHORT: Self = Self(u64::MAX << 10);
    /// The versions that run Cohort's model server: 3.9 and later.
    pub(super) const SUPPORTED_BY_SERVER: Self = Self(u64::MAX << 9);
    /// The versions that every built-in requirements list supports: 3.10 to 3.13.
    pub(super) const SUPPORTED_BY_ALL_LISTS: Self = Self(0b1111 << 10);

    /// Parses `key = ">=3.10,<3.15"` from a pyproject.toml, a uv.lock or a requirements.txt
    /// comment.
    pub(super) fn from_setting(text: &str, key: &str) -> Option<Self> {
        let mut clauses = find_setting(text, key)?.split(',').map(str::trim);
        clauses
            .try_fold(Self::ANY, |set, clause| Some(set.intersection(Self::from_clause(clause)?)))
    }

    /// Parses one clause. A minor version is included if any of its patch releases matches.
    fn from_clause(clause: &str) -> Option<Self> {
        let (operator, version) = clause.split_at(clause.find(|c: char| c.is_ascii_digit())?);
        let numbers = Vec::from_iter(version.split('.').map_while(|it| it.parse::<u32>().ok()));
        let bound = (*numbers.first()?, numbers.get(1).copied().unwrap_or(0));
        let patch = numbers.get(2).copied();
        let is_wildcard = version.ends_with(".*");

        let is_same = |candidate: (u32, u32)| {
            candidate == bound || numbers.len() == 1 && candidate.0 == bound.0
        };
        let satisfies = |candidate: (u32, u32)| match operator.trim() {
            ">=" | ">" => Some(candidate >= bound),
            "<=" => Some(candidate <= bound),
            "<" => Some(candidate < bound || candidate == bound && patch.is_some_and(|it| it > 0)),
            "==" | "===" => Some(is_same(candidate)),
            "!=" => Some(!(is_wildcard && patch.is_none() && is_same(candidate))),
            "~=" => Some(if patch.is_some() { candidate == bound } else { candidate >= bound }),
            _ => None,
        };

        let add_if_satisfied =
            |bits: u64, minor: u32| Some(bits | (u64::from(satisfies((3, minor))?) << minor));
        (0..u64::BITS).try_fold(0, add_if_satisfied).map(Self)
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn contains(self, python: PythonVersion) -> bool {
        self.0 & (1 << python.0) != 0
    }

    /// Returns the known versions in the set, oldest first. If there are none, returns the set's
    /// lowest version.
    pub(super) fn candidates(self) -> Vec<PythonVersion> {
        let known_versions =
            Vec::from_iter(KNOWN_MINOR_VERSIONS.map(PythonVersion).filter(|it| self.contains(*it)));
        match known_versions.is_empty() {
            true => {
                (0..u64::BITS).map(PythonVersion).filter(|it| self.contains(*it)).take(1).collect()
            }
            false => known_versions,
        }
    }
}

impl FromIterator<PythonVersion> for PythonVersionSet {
    fn from_iter<T: IntoIterator<Item = PythonVersion>>(versions: T) -> Self {
        Self(versions.into_iter().fold(0, |bits, python| bits | (1 << python.0)))
    }
}

impl fmt::Display for PythonVersionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known_versions = self.candidates();
        match &known_versions[..] {
            [] => write!(f, "of a version other than 3"),
            [first, _, .., last] if (last.0 - first.0) as usize + 1 == known_versions.len() => {
                write!(f, "{first} to {last}")
            }
            versions => write!(
                f,
                "{}",
                Vec::from_iter(versions.iter().map(PythonVersion::to_string)).join(" or ")
            ),
        }
    }
}

/// Returns the value from the first `key = "value"` line, which may be a comment.
pub(super) fn find_setting<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let rest = line.trim_start_matches(['#', ' ', '\t']).strip_prefix(key)?;
        rest.trim_start().strip_prefix('=')?.split(['"', '\'']).nth(1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_specifier(specifier: &str) -> Option<PythonVersionSet> {
        PythonVersionSet::from_setting(&format!("a\n# key = '{specifier}' # why\n"), "key")
    }

    #[test]
    fn specifiers_select_versions() {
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
            assert_eq!(
                parse_specifier(specifier).expect(specifier).to_string(),
                expected,
                "{specifier}"
            );
        }

        for invalid in ["", "3.10", "^3.10", ">=three"] {
            assert_eq!(parse_specifier(invalid), None, "{invalid}");
        }

        assert_eq!(PythonVersion::parse("3.13t"), Some(PythonVersion(13)));
        assert_eq!([PythonVersion::parse("2.7"), PythonVersion::parse("3.64")], [None, None]);
    }

    #[test]
    fn clauses_are_intersected() {
        let operators = [">=", ">", "<", "<=", "==", "!=", "~=", "é"];
        let versions = ["3", "3.9", "3.12.*", "3.12.1", "4", "3.99999999999", "3.", "2.7"];
        let clauses = operators
            .iter()
            .flat_map(|operator| versions.map(|version| format!("{operator}{version}")));
        let clauses = Vec::from_iter(clauses);

        for (a, b) in clauses.iter().flat_map(|a| clauses.iter().map(move |b| (a, b))) {
            let expected =
                parse_specifier(a).zip(parse_specifier(b)).map(|(a, b)| a.intersection(b));
            assert_eq!(parse_specifier(&format!("{a},{b}")), expected, "{a},{b}");
        }
    }
}
