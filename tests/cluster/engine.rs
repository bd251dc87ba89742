//! Many requests at once to a language model whose cache is too small for them.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;

use crate::common::{ask_json, eventually, http, scratch, small_job, up_with_config};

#[test]
fn a_thousand_requests_with_cancellations_get_their_own_tokens_and_leak_no_page() {
    let folder = &*scratch();
    // 12 pages; a whole context takes 4.
    let (_up, dir) = up_with_config(folder, "[serve]\ncache_size = \"96KiB\"\nthreads = 1\n", 2);
    let ask = |args: &[&str]| ask_json(&dir, args).expect_code(0).last_json();
    let job = small_job(folder, "");
    let sets = ["--set", "hyperparameters.sequence_length=64", "--set", "stop.max_steps=2"];
    ask(&[&["submit", job.to_str().expect("UTF-8"), "--follow"], &sets[..]].concat());
    let endpoint = ask(&["deploy", "small"]);
    let address = endpoint["status"]["replicas"]["0"].as_str().expect("an address");
    let request = |kind: usize, max_tokens: usize, stream: bool| {
        let text = "fn step_7(rank: usize) -> usize { rank + 7 } ".repeat(2);
        let prompt = &text[kind % 3..][..1 + kind * 7 % 60];
        json!({"prompt": prompt, "max_tokens": max_tokens, "seed": kind, "stream": stream})
            .to_string()
    };
    let answer = |kind: usize| {
        http(address, "POST /invocations", "", request(kind, 1 + kind % 23, false).as_bytes())
    };
    let alone = Vec::from_iter((0..50).map(answer));
    assert!(alone.iter().all(|(status, _)| *status == 200), "{alone:?}");
    let leave = |kind: usize, stream: bool| {
        let body = request(kind, 8192, stream);
        let mut socket = TcpStream::connect(address).expect("connected");
        let head =
            format!("POST /invocations HTTP/1.1\r\nhost: x\r\ncontent-length: {}", body.len());
        socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
        match stream {
            true => socket.read_exact(&mut [0; 12]).expect("the stream begins"),
            false => assert_eq!(answer(kind), alone[kind]),
        }
    };
    std::thread::scope(|scope| {
        for client in 0..20u64 {
            let (answer, leave, alone) = (&answer, &leave, &alone);
            scope.spawn(move || {
                for turn in 0..50 {
                    let dice = (client * 50 + turn).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
                    let kind = dice as usize % alone.len();
                    match dice / 50 % 10 {
                        way @ (0 | 1) => leave(kind, way == 0),
                        _ => assert_eq!(answer(kind), alone[kind]),
                    }
                }
            });
        }
    });
    let metric = |name: &str| -> u64 {
        let (page, name) =
            (http(address, "GET /metrics", "", b"").1, format!("cohort_serve_{name} "));
        let value = page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok());
        value.unwrap_or_else(|| panic!("no {name}in {page}"))
    };
    let texts = |state| metric(&format!("texts{{state=\"{state}\"}}"));
    eventually("all texts end", || (texts("running") + texts("waiting") == 0).then_some(()));
    let pages = |state| metric(&format!("cache_pages{{state=\"{state}\"}}"));
    eventually("no page is used", || (pages("used") == 0).then_some(()));
    assert!(metric("preemptions_total") > 0 && metric("tokens_total{kind=\"cached\"}") > 0);
    let generated = metric("tokens_total{kind=\"generated\"}");
    // About 100 clients leave in each way, and each has asked for 8,192 tokens.
    assert!(generated < 20 * 8192, "texts were completed for clients who had left: {generated}");
}
