//! Tests that random tables in random dialects round-trip, and that damaged input never causes a
//! panic.

use serde_json::json;

use crate::read_with;

pub(crate) struct TestRng(pub(crate) u64);

impl TestRng {
    pub(crate) fn next_below(&mut self, end: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    pub(crate) fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.next_below(options.len())]
    }
}

struct Dialect {
    decimal: &'static str,
    thousands_separator: &'static str,
    date_style: usize,
    quotes_all: bool,
}

/// Returns a cell in the dialect and in canonical form. `kind` is 0 for text, 1 integer, 2 decimal,
/// 3 boolean, or 4 date. With `is_unambiguous`, the cell reveals its column's decimal mark or date
/// order.
fn random_cell(
    kind: usize,
    is_unambiguous: bool,
    dialect: &Dialect,
    rng: &mut TestRng,
) -> (String, String) {
    const TEXTS: [&str; 10] = [
        "Bern",
        "Zürich",
        "a;b",
        "c, d",
        "5\" disk",
        "\"so\"",
        "NA",
        "x|y",
        "two\nlines",
        "größer",
    ];

    let sign = rng.choose(&["", "", "-"]);
    let whole = 1 + rng.next_below(2_000_000) / rng.choose(&[1, 1000, 100_000]);
    let digits = whole.to_string();
    let mut groups = Vec::from_iter(digits.as_bytes().rchunks(3).map(String::from_utf8_lossy));
    groups.reverse();
    let fraction = &"2507"[..if is_unambiguous { 2 } else { 1 + rng.next_below(4) }];
    let year = 1990 + rng.next_below(40);
    let month = 1 + rng.next_below(12);
    let day = if is_unambiguous { 28 } else { 1 + rng.next_below(28) };

    match kind {
        _ if !is_unambiguous && rng.next_below(12) == 0 => {
            (if kind == 0 { "" } else { rng.choose(&["", "NA", "null"]) }.into(), String::new())
        }
        0 => {
            [rng.choose(&TEXTS[..if is_unambiguous { 2 } else { 10 }]); 2].map(String::from).into()
        }
        1 => [sign.to_owned() + &digits, sign.to_owned() + &digits].into(),
        2 => (
            format!(
                "{sign}{}{}{fraction}",
                groups.join(dialect.thousands_separator),
                dialect.decimal
            ),
            format!("{sign}{whole}.{fraction}"),
        ),
        3 => [rng.choose(&[("TRUE", "true"), ("False", "false")])]
            .map(|(a, b)| (a.into(), b.into()))[0]
            .clone(),
        _ => {
            let canonical = format!("{year}-{month:02}-{day:02}");
            let forms = [
                canonical.clone(),
                format!("{day}.{month}.{year}"),
                format!("{day}/{month}/{year}"),
                format!("{month}/{day}/{year}"),
            ];
            (forms[dialect.date_style].clone(), canonical)
        }
    }
}

fn quote_cell(text: &str, separator: &str, always: bool) -> String {
    let needs_quotes = always || text.contains(separator) || text.contains(['"', '\n']);
    if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.into() }
}

/// Returns a file's bytes and its expected normalized rows.
fn random_table(rng: &mut TestRng) -> (Vec<u8>, String) {
    let (decimal, thousands_separator) =
        rng.choose(&[(".", ""), (".", ","), (".", "'"), (",", ""), (",", "."), (",", " ")]);
    let separator = rng.choose(&[",", ";", "\t", "|"]);
    let dialect = Dialect {
        decimal,
        thousands_separator,
        date_style: rng.next_below(4),
        quotes_all: rng.next_below(4) == 0,
    };
    let kinds = Vec::from_iter(
        (0..2 + rng.next_below(6)).map(|index| if index == 0 { 1 } else { rng.next_below(5) }),
    );
    let line_end = rng.choose(&["\n", "\r\n"]);

    let names = (0..kinds.len())
        .map(|index| quote_cell(&format!("größe {index}"), separator, dialect.quotes_all));
    let title = rng
        .choose(&["", "", "Report of May\n\n", "# saved by a program\n"])
        .replace('\n', line_end);
    let mut text = title + &Vec::from_iter(names).join(separator) + line_end;
    let mut canonical = String::new();

    for index in 0..rng.choose(&[5, 30, 300]) {
        let cells = kinds
            .iter()
            .enumerate()
            .map(|(column, kind)| random_cell(*kind, index < 3 || column == 0, &dialect, rng));
        let (raw_cells, canonical_cells): (Vec<_>, Vec<_>) = cells
            .map(|(a, b)| {
                (quote_cell(&a, separator, dialect.quotes_all), quote_cell(&b, ",", false))
            })
            .unzip();
        text += &(raw_cells.join(separator) + line_end);
        canonical += &(canonical_cells.join(",") + "\n");
    }

    let bytes = match rng.next_below(4) {
        0 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        1 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => (rng.choose(&["", "\u{feff}"]).to_owned() + &text).into(),
    };
    (bytes, canonical)
}

#[test]
fn random_tables_round_trip_in_random_dialects() {
    for seed in 0..500 {
        let (bytes, canonical) = random_table(&mut TestRng(seed));
        let context = format!("seed {seed}: {:.600}", String::from_utf8_lossy(&bytes));
        let result =
            read_with(&bytes, json!({})).unwrap_or_else(|error| panic!("{error}\n{context}"));
        assert!(result.rows == canonical, "{context}\n{}\n{:.600}", result.notes, result.rows);
    }
}

#[test]
fn damaged_files_do_not_cause_a_panic() {
    let model = json!({"layout": {"columns": [{"name": "größe 0", "type": "number"}, {"name": "b", "type": "date"}]}, "needed": [0]});
    for seed in 0..3000 {
        let rng = &mut TestRng(seed);
        let mut bytes = random_table(rng).0;
        bytes.truncate(1 + rng.next_below(300));
        bytes.drain(..rng.next_below(2) * rng.next_below(bytes.len()));
        for _ in 0..rng.next_below(8) {
            let index = rng.next_below(bytes.len());
            bytes.splice(
                index..index + rng.next_below(2),
                rng.choose(&[
                    "\"", "\n", ",", "{", "[", "\r", " ", "é", "$", "-", "e", "\n\n", "\u{a0}\"",
                ])
                .bytes(),
            );
        }

        let options = [
            json!({}),
            json!({"like": model, "is_request": true}),
            json!({"ragged": "skip", "is_lenient": true}),
        ];
        if let Ok(result) = read_with(&bytes, options[seed as usize % 3].clone()) {
            assert!(result.rows.lines().count() as u64 >= result.summary.rows, "seed {seed}");
        }
    }
}
