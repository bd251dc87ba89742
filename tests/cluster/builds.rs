//! `cluster build`, and the `docker` and `sm-docker` of notebooks.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use crate::common::{
    Finished, command, does, free_ports, repository, run, says, scratch, up_with_slots,
    wait_for_workers,
};
use crate::containers::compile;

const BASE: &str =
    "FROM scratch\nCOPY busybox /bin/\nRUN [\"/bin/busybox\", \"--install\", \"-s\", \"/bin\"]\n";
const TWO_STAGES: &str = r#"ARG BASE=base
FROM ${BASE}:latest AS first
ARG WORD=one
ENV SAID=$WORD
COPY . /context
RUN cd /context && echo $SAID $(cat text) $(cat /version) $(stat -c %a text) $(readlink link) $(find . -type f | sort) >/made
FROM 000000000000.dkr.ecr.us-east-1.amazonaws.com/base
COPY --from=first /made /made
COPY program /bin/
ENTRYPOINT ["sh", "-c", "[ $0 = train ] && exec tee /opt/ml/model/made </made; exec program $0"]
"#;

fn write(folder: &Path, files: &[(&str, &str)]) {
    for (name, text) in files {
        fs::create_dir_all(folder.join(name).with_file_name("")).expect("created");
        fs::write(folder.join(name), text).expect("written");
    }
}

/// Writes the folder `base`, if this host can build it.
fn write_base(folder: &Path) -> bool {
    write(folder, &[("base/Dockerfile", &format!("{BASE}RUN echo old >/version\n"))]);
    Command::new("buildah").arg("--version").output().is_ok()
        && fs::copy("/bin/busybox", folder.join("base/busybox")).is_ok()
}

fn in_folder(folder: &Path, line: &str) -> Finished {
    run(command(&folder.join("c"), &Vec::from_iter(line.split(' '))).current_dir(folder))
}

/// Runs a script after `cluster env --docker`.
fn in_shell(folder: &Path, script: &str) -> Finished {
    let variables = in_folder(folder, "env --docker").expect_code(0).stdout;
    run(Command::new("sh").args(["-ec", &format!("{variables}\n{script}")]).current_dir(folder))
}

#[test]
fn an_image_is_built_trains_on_another_worker_and_serves() {
    let folder = &*scratch();
    let app = &folder.join("app");
    write(app, &[("Dockerfile", TWO_STAGES), ("text", "a"), ("data/x", ""), ("data/kept", "")]);
    write(app, &[(".dockerignore", "Dockerfile\n.*\n/data/\n!**/kept\n**.c\n"), ("sub/data", "")]);
    write(app, &[("sub/deep.c", "")]);
    let chmod = |mode| fs::set_permissions(app.join("text"), PermissionsExt::from_mode(mode));
    chmod(0o644).and_then(|()| symlink("text", app.join("link"))).expect("made");
    let python = std::env::var("COHORT_TEST_SM_DOCKER").ok();
    let Some(python) = python.filter(|_| write_base(folder) && compile(app)) else {
        return eprintln!("SKIPPED: builds: needs buildah, busybox, sm-docker and `cc -static`");
    };
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &["--workers", "2"]);
    wait_for_workers(&dir, 2);
    let build = |more: &str| {
        in_folder(folder, &format!("build app -t app --host-label cohort/worker=w1{more}"))
    };
    let made = || {
        let line = "run --sagemaker --name app --image app --host-label cohort/worker=w2";
        does(&dir, line).stdout
    };
    let offline = build("").expect_code(7).stderr;
    assert!(offline.contains("cannot fetch") && offline.lines().count() == 1, "{offline}");

    in_folder(folder, "build base -t base").expect_code(0);
    let first = build(" --json").expect_code(0).last_json();
    assert_eq!(first["image"], "app:latest");
    assert_eq!(made(), "one a old 644 text ./data/kept ./program ./sub/data ./text");
    // Any worker sees that nothing has changed.
    write(app, &[("data/x", "ignored")]);
    let again = in_folder(folder, "build app -t app --host-label cohort/worker=w2").expect_code(0);
    assert_eq!(again.stderr, "nothing has changed since the last build\n");
    says(&again, first["digest"].as_str().expect("a digest"));
    // A file, its mode, a link, the base and an argument each count.
    let gives = |more: &str, expected: &str| {
        build(more).expect_code(0);
        assert_eq!(made().split(" ./").next(), Some(expected));
    };
    write(app, &[("text", "b")]);
    gives("", "one b old 644 text");
    chmod(0o600).expect("changed");
    gives("", "one b old 600 text");
    fs::remove_file(app.join("link")).expect("removed");
    symlink("sub", app.join("link")).expect("made");
    gives("", "one b old 600 sub");
    write(folder, &[("base/Dockerfile", &format!("{BASE}RUN echo new >/version\n"))]);
    in_folder(folder, "build base -t base").expect_code(0);
    gives("", "one b new 600 sub");
    gives(" --build-arg WORD=two", "two b new 600 sub");
    says(&build(" --build-arg WORD=two --no-cache --target first").expect_code(0), "RUN cd");

    let closed = format!("\nFROM 127.0.0.1:{}/a\n", free_ports(1)[0]);
    for (text, expected) in [
        (
            "FROM base\n\n# why\nRUN true\nRUN echo && \\\n  exit 3\n",
            "line 5 of the Dockerfile: `RUN echo && exit 3` exited with code 3",
        ),
        ("FROM base\nRUN true &&\n  ls\n", "line 3 of the Dockerfile: found `ls`, expected an"),
        (closed.as_str(), "line 2 of the Dockerfile: cannot fetch the image"),
    ] {
        write(folder, &[("wrong", text)]);
        let told = build(" -f wrong").expect_code(7).stderr;
        assert!(told.lines().last().is_some_and(|line| line.contains(expected)), "{told}");
    }

    let script = format!(
        "name=000000000000.dkr.ecr.us-east-1.amazonaws.com/pushed:1
         echo secret | docker login --username AWS --password-stdin $name
         docker build -t local app; docker tag local $name; docker push $name; docker pull $name
         docker image ls | grep pushed
         if docker push example.com/local || docker tag absent $name || docker run local; then exit 9; fi
         cd app; {python} {}",
        repository("tests/cluster/builds/codebuild.py").display()
    );
    says(&in_shell(folder, &script).expect_code(0), "RUN cd /context");
}

#[test]
fn a_build_has_the_user_and_the_cache_of_its_project() {
    let folder = &*scratch();
    if !nix::unistd::geteuid().is_root() || !write_base(folder) {
        return eprintln!("SKIPPED: builds with roles: needs root, buildah and busybox");
    }
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    for line in
        ["user add ada --administrator", "project add a", "project add b", "roles on --strict"]
    {
        does(&dir, line);
    }
    let steps = "RUN cat /proc/self/uid_map >/users && chown 5:5 /users && cat /proc/sys/kernel/random/uuid >>/users\n";
    write(folder, &[("own/Dockerfile", &format!("FROM base\n{steps}"))]);
    let [a, b] = ["a", "b"].map(|project| {
        for name in ["base", "own"] {
            in_folder(folder, &format!("--project {project} build {name} -t {name}"))
                .expect_code(0);
        }
        let line = ["--project", project, "run", "--image", "own", "cat", "/users"];
        let told = run(command(&dir, &line).current_dir(folder.join("base"))).expect_code(0).stdout;
        Vec::from_iter(told.split_whitespace().map(str::to_owned))
    });
    write(folder, &[("own/Dockerfile", "FROM own--in-a\n")]);
    let refused = in_folder(folder, "--project b build own -t own").expect_code(7).stderr;
    assert!(refused.contains("needs the role viewer in project `a`"), "{refused}");
    // Root is one user of the host, and that is not root.
    assert!(a[1] != "0" && a[2] == "1" && a[1] != b[1] && a[3] != b[3], "{a:?} {b:?}");
}
