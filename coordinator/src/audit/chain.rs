//! The audit log's hash chain: JSON lines, each with the SHA-256 of the previous line. This module
//! does no I/O.

use api::audit::{Entry, Event, Link};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

#[derive(Serialize, Deserialize)]
struct Line {
    #[serde(flatten)]
    entry: Entry,
    /// The previous line's hash. Empty in the first line.
    previous: String,
}

fn hash(line: &[u8]) -> String {
    api::hex(Sha256::digest(line))
}

fn lines(object: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    object.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

/// Encodes `events` as the lines that follow `last`, and advances `last` to the final one.
pub(super) fn extend(last: &mut Link, events: impl IntoIterator<Item = Event>) -> Vec<u8> {
    let mut object = Vec::new();
    for event in events {
        let entry = Entry { number: last.number + 1, event };
        let line = serde_json::to_vec(&Line { entry, previous: last.hash.clone() });
        let line = line.unwrap_or_default();
        *last = Link { number: last.number + 1, hash: hash(&line) };
        object.extend(line);
        object.push(b'\n');
    }
    object
}

/// Returns an object's last link and its events, if it is not empty and continues the chain from
/// `last`.
pub(super) fn follow(last: &Link, object: &[u8]) -> Option<(Link, Vec<Event>)> {
    let (mut last, mut events) = (last.clone(), Vec::new());
    for line in lines(object) {
        let Line { entry, previous } = serde_json::from_slice(line).ok()?;
        if (entry.number, previous) != (last.number + 1, last.hash) {
            return None;
        }
        last = Link { number: entry.number, hash: hash(line) };
        events.push(entry.event);
    }
    (!events.is_empty()).then_some((last, events))
}

/// Returns the start of an object, without the entries after `number`.
pub(super) fn up_to(number: u64, object: &[u8]) -> &[u8] {
    let is_before = |line: &&[u8]| {
        !serde_json::from_slice::<Line>(line).is_ok_and(|line| line.entry.number > number)
    };
    let before = object.split_inclusive(|byte| *byte == b'\n').take_while(is_before);
    &object[..before.map(<[u8]>::len).sum()]
}

/// Reads objects from the newest to the oldest, and checks each line against the one after it.
pub(super) struct Walk {
    /// The entry that must come next.
    pub(super) expected: Link,
    pub(super) problems: Vec<String>,
}

impl Walk {
    /// Verifies the next object, and returns its entries, newest first.
    pub(super) fn read(&mut self, key: &str, object: &[u8]) -> Vec<Entry> {
        let mut entries = Vec::new();
        for line in lines(object).rev() {
            let number = self.expected.number;
            let Ok(Line { entry, previous }) = serde_json::from_slice(line) else {
                self.problems.push(format!("`{key}` has a line that is no entry"));
                continue;
            };
            if !(1..=number).contains(&entry.number) {
                let found = entry.number;
                self.problems
                    .push(format!("`{key}` has an entry {found} that does not belong there"));
                continue;
            }

            self.skip_to(entry.number);
            if !self.expected.hash.is_empty() && self.expected.hash != hash(line) {
                self.problems
                    .push(format!("entry {number} in `{key}`, or one before it, was changed"));
            }
            self.expected = Link { number: entry.number - 1, hash: previous };
            entries.push(entry);
        }
        entries
    }

    /// Reports the entries after `number` as missing, and skips them.
    pub(super) fn skip_to(&mut self, number: u64) {
        let (first, last) = (number + 1, self.expected.number);
        if first <= last {
            self.problems.push(match first == last {
                true => format!("entry {first} is missing"),
                false => format!("entries {first} to {last} are missing"),
            });
            self.expected = Link { number, hash: String::new() };
        }
    }
}

#[cfg(test)]
mod tests {
    use api::audit::{Outcome, Who};

    use super::*;

    fn events(targets: &str) -> Vec<Event> {
        let event = |target| Event {
            time_ms: 7,
            ..Event::new(Who::unknown("cli", "::1"), Outcome::Changed, "stop", target, "a\nb")
        };
        targets.split(' ').map(event).collect()
    }

    fn problems(head: &Link, object: &[u8]) -> Vec<String> {
        let mut walk = Walk { expected: head.clone(), problems: Vec::new() };
        walk.read("k", object);
        walk.skip_to(0);
        walk.problems
    }

    #[test]
    fn every_changed_byte_and_every_removed_moved_or_repeated_line_is_found() {
        let mut head = Link::default();
        let object = extend(&mut head, events("a b c"));
        assert_eq!(problems(&head, &object), [""; 0]);
        assert_eq!(follow(&Link::default(), &object), Some((head.clone(), events("a b c"))));
        assert_eq!(follow(&head, &object), None);

        for at in 0..object.len() {
            let mut changed = object.clone();
            changed[at] ^= 1;
            assert_ne!(problems(&head, &changed), [""; 0], "byte {at}");
        }

        let all: Vec<&[u8]> = lines(&object).collect();
        for (order, expected) in [
            (&[0, 1][..], "entry 3 is missing"),
            (&[0, 2], "entry 2 is missing"),
            (&[1, 2], "entry 1 is missing"),
            (&[], "entries 1 to 3 are missing"),
            (&[1, 0, 2], "entry 2 is missing"),
            (&[0, 1, 1, 2], "`k` has an entry 2 that does not belong there"),
        ] {
            let object = Vec::from_iter(order.iter().map(|at| all[*at])).join(&b'\n');
            assert_eq!(problems(&head, &object)[0], expected);
        }

        // An attacker who recomputes all hashes still cannot change the head.
        let forged = extend(&mut Link::default(), events("x b c"));
        assert_eq!(problems(&head, &forged), ["entry 3 in `k`, or one before it, was changed"]);
    }
}
