//! Tests for constrained decoding. The test vocabulary has every single byte, a few longer tokens
//! and an end token.

use std::sync::{Arc, LazyLock};

use serde_json::Value;

use crate::{Grammar, Matcher, OutputShape, Vocabulary, satisfies_schema};

const END_TOKEN: u32 = 256;
static TOKENS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let extra_tokens = ["", "\":", "\"}", "\",", "]}", "true", "true", "null", "é", "\n  "];
    (0..=u8::MAX).map(|byte| vec![byte]).chain(extra_tokens.map(Vec::from)).collect()
});
static VOCABULARY: LazyLock<Arc<Vocabulary>> = LazyLock::new(|| Arc::new(Vocabulary::new(&TOKENS)));

fn compile_schema(text: &str) -> Grammar {
    Grammar::new(&OutputShape::Schema(text.into())).expect(text)
}

fn accepts(grammar: &Grammar, text: &str) -> bool {
    let mut matcher = Matcher::new(grammar, VOCABULARY.clone());
    text.bytes().all(|byte| matcher.advance(byte.into()).is_ok()) && matcher.may_end()
}

#[test]
fn grammar_accepts_valid_values_and_rejects_invalid_ones() {
    // (schema, accepted values, rejected values)
    let cases: &[(&str, &[&str], &[&str])] = &[
        (
            r#"{"properties": {"z": {"type": "null"}, "a": {}, "m": true}, "required": ["a"]}"#,
            &[r#"{"z":null, "a": [1e5, {}]}"#, "{\n  \"a\": 1,\n  \"m\": 2\n}"],
            &[r#"{"a":1,"z":null}"#, "{}", r#"{"a":1,"b":1}"#, r#"{"a":1,}"#, "{\n\n\"a\":1}"],
        ),
        (
            r#"{"properties": {"a": {"const": 1.0}}, "additionalProperties": {"type": "string"}}"#,
            &[r#"{"a":1,"b":"","aa":""}"#, r#"{"b":""}"#],
            &[r#"{"a":""}"#, r#"{"\u0061":""}"#, r#"{"b":1}"#],
        ),
        (
            r#"{"prefixItems": [{"type": "boolean"}], "items": {"enum": [1, 12, "a"], "type": "integer"},
                "minItems": 2, "maxItems": 3}"#,
            &["[true,1]", "[false, 12, 1]"],
            &["[true]", "[1,1]", r#"[true,"a"]"#, "[true,1,1,1]"],
        ),
        (
            r#"{"minLength": 2, "maxLength": 2}"#,
            &[r#""é\n""#, r#""\ud83d\ude00\u00e9""#],
            &[r#""é""#, r#""\ud83da""#, "\"a\n\""],
        ),
        (r#"{"pattern": "^[^\"]\\d$|x"}"#, &[r#""\\1""#, r#""axb""#], &[r#""\"1""#, r#""a١""#]),
        (r#"{"pattern": "^(?!\\.)(?!.*\\.\\.)[a.]+$"}"#, &[r#""a.a.""#], &[r#"".a""#, r#""a..""#]),
        (r#"{"pattern": "^(ab|a(b))$"}"#, &[r#""ab""#], &[r#""abb""#]),
        (r#"{"format": "date"}"#, &[r#""2000-02-29""#], &[r#""1900-02-29""#, r#""2001-04-31""#]),
        (r#"{"exclusiveMaximum": 1}"#, &["0.999"], &["1", "0.99999999999999999999", "1e-1"]),
        (r#"{"multipleOf": 0.25, "minimum": -1}"#, &["-0.75", "3"], &["0.30", "-1.25", "1."]),
        (
            r##"{"properties": {"next": {"$ref": "#", "nullable": true}}, "required": ["next"]}"##,
            &[r#"{"next":{"next":null}}"#],
            &[r#"{"next":{}}"#],
        ),
        (
            r#"{"allOf": [{"properties": {"a": {"minimum": 2}}}, {"properties": {"a": {"maximum": 3}, "b": false}}]}"#,
            &[r#"{"a":2.5}"#],
            &[r#"{"a":4}"#, r#"{"b":2}"#],
        ),
        (
            r#"{"type": "object", "required": ["is"], "oneOf": [{"properties": {"is": {"const": "cat"}}},
                {"properties": {"is": {"const": "dog"}, "barks": {}}}]}"#,
            &[r#"{"is":"dog","barks":1}"#],
            &[r#"{"is":"cat","barks":1}"#],
        ),
    ];

    for (schema, valid_values, invalid_values) in cases {
        let grammar = compile_schema(schema);
        valid_values
            .iter()
            .for_each(|value| assert!(accepts(&grammar, value), "{schema} refuses {value}"));
        valid_values.iter().for_each(|value| {
            assert!(satisfies_schema(schema, value), "{value} does not meet {schema}")
        });
        invalid_values
            .iter()
            .for_each(|value| assert!(!accepts(&grammar, value), "{schema} accepts {value}"));
    }
}

#[test]
fn bounds_agree_with_arithmetic() {
    let points = [
        -100.0, -10.5, -10.0, -9.99, -1.0, -0.05, 0.0, 0.05, 0.5, 1.0, 9.0, 10.0, 10.05, 19.5,
        100.0,
    ];
    let keywords = [
        ("minimum", f64::ge as fn(&f64, &f64) -> bool),
        ("maximum", f64::le),
        ("exclusiveMinimum", f64::gt),
        ("exclusiveMaximum", f64::lt),
    ];

    for (keyword, compare) in keywords {
        for (bound, json_type) in points.iter().flat_map(|it| [(it, "number"), (it, "integer")]) {
            let schema = format!(r#"{{"type": "{json_type}", "{keyword}": {bound}}}"#);
            let grammar = compile_schema(&schema);
            for point in &points {
                let is_valid =
                    compare(point, bound) && (json_type == "number" || point.fract() == 0.0);
                assert_eq!(
                    accepts(&grammar, &point.to_string()),
                    is_valid,
                    "{point} {keyword} {bound}"
                );
                assert_eq!(
                    satisfies_schema(&schema, &format!("{point:e}")),
                    is_valid,
                    "{point:e} {schema}"
                );
                let accepts_padded = accepts(&grammar, &format!("{point:.3}"));
                assert_eq!(
                    accepts_padded,
                    is_valid && json_type == "number",
                    "{point:.3} {keyword} {bound}"
                );
            }
        }
    }
}

#[test]
fn many_patterns_on_one_string_compile_with_bounded_work() {
    let letters = 'a'..='l';
    let subschemas: Vec<_> =
        letters.clone().map(|it| format!(r#"{{"pattern": "{it}"}}"#)).collect();
    let lookaheads: String = letters.map(|it| format!("(?=.*{it})")).collect();
    for text in [
        format!(r#"{{"allOf": [{}]}}"#, subschemas.join(",")),
        format!(r#"{{"pattern": "^{lookaheads}"}}"#),
    ] {
        let grammar = compile_schema(&text);
        assert!(accepts(&grammar, r#""lkjihg-fedcba""#) && !accepts(&grammar, r#""abcdefghijk""#));
    }

    let subschemas = (20..80).map(|n| format!(r#"{{"pattern": "a.{{{n}}}$", "maxLength": 50}}"#));
    let lookaheads: String = (20..80).map(|n| format!("(?=.*a.{{{n}}}$)")).collect();
    for text in [
        format!(r#"{{"allOf": [{}]}}"#, Vec::from_iter(subschemas).join(",")),
        format!(r#"{{"pattern": "^{lookaheads}", "maxLength": 50}}"#),
    ] {
        assert!(Grammar::new(&OutputShape::Schema(text)).is_err());
    }
}

#[test]
fn schema_errors_report_location_and_cause() {
    let exponential_subschemas = vec![r#"{"anyOf": [{}, {}, {}, {}]}"#; 40].join(",");
    for (schema, expected) in [
        ("{", "not valid JSON"),
        (r#"{"type": "string", "type": "null"}"#, "`type` appears twice"),
        (r#"{"items": {"uniqueItems": true}}"#, "at `#/items`: `uniqueItems` is not supported"),
        (r#"{"maxlength": 1}"#, "`maxlength` is not supported"),
        (r#"{"type": "str"}"#, "`type` is `str`, expected string"),
        (r#"{"format": "jwt"}"#, "`format` is `jwt`"),
        (r#"{"pattern": "(a)\\1"}"#, r"`\1` is not supported"),
        (r#"{"$ref": "other.json"}"#, "expected a pointer"),
        (r##"{"anyOf": [{"$ref": "#"}]}"##, "form a cycle"),
        (r#"{"oneOf": [{"type": "integer"}, {"minimum": 2}]}"#, "alternatives 0 and 1"),
        (
            r#"{"properties": {"a": {"type": "integer", "minimum": 1.2, "maximum": 1.8}}, "required": ["a"]}"#,
            "cannot be satisfied at `#/properties/a`",
        ),
        (r#"{"pattern": "^a{3}$", "maxLength": 2}"#, "cannot be satisfied at `#`"),
        (r##"{"items": {"$ref": "#"}, "minItems": 1}"##, "more than 20 levels"),
        (&format!(r#"{{"allOf": [{exponential_subschemas}]}}"#), "too complex"),
    ] {
        let error =
            Grammar::new(&OutputShape::Schema(schema.into())).expect_err(schema).to_string();
        assert!(error.contains(expected), "{error}");
    }

    let validate = |texts: [&str; 3]| {
        Grammar::validate_each(&texts.map(|text| OutputShape::Schema(text.into())))
    };
    let errors = validate(["{}", r#"{"not": {}}"#, "{}"]).unwrap();
    assert_eq!(Vec::from_iter(errors.iter().map(Option::is_some)), [false, true, false]);
    assert!(
        validate(["{}", &format!(r#"{{"allOf": [{exponential_subschemas}]}}"#), "{}"]).is_err()
    );
}

#[test]
fn validation_accepts_any_json_encoding_of_a_value() {
    // (schema, valid values, invalid values)
    let cases: &[(&str, &[&str], &[&str])] = &[
        (
            r#"{"properties": {"z": {"type": "null"}, "a": {"type": "integer"}}, "required": ["a"]}"#,
            &["{ \"a\" : 1.0,\n\n\"z\":null, \"more\": 1}", r#"{"\u0061": 1e30}"#, "5"],
            &["{}", r#"{"a": 1.5}"#, r#"{"a": 1, "z": 0}"#, r#"{"a": 1, "a": 2}"#, "{"],
        ),
        (
            r#"{"additionalProperties": {"enum": ["ß", {"a": 1, "b": 2}]}, "propertyNames": {"maxLength": 1}}"#,
            &[r#"{"é": "\u00df", "x": {"b": 2, "a": 1}}"#],
            &[r#"{"x": "s"}"#, r#"{"xx": "ß"}"#],
        ),
        (
            r#"{"prefixItems": [{"const": 1}], "items": false, "minItems": 1}"#,
            &["[1]"],
            &["[]", "[1,1]"],
        ),
        (r#"{"multipleOf": 0.05}"#, &["-1.15", "3e2", "0"], &["0.01", "0.051"]),
        (r#"{"pattern": "^é\\d$"}"#, &[r#""\u00e91""#], &[r#""é12""#]),
        (
            r#"{"oneOf": [{"type": "integer"}, {"type": "string"}], "nullable": true}"#,
            &["1", "null"],
            &["[]"],
        ),
        (r#"{"format": "uri"}"#, &[r#""mailto:a@b.c""#, r#""file:///a""#], &[r#""a b""#]),
        (r#"{"format": "date-time"}"#, &[r#""0999-12-31t23:59:60z""#], &[r#""tomorrow""#]),
        (r#"{"format": "ipv6"}"#, &[r#""::ffff:1.2.3.4""#, r#""a::1""#], &[r#""a:1""#]),
        (r#"{"format": "duration"}"#, &[r#""P1DT0.5S""#], &[r#""1 day""#]),
        (r#"{"format": "email"}"#, &[r#""o'hara@b.c""#], &[r#""o""#]),
        (r#"{"format": "hostname"}"#, &[r#""xn--a.b""#], &[r#""-a""#]),
        (r##"{"anyOf": [{"$ref": "#"}, {"$ref": "#"}]}"##, &[], &["1"]),
    ];

    for (schema, valid_values, invalid_values) in cases {
        valid_values
            .iter()
            .for_each(|value| assert!(satisfies_schema(schema, value), "{schema} refuses {value}"));
        invalid_values.iter().for_each(|value| {
            assert!(!satisfies_schema(schema, value), "{schema} accepts {value}")
        });
    }
}

#[test]
fn unordered_properties_come_once_each_in_any_order() {
    let schema = r#"{"properties": {"a": {"const": 1}, "b": {"const": 1}, "c": {"const": 1}, "d": false}, "required": ["b"]}"#;
    let grammar = Grammar::new(&OutputShape::UnorderedSchema(schema.into())).unwrap();

    // Try every sequence of up to four properties. Each base-5 digit picks one of the four names,
    // or none.
    for number in 0..625 {
        let digits = [1, 5, 25, 125].map(|unit| number / unit % 5);
        let members = digits.iter().filter_map(|index| ["a", "b", "c", "d"].get(*index));
        let members: Vec<_> = members.map(|name| format!("\"{name}\": 1")).collect();
        let object = format!("{{{}}}", members.join(", "));
        assert_eq!(accepts(&grammar, &object), satisfies_schema(schema, &object), "{object}");
    }
}

#[test]
fn free_text_ends_at_the_first_trigger() {
    let parts =
        vec![OutputShape::TextThrough("<<a".into()), OutputShape::Whitespace, OutputShape::Object];
    let grammar = Grammar::new(&OutputShape::Sequence(parts)).unwrap();
    for (text, is_valid) in [
        ("x <<", false),
        ("<<<a\n\n{\"b\": \"<<a\"}", true),
        ("<<a", false),
        ("<<a <<a{}", false),
        ("<<a{}x", false),
    ] {
        assert_eq!(accepts(&grammar, text), is_valid, "{text}");
    }

    // A token with no text is allowed only in free text. It may come in the middle of the trigger,
    // the delimiter `<<a` that ends the free text.
    let mut matcher = Matcher::new(&grammar, VOCABULARY.clone());
    let tokens = [b'<'.into(), END_TOKEN, b'<'.into(), b'a'.into(), END_TOKEN];
    assert_eq!(tokens.map(|token| matcher.advance(token).is_ok()), [true, true, true, true, false]);
    assert_eq!(["{x", "{", "}"].map(|text| matcher.try_advance_text(text)), [false, true, true]);
    assert!(matcher.must_end());
}

#[test]
fn multiple_of_is_exact_beyond_float_precision() {
    let grammar = compile_schema(r#"{"multipleOf": 2.25}"#);
    assert!(accepts(&grammar, "52311111111111111111.00"));
    assert!(!accepts(&grammar, "52311111111111111112.00"));
}

#[test]
fn only_undeclared_keys_can_repeat() {
    let grammar = compile_schema(r#"{"properties": {"a": {}}, "additionalProperties": true}"#);
    assert!(!accepts(&grammar, r#"{"a":1,"a":2}"#));
    assert!(accepts(&grammar, r#"{"b":1,"b":2}"#));
}

#[test]
fn sampling_allowed_tokens_always_produces_valid_output() {
    let schema = r#"{"properties": {"code": {"pattern": "^(ab|é)+$", "minLength": 3, "maxLength": 5}, "free": {"maxLength": 4},
            "marks": {"items": {"type": "integer", "multipleOf": 7, "minimum": 10, "maximum": 99}, "maxItems": 3},
            "done": {"type": "boolean"}}, "required": ["code", "marks"]}"#;
    let grammar = compile_schema(schema);

    let mut rng_state = 1u64;
    for _ in 0..50 {
        let mut matcher = Matcher::new(&grammar, VOCABULARY.clone());
        let mut text = Vec::new();
        loop {
            // A model can have more logits than its tokenizer has tokens.
            let mut logits = vec![0.0; TOKENS.len() + 70];
            matcher.mask_logits(&mut logits, &[END_TOKEN]).unwrap();
            let allowed_tokens: Vec<u32> =
                (0..).zip(logits).filter(|it| it.1 == 0.0).map(|it| it.0).collect();
            assert_eq!(
                (matcher.must_end(), matcher.may_end()),
                (allowed_tokens == [END_TOKEN], allowed_tokens.contains(&END_TOKEN))
            );

            // A linear congruential generator.
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let token = allowed_tokens[(rng_state >> 33) as usize % allowed_tokens.len()];
            if token == END_TOKEN {
                break;
            }
            matcher.advance(token).unwrap();
            text.extend(&TOKENS[token as usize]);
        }

        let output: Value = serde_json::from_slice(&text).unwrap();
        assert!(satisfies_schema(schema, &output.to_string()), "{output}");
        let length = |key: &str| output[key].as_str().unwrap_or_default().chars().count();
        assert!((3..=5).contains(&length("code")) && length("free") <= 4, "{output}");
        let is_valid_mark = |mark: &Value| (14..99).step_by(7).any(|it| *mark == it);
        assert!(output["marks"].as_array().unwrap().iter().all(is_valid_mark), "{output}");
    }
}
