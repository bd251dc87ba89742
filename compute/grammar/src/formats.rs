//! Regular expressions for JSON Schema's string `format` values. The strict patterns constrain
//! generation. They allow the common spellings of a format, and never an invalid value.

pub(crate) const SUPPORTED_FORMATS: &str =
    "date, time, date-time, duration, email, hostname, ipv4, ipv6, uri, uri-reference and uuid";

const YEAR: &str = r"[1-9]\d{3}";
const LEAP_YEAR: &str = r"([1-9]\d(0[48]|[2468][048]|[13579][26])|([2468][048]|[13579][26])00)";
const MONTH_AND_DAY: &str =
    r"((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)";
const TIME: &str = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d{1,9})?(Z|[+-]([01]\d|2[0-3]):[0-5]\d)";
/// A template in which `#` stands for a number and `~` for the time part.
const DURATION: &str = "P(#W|(#Y(#M(#D)?)?|#M(#D)?|#D)(~)?|~)";
const DURATION_TIME_PART: &str = "T(#H(#M(#S)?)?|#M(#S)?|#S)";
/// At most 39 characters, so that six labels fit in a hostname.
const DNS_LABEL: &str = "[A-Za-z0-9](-?[A-Za-z0-9]){0,19}";
const OCTET: &str = r"(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)";
const IPV6_GROUP: &str = "[0-9a-fA-F]{1,4}";
const URI_PATH_CHAR: &str = r"([\w.~!$&'()*+,;=:@/-]|%[0-9a-fA-F]{2})";

pub(crate) fn strict_pattern(format: &str) -> Option<String> {
    let date = format!("({YEAR}-{MONTH_AND_DAY}|{LEAP_YEAR}-02-29)");
    let host = format!(r"({DNS_LABEL}\.){{0,5}}{DNS_LABEL}");

    let pattern = match format {
        "date" => date,
        "time" => TIME.to_owned(),
        "date-time" => format!("{date}T{TIME}"),
        "duration" => DURATION.replace('~', DURATION_TIME_PART).replace('#', r"\d{1,6}"),
        "email" => {
            format!(r"[\w+-]{{1,20}}(\.[\w+-]{{1,20}}){{0,2}}@({DNS_LABEL}\.){{1,4}}[a-z]{{2,12}}")
        }
        "hostname" => host,
        "ipv4" => format!(r"({OCTET}\.){{3}}{OCTET}"),
        "ipv6" => {
            let groups = |max_groups: usize| match max_groups {
                0 => String::new(),
                _ => format!("({IPV6_GROUP}(:{IPV6_GROUP}){{0,{}}})?", max_groups - 1),
            };
            let compressed_forms = (0..8).map(|leading_groups| {
                format!("|{}::{}", groups(leading_groups), groups(7 - leading_groups))
            });
            format!("{IPV6_GROUP}(:{IPV6_GROUP}){{7}}{}", compressed_forms.collect::<String>())
        }
        "uri" | "uri-reference" => format!(
            r"[a-z][a-z0-9+.-]{{0,19}}://{host}(:[1-9]\d{{0,3}})?(/{URI_PATH_CHAR}*)?(\?{URI_PATH_CHAR}*)?(#{URI_PATH_CHAR}*)?"
        ),
        // Pydantic includes the UUID version in the format name.
        "uuid" | "uuid1" | "uuid3" | "uuid4" | "uuid5" | "uuid6" | "uuid7" | "uuid8" => {
            let version = if format == "uuid" { "1-8" } else { &format[4..] };
            // `#` stands for a hex digit.
            format!("#{{8}}-#{{4}}-[{version}]#{{3}}-[89abAB]#{{3}}-#{{12}}")
                .replace('#', "[0-9a-fA-F]")
        }
        _ => return None,
    };

    Some(format!("^({pattern})$"))
}

/// Returns a pattern that also allows rare spellings, for validating unconstrained model output.
pub(crate) fn lenient_pattern(format: &str) -> Option<String> {
    let date = format!(r"(\d{{4}}-{MONTH_AND_DAY}|{LEAP_YEAR}-02-29)");
    let time = r"([01]\d|2[0-3]):[0-5]\d:([0-5]\d|60)(\.\d+)?([Zz]|[+-]([01]\d|2[0-3]):[0-5]\d)";

    let regex = match format {
        "date" => date,
        "time" => time.to_owned(),
        "date-time" => format!("{date}[Tt ]{time}"),
        "duration" => r"P(T?\d+([.,]\d+)?[YMWDHS])+".to_owned(),
        "email" => r"[^@]+@[^@\s]+".to_owned(),
        "hostname" => r"([A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?\.?)+".to_owned(),
        "ipv6" => format!(
            r"[0-9a-fA-F:]*:({OCTET}\.){{3}}{OCTET}|{}",
            strip_anchors(&strict_pattern(format)?)
        ),
        "uri" => r"[A-Za-z][A-Za-z0-9+.-]*:\S*".to_owned(),
        "uri-reference" => r"\S*".to_owned(),
        "uuid" => "#{8}-#{4}-#{4}-#{4}-#{12}".replace('#', "[0-9a-fA-F]"),
        _ => return strict_pattern(format),
    };

    Some(format!("^({regex})$"))
}

fn strip_anchors(pattern: &str) -> &str {
    pattern.trim_start_matches('^').trim_end_matches('$')
}
