//! Sparse rows as text: a label, and `key:value` for each feature. Keys count from 0.

use std::io::Read;

use super::{Pieces, lines, whole_lines};
use crate::collected::Collected;
use crate::piece::{Parsed, Piece, shown};
use crate::plan::Plan;

/// The words of a line, without its comment.
fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    words.take_while(|word| word[0] != b'#').filter(|word| !word.starts_with(b"qid:"))
}

fn pair(word: &[u8]) -> Option<(u64, &[u8])> {
    let (key, value) = word.split_at(word.iter().position(|byte| *byte == b':')?);
    let digit = |key: u64, byte: &u8| {
        byte.is_ascii_digit().then(|| key.saturating_mul(10).saturating_add(u64::from(byte - b'0')))
    };
    Some((key.iter().try_fold(0, digit).filter(|_| !key.is_empty())?, &value[1..]))
}

/// Whether the first line with a feature is written so.
pub(super) fn is_libsvm(begin: &[u8]) -> bool {
    let is_number =
        |word: &[u8]| str::from_utf8(word).is_ok_and(|word| word.parse::<f64>().is_ok());
    let is_pair = |word: &[u8]| pair(word).is_some_and(|(_, value)| is_number(value));
    let has_no_features = |line: &&[u8]| words(line).count() <= 1 && words(line).all(is_number);
    let line = lines(begin).take(100).find(|line| !has_no_features(line));
    let words: Vec<&[u8]> = words(line.unwrap_or_default()).take(8).collect();
    words.last().is_some_and(|word| is_pair(word))
        && words.iter().all(|word| is_pair(word) || is_number(word))
}

pub(super) fn read(
    text: impl Read + Send,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    plan.begin_vectors()?;
    let (mut pieces, plan) = (Pieces::of_text(text), &*plan);
    let first = pieces.next(whole_lines)?;
    pieces.parse(first, plan, found, whole_lines, |text| parse(text, plan))
}

fn parse(text: &[u8], plan: &Plan<'_>) -> Parsed {
    let (mut piece, mut length) = (Piece::new(plan), 0);
    for line in lines(text) {
        length += 1;
        let mut words = words(line).peekable();
        if words.peek().is_none() {
            continue;
        }
        piece.begin_vector();
        if let Some(label) = words.next_if(|word| !word.contains(&b':')) {
            match label.contains(&b',') {
                true => piece.refuse(|| format!("`{}` is not one label", shown(label))),
                false => piece.label(label),
            }
        }
        for word in words {
            match pair(word).filter(|(_, value)| !value.is_empty()) {
                Some((key, value)) => {
                    let key = piece.key(key);
                    let value = piece.number(key, value);
                    piece.keys.push(key);
                    piece.values.push(value);
                }
                None => piece.refuse(|| format!("`{}` is not a pair such as `3:0.5`", shown(word))),
            }
        }
        piece.end_sparse(length - 1, None);
    }
    piece.finish(length)
}
