//! Tests importing models from the Hugging Face Hub, using a mock hub that redirects large files to
//! a second port, like a CDN.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use serde_json::{Value, json};

use crate::common::{
    RunningProcess, assert_no_file_contains, build_cli_command, flip_a_byte, invoke_cli_json,
    new_scratch_dir, repo_path, run, submit_local, weights_digest, write_small_job,
};
use crate::sagemaker::{find_python, run_client_script};

const TOKEN: &str = "hf_secret";
const SHARDS: [&str; 2] = ["model-1.safetensors", "model-2.safetensors"];

type RepoFiles = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct HubState {
    /// The files of each repository. Repositories in the `gated` organisation require the token.
    models: BTreeMap<String, RepoFiles>,
    /// The request line and headers of each request received.
    requests: Vec<String>,
    /// Whether to cut off the next download of a large file halfway.
    interrupt_next_download: bool,
    /// Every request before this time gets a 429 response.
    rate_limited_until: Option<Instant>,
    /// Requests whose head contains this string always get a 429 response with a one-minute
    /// `retry-after`.
    rate_limited_pattern: Option<&'static str>,
}

struct MockHub {
    url: String,
    home: PathBuf,
    state: Arc<Mutex<HubState>>,
}

impl MockHub {
    fn start(folder: &Path, models: BTreeMap<String, RepoFiles>) -> Self {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let [url, cdn_url] =
            listeners.each_ref().map(|it| format!("http://{}", it.local_addr().expect("bound")));

        let state = Arc::new(Mutex::new(HubState { models, ..HubState::default() }));
        for listener in listeners {
            let state = Arc::clone(&state);
            let cdn_url = cdn_url.clone();
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    handle_request(&mut state.lock().expect("no panic"), &cdn_url, stream);
                }
            });
        }

        Self { url, home: folder.join("home"), state }
    }

    /// Points `command` at this hub and clears any inherited Hugging Face settings.
    fn configure(&self, mut command: Command) -> Command {
        for name in [
            "HF_TOKEN",
            "HUGGING_FACE_HUB_TOKEN",
            "HF_TOKEN_PATH",
            "HF_HUB_CACHE",
            "HF_HUB_OFFLINE",
        ] {
            command.env_remove(name);
        }
        command
            .env("HF_ENDPOINT", &self.url)
            .env("HF_HOME", &self.home)
            .env("NO_PROXY", "127.0.0.1");
        command
    }

    /// Returns the requests received since the last call, one per line.
    fn take_requests(&self) -> String {
        std::mem::take(&mut self.state.lock().expect("no panic").requests).join("\n")
    }
}

fn handle_request(state: &mut HubState, cdn_url: &str, mut stream: TcpStream) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join(" ");
    state.requests.push(head.clone());

    let mut send = |status: u16, headers: &str, body: &[u8], bytes_to_send: usize| {
        let length = body.len();
        let response_head = format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
        );
        let bytes_to_send = if head.starts_with("HEAD") { 0 } else { bytes_to_send.min(length) };
        stream.write_all(&[response_head.as_bytes(), &body[..bytes_to_send]].concat()).ok();
    };

    if let Some(remaining) =
        state.rate_limited_until.and_then(|it| it.checked_duration_since(Instant::now()))
    {
        return send(429, &format!("ratelimit: \"api\";r=0;t={}\r\n", remaining.as_secs()), b"", 0);
    }
    if state.rate_limited_pattern.is_some_and(|text| head.contains(text)) {
        return send(429, "retry-after: 60\r\n", b"", 0);
    }

    let path = head.split(' ').nth(1).unwrap_or_default();
    let is_cdn_request = path.starts_with("/large");
    // The segments are: "", organisation, model, `revision` or `resolve`, the revision, the file
    // name.
    let path_segments = Vec::from_iter(
        path.trim_start_matches("/api/models").trim_start_matches("/large").split('/'),
    );
    let Some(files) = state.models.get(&path_segments[1..3].join("/")) else {
        return send(401, "x-error-code: RepoNotFound\r\n", b"", 0);
    };

    let sha1 = |bytes: &[u8]| api::hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref());
    let commit = sha1(&files["config.json"]);
    if path_segments[4] != commit && (path_segments[3], path_segments[4]) != ("revision", "main") {
        return send(404, "x-error-code: RevisionNotFound\r\n", b"", 0);
    }
    if path_segments[3] == "revision" {
        let names = Vec::from_iter(files.keys().map(|name| json!({ "rfilename": name })));
        return send(
            200,
            "",
            json!({ "sha": commit, "siblings": names }).to_string().as_bytes(),
            usize::MAX,
        );
    }

    let body = &files[path_segments[5]];
    if is_cdn_request {
        assert!(!head.contains(TOKEN), "another host got the token");
        let range_start =
            head.split_once("bytes=").and_then(|(_, rest)| rest.split('-').next()?.parse().ok());
        let bytes_to_send = if std::mem::take(&mut state.interrupt_next_download) {
            body.len() / 2
        } else {
            usize::MAX
        };
        send(
            if range_start.is_some() { 206 } else { 200 },
            "",
            &body[range_start.unwrap_or(0)..],
            bytes_to_send,
        );
    } else if path_segments[1] == "gated" && !head.contains(&format!("Bearer {TOKEN}")) {
        send(401, "x-error-code: GatedRepo\r\n", b"", 0);
    } else if path_segments[5].ends_with(".safetensors") {
        let hash = api::hex(digest(&SHA256, body).as_ref());
        send(
            302,
            &format!("x-linked-etag: \"{hash}\"\r\nlocation: {cdn_url}/large{path}\r\n"),
            b"",
            0,
        );
    } else {
        let hash = sha1(&[format!("blob {}\0", body.len()).as_bytes(), body].concat());
        send(200, &format!("etag: W/\"{hash}\"\r\n"), body, usize::MAX);
    }
}

/// Trains a small model. Returns the model's path and its files in `transformers` format, with the
/// weights in two shards.
fn train_and_export(folder: &Path) -> (String, RepoFiles) {
    let overrides = ["hyperparameters.family=llama", "stop.max_steps=10"];
    let output =
        run(&mut submit_local(&write_small_job(folder, ""), &folder.join("run"), &overrides));
    let native_model =
        output.expect_code(0).last_json()["model"].as_str().expect("a path").to_owned();

    let export_dir = folder.join("exported");
    invoke_cli_json(
        folder,
        &[
            "export",
            &native_model,
            "--format",
            "safetensors",
            "-o",
            export_dir.to_str().expect("UTF-8"),
        ],
    )
    .expect_code(0);

    let read = |name: &str| std::fs::read(export_dir.join(name)).expect("exported");
    let json_files = ["config.json", "tokenizer.json", "tokenizer_config.json"];
    let mut files = RepoFiles::from(json_files.map(|name| (name.to_owned(), read(name))));

    let weights = read("model.safetensors");
    let mut index = json!({});
    let tensors = safetensors::SafeTensors::deserialize(&weights).expect("valid").tensors();
    for (shard, is_first) in SHARDS.into_iter().zip([true, false]) {
        let shard_tensors = Vec::from_iter(
            tensors.iter().filter(|(name, _)| name.contains("mlp") == is_first).cloned(),
        );
        shard_tensors.iter().for_each(|(name, _)| index["weight_map"][name] = shard.into());
        files.insert(shard.into(), safetensors::serialize(shard_tensors, None).expect("valid"));
    }

    files.insert("model.safetensors.index.json".into(), index.to_string().into());
    files.insert(
        "chat_template.jinja".into(),
        "{% for m in messages %}{{ m.content }}{% endfor %}".into(),
    );
    files.insert("pytorch_model.bin".into(), "not needed".into());
    (native_model, files)
}

#[test]
fn with_roles_a_hub_token_is_a_project_secret() {
    let folder = &*new_scratch_dir();
    let hub = MockHub::start(
        folder,
        BTreeMap::from([("gated/tiny".to_owned(), train_and_export(folder).1)]),
    );
    let dir = folder.join("cluster");
    let mut cluster = RunningProcess::start(
        &mut hub.configure(build_cli_command(&dir, &["--json", "up", "--port", "0"])),
    );
    let http_url = cluster.wait_for("up", |event| event["event"] == "up")["http"].clone();

    let run_cli = |args: &str| invoke_cli_json(&dir, &Vec::from_iter(args.split(' ')));
    for args in ["project add vision", "user add ada --administrator", "roles on --strict=false"] {
        run_cli(args).expect_code(0);
    }
    run_cli("user add ann --role vision=member").expect_code(0);

    // The command receives the token, and so does its rerun.
    let script = "test \"$(echo $HF_TOKEN | tr _ -)\" = hf-secret";
    let run_with_token = |project: &str, name: &str, token: &str| {
        let variable = format!("HF_TOKEN={token}");
        let options = ["--project", project, "--name", name, "--env", &variable, "--retries", "0"];
        invoke_cli_json(&dir, &[&["run"], &options[..], &["--", "sh", "-c", script]].concat())
    };
    run_with_token("vision", "reads", TOKEN).expect_code(0);
    run_cli("--project vision rerun reads").expect_code(0);

    let job = run_cli("--project vision job reads").expect_code(0).last_json();
    let encrypted_token = job["spec"]["environment"]["HF_TOKEN"].as_str().expect("a text");
    assert!(encrypted_token.starts_with("sealed:"), "{job}");
    run_with_token("vision", "copied", encrypted_token).expect_code(0);
    assert_ne!(run_with_token("default", "stolen", encrypted_token).code, 0);

    // The token is also used to download a model created through the SageMaker API.
    let key =
        crate::common::invoke_cli(&dir, &["key", "create", "--user", "ann"]).expect_code(0).stdout;
    let call_sagemaker = |operation: &str, request: Value| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:sagemaker", "-u"]);
        curl.arg(key.trim().replacen('.', ":", 1)).arg(http_url.as_str().expect("a URL"));
        curl.args(["-H", "content-type: application/x-amz-json-1.1", "-H"]);
        curl.arg(format!("x-amz-target: SageMaker.{operation}")).args(["-d", &request.to_string()]);
        run(&mut curl).expect_code(0).stdout
    };

    let image = "763104351884.dkr.ecr.us-east-1.amazonaws.com/huggingface-pytorch-tgi-inference:2";
    let variables = json!({ "HF_MODEL_ID": "gated/tiny", "HUGGING_FACE_HUB_TOKEN": TOKEN });
    let create_response = call_sagemaker(
        "CreateModel",
        json!({
            "ModelName": "gated", "ExecutionRoleArn": "arn:aws:iam::123456789012:role/any",
            "PrimaryContainer": { "Image": image, "Environment": variables },
        }),
    );
    assert!(create_response.contains("ModelArn"), "{create_response}");

    let status = crate::common::eventually("the import", || {
        let model = run_cli("--project vision get model gated").expect_code(0).last_json();
        Some(model["status"].clone()).filter(|status| status["ended_ms"].is_number())
    });
    assert!(status["imported"].is_object(), "{status}");
    let description = call_sagemaker("DescribeModel", json!({ "ModelName": "gated" }));
    assert!(description.contains("sealed:") && !description.contains(TOKEN), "{description}");

    cluster.stop();
    assert_no_file_contains(&dir, TOKEN);
}

const CATALOGUE: &str = r#"entry = [
    { id = "our-llm-tiny", model = "org/Tiny", task = "text-generation", licence = "ours", fine_tune = true },
    { id = "our-llm-closed", model = "gated/tiny", task = "text-generation", licence = "ours", gated = true },
]"#;

/// Starts a mock hub and a cluster configured with `CATALOGUE`, and returns them with the cluster's
/// folder. First checks that an invalid catalogue file prevents startup.
fn start_with_catalogue(folder: &Path) -> (MockHub, RunningProcess, PathBuf) {
    let files = train_and_export(folder).1;
    let models = ["org/Tiny", "gated/tiny"].map(|name| (name.to_owned(), files.clone()));
    let hub = MockHub::start(folder, models.into());
    let dir = folder.join("cluster");

    let catalogue_file = folder.join("entries.toml");
    let config = folder.join("cluster.toml");
    let settings = format!("cluster.catalogue = {catalogue_file:?}\n");
    std::fs::write(&config, settings + crate::sagemaker::IGNORE_PROTECTIONS).expect("written");
    let mut args = Vec::from_iter("--json up --port 0 --slots 4 --config".split(' '));
    args.extend(config.to_str());

    for (valid_text, invalid_text, expected) in [
        ("text-generation", "text-generaton", "did you mean `text-generation`"),
        ("org/Tiny", "../Tiny", "expected ORG/NAME"),
        ("our-llm-closed", "our-llm-tiny", "an earlier entry has this id"),
        ("licence", "license", "entries.toml` line `2`: unknown key"),
    ] {
        std::fs::write(&catalogue_file, CATALOGUE.replacen(valid_text, invalid_text, 1))
            .expect("written");
        let rejection = run(&mut build_cli_command(&dir, &args[1..])).expect_code(2).stderr;
        assert!(rejection.contains(expected) && rejection.lines().count() == 1, "{rejection}");
    }

    std::fs::write(&catalogue_file, CATALOGUE).expect("written");
    let mut cluster = RunningProcess::start(&mut hub.configure(build_cli_command(&dir, &args)));
    cluster.wait_for("up", |event| event["event"] == "up");
    (hub, cluster, dir)
}

#[test]
fn a_custom_catalogue_entry_is_listed_deployed_and_fine_tuned() {
    let folder = &*new_scratch_dir();
    let (hub, _cluster, dir) = start_with_catalogue(folder);
    let run_cli = |args: &str| {
        run(hub
            .configure(build_cli_command(&dir, &Vec::from_iter(args.split(' '))))
            .current_dir(folder))
    };

    let search_results =
        run_cli("--json catalogue --task text-generation --search OURS").expect_code(0);
    assert_eq!(search_results.stdout.lines().count(), 2, "{search_results:?}");
    assert_eq!(search_results.last_json()["example"]["content_type"], "application/json");

    for (id, expected) in [
        ("our-llm-closed", "is gated: accept its terms"),
        ("our-llm-tini", "did you mean `our-llm-tiny`"),
        ("huggingface-tc-bert-base-cased", "fine-tune it first"),
    ] {
        let rejection = run_cli(&format!("deploy catalogue://{id}"));
        assert!(rejection.code != 0 && rejection.stderr.contains(expected), "{rejection:?}");
    }

    run_cli("deploy catalogue://our-llm-tiny").expect_code(0);
    run_cli("predict tiny --text fn --max-tokens 2").expect_code(0);

    let job = run_cli("catalogue our-llm-tiny --job").expect_code(0).stdout;
    std::fs::write(folder.join("tune.toml"), job).expect("written");
    let rows = "{\"prompt\": \"a\", \"completion\": \"b\"}\n".repeat(40);
    std::fs::write(folder.join("train.jsonl"), rows).expect("written");
    run_cli("submit tune.toml --follow").expect_code(0);
}

#[test]
fn the_sdk_finds_serves_and_fine_tunes_catalogue_entries_with_roles() {
    let Some(python) = find_python("COHORT_TEST_SAGEMAKER") else { return };
    let folder = &*new_scratch_dir();
    let (_hub, _cluster, dir) = start_with_catalogue(folder);
    let run_cli = |args: &str| {
        crate::common::invoke_cli(&dir, &Vec::from_iter(args.split(' '))).expect_code(0)
    };
    for args in ["project add vision", "user add ada --administrator", "roles on --strict=false"] {
        run_cli(args);
    }
    run_cli("user add ann --role vision=member");

    let key = run_cli("key create --user ann").stdout;
    let variables = run(build_cli_command(&dir, &["--json", "env"]).env("COHORT_KEY", key.trim()));
    let variables: BTreeMap<String, String> =
        serde_json::from_value(variables.expect_code(0).last_json()).expect("texts");

    let script = repo_path("tests/cluster/sagemaker/jumpstart.py");
    run(Command::new(python)
        .args(["-c", crate::sagemaker::FAST_POLLING_WRAPPER])
        .arg(script)
        .envs(variables))
    .expect_code(0);
}

#[test]
fn an_import_waits_out_a_short_rate_limit_and_reports_a_long_one() {
    let folder = &*new_scratch_dir();
    let hub = MockHub::start(folder, BTreeMap::new());
    let import = |rate_limit_duration: Duration| {
        hub.state.lock().expect("no panic").rate_limited_until =
            Some(Instant::now() + rate_limit_duration);
        run(&mut hub.configure(build_cli_command(folder, &["import", "hf://org/none"]))).stderr
    };

    // This limit outlasts all the default retry delays combined.
    let stderr = import(Duration::from_millis(2900));
    assert!(stderr.contains("was not found"), "{stderr}");
    assert!(hub.take_requests().lines().count() <= 2, "it has asked again too early");

    let rejection = import(Duration::from_secs(3999));
    assert!(rejection.contains("asks to wait 3") && rejection.contains("HF_TOKEN"), "{rejection}");
}

#[test]
fn a_missing_shard_is_reported_before_any_shard_is_downloaded() {
    let folder = &*new_scratch_dir();
    let (_, mut files) = train_and_export(folder);
    files.remove(SHARDS[1]);
    let hub = MockHub::start(folder, BTreeMap::from([("org/partial".to_owned(), files)]));

    let import = build_cli_command(&folder.join("c"), &["import", "hf://org/partial"]);
    let stderr = run(&mut hub.configure(import)).expect_code(3).stderr;
    assert!(stderr.contains(&format!("is missing the shard `{}`", SHARDS[1])), "{stderr}");
    assert!(!hub.take_requests().contains(SHARDS[0]));
}

#[test]
fn the_sdk_serves_a_model_with_tgi_and_djl_images() {
    let Some(python) = find_python("COHORT_TEST_SAGEMAKER") else { return };
    let folder = &*new_scratch_dir();
    let (native_model, files) = train_and_export(folder);
    let models = ["org/Tiny", "gated/tiny"].map(|name| (name.to_owned(), files.clone()));
    let hub = MockHub::start(folder, models.into());

    let dir = folder.join("c");
    let config = crate::sagemaker::write_sdk_config(&dir);
    let up_args = ["--json", "up", "--port", "0", "--slots", "2", "--config", &config];
    let mut cluster = RunningProcess::start(&mut hub.configure(build_cli_command(&dir, &up_args)));
    cluster.wait_for("up", |event| event["event"] == "up");

    let predict_args =
        ["predict", &native_model, "--text", "fn step_", "--max-tokens", "8", "--temperature", "0"];
    let expected = invoke_cli_json(&dir, &predict_args).expect_code(0).last_json();
    let text = expected.get("text").and_then(Value::as_str).expect("a text");

    let script = repo_path("tests/cluster/sagemaker/text_generation.py");
    let export_dir = folder.join("exported");
    let [script, export_dir] = [&script, &export_dir].map(|path| path.to_str().expect("UTF-8"));
    run_client_script(&python, &dir, &[script, export_dir, &json!(text).to_string()])
        .expect_code(0);
}

#[test]
fn python_serves_models_that_the_engine_does_not_support() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = crate::common::cluster_up_with_slots(&dir, 3, &[]);
    let script = repo_path("tests/cluster/other_models.py");
    run(Command::new(python).arg(script).arg(env!("CARGO_BIN_EXE_cluster")).arg(&dir))
        .expect_code(0);
}

#[test]
fn a_hub_model_is_imported_served_and_fine_tuned() {
    let folder = &*new_scratch_dir();
    let (native_model, files) = train_and_export(folder);
    let mut unsupported_files = files.clone();
    let mut pickle_only_files = files.clone();
    unsupported_files.insert("config.json".into(), r#"{"model_type": "mamba"}"#.into());
    pickle_only_files.retain(|name, _| !name.contains("safetensors"));
    let models = [
        ("org/Tiny", files.clone()),
        ("gated/tiny", files),
        ("org/other", unsupported_files),
        ("org/old", pickle_only_files),
    ];
    let hub = MockHub::start(folder, models.map(|(name, files)| (name.to_owned(), files)).into());

    let dir = folder.join("c");
    let hub_command =
        |args: &[&str]| hub.configure(build_cli_command(&dir, &[&["--json"], args].concat()));
    let run_cli = |args: &[&str]| run(&mut hub_command(args));

    for (uri, expected) in [
        ("hf://org/none", "was not found"),
        ("hf://none", "hf://ORG/none"),
        ("hf://org/Tiny@v2", "no such revision"),
        ("hf://org/Tiny/x.gguf", "is missing the file `x.gguf`"),
        ("hf://gated/tiny", "is gated"),
        ("hf://org/other", "vLLM"),
        ("hf://org/old", "as a pickle"),
    ] {
        let rejection = run_cli(&["import", uri]);
        assert!(rejection.stderr.contains(expected), "{rejection:?}");
    }
    assert!(
        !hub.take_requests().contains("safetensors") && !dir.exists(),
        "refused before the weights"
    );

    // Importing works before any cluster has been started.
    hub.state.lock().expect("no panic").interrupt_next_download = true;
    let args = ["-vvv", "predict", "hf://gated/tiny", "--text", "fn"];
    let verbose_output =
        run(hub_command(&args).env("HF_TOKEN", format!("{TOKEN}\n"))).expect_code(0);
    assert!(
        !verbose_output.stderr.contains(TOKEN) && hub.take_requests().contains("bytes="),
        "it is continued"
    );
    run_cli(&["import", "hf://org/Tiny"]).expect_code(0);
    assert!(!hub.take_requests().contains("pytorch_model.bin"));

    let predict = |model: &str| {
        run_cli(&[
            "predict",
            model,
            "--text",
            "fn step_",
            "--max-tokens",
            "8",
            "--temperature",
            "0",
        ])
    };
    let expected = predict(&native_model).expect_code(0).last_json();
    assert_eq!(predict("tiny").expect_code(0).last_json(), expected);

    let mut snapshots =
        std::fs::read_dir(hub.home.join("hub/models--org--Tiny/snapshots")).expect("there");
    let snapshot = snapshots.next().expect("one").expect("listed").path();
    flip_a_byte(&snapshot.join(SHARDS[0]));
    assert_eq!(run_cli(&["import", "hf://org/Tiny"]).expect_code(0).last_json()["version"], 1);
    assert_eq!(hub.take_requests().matches("GET /large").count(), 1, "only the damaged file");

    // The hub has separate rate limits for listings and for files.
    for pattern in ["/revision/", "/resolve/"] {
        hub.state.lock().expect("no panic").rate_limited_pattern = Some(pattern);
        let cached_import = run_cli(&["import", "hf://org/Tiny"]).expect_code(0);
        assert!(
            !cached_import.stderr.contains("waiting") && hub.take_requests().contains(pattern),
            "{cached_import:?}"
        );
    }
    hub.state.lock().expect("no panic").rate_limited_pattern = None;

    let args = ["import", "hf://org/Tiny", "--weights", "int4", "--name", "small"];
    let import_offline =
        || run(hub_command(&args).env("HF_HUB_OFFLINE", "1")).expect_code(0).stderr;
    assert!(!import_offline().contains("the cache is missing"));
    std::fs::remove_file(snapshot.join("chat_template.jinja")).expect("there");
    assert!(import_offline().contains("the cache is missing chat_template.jinja:"));
    let [config_link, moved_link] = ["tokenizer_config.json", "moved"].map(|it| snapshot.join(it));
    std::fs::rename(&config_link, &moved_link).expect("there");
    let refusal = run(hub_command(&args).env("HF_HUB_OFFLINE", "1"));
    assert!(refusal.code != 0 && refusal.stderr.contains("cache lacks tokenizer_config.json"));
    std::fs::rename(&moved_link, &config_link).expect("there");
    assert_eq!(hub.take_requests(), "");
    predict("small").expect_code(0);

    let job = folder.join("tune.toml");
    let settings = "name = \"tuned\"\nalgorithm = \"transformer\"\n[model]\nfrom = \"hf://org/Tiny\"\n\
                    [channels]\ntrain = { uri = \"text.txt\" }\n[stop]\nmax_steps = 2\n";
    std::fs::write(&job, settings).expect("written");
    let local_dir = folder.join("local");
    let local_run = run(&mut hub.configure(submit_local(&job, &local_dir, &[]))).expect_code(0);

    let up_args = ["up", "--port", "0", "--slots", "2"];
    let mut cluster = RunningProcess::start(&mut hub_command(&up_args));
    cluster.wait_for("up", |event| event["event"] == "up");
    let submit =
        |name: &str| run_cli(&["submit", job.to_str().expect("UTF-8"), "--follow", "--set", name]);
    hub.take_requests();
    assert_eq!(weights_digest(&submit("name=a").expect_code(0)), weights_digest(&local_run));
    assert!(!hub.take_requests().contains("resolve"), "it was imported before");

    // A new commit becomes a new model version, but a resumed job keeps the old one.
    let mut state = hub.state.lock().expect("no panic");
    state
        .models
        .get_mut("org/Tiny")
        .and_then(|it| it.get_mut("config.json"))
        .expect("there")
        .push(b' ');
    drop(state);

    let plan_output = run_cli(&["plan", job.to_str().expect("UTF-8")]).expect_code(0);
    assert!(!plan_output.stderr.contains("imported"), "{plan_output:?}");
    assert!(submit("name=b").expect_code(0).stderr.contains("as `tiny:2`"));

    hub.take_requests();
    let resume = ["resume", "tuned", "--local", "--set", "stop.max_steps=3"];
    run(&mut hub.configure(build_cli_command(&local_dir, &resume))).expect_code(0);
    assert_eq!(hub.take_requests(), "");
}
