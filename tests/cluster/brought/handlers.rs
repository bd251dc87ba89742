//! The default handlers of SageMaker's images and of `cluster deploy`, and the built-in XGBoost.

use serde_json::{Value, json};

use crate::common::{ask, ask_json, http, repository, scratch, up_with_slots};
use crate::sagemaker::{client, python};

#[test]
fn xgboost_trains_and_answers_as_its_image() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = repository("tests/cluster/sagemaker/handlers.py");
    client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}

/// Trains a classifier of two words with Hugging Face's Trainer.
const TRAINER: &str = r#"
import os, transformers as tf
tokenizer = tf.BertTokenizer(vocab={word: number for number, word in enumerate("[PAD] [UNK] [CLS] [SEP] [MASK] up down".split())})
sizes = dict(vocab_size=7, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
tf.set_seed(1)
model = tf.BertForSequenceClassification(tf.BertConfig(id2label={0: "good", 1: "bad"}, **sizes))
rows = [dict(tokenizer(word), labels=label) for label, word in enumerate(["up", "down"])] * 4
settings = tf.TrainingArguments(os.environ["CLUSTER_MODEL_DIR"], max_steps=60, save_steps=30, learning_rate=0.02, report_to=[], use_cpu=True)
trainer = tf.Trainer(model, settings, train_dataset=rows, processing_class=tokenizer)
trainer.train()
trainer.save_model()
"#;

/// Leaves TorchScript beside other files, and a script that needs a tensor and the context.
const TORCH: &str = r#"
import os, pathlib, torch
os.chdir(os.environ["CLUSTER_MODEL_DIR"])
torch.jit.script(torch.nn.ReLU()).save("model.pt")
for name in ("config.json", "optimizer.pt"): pathlib.Path(name).write_text("{}")
pathlib.Path("inference.py").write_text("""
def predict_fn(data, model, context=None):
    return [model(data.to("cpu")), str(data.dtype), context.get_request_header(0, "X-Amzn-SageMaker-Custom-Attributes")]
""")
"#;

#[test]
fn the_output_of_a_trainer_is_served_and_the_image_of_pytorch_passes_tensors() {
    let Some(python) = python("COHORT_TEST_PYTHON") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let answer = |name: &str, image: &str, script: &str, body: &str| -> Value {
        let (image, python) = (format!("COHORT_IMAGE={image}"), python.to_str().expect("UTF-8"));
        // Else every process compiles PyTorch and transformers again, which takes most of its time.
        let variables = ["--env", &image, "--env", "PYTHONDONTWRITEBYTECODE="];
        let run = [&["run", "--name", name], &variables[..], &["--", python, "-c", script]];
        ask(&dir, &run.concat()).expect_code(0);
        let served = ask_json(&dir, &["deploy", name]).expect_code(0).last_json();
        let url = served["url"].as_str().expect("an address").trim_start_matches("http://");
        let (address, path) = url.split_once('/').expect("a path");
        let headers =
            "Content-Type: application/json\r\nX-Amzn-SageMaker-Custom-Attributes: ann\r\n";
        let (status, text) = http(address, &format!("POST /{path}"), headers, body.as_bytes());
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).expect("JSON")
    };
    let found = answer("words", "", TRAINER, r#"{"inputs": ["down", "up"]}"#);
    assert_eq!([&found[0]["label"], &found[1]["label"]], ["bad", "good"], "{found}");
    let found = answer("tensors", "pytorch-inference:2.6", TORCH, "[[-1, 2]]");
    assert_eq!(found, json!([[[0.0, 2.0]], "torch.float32", "ann"]));
}
