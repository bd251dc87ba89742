//! Evaluates [JMESPath](https://jmespath.org/specification.html) expressions, with which SageMaker
//! selects the records to explain and finds features and scores in JSON.

use jmespath::ast::Ast;
use serde_json::Value;

/// SageMaker's limit. It also bounds the parser's recursion, and how much a result can grow.
const MAX_CHARS: usize = 64;
/// The library adds the step to an `i32` position, and panics if that overflows.
const MAX_SLICE_STEP: u32 = 1 << 30;
/// The functions that take an `&expression` argument.
const HIGHER_ORDER_FUNCTIONS: [&str; 4] = ["map", "max_by", "min_by", "sort_by"];

/// A parsed expression.
#[derive(Clone, Debug)]
pub(crate) struct Expression(jmespath::Expression<'static>);

impl Expression {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.chars().count() > MAX_CHARS {
            return Err(format!("it has more than {MAX_CHARS} characters"));
        }
        let expression = jmespath::compile(text).map_err(|error| error.reason.to_string())?;
        validate(expression.as_ast())?;
        Ok(Self(expression))
    }

    pub(crate) fn search(&self, value: &Value) -> Result<Value, String> {
        let result = self.0.search(value).map_err(|error| error.reason.to_string())?;
        serde_json::to_value(&*result).map_err(|error| error.to_string())
    }

    /// Returns whether this is the constant `false`.
    pub(crate) fn is_false(&self) -> bool {
        matches!(self.0.as_ast(), Ast::Literal { value, .. } if value.as_boolean() == Some(false))
    }
}

/// Refuses expressions that the library parses, but that would fail or crash on evaluation.
fn validate(node: &Ast) -> Result<(), String> {
    match node {
        // A reference that is passed around as a value can call itself and overflow the stack.
        Ast::Expref { .. } => Err("`&` is only for an argument such as max_by's".into()),
        Ast::Function { name, args, .. } => validate_call(name, args),
        Ast::Slice { step, .. } if !(1..=MAX_SLICE_STEP).contains(&step.unsigned_abs()) => Err(
            format!("a slice has the step {step}, expected 1 to {MAX_SLICE_STEP} or its negative"),
        ),
        Ast::And { lhs, rhs, .. }
        | Ast::Comparison { lhs, rhs, .. }
        | Ast::Condition { predicate: lhs, then: rhs, .. }
        | Ast::Or { lhs, rhs, .. }
        | Ast::Projection { lhs, rhs, .. }
        | Ast::Subexpr { lhs, rhs, .. } => {
            validate(lhs)?;
            validate(rhs)
        }
        Ast::Flatten { node, .. } | Ast::Not { node, .. } | Ast::ObjectValues { node, .. } => {
            validate(node)
        }
        Ast::MultiList { elements, .. } => elements.iter().try_for_each(validate),
        Ast::MultiHash { elements, .. } => elements.iter().try_for_each(|it| validate(&it.value)),
        Ast::Field { .. }
        | Ast::Identity { .. }
        | Ast::Index { .. }
        | Ast::Literal { .. }
        | Ast::Slice { .. } => Ok(()),
    }
}

fn validate_call(name: &str, arguments: &[Ast]) -> Result<(), String> {
    if jmespath::DEFAULT_RUNTIME.get_function(name).is_none() {
        return Err(format!("there is no function {name}()"));
    }
    arguments.iter().try_for_each(|argument| match argument {
        Ast::Expref { ast, .. } if HIGHER_ORDER_FUNCTIONS.contains(&name) => validate(ast),
        _ => validate(argument),
    })
}

#[cfg(test)]
mod tests {
    use learners::SeededRng;
    use serde_json::json;

    use super::*;

    fn search(text: &str, value: &Value) -> Result<Value, String> {
        Expression::parse(text)?.search(value)
    }

    #[test]
    fn evaluates_the_examples_of_sagemakers_guide() {
        let classes = json!({ "probabilities": [0.4, 0.1, 0.4], "labels": ["cat", "dog", "fish"] });
        for (text, record, expected) in [
            ("`true`", json!(null), json!(true)),
            ("[1]>`0.5`", json!([1, 0.6]), json!(true)),
            ("probability>`0.5`", json!({ "probability": 0.4 }), json!(false)),
            ("!contains(probabilities[:-1], max(probabilities))", classes.clone(), json!(false)),
            ("labels[?@ != 'dog'] | [::-1]", classes, json!(["fish", "cat"])),
            ("[0] == `1` && !missing", json!([1.0]), json!(true)),
            ("max_by(@, &p).c", json!([{ "p": 1, "c": "a" }, { "p": 2, "c": "b" }]), json!("b")),
            ("rows[*].scores[]", json!({ "rows": [{ "scores": [1, 2] }, {}] }), json!([1, 2])),
        ] {
            assert_eq!(search(text, &record), Ok(expected), "{text}");
        }

        for invalid in ["", "a >", "[1] > 0.5", "`true", "[::0]", "a b", "largest(a)"] {
            assert!(Expression::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn expressions_that_would_crash_the_library_are_refused() {
        let deep_nesting = "(".repeat(100_000);
        for (text, expected) in [
            (deep_nesting.as_str(), "more than 64 characters"),
            ("[1::2147483647]", "the step 2147483647"),
            ("map(&[1::2147483647], @)", "the step 2147483647"),
            ("[&map([0], [@])] | map([0], [@])", "`&` is only for"),
            ("to_array(&map([0], [@])) | map([0], [@])", "`&` is only for"),
        ] {
            let error = Expression::parse(text).expect_err("refused");
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn random_expressions_never_panic_and_parentheses_change_nothing() {
        let words: Vec<&str> =
            "a b . [ ] [] [? * : -1 0 2 @ ! && || | < == `1` 'é' ( ) , { } & max( sort_by( é"
                .split(' ')
                .collect();
        let record = json!({ "a": [3, [1, 2], { "b": "x" }], "b": { "a": [2.5, 1] } });
        let mut rng = SeededRng::new(1, "expressions", &[]);
        let mut valid_count = 0;

        for _ in 0..50_000 {
            let length = 1 + rng.below(7);
            let text: String =
                (0..length).map(|_| words[rng.below(words.len() as u64) as usize]).collect();
            if let Ok(result) = search(&text, &record) {
                valid_count += 1;
                assert_eq!(search(&format!("({text})"), &record), Ok(result), "{text}");
            }
        }
        assert!(valid_count > 1000, "{valid_count}");
    }
}
