//! Finds out whether systemd has delegated a cgroup: <https://systemd.io/CGROUP_DELEGATION>.

use std::path::Path;
use std::process::{Command, Stdio};

/// Returns whether the group at `path` in its hierarchy, mounted as `folder`, is delegated.
///
/// Only the system's manager marks such a group, only in recent versions, and not in the
/// controllers of cgroup v1. The manager is therefore asked about a group without the mark.
pub(super) fn is_delegated(folder: &Path, path: &Path) -> bool {
    has_delegation_mark(folder) || ask_manager(path).unwrap_or(false)
}

/// Returns whether a user's own manager (`systemctl --user`) created the group at `path`.
pub(super) fn is_under_user_manager(path: &Path) -> bool {
    let mut ancestor_names = path.ancestors().skip(1).filter_map(|it| it.file_name()?.to_str());
    ancestor_names.any(|name| name.starts_with("user@") && name.ends_with(".service"))
}

fn has_delegation_mark(folder: &Path) -> bool {
    ["user.delegate", "trusted.delegate"].iter().any(|name| {
        let mut value = [0; 1];
        rustix::fs::getxattr(folder, *name, &mut value).is_ok_and(|_| value == *b"1")
    })
}

/// Returns `None` if the group belongs to no unit, or if `systemctl` cannot be run.
fn ask_manager(path: &Path) -> Option<bool> {
    let unit = unit_name(path)?;
    let manager = if is_under_user_manager(path) { "--user" } else { "--system" };

    let output = Command::new("systemctl")
        .args([manager, "show", "--property=Delegate,ControlGroup", "--", unit])
        .stdin(Stdio::null())
        .output()
        .ok()?;
    Some(shows_delegation(&String::from_utf8_lossy(&output.stdout), path))
}

/// Returns the service or scope that the group at `path` is named after.
fn unit_name(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    // systemd puts `_` before a name that could clash with one of the kernel's files.
    let unit = name.strip_prefix('_').unwrap_or(name);
    (unit.ends_with(".service") || unit.ends_with(".scope")).then_some(unit)
}

/// Returns whether the output of `systemctl show` describes a delegated unit whose group is `path`.
/// Another manager can have a unit with the same name.
fn shows_delegation(properties: &str, path: &Path) -> bool {
    let group_line = format!("ControlGroup={}", Path::new("/").join(path).display());
    let has_line = |expected: &str| properties.lines().any(|line| line == expected);
    has_line("Delegate=yes") && has_line(&group_line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER_MANAGER: &str = "user.slice/user-1000.slice/user@1000.service";

    #[test]
    fn a_group_names_its_unit_and_manager() {
        let user_service = format!("{USER_MANAGER}/app.slice/cohort@worker.service");
        let cases = [
            (user_service.as_str(), Some("cohort@worker.service"), true),
            (USER_MANAGER, Some("user@1000.service"), false),
            ("system.slice/_cpu.service", Some("cpu.service"), false),
            ("user.slice/user-0.slice/session-3.scope", Some("session-3.scope"), false),
            ("kubepods/burstable/pod1/2f", None, false),
            ("", None, false),
        ];

        for (path, unit, is_user_unit) in cases {
            assert_eq!(unit_name(Path::new(path)), unit, "{path}");
            assert_eq!(is_under_user_manager(Path::new(path)), is_user_unit, "{path}");
        }
    }

    #[test]
    fn only_the_delegated_unit_of_this_group_counts() {
        let path = Path::new("system.slice/a.service");
        let cases = [
            ("ControlGroup=/system.slice/a.service\nDelegate=yes\n", true),
            ("ControlGroup=/system.slice/a.service\nDelegate=no\n", false),
            ("ControlGroup=/other.slice/a.service\nDelegate=yes\n", false),
            ("", false),
        ];

        for (properties, expected) in cases {
            assert_eq!(shows_delegation(properties, path), expected, "{properties}");
        }
    }
}
