//! Tests response encoding in each format.

use crate::{InferenceError, InferenceRequest, OutputField};

fn encode_response(
    accept: &str,
    classes: [&str; 2],
    score: f32,
) -> Result<Vec<u8>, InferenceError> {
    let classes = classes.map(String::from);
    let fields = [
        ("score", OutputField::Vectors(&[score, 1., 2., 3.], 2)),
        ("label", OutputField::Classes(&[1, 0], &classes)),
    ];
    InferenceRequest::new("", accept, b"")
        .build_response("all", &fields)
        .map(|response| response.body)
}

#[test]
fn accept_header_selects_the_format() {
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
            encode_response(accept, ["0", class], 0.1).map(String::from_utf8),
            Ok(Ok(expected.into()))
        );
    }

    assert!(matches!(
        encode_response("image/png", ["0", "1"], 0.1),
        Err(InferenceError::NotAcceptable(_))
    ));
    assert!(matches!(
        encode_response("", ["0", "1"], f32::NAN),
        Err(InferenceError::BadRequest(_))
    ));
}

#[test]
fn recordio_stores_fields_in_the_label_map() {
    let record = b"\x12\x15\n\x05score\x12\x0c\x12\n\n\x08\0\0\0?\0\0\x80?\x12\x0e\n\x05label\x12\x05J\x03\n\x01b";
    let body =
        encode_response("application/x-recordio-protobuf", ["a", "b"], 0.5).expect("an answer");
    assert_eq!(body[..48], [b"\n#\xd7\xce\x27\0\0\0", &record[..], b"\0"].concat());
}
