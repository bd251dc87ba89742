//! The audit log's hash chain: JSON lines, each with the SHA-256 of the previous line. This module
//! does no I/O.

use api::audit::{AuditEntry, AuditEvent, ChainLink};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

#[derive(Serialize, Deserialize)]
struct ChainLine {
    #[serde(flatten)]
    entry: AuditEntry,
    /// The previous line's hash. Empty in the first line.
    #[serde(rename = "previous")]
    previous_hash: String,
}

fn hash_line(line: &[u8]) -> String {
    api::hex(Sha256::digest(line))
}

fn lines(object: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    object.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

/// Encodes `events` as the lines that follow `last`, and advances `last` to the final one.
pub(super) fn encode_events(
    last: &mut ChainLink,
    events: impl IntoIterator<Item = AuditEvent>,
) -> Vec<u8> {
    let mut object = Vec::new();
    for event in events {
        let entry = AuditEntry { number: last.number + 1, event };
        let line = serde_json::to_vec(&ChainLine { entry, previous_hash: last.hash.clone() });
        let line = line.unwrap_or_default();
        *last = ChainLink { number: last.number + 1, hash: hash_line(&line) };
        object.extend(line);
        object.push(b'\n');
    }
    object
}

/// Returns an object's last link and its events, if it is not empty and continues the chain from
/// `last`.
pub(super) fn read_continuation(
    last: &ChainLink,
    object: &[u8],
) -> Option<(ChainLink, Vec<AuditEvent>)> {
    let mut last = last.clone();
    let mut events = Vec::new();
    for line in lines(object) {
        let ChainLine { entry, previous_hash } = serde_json::from_slice(line).ok()?;
        if (entry.number, previous_hash) != (last.number + 1, last.hash) {
            return None;
        }
        last = ChainLink { number: entry.number, hash: hash_line(line) };
        events.push(entry.event);
    }
    (!events.is_empty()).then_some((last, events))
}

/// Returns the start of an object, without the entries after `number`.
pub(super) fn truncate_after(number: u64, object: &[u8]) -> &[u8] {
    let is_before = |line: &&[u8]| {
        !serde_json::from_slice::<ChainLine>(line).is_ok_and(|line| line.entry.number > number)
    };
    let retained_lines = object.split_inclusive(|byte| *byte == b'\n').take_while(is_before);
    &object[..retained_lines.map(<[u8]>::len).sum()]
}

/// Reads objects from the newest to the oldest, and checks each line against the one after it.
pub(super) struct ChainVerifier {
    /// The number and hash of the next entry to verify. The hash is empty if it is unknown, as
    /// after a gap.
    pub(super) expected: ChainLink,
    pub(super) problems: Vec<String>,
}

impl ChainVerifier {
    /// Verifies the next object, and returns its entries, newest first.
    pub(super) fn verify_object(&mut self, key: &str, object: &[u8]) -> Vec<AuditEntry> {
        let mut entries = Vec::new();
        for line in lines(object).rev() {
            let number = self.expected.number;
            let Ok(ChainLine { entry, previous_hash }) = serde_json::from_slice(line) else {
                self.problems.push(format!("`{key}` has a line that is not a valid entry"));
                continue;
            };
            if !(1..=number).contains(&entry.number) {
                let entry_number = entry.number;
                self.problems.push(format!(
                    "`{key}` has an entry {entry_number} that does not belong there"
                ));
                continue;
            }

            self.skip_to(entry.number);
            if !self.expected.hash.is_empty() && self.expected.hash != hash_line(line) {
                self.problems
                    .push(format!("entry {number} in `{key}`, or one before it, was changed"));
            }
            self.expected = ChainLink { number: entry.number - 1, hash: previous_hash };
            entries.push(entry);
        }
        entries
    }

    /// Reports the entries after `number` as missing, and skips them.
    pub(super) fn skip_to(&mut self, number: u64) {
        let first = number + 1;
        let last = self.expected.number;
        if first <= last {
            self.problems.push(match first == last {
                true => format!("entry {first} is missing"),
                false => format!("entries {first} to {last} are missing"),
            });
            self.expected = ChainLink { number, hash: String::new() };
        }
    }
}

#[cfg(test)]
mod tests {
    use api::audit::{AuditActor, AuditOutcome};

    use super::*;

    fn test_events(targets: &str) -> Vec<AuditEvent> {
        let event = |target| AuditEvent {
            time_ms: 7,
            ..AuditEvent::new(
                AuditActor::unauthenticated("cli", "::1"),
                AuditOutcome::Changed,
                "stop",
                target,
                "a\nb",
            )
        };
        targets.split(' ').map(event).collect()
    }

    fn find_problems(head: &ChainLink, object: &[u8]) -> Vec<String> {
        let mut verifier = ChainVerifier { expected: head.clone(), problems: Vec::new() };
        verifier.verify_object("k", object);
        verifier.skip_to(0);
        verifier.problems
    }

    #[test]
    fn every_changed_byte_and_every_removed_moved_or_repeated_line_is_found() {
        let mut head = ChainLink::default();
        let object = encode_events(&mut head, test_events("a b c"));
        assert_eq!(find_problems(&head, &object), [""; 0]);
        assert_eq!(
            read_continuation(&ChainLink::default(), &object),
            Some((head.clone(), test_events("a b c")))
        );
        assert_eq!(read_continuation(&head, &object), None);

        for index in 0..object.len() {
            let mut corrupted = object.clone();
            corrupted[index] ^= 1;
            assert_ne!(find_problems(&head, &corrupted), [""; 0], "byte {index}");
        }

        let all_lines: Vec<&[u8]> = lines(&object).collect();
        for (order, expected) in [
            (&[0, 1][..], "entry 3 is missing"),
            (&[0, 2], "entry 2 is missing"),
            (&[1, 2], "entry 1 is missing"),
            (&[], "entries 1 to 3 are missing"),
            (&[1, 0, 2], "entry 2 is missing"),
            (&[0, 1, 1, 2], "`k` has an entry 2 that does not belong there"),
        ] {
            let object = Vec::from_iter(order.iter().map(|index| all_lines[*index])).join(&b'\n');
            assert_eq!(find_problems(&head, &object)[0], expected);
        }

        // An attacker who recomputes all hashes still cannot change the head.
        let forged = encode_events(&mut ChainLink::default(), test_events("x b c"));
        assert_eq!(
            find_problems(&head, &forged),
            ["entry 3 in `k`, or one before it, was changed"]
        );
    }
}
