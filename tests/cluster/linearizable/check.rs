//! Decides whether a history of one register is linearizable: the search of Wing and Gong, which visits no state twice.

use std::collections::HashSet;

/// An operation, with its result if that is known.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Read(Option<u64>),
    Put(u64),
    /// Succeeds if the register is empty.
    Create(u64, Option<bool>),
    /// Succeeds if it is not.
    Delete(Option<bool>),
}

/// The times are those of one counter. A call without an answer ends at `u64::MAX`: it may take effect at any later time, or never.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub began: u64,
    pub ended: u64,
    pub operation: Operation,
}

/// The value after an operation. `None`: its result is impossible with this value.
fn after(value: Option<u64>, operation: Operation) -> Option<Option<u64>> {
    match operation {
        Operation::Read(found) => (found == value).then_some(value),
        Operation::Put(new) => Some(Some(new)),
        Operation::Create(new, done) => {
            done.is_none_or(|done| done == value.is_none()).then_some(value.or(Some(new)))
        }
        Operation::Delete(done) => done.is_none_or(|done| done == value.is_some()).then_some(None),
    }
}

/// The error is the call that no order gets past.
pub fn check(calls: &[Call]) -> Result<(), Call> {
    let first = (vec![false; calls.len()], None);
    let (mut open, mut seen) = (vec![first], HashSet::new());
    let mut furthest: Option<Call> = None;
    while let Some((done, value)) = open.pop() {
        let left = || calls.iter().enumerate().filter(|(at, _)| !done[*at]);
        let due = left().map(|(_, call)| *call).min_by_key(|call| call.ended);
        let Some(due) = due.filter(|call| call.ended < u64::MAX) else { return Ok(()) };
        furthest = furthest.filter(|call| call.ended > due.ended).or(Some(due));
        let mut possible: Vec<_> = left().filter(|(_, call)| call.began < due.ended).collect();
        // The one that ends first is tried first.
        possible.sort_by_key(|(_, call)| std::cmp::Reverse(call.ended));
        for (at, call) in possible {
            let Some(value) = after(value, call.operation) else { continue };
            let mut next = (done.clone(), value);
            next.0[at] = true;
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }
    }
    furthest.map_or(Ok(()), Err)
}

#[test]
fn outdated_reads_and_lost_or_repeated_writes_are_found() {
    use Operation::{Create, Delete, Put, Read};
    const NEVER: u64 = u64::MAX;
    let is_fine = |calls: &[(u64, u64, Operation)]| {
        let call =
            |&(began, ended, operation): &(u64, u64, Operation)| Call { began, ended, operation };
        check(&calls.iter().map(call).collect::<Vec<_>>()).is_ok()
    };
    assert!(is_fine(&[(0, 5, Put(1)), (1, 2, Read(None)), (3, 4, Read(Some(1)))]));
    assert!(!is_fine(&[(0, 5, Put(1)), (1, 2, Read(Some(1))), (3, 4, Read(None))]));
    assert!(!is_fine(&[(0, 1, Put(1)), (2, 3, Put(2)), (4, 5, Read(Some(1)))]));
    assert!(is_fine(&[(0, NEVER, Put(1)), (2, 3, Put(2)), (4, 5, Read(Some(1)))]));
    assert!(!is_fine(&[(0, 3, Create(1, Some(true))), (1, 2, Create(2, Some(true)))]));
    let twice = [(0, NEVER, Put(1)), (1, 2, Delete(Some(true))), (3, 4, Read(Some(1)))];
    assert!(is_fine(&twice[..2]) && !is_fine(&twice));
}
