//! Tests `cluster chat` and the console's chat page.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::common::{
    self, build_cli_command, cluster_up, invoke_cli, new_scratch_dir, repo_path, run, submit_local,
    write_small_job,
};
use crate::sagemaker::find_python;

/// Runs `cluster chat` with this input.
pub fn run_chat(command: &mut Command, input: &str) -> Output {
    let piped_command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped_command.spawn().expect("it starts");
    // The command may fail before it reads its input.
    let _ = child.stdin.take().expect("piped").write_all(input.as_bytes());
    child.wait_with_output().expect("it ends")
}

/// Gives an exported model a chat template that concatenates the messages.
pub fn add_chat_template(model: &Path) {
    let template = "{% for message in messages %}{{ message['content'] }}{% endfor %}";
    fs::write(model.join("chat_template.jinja"), template).expect("written");
}

#[test]
fn chat_history_is_retained_in_the_terminal_and_the_browser() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let export_dir = folder.join("exported");
    let _cluster = cluster_up(&dir, &[]);
    let overrides = ["hyperparameters.family=llama", "stop.max_steps=10"];
    let training_result =
        run(&mut submit_local(&write_small_job(folder, ""), &folder.join("run"), &overrides));
    let training_result = training_result.expect_code(0).last_json();
    let path = export_dir.to_str().expect("UTF-8");
    let model = training_result["model"].as_str().expect("a path");

    invoke_cli(&dir, &["export", model, "--format", "safetensors", "--output", path])
        .expect_code(0);
    add_chat_template(&export_dir);
    invoke_cli(&dir, &["import", path, "--name", "tiny"]).expect_code(0);
    invoke_cli(&dir, &["deploy", "tiny"]).expect_code(0);

    let chat_with = |line: &str, input: &str| {
        run_chat(&mut build_cli_command(&dir, &line.split(' ').collect::<Vec<_>>()), input)
    };
    let collect_responses = |name: &str| -> Vec<Value> {
        let line = format!("chat {name} --json --system s --temperature 0 --max-tokens 2");
        let output = chat_with(&line, "\u{feff}fn\r\n\nx\n/new\nfn\n/exit\nfn");
        assert!(output.status.success(), "{output:?}");
        let lines = output.stdout.lines().map(|line| line.expect("UTF-8"));
        lines.map(|line| serde_json::from_str(&line).expect("JSON")).collect()
    };

    let responses = collect_responses("tiny");
    // Each token is one byte. The second prompt holds the system message `s`, the inputs `fn` and
    // `x`, and the first response.
    let second_prompt_tokens = "sfnx".len() + responses[0]["text"].as_str().expect("text").len();
    assert_eq!(
        responses.iter().map(|it| &it["prompt_tokens"]).collect::<Vec<_>>(),
        [3, second_prompt_tokens, 3]
    );
    assert_eq!(responses[0], responses[2]);
    assert_eq!(collect_responses("tiny:1"), responses, "without the endpoint");
    assert!(chat_with("chat tiny", "").stderr.is_empty());

    fs::write(export_dir.join("chat_template.jinja"), "{{ messages }}").expect("written");
    invoke_cli(&dir, &["import", path, "--name", "tiny"]).expect_code(0);
    for (line, input, code, expected) in [
        ("chat tiny", "", 0, "`cluster chat tiny:2`"),
        ("chat tiny --adapter other", "fn", 2, "has no adapter"),
        ("chat tiny", &*"fn ".repeat(100), 2, "context"),
        (&format!("chat {model}"), "fn", 2, "no chat template"),
    ] {
        let output = chat_with(line, input);
        let has_expected_message = String::from_utf8_lossy(&output.stderr).contains(expected);
        assert!(has_expected_message && output.status.code() == Some(code), "{output:?}");
    }

    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let mut browser = Command::new(python);
    browser
        .arg(repo_path("tests/cluster/console/chat.py"))
        .arg(common::cluster_binary().get_program());
    run(browser.arg(&dir)).expect_code(0);
}

/// Uses a mock server, because a real model cannot be made to emit these chunks or to pause
/// mid-response.
#[test]
fn escape_sequences_are_stripped_and_ctrl_c_cancels_the_request() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", server.local_addr().expect("an address"));
    let mut command = common::cluster_binary();
    command.args(["chat", &url]).env("NO_PROXY", "127.0.0.1");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    child.stdin.as_mut().expect("piped").write_all(b"hello\n").expect("written");

    let (mut socket, _) = server.accept().expect("a request");
    socket.read_exact(&mut [0; 4]).expect("its start");
    socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n").expect("sent");
    for chunk in ["a\x1b[2J\x1b", "]0;b\x07", "\u{9b}", "1A\rc\n"] {
        let event = json!({ "choices": [{ "delta": { "content": chunk } }] });
        write!(socket, "data: {event}\n\n").expect("sent");
    }

    let mut printed_line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped"))
        .read_line(&mut printed_line)
        .expect("a line");
    assert_eq!(printed_line, "a]0;b1Ac\n");

    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).expect("it runs");
    socket.read_to_end(&mut Vec::new()).expect("the connection ends");
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
}
