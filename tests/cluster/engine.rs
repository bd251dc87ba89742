//! Stress-tests a language model with more concurrent requests than its KV cache can hold.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;

use crate::common::{
    cluster_up_with_config, eventually, invoke_cli_json, new_scratch_dir, send_http_request,
    write_small_job,
};

#[test]
fn concurrent_requests_with_cancellations_get_correct_tokens_and_leak_no_cache_pages() {
    let folder = &*new_scratch_dir();
    // The cache has 12 pages, and a full context takes 4.
    let (_cluster, dir) =
        cluster_up_with_config(folder, "[serve]\ncache_size = \"96KiB\"\nthreads = 1\n", 2);
    let run_cli = |args: &[&str]| invoke_cli_json(&dir, args).expect_code(0).last_json();
    let job = write_small_job(folder, "");
    let overrides = ["--set", "hyperparameters.sequence_length=64", "--set", "stop.max_steps=2"];
    run_cli(&[&["submit", job.to_str().expect("UTF-8"), "--follow"], &overrides[..]].concat());
    let endpoint = run_cli(&["deploy", "small"]);
    let address = endpoint["status"]["replicas"]["0"].as_str().expect("an address");

    let request_body = |request_index: usize, max_tokens: usize, stream: bool| {
        let text = "fn step_7(rank: usize) -> usize { rank + 7 } ".repeat(2);
        let prompt = &text[request_index % 3..][..1 + request_index * 7 % 60];
        json!({"prompt": prompt, "max_tokens": max_tokens, "seed": request_index, "stream": stream})
            .to_string()
    };
    let invoke = |request_index: usize| {
        send_http_request(
            address,
            "POST /invocations",
            "",
            request_body(request_index, 1 + request_index % 23, false).as_bytes(),
        )
    };
    let sequential_responses = Vec::from_iter((0..50).map(invoke));
    assert!(
        sequential_responses.iter().all(|(status, _)| *status == 200),
        "{sequential_responses:?}"
    );

    let invoke_and_disconnect = |request_index: usize, stream: bool| {
        let body = request_body(request_index, 8192, stream);
        let mut socket = TcpStream::connect(address).expect("connected");
        let head =
            format!("POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: {}", body.len());
        socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
        match stream {
            true => socket.read_exact(&mut [0; 12]).expect("the stream begins"),
            // Keep the connection open for as long as a normal request takes.
            false => assert_eq!(invoke(request_index), sequential_responses[request_index]),
        }
    };

    std::thread::scope(|scope| {
        for client in 0..20u64 {
            let invoke = &invoke;
            let invoke_and_disconnect = &invoke_and_disconnect;
            let sequential_responses = &sequential_responses;
            scope.spawn(move || {
                for iteration in 0..50 {
                    let random_bits =
                        (client * 50 + iteration).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
                    let request_index = random_bits as usize % sequential_responses.len();
                    match random_bits / 50 % 10 {
                        disconnect_mode @ (0 | 1) => {
                            invoke_and_disconnect(request_index, disconnect_mode == 0)
                        }
                        _ => assert_eq!(invoke(request_index), sequential_responses[request_index]),
                    }
                }
            });
        }
    });

    let read_metric = |name: &str| -> u64 {
        let metrics_text = send_http_request(address, "GET /metrics", "", b"").1;
        let name = format!("cohort_serve_{name} ");
        let value = metrics_text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok());
        value.unwrap_or_else(|| panic!("no {name}in {metrics_text}"))
    };
    // The metrics call a sequence a "text".
    let sequence_count = |state| read_metric(&format!("texts{{state=\"{state}\"}}"));
    eventually("all texts end", || {
        (sequence_count("running") + sequence_count("waiting") == 0).then_some(())
    });
    let page_count = |state| read_metric(&format!("cache_pages{{state=\"{state}\"}}"));
    eventually("no page is used", || (page_count("used") == 0).then_some(()));
    assert!(
        read_metric("preemptions_total") > 0 && read_metric("tokens_total{kind=\"cached\"}") > 0
    );

    let generated_tokens = read_metric("tokens_total{kind=\"generated\"}");
    // About 200 clients disconnect, each after requesting 8,192 tokens. Generation must stop early
    // for them, so the total stays below that of 20 such requests.
    assert!(
        generated_tokens < 20 * 8192,
        "texts were completed for clients who had left: {generated_tokens}"
    );
}
