//! `cluster import`, conversations, and jobs that start from a model.

use crate::common::{
    ask_json, http, run, scratch, small_job, submit, submit_local, up_with_slots, weights_digest,
};
use serde_json::Value;

/// Repeats what was said.
const TEMPLATE: &str = "{% for message in messages %}\n{{ message['content'] }}\n{% endfor %}\n";

#[test]
fn a_model_of_other_software_is_imported_asked_and_trained_further() {
    let folder = &*scratch();
    let (dir, foreign) = (folder.join("c"), folder.join("foreign"));
    let mut up = up_with_slots(&dir, 3, &[]);
    let ask = |args: &[&str]| ask_json(&dir, args);
    let job = small_job(folder, "");
    let trained = submit_local(&job, &folder.join("run"), &["hyperparameters.family=llama"]);
    let trained = run(&mut { trained }).expect_code(0).last_json();
    let own = trained["model"].as_str().expect("a path");
    let foreign = foreign.to_str().expect("UTF-8");
    ask(&["export", own, "--format", "safetensors", "--output", foreign]).expect_code(0);

    let imported = ask(&["import", foreign, "--name", "plain"]).expect_code(0).last_json();
    assert_eq!((&imported["version"], &imported["algorithm"]), (&1.into(), &"transformer".into()));
    let text = ["--text", "fn step_", "--max-tokens", "8", "--temperature", "0"];
    let answer = |model: &str| ask(&[&["predict", model], &text[..]].concat()).expect_code(0);
    assert_eq!(answer("plain").last_json(), answer(own).last_json());
    let refused = ask(&["predict", "plain", "--chat", "hello"]).expect_code(2);
    assert!(refused.stderr.contains("no chat template"), "{refused:?}");

    std::fs::write(format!("{foreign}/chat_template.jinja"), TEMPLATE).expect("written");
    ask(&["import", foreign, "--name", "tiny"]).expect_code(0);
    let again = ask(&["import", foreign, "--name", "tiny"]).expect_code(0).last_json();
    assert_eq!(again["version"], 1, "the same model is registered once");
    let models = ask(&["models"]).expect_code(0);
    assert!(models.stdout.contains("\"tiny\"") && models.stdout.contains("\"plain\""));
    chat(&ask(&["deploy", "tiny"]).expect_code(0).last_json());

    let job = folder.join("tune.toml");
    let settings = "name = \"tuned\"\nalgorithm = \"transformer\"\n[model]\nfrom = \"tiny\"\n\
                    [channels]\ntrain = { uri = \"text.txt\" }\n[batch]\nglobal = 16\n\
                    [stop]\nmax_steps = 4\n";
    std::fs::write(&job, settings).expect("written");
    let tune = |sets: &[&str]| submit(&job, &dir, sets).finish();
    let alone = tune(&[]).expect_code(0);
    let loss = |ended: &Value| ended["metrics"]["train:loss"].as_f64().expect("a loss");
    let (before, after) = (loss(&trained), loss(&alone.last_json()));
    assert!(after < 1.2 * before, "{after} after {before}: it does not start again");
    let together = tune(&["name=together", "resources.ranks=2"]).expect_code(0);
    assert_eq!(weights_digest(&together), weights_digest(&alone), "the same bits with 2 ranks");
    let other = tune(&["name=other", "hyperparameters.layers=3"]).expect_code(2);
    assert!(other.stderr.contains("hyperparameters.layers = 3"), "{other:?}");
    let talk = r#"{"messages": [{"role": "user", "content": "fn"}, {"role": "assistant", "content": "step"}]}"#;
    std::fs::write(folder.join("talks.jsonl"), format!("{talk}\n").repeat(9)).expect("written");
    std::fs::write(&job, settings.replace("text.txt", "talks.jsonl")).expect("written");
    let checked = ask(&["data", "check", job.to_str().expect("UTF-8")]).expect_code(0);
    assert_eq!(checked.last_json()["tokens"], 9 * "fn\nstep\n".len(), "as the template has them");
    // Also while the cluster is stopped.
    up.kill();
    ask(&["import", foreign, "--name", "late"]).expect_code(0);
    assert!(ask(&["models"]).expect_code(0).stdout.contains("\"late\""));
}

/// Asks an endpoint in the form of OpenAI's API.
fn chat(endpoint: &Value) {
    let url = endpoint["url"].as_str().expect("a URL").trim_start_matches("http://");
    let (address, path) = url.split_once('/').expect("a path");
    let path = path.replace("invocations", "v1/chat/completions");
    let ask = |settings: &str| {
        let message = r#"{"role": "user", "content": "fn step_"}"#;
        let body = format!(r#"{{"model": "any", "messages": [{message}], {settings}}}"#);
        let head = "content-type: application/json\r\n";
        http(address, &format!("POST /{path}"), head, body.as_bytes())
    };
    let (status, body) = ask(r#""max_tokens": 8, "temperature": 0, "tools": []"#);
    assert_eq!(status, 200, "{body}");
    let answer: Value = serde_json::from_str(&body).expect("JSON");
    assert!(answer["choices"][0]["message"]["content"].is_string(), "{answer}");
    assert_eq!(answer["usage"]["prompt_tokens"], "fn step_\n".len(), "{answer}");
    let (status, body) = ask(r#""max_tokens": 8, "stream": true"#);
    assert!(status == 200 && body.contains("chat.completion.chunk"), "{status} {body}");
    assert!(body.contains("data: [DONE]"), "{body}");
    let (status, body) = ask(r#""tools": [{"type": "function"}]"#);
    let answer: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!((status, &answer["error"]["param"]), (400, &"tools[0]".into()), "{body}");
}
