//! Fuzzes the JMESPath expressions of explainers. The input is an expression, and then a JSON record.

#![no_main]

#[path = "../../serve/src/explain"]
mod explain {
    pub mod jmespath;
}

use explain::jmespath::Expression;

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    let Some((text, record)) = cohort_fuzz::split_first_line(bytes) else { return };
    let Ok(expression) = Expression::parse(text) else { return };
    let record = serde_json::from_str(record).unwrap_or_default();

    let result = expression.search(&record);
    assert!(!expression.is_false() || result == Ok(false.into()));
    // The parentheses can make the expression too long.
    if let Ok(enclosed) = Expression::parse(&format!("({text})")) {
        assert_eq!(enclosed.search(&record), result);
    }
}
