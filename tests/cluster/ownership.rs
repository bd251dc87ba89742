//! Data stay with their project when a cluster is backed up or gets another store, and when a name is used again.
//! `coordinator/core/tests/decisions/scripts/team_{places,names}.txt` have the details.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::moto::{self, Moto};
use crate::common::{Finished, Running, command, eventually, http, run, scratch, up};

const DENIED: i32 = 6;
const ARCHIVES_AT_ONCE: &str = "[coordinator]\narchive_after = \"10ms\"\n";
/// The server accepts any signature.
const SIGNED: &str = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                      SignedHeaders=host, Signature=00\r\n";

/// A command for the cluster in `folder/dir`, in an empty current folder.
fn line(folder: &Path, dir: &str, line: &str) -> std::process::Command {
    fs::create_dir_all(folder.join("code")).expect("a folder");
    let words = Vec::from_iter(["--json"].into_iter().chain(line.split(' ')));
    let mut command = command(&folder.join(dir), &words);
    command.current_dir(folder.join("code"));
    command
}

/// The cluster, and the address of its HTTP port.
fn up_with(folder: &Path, dir: &str, config: &Path) -> (Running, String) {
    let words = format!("--config {} up --port 0 --slots 1", config.display());
    let mut up = Running::start(&mut line(folder, dir, &words));
    let event = up.wait_for("up", |event| event["event"] == "up");
    (up, event["http"].as_str().expect("a URL").trim_start_matches("http://").to_owned())
}

fn assert_says(finished: &Finished, words: &str) {
    assert!(finished.stderr.contains(words), "no `{words}` in {}", finished.stderr);
}

#[test]
fn backups_are_closed_and_a_removed_project_leaves_nothing_to_the_next() {
    let folder = &*scratch();
    let cluster = up(&folder.join("c"), &[]);
    let ask = |words: &str| run(&mut line(folder, "c", words));
    let watch = |project: &str, name: &str, place: &str| {
        ask(&format!("--project {project} trigger create {name} --objects {place} -- true"))
    };
    let data = folder.canonicalize().expect("a folder").join("data");
    fs::create_dir_all(data.join("in")).expect("a folder");
    let data = data.display();
    ask("user add ada --administrator").expect_code(0);
    ask(&format!("project add vision --folder {data}")).expect_code(0);
    // Also a backup from before there were roles.
    ask(&format!("backup {data}/monday")).expect_code(0);
    ask("roles on").expect_code(0);
    for place in [format!("{data}/monday/store"), data.to_string()] {
        assert_says(&watch("vision", "closed", &place).expect_code(DENIED), "has a backup");
    }
    watch("vision", "beside", &format!("{data}/in")).expect_code(0);
    ask(&format!("roles open {data}/monday/")).expect_code(0);
    watch("vision", "opened", &data.to_string()).expect_code(0);

    fs::create_dir_all(folder.join("c/store/buckets/unclaimed")).expect("a bucket");
    watch("default", "open", "s3://unclaimed/in/").expect_code(0);
    ask("roles on --strict").expect_code(0);
    assert_eq!(ask("roles on").expect_code(0).last_json()["strict"], true);
    watch("default", "strict", "s3://unclaimed/in/").expect_code(DENIED);
    ask("project set default --bucket unclaimed").expect_code(0);
    watch("default", "strict", "s3://unclaimed/in/").expect_code(0);

    ask("project add speech").expect_code(0);
    let projects = folder.join("c/store/buckets/cohort/projects");
    let sent = folder.join("c/store/source/9999999/sent");
    for place in [projects.join("speech"), sent.join("speech"), sent.join("vision")] {
        fs::create_dir_all(&place).expect("a folder");
        fs::write(place.join("rows.csv"), "1").expect("written");
    }
    ask("project remove speech").expect_code(0);
    ask("project add speech").expect_code(0);
    let left = Vec::from_iter(fs::read_dir(&projects).expect("a folder").flatten());
    let [aside] = &left[..] else { panic!("{left:?}") };
    let name = aside.file_name().display().to_string();
    assert!(
        name.starts_with("speech.removed-") && aside.path().join("rows.csv").exists(),
        "{name}"
    );
    assert!(!sent.join("speech/rows.csv").exists() && sent.join("vision/rows.csv").exists());
    for project in ["speech", "default"] {
        watch(project, "aside", &format!("s3://cohort/projects/{name}/")).expect_code(DENIED);
    }
    cluster.stop();
}

fn wait_for_file(folder: &Path, is_it: impl Fn(&Path) -> bool) {
    eventually("a file", || {
        let top = Vec::from_iter(fs::read_dir(folder).ok()?.flatten().map(|it| it.path()));
        let below = top.iter().flat_map(fs::read_dir).flatten().flatten().map(|it| it.path());
        below.chain(top.clone()).find(|path| is_it(path))
    });
}

#[test]
fn addresses_follow_a_store_that_is_moved_by_hand_but_not_one_that_is_named_by_mistake() {
    let folder = &*scratch();
    let ask = |dir: &str, words: &str| run(&mut line(folder, dir, words));
    let store = |dir: &str| format!("file://{}", folder.join(dir).join("store").display());
    let rows = |dir: &str| format!("{}/buckets/cohort/projects/vision/rows.csv", store(dir));
    let named = |dir: &str, job: &str| {
        let found = eventually("the job", || {
            Some(ask(dir, &format!("job {job}"))).filter(|it| it.code == 0)
        });
        found.last_json()["spec"]["environment"]["ROWS"].clone()
    };
    let reads = |job: &str| {
        let words =
            format!("--project vision run --name {job} --env ROWS={} -- true", rows("first"));
        ask("first", &words).expect_code(0);
    };
    let config = folder.join("cluster.toml");
    fs::write(&config, ARCHIVES_AT_ONCE).expect("written");
    let (cluster, _) = up_with(folder, "first", &config);
    ask("first", "project add vision").expect_code(0);
    reads("archived");
    wait_for_file(&folder.join("first/store/records"), |it| {
        it.extension().is_some_and(|end| end == "zst")
    });
    wait_for_file(&folder.join("first/store/clusters"), |_| true);
    cluster.stop();
    let cluster = up(&folder.join("first"), &[]);
    reads("live");
    cluster.stop();

    fs::write(&config, format!("[store]\nuri = '{}'\n", store("mistake"))).expect("written");
    let (cluster, _) = up_with(folder, "first", &config);
    assert_eq!(named("first", "live"), rows("first"));
    assert_eq!(ask("first", "roles show").last_json()["closed"], json!([store("first")]));
    let found = ask("first", "doctor").expect_code(5).last_json().to_string();
    assert!(found.contains(&format!("files are in `{}`", store("first"))), "{found}");
    cluster.stop();

    // With roles off, and then with roles on.
    for (former, dir) in [("first", "second"), ("second", "third")] {
        fs::rename(folder.join(former), folder.join(dir)).expect("moved");
        let cluster = up(&folder.join(dir), &[]);
        assert_eq!([named(dir, "live"), named(dir, "archived")], [rows(dir), rows(dir)]);
        for words in ["user add ada --administrator", "roles on"].iter().filter(|_| dir == "second")
        {
            ask(dir, words).expect_code(0);
        }
        ask(dir, "--project vision rerun archived").expect_code(0);
        let words = format!("--project vision run --env ROWS={} -- true", rows(former));
        assert_says(&ask(dir, &words).expect_code(DENIED), "former store");
        cluster.stop();
        assert!(!folder.join(former).exists());
    }
}

#[test]
fn a_restore_moves_open_requests_and_the_addresses_of_a_store_that_it_is_told_of() {
    let folder = &*scratch();
    let ask = |dir: &str, words: &str| run(&mut line(folder, dir, words)).expect_code(0);
    let result =
        |dir: &str| format!("file://{}/store/buckets/cohort/result", folder.join(dir).display());
    let ticket = |dir: &str| folder.join(dir).join("store/queues/cluster/endpoint-1/open/id");
    let cluster = up(&folder.join("second"), &[]);
    ask("second", &format!("run --name reads --env OUT={} -- true", result("first")));
    cluster.stop();
    fs::create_dir_all(ticket("second").parent().expect("a folder")).expect("a folder");
    let request = json!({ "output": result("second"), "failure": result("first") });
    fs::write(ticket("second"), request.to_string()).expect("written");
    let backup = folder.join("backup").display().to_string();
    assert_eq!(ask("second", &format!("backup {backup}")).last_json()["closed"], true);

    ask(
        "third",
        &format!("restore {backup} --former-store file://{}/first/store", folder.display()),
    );
    let moved: Value =
        serde_json::from_slice(&fs::read(ticket("third")).expect("read")).expect("JSON");
    assert_eq!(moved, json!({ "output": result("third"), "failure": result("third") }));
    fs::remove_file(ticket("third")).expect("removed");
    let cluster = up(&folder.join("third"), &[]);
    assert_eq!(
        ask("third", "job reads").last_json()["spec"]["environment"]["OUT"],
        result("third")
    );
    // A coordinator of an earlier release would take a changed record of the roles for "on".
    run(&mut line(folder, "third", "get roles cluster")).expect_code(3);
    cluster.stop();
}

#[test]
fn a_cluster_that_moves_from_a_folder_through_two_buckets_uses_only_the_last() {
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    let ask = |dir: &str, words: &str| run(&mut line(folder, dir, words)).expect_code(0);
    let keys = |bucket: &str| {
        let (_, list) = http(&server.address, &format!("GET /{bucket}?list-type=2"), SIGNED, b"");
        Vec::from_iter(
            list.split("<Key>").skip(1).filter_map(|it| Some(it.split_once('<')?.0.to_owned())),
        )
    };
    let write_features = |dir: &str, address: &str, id: u32| {
        let token = fs::read_to_string(folder.join(dir).join("token")).expect("a token");
        let json = &format!(
            "content-type: application/json\r\nauthorization: Bearer {}\r\n",
            token.trim()
        );
        let put = format!(r#"{{"put":[{{"id":"{id}","at":1}}]}}"#);
        let write = || http(address, "PUT /features/people/records", json, put.as_bytes()).0;
        eventually("a write", || (write() == 200).then_some(()));
        assert_eq!(http(address, "POST /features/people/flush", json, b"{}").0, 200);
    };
    fs::write(folder.join("key"), "11".repeat(32)).expect("written");
    let more =
        format!("{ARCHIVES_AT_ONCE}[store.encryption]\nkey_file = '{}/key'\n", folder.display());
    let config = folder.join("cluster.toml");
    fs::write(&config, &more).expect("written");
    let (mut cluster, address) = up_with(folder, "first", &config);
    ask("first", "features create people --id id --time at --feature id:string --feature at:float");
    write_features("first", &address, 0);
    ask("first", "run --name ended --env OUT=s3://cohort/results -- true");
    wait_for_file(&folder.join("first/store/records"), |it| {
        it.extension().is_some_and(|end| end == "zst")
    });

    ["one", "two"].iter().for_each(|bucket| server.make_bucket(bucket));
    let mut former = ("first", Vec::new());
    for (number, bucket) in [(1, "one"), (2, "two")] {
        let backup = folder.join(format!("backup-{number}")).display().to_string();
        ask(former.0, &format!("backup {backup}"));
        if bucket == "two" {
            let words = format!("--config {} restore {backup}", config.display());
            let refused = run(&mut line(folder, "beside", &words));
            assert!(refused.code != 0 && !folder.join("beside").exists());
            assert_says(&refused, "may still run");
        }
        cluster.stop();
        former.1 = keys("one");
        let store =
            fs::read_to_string(moto::config(folder, &server.address, bucket)).expect("read");
        fs::write(&config, store + &more).expect("written");
        ask(bucket, &format!("--config {} restore {backup}", config.display()));
        let (started, address) = up_with(folder, bucket, &config);
        (cluster, former.0) = (started, bucket);

        write_features(bucket, &address, number);
        let files = Vec::from_iter(keys(bucket).into_iter().filter(|it| it.ends_with(".parquet")));
        assert_eq!(files.len(), 1 + number as usize, "{files:?}");
        for key in files {
            assert!(key.starts_with("prefix/files/features/"), "{key}");
            let (_, content) = http(&server.address, &format!("GET /{bucket}/{key}"), SIGNED, b"");
            assert!(content.starts_with("PAR1"), "{key} is still encrypted");
        }
        let ended = eventually("the archive", || {
            Some(run(&mut line(folder, bucket, "job ended"))).filter(|it| it.code == 0)
        });
        let expected = format!("s3://{bucket}/prefix/files/results");
        assert_eq!(ended.last_json()["spec"]["environment"]["OUT"], expected);
    }
    assert_eq!(keys("one"), former.1);
    let closed = ask("two", "roles show").last_json()["closed"].to_string();
    assert!(closed.contains("s3://one/prefix") && closed.contains("backup-2"), "{closed}");
    cluster.stop();
}
