//! JSON schemas with their patterns. An answer that follows the grammar must meet the schema.

#![no_main]

use std::sync::{Arc, LazyLock};

use grammar::{Grammar, Matcher, Shape, Vocabulary, meets};

/// Those that end a value come first.
const LETTERS: &str = "\"}],:{[10-.9truefalsn@/TZAé\\bcdghijkmopqvwxyz2345678_ ";

cohort_fuzz::fuzz!(read);

/// A schema, and in the second line a value.
fn read(bytes: &[u8]) {
    static NO_TOKENS: LazyLock<Arc<Vocabulary>> =
        LazyLock::new(|| Arc::new(Vocabulary::new(&[vec![b'a']])));
    let Some((schema, value)) = cohort_fuzz::first_line(bytes) else { return };
    meets(schema, value);
    let shape = [Shape::Schema, Shape::Unordered][bytes.len() % 2](schema.into());
    let Ok(grammar) = Grammar::new(&shape) else { return };
    let (mut matcher, mut answer) = (Matcher::new(&grammar, NO_TOKENS.clone()), String::new());
    // The value chooses the first letters.
    for first in value.bytes().take(20).chain([0; 40]) {
        let letters = LETTERS.chars().cycle().skip(first.into()).take(LETTERS.len());
        let Some(next) = letters.map(String::from).find(|it| matcher.skip(it)) else { break };
        answer += &next;
    }
    // The grammar divides exactly, but `meets` reads a float, which keeps 15 digits.
    let is_rounded = schema.contains("multipleOf")
        && answer.split(|it| !matches!(it, '0'..='9' | '.')).any(|number| number.len() > 15);
    // No grammar can keep free keys apart, and `meets` refuses one that is repeated.
    let repeats =
        || serde_json::from_str::<serde_json::Value>(&answer).is_ok() && !meets("true", &answer);
    assert!(!matcher.may_end() || is_rounded || repeats() || meets(schema, &answer), "{answer}");
}
