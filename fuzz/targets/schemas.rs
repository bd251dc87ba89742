//! Fuzzes JSON schemas and their patterns. Output that follows the grammar must satisfy the schema.

#![no_main]

use std::sync::{Arc, LazyLock};

use grammar::{Grammar, Matcher, OutputShape, Vocabulary, satisfies_schema};

/// The characters to generate from. Those that end a JSON value come first.
const ALPHABET: &str = "\"}],:{[10-.9truefalsn@/TZAé\\bcdghijkmopqvwxyz2345678_ ";

cohort_fuzz::fuzz!(fuzz_input);

/// The first line is a schema, and the second is a JSON value.
fn fuzz_input(bytes: &[u8]) {
    static MOCK_VOCABULARY: LazyLock<Arc<Vocabulary>> =
        LazyLock::new(|| Arc::new(Vocabulary::new(&[vec![b'a']])));
    let Some((schema, value)) = cohort_fuzz::split_first_line(bytes) else { return };
    satisfies_schema(schema, value);
    let shape = [OutputShape::Schema, OutputShape::UnorderedSchema][bytes.len() % 2](schema.into());
    let Ok(grammar) = Grammar::new(&shape) else { return };
    let mut matcher = Matcher::new(&grammar, MOCK_VOCABULARY.clone());
    let mut output = String::new();
    // The value's bytes choose the first characters.
    for offset in value.bytes().take(20).chain([0; 40]) {
        let candidates = ALPHABET.chars().cycle().skip(offset.into()).take(ALPHABET.len());
        let Some(next) = candidates.map(String::from).find(|text| matcher.try_advance_text(text))
        else {
            break;
        };
        output += &next;
    }
    // The grammar divides exactly, but the validator parses a float, which keeps 15 digits.
    let is_rounded = schema.contains("multipleOf")
        && output.split(|c| !matches!(c, '0'..='9' | '.')).any(|number| number.len() > 15);
    // A grammar cannot keep arbitrary keys unique, but the validator rejects duplicates.
    let has_duplicate_keys = || {
        serde_json::from_str::<serde_json::Value>(&output).is_ok()
            && !satisfies_schema("true", &output)
    };
    assert!(
        !matcher.may_end()
            || is_rounded
            || has_duplicate_keys()
            || satisfies_schema(schema, &output),
        "{output}"
    );
}
