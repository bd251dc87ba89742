//! Checks whether a single register's history is linearizable, using the Wing and Gong search with
//! memoized states.

use std::collections::HashSet;

/// An operation, with its result if that is known.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Read(Option<u64>),
    Put(u64),
    /// Succeeds if the register is empty.
    Create(u64, Option<bool>),
    /// Succeeds if the register holds a value.
    Delete(Option<bool>),
}

/// An operation with its start and finish times on a shared logical clock. A call without a
/// response finishes at `u64::MAX`: it may take effect at any later time, or never.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub started_at: u64,
    pub finished_at: u64,
    pub operation: Operation,
}

/// Returns the register's value after `operation`, or `None` if the operation's result is
/// impossible given `value`.
fn apply_operation(value: Option<u64>, operation: Operation) -> Option<Option<u64>> {
    match operation {
        Operation::Read(observed) => (observed == value).then_some(value),
        Operation::Put(new_value) => Some(Some(new_value)),
        Operation::Create(new_value, succeeded) => succeeded
            .is_none_or(|succeeded| succeeded == value.is_none())
            .then_some(value.or(Some(new_value))),
        Operation::Delete(succeeded) => {
            succeeded.is_none_or(|succeeded| succeeded == value.is_some()).then_some(None)
        }
    }
}

/// Searches for a valid order of `calls`. If there is none, returns the latest call at which the
/// search got stuck.
pub fn check_linearizable(calls: &[Call]) -> Result<(), Call> {
    // A state is (which calls are already ordered, the register's value).
    let initial_state = (vec![false; calls.len()], None);
    let mut stack = vec![initial_state];
    let mut visited = HashSet::new();
    let mut furthest_call: Option<Call> = None;

    while let Some((linearized, value)) = stack.pop() {
        let remaining_calls = || calls.iter().enumerate().filter(|(index, _)| !linearized[*index]);
        let first_to_finish =
            remaining_calls().map(|(_, call)| *call).min_by_key(|call| call.finished_at);
        let Some(first_to_finish) = first_to_finish.filter(|call| call.finished_at < u64::MAX)
        else {
            return Ok(());
        };
        furthest_call = furthest_call
            .filter(|call| call.finished_at > first_to_finish.finished_at)
            .or(Some(first_to_finish));

        let mut candidates: Vec<_> = remaining_calls()
            .filter(|(_, call)| call.started_at < first_to_finish.finished_at)
            .collect();
        // Push the earliest-finishing call last, so that it is tried first.
        candidates.sort_by_key(|(_, call)| std::cmp::Reverse(call.finished_at));
        for (index, call) in candidates {
            let Some(value) = apply_operation(value, call.operation) else { continue };
            let mut next_state = (linearized.clone(), value);
            next_state.0[index] = true;
            if visited.insert(next_state.clone()) {
                stack.push(next_state);
            }
        }
    }

    furthest_call.map_or(Ok(()), Err)
}

#[test]
fn stale_reads_and_lost_or_duplicated_writes_are_detected() {
    use Operation::{Create, Delete, Put, Read};
    const NEVER: u64 = u64::MAX;
    let is_linearizable = |calls: &[(u64, u64, Operation)]| {
        let to_call = |&(started_at, finished_at, operation): &(u64, u64, Operation)| Call {
            started_at,
            finished_at,
            operation,
        };
        check_linearizable(&calls.iter().map(to_call).collect::<Vec<_>>()).is_ok()
    };

    assert!(is_linearizable(&[(0, 5, Put(1)), (1, 2, Read(None)), (3, 4, Read(Some(1)))]));
    assert!(!is_linearizable(&[(0, 5, Put(1)), (1, 2, Read(Some(1))), (3, 4, Read(None))]));
    assert!(!is_linearizable(&[(0, 1, Put(1)), (2, 3, Put(2)), (4, 5, Read(Some(1)))]));
    assert!(is_linearizable(&[(0, NEVER, Put(1)), (2, 3, Put(2)), (4, 5, Read(Some(1)))]));
    assert!(!is_linearizable(&[(0, 3, Create(1, Some(true))), (1, 2, Create(2, Some(true)))]));

    let put_applied_twice = [(0, NEVER, Put(1)), (1, 2, Delete(Some(true))), (3, 4, Read(Some(1)))];
    assert!(is_linearizable(&put_applied_twice[..2]) && !is_linearizable(&put_applied_twice));
}
