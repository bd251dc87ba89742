//! The values of `format` for strings, as patterns. Each allows the usual spellings, and only valid ones.

pub(crate) const NAMES: &str =
    "date, time, date-time, duration, email, hostname, ipv4, ipv6, uri, uri-reference and uuid";

const YEAR: &str = r"[1-9]\d{3}";
const LEAP_YEAR: &str = r"([1-9]\d(0[48]|[2468][048]|[13579][26])|([2468][048]|[13579][26])00)";
const DAY: &str =
    r"((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)";
const TIME: &str = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,9})?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
const DURATION: &str = "P(#W|(#Y(#M(#D)?)?|#M(#D)?|#D)(~)?|~)";
const DURATION_OF_TIME: &str = "T(#H(#M(#S)?)?|#M(#S)?|#S)";
/// At most 39 characters, so that six of them fit a host's name.
const LABEL: &str = "[A-Za-z0-9](-?[A-Za-z0-9]){0,19}";
const OCTET: &str = r"(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)";
const GROUP: &str = "[0-9a-fA-F]{1,4}";
const IN_PATH: &str = r"([\w.~!$&'()*+,;=:@/-]|%[0-9a-fA-F]{2})";

pub(crate) fn pattern(format: &str) -> Option<String> {
    let date = format!("({YEAR}-{DAY}|{LEAP_YEAR}-02-29)");
    let host = format!(r"({LABEL}\.){{0,5}}{LABEL}");
    let pattern = match format {
        "date" => date,
        "time" => TIME.to_owned(),
        "date-time" => format!("{date}T{TIME}"),
        "duration" => DURATION.replace('~', DURATION_OF_TIME).replace('#', r"\d{1,6}"),
        "email" => {
            format!(r"[\w+-]{{1,20}}(\.[\w+-]{{1,20}}){{0,2}}@({LABEL}\.){{1,4}}[a-z]{{2,12}}")
        }
        "hostname" => host,
        "ipv4" => format!(r"({OCTET}\.){{3}}{OCTET}"),
        "ipv6" => {
            let groups = |most: usize| match most {
                0 => String::new(),
                _ => format!("({GROUP}(:{GROUP}){{0,{}}})?", most - 1),
            };
            let short = (0..8).map(|before| format!("|{}::{}", groups(before), groups(7 - before)));
            format!("{GROUP}(:{GROUP}){{7}}{}", short.collect::<String>())
        }
        "uri" | "uri-reference" => format!(
            r"[a-z][a-z0-9+.-]{{0,19}}://{host}(:[1-9]\d{{0,3}})?(/{IN_PATH}*)?(\?{IN_PATH}*)?(#{IN_PATH}*)?"
        ),
        // pydantic names the version.
        "uuid" | "uuid1" | "uuid3" | "uuid4" | "uuid5" | "uuid6" | "uuid7" | "uuid8" => {
            let version = if format == "uuid" { "1-8" } else { &format[4..] };
            format!("#{{8}}-#{{4}}-[{version}]#{{3}}-[89abAB]#{{3}}-#{{12}}")
                .replace('#', "[0-9a-fA-F]")
        }
        _ => return None,
    };
    Some(format!("^({pattern})$"))
}

/// A pattern that also allows the rare spellings, for judging what a model has written by itself.
pub(crate) fn wide_pattern(format: &str) -> Option<String> {
    let date = format!(r"(\d{{4}}-{DAY}|{LEAP_YEAR}-02-29)");
    let time = r"([01]\d|2[0-3]):[0-5]\d:([0-5]\d|60)(\.\d+)?([Zz]|[+-]([01]\d|2[0-3]):[0-5]\d)";
    let wide = match format {
        "date" => date,
        "time" => time.to_owned(),
        "date-time" => format!("{date}[Tt ]{time}"),
        "duration" => r"P(T?\d+([.,]\d+)?[YMWDHS])+".to_owned(),
        "email" => r"[^@]+@[^@\s]+".to_owned(),
        "hostname" => r"([A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?\.?)+".to_owned(),
        "ipv6" => format!(r"[0-9a-fA-F:]*:({OCTET}\.){{3}}{OCTET}|{}", inner(&pattern(format)?)),
        "uri" => r"[A-Za-z][A-Za-z0-9+.-]*:\S*".to_owned(),
        "uri-reference" => r"\S*".to_owned(),
        "uuid" => "#{8}-#{4}-#{4}-#{4}-#{12}".replace('#', "[0-9a-fA-F]"),
        _ => return pattern(format),
    };
    Some(format!("^({wide})$"))
}

/// A pattern without its anchors.
fn inner(pattern: &str) -> &str {
    pattern.trim_start_matches('^').trim_end_matches('$')
}
