//! A host's caches keep to their limit, make room on a full disk, and heal after a power cut.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{Finished, Running, command, eventually, repository, run, scratch};
use crate::containers::compile;
use crate::full_disk::SmallDisk;
use crate::pythons::path_with_uv;

/// A cluster whose user has `cache` in the test's folder as `~/.cache`.
struct Host {
    folder: PathBuf,
    _up: Running,
}

impl Host {
    fn start(folder: &Path, worker_settings: &str) -> Self {
        let work = folder.join("work");
        fs::create_dir_all(&work).expect("created");
        let config = folder.join("cluster.toml");
        let text = format!("[worker]\npackages = '{}'\n{worker_settings}", work.display());
        fs::write(&config, text).expect("written");

        let mut up = command(&folder.join("c"), &["--json", "up", "--port", "0", "--slots", "2"]);
        up.arg("--config").arg(config).env("PATH", path_with_uv());
        let mut up = Running::start(up.env("XDG_CACHE_HOME", folder.join("cache")));
        up.wait_for("up", |event| event["event"] == "up");
        Self { folder: folder.to_owned(), _up: up }
    }

    fn can_build_images(&self) -> bool {
        let is_compiled = compile(&self.folder.join("work"));
        if !is_compiled {
            eprintln!("SKIPPED: images: `cc -static` does not work here");
        }
        is_compiled
    }

    /// Writes this version of the package and of the image.
    fn publish(&self, version: u32, mib: u32) {
        let mut python = Command::new("python3");
        python.arg(repository("tests/cluster/host_caches.py"));
        python.args([version.to_string(), mib.to_string()]);
        run(python.current_dir(self.folder.join("work"))).expect_code(0);
    }

    fn run(&self, arguments: &[&str]) -> Finished {
        let mut cluster = command(&self.folder.join("c"), &[&["run"], arguments].concat());
        run(cluster.current_dir(self.folder.join("work")))
    }

    /// Returns whether the host had to install the package.
    fn use_package(&self, version: u32, options: &[&str]) -> bool {
        fs::write(self.folder.join("work/list.txt"), format!("heavy=={version}")).expect("written");
        let code = "import heavy; print(heavy.VERSION)";
        let arguments = ["--requirements", "list.txt", "--", "python", "-c", code];
        let ended = self.run(&[options, &arguments].concat()).expect_code(0);
        assert_eq!(ended.stdout, version.to_string());
        ended.stderr.contains("installing the packages")
    }

    /// Returns whether the host had to unpack the image.
    fn use_image(&self, version: u32, options: &[&str]) -> bool {
        let image = format!("./image-{version}");
        let ended = self.run(&[options, &["--image", &image]].concat()).expect_code(0);
        assert!(ended.stdout.starts_with(&image[2..]), "{ended:?}");
        ended.stderr.contains("unpacking layer")
    }

    fn cached_kib(&self) -> u64 {
        shell(&self.folder, "du -sk cache/cohort | cut -f1").parse().expect("a number")
    }

    /// Empties the cached files with these names. An empty `complete` is what earlier releases wrote.
    fn truncate(&self, names: &[&str]) {
        for name in names {
            shell(
                &self.folder,
                &format!("find cache -type f -name {name} -exec truncate -s 0 {{}} +"),
            );
        }
    }
}

fn shell(folder: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(folder)).expect_code(0).stdout
}

#[test]
fn packages_keep_to_the_limit_and_leave_the_users_cache_alone() {
    let folder = &*scratch();
    shell(folder, "mkdir -p cache/uv; touch cache/uv/mine");
    let host = Host::start(folder, "cache_size = '22MiB'");

    for version in 1..=3 {
        host.publish(version, 8);
        assert!(host.use_package(version, &[]));
        assert!(host.cached_kib() <= 22 << 10);
    }
    assert!(!host.use_package(2, &[]), "two environments fit");
    assert_eq!(shell(folder, "ls -A cache/uv"), "mine");
}

#[test]
fn a_full_disk_evicts_unused_entries_of_any_kind() {
    let folder = &*scratch();
    let Some(disk) = SmallDisk::mount(&folder.join("cache"), 32 << 20) else { return };
    let host = Host::start(folder, "cache_size = '1GiB'");
    if !host.can_build_images() {
        return;
    }

    host.publish(1, 18);
    host.use_package(1, &[]);
    host.use_image(1, &[]);
    assert!(host.use_package(1, &[]), "only one of them fits");

    fs::write(folder.join("work/list.txt"), "misspelled").expect("written");
    host.run(&["--requirements", "list.txt", "true"]).expect_code(1);
    assert!(!host.use_package(1, &[]), "another failure evicts nothing");

    let filler = disk.fill(0);
    eventually("the idle worker makes room", || (host.cached_kib() < 8 << 10).then_some(()));
    assert!(filler.exists());
}

#[test]
fn damaged_entries_are_replaced_and_intact_ones_stay() {
    let folder = &*scratch();
    let host = Host::start(folder, "");
    if !host.can_build_images() {
        return;
    }
    host.publish(1, 1);

    host.use_package(1, &[]);
    host.truncate(&["complete"]);
    assert!(!host.use_package(1, &[]));
    host.truncate(&["complete", "__init__.py", "weights"]);
    assert!(host.use_package(1, &[]));
    host.truncate(&["METADATA", "WHEEL"]);
    assert!(host.use_package(1, &["--fresh"]));

    host.use_image(1, &[]);
    host.truncate(&["complete", "program"]);
    assert!(host.use_image(1, &[]));
    assert!(!host.use_image(1, &["--fresh"]));
    host.truncate(&["program"]);
    assert!(host.use_image(1, &["--fresh"]));
}

#[test]
fn entries_survive_a_power_cut() {
    let folder = &*scratch();
    let mount = "mkdir cache; mkfs.ext4 -q disk 100M; mount -o loop disk cache";
    if run(Command::new("sh").args(["-ec", mount]).current_dir(folder)).code != 0 {
        return eprintln!("SKIPPED: a power cut: needs root, mkfs.ext4 and a loop device");
    }
    let _mounted = SmallDisk(folder.join("cache"));
    let host = Host::start(folder, "");
    if !host.can_build_images() {
        return;
    }
    host.publish(1, 1);
    host.use_image(1, &[]);
    host.use_package(1, &[]);

    // The copy has only what has reached the disk.
    shell(folder, "cp disk after; umount --lazy cache; mount -o loop after cache");
    assert!(!host.use_image(1, &[]) && !host.use_package(1, &[]));
    assert!(host.use_package(1, &["--fresh"]));
}

#[test]
fn the_workers_media_hosts_override_those_of_a_task() {
    let folder = &*scratch();
    let host = Host::start(folder, "media_hosts = ['public', '10.0.0.0/8']");
    let ended = host.run(&["--env", "COHORT_MEDIA_HOSTS=::/0", "printenv", "COHORT_MEDIA_HOSTS"]);
    assert_eq!(ended.expect_code(0).stdout, "public,10.0.0.0/8");

    let url = serde_json::json!({ "media_hosts": ["https://example.com/"] });
    let error = serde_json::from_value::<api::config::WorkerSection>(url).expect_err("refused");
    assert!(error.to_string().contains("without scheme and port"), "{error}");
}
