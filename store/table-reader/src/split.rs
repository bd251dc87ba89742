//! Splits newline-terminated CSV into cells. A quote opens only at the start of a cell.

/// Finds separators and newlines, 64 bytes at a time.
pub struct DelimiterScanner<'a> {
    text: &'a [u8],
    separator: u8,
    /// A bit for each delimiter from `base` on that has not been returned yet.
    mask: u64,
    base: usize,
}

impl<'a> DelimiterScanner<'a> {
    /// Starts scanning at the beginning of `text`.
    #[inline(always)]
    pub fn new(text: &'a [u8], separator: u8) -> Self {
        let mut scanner = Self { text, separator, mask: 0, base: 0 };
        scanner.seek(0);
        scanner
    }

    /// Continues scanning from `offset`.
    #[inline(always)]
    pub fn seek(&mut self, offset: usize) {
        let rest = &self.text[offset..];
        let mut padded = [0; 64];
        let bytes: &[u8; 64] = match rest.first_chunk() {
            Some(bytes) => bytes,
            None => {
                padded[..rest.len()].copy_from_slice(rest);
                &padded
            }
        };

        let separator = self.separator;
        self.base = offset;
        self.mask = match_mask(bytes, |byte| (byte == separator) | (byte == b'\n'));
    }

    /// Returns the offset of the next delimiter, which must exist.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "it has no end")]
    pub fn next(&mut self) -> usize {
        while self.mask == 0 {
            self.seek(self.base + 64);
        }
        let offset = self.base + self.mask.trailing_zeros() as usize;
        self.mask &= self.mask - 1;
        offset
    }
}

/// Returns a bit mask of the bytes that match.
#[inline(always)]
fn match_mask(bytes: &[u8; 64], predicate: impl Fn(u8) -> bool) -> u64 {
    let mut flags = [0_u8; 64];
    let mut mask = 0;
    for offset in 0..64 {
        flags[offset] = u8::from(predicate(bytes[offset]));
    }

    for (offset, chunk) in flags.as_chunks().0.iter().enumerate() {
        // The multiplication gathers the lowest bit of each byte into the top byte.
        mask |=
            (u64::from_le_bytes(*chunk).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * offset);
    }
    mask
}

/// Parses consecutive cells of 1 to 4 digits, such as pixels and counts. Stops at any other cell,
/// or when `values` is full. A separator must precede `start` and follow each cell. Returns the
/// count, and advances `start` to the next cell.
#[inline(always)]
pub fn parse_short_integers(
    text: &[u8],
    start: &mut usize,
    separator: u8,
    values: &mut [f32],
) -> usize {
    let mut count = 0;
    // The window holds the 4 bytes before `start`, then the 64 bytes to scan.
    while let Some(window) = text.get(start.wrapping_sub(4)..).and_then(<[u8]>::first_chunk::<68>) {
        let bytes = window.last_chunk().expect("64 of 68");
        let ends = match_mask(bytes, |byte| byte == separator);
        let digits = match_mask(bytes, |byte| byte.is_ascii_digit());
        let empty_cells = ends & (ends << 1 | 1);
        let long_runs = (0..5).fold(digits, |runs, shift| runs & digits >> shift);
        let stop_mask = !(ends | digits) | empty_cells | long_runs;
        // Retain only the separators before the first bit of `stop_mask`.
        let mut ends = ends & stop_mask.wrapping_sub(1) & !stop_mask;
        let batch_count = (ends.count_ones() as usize).min(values.len() - count);
        let mut end = 0;
        if batch_count == 0 {
            break;
        }

        // First store the raw four bytes before each cell's end. The second loop converts them.
        for value in &mut values[count..count + batch_count] {
            end = ends.trailing_zeros() as usize & 63;
            ends &= ends - 1;
            *value = f32::from_le_bytes(*window[end..].first_chunk().expect("within 68"));
        }
        *start = *start + end + 1;
        count += batch_count;
    }

    for value in &mut values[..count] {
        let bytes = value.to_bits();
        let separator = u32::from(separator);
        // Mask out the last separator and the bytes before it, which belong to earlier cells.
        let mut digit_mask = 0x0f0f_0f0f;
        for offset in 0..3 {
            digit_mask = if (bytes >> (8 * offset)) & 255 == separator {
                0x0f0f_0f00 << (8 * offset)
            } else {
                digit_mask
            };
        }
        *value = combine_digits(bytes & digit_mask);
    }
    count
}

/// Converts four digits, one per byte with the thousands in the lowest, to a number.
#[inline(always)]
pub fn combine_digits(digits: u32) -> f32 {
    let pairs = (digits.wrapping_mul(10 << 8 | 1) >> 8) & 0x00ff_00ff;
    (pairs.wrapping_mul(100 << 16 | 1) >> 16) as f32
}

/// Parses cells, removing their quotes.
pub struct CellParser<'a> {
    text: &'a [u8],
    separator: u8,
    quote: u8,
    unquoted: Vec<u8>,
    /// The number of newlines seen inside quoted cells.
    pub line_breaks: u64,
}

impl<'a> CellParser<'a> {
    /// Creates a parser. `quote` is `"`, or `\n` to disable quoting.
    pub fn new(text: &'a [u8], separator: u8, quote: u8) -> Self {
        Self { text, separator, quote, unquoted: Vec::new(), line_breaks: 0 }
    }

    /// Returns the cell at `start` and its end offset. An unquoted cell ends at `end`, the next
    /// delimiter. Returns `None` for an unclosed quote.
    #[inline]
    pub fn parse_cell(&mut self, start: usize, end: usize) -> Option<(&[u8], usize)> {
        let raw_cell = &self.text[start..end];
        let leading_spaces = raw_cell.iter().take_while(|byte| **byte == b' ').count();
        if raw_cell.get(leading_spaces) != Some(&self.quote) {
            return Some((raw_cell, end));
        }

        self.unquoted.clear();
        let mut offset = start + leading_spaces + 1;
        loop {
            let length = self.text[offset..].iter().position(|byte| *byte == b'"')?;
            let is_doubled = self.text.get(offset + length + 1) == Some(&b'"');
            self.unquoted.extend(&self.text[offset..offset + length + usize::from(is_doubled)]);
            offset += length + 1 + usize::from(is_doubled);
            if !is_doubled {
                break;
            }
        }

        let trailing_length =
            self.text[offset..].iter().position(|byte| [self.separator, b'\n'].contains(byte))?;
        let trailing = &self.text[offset..offset + trailing_length];
        let newline_count = self.unquoted.iter().filter(|b| **b == b'\n').count();
        if !trailing.trim_ascii().is_empty() {
            if let Some((cell, end)) = self.parse_backslash_escaped(start + leading_spaces + 1) {
                self.unquoted = cell;
                return Some((&self.unquoted, end));
            }
            // The apparent closing quote actually opens a cell in a later row.
            if newline_count > 0 {
                return None;
            }
            self.unquoted.extend(trailing);
        }

        self.line_breaks += newline_count as u64;
        Some((&self.unquoted, offset + trailing.len()))
    }

    /// Parses the rest of a single-line cell with backslash-escaped quotes, as Spark writes them.
    /// Also returns its end.
    #[cold]
    fn parse_backslash_escaped(&self, offset: usize) -> Option<(Vec<u8>, usize)> {
        let mut cell = Vec::new();
        let mut rest = &self.text[offset..];
        loop {
            match rest {
                [b'"', b'\r', trailing @ ..] | [b'"', trailing @ ..] => {
                    let is_end = [self.separator, b'\n'].contains(trailing.first()?);
                    return is_end.then_some((cell, self.text.len() - trailing.len()));
                }
                [] | [b'\n', ..] => return None,
                [b'\\', byte @ (b'"' | b'\\'), trailing @ ..] | [byte, trailing @ ..] => {
                    cell.push(*byte);
                    rest = trailing;
                }
            }
        }
    }

    /// Returns the cells of the row at `start`, and the offset of the next row.
    pub(crate) fn parse_row(&mut self, mut start: usize) -> Option<(Vec<String>, usize)> {
        let mut cells = Vec::new();
        let delimiters = [self.separator, b'\n'];
        loop {
            let end =
                start + self.text[start..].iter().position(|byte| delimiters.contains(byte))?;
            let (cell, end) = self.parse_cell(start, end)?;
            cells.push(String::from_utf8_lossy(cell).trim().replace('\r', ""));
            start = end + 1;
            if self.text[end] == b'\n' {
                return Some((cells, start));
            }
        }
    }
}

/// Returns where the last complete row ends, and whether any cell spans several lines.
pub(crate) fn complete_rows_end(text: &[u8], separator: u8, quote: u8) -> (usize, bool) {
    let text = &text[..text.iter().rposition(|byte| *byte == b'\n').map_or(0, |offset| offset + 1)];
    if quote != b'"' || !text.contains(&quote) {
        return (text.len(), false);
    }

    let mut parser = CellParser::new(text, separator, quote);
    let mut delimiters = DelimiterScanner::new(text, separator);
    let mut start = 0;
    let mut rows_end = 0;
    while start < text.len() {
        let delimiter = delimiters.next();
        let Some((_, end)) = parser.parse_cell(start, delimiter) else { break };
        start = end + 1;
        if end != delimiter {
            delimiters.seek(start);
        }
        if text[end] == b'\n' {
            rows_end = start;
        }
    }
    (rows_end, parser.line_breaks > 0)
}
