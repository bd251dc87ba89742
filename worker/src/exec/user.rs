//! Resolves an image's `USER` setting.

use std::fs;
use std::path::Path;

use super::image::layer::resolve_in_root;

/// The identity that the process has inside the container.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ImageUser {
    /// The UID and GID.
    pub(super) ids: (u32, u32),
    pub(super) home: String,
}

impl ImageUser {
    /// Looks up `user`, which is `NAME`, `UID`, `NAME:GROUP`, `UID:GID`, or empty for root.
    pub(super) fn find(image_root: &Path, user: &str) -> Result<Self, String> {
        let read_etc_file = |name: &str| {
            let path =
                resolve_in_root(image_root, &Path::new("etc").join(name)).unwrap_or_default();
            fs::read_to_string(path).unwrap_or_default()
        };

        let (user, group) = match user.split_once(':') {
            Some((user, group)) => (user, Some(group)),
            None => (user, None),
        };
        let user = if user.is_empty() { "0" } else { user };

        // A passwd line is `name:password:UID:GID:comment:home:shell`, and a group line is
        // `name:password:GID:members`.
        let passwd = read_etc_file("passwd");
        let passwd_fields = find_entry(&passwd, user);
        let parse_id = |text: Option<&&str>| text.and_then(|text| text.parse().ok());
        let not_found = |kind: &str, name: &str, file: &str| {
            format!("its {kind} `{name}` is not in /etc/{file}")
        };

        let uid = parse_id(passwd_fields.get(2)).or_else(|| user.parse().ok());
        let gid = match group {
            Some(name) => parse_id(find_entry(&read_etc_file("group"), name).get(2))
                .or_else(|| name.parse().ok()),
            None => Some(parse_id(passwd_fields.get(3)).unwrap_or(0)),
        };
        let uid = uid.ok_or_else(|| not_found("user", user, "passwd"))?;
        let gid = gid.ok_or_else(|| not_found("group", group.unwrap_or_default(), "group"))?;

        let home = passwd_fields.get(5).copied().unwrap_or(if uid == 0 { "/root" } else { "/" });
        Ok(Self { ids: (uid, gid), home: home.to_owned() })
    }
}

/// Returns the fields of the matching passwd or group line.
fn find_entry<'a>(text: &'a str, name_or_id: &str) -> Vec<&'a str> {
    let mut lines = text.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let is_match = |fields: &Vec<&str>| {
        fields.first() == Some(&name_or_id) || fields.get(2) == Some(&name_or_id)
    };
    lines.find(is_match).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_all_user_formats() {
        let folder = tempfile::tempdir().expect("a folder");
        let etc = folder.path().join("etc");
        fs::create_dir(&etc).expect("created");
        fs::write(
            etc.join("passwd"),
            "root:x:0:0:root:/root:/bin/sh\napp:x:1000:7:App:/app:/bin/sh\n",
        )
        .expect("written");
        fs::write(etc.join("group"), "staff:x:50:\n").expect("written");

        let find = |user: &str| ImageUser::find(folder.path(), user);
        let user = |uid, gid, home: &str| Ok(ImageUser { ids: (uid, gid), home: home.into() });
        assert_eq!(find(""), user(0, 0, "/root"));
        assert_eq!(find("app"), user(1000, 7, "/app"));
        assert_eq!(find("1000"), user(1000, 7, "/app"));
        assert_eq!(find("app:staff"), user(1000, 50, "/app"));
        assert_eq!(find("5:6"), user(5, 6, "/"));
        assert_eq!(find("nobody"), Err("its user `nobody` is not in /etc/passwd".into()));
    }
}
