//! Tests event triggers, webhooks and scheduled pipelines.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;

use serde_json::Value;

use crate::common::{
    CommandOutput, build_cli_command, cluster_up, eventually, invoke_cli_json, new_scratch_dir, run,
};

const WEBHOOK_SECRET: &str = "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYX";
const PIPELINE: &str = r#"
name = "load"
[parameters]
input = { type = "string" }
[steps.note.run]
command = ["sh", "-c", 'echo "$0" >> FOLDER/loaded', "{parameters.input}"]
"#;

/// Runs `cluster` in `folder`. The arguments are separated by `|`.
fn run_cli(folder: &Path, args: &str) -> CommandOutput {
    let args: Vec<&str> = args.split('|').collect();
    run(build_cli_command(&folder.join("c"), &args).current_dir(folder).env("KEY", WEBHOOK_SECRET))
}

/// Responds to one HTTP request. Returns its lowercased headers and its JSON body.
fn receive_webhook(listener: &TcpListener, response_status: &str) -> (String, Value) {
    listener.set_nonblocking(true).expect("a listener");
    let (stream, _) = eventually("a request", || listener.accept().ok());

    let mut stream = BufReader::new(stream);
    let mut headers = String::new();
    while !headers.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut headers).expect("a header"), 0, "{headers}");
    }
    let headers = headers.to_lowercase();

    let mut body = vec![0; header_value(&headers, "content-length").parse().expect("a length")];
    stream.read_exact(&mut body).expect("the body");

    write!(stream.get_mut(), "HTTP/1.1 {response_status}\r\ncontent-length: 0\r\n\r\n")
        .expect("sent");
    (headers, serde_json::from_slice(&body).expect("JSON"))
}

fn header_value<'a>(headers: &'a str, name: &str) -> &'a str {
    let value = headers.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_else(|| panic!("no {name} in {headers}"))
}

#[test]
fn new_objects_start_a_pipeline_that_calls_a_webhook_on_completion() {
    let folder = &*new_scratch_dir();
    let _cluster = cluster_up(&folder.join("c"), &[]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/hook", listener.local_addr().expect("an address"));
    fs::create_dir(folder.join("in")).expect("created");
    fs::write(folder.join("in/old.csv"), "").expect("written");
    let pipeline = PIPELINE.replace("FOLDER", folder.to_str().expect("UTF-8"));
    fs::write(folder.join("pipeline.toml"), pipeline).expect("written");

    for (invalid_args, expected_error) in [
        ("--objects|absent|--|true", "there is no folder"),
        (
            "--objects|in|--submit|pipeline.toml|--pass|inptu=uri",
            "no parameter `inptu`; it has input",
        ),
        ("--on|modle|--|true", "did you mean `model`?"),
        ("--on|job|--filter|state = done|--|true", "unknown state `done`"),
        ("--on|job|--webhook|http://127.0.0.1:1|--secret|HOME", "expected `whsec_`"),
    ] {
        let stderr =
            run_cli(folder, &format!("trigger|create|wrong|{invalid_args}")).expect_code(2).stderr;
        assert!(stderr.contains(expected_error), "{stderr}");
    }

    let trigger_toml = "[trigger]\nname = 'load'\nobjects = 'in'\nevery = '100ms'\nsettle = '100ms'\n\
                submit = 'pipeline.toml'\npass = { input = 'uri' }";
    fs::write(folder.join("trigger.toml"), trigger_toml).expect("written");
    run_cli(folder, "submit|trigger.toml").expect_code(0);
    let webhook_command =
        "trigger|create|tell|--on|pipeline-run|--filter|state = succeeded|--secret|KEY|--webhook";
    run_cli(folder, &format!("{webhook_command}|{url}")).expect_code(0);

    let names = ["a $(b) 'c'.csv", "d.csv"];
    for name in names.iter().chain(&[".hidden", "e.csv.part"]) {
        fs::write(folder.join("in").join(name), "").expect("written");
    }

    let (first_headers, redirected_body) =
        receive_webhook(&listener, "307 Temporary Redirect\r\nlocation: /elsewhere");
    // Each delivery is `(headers, body)`.
    let deliveries = [(); 2].map(|()| receive_webhook(&listener, "204 No Content"));
    let retry =
        deliveries.iter().find(|(_, body)| *body == redirected_body).expect("it is repeated");
    assert_eq!(header_value(&retry.0, "webhook-id"), header_value(&first_headers, "webhook-id"));
    assert_ne!(
        header_value(&deliveries[0].0, "webhook-id"),
        header_value(&deliveries[1].0, "webhook-id")
    );
    assert!(
        retry.0.starts_with("post /hook ")
            && header_value(&first_headers, "webhook-signature").starts_with("v1,")
    );
    assert_eq!(
        (&redirected_body["type"], &redirected_body["data"]["tags.trigger"]),
        (&"pipeline_run.changed".into(), &"load".into())
    );

    let paths = names.map(|name| format!("{}\n", folder.join("in").join(name).display()));
    let read_loaded_paths = || fs::read_to_string(folder.join("loaded")).unwrap_or_default();
    assert_eq!(read_loaded_paths(), paths.concat());

    let trigger_json = eventually("both deliveries are recorded", || {
        let output = invoke_cli_json(&folder.join("c"), &["trigger", "show", "tell"]);
        (output.last_json()["status"]["runs"] == 2).then_some(output.stdout)
    });
    // The slice skips the `whsec_` prefix.
    assert!(!trigger_json.contains(&WEBHOOK_SECRET[6..]), "{trigger_json}");
    assert!(run_cli(folder, "trigger|show|load").stdout.contains("in/d.csv"));

    run_cli(folder, "trigger|delete|tell").expect_code(0);
    run_cli(folder, "schedule|submit|pipeline.toml|--cron|@yearly|--pass|input=utc").expect_code(0);
    run_cli(folder, "schedule|trigger|load").expect_code(0);
    eventually("the scheduled run", || read_loaded_paths().ends_with("Z\n").then_some(()));

    run_cli(folder, "trigger|delete|load").expect_code(0);
    let listings_dir = folder.join("c/store/triggers");
    eventually("its lists are deleted", || {
        (!store::buckets::has_files(&listings_dir)).then_some(())
    });
}
