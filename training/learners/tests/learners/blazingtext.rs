//! Word vectors and classifiers of texts.

use learners::{Model, Random, Request};
use serde_json::{Value, json};

use crate::{ask, load, method, train, try_load};

const BLAZINGTEXT: &str = "blazingtext";
const JSON: &str = "application/json";

/// Lines about one of `topics` topics, which have ten words each and share some others.
fn lines(count: u64, topics: u64, label: impl Fn(u64, String) -> String) -> String {
    let mut random = Random::new(count, "test", &[]);
    // Sorted by topic, which a classifier must not mind.
    let line = |at| {
        let topic = at * topics / count;
        let word = |at| match at % 3 {
            0 => format!("the{}", random.below(5)),
            _ => {
                format!("{}é{}", ["cat", "ship", "tree", "king"][topic as usize], random.below(10))
            }
        };
        label(topic, (0..9).map(word).collect::<Vec<_>>().join(" ")) + "\n"
    };
    (0..count).map(line).collect()
}

fn labelled(count: u64) -> String {
    lines(count, 4, |topic, text| format!("__label__{topic} {text}"))
}

fn exported(model: &dyn Model, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    model.export(name, &mut bytes).unwrap();
    bytes
}

#[test]
fn a_classifier_learns_and_answers_in_all_formats() {
    let (text, held_out) = (labelled(400), labelled(40) + "__label__new caté1\n");
    let channels = [("train.txt", text.as_bytes()), ("validation.txt", held_out.as_bytes())];
    // Vectors shorter than the number of labels need the output matrix.
    for settings in ["vector_dim = 3", "subwords = true", "epochs = 1000\nearly_stopping = true"] {
        let trained = train(BLAZINGTEXT, settings, &channels).unwrap();
        assert_eq!(trained.metrics["validation:accuracy"], 40.0 / 41.0, "{settings}");
        let mut model = load(BLAZINGTEXT, &trained);
        let body = r#"{"instances": ["shipé1 shipé2", "kingé3"], "configuration": {"k": 9}}"#;
        let answer = ask(&mut *model, JSON, body).unwrap();
        assert_eq!([&answer[0]["label"][0], &answer[1]["label"][0]], ["__label__1", "__label__3"]);
        let all = answer[0]["prob"].as_array().unwrap().iter().flat_map(Value::as_f64);
        assert!((all.sum::<f64>() - 1.0).abs() < 1e-5);
        let best = json!({ "label": ["__label__3"], "prob": [answer[1]["prob"][0]] });
        let line = r#"{"source": "kingé3"}"#;
        for (kind, body) in
            [("application/jsonlines", line), ("", line), ("text/plain", "kingé3\r\n")]
        {
            assert_eq!(ask(&mut *model, kind, body).unwrap(), best);
        }
        for (kind, body, expected) in [
            ("text/csv", "a", "expected application/json"),
            (JSON, r#"{"instances": []}"#, "no instances"),
            (JSON, r#"{"instances": [1]}"#, "expected a string"),
            ("application/jsonlines", r#"{"source": "a", "k": 0}"#, "k is 0"),
        ] {
            let refusal = ask(&mut *model, kind, body).unwrap_err();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}

#[test]
fn a_manifest_and_other_line_ends_give_the_same_model_with_several_labels() {
    let plain = lines(200, 4, |topic, text| format!("__label__{topic} __label__all {text}"));
    let manifest =
        lines(200, 4, |topic, text| json!({ "source": text, "label": [topic, "all"] }).to_string());
    let [plain, others @ ..] = [&plain, &manifest, &plain.replace('\n', "\r\n\r\n")]
        .map(|text| train(BLAZINGTEXT, "", &[("train.txt", text.as_bytes())]).unwrap());
    assert!(others.iter().all(|other| other.tensors == plain.tensors));
    let body = r#"{"source": "treeé1 treeé2 the1 treeé3", "k": 2}"#;
    let answer = ask(&mut *load(BLAZINGTEXT, &plain), "", body).unwrap();
    let labels = answer["label"].as_array().unwrap();
    assert!(labels.contains(&json!("__label__2")) && labels.contains(&json!("__label__all")));
}

#[test]
fn an_indented_manifest_is_not_taken_for_words() {
    let indented = serde_json::to_vec_pretty(&vec![json!({ "source": "a b c" }); 50]).unwrap();
    let refusal = train(BLAZINGTEXT, "", &[("train.manifest", &indented)]).err().unwrap();
    assert!(refusal.contains("one object on each line"), "{refusal}");
}

#[test]
fn words_of_one_topic_get_similar_vectors() {
    let text = lines(1500, 4, |_, text| text);
    let pairs =
        "a,b,score\ncaté1,caté2,9\nShipé1,shipé5,9\ncaté1,treeé2,1\nkingé4,shipé0,1\nx,y,5\n";
    let channels = [("train.txt", text.as_bytes()), ("validation.csv", pairs.as_bytes())];
    for mode in ["", "mode = 'cbow'", "mode = 'batch_skipgram'\nbatch_size = 2\nsubwords = true"] {
        let settings = format!("vector_dim = 20\nsampling_threshold = 0.01\n{mode}");
        let trained = train(BLAZINGTEXT, &settings, &channels).unwrap();
        // The most that is possible with these ties.
        assert!((trained.metrics["train:mean_rho"] - 0.8_f64.sqrt()).abs() < 1e-9, "{mode}");
        let mut model = load(BLAZINGTEXT, &trained);
        let answer = ask(&mut *model, JSON, r#"{"instances": ["caté77"]}"#).unwrap();
        assert_eq!(answer[0]["vector"] == json!(vec![0.0; 20]), !mode.contains("subwords"));
        let vectors = String::from_utf8(exported(&*model, "vectors.txt")).unwrap();
        assert!(vectors.starts_with("45 20\nthe") && vectors.lines().count() == 46);
    }
}

#[test]
fn a_line_of_any_length_is_read_whole() {
    let text = format!("{} {} ", "a".repeat(999), "b".repeat(1001)).repeat(2500);
    let trained =
        train(BLAZINGTEXT, "epochs = 1\nmin_count = 1", &[("train.txt", text.as_bytes())]);
    assert_eq!(trained.unwrap().tensors[0].values, [2500.0; 2]);
}

#[test]
fn mistakes_in_the_data_are_named() {
    let good = labelled(20);
    for (settings, text, expected) in [
        ("mode = 'supervised'", "spam,win a prize\n", "has 0 different labels"),
        ("", &format!("{good}no label\n"), "line 21: has no label"),
        ("", "__label__a,win\n__label__b,hello\n", "expected a space after each label"),
        ("early_stopping = true", &good, "needs the channel `validation`"),
        ("", "too little text\n", "min_count = 5"),
        ("subwords = true\nmin_char = 7", &good, "at most max_char = 6"),
        ("", "{\"text\": \"a b\", \"label\": 1}\n", "no text under the key `source`"),
    ] {
        let error = train(BLAZINGTEXT, settings, &[("train.txt", text.as_bytes())]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_exported_model_is_read_back_and_a_damaged_one_never_panics() {
    let (text, settings) = (labelled(8), "buckets = 50\nvector_dim = 6\nsubwords = true");
    let trained = train(BLAZINGTEXT, settings, &[("train.txt", text.as_bytes())]).unwrap();
    let mut model = load(BLAZINGTEXT, &trained);
    let bytes = exported(&*model, "model.bin");
    let folder = tempfile::tempdir().unwrap();
    let import = |bytes: &[u8]| {
        std::fs::write(folder.path().join("model.bin"), bytes).unwrap();
        method(BLAZINGTEXT).import(folder.path()).ok().flatten()
    };
    let mut again = load(BLAZINGTEXT, &import(&bytes).unwrap());
    assert!(exported(&*again, "model.bin") == bytes);
    let request = Request::new("text/plain", "", b"cat the1 ships");
    assert_eq!(again.answer(&request), model.answer(&request));
    let empty = model.answer(&Request::new("text/plain", "", b"")).expect("an empty text");
    assert_eq!(empty.body.iter().filter(|byte| **byte == b'\n').count(), 1);
    let mut random = Random::new(0, "test", &[]);
    for round in 0..2000 {
        let (mut damaged, at) = (bytes.clone(), random.below(bytes.len() as u64) as usize);
        assert!(import(&bytes[..at]).is_none());
        damaged[if round % 2 == 0 { at % 92 } else { at }] =
            (random.word() >> (56 + round % 8)) as u8;
        if let Some(Ok(mut model)) = import(&damaged).map(|it| try_load(BLAZINGTEXT, &it)) {
            model.answer(&request).unwrap();
        }
    }
}
