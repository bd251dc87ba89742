//! To know the hash of a source folder or an imported model gives no right to it.

use std::fs;
use std::path::Path;

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::events::ModelFact;
use api::spec::command::{CommandSpec, SourceId};
use client::ClusterClient;
use serde_json::Value;

use crate::common::network::own_network;
use crate::common::roles::{make_certificates, start_coordinator, write_config};
use crate::common::{
    Running, ask, ask_json, command, eventually, free_ports, run, scratch, wait_for_leader,
};

/// A request for the key `$0` of the store. Prints the status.
const S3: &str = r#"curl -sS -o /dev/null -w '%{http_code}' --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 \
    -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    "$@" "$AWS_ENDPOINT_URL/cohort-own-store/$0""#;

#[test]
fn equal_sources_and_models_of_two_projects_are_kept_apart() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    make_certificates(folder);
    let (ports, code) = (free_ports(1), &folder.join("code"));
    let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let root = &write_config(folder, "c", 1, ("127.0.0.1", &ports), http);
    let _coordinator = start_coordinator(root);
    wait_for_leader(root);
    fs::create_dir_all(code).expect("created");
    fs::write(code.join("inference.py"), "def model_fn(folder): ...\n").expect("written");
    let does = |at: &Path, line: &str| {
        run(command(at, &Vec::from_iter(line.split(' '))).current_dir(code)).expect_code(0)
    };
    let record = |kind: &str, id: &str| does(root, &format!("--json get {kind} {id}")).last_json();
    // The id of the folder that a new command has, and the keys of its list and of its file.
    let send = |at: &Path, name: &str| {
        does(at, &format!("run --name {name} --detach -- true"));
        let source = record("command", name)["spec"]["source"].clone();
        let id: SourceId = serde_json::from_value(source).expect("a source");
        let list = format!("source/{}/folders/{}.json", id.week, id.digest);
        let tree = fs::read(folder.join("store").join(&list)).expect("stored");
        let tree: store::Tree = serde_json::from_slice(&tree).expect("a list");
        let file = tree.files().next().expect("a file").1.key.clone();
        (id, [list, file])
    };
    // It is stored as by an earlier release.
    let earlier = send(root, "earlier");

    for line in ["project add a", "project add b", "user add ada --administrator", "roles on"] {
        does(root, line);
    }
    let [ann, eve, dan] =
        [("ann", "a"), ("eve", "b"), ("dan", "default")].map(|(user, project)| {
            does(root, &format!("user add {user} --role {project}=member"));
            let (key, at) =
                (does(root, &format!("key create --user {user}")).stdout, folder.join(user));
            let mut login = command(&at, &["login", &format!("127.0.0.1:{}", ports[0]), "--ca"]);
            run(login.arg(folder.join("tls/ca.pem")).env("COHORT_KEY", &key)).expect_code(0);
            (at, Secret::new(key.trim()))
        });
    let s3 = |at: &Path, key: &str, options: &[&str]| {
        let variables = ask_json(at, &["env"]).expect_code(0).last_json();
        let mut shell = std::process::Command::new("sh");
        for (name, value) in variables.as_object().expect("variables") {
            shell.env(name, value.as_str().expect("a text"));
        }
        run(shell.args(["-c", S3, key]).args(options)).stdout
    };
    let is_refused = |status: String| status == "403" || status == "404";
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let config = ClusterConfig::load(root).expect("settings");
    let coordinators = config.coordinator.addresses();
    let client =
        runtime.block_on(ClusterClient::connect(&coordinators, &config.tls, eve.1.clone()));
    let client = client.expect("connected");
    let open_to_eve = |(id, keys): &(SourceId, [String; 2]), owner: &Path| {
        let mut open = Vec::new();
        for key in keys {
            assert_eq!(s3(owner, key, &[]), "200", "{key}");
            let status = s3(&eve.0, key, &[]);
            open.extend((!is_refused(status.clone())).then(|| format!("{status} for {key}")));
        }
        let spec = CommandSpec::new("copies".parse().expect("a name"), vec!["true".into()]);
        let spec = CommandSpec { source: Some(id.clone()), ..spec };
        match runtime.block_on(client.submit(&spec)) {
            Ok(_) => open.push(format!("a run in the folder {}", id.digest)),
            Err(why) => {
                assert!(why.to_string().contains("does not belong to project `b`"), "{why}")
            }
        }
        open
    };

    let of_ann = send(&ann.0, "of-ann");
    let mut open = open_to_eve(&of_ann, &ann.0);
    let import = |at: &Path, name: &str| {
        let many = format!("s3://cohort/projects/{name}/models");
        let name = format!("many-{name}");
        let line = ["deploy", &many, "--many", "--code", "inference.py", "--name", &name];
        // It waits for a worker.
        let _deploy = Running::start(command(at, &line).current_dir(code));
        eventually("the model", || (ask(root, &["get", "model", &name]).code == 0).then_some(()));
        let fact: Value = record("model", &name)["spec"]["files"]["fact"].clone();
        serde_json::from_value::<ModelFact>(fact).expect("a model")
    };
    let of_a = import(&ann.0, "a");
    let list = format!("{}/files-import.json", of_a.key);
    assert_eq!(s3(&ann.0, &list, &[]), "200");
    assert!(is_refused(s3(&eve.0, &list, &[])));
    let status = s3(&eve.0, &format!("{}/new", of_a.key), &["-X", "PUT", "-d", "x"]);
    open.extend(
        (!is_refused(status.clone())).then(|| format!("{status} for a write to {}", of_a.key)),
    );
    let copy = ModelFact { many: None, ..of_a.clone() };
    match runtime.block_on(client.register("copy".parse().expect("a name"), "", copy)) {
        Ok(_) => open.push(format!("a model with {list}")),
        Err(why) => assert!(why.to_string().contains("no model of project `b`"), "{why}"),
    }
    assert!(open.is_empty(), "project `b` gets of project `a`: {open:#?}");

    // Equal content opens nothing either.
    assert_eq!(import(&eve.0, "b").sha256, of_a.sha256);
    assert!(is_refused(s3(&eve.0, &list, &[])));
    assert_ne!(send(&eve.0, "of-eve").0, of_ann.0);
    // Whoever may read a run can repeat it in another project.
    does(root, "rerun of-ann --name again");
    let copy = record("command", "again")["spec"]["source"]["digest"].clone();
    let own = api::spec::prefix::of_project("default");
    assert!(copy.as_str().is_some_and(|it| it.starts_with(&own)), "it would go with `a`: {copy}");

    does(root, "roles on --strict");
    assert_eq!(open_to_eve(&earlier, &dan.0), Vec::<String>::new());
    does(&dan.0, "rerun earlier --name later");
}
