//! Finds what a program may read by itself: the addresses and paths in its arguments, variables and hyperparameters.

/// Folders of the system, and the one that each job of SageMaker has for itself.
const NO_DATA: [&str; 9] =
    ["/bin", "/dev", "/lib", "/lib64", "/opt/ml", "/proc", "/sbin", "/sys", "/usr"];
/// What files are called that say that those beside them are complete.
const MARKERS: [&str; 11] = [
    "committed",
    "complete",
    "completed",
    "done",
    "finished",
    "flag",
    "manifest",
    "marker",
    "ok",
    "ready",
    "success",
];

/// Something that a text names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mention<'a> {
    /// `s3://…` or `file:///…`.
    Address(&'a str),
    /// It looks like an absolute path.
    Path(&'a str),
    /// The scheme of any other address, such as `https`.
    Server(&'a str),
    /// An address of MLflow's registry that can mean another version tomorrow.
    Registry(&'a str),
}

pub(super) fn is_address(text: &str) -> bool {
    text.starts_with("s3://") || text.starts_with("file:///")
}

/// All that a text names, as in `--input=s3://a/b`, `cat /data/a | wc` or a list in JSON.
pub(super) fn mentions(text: &str) -> Vec<Mention<'_>> {
    let is_end = |it: char| it.is_whitespace() || "\"'`,;&|<>()\\".contains(it);
    let (mut found, mut at) = (Vec::new(), 0);
    // A value that is one name can have any character. SageMaker's SDK passes hyperparameters in quotes.
    let whole = text.trim_matches('"');
    let option = whole.split_once('=').filter(|(key, _)| !key.contains(['/', ' ']));
    let value = option.map_or(whole, |(_, value)| value);
    if is_address(value) && value.matches("://").count() == 1 {
        return vec![Mention::Address(value)];
    }
    if value.starts_with('/') && value.contains(is_end) && !value.contains('\n') {
        found.extend(path(value));
    }
    while let Some(slash) = text[at..].find('/').map(|offset| at + offset) {
        let (before, rest) = text.split_at(slash);
        let length = rest.find(is_end).unwrap_or(rest.len());
        let head = before.strip_suffix(':').unwrap_or_default();
        let is_scheme = |it: char| it.is_ascii_alphanumeric() || it == '+';
        let start = head.trim_end_matches(is_scheme).len();
        let (scheme, word) =
            (&head[start..], text[start..slash + length].trim_end_matches([']', '}']));
        at = slash + length;
        if !scheme.is_empty() && rest.starts_with("//") {
            found.push(if is_address(word) {
                Mention::Address(word)
            } else {
                Mention::Server(scheme)
            });
        } else if scheme == "models" {
            let is_fixed = word.rsplit('/').next().is_some_and(|it| it.parse::<u64>().is_ok());
            found.extend((!is_fixed).then_some(Mention::Registry(word)));
        } else if before.chars().next_back().is_none_or(|it| is_end(it) || "=:@[".contains(it)) {
            found.extend(
                rest[..length].split(':').filter_map(|it| path(it.trim_end_matches([']', '}']))),
            );
        } else {
            at = slash + 1;
        }
    }
    found
}

/// A pattern or a variable stands for all of its folder.
fn path(word: &str) -> Option<Mention<'_>> {
    let fixed = match word.find(['*', '?', '[', '{', '$']) {
        Some(at) => word[..at].rsplit_once('/')?.0,
        None => word,
    };
    let fixed = fixed.trim_end_matches('/');
    let is_below = |folder: &&str| std::path::Path::new(fixed).starts_with(folder);
    let is_top = ["/tmp", "/var/tmp"].contains(&fixed)
        || fixed.split('/').all(|it| it.trim_matches('.').is_empty());
    (fixed.starts_with('/') && !is_top && !NO_DATA.iter().any(is_below))
        .then_some(Mention::Path(fixed))
}

/// Whether a file is called like `_SUCCESS` or `monday.done`. Who is given its address reads the files beside it.
pub fn is_marker(uri: &str) -> bool {
    let name = uri.rsplit('/').next().unwrap_or_default().to_lowercase();
    let mut parts = name.split(|it: char| it == '.' || (it == '_' && name.starts_with('_')));
    parts.any(|part| MARKERS.contains(&part))
}

#[cfg(test)]
mod tests {
    use super::Mention::{Address, Path, Registry, Server};
    use super::*;

    #[test]
    fn addresses_and_paths_are_found_wherever_they_stand() {
        let table: [(&str, &[Mention<'_>]); 13] = [
            ("\"s3://a/my file, 2\"", &[Address("s3://a/my file, 2")]),
            ("--in=s3://a/day=1/b", &[Address("s3://a/day=1/b")]),
            ("s3://a/b,file:///c", &[Address("s3://a/b"), Address("file:///c")]),
            (r#"{"in": ["s3://a/b"]}"#, &[Address("s3://a/b")]),
            ("cat /data/*.csv >/out/$NAME 2>/dev/null", &[Path("/data"), Path("/out")]),
            ("/my data/a", &[Path("/my data/a"), Path("/my")]),
            ("/a/lib:/usr/lib:/b", &[Path("/a/lib"), Path("/b")]),
            ("curl https://me:secret@host/a/b", &[Server("https")]),
            ("models:/churn@champion models:/churn/3", &[Registry("models:/churn@champion")]),
            ("1 / 2 // 3, a/b ./c $HOME/d /. /*", &[]),
            ("cd /tmp; ls /opt/ml/input", &[]),
            ("é/é=/é", &[Path("/é")]),
            ("", &[]),
        ];
        for (text, expected) in table {
            assert_eq!(mentions(text), expected, "{text}");
        }
    }

    #[test]
    fn an_address_is_found_between_any_words() {
        let pieces = ["/", ":", "=", "s3", "é", "*", "]", "models", "\"", " ", ".", "$"];
        for mut number in (0..3_000_u64).map(|it| it.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24) {
            let mut text = String::new();
            while number > 0 {
                text += pieces[(number % pieces.len() as u64) as usize];
                number /= pieces.len() as u64;
            }
            let text = format!("run {text} s3://a/b {text}");
            assert!(mentions(&text).contains(&Address("s3://a/b")), "{text}");
        }
    }

    #[test]
    fn markers_are_known_by_their_names() {
        assert!(
            ["a/_SUCCESS", "a/1.done", "a/_committed_7", "a/manifest.json"]
                .into_iter()
                .all(is_marker)
        );
        assert!(!["done/a.csv", "a/all_done.csv", "a/.env", "a/done/"].into_iter().any(is_marker));
    }
}
