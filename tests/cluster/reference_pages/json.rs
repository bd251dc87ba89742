//! Runs every command with `--json`, and generates docs/reference/json.md from the fields.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::Value;

use super::golden::assert_page_is_current;
use super::json_fields::FieldCollector;
use super::json_reference::render_reference_page;
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, eventually, fetch_job_status,
    new_scratch_dir, repo_path, wait_for_workers, write_small_job,
};

/// Commands that print no result, plus `build`, `train` and `features follow`, which need external
/// tools and have their fields checked by their own tests.
const UNCHECKED_COMMANDS: [&str; 6] =
    ["build", "coordinator", "worker", "join", "train", "features follow"];
/// Pairs of an alias and the command whose fields it prints.
const COMMAND_ALIASES: [(&str, &str); 17] = [
    ("backup-schedule delete", "delete"),
    ("backup-schedule list", "get"),
    ("backup-schedule show", "get"),
    ("checkpoint list", "checkpoints"),
    ("coordinator delete", "coordinator remove"),
    ("coordinator show", "status"),
    ("flow delete", "delete"),
    ("flow list", "get"),
    ("flow show", "get"),
    ("key delete", "key revoke"),
    ("key show", "get"),
    ("monitor delete", "delete"),
    ("pipeline delete", "delete"),
    ("project delete", "project remove"),
    ("project show", "get"),
    ("user delete", "user remove"),
    ("user show", "get"),
];

impl FieldCollector<'_> {
    fn run_standalone_commands(&mut self) {
        self.run("algorithms", "");
        self.run("catalogue", "");
        self.run("catalogue", "huggingface-textgeneration-gpt2 --job");
        self.run("example", "");
        self.run("example", "digits --output example");
        self.run("completions", "bash");
        self.run("manual", "--output manual");

        let mut packages_command =
            build_cli_command(Path::new("cluster"), &["--json", "packages", "unused"]);
        packages_command
            .args(["--only", "none", "--dry-run"])
            .env("PATH", crate::pythons::path_with_uv());
        self.record_output("packages", &crate::common::run(&mut packages_command).expect_code(0));

        self.run("certs", "--output certificates");
        self.run("launch slurm", "true");
        self.run("launch ssh", "--store s3://bucket/cohort host");
        self.run("launch k8s", "--store s3://bucket/cohort --image image");

        self.run("plan", "job.toml");
        self.run("data check", "job.toml");
        self.run("data check", "digits/job.toml");
        self.run("data pack", "text.txt --output text.pack");
        self.run("data scan", "job.toml --steps 2");

        self.run("chaos sample", "--output traces");
        self.run("chaos replay", "traces/sky-16.json");
        let trace = r#"{"metadata": {"gap_seconds": 1}, "data": [1]}"#;
        fs::write(self.folder.join("short.json"), trace).expect("written");
        self.run("chaos replay", "short.json");

        self.run("bench collective", "--ranks 2 --sizes 4KiB --iterations 1");
        self.run("bench train", "job.toml --steps 2 --warmup 1");
        self.run("bench recovery", "job.toml --faults 1 --set resources.ranks=2");
        self.run("bench checkpoint", "job.toml --rounds 1 --steps 8 --every 4 --state 1MB");

        let mut check = build_cli_command(Path::new("cluster"), &["--json", "check", "gpu"]);
        check.args(["--only", "speed,all-reduce", "--time", "0s"]).current_dir(self.folder);
        crate::gpu::with_mock_libraries(&mut check, self.folder).env("STANDIN_GPUS", "2");
        self.record_output("check gpu", &RunningProcess::start(&mut check).finish().expect_code(0));

        let error_output = self.start("algorithms", "unknown").finish().expect_code(2);
        self.record_output("any command that fails", &error_output);
    }

    fn run_coordinator_and_backup_commands(&mut self) {
        self.run_shared_store_commands();
        self.run("coordinator list", "");

        self.run("backup", "backup --without-store");
        fs::write(self.folder.join("backup.key"), "a".repeat(64)).expect("written");
        self.run("backup-schedule set", "nightly --key-file backup.key --without-store");
        self.run("backup-schedule run", "");
        self.run("restore", "nightly --key-file backup.key --list");
        self.run("restore", "nightly --key-file backup.key --check");
        self.run("certs", "--output cluster/tls --new-authority");

        let folder = new_scratch_dir();
        let hosts = crate::members::CoordinatorHosts::new(&folder, 3);
        let config = hosts.write_config("c1", &[1]);
        let mut run = |name: &str, arguments: &[&str]| {
            let args: Vec<_> = name.split(' ').chain(arguments.iter().copied()).collect();
            self.record_output(
                name,
                &crate::common::invoke_cli_json(&config, &args).expect_code(0),
            );
        };

        let _first_coordinator = crate::common::roles::start_coordinator(&config);
        let _joining_coordinators = [2, 3].map(|node| hosts.start_joining_coordinator(node));
        wait_for_workers(&config, 0);
        run("coordinator add", &["2", &hosts.address(2)]);
        run("coordinator replace", &["2", "3", &hosts.address(3)]);
        run("coordinator remove", &["3"]);

        let mut restore =
            build_cli_command(Path::new("restored"), &["--json", "restore", "backup"]);
        self.record_output(
            "restore",
            &RunningProcess::start(restore.current_dir(self.folder)).finish().expect_code(0),
        );
    }

    fn run_shared_store_commands(&mut self) {
        let config = self.folder.join("same-store.toml");
        let store = self.folder.join("cluster/store");
        fs::write(&config, format!("[store]\nuri = \"file://{}\"\n", store.display()))
            .expect("written");

        let dir = self.folder.join("neighbour");
        crate::common::invoke_cli_ok(
            &config,
            &format!("run --local --dir {} --name theirs -- true", dir.display()),
        );

        self.run("store runs", "");
        let other_cluster = self.run("store clusters", "").last_json();
        self.run(
            "store delete",
            &format!("{} --yes --force", other_cluster["cluster"].as_str().expect("a name")),
        );
    }

    fn run_prepared_data_command(&mut self) {
        // Any text will do, so the job trains on its own file.
        let job = crate::streamed_text::tiny_job("streamed.toml");
        fs::write(self.folder.join("streamed.toml"), job).expect("written");
        self.start("submit", "streamed.toml --follow").finish().expect_code(0);
        self.run("store prepared", "");
    }

    fn run_encryption_commands(&mut self) {
        let folder = self.folder.join("encrypted");
        let key = self.folder.join("store.key");
        let keys = ["1", "2"].map(|digit| digit.repeat(64));
        fs::write(&key, keys.join("\n")).and_then(|()| fs::create_dir(&folder)).expect("written");
        let config = format!("[store.encryption]\nkey_file = {key:?}\n");
        let (_cluster_process, dir) = crate::common::cluster_up_with_config(&folder, &config, 1);
        self.record_output(
            "renew-key",
            &crate::common::invoke_cli_json(&dir, &["renew-key"]).expect_code(0),
        );
    }

    fn run_worker_commands(&mut self) {
        self.run("status", "");
        self.run("doctor", "--bundle");
        self.run("env", "--user user");
        self.run("console", "");
        self.run("invite", "--share-token");
        self.run("workers", "");
        self.run("workers", "--all");

        self.run("drain", "w1");
        eventually("the worker to say why it leaves", || {
            self.start("workers", "").finish().stdout.contains("\"reason\"").then_some(())
        });
        self.run("undrain", "w1");

        let mut pool = self.start("capacity", "--share-token --min 1 --max 1 true");
        pool.wait_for("a machine", |event| event["event"] == "started");
        pool.signal(Signal::SIGTERM);
        self.record_output("capacity", &pool.finish().expect_code(0));
    }

    fn run_team_commands(&mut self) {
        self.run("project add", "vision --description images --folder /data --bucket images");
        self.run("project set", "vision --gpus 1");
        self.run("project list", "");

        self.run("user add", "ada --administrator");
        self.run("user set", "ada --title Ada");
        self.run("user list", "");
        self.run("team export", "");
        fs::write(self.folder.join("team.toml"), "[users.ann]").expect("written");
        self.run("team apply", "team.toml --dry-run");
        let key = self.run("key create", "--user ada").last_json();
        self.run("key list", "");

        self.run("roles close", "s3://backups/monday");
        self.run("roles open", "s3://backups/monday");
        self.run("roles allow-webhooks", "hooks.example");
        self.run("roles forbid-webhooks", "hooks.example");
        self.run("roles on", "--strict=false");
        self.run("certs", "--output cluster/tls --workers w9");
        self.run("revoke", "w9");
        for subcommand in ["roles show", "roles off"] {
            self.run(subcommand, "");
        }

        let login = crate::teams::login(
            &self.folder.join("cluster"),
            &self.folder.join("ada"),
            &key["key"],
        );
        self.record_output("login", &login.expect_code(0));
        self.run("whoami", "");
        self.record_output(
            "logout",
            &crate::common::invoke_cli_json(&self.folder.join("ada"), &["logout"]),
        );

        self.run("key revoke", key["id"].as_str().expect("an id"));
        self.run("user remove", "ada");
        self.run("delete", "images --kind bucket");
        self.run("project remove", "vision");
    }

    fn run_active_job_commands(&mut self) {
        let dir = self.folder.join("cluster");
        self.run(
            "submit",
            "job.toml --set name=long --set stop.max_steps=1000000000 --set resources.ranks=2",
        );
        let mut follow = self.start("follow", "long");
        follow.wait_for_checkpoint(1);
        self.run("job", "long");
        self.run("profile", "long --steps 1");
        self.run("jobs", "");

        self.run("run", "--detach --name waits --host-label zone=none true");
        self.run("queue", "");
        self.run("stop", "waits");
        self.run("delete", "waits");
        self.run("chaos run", "--duration 5s --every 1s --dry-run");
        self.run("chaos run", "--duration 1ms --every 1h");

        let stop = |collector: &mut Self| {
            collector.run("stop", "long");
            eventually("the job stops", || {
                (fetch_job_status(&dir, "long")["phase"] == "stopped").then_some(())
            });
        };
        let flight_output = self.start("flight", "long").finish().expect_code(0);
        self.record_output("flight", &strip_timing_dependent_fields(flight_output));
        stop(self);
        self.record_output("follow", &follow.finish());
        self.run("resume", "long");
        stop(self);

        // A job cannot be deleted until its ranks have exited.
        let try_delete =
            || Some(self.start("delete", "long").finish()).filter(|output| output.code == 0);
        let delete_output = eventually("the job is deleted", try_delete);
        self.record_output("delete", &delete_output);
    }

    fn run_finished_job_commands(&mut self) {
        self.run(
            "submit",
            "digits/job.toml --follow --set stop.max_steps=4 --set checkpoint.every_steps=2",
        );
        self.run("job", "digits");
        self.run("jobs", "");
        self.run("logs", "digits");
        self.run("metrics", "digits --points all");
        self.run("metrics", "digits --plot loss.svg");

        self.run("checkpoints", "digits");
        self.run("checkpoint verify", "digits");
        self.run("checkpoint diff", "digits");
        self.run("checkpoint export", "digits --output weights.safetensors");

        let orphans = self.folder.join("cluster/store/jobs/digits/checkpoints/000000000001-g1");
        fs::create_dir_all(&orphans).expect("a folder");
        fs::write(orphans.join("rank-00000-0.safetensors"), "orphan").expect("written");
        self.run("checkpoint gc", "digits");
    }

    fn run_model_commands(&mut self) {
        self.run(
            "submit",
            "job.toml --follow --set stop.max_steps=1 --set hyperparameters.family=llama",
        );
        self.run("export", "small --format safetensors --output exported");
        crate::chat::add_chat_template(&self.folder.join("exported"));
        self.run("import", "exported");

        let mut chat = build_cli_command(Path::new("cluster"), &["--json", "chat", "exported:1"]);
        let response = crate::chat::run_chat(chat.current_dir(self.folder), "fn").stdout;
        self.record_paths("chat: ", &serde_json::from_slice(&response).expect("JSON"), false);

        self.run("adapt", "exported:1 --merge base --name adapted");
        self.run("models", "");
        self.run("predict", "small --text fn --max-tokens 2");
        self.run("deploy", "digits --name reader");
        self.run("endpoints", "");
        self.run("lineage", "digits --kind model --up");
        self.run("predict", "reader --input digits/sample.json");

        let mut serve = self.start("serve", "digits:1 --listen 127.0.0.1:0");
        serve.wait_for("the server", |event| event["event"] == "serving");
        serve.signal(Signal::SIGTERM);
        self.record_output("serve", &serve.finish());
    }

    fn run_transform_commands(&mut self) {
        self.run("transform", "digits --data digits/sample.json --output answers --name batch");
        self.run(
            "recommend",
            "digits --replicas 1 --threads 1 --batch-max 1 --duration 100ms --rate 1",
        );
    }

    /// Runs an optimization that fails before installing anything. The SageMaker API tests cover a
    /// successful one.
    fn run_optimization_commands(&mut self) {
        self.run("optimize", "digits --data missing.csv --name faster --detach");
        self.start("follow", "faster").finish();
        self.start("delete", "faster").finish().expect_code(0);
    }

    /// Creates a notebook that fits on no worker, so nothing is installed.
    fn run_notebook_commands(&mut self) {
        self.run("notebook", "lab --gpus 64 --detach");
        self.start("delete", "lab --kind notebook").finish().expect_code(0);
    }

    /// Runs a labeling job that fails before installing the editor.
    fn run_labeling_commands(&mut self) {
        let task = "--task text-spans --classes a --output labels";
        self.run("label", &format!("missing.txt {task} --name spans --detach"));
        self.run("label", "--link spans --person ann");
        self.start("follow", "spans").finish();
        self.start("delete", "spans").finish().expect_code(0);
    }

    /// Runs a flow on missing data, so Python never starts.
    fn run_flow_commands(&mut self) {
        let flow = "[source]\nuri = 's3://cohort/absent.csv'";
        fs::write(self.folder.join("absent.toml"), flow).expect("written");
        self.run("flow run", "absent.toml --detach");
        self.run("flow steps", "");
    }

    fn run_combine_command(&mut self) {
        self.run("combine", "digits second=digits --direct --name both");
    }

    fn run_async_inference_commands(&mut self) {
        self.run("deploy", "digits --name queued --async");
        let async_request =
            self.run("predict", "queued --async --input digits/sample.json").last_json();
        let id = async_request["id"].as_str().expect("an id");
        self.run("predict", &format!("queued --result {id} --output answer.json"));
        self.run("predict", "queued --backlog");
        self.run("stop", "queued --endpoint");
    }

    /// Runs monitors on missing data, so Python never starts.
    fn run_monitor_commands(&mut self) {
        let data = "s3://cohort/absent.csv";
        fs::write(self.folder.join("labels.csv"), "id,label\na,1\n").expect("written");
        self.run("deploy", "digits --name watched --capture 100");

        let create_args =
            format!("watched --name seen --watch quality --label y --baseline {data} -d");
        self.run("monitor create", &create_args);
        self.run("monitor labels", "seen labels.csv");
        self.run("monitor run", "seen --detach");
        self.run("monitor pause", "seen");
        self.run("monitor resume", "seen");
        self.run("monitor show", "seen");
        self.run("monitor list", "");

        self.run("monitor compare", &format!("{data} {data} --name both --detach"));
        self.run("monitor report", "both");
        self.run("clarify", &format!("--data {data} --label y --facet x --detach"));
        self.start("stop", "watched --endpoint").finish().expect_code(0);
    }

    fn run_feature_store_commands(&mut self) {
        fs::write(self.folder.join("people.csv"), "id,at,age\n1,100,30\n").expect("written");
        let features = "--feature id:integer --feature at:float --feature age:integer";
        self.run("features create", &format!("people --id id --time at {features}"));
        self.run("features change", "people --describe age=years");
        self.run("features list", "");
        self.run("features show", "people");
        self.run("features search", "years");

        self.run("features load", "people people.csv");
        self.run("features get", "people 1");
        self.run("features sql", "FROM\"people\"");
        self.run("features join", "people.csv --features people --time at --output joined.csv");
        self.run("features remove", "people 1");
        self.run("features delete", "people");
    }

    fn run_registry_commands(&mut self) {
        self.run("register", "digits --group best --metric accuracy=1");
        self.run("model-group", "best --description digits");
        self.run("reject", "best");
        self.run("approve", "best:1");
        self.run("alias", "best:1 champion");

        self.run("deploy", "best@champion --name reader");
        self.run("rollback", "reader");
        self.run("scale", "reader --replicas 1 --track concurrency --target 4");
        self.run("scale", "reader --off");
        self.run("models", "best:1");
    }

    fn run_shadow_and_alarm_commands(&mut self) {
        self.run("deploy", "best:1 --name reader --shadow");
        self.run("shadow", "reader --end");
        self.run(
            "alarm create",
            "quiet --namespace shop --metric orders --below 1 --missing ignore",
        );
        self.run("alarm set", "quiet OK");
        self.run("alarm list", "");
        self.run("alarm show", "quiet");
        self.run("alarm delete", "quiet");
    }

    fn run_script_job_commands(&mut self) {
        fs::write(self.folder.join("save.sh"), "echo saved | tee $CLUSTER_OUTPUT_DIR/file")
            .expect("written");
        self.run("run", "--name script sh save.sh");
        self.run("download", "script");
        self.run("run", "--detach --name detached sh save.sh");

        self.run("compare", "script digits");
        self.run("rerun", "script");
        self.run("tag", "script team=a");
        self.run("runs", "--filter id=script");
        self.run("runs", "--filter kind=job");
        self.run("experiments", "");
    }

    fn run_trigger_commands(&mut self) {
        self.run("trigger create", "never --on model --filter name=none -- true");
        self.run("trigger list", "");
        for verb in ["show", "pause", "resume", "stop", "delete"] {
            self.run(&format!("trigger {verb}"), "never");
        }
    }

    fn run_tuning_commands(&mut self) {
        fs::write(self.folder.join("trial.sh"), "echo loss $1").expect("written");
        let search_args = r"--param x=0..1 --minimize loss --metric loss=loss.(\S+) --trials 1";
        self.run("tune", &format!("--name search {search_args} -- sh trial.sh {{x}}"));
        self.run("tune", &format!("--warm-start search {search_args} -- sh trial.sh {{x}}"));
    }

    fn run_pipeline_commands(&mut self) {
        let pipeline_toml = "[parameters]\nn = 1\n[steps.a]\nrun = 'true'\n[steps.b]\ncallback = 'well?'\nafter = 'a'";
        fs::create_dir(self.folder.join("flow")).expect("a folder");
        fs::write(self.folder.join("flow/pipeline.toml"), pipeline_toml).expect("written");
        self.run("pipeline check", "flow/pipeline.toml");
        self.run("pipeline save", "flow/pipeline.toml");

        for (name, answer_args, code) in
            [("pipeline run", "flow --reject", 7), ("pipeline retry", "flow", 0)]
        {
            let mut pipeline_process = self.start(name, "flow");
            pipeline_process.wait_for("the callback", |event| event["state"] == "waiting");
            self.run("pipeline answer", answer_args);
            self.record_output(name, &pipeline_process.finish().expect_code(code));
        }

        let id = self.run("pipeline runs", "").last_json()["run"].clone();
        self.run("pipeline show", id.as_str().expect("an id"));
        self.run("pipeline show", "flow");
        self.run("pipeline list", "");
    }

    fn run_schedule_commands(&mut self) {
        self.run("schedule submit", "job.toml --cron @yearly");
        self.run("schedule run", "--name yearly --every 365d sh save.sh");
        self.run("schedule list", "");
        self.run("get", "schedule yearly");
        for verb in ["show", "pause", "resume", "trigger", "stop", "delete"] {
            self.run(&format!("schedule {verb}"), "yearly");
        }
    }
}

/// Clears the findings and logged calls of a flight recorder report, which depend on timing while
/// the job runs.
fn strip_timing_dependent_fields(flight_output: CommandOutput) -> CommandOutput {
    let mut report = flight_output.last_json();
    report["findings"] = Value::Null;
    for rank in report["ranks"].as_array_mut().expect("ranks") {
        rank["log"]["entries"] = Value::Null;
    }
    CommandOutput { stdout: report.to_string(), ..flight_output }
}

#[test]
fn json_reference_page_is_up_to_date() {
    let folder = new_scratch_dir();
    write_small_job(&folder, "");
    fs::create_dir(folder.join("digits")).expect("a folder");
    for file in ["job.toml", "train.csv.gz", "validation.csv.gz", "sample.json"] {
        fs::copy(repo_path("examples/digits").join(file), folder.join("digits").join(file))
            .expect("copied");
    }

    let mut collector = FieldCollector { folder: &folder, field_paths: BTreeSet::new() };
    let mut cluster_process = collector.start("up", "--port 0 --slots 4");
    cluster_process.wait_for("up", |event| event["event"] == "up");
    wait_for_workers(&folder.join("cluster"), 1);

    collector.run_worker_commands();
    collector.run_coordinator_and_backup_commands();
    collector.run_active_job_commands();
    collector.run_finished_job_commands();
    collector.run_model_commands();
    collector.run_registry_commands();
    collector.run_shadow_and_alarm_commands();
    collector.run_transform_commands();
    collector.run_optimization_commands();
    collector.run_labeling_commands();
    collector.run_combine_command();
    collector.run_notebook_commands();
    collector.run_async_inference_commands();
    collector.run_monitor_commands();
    collector.run_feature_store_commands();
    collector.run_flow_commands();
    collector.run_script_job_commands();
    collector.run_tuning_commands();
    collector.run_pipeline_commands();
    collector.run_schedule_commands();
    collector.run_trigger_commands();
    collector.run_prepared_data_command();

    collector.run("project set", "default --budget 100");
    collector.run("cost", "");
    collector.run("cleanup", "--delete-runs-after 1s");
    collector.run("audit", "--action tag --limit 1");
    collector.run("audit", "--verify");

    collector.run_team_commands();
    for secret in ["signing-key", "token"] {
        for (step, options) in [("renew", ""), ("list", ""), ("retire", "--force")] {
            collector.run(&format!("{secret} {step}"), options);
        }
    }

    collector.run("down", "");
    collector.record_output("up", &cluster_process.finish());
    collector.run_encryption_commands();
    collector.run_standalone_commands();

    assert_page_is_current(
        "docs/reference/json.md",
        &render_reference_page(&collector.field_paths),
    );

    let commands_page = fs::read_to_string(repo_path("docs/reference/commands.md")).expect("read");
    let commands: Vec<&str> = commands_page
        .lines()
        .filter_map(|line| line.strip_prefix("## `cluster ")?.strip_suffix('`'))
        .collect();
    assert!(commands.contains(&"jobs"), "{commands:?}");
    for name in commands.iter().filter(|name| !UNCHECKED_COMMANDS.contains(name)) {
        let name = COMMAND_ALIASES.iter().find(|it| it.0 == *name).map_or(*name, |it| it.1);
        let belongs_to_command = |item: &String| {
            item.strip_prefix(name).is_some_and(|rest| rest.starts_with([':', ' ']))
        };
        assert!(
            collector.field_paths.iter().any(belongs_to_command),
            "this test must also run `cluster {name}`"
        );
    }
}
