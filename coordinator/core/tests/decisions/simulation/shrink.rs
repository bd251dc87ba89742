//! Catches a simulation failure, and shrinks the step list to the steps needed to reproduce it.

use std::cell::RefCell;
use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use super::plan::Step;
use super::reach::Reach;
use super::world::World;

thread_local! {
    /// The location and message of a caught panic. `Some` only while a simulation runs on this
    /// thread.
    static CAUGHT: RefCell<Option<(String, String)>> = const { RefCell::new(None) };
}

/// A failed check, or a panic in the decision core.
pub struct Failure {
    place: String,
    message: String,
    /// How many steps had begun.
    steps: usize,
}

impl Failure {
    /// Returns a key shared by all failures of one check. The key omits names and numbers, which
    /// change when steps are removed.
    pub fn class(&self) -> String {
        let mut words = self.message.split(|it: char| it == '`' || it.is_ascii_digit());
        format!("{} {}", self.place, words.next().unwrap_or_default())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}: {}", self.place, self.message))
    }
}

pub fn attempt(steps: &[Step]) -> Result<Reach, Failure> {
    let mut world = World::new(false);
    catch(&mut world, steps).map(|()| world.reach)
}

/// Runs the steps and returns a transcript: each step with the leader's reasons as comments,
/// followed by the failure.
pub fn tell(steps: &[Step]) -> (String, Result<(), Failure>) {
    let mut world = World::new(true);
    let outcome = catch(&mut world, steps);
    let end = outcome.as_ref().map_or_else(ToString::to_string, |()| "no failure".into());
    let end = end.lines().map(|line| format!("# {line}"));
    (Vec::from_iter(world.story.into_iter().flatten().chain(end)).join("\n"), outcome)
}

pub fn shrink(mut steps: Vec<Step>, failure: &Failure, tries: u64) -> Vec<Step> {
    steps.truncate(failure.steps);
    let same = |steps: &[Step]| attempt(steps).err().filter(|it| it.class() == failure.class());
    minimize(steps, tries, |steps| same(steps).map(|it| it.steps))
}

/// Removes ever smaller chunks, starting from the end. `fails_after` returns the number of items
/// after which a list fails, or `None` if it passes.
fn minimize<T: Clone>(
    mut items: Vec<T>,
    mut tries: u64,
    fails: impl Fn(&[T]) -> Option<usize>,
) -> Vec<T> {
    let mut size = items.len().div_ceil(2);
    loop {
        let (before, mut end) = (items.len(), items.len());
        while end > 0 && tries > 0 {
            let start = end.saturating_sub(size);
            let mut fewer = [&items[..start], &items[end..]].concat();
            if let Some(needed) = fails(&fewer) {
                fewer.truncate(needed);
                items = fewer;
            }
            (end, tries) = (start.min(items.len()), tries - 1);
        }

        if size <= 1 && items.len() == before {
            return items;
        }
        size = size.min(items.len()).div_ceil(2);
    }
}

fn catch(world: &mut World, steps: &[Step]) -> Result<(), Failure> {
    static HOOK: Once = Once::new();
    // Shrinking would print hundreds of panics. Panics in other tests are still printed.
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            let place = panic.location().map(ToString::to_string).unwrap_or_default();
            let message = panic.payload_as_str().unwrap_or_default().to_owned();
            CAUGHT.with_borrow_mut(|caught| match caught {
                Some(caught) => *caught = (place, message),
                None => usual(panic),
            });
        }));
    });

    CAUGHT.set(Some(Default::default()));
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| world.play(steps)));
    let (place, message) = CAUGHT.take().unwrap_or_default();
    outcome.map_err(|_| Failure { place, message, steps: world.steps })
}

#[test]
fn a_list_shrinks_to_the_items_that_make_it_fail() {
    let fails = |items: &[u32]| {
        let last = items.iter().position(|it| *it == 150)?;
        (items.contains(&3) && items.contains(&77)).then_some(last + 1)
    };
    assert_eq!(minimize((0..400).collect(), 100, fails), [3, 77, 150]);
    assert_eq!(minimize((0..400).collect(), 0, fails).len(), 400);
}
