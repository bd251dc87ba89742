//! Tests `cluster import`, chat requests, and fine-tuning an imported model.

use crate::common::{
    cluster_up_with_slots, invoke_cli_json, new_scratch_dir, run, send_http_request, submit,
    submit_local, weights_digest, write_small_job,
};
use serde_json::Value;

/// A minimal chat template that puts each message's content on its own line.
const CHAT_TEMPLATE: &str =
    "{% for message in messages %}\n{{ message['content'] }}\n{% endfor %}\n";

#[test]
fn an_external_model_is_imported_served_and_fine_tuned() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let export_dir = folder.join("foreign");
    let mut cluster = cluster_up_with_slots(&dir, 3, &[]);
    let run_cli = |args: &[&str]| invoke_cli_json(&dir, args);

    let job = write_small_job(folder, "");
    let train_command = submit_local(&job, &folder.join("run"), &["hyperparameters.family=llama"]);
    let base_result = run(&mut { train_command }).expect_code(0).last_json();
    let native_model = base_result["model"].as_str().expect("a path");
    let export_dir = export_dir.to_str().expect("UTF-8");
    run_cli(&["export", native_model, "--format", "safetensors", "--output", export_dir])
        .expect_code(0);

    let imported_model =
        run_cli(&["import", export_dir, "--name", "plain"]).expect_code(0).last_json();
    assert_eq!(
        (&imported_model["version"], &imported_model["algorithm"]),
        (&1.into(), &"transformer".into())
    );
    let prompt_args = ["--text", "fn step_", "--max-tokens", "8", "--temperature", "0"];
    let predict =
        |model: &str| run_cli(&[&["predict", model], &prompt_args[..]].concat()).expect_code(0);
    assert_eq!(predict("plain").last_json(), predict(native_model).last_json());
    let rejection = run_cli(&["predict", "plain", "--chat", "hello"]).expect_code(2);
    assert!(rejection.stderr.contains("no chat template"), "{rejection:?}");

    std::fs::write(format!("{export_dir}/chat_template.jinja"), CHAT_TEMPLATE).expect("written");
    run_cli(&["import", export_dir, "--name", "tiny"]).expect_code(0);
    let second_import =
        run_cli(&["import", export_dir, "--name", "tiny"]).expect_code(0).last_json();
    assert_eq!(second_import["version"], 1, "the same model is registered once");
    let models = run_cli(&["models"]).expect_code(0);
    assert!(models.stdout.contains("\"tiny\"") && models.stdout.contains("\"plain\""));
    check_chat_api(&run_cli(&["deploy", "tiny"]).expect_code(0).last_json());

    let job = folder.join("tune.toml");
    let settings = "name = \"tuned\"\nalgorithm = \"transformer\"\n[model]\nfrom = \"tiny\"\n\
                    [channels]\ntrain = { uri = \"text.txt\" }\n[batch]\nglobal = 16\n\
                    [stop]\nmax_steps = 4\n";
    std::fs::write(&job, settings).expect("written");

    let fine_tune = |overrides: &[&str]| submit(&job, &dir, overrides).finish();
    let one_rank = fine_tune(&[]).expect_code(0);
    let loss = |result: &Value| result["metrics"]["train:loss"].as_f64().expect("a loss");
    let base_loss = loss(&base_result);
    let tuned_loss = loss(&one_rank.last_json());
    assert!(
        tuned_loss < 1.2 * base_loss,
        "{tuned_loss} after {base_loss}: it does not start again"
    );

    let two_ranks = fine_tune(&["name=together", "resources.ranks=2"]).expect_code(0);
    assert_eq!(weights_digest(&two_ranks), weights_digest(&one_rank), "the same bits with 2 ranks");
    let layer_mismatch = fine_tune(&["name=other", "hyperparameters.layers=3"]).expect_code(2);
    assert!(layer_mismatch.stderr.contains("hyperparameters.layers = 3"), "{layer_mismatch:?}");

    let conversation = r#"{"messages": [{"role": "user", "content": "fn"}, {"role": "assistant", "content": "step"}]}"#;
    std::fs::write(folder.join("talks.jsonl"), format!("{conversation}\n").repeat(9))
        .expect("written");
    std::fs::write(&job, settings.replace("text.txt", "talks.jsonl")).expect("written");
    let data_report = run_cli(&["data", "check", job.to_str().expect("UTF-8")]).expect_code(0);
    assert_eq!(
        data_report.last_json()["tokens"],
        9 * "fn\nstep\n\0".len(),
        "as the template has them, with a byte-level model's end token"
    );

    // Importing also works while the cluster is stopped.
    cluster.kill();
    run_cli(&["import", export_dir, "--name", "late"]).expect_code(0);
    assert!(run_cli(&["models"]).expect_code(0).stdout.contains("\"late\""));
}

/// Checks an endpoint's OpenAI-compatible chat API.
fn check_chat_api(endpoint: &Value) {
    let url = endpoint["url"].as_str().expect("a URL").trim_start_matches("http://");
    let (address, path) = url.split_once('/').expect("a path");
    let path = path.replace("invocations", "v1/chat/completions");
    let send_chat = |settings: &str| {
        let message = r#"{"role": "user", "content": "fn step_"}"#;
        let body = format!(r#"{{"model": "any", "messages": [{message}], {settings}}}"#);
        let headers = "content-type: application/json\r\n";
        send_http_request(address, &format!("POST /{path}"), headers, body.as_bytes())
    };

    let (status, body) = send_chat(r#""max_tokens": 8, "temperature": 0, "tools": []"#);
    assert_eq!(status, 200, "{body}");
    let response: Value = serde_json::from_str(&body).expect("JSON");
    assert!(response["choices"][0]["message"]["content"].is_string(), "{response}");
    assert_eq!(response["usage"]["prompt_tokens"], "fn step_\n".len(), "{response}");

    let (status, body) = send_chat(r#""max_tokens": 8, "stream": true"#);
    assert!(status == 200 && body.contains("chat.completion.chunk"), "{status} {body}");
    assert!(body.contains("data: [DONE]"), "{body}");

    let (status, body) = send_chat(r#""tools": [{"type": "function"}]"#);
    let response: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!((status, &response["error"]["param"]), (400, &"tools[0]".into()), "{body}");
}
