//! Tests that knowing the hash of a source folder or an imported model does not grant access to it.

use std::fs;
use std::path::Path;

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::events::ModelArtifact;
use api::spec::command::{CommandSpec, SourceId};
use client::ClusterClient;
use serde_json::Value;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::network::enter_network_namespace;
use crate::common::roles::{create_certificates, start_coordinator, write_config};
use crate::common::{
    RunningProcess, build_cli_command, eventually, free_ports, invoke_cli, invoke_cli_json,
    new_scratch_dir, run, wait_for_leader,
};

/// A shell script that sends an S3 request for the store key `$0` and prints the HTTP status.
const S3_REQUEST_SCRIPT: &str = r#"curl -sS -o /dev/null -w '%{http_code}' --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 \
    -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    "$@" "$AWS_ENDPOINT_URL/cohort-own-store/$0""#;

#[test]
fn identical_sources_and_models_are_isolated_between_projects() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = &*new_scratch_dir();
    create_certificates(folder);
    let ports = free_ports(1);
    let code_dir = &folder.join("code");
    let http_config = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let admin_config = &write_config(folder, "c", 1, ("127.0.0.1", &ports), http_config);
    set_lease(admin_config, SHORT_LEASE);
    let _coordinator = start_coordinator(admin_config);
    wait_for_leader(admin_config);

    fs::create_dir_all(code_dir).expect("created");
    fs::write(code_dir.join("inference.py"), "def model_fn(folder): ...\n").expect("written");
    let run_ok = |client_config: &Path, line: &str| {
        run(build_cli_command(client_config, &Vec::from_iter(line.split(' ')))
            .current_dir(code_dir))
        .expect_code(0)
    };
    let get_record =
        |kind: &str, id: &str| run_ok(admin_config, &format!("--json get {kind} {id}")).last_json();

    // Submits a command. Returns the ID of its source folder, and the store keys of the folder's
    // manifest and only file.
    let upload_source = |client_config: &Path, name: &str| {
        run_ok(client_config, &format!("run --name {name} --detach -- true"));
        let source = get_record("command", name)["spec"]["source"].clone();
        let id: SourceId = serde_json::from_value(source).expect("a source");
        let manifest_key = format!("source/{}/folders/{}.json", id.week, id.digest);
        let tree = fs::read(folder.join("store").join(&manifest_key)).expect("stored");
        let tree: store::FileTree = serde_json::from_slice(&tree).expect("a list");
        let file_key = tree.files().next().expect("a file").1.key.clone();
        (id, [manifest_key, file_key])
    };

    // With roles still off, the source is stored in the layout that earlier releases use.
    let legacy_source = upload_source(admin_config, "earlier");

    for line in [
        "project add a",
        "project add b",
        "user add ada --administrator",
        "roles on --strict=false",
    ] {
        run_ok(admin_config, line);
    }
    // Each user is (client config, API key).
    let [ann, eve, dan] =
        [("ann", "a"), ("eve", "b"), ("dan", "default")].map(|(user, project)| {
            run_ok(admin_config, &format!("user add {user} --role {project}=member"));
            let key = run_ok(admin_config, &format!("key create --user {user}")).stdout;
            let client_config = folder.join(user);
            let mut login = build_cli_command(
                &client_config,
                &["login", &format!("127.0.0.1:{}", ports[0]), "--ca"],
            );
            run(login.arg(folder.join("tls/ca.pem")).env("COHORT_KEY", &key)).expect_code(0);
            (client_config, Secret::new(key.trim()))
        });

    let s3_status = |client_config: &Path, key: &str, options: &[&str]| {
        let variables = invoke_cli_json(client_config, &["env"]).expect_code(0).last_json();
        let mut shell = std::process::Command::new("sh");
        for (name, value) in variables.as_object().expect("variables") {
            shell.env(name, value.as_str().expect("a text"));
        }
        run(shell.args(["-c", S3_REQUEST_SCRIPT, key]).args(options)).stdout
    };
    let is_denied = |status: String| status == "403" || status == "404";

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let config = ClusterConfig::load(admin_config).expect("settings");
    let coordinators = config.coordinator.addresses();
    let eve_client =
        runtime.block_on(ClusterClient::connect(&coordinators, &config.tls, eve.1.clone()));
    let eve_client = eve_client.expect("connected");

    let find_leaks_to_eve = |(id, keys): &(SourceId, [String; 2]), owner: &Path| {
        let mut leaks = Vec::new();
        for key in keys {
            assert_eq!(s3_status(owner, key, &[]), "200", "{key}");
            let status = s3_status(&eve.0, key, &[]);
            leaks.extend((!is_denied(status.clone())).then(|| format!("{status} for {key}")));
        }

        let spec = CommandSpec::new("copies".parse().expect("a name"), vec!["true".into()]);
        let spec = CommandSpec { source: Some(id.clone()), ..spec };
        match runtime.block_on(eve_client.submit(&spec)) {
            Ok(_) => leaks.push(format!("a run in the folder {}", id.digest)),
            Err(error) => {
                assert!(error.to_string().contains("does not belong to project `b`"), "{error}")
            }
        }
        leaks
    };

    let ann_source = upload_source(&ann.0, "of-ann");
    let mut leaks = find_leaks_to_eve(&ann_source, &ann.0);

    let import_model = |client_config: &Path, name: &str| {
        let models_uri = format!("s3://cohort/projects/{name}/models");
        let name = format!("many-{name}");
        let args = ["deploy", &models_uri, "--many", "--code", "inference.py", "--name", &name];
        // The deployment never finishes, because there is no worker.
        let _deploy =
            RunningProcess::start(build_cli_command(client_config, &args).current_dir(code_dir));
        eventually("the model", || {
            (invoke_cli(admin_config, &["get", "model", &name]).code == 0).then_some(())
        });
        let model_json: Value = get_record("model", &name)["spec"]["files"]["fact"].clone();
        serde_json::from_value::<ModelArtifact>(model_json).expect("a model")
    };

    let ann_model = import_model(&ann.0, "a");
    let manifest_key = format!("{}/files-import.json", ann_model.key);
    assert_eq!(s3_status(&ann.0, &manifest_key, &[]), "200");
    assert!(is_denied(s3_status(&eve.0, &manifest_key, &[])));
    let status = s3_status(&eve.0, &format!("{}/new", ann_model.key), &["-X", "PUT", "-d", "x"]);
    leaks.extend(
        (!is_denied(status.clone())).then(|| format!("{status} for a write to {}", ann_model.key)),
    );

    let copy = ModelArtifact { multi_model_uri: None, ..ann_model.clone() };
    match runtime.block_on(eve_client.register("copy".parse().expect("a name"), "", copy)) {
        Ok(_) => leaks.push(format!("a model with {manifest_key}")),
        Err(error) => assert!(error.to_string().contains("no model of project `b`"), "{error}"),
    }
    assert!(leaks.is_empty(), "project `b` gets of project `a`: {leaks:#?}");

    // Uploading identical content does not grant access either.
    assert_eq!(import_model(&eve.0, "b").sha256, ann_model.sha256);
    assert!(is_denied(s3_status(&eve.0, &manifest_key, &[])));
    assert_ne!(upload_source(&eve.0, "of-eve").0, ann_source.0);

    // A user who can read a run can rerun it in another project.
    run_ok(admin_config, "rerun of-ann --name again");
    let copied_digest = get_record("command", "again")["spec"]["source"]["digest"].clone();
    let default_prefix = api::spec::prefix::for_project("default");
    assert!(
        copied_digest.as_str().is_some_and(|it| it.starts_with(&default_prefix)),
        "it would go with `a`: {copied_digest}"
    );

    run_ok(admin_config, "roles on --strict");
    assert_eq!(find_leaks_to_eve(&legacy_source, &dan.0), Vec::<String>::new());
    run_ok(&dan.0, "rerun earlier --name later");
}
