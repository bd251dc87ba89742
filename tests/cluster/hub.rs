//! Models from the Hugging Face hub. A small one runs here, and keeps large files on a second port.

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
    Running, ask_json, assert_nowhere, command, flip_a_byte, repository, run, scratch, small_job,
    submit_local, weights_digest,
};
use crate::sagemaker::{client, python};

const TOKEN: &str = "hf_secret";
const SHARDS: [&str; 2] = ["model-1.safetensors", "model-2.safetensors"];

type Files = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct State {
    /// By repository. Those of the organisation `gated` need the token.
    models: BTreeMap<String, Files>,
    /// The head of each request.
    asked: Vec<String>,
    /// The next download of a large file ends halfway.
    breaks: bool,
    /// Until then, every request is refused as one too many.
    limited_until: Option<Instant>,
    /// The requests with this text in their head are refused for a minute, again and again.
    limited: Option<&'static str>,
}

struct Hub {
    url: String,
    home: PathBuf,
    state: Arc<Mutex<State>>,
}

impl Hub {
    fn start(folder: &Path, models: BTreeMap<String, Files>) -> Self {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let [url, files] =
            listeners.each_ref().map(|it| format!("http://{}", it.local_addr().expect("bound")));
        let state = Arc::new(Mutex::new(State { models, ..State::default() }));
        for listener in listeners {
            let (state, files) = (Arc::clone(&state), files.clone());
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    answer(&mut state.lock().expect("no panic"), &files, stream);
                }
            });
        }
        Self { url, home: folder.join("home"), state }
    }

    fn around(&self, mut command: Command) -> Command {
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

    /// The requests since the last call, as one text.
    fn asked(&self) -> String {
        std::mem::take(&mut self.state.lock().expect("no panic").asked).join("\n")
    }
}

fn answer(state: &mut State, elsewhere: &str, mut stream: TcpStream) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join(" ");
    state.asked.push(head.clone());
    let mut send = |status: u16, headers: &str, body: &[u8], sent: usize| {
        let length = body.len();
        let top = format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
        );
        let sent = if head.starts_with("HEAD") { 0 } else { sent.min(length) };
        stream.write_all(&[top.as_bytes(), &body[..sent]].concat()).ok();
    };
    if let Some(left) = state.limited_until.and_then(|it| it.checked_duration_since(Instant::now()))
    {
        return send(429, &format!("ratelimit: \"api\";r=0;t={}\r\n", left.as_secs()), b"", 0);
    }
    if state.limited.is_some_and(|text| head.contains(text)) {
        return send(429, "retry-after: 60\r\n", b"", 0);
    }
    let path = head.split(' ').nth(1).unwrap_or_default();
    let is_large = path.starts_with("/large");
    let parts = Vec::from_iter(
        path.trim_start_matches("/api/models").trim_start_matches("/large").split('/'),
    );
    let Some(files) = state.models.get(&parts[1..3].join("/")) else {
        return send(401, "x-error-code: RepoNotFound\r\n", b"", 0);
    };
    let sha1 = |bytes: &[u8]| api::hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref());
    let commit = sha1(&files["config.json"]);
    if parts[4] != commit && (parts[3], parts[4]) != ("revision", "main") {
        return send(404, "x-error-code: RevisionNotFound\r\n", b"", 0);
    }
    if parts[3] == "revision" {
        let names = Vec::from_iter(files.keys().map(|name| json!({ "rfilename": name })));
        return send(
            200,
            "",
            json!({ "sha": commit, "siblings": names }).to_string().as_bytes(),
            usize::MAX,
        );
    }
    let body = &files[parts[5]];
    if is_large {
        assert!(!head.contains(TOKEN), "another host got the token");
        let start =
            head.split_once("bytes=").and_then(|(_, rest)| rest.split('-').next()?.parse().ok());
        let sent = if std::mem::take(&mut state.breaks) { body.len() / 2 } else { usize::MAX };
        send(if start.is_some() { 206 } else { 200 }, "", &body[start.unwrap_or(0)..], sent);
    } else if parts[1] == "gated" && !head.contains(&format!("Bearer {TOKEN}")) {
        send(401, "x-error-code: GatedRepo\r\n", b"", 0);
    } else if parts[5].ends_with(".safetensors") {
        let hash = api::hex(digest(&SHA256, body).as_ref());
        send(
            302,
            &format!("x-linked-etag: \"{hash}\"\r\nlocation: {elsewhere}/large{path}\r\n"),
            b"",
            0,
        );
    } else {
        let hash = sha1(&[format!("blob {}\0", body.len()).as_bytes(), body].concat());
        send(200, &format!("etag: W/\"{hash}\"\r\n"), body, usize::MAX);
    }
}

/// A trained model, and its files as `transformers` would save them in two shards.
fn trained(folder: &Path) -> (String, Files) {
    let sets = ["hyperparameters.family=llama", "stop.max_steps=10"];
    let ended = run(&mut submit_local(&small_job(folder, ""), &folder.join("run"), &sets));
    let own = ended.expect_code(0).last_json()["model"].as_str().expect("a path").to_owned();
    let to = folder.join("exported");
    ask_json(
        folder,
        &["export", &own, "--format", "safetensors", "-o", to.to_str().expect("UTF-8")],
    )
    .expect_code(0);
    let read = |name: &str| std::fs::read(to.join(name)).expect("exported");
    let documents = ["config.json", "tokenizer.json", "tokenizer_config.json"];
    let mut files = Files::from(documents.map(|name| (name.to_owned(), read(name))));
    let (weights, mut index) = (read("model.safetensors"), json!({}));
    let tensors = safetensors::SafeTensors::deserialize(&weights).expect("valid").tensors();
    for (shard, is_first) in SHARDS.into_iter().zip([true, false]) {
        let part = Vec::from_iter(
            tensors.iter().filter(|(name, _)| name.contains("mlp") == is_first).cloned(),
        );
        part.iter().for_each(|(name, _)| index["weight_map"][name] = shard.into());
        files.insert(shard.into(), safetensors::serialize(part, None).expect("valid"));
    }
    files.insert("model.safetensors.index.json".into(), index.to_string().into());
    files.insert(
        "chat_template.jinja".into(),
        "{% for m in messages %}{{ m.content }}{% endfor %}".into(),
    );
    files.insert("pytorch_model.bin".into(), "not needed".into());
    (own, files)
}

#[test]
fn a_model_of_the_hub_is_imported_served_and_trained_further() {
    import_from_the_hub(false);
}

#[test]
fn with_roles_a_token_of_the_hub_is_a_secret_of_its_project() {
    let folder = &*scratch();
    let hub = Hub::start(folder, BTreeMap::from([("gated/tiny".to_owned(), trained(folder).1)]));
    let dir = folder.join("cluster");
    let mut up = Running::start(&mut hub.around(command(&dir, &["--json", "up", "--port", "0"])));
    let http = up.wait_for("up", |event| event["event"] == "up")["http"].clone();
    let line = |words: &str| ask_json(&dir, &Vec::from_iter(words.split(' ')));
    for words in ["project add vision", "user add ada --administrator", "roles on"] {
        line(words).expect_code(0);
    }
    line("user add ann --role vision=member").expect_code(0);

    // The program gets it, and so does its rerun.
    let script = "test \"$(echo $HF_TOKEN | tr _ -)\" = hf-secret";
    let starts = |project: &str, name: &str, token: &str| {
        let variable = format!("HF_TOKEN={token}");
        let options = ["--project", project, "--name", name, "--env", &variable, "--retries", "0"];
        ask_json(&dir, &[&["run"], &options[..], &["--", "sh", "-c", script]].concat())
    };
    starts("vision", "reads", TOKEN).expect_code(0);
    line("--project vision rerun reads").expect_code(0);
    let job = line("--project vision job reads").expect_code(0).last_json();
    let sealed = job["spec"]["environment"]["HF_TOKEN"].as_str().expect("a text");
    assert!(sealed.starts_with("sealed:"), "{job}");
    starts("vision", "copied", sealed).expect_code(0);
    assert_ne!(starts("default", "stolen", sealed).code, 0);

    // So does the download of a model of SageMaker's API.
    let key = crate::common::ask(&dir, &["key", "create", "--user", "ann"]).expect_code(0).stdout;
    let call = |operation: &str, request: Value| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:sagemaker", "-u"]);
        curl.arg(key.trim().replacen('.', ":", 1)).arg(http.as_str().expect("a URL"));
        curl.args(["-H", "content-type: application/x-amz-json-1.1", "-H"]);
        curl.arg(format!("x-amz-target: SageMaker.{operation}")).args(["-d", &request.to_string()]);
        run(&mut curl).expect_code(0).stdout
    };
    let image = "763104351884.dkr.ecr.us-east-1.amazonaws.com/huggingface-pytorch-tgi-inference:2";
    let variables = json!({ "HF_MODEL_ID": "gated/tiny", "HUGGING_FACE_HUB_TOKEN": TOKEN });
    let created = call(
        "CreateModel",
        json!({
            "ModelName": "gated", "ExecutionRoleArn": "arn:aws:iam::123456789012:role/any",
            "PrimaryContainer": { "Image": image, "Environment": variables },
        }),
    );
    assert!(created.contains("ModelArn"), "{created}");
    let status = crate::common::eventually("the import", || {
        let model = line("--project vision get model gated").expect_code(0).last_json();
        Some(model["status"].clone()).filter(|status| status["ended_ms"].is_number())
    });
    assert!(status["imported"].is_object(), "{status}");
    let described = call("DescribeModel", json!({ "ModelName": "gated" }));
    assert!(described.contains("sealed:") && !described.contains(TOKEN), "{described}");
    up.stop();
    assert_nowhere(&dir, TOKEN);
}

const CATALOGUE: &str = r#"entry = [
    { id = "our-llm-tiny", model = "org/Tiny", task = "text-generation", licence = "ours", fine_tune = true },
    { id = "our-llm-closed", model = "gated/tiny", task = "text-generation", licence = "ours", gated = true },
]"#;

/// The hub of these entries, a cluster that has them, and its folder. With a faulty file, it does not start.
fn with_catalogue(folder: &Path) -> (Hub, Running, PathBuf) {
    let files = trained(folder).1;
    let models = ["org/Tiny", "gated/tiny"].map(|name| (name.to_owned(), files.clone()));
    let (hub, dir) = (Hub::start(folder, models.into()), folder.join("cluster"));
    let (entries, config) = (folder.join("entries.toml"), folder.join("cluster.toml"));
    std::fs::write(&config, format!("cluster.catalogue = {entries:?}")).expect("written");
    let mut words = Vec::from_iter("--json up --port 0 --slots 4 --config".split(' '));
    words.extend(config.to_str());
    for (right, wrong, expected) in [
        ("text-generation", "text-generaton", "did you mean `text-generation`"),
        ("org/Tiny", "../Tiny", "expected ORG/NAME"),
        ("our-llm-closed", "our-llm-tiny", "an earlier entry has this id"),
        ("licence", "license", "entries.toml` line `2`: unknown key"),
    ] {
        std::fs::write(&entries, CATALOGUE.replacen(right, wrong, 1)).expect("written");
        let refused = run(&mut command(&dir, &words[1..])).expect_code(2).stderr;
        assert!(refused.contains(expected) && refused.lines().count() == 1, "{refused}");
    }
    std::fs::write(&entries, CATALOGUE).expect("written");
    let mut up = Running::start(&mut hub.around(command(&dir, &words)));
    up.wait_for("up", |event| event["event"] == "up");
    (hub, up, dir)
}

#[test]
fn an_added_entry_of_the_catalogue_is_listed_deployed_and_fine_tuned() {
    let folder = &*scratch();
    let (hub, _up, dir) = with_catalogue(folder);
    let line = |words: &str| {
        run(hub.around(command(&dir, &Vec::from_iter(words.split(' ')))).current_dir(folder))
    };
    let found = line("--json catalogue --task text-generation --search OURS").expect_code(0);
    assert_eq!(found.stdout.lines().count(), 2, "{found:?}");
    assert_eq!(found.last_json()["example"]["content_type"], "application/json");
    for (id, expected) in [
        ("our-llm-closed", "is gated: accept its terms"),
        ("our-llm-tini", "did you mean `our-llm-tiny`"),
        ("huggingface-tc-bert-base-cased", "fine-tune it first"),
    ] {
        let refused = line(&format!("deploy catalogue://{id}"));
        assert!(refused.code != 0 && refused.stderr.contains(expected), "{refused:?}");
    }
    line("deploy catalogue://our-llm-tiny").expect_code(0);
    line("predict tiny --text fn --max-tokens 2").expect_code(0);
    let job = line("catalogue our-llm-tiny --job").expect_code(0).stdout;
    std::fs::write(folder.join("tune.toml"), job).expect("written");
    let rows = "{\"prompt\": \"a\", \"completion\": \"b\"}\n".repeat(40);
    std::fs::write(folder.join("train.jsonl"), rows).expect("written");
    line("submit tune.toml --follow").expect_code(0);
}

#[test]
fn the_sdk_finds_serves_and_fine_tunes_entries_of_the_catalogue_with_roles() {
    let Some(python) = python("COHORT_TEST_SAGEMAKER") else { return };
    let folder = &*scratch();
    let (_hub, _up, dir) = with_catalogue(folder);
    let line =
        |words: &str| crate::common::ask(&dir, &Vec::from_iter(words.split(' '))).expect_code(0);
    for words in ["project add vision", "user add ada --administrator", "roles on"] {
        line(words);
    }
    line("user add ann --role vision=member");
    let key = line("key create --user ann").stdout;
    let variables = run(command(&dir, &["--json", "env"]).env("COHORT_KEY", key.trim()));
    let variables: BTreeMap<String, String> =
        serde_json::from_value(variables.expect_code(0).last_json()).expect("texts");
    let script = repository("tests/cluster/sagemaker/jumpstart.py");
    run(Command::new(python).args(["-c", crate::sagemaker::IMPATIENT]).arg(script).envs(variables))
        .expect_code(0);
}

#[test]
fn an_import_waits_as_long_as_the_hub_asks_or_says_how_long_that_is() {
    let folder = &*scratch();
    let hub = Hub::start(folder, BTreeMap::new());
    let import = |limit: Duration| {
        hub.state.lock().expect("no panic").limited_until = Some(Instant::now() + limit);
        run(&mut hub.around(command(folder, &["import", "hf://org/none"]))).stderr
    };
    // Longer than the usual pauses together.
    let waited = import(Duration::from_millis(2900));
    assert!(waited.contains("was not found"), "{waited}");
    assert!(hub.asked().lines().count() <= 2, "it has asked again too early");
    let refused = import(Duration::from_secs(3999));
    assert!(refused.contains("asks to wait 3") && refused.contains("HF_TOKEN"), "{refused}");
}

#[test]
fn the_sdk_serves_a_model_with_the_images_of_tgi_and_djl() {
    import_from_the_hub(true);
}

#[test]
fn python_serves_the_models_that_the_engine_lacks() {
    let Some(python) = python("COHORT_TEST_PYTHON") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = crate::common::up_with_slots(&dir, 3, &[]);
    let script = repository("tests/cluster/other_models.py");
    run(Command::new(python).arg(script).arg(env!("CARGO_BIN_EXE_cluster")).arg(&dir))
        .expect_code(0);
}

fn import_from_the_hub(with_sdk: bool) {
    let folder = &*scratch();
    let (own, files) = trained(folder);
    let (mut other, mut pickled) = (files.clone(), files.clone());
    other.insert("config.json".into(), r#"{"model_type": "mamba"}"#.into());
    pickled.retain(|name, _| !name.contains("safetensors"));
    let models = [
        ("org/Tiny", files.clone()),
        ("gated/tiny", files),
        ("org/other", other),
        ("org/old", pickled),
    ];
    let hub = Hub::start(folder, models.map(|(name, files)| (name.to_owned(), files)).into());
    let dir = folder.join("c");
    let with = |args: &[&str]| hub.around(command(&dir, &[&["--json"], args].concat()));
    let ask = |args: &[&str]| run(&mut with(args));
    for (address, expected) in [
        ("hf://org/none", "was not found"),
        ("hf://none", "hf://ORG/none"),
        ("hf://org/Tiny@v2", "no such revision"),
        ("hf://org/Tiny/x.gguf", "lacks the file `x.gguf`"),
        ("hf://gated/tiny", "is gated"),
        ("hf://org/other", "vLLM"),
        ("hf://org/old", "as a pickle"),
    ] {
        let refused = ask(&["import", address]);
        assert!(refused.stderr.contains(expected), "{refused:?}");
    }
    assert!(!hub.asked().contains("safetensors") && !dir.exists(), "refused before the weights");

    // No cluster has ever run.
    hub.state.lock().expect("no panic").breaks = true;
    let args = ["-vvv", "predict", "hf://gated/tiny", "--text", "fn"];
    let logged = run(with(&args).env("HF_TOKEN", format!("{TOKEN}\n"))).expect_code(0);
    assert!(!logged.stderr.contains(TOKEN) && hub.asked().contains("bytes="), "it is continued");
    ask(&["import", "hf://org/Tiny"]).expect_code(0);
    assert!(!hub.asked().contains("pytorch_model.bin"));
    let answer = |model: &str| {
        ask(&["predict", model, "--text", "fn step_", "--max-tokens", "8", "--temperature", "0"])
    };
    let expected = answer(&own).expect_code(0).last_json();
    assert_eq!(answer("tiny").expect_code(0).last_json(), expected);
    let mut snapshots =
        std::fs::read_dir(hub.home.join("hub/models--org--Tiny/snapshots")).expect("there");
    let snapshot = snapshots.next().expect("one").expect("listed").path();
    flip_a_byte(&snapshot.join(SHARDS[0]));
    assert_eq!(ask(&["import", "hf://org/Tiny"]).expect_code(0).last_json()["version"], 1);
    assert_eq!(hub.asked().matches("GET /large").count(), 1, "only the damaged file");
    // The hub has one limit for lists, and another for files.
    for limited in ["/revision/", "/resolve/"] {
        hub.state.lock().expect("no panic").limited = Some(limited);
        let cached = ask(&["import", "hf://org/Tiny"]).expect_code(0);
        assert!(!cached.stderr.contains("waiting") && hub.asked().contains(limited), "{cached:?}");
    }
    hub.state.lock().expect("no panic").limited = None;
    let args = ["import", "hf://org/Tiny", "--weights", "int4", "--name", "small"];
    let offline = || run(with(&args).env("HF_HUB_OFFLINE", "1")).expect_code(0).stderr;
    assert!(!offline().contains("the cache lacks"));
    std::fs::remove_file(snapshot.join("chat_template.jinja")).expect("there");
    assert!(offline().contains("the cache lacks chat_template.jinja:"));
    assert_eq!(hub.asked(), "");
    answer("small").expect_code(0);

    let job = folder.join("tune.toml");
    let settings = "name = \"tuned\"\nalgorithm = \"transformer\"\n[model]\nfrom = \"hf://org/Tiny\"\n\
                    [channels]\ntrain = { uri = \"text.txt\" }\n[stop]\nmax_steps = 2\n";
    std::fs::write(&job, settings).expect("written");
    let local = folder.join("local");
    let alone = run(&mut hub.around(submit_local(&job, &local, &[]))).expect_code(0);
    let mut up = Running::start(&mut with(&["up", "--port", "0", "--slots", "2"]));
    up.wait_for("up", |event| event["event"] == "up");
    let submit =
        |name: &str| ask(&["submit", job.to_str().expect("UTF-8"), "--follow", "--set", name]);
    hub.asked();
    assert_eq!(weights_digest(&submit("name=a").expect_code(0)), weights_digest(&alone));
    assert!(!hub.asked().contains("resolve"), "it was imported before");
    // A new commit is a new version, and a job that resumes keeps the old one.
    let mut state = hub.state.lock().expect("no panic");
    state
        .models
        .get_mut("org/Tiny")
        .and_then(|it| it.get_mut("config.json"))
        .expect("there")
        .push(b' ');
    drop(state);
    let planned = ask(&["plan", job.to_str().expect("UTF-8")]).expect_code(0);
    assert!(!planned.stderr.contains("imported"), "{planned:?}");
    assert!(submit("name=b").expect_code(0).stderr.contains("as `tiny:2`"));
    hub.asked();
    let resume = ["resume", "tuned", "--local", "--set", "stop.max_steps=3"];
    run(&mut hub.around(command(&local, &resume))).expect_code(0);
    assert_eq!(hub.asked(), "");

    let Some(python) = with_sdk.then(|| python("COHORT_TEST_SAGEMAKER")).flatten() else { return };
    let (script, exported) =
        (repository("tests/cluster/sagemaker/text_generation.py"), folder.join("exported"));
    let [script, exported] = [&script, &exported].map(|path| path.to_str().expect("UTF-8"));
    let text = expected.get("text").and_then(Value::as_str).expect("a text");
    client(&python, &dir, &[script, exported, &json!(text).to_string()]).expect_code(0);
}
