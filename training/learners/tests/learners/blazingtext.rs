//! Tests BlazingText word vectors and text classification.

use learners::{InferenceRequest, Model, SeededRng};
use serde_json::{Value, json};

use crate::{find_algorithm, load, predict, train, try_load};

const BLAZINGTEXT: &str = "blazingtext";
const JSON: &str = "application/json";

/// Generates lines that each cover one of `topics` topics. Each topic has ten words of its own, and
/// all share a few common words.
fn topic_lines(count: u64, topics: u64, format_line: impl Fn(u64, String) -> String) -> String {
    let mut rng = SeededRng::new(count, "test", &[]);
    // The lines are sorted by topic, which must not hurt the classifier.
    let line = |index| {
        let topic = index * topics / count;
        let word = |index| match index % 3 {
            0 => format!("the{}", rng.below(5)),
            _ => {
                format!("{}é{}", ["cat", "ship", "tree", "king"][topic as usize], rng.below(10))
            }
        };
        format_line(topic, (0..9).map(word).collect::<Vec<_>>().join(" ")) + "\n"
    };
    (0..count).map(line).collect()
}

fn labelled_lines(count: u64) -> String {
    topic_lines(count, 4, |topic, text| format!("__label__{topic} {text}"))
}

fn export_file(model: &dyn Model, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    model.export(name, &mut bytes).unwrap();
    bytes
}

#[test]
fn classifier_learns_and_serves_all_formats() {
    let text = labelled_lines(400);
    let held_out = labelled_lines(40) + "__label__new caté1\n";
    let channels = [("train.txt", text.as_bytes()), ("validation.txt", held_out.as_bytes())];
    // Vectors shorter than the number of labels need the output matrix.
    for settings in ["vector_dim = 3", "subwords = true", "epochs = 1000\nearly_stopping = true"] {
        let trained = train(BLAZINGTEXT, settings, &channels).unwrap();
        // The 41st validation line has a label that training never saw.
        assert_eq!(trained.metrics["validation:accuracy"], 40.0 / 41.0, "{settings}");

        let mut model = load(BLAZINGTEXT, &trained);
        let body = r#"{"instances": ["shipé1 shipé2", "kingé3"], "configuration": {"k": 9}}"#;
        let response = predict(&mut *model, JSON, body).unwrap();
        assert_eq!(
            [&response[0]["label"][0], &response[1]["label"][0]],
            ["__label__1", "__label__3"]
        );
        let probabilities = response[0]["prob"].as_array().unwrap().iter().flat_map(Value::as_f64);
        assert!((probabilities.sum::<f64>() - 1.0).abs() < 1e-5);

        let top_prediction = json!({ "label": ["__label__3"], "prob": [response[1]["prob"][0]] });
        let line = r#"{"source": "kingé3"}"#;
        for (content_type, body) in
            [("application/jsonlines", line), ("", line), ("text/plain", "kingé3\r\n")]
        {
            assert_eq!(predict(&mut *model, content_type, body).unwrap(), top_prediction);
        }

        for (content_type, body, expected) in [
            ("text/csv", "a", "expected application/json"),
            (JSON, r#"{"instances": []}"#, "no instances"),
            (JSON, r#"{"instances": [1]}"#, "expected a string"),
            ("application/jsonlines", r#"{"source": "a", "k": 0}"#, "k is 0"),
        ] {
            let error = predict(&mut *model, content_type, body).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

#[test]
fn multilabel_model_is_identical_for_text_manifest_and_crlf_input() {
    let plain = topic_lines(200, 4, |topic, text| format!("__label__{topic} __label__all {text}"));
    let manifest = topic_lines(200, 4, |topic, text| {
        json!({ "source": text, "label": [topic, "all"] }).to_string()
    });
    let [plain, others @ ..] = [&plain, &manifest, &plain.replace('\n', "\r\n\r\n")]
        .map(|text| train(BLAZINGTEXT, "", &[("train.txt", text.as_bytes())]).unwrap());
    assert!(others.iter().all(|other| other.tensors == plain.tensors));

    let body = r#"{"source": "treeé1 treeé2 the1 treeé3", "k": 2}"#;
    let response = predict(&mut *load(BLAZINGTEXT, &plain), "", body).unwrap();
    let labels = response["label"].as_array().unwrap();
    assert!(labels.contains(&json!("__label__2")) && labels.contains(&json!("__label__all")));
}

#[test]
fn pretty_printed_manifest_is_rejected() {
    let indented_json = serde_json::to_vec_pretty(&vec![json!({ "source": "a b c" }); 50]).unwrap();
    let error = train(BLAZINGTEXT, "", &[("train.manifest", &indented_json)]).err().unwrap();
    assert!(error.contains("one object on each line"), "{error}");
}

#[test]
fn words_of_one_topic_get_similar_vectors() {
    let text = topic_lines(1500, 4, |_, text| text);
    let pairs =
        "a,b,score\ncaté1,caté2,9\nShipé1,shipé5,9\ncaté1,treeé2,1\nkingé4,shipé0,1\nx,y,5\n";
    let channels = [("train.txt", text.as_bytes()), ("validation.csv", pairs.as_bytes())];

    for mode in ["", "mode = 'cbow'", "mode = 'batch_skipgram'\nbatch_size = 2\nsubwords = true"] {
        let settings = format!("vector_dim = 20\nsampling_threshold = 0.01\n{mode}");
        let trained = train(BLAZINGTEXT, &settings, &channels).unwrap();
        // This is the highest correlation possible with the tied scores.
        assert!((trained.metrics["train:mean_rho"] - 0.8_f64.sqrt()).abs() < 1e-9, "{mode}");

        let mut model = load(BLAZINGTEXT, &trained);
        let response = predict(&mut *model, JSON, r#"{"instances": ["caté77"]}"#).unwrap();
        // An unseen word has a zero vector, unless it can be built from subwords.
        assert_eq!(response[0]["vector"] == json!(vec![0.0; 20]), !mode.contains("subwords"));

        let vectors = String::from_utf8(export_file(&*model, "vectors.txt")).unwrap();
        assert!(vectors.starts_with("45 20\nthe") && vectors.lines().count() == 46);
    }
}

#[test]
fn very_long_line_is_read_completely() {
    let text = format!("{} {} ", "a".repeat(999), "b".repeat(1001)).repeat(2500);
    let trained =
        train(BLAZINGTEXT, "epochs = 1\nmin_count = 1", &[("train.txt", text.as_bytes())]);
    assert_eq!(trained.unwrap().tensors[0].values, [2500.0; 2]);
}

#[test]
fn invalid_data_gives_specific_errors() {
    let valid_text = labelled_lines(20);
    for (settings, text, expected) in [
        ("mode = 'supervised'", "spam,win a prize\n", "has 0 different labels"),
        ("", &format!("{valid_text}no label\n"), "line 21: has no label"),
        ("", "__label__a,win\n__label__b,hello\n", "expected a space after each label"),
        ("early_stopping = true", &valid_text, "needs the channel `validation`"),
        ("", "too little text\n", "min_count = 5"),
        ("subwords = true\nmin_char = 7", &valid_text, "at most max_char = 6"),
        ("", "{\"text\": \"a b\", \"label\": 1}\n", "no text under the key `source`"),
    ] {
        let error = train(BLAZINGTEXT, settings, &[("train.txt", text.as_bytes())]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn export_round_trips_and_corrupt_models_never_panic() {
    let text = labelled_lines(8);
    let settings = "buckets = 50\nvector_dim = 6\nsubwords = true";
    let trained = train(BLAZINGTEXT, settings, &[("train.txt", text.as_bytes())]).unwrap();
    let mut model = load(BLAZINGTEXT, &trained);
    let bytes = export_file(&*model, "model.bin");

    let dir = tempfile::tempdir().unwrap();
    let import = |bytes: &[u8]| {
        std::fs::write(dir.path().join("model.bin"), bytes).unwrap();
        find_algorithm(BLAZINGTEXT).import(dir.path()).ok().flatten()
    };

    let mut reimported_model = load(BLAZINGTEXT, &import(&bytes).unwrap());
    assert!(export_file(&*reimported_model, "model.bin") == bytes);
    let request = InferenceRequest::new("text/plain", "", b"cat the1 ships");
    assert_eq!(reimported_model.handle_request(&request), model.handle_request(&request));
    let empty_response =
        model.handle_request(&InferenceRequest::new("text/plain", "", b"")).expect("an empty text");
    assert_eq!(empty_response.body.iter().filter(|byte| **byte == b'\n').count(), 1);

    let mut rng = SeededRng::new(0, "test", &[]);
    for round in 0..2000 {
        let mut corrupt_bytes = bytes.clone();
        let offset = rng.below(bytes.len() as u64) as usize;
        assert!(import(&bytes[..offset]).is_none());
        corrupt_bytes[if round % 2 == 0 { offset % 92 } else { offset }] =
            (rng.next_u64() >> (56 + round % 8)) as u8;
        if let Some(Ok(mut model)) = import(&corrupt_bytes).map(|it| try_load(BLAZINGTEXT, &it)) {
            model.handle_request(&request).unwrap();
        }
    }
}
