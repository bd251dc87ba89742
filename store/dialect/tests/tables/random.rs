//! Random tables in random dialects come back with their values, and no bytes make the reader panic.

use serde_json::json;

use crate::read_with;

struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    fn of<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

struct Dialect {
    decimal: &'static str,
    group: &'static str,
    dates: usize,
    quotes_all: bool,
}

/// A cell as the dialect writes it, and clean. The first row tells the style of each column.
fn cell(kind: usize, is_first: bool, dialect: &Dialect, dice: &mut Dice) -> (String, String) {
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
    let (sign, whole) =
        (dice.of(&["", "", "-"]), 1 + dice.below(2_000_000) / dice.of(&[1, 1000, 100_000]));
    let digits = whole.to_string();
    let mut groups = Vec::from_iter(digits.as_bytes().rchunks(3).map(String::from_utf8_lossy));
    groups.reverse();
    let fraction = &"2507"[..if is_first { 2 } else { 1 + dice.below(4) }];
    let (year, month, day) =
        (1990 + dice.below(40), 1 + dice.below(12), if is_first { 28 } else { 1 + dice.below(28) });
    match kind {
        _ if !is_first && dice.below(12) == 0 => {
            (if kind == 0 { "" } else { dice.of(&["", "NA", "null"]) }.into(), String::new())
        }
        0 => [dice.of(&TEXTS[..if is_first { 2 } else { 10 }]); 2].map(String::from).into(),
        1 => [sign.to_owned() + &digits, sign.to_owned() + &digits].into(),
        2 => (
            format!("{sign}{}{}{fraction}", groups.join(dialect.group), dialect.decimal),
            format!("{sign}{whole}.{fraction}"),
        ),
        3 => [dice.of(&[("TRUE", "true"), ("False", "false")])].map(|(a, b)| (a.into(), b.into()))
            [0]
        .clone(),
        _ => {
            let clean = format!("{year}-{month:02}-{day:02}");
            let forms = [
                clean.clone(),
                format!("{day}.{month}.{year}"),
                format!("{day}/{month}/{year}"),
                format!("{month}/{day}/{year}"),
            ];
            (forms[dialect.dates].clone(), clean)
        }
    }
}

fn quoted(text: &str, separator: &str, always: bool) -> String {
    let must = always || text.contains(separator) || text.contains(['"', '\n']);
    if must { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.into() }
}

/// The bytes of a file, and its clean rows.
fn table(dice: &mut Dice) -> (Vec<u8>, String) {
    let (decimal, group) =
        dice.of(&[(".", ""), (".", ","), (".", "'"), (",", ""), (",", "."), (",", " ")]);
    let separator = dice.of(&[",", ";", "\t", "|"]);
    let dialect = Dialect { decimal, group, dates: dice.below(4), quotes_all: dice.below(4) == 0 };
    let kinds =
        Vec::from_iter((0..2 + dice.below(6)).map(|at| if at == 0 { 1 } else { dice.below(5) }));
    let line_end = dice.of(&["\n", "\r\n"]);
    let names =
        (0..kinds.len()).map(|at| quoted(&format!("größe {at}"), separator, dialect.quotes_all));
    let title =
        dice.of(&["", "", "Report of May\n\n", "# saved by a program\n"]).replace('\n', line_end);
    let (mut text, mut clean) =
        (title + &Vec::from_iter(names).join(separator) + line_end, String::new());
    for at in 0..dice.of(&[5, 30, 300]) {
        let cells = kinds
            .iter()
            .enumerate()
            .map(|(column, kind)| cell(*kind, at < 3 || column == 0, &dialect, dice));
        let (own, cleaned): (Vec<_>, Vec<_>) = cells
            .map(|(a, b)| (quoted(&a, separator, dialect.quotes_all), quoted(&b, ",", false)))
            .unzip();
        text += &(own.join(separator) + line_end);
        clean += &(cleaned.join(",") + "\n");
    }
    let bytes = match dice.below(4) {
        0 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
        1 => encoding_rs::WINDOWS_1252.encode(&text).0.into_owned(),
        _ => (dice.of(&["", "\u{feff}"]).to_owned() + &text).into(),
    };
    (bytes, clean)
}

#[test]
fn random_tables_in_random_dialects_come_back() {
    for seed in 0..500 {
        let (bytes, clean) = table(&mut Dice(seed));
        let shown = format!("seed {seed}: {:.600}", String::from_utf8_lossy(&bytes));
        let found = read_with(&bytes, json!({})).unwrap_or_else(|error| panic!("{error}\n{shown}"));
        assert!(found.rows == clean, "{shown}\n{}\n{:.600}", found.notes, found.rows);
    }
}

#[test]
fn damaged_files_do_not_make_it_panic() {
    let like = json!({"layout": {"columns": [{"name": "größe 0", "type": "number"}, {"name": "b", "type": "date"}]}, "needed": [0]});
    for seed in 0..3000 {
        let dice = &mut Dice(seed);
        let mut bytes = table(dice).0;
        bytes.truncate(1 + dice.below(300));
        bytes.drain(..dice.below(2) * dice.below(bytes.len()));
        for _ in 0..dice.below(8) {
            let at = dice.below(bytes.len());
            bytes.splice(
                at..at + dice.below(2),
                dice.of(&[
                    "\"", "\n", ",", "{", "[", "\r", " ", "é", "$", "-", "e", "\n\n", "\u{a0}\"",
                ])
                .bytes(),
            );
        }
        let options = [
            json!({}),
            json!({"like": like, "is_request": true}),
            json!({"ragged": "skip", "is_lenient": true}),
        ];
        if let Ok(found) = read_with(&bytes, options[seed as usize % 3].clone()) {
            assert!(found.rows.lines().count() as u64 >= found.read.rows, "seed {seed}");
        }
    }
}
