//! Reads the libsvm text format: a label, then `key:value` for each feature. Keys are 0-based.

use std::io::Read;

use super::{ChunkReader, last_line_end, trimmed_lines};
use crate::chunk::{ChunkBuilder, ParsedChunk, cell_excerpt};
use crate::collector::RowCollector;
use crate::plan::ParsePlan;

/// Splits a line into tokens, skipping `qid:` and any comment.
fn tokenize(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let tokens = line.split(u8::is_ascii_whitespace).filter(|token| !token.is_empty());
    tokens.take_while(|token| token[0] != b'#').filter(|token| !token.starts_with(b"qid:"))
}

fn parse_pair(token: &[u8]) -> Option<(u64, &[u8])> {
    let (key, value) = token.split_at(token.iter().position(|byte| *byte == b':')?);
    let append_digit = |key: u64, byte: &u8| {
        byte.is_ascii_digit().then(|| key.saturating_mul(10).saturating_add(u64::from(byte - b'0')))
    };
    Some((key.iter().try_fold(0, append_digit).filter(|_| !key.is_empty())?, &value[1..]))
}

/// Returns whether the first line that has features is in libsvm format.
pub(super) fn is_libsvm(prefix: &[u8]) -> bool {
    let is_number =
        |token: &[u8]| str::from_utf8(token).is_ok_and(|token| token.parse::<f64>().is_ok());
    let is_pair = |token: &[u8]| parse_pair(token).is_some_and(|(_, value)| is_number(value));
    let has_no_features =
        |line: &&[u8]| tokenize(line).count() <= 1 && tokenize(line).all(is_number);

    let line = trimmed_lines(prefix).take(100).find(|line| !has_no_features(line));
    let tokens: Vec<&[u8]> = tokenize(line.unwrap_or_default()).take(8).collect();
    tokens.last().is_some_and(|token| is_pair(token))
        && tokens.iter().all(|token| is_pair(token) || is_number(token))
}

pub(super) fn read(
    text: impl Read + Send,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    plan.init_for_vectors()?;
    let mut chunks = ChunkReader::for_text(text);
    let plan = &*plan;
    let first_chunk = chunks.next_chunk(last_line_end)?;
    chunks.parse_all(first_chunk, plan, collector, last_line_end, |text| parse_chunk(text, plan))
}

fn parse_chunk(text: &[u8], plan: &ParsePlan<'_>) -> ParsedChunk {
    let mut chunk = ChunkBuilder::new(plan);
    let mut line_count = 0;
    for line in trimmed_lines(text) {
        line_count += 1;
        let mut tokens = tokenize(line).peekable();
        if tokens.peek().is_none() {
            continue;
        }

        chunk.start_vector_row();
        if let Some(label) = tokens.next_if(|token| !token.contains(&b':')) {
            match label.contains(&b',') {
                true => {
                    chunk.reject_row(|| format!("`{}` is not a single label", cell_excerpt(label)))
                }
                false => chunk.set_label(label),
            }
        }

        for token in tokens {
            match parse_pair(token).filter(|(_, value)| !value.is_empty()) {
                Some((key, value)) => {
                    let key = chunk.check_key(key);
                    let value = chunk.parse_number(key, value);
                    chunk.keys.push(key);
                    chunk.values.push(value);
                }
                None => chunk.reject_row(|| {
                    format!("`{}` is not a pair such as `3:0.5`", cell_excerpt(token))
                }),
            }
        }
        chunk.finish_sparse_row(line_count - 1, None);
    }
    chunk.finish(line_count)
}
