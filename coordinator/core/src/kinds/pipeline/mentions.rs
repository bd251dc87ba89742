//! Finds the URIs and paths mentioned in a program's arguments, environment variables and
//! hyperparameters. The program may read these directly, so the pipeline cache treats them as
//! inputs.

use api::spec::buckets::is_object_uri;

/// Folders that hold no input data: system folders, and each SageMaker job's private folder.
const NON_DATA_FOLDERS: [&str; 4] = ["/dev", "/opt/ml", "/proc", "/sys"];
/// Where programs are installed.
const INSTALL_PREFIXES: [&str; 3] = ["/usr/local", "/usr", ""];
/// The folders under each install prefix that hold programs and libraries.
const PROGRAM_FOLDERS: [&str; 7] = ["bin", "cuda", "include", "lib", "lib64", "libexec", "sbin"];
/// Shared temporary folders, whose content changes constantly.
const TEMP_FOLDERS: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];
/// Prefixes of the variables through which the cluster gives a program its folders.
const CLUSTER_VARIABLE_PREFIXES: [&str; 2] = ["CLUSTER_", "SM_"];
/// Prefixes of options and variables whose URIs are not data: package indexes, tracking servers and
/// S3 endpoints.
const SERVICE_PREFIXES: [&str; 14] = [
    "aws_",
    "conda_",
    "default_index",
    "extra_index_url",
    "find_links",
    "hf_endpoint",
    "index_url",
    "mlflow_",
    "otel_",
    "pip_",
    "registry_uri",
    "tracking_uri",
    "uv_",
    "wandb_",
];
/// Names of marker files, which signal that the other files in their folder are complete.
const MARKER_NAMES: [&str; 11] = [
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

/// A possible input that a string mentions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mention<'a> {
    /// `s3://…` or `file:///…`.
    Uri(&'a str),
    /// Something that looks like an absolute path.
    Path(&'a str),
    /// The path in a database URI such as `sqlite:////data/x.db`.
    Database(&'a str),
    /// Files that the cache cannot identify, such as `/tmp/*.csv` or `~/rows.csv`.
    Unverifiable(&'a str),
    /// The name of a variable with which a path begins.
    Variable(&'a str),
    /// The scheme of any other URI, such as `https`.
    Server(&'a str),
    /// The scheme of a URI that follows a service option; see [`is_service_option`].
    Service(&'a str),
    /// An MLflow registry URI that may resolve to another version later.
    Registry(&'a str),
}

pub(super) fn is_data_uri(text: &str) -> bool {
    is_object_uri(text) || text.starts_with("file:///")
}

/// Returns whether an option or variable with this name points to a service, not a data source.
pub(super) fn is_service_option(name: &str) -> bool {
    let name = name.trim_start_matches('-').to_lowercase().replace('-', "_");
    name.ends_with("_proxy")
        || name == "proxy"
        || SERVICE_PREFIXES.iter().any(|it| name.starts_with(it))
}

fn is_delimiter(ch: char) -> bool {
    ch.is_whitespace() || "\"'`,;&|<>()\\".contains(ch)
}

fn is_name_char(ch: char) -> bool {
    ch.is_ascii_alphanumeric() || ch == '_'
}

/// Returns whether a path can start right after `before`.
fn can_start_path(before: &str) -> bool {
    before.chars().next_back().is_none_or(|it| is_delimiter(it) || "=:@[".contains(it))
}

/// Returns everything that a string mentions, as in `--input=s3://a/b`, `cat /data/a | wc` or a
/// JSON list.
pub(super) fn find_mentions(text: &str) -> Vec<Mention<'_>> {
    let mut mentions = Vec::new();
    let mut position = 0;

    // A value that is a single URI or path may contain any character. SageMaker's SDK quotes
    // hyperparameters.
    let unquoted = text.trim_matches('"');
    let option = unquoted.split_once('=').filter(|(key, _)| !key.contains(['/', ' ']));
    let value = option.map_or(unquoted, |(_, value)| value);
    if is_data_uri(value) && value.matches("://").count() == 1 {
        return vec![Mention::Uri(value)];
    }
    if value.starts_with('/') && value.contains(is_delimiter) && !value.contains('\n') {
        mentions.extend(classify_path(value).filter(|it| matches!(it, Mention::Path(_))));
    }

    while let Some(slash) = text[position..].find('/').map(|offset| position + offset) {
        let (before, rest) = text.split_at(slash);
        let length = rest.find(is_delimiter).unwrap_or(rest.len());
        let before_colon = before.strip_suffix(':').unwrap_or_default();
        let is_scheme_char = |it: char| it.is_ascii_alphanumeric() || it == '+';
        let scheme_start = before_colon.trim_end_matches(is_scheme_char).len();
        let scheme = &before_colon[scheme_start..];
        let word = text[scheme_start..slash + length].trim_end_matches([']', '}']);
        position = slash + length;

        if !scheme.is_empty() && rest.starts_with("//") {
            mentions.extend(classify_uri(&text[..scheme_start], scheme, word));
        // An MLflow registry URI, `models:/…`.
        } else if scheme == "models" {
            let is_pinned = word.rsplit('/').next().is_some_and(|it| it.parse::<u64>().is_ok());
            mentions.extend((!is_pinned).then_some(Mention::Registry(word)));
        } else if can_start_path(before) && !ends_with_variable(before) {
            mentions.extend(
                rest[..length]
                    .split(':')
                    .filter_map(|it| classify_path(it.trim_end_matches([']', '}']))),
            );
        } else {
            position = slash + 1;
        }
    }

    let expansion_starts =
        text.match_indices(['$', '~']).filter(|(position, _)| can_start_path(&text[..*position]));
    mentions
        .extend(expansion_starts.filter_map(|(position, _)| classify_expansion(text, position)));
    mentions
}

/// Classifies `word`, which starts with `scheme://` and follows `before`.
fn classify_uri<'a>(before: &str, scheme: &'a str, word: &'a str) -> Option<Mention<'a>> {
    if is_data_uri(word) {
        return Some(Mention::Uri(word));
    }

    let rest = word.split_once("://")?.1;
    // A bare scheme, as in the shell expansion `${1#file://}`, is not a URI.
    if rest.is_empty() || rest.starts_with('}') {
        return None;
    }

    let mut preceding = before.rsplit(|ch| is_delimiter(ch) || "=:{".contains(ch));
    let option = preceding.find(|token| !token.is_empty());
    if option
        .is_some_and(|it| is_service_option(it) || (it == "-i" && before.contains("pip install")))
    {
        return Some(Mention::Service(scheme));
    }

    match scheme.split('+').next() {
        Some("file") => match rest.strip_prefix("localhost") {
            Some(rest) => classify_path(rest),
            None => Some(Mention::Unverifiable(word)),
        },
        Some("duckdb" | "sqlite" | "sqlite3") => {
            // Three slashes begin a relative path for SQLAlchemy, and an absolute one for others.
            let file = rest.split('?').next()?;
            let file = file.strip_prefix('/').filter(|it| it.starts_with('/')).unwrap_or(file);
            match classify_path(file) {
                _ if file.starts_with(['$', '~']) => Some(Mention::Unverifiable(word)),
                Some(Mention::Path(file)) => Some(Mention::Database(file)),
                other => other,
            }
        }
        _ => Some(Mention::Server(scheme)),
    }
}

/// Returns whether `before` ends with a quoted variable, like the part before the slash in
/// `"$FOLDER"/a`.
fn ends_with_variable(before: &str) -> bool {
    let inner = before.strip_suffix('"').unwrap_or_default().trim_end_matches('}');
    inner.trim_end_matches(is_name_char).trim_end_matches('{').ends_with('$')
}

/// Classifies the path that starts with the `$` or `~` at `position`. Returns `None` if its folder
/// is already checked another way.
fn classify_expansion(text: &str, position: usize) -> Option<Mention<'_>> {
    let word = text[position..].split(is_delimiter).next()?;
    if let Some(rest) = word.strip_prefix('~') {
        let is_home = rest.trim_start_matches(is_name_char).starts_with('/')
            || (rest.is_empty() && text[..position].ends_with("cd "));
        return is_home.then_some(Mention::Unverifiable(word));
    }

    let name = word[1..].trim_start_matches('{').split(|it| !is_name_char(it)).next()?;
    let is_path =
        name == "HOME" || word.contains('/') || text[position + word.len()..].starts_with("\"/");

    // Positional arguments, and variables that the string itself assigns, are checked where their
    // values appear.
    let is_assigned =
        |form: String| text.match_indices(&form).any(|(index, _)| can_start_path(&text[..index]));
    let is_checked_elsewhere = !name.starts_with(|it: char| it.is_ascii_alphabetic() || it == '_')
        || name == "PWD"
        || CLUSTER_VARIABLE_PREFIXES.iter().any(|it| name.starts_with(it))
        || [format!("{name}="), format!("for {name} in ")].into_iter().any(is_assigned);
    (is_path && !is_checked_elsewhere).then_some(Mention::Variable(name))
}

/// Classifies an absolute path. A glob or variable in the path stands for the whole folder that
/// contains it.
fn classify_path(word: &str) -> Option<Mention<'_>> {
    let rest = word.strip_prefix('/')?;
    let literal_prefix = match word.find(['*', '?', '[', '{', '$']) {
        Some(position) => word[..position].rsplit_once('/')?.0,
        None => word,
    };
    let literal_prefix = literal_prefix.trim_end_matches('/');
    if TEMP_FOLDERS.contains(&literal_prefix)
        || literal_prefix.split('/').all(|it| it.trim_matches('.').is_empty())
    {
        return rest.contains(char::is_alphanumeric).then_some(Mention::Unverifiable(word));
    }

    let is_below = |folder: &&str| std::path::Path::new(literal_prefix).starts_with(folder);
    let is_program_folder = |prefix: &&str| {
        let folder = literal_prefix.strip_prefix(prefix).and_then(|it| it.strip_prefix('/'));
        let folder = folder.and_then(|it| it.split('/').next());
        literal_prefix == *prefix || folder.is_some_and(|it| PROGRAM_FOLDERS.contains(&it))
    };
    let is_system =
        NON_DATA_FOLDERS.iter().any(is_below) || INSTALL_PREFIXES.iter().any(is_program_folder);
    (!is_system || TEMP_FOLDERS.iter().any(is_below)).then_some(Mention::Path(literal_prefix))
}

/// Returns whether a file is a completion marker such as `_SUCCESS` or `monday.done`. A program
/// given its URI reads the other files in that folder.
pub fn is_marker(uri: &str) -> bool {
    let name = uri.rsplit('/').next().unwrap_or_default().to_lowercase();
    let mut parts = name.split(|it: char| it == '.' || (it == '_' && name.starts_with('_')));
    parts.any(|part| MARKER_NAMES.contains(&part))
}

#[cfg(test)]
mod tests {
    use super::Mention::{Database, Path, Registry, Server, Service, Unverifiable, Uri, Variable};
    use super::*;

    #[test]
    fn uris_and_paths_are_found_in_any_position() {
        let table: [(&str, &[Mention<'_>]); 26] = [
            ("\"s3://a/my file, 2\"", &[Uri("s3://a/my file, 2")]),
            ("--in=s3://a/day=1/b", &[Uri("s3://a/day=1/b")]),
            ("s3://a/b,file:///c", &[Uri("s3://a/b"), Uri("file:///c")]),
            (r#"{"in": ["s3://a/b"]}"#, &[Uri("s3://a/b")]),
            ("cat /data/*.csv >/out/$NAME 2>/dev/null", &[Path("/data"), Path("/out")]),
            ("/my data/a", &[Path("/my data/a"), Path("/my")]),
            ("/a/lib:/usr/lib:/b", &[Path("/a/lib"), Path("/b")]),
            ("curl https://me:secret@host/a/b", &[Server("https")]),
            ("models:/churn@champion models:/churn/3", &[Registry("models:/churn@champion")]),
            ("1 / 2 // 3, a/b ./c /. /* y ~ x", &[]),
            ("cd /tmp; ls /opt/ml/input", &[Unverifiable("/tmp")]),
            (
                "cat /tmp/*.csv /day*/a /tmp/a",
                &[Unverifiable("/tmp/*.csv"), Unverifiable("/day*/a"), Path("/tmp/a")],
            ),
            (
                "cat ~/a ~ann/b; cd ~",
                &[Unverifiable("~/a"), Unverifiable("~ann/b"), Unverifiable("~")],
            ),
            (
                r#"cat $HOME/a ${IN}/b "$TO"/c $N"#,
                &[Variable("HOME"), Variable("IN"), Variable("TO")],
            ),
            (r#"cp "$CLUSTER_DATA_A"/*.csv $PWD/a ${1#file://}/b $SM_MODEL_DIR/c"#, &[]),
            ("d=/a; for e in b; do cat $d/x $e/y; done", &[Path("/a")]),
            ("env /usr/bin/python /usr/local/bin/a /lib/b /usr/local", &[]),
            (
                "cat /usr/local/share/a /dev/shm/b",
                &[Path("/usr/local/share/a"), Path("/dev/shm/b")],
            ),
            ("--db=sqlite:////data/x.db?mode=ro sqlite://", &[Database("/data/x.db")]),
            ("cat file://localhost/a file://b/c", &[Path("/a"), Unverifiable("file://b/c")]),
            (
                "pip install -i https://a --extra-index-url=http://b",
                &[Service("https"), Service("http")],
            ),
            (
                "MLFLOW_TRACKING_URI=http://a load -i postgres://b",
                &[Service("http"), Server("postgres")],
            ),
            (r#"{"tracking_uri": "sqlite:////a.db"}"#, &[Service("sqlite")]),
            ("/tmp/a.sh $N", &[Path("/tmp/a.sh")]),
            ("é/é=/é", &[Path("/é")]),
            ("", &[]),
        ];

        for (text, expected) in table {
            assert_eq!(find_mentions(text), expected, "{text}");
        }
    }

    #[test]
    fn uri_is_found_between_arbitrary_words() {
        let pieces = ["/", ":", "=", "s3", "é", "*", "]", "models", "\"", " ", ".", "$", "~", "{"];
        // Each pseudo-random number selects a sequence of pieces, one per digit.
        for mut number in (0..3_000_u64).map(|it| it.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24) {
            let mut text = String::new();
            while number > 0 {
                text += pieces[(number % pieces.len() as u64) as usize];
                number /= pieces.len() as u64;
            }

            let text = format!("run {text} s3://a/b {text}");
            assert!(find_mentions(&text).contains(&Uri("s3://a/b")), "{text}");
        }
    }

    #[test]
    fn marker_files_are_recognized_by_name() {
        assert!(
            ["a/_SUCCESS", "a/1.done", "a/_committed_7", "a/manifest.json"]
                .into_iter()
                .all(is_marker)
        );
        assert!(!["done/a.csv", "a/all_done.csv", "a/.env", "a/done/"].into_iter().any(is_marker));
    }
}
