//! Data stay with their project when a cluster is backed up or restored to another store, and when a name is used again.
//! `coordinator/core/tests/decisions/scripts/team_{places,names}.txt` have the details.

use std::fs;
use std::path::Path;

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
    assert!(name.starts_with("speech.removed-") && aside.path().join("rows.csv").exists(), "{name}");
    assert!(!sent.join("speech/rows.csv").exists() && sent.join("vision/rows.csv").exists());
    for project in ["speech", "default"] {
        watch(project, "aside", &format!("s3://cohort/projects/{name}/")).expect_code(DENIED);
    }
    cluster.stop();
}

#[test]
fn a_restore_mends_a_cluster_with_roles_whose_store_was_moved_by_hand() {
    let folder = &*scratch();
    let ask = |dir: &str, words: &str| run(&mut line(folder, dir, words));
    let rows = |dir: &str| folder.join(dir).join("store/buckets/cohort/projects/vision/rows.csv");
    let cluster = up(&folder.join("first"), &[]);
    for words in ["user add ada --administrator", "project add vision", "roles on"] {
        ask("first", words).expect_code(0);
    }
    let named = format!("file://{}", rows("first").display());
    ask("first", &format!("--project vision run --name reads --env ROWS={named} -- true")).expect_code(0);
    cluster.stop();

    fs::rename(folder.join("first"), folder.join("second")).expect("moved");
    let cluster = up(&folder.join("second"), &[]);
    assert_says(&ask("second", "--project vision rerun reads").expect_code(DENIED), "former store");
    let backup = folder.join("backup").display().to_string();
    assert_eq!(ask("second", &format!("backup {backup}")).expect_code(0).last_json()["closed"], true);
    cluster.stop();

    let former = format!("file://{}", folder.join("first/store").display());
    ask("third", &format!("restore {backup} --former-store {former}")).expect_code(0);
    let cluster = up(&folder.join("third"), &[]);
    let job = ask("third", "job reads").expect_code(0).last_json();
    assert_eq!(job["spec"]["environment"]["ROWS"], format!("file://{}", rows("third").display()));
    ask("third", "--project vision rerun reads").expect_code(0);
    cluster.stop();
}

#[test]
fn a_cluster_that_moves_from_a_folder_through_two_buckets_uses_only_the_last() {
    let Some(server) = Moto::start() else { return };
    let folder = &*scratch();
    let ask = |dir: &str, words: &str| run(&mut line(folder, dir, words)).expect_code(0);
    let keys = |bucket: &str| {
        let (_, list) = http(&server.address, &format!("GET /{bucket}?list-type=2"), SIGNED, b"");
        Vec::from_iter(list.split("<Key>").skip(1).filter_map(|it| Some(it.split_once('<')?.0.to_owned())))
    };
    let write_features = |dir: &str, address: &str, id: u32| {
        let token = fs::read_to_string(folder.join(dir).join("token")).expect("a token");
        let json = &format!("content-type: application/json\r\nauthorization: Bearer {}\r\n", token.trim());
        let put = format!(r#"{{"put":[{{"id":"{id}","at":1}}]}}"#);
        let write = || http(address, "PUT /features/people/records", json, put.as_bytes()).0;
        eventually("a write", || (write() == 200).then_some(()));
        assert_eq!(http(address, "POST /features/people/flush", json, b"{}").0, 200);
    };
    fs::write(folder.join("key"), "11".repeat(32)).expect("written");
    let more = format!("{ARCHIVES_AT_ONCE}[store.encryption]\nkey_file = '{}/key'\n", folder.display());
    let config = folder.join("cluster.toml");
    fs::write(&config, &more).expect("written");
    let (mut cluster, address) = up_with(folder, "first", &config);
    ask("first", "features create people --id id --time at --feature id:string --feature at:float");
    write_features("first", &address, 0);
    ask("first", "run --name ended --env OUT=s3://cohort/results -- true");
    eventually("a segment", || {
        let clusters = fs::read_dir(folder.join("first/store/records")).ok()?.flatten();
        let mut objects = clusters.flat_map(|it| fs::read_dir(it.path())).flatten().flatten();
        objects.find(|it| it.path().extension().is_some_and(|end| end == "zst"))
    });

    ["one", "two"].iter().for_each(|bucket| server.make_bucket(bucket));
    let mut former = ("first", Vec::new());
    for (number, bucket) in [(1, "one"), (2, "two")] {
        let backup = folder.join(format!("backup-{number}")).display().to_string();
        ask(former.0, &format!("backup {backup}"));
        cluster.stop();
        former.1 = keys("one");
        let store = fs::read_to_string(moto::config(folder, &server.address, bucket)).expect("read");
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
