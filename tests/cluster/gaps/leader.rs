//! With strict roles, no link and no address leads a task of the leader out of its project.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use serde_json::Value;

use crate::common::network::own_network;
use crate::common::{ask, command, eventually, run, scratch, up};

const REFUSAL: &str = "is not in a folder of project `a`";
/// `two` waits until the test has replaced the file that `three` reads.
const PROPERTY: &str = r#"
cache = false
outputs = "file://OWN/out"
steps.one.run.command = ["sh", "-c", 'echo "{\"value\": \"own\"}" > $CLUSTER_OUTPUT_DIR/report.json']
steps.one.files.report = "report.json"
steps.two.run.command = ["sh", "-c", "until [ -e OWN/go ]; do sleep 0.05; done"]
steps.two.after = "one"
steps.three.run.command = ["echo", "{steps.one.files.report.value}"]
steps.three.after = "two"
"#;

#[test]
fn digests_property_files_outputs_and_triggers_stay_in_their_project() {
    let Some(_network) = own_network() else { return };
    let folder = &*scratch();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let (dir, own, other) = (&folder.join("c"), &folder.join("a"), &folder.join("b"));
    for path in [own.join("data"), own.join("code"), other.clone()] {
        fs::create_dir_all(path).expect("created");
    }
    let secret = other.join("secret.json");
    fs::write(&secret, r#"{"value": "of-b"}"#).expect("written");
    let _up = up(dir, &[]);
    let does = |line: &str| {
        let mut command = command(dir, &Vec::from_iter(line.split(' ')));
        run(command.current_dir(own.join("code")))
    };
    does("user add ada --administrator").expect_code(0);
    does(&format!("project add a --folder {}", own.display())).expect_code(0);
    does(&format!("project add b --folder {}", other.display())).expect_code(0);
    does("roles on --strict").expect_code(0);
    let start = |name: &str, text: &str| {
        let file = own.join(format!("{name}.toml"));
        let text = text.replace("OWN", own.to_str().expect("UTF-8"));
        fs::write(&file, format!("name = '{name}'\n{text}")).expect("written");
        let line = format!("--json --project a pipeline run {} --detach", file.display());
        does(&line).expect_code(0).last_json()["run"].as_str().expect("an id").to_owned()
    };
    // The record of a run that has ended.
    let ended = |id: &str| {
        eventually("the end of a run", || {
            let found = ask(dir, &["--json", "get", "pipeline-run", id]).expect_code(0);
            let phase = found.last_json()["status"]["phase"].clone();
            (phase == "failed" || phase == "succeeded").then_some(found.stdout)
        })
    };

    symlink(other, own.join("away")).expect("linked");
    let writes = r#"steps.one.run.command = ["sh", "-c", "echo a > $CLUSTER_OUTPUT_DIR/file"]"#;
    let writes_to =
        |name: &str| ended(&start(name, &format!("outputs = 'file://OWN/{name}'\n{writes}")));
    let reads = |data: &str| format!("steps.one.run = {{ command = 'true', data.in = '{data}' }}");
    let is_cached = |name: &str| dir.join(format!("store/pipelines/{name}/cache")).exists();
    let trigger = |name: &str, watched: &str| {
        let options = "--every 100ms --settle 100ms --existing -- true";
        does(&format!(
            "--project a trigger create {name} --objects {}/{watched} {options}",
            own.display()
        ))
    };
    let fires = |name: &str| {
        eventually("a run of the trigger", || {
            let found = does(&format!("--json --project a trigger show {name}")).last_json();
            (found["status"]["runs"] == 1).then_some(())
        });
    };

    let told = writes_to("away");
    let of_b = Vec::from_iter(fs::read_dir(other).expect("listed").flatten().map(|it| it.path()));
    assert_eq!(of_b.len(), 1, "the leader has written to another project: {of_b:?}");
    assert!(told.contains(REFUSAL), "{told}");

    // Without strict roles, links work as they did.
    does("roles on --strict=false").expect_code(0);
    let mounted = folder.join("mounted");
    fs::create_dir(&mounted).and_then(|()| symlink(&mounted, own.join("mounted"))).expect("linked");
    let told = writes_to("mounted");
    assert_eq!(fs::read_dir(&mounted).expect("listed").count(), 1, "{told}");
    fs::create_dir(own.join("sets")).expect("created");
    symlink(&mounted, own.join("sets/all")).expect("linked");
    let told = ended(&start("plain", &reads("OWN/sets")));
    assert!(!told.contains(REFUSAL), "{told}");
    eventually("its result in the cache", || is_cached("plain").then_some(()));
    trigger("plain", "mounted").expect_code(0);
    fires("plain");
    does("--project a trigger delete plain").expect_code(0);
    symlink(dir, own.join("cluster")).expect("linked");
    assert!(writes_to("cluster").contains(REFUSAL));

    does("roles on --strict").expect_code(0);
    let id = start("property", PROPERTY);
    let report = own.join(format!("out/{id}/one/report.json"));
    eventually("the output in its own folder", || report.exists().then_some(()));
    fs::remove_file(&report).and_then(|()| symlink(&secret, &report)).expect("replaced");
    fs::write(own.join("go"), "").expect("written");
    let told = ended(&id);
    assert!(told.contains(REFUSAL) && !told.contains("of-b"), "{told}");

    // A link within the project is followed, so the cache sees what it leads to.
    symlink(own.join("go"), own.join("data/inside")).expect("linked");
    ended(&start("inside", &reads("OWN/data")));
    eventually("its result in the cache", || is_cached("inside").then_some(()));
    symlink(&secret, own.join("data/outside")).expect("linked");
    for (name, data) in [("linked", "OWN/data"), ("named", secret.to_str().expect("UTF-8"))] {
        let told: Value = serde_json::from_str(&ended(&start(name, &reads(data)))).expect("JSON");
        let miss = told["status"]["steps"]["one"]["cache"].as_str().unwrap_or_default();
        assert!(miss.contains(REFUSAL) && !is_cached(name), "{told}");
    }

    assert!(trigger("new", "data").expect_code(2).stderr.contains(REFUSAL));
    fs::remove_file(own.join("data/outside")).expect("removed");
    trigger("own", "data").expect_code(0);
    fires("own");
}
