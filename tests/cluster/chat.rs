//! `cluster chat`, and the console's page for it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::common::{self, ask, command, repository, run, scratch, small_job, submit_local, up};
use crate::sagemaker::python;

/// Runs `cluster chat` with this input.
pub fn chat(command: &mut Command, input: &str) -> Output {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = piped.spawn().expect("it starts");
    // It may refuse before it reads.
    let _ = child.stdin.take().expect("piped").write_all(input.as_bytes());
    child.wait_with_output().expect("it ends")
}

/// Gives an exported model a template that repeats what was said.
pub fn add_template(model: &Path) {
    let template = "{% for message in messages %}{{ message['content'] }}{% endfor %}";
    fs::write(model.join("chat_template.jinja"), template).expect("written");
}

#[test]
fn a_conversation_is_kept_in_the_terminal_and_in_the_browser() {
    let folder = &*scratch();
    let (dir, exported) = (folder.join("cluster"), folder.join("exported"));
    let _up = up(&dir, &[]);
    let sets = ["hyperparameters.family=llama", "stop.max_steps=10"];
    let trained = run(&mut submit_local(&small_job(folder, ""), &folder.join("run"), &sets));
    let (trained, path) = (trained.expect_code(0).last_json(), exported.to_str().expect("UTF-8"));
    let model = trained["model"].as_str().expect("a path");
    ask(&dir, &["export", model, "--format", "safetensors", "--output", path]).expect_code(0);
    add_template(&exported);
    ask(&dir, &["import", path, "--name", "tiny"]).expect_code(0);
    ask(&dir, &["deploy", "tiny"]).expect_code(0);

    let talk = |line: &str, input: &str| {
        chat(&mut command(&dir, &line.split(' ').collect::<Vec<_>>()), input)
    };
    let answers = |name: &str| -> Vec<Value> {
        let line = format!("chat {name} --json --system s --temperature 0 --max-tokens 2");
        let output = talk(&line, "\u{feff}fn\r\n\nx\n/new\nfn\n/exit\nfn");
        assert!(output.status.success(), "{output:?}");
        let lines = output.stdout.lines().map(|line| line.expect("UTF-8"));
        lines.map(|line| serde_json::from_str(&line).expect("JSON")).collect()
    };
    let all = answers("tiny");
    // The tokens are bytes.
    let second = "sfnx".len() + all[0]["text"].as_str().expect("text").len();
    assert_eq!(all.iter().map(|it| &it["prompt_tokens"]).collect::<Vec<_>>(), [3, second, 3]);
    assert_eq!(all[0], all[2]);
    assert_eq!(answers("tiny:1"), all, "without the endpoint");
    assert!(talk("chat tiny", "").stderr.is_empty());
    fs::write(exported.join("chat_template.jinja"), "{{ messages }}").expect("written");
    ask(&dir, &["import", path, "--name", "tiny"]).expect_code(0);
    for (line, input, code, expected) in [
        ("chat tiny", "", 0, "`cluster chat tiny:2`"),
        ("chat tiny --adapter other", "fn", 2, "has no adapter"),
        ("chat tiny", &*"fn ".repeat(100), 2, "context"),
        (&format!("chat {model}"), "fn", 2, "no chat template"),
    ] {
        let output = talk(line, input);
        let is_named = String::from_utf8_lossy(&output.stderr).contains(expected);
        assert!(is_named && output.status.code() == Some(code), "{output:?}");
    }

    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let mut browser = Command::new(python);
    browser.arg(repository("tests/cluster/console/chat.py")).arg(common::cluster().get_program());
    run(browser.arg(&dir)).expect_code(0);
}

/// No model writes these parts on demand, or waits in the middle of an answer.
#[test]
fn an_answer_cannot_control_the_terminal_and_ctrl_c_ends_its_request() {
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", server.local_addr().expect("an address"));
    let mut command = common::cluster();
    command.args(["chat", &url]).env("NO_PROXY", "127.0.0.1");
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    child.stdin.as_mut().expect("piped").write_all(b"hello\n").expect("written");
    let (mut socket, _) = server.accept().expect("a request");
    socket.read_exact(&mut [0; 4]).expect("its start");
    socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n").expect("sent");
    for part in ["a\x1b[2J\x1b", "]0;b\x07", "\u{9b}", "1A\rc\n"] {
        let event = json!({ "choices": [{ "delta": { "content": part } }] });
        write!(socket, "data: {event}\n\n").expect("sent");
    }
    let mut shown = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut shown).expect("a line");
    assert_eq!(shown, "a]0;b1Ac\n");
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).expect("it runs");
    socket.read_to_end(&mut Vec::new()).expect("the connection ends");
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
}

#[test]
fn a_replica_logs_its_first_chat_beyond_the_former_limit() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let sets =
        ["hyperparameters.family=llama", "hyperparameters.sequence_length=544", "stop.max_steps=1"];
    common::submit(&small_job(folder, ""), &dir, &sets).finish().expect_code(0);
    let exported = folder.join("exported");
    let path = exported.to_str().expect("UTF-8");
    ask(&dir, &["export", "small", "--format", "safetensors", "--output", path]).expect_code(0);
    add_template(&exported);
    ask(&dir, &["import", path, "--name", "tiny"]).expect_code(0);
    ask(&dir, &["deploy", "tiny"]).expect_code(0);

    common::does(&dir, "predict tiny --chat fn --temperature 0 --max-tokens 520");
    common::does(&dir, "predict tiny --chat fn --temperature 0");
    let log = common::eventually("the message", || {
        Some(ask(&dir, &["logs", "tiny"]).stdout).filter(|log| log.contains("stopped at 512"))
    });
    assert!(!log.contains("got 520 tokens"), "an explicit limit needs no message: {log}");
}
