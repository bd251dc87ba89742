//! Priorities, quotas and labels. The decisions have golden scripts of their own, whose names begin with `queue_`.

use crate::common::{
    ask, ask_json, eventually, scratch, small_job, start, status, submit, undisturbed_digest,
    up_with_config,
};

#[test]
fn a_preempted_job_saves_its_state_and_ends_with_the_same_bits() {
    let folder = &*scratch();
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n");
    // Only the preemption writes a checkpoint before the end.
    let sets = ["stop.max_steps=200", "checkpoint.every_steps=0", "queue.host_labels.zone=a"];
    let expected = undisturbed_digest(&job, folder, &sets[..2]);
    let (_up, dir) = up_with_config(folder, "[worker]\nlabels = { zone = \"a\" }\n", 2);
    let mut following = submit(&job, &dir, &sets);
    following.wait_for_step(1);

    let go = folder.join("go");
    let wait = format!("until [ -e '{}' ]; do sleep 0.05; done", go.display());
    let urgent = start(&dir, &["run", "--name", "urgent", "--priority", "5", "sh", "-c", &wait]);
    eventually("the job to wait", || {
        let listed = ask(&dir, &["queue"]).expect_code(0).stdout;
        listed.contains("needs 2 slots on hosts with `zone=a`, 1 of 2 free").then_some(())
    });
    let first = &ask_json(&dir, &["queue"]).last_json()["waiting"][0];
    assert_eq!((&first["name"], &first["cause"]), (&"small".into(), &"capacity".into()));
    std::fs::write(go, "").expect("written");
    urgent.finish().expect_code(0);
    following.finish().expect_code(0);

    let status = status(&dir, "small");
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
    let counts = [&status["preemptions"], &status["failures"], &status["goodput"]["steps_redone"]];
    assert_eq!(counts, [1, 0, 0], "{status}");
    let text = ask(&dir, &["job", "small"]).stdout;
    assert!(text.contains("preempted for `urgent`, which has a higher priority"), "{text}");
    assert!(text.contains("training continues from step"), "{text}");

    let text = ask(&dir, &["project", "add", "lab", "--cpus", "1"]).expect_code(0).stderr;
    assert!(text.contains("warning: `default` has no quota"), "{text}");
    let refused = ask(&dir, &["run", "--project", "lab", "--name", "wide", "--ranks", "2", "true"]);
    let text = refused.expect_code(2).stderr;
    assert!(
        text.contains("`wide` needs 2 processors, but project `lab` has a quota of 1"),
        "{text}"
    );
}

#[test]
fn with_the_default_slots_an_endpoint_blocks_nothing_and_a_step_says_why_it_waits() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let mut up = start(&dir, &["up", "--port", "0"]);
    let slots = up.wait_for("up", |event| event["event"] == "up")["slots"].as_u64().expect("slots");
    submit(&small_job(folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);
    ask(&dir, &["deploy", "small"]).expect_code(0);
    let workers = ask(&dir, &["workers"]).stdout;
    assert!(workers.contains(&format!("0 of {slots}")), "{workers}");
    ask(&dir, &["run", "--ranks", &slots.to_string(), "true"]).expect_code(0);

    let (file, ranks) = (folder.join("pipeline.toml"), slots + 1);
    let steps = format!("name = \"wide\"\n[steps.all.run]\ncommand = \"true\"\nranks = {ranks}\n");
    std::fs::write(&file, steps).expect("written");
    let started = ask_json(&dir, &["pipeline", "run", file.to_str().expect("UTF-8"), "--detach"]);
    let run = started.expect_code(0).last_json()["run"].as_str().expect("an id").to_owned();
    let why = format!("queued: needs {ranks} slots, but the cluster has only {slots}");
    eventually("the step to say why it waits", || {
        ask(&dir, &["pipeline", "show", &run]).stdout.contains(&why).then_some(())
    });
    let why = why.trim_start_matches("queued: ");
    for list in [&["pipeline", "runs"][..], &["get", "pipeline-run"]] {
        assert!(ask(&dir, list).stdout.contains(why), "{list:?}");
        assert!(
            ask_json(&dir, list).last_json()["wait_reason"].to_string().contains(why),
            "{list:?}"
        );
    }
    let event = start(&dir, &["follow", &run, "--json"])
        .wait_for("a reason", |it| it["event"] == "waiting");
    assert!(event["step"] == "all" && event["reason"].to_string().contains(why), "{event}");
}

#[test]
fn work_behind_the_first_in_line_says_why_it_waits() {
    let folder = &*scratch();
    let (_up, dir) = up_with_config(folder, "", 1);
    for name in ["busy", "first"] {
        ask(&dir, &["run", "--detach", "--name", name, "sleep", "600"]).expect_code(0);
    }
    let mut following = submit(&small_job(folder, ""), &dir, &[]);
    let why = "needs 1 slot; `first` is first in line";
    following.wait_for("a reason", |it| it["event"] == "waiting" && it["reason"] == why);
    for shown in [&["jobs"][..], &["job", "small"]] {
        assert!(ask(&dir, shown).stdout.contains(why), "{shown:?}");
        assert_eq!(ask_json(&dir, shown).last_json()["wait_reason"], why, "{shown:?}");
    }
}
