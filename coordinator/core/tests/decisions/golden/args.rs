//! Parses a script line into words, options, numbers and task ids.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::ids::{Generation, TaskId};

/// A parsed script line: positional words and `key=value` options.
pub(super) struct ScriptArgs<'a> {
    pub(super) positional: Vec<&'a str>,
    pub(super) options: BTreeMap<&'a str, &'a str>,
}

impl<'a> ScriptArgs<'a> {
    pub(super) fn parse(line: &'a str) -> Self {
        let mut args = Self { positional: Vec::new(), options: BTreeMap::new() };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((key, value)) => {
                    args.options.insert(key, value);
                }
                None => args.positional.push(word),
            }
        }
        args
    }

    pub(super) fn arg(&self, index: usize) -> &'a str {
        self.positional
            .get(index)
            .unwrap_or_else(|| panic!("word {index} of {:?} is missing", self.positional))
    }

    pub(super) fn numeric_option(&self, key: &str) -> Option<u64> {
        self.options.get(key).map(|text| parse_number(text))
    }

    pub(super) fn has_flag(&self, word: &str) -> bool {
        self.positional.contains(&word)
    }

    /// Joins the positional words from index `from` into free text, leaving out the `fatal` flag.
    pub(super) fn join_from(&self, from: usize) -> String {
        let rest: Vec<&str> =
            self.positional.iter().skip(from).copied().filter(|word| *word != "fatal").collect();
        rest.join(" ")
    }
}

/// Parses a task id such as "digits/g1/r0".
pub(super) fn parse_task_id(text: &str) -> TaskId {
    let mut parts = text.split('/');
    let mut next =
        |part_name: &str| parts.next().unwrap_or_else(|| panic!("{text}: no {part_name}"));
    let workload = next("name").parse().expect("a name");
    let generation = parse_number(next("generation"));
    let rank = parse_number(next("rank"));
    TaskId {
        workload,
        generation: Generation(generation),
        rank: api::Rank(u32::try_from(rank).expect("a rank")),
    }
}

/// Parses the number in "g3", "r1" or "100".
pub(super) fn parse_number(text: &str) -> u64 {
    text.trim_start_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .unwrap_or_else(|_| panic!("`{text}` is not a number"))
}

pub(super) fn nonzero_option(args: &ScriptArgs<'_>, key: &str) -> Option<NonZeroU32> {
    NonZeroU32::new(u32::try_from(args.numeric_option(key)?).expect("small"))
}
