//! Catches a simulation failure, and shrinks the step list to the steps needed to reproduce it.

use std::cell::RefCell;
use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use super::coverage::Coverage;
use super::plan::SimulationStep;
use super::world::World;

thread_local! {
    /// The location and message of a caught panic. `Some` only while a simulation runs on this
    /// thread.
    static CAUGHT: RefCell<Option<(String, String)>> = const { RefCell::new(None) };
}

/// A failed check, or a panic in the decision core.
pub struct SimulationFailure {
    location: String,
    message: String,
    /// How many steps had begun.
    steps_started: usize,
}

impl SimulationFailure {
    /// Returns a key shared by all failures of one check. The key omits names and numbers, which
    /// change when steps are removed.
    pub fn class(&self) -> String {
        let mut words = self.message.split(|it: char| it == '`' || it.is_ascii_digit());
        format!("{} {}", self.location, words.next().unwrap_or_default())
    }
}

impl fmt::Display for SimulationFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}: {}", self.location, self.message))
    }
}

pub fn run_steps(steps: &[SimulationStep]) -> Result<Coverage, SimulationFailure> {
    // `false`: do not record a transcript.
    let mut world = World::new(false);
    catch_failure(&mut world, steps).map(|()| world.coverage)
}

/// Runs the steps and returns a transcript: each step with the leader's reasons as comments,
/// followed by the failure.
pub fn run_with_transcript(steps: &[SimulationStep]) -> (String, Result<(), SimulationFailure>) {
    let mut world = World::new(true);
    let outcome = catch_failure(&mut world, steps);
    let summary = outcome.as_ref().map_or_else(ToString::to_string, |()| "no failure".into());
    let summary = summary.lines().map(|line| format!("# {line}"));
    (Vec::from_iter(world.transcript.into_iter().flatten().chain(summary)).join("\n"), outcome)
}

pub fn shrink(
    mut steps: Vec<SimulationStep>,
    failure: &SimulationFailure,
    attempts_left: u64,
) -> Vec<SimulationStep> {
    steps.truncate(failure.steps_started);
    let same_failure = |steps: &[SimulationStep]| {
        run_steps(steps).err().filter(|it| it.class() == failure.class())
    };
    minimize(steps, attempts_left, |steps| same_failure(steps).map(|it| it.steps_started))
}

/// Removes ever smaller chunks, starting from the end, as long as the list still fails.
/// `fails_after` returns how many items ran up to the failure, or `None` if the list passes.
fn minimize<T: Clone>(
    mut items: Vec<T>,
    mut attempts_left: u64,
    fails_after: impl Fn(&[T]) -> Option<usize>,
) -> Vec<T> {
    let mut chunk_size = items.len().div_ceil(2);
    loop {
        let previous_len = items.len();
        let mut end = items.len();
        while end > 0 && attempts_left > 0 {
            let start = end.saturating_sub(chunk_size);
            let mut candidate = [&items[..start], &items[end..]].concat();
            if let Some(failing_len) = fails_after(&candidate) {
                candidate.truncate(failing_len);
                items = candidate;
            }
            end = start.min(items.len());
            attempts_left -= 1;
        }

        if chunk_size <= 1 && items.len() == previous_len {
            return items;
        }
        chunk_size = chunk_size.min(items.len()).div_ceil(2);
    }
}

fn catch_failure(world: &mut World, steps: &[SimulationStep]) -> Result<(), SimulationFailure> {
    static HOOK: Once = Once::new();
    // Capture simulation panics silently, because shrinking causes hundreds of them. Panics in
    // other tests are still printed.
    HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let location = panic.location().map(ToString::to_string).unwrap_or_default();
            let message = panic.payload_as_str().unwrap_or_default().to_owned();
            CAUGHT.with_borrow_mut(|caught| match caught {
                Some(caught) => *caught = (location, message),
                None => previous_hook(panic),
            });
        }));
    });

    CAUGHT.set(Some(Default::default()));
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| world.run_steps(steps)));
    let (location, message) = CAUGHT.take().unwrap_or_default();
    outcome.map_err(|_| SimulationFailure { location, message, steps_started: world.steps_started })
}

#[test]
fn a_list_shrinks_to_the_items_that_make_it_fail() {
    let fails_after = |items: &[u32]| {
        let last = items.iter().position(|it| *it == 150)?;
        (items.contains(&3) && items.contains(&77)).then_some(last + 1)
    };
    assert_eq!(minimize((0..400).collect(), 100, fails_after), [3, 77, 150]);
    assert_eq!(minimize((0..400).collect(), 0, fails_after).len(), 400);
}
