//! Tests the default inference handlers of SageMaker's images and of `cluster deploy`, and the
//! built-in XGBoost.

use serde_json::{Value, json};

use crate::common::{
    cluster_up_with_slots, invoke_cli, invoke_cli_json, new_scratch_dir, repo_path,
    send_http_request,
};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn xgboost_trains_and_predicts_like_the_sagemaker_image() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 2, &[]);
    let script = repo_path("tests/cluster/sagemaker/handlers.py");
    run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}

/// Trains a two-word classifier with Hugging Face's Trainer.
const TRAINER_SCRIPT: &str = r#"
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

/// Saves a TorchScript model, some unrelated files, and a handler that needs a tensor and the
/// context.
const TORCH_SCRIPT: &str = r#"
import os, pathlib, torch
os.chdir(os.environ["CLUSTER_MODEL_DIR"])
torch.jit._script.script(torch.nn.ReLU()).save("model.pt")
for name in ("config.json", "optimizer.pt"): pathlib.Path(name).write_text("{}")
pathlib.Path("inference.py").write_text("""
def predict_fn(data, model, context=None):
    return [model(data.to("cpu")), str(data.dtype), context.get_request_header(0, "X-Amzn-SageMaker-Custom-Attributes")]
""")
"#;

#[test]
fn trainer_output_is_served_and_the_pytorch_image_passes_tensors() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 2, &[]);

    let train_and_invoke = |name: &str, image: &str, script: &str, body: &str| -> Value {
        let image = format!("COHORT_IMAGE={image}");
        let python = python.to_str().expect("UTF-8");
        // Without cached bytecode, each process spends most of its time recompiling PyTorch and
        // transformers.
        let variables = ["--env", &image, "--env", "PYTHONDONTWRITEBYTECODE="];
        let run_args = [&["run", "--name", name], &variables[..], &["--", python, "-c", script]];
        invoke_cli(&dir, &run_args.concat()).expect_code(0);

        let endpoint = invoke_cli_json(&dir, &["deploy", name]).expect_code(0).last_json();
        let url = endpoint["url"].as_str().expect("an address").trim_start_matches("http://");
        let (address, path) = url.split_once('/').expect("a path");
        let headers =
            "Content-Type: application/json\r\nX-Amzn-SageMaker-Custom-Attributes: ann\r\n";
        let (status, text) =
            send_http_request(address, &format!("POST /{path}"), headers, body.as_bytes());
        assert_eq!(status, 200, "{text}");
        serde_json::from_str(&text).expect("JSON")
    };

    let response = train_and_invoke("words", "", TRAINER_SCRIPT, r#"{"inputs": ["down", "up"]}"#);
    assert_eq!([&response[0]["label"], &response[1]["label"]], ["bad", "good"], "{response}");
    let response = train_and_invoke("tensors", "pytorch-inference:2.6", TORCH_SCRIPT, "[[-1, 2]]");
    assert_eq!(response, json!([[[0.0, 2.0]], "torch.float32", "ann"]));
}
