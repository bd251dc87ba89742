//! Answers in each format.

use crate::{Field, Refusal, Request};

fn answer(accept: &str, classes: [&str; 2], score: f32) -> Result<Vec<u8>, Refusal> {
    let classes = classes.map(String::from);
    let fields = [
        ("score", Field::Vectors(&[score, 1., 2., 3.], 2)),
        ("label", Field::Classes(&[1, 0], &classes)),
    ];
    Request::new("", accept, b"").answer("all", &fields).map(|answer| answer.body)
}

#[test]
fn the_caller_chooses_the_format() {
    let json = r#"{"all":[{"score":[0.1,1.0],"label":7},{"score":[2.0,3.0],"label":0}]}"#;
    let lines =
        "{\"score\":[0.1,1.0],\"label\":\"a,\\\"\"}\n{\"score\":[2.0,3.0],\"label\":\"0\"}\n";
    for (accept, class, expected) in [
        ("", "7", json),
        ("text/html, */*;q=0.1", "7", json),
        ("application/jsonlines;verbose=true", "a,\"", lines),
        ("application/json;q=0.5, text/*", "a,\"", "0.1,1.0,\"a,\"\"\"\n2.0,3.0,0\n"),
    ] {
        assert_eq!(
            answer(accept, ["0", class], 0.1).map(String::from_utf8),
            Ok(Ok(expected.into()))
        );
    }
    assert!(matches!(answer("image/png", ["0", "1"], 0.1), Err(Refusal::NotAcceptable(_))));
    assert!(matches!(answer("", ["0", "1"], f32::NAN), Err(Refusal::Mistake(_))));
}

#[test]
fn recordio_has_the_fields_in_its_label() {
    let record = b"\x12\x15\n\x05score\x12\x0c\x12\n\n\x08\0\0\0?\0\0\x80?\x12\x0e\n\x05label\x12\x05J\x03\n\x01b";
    let found = answer("application/x-recordio-protobuf", ["a", "b"], 0.5).expect("an answer");
    assert_eq!(found[..48], [b"\n#\xd7\xce\x27\0\0\0", &record[..], b"\0"].concat());
}
