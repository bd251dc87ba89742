//! Finds the cells of a text, which ends with a line end. Only a quote at the start of a cell opens it.

/// The places of separators and line ends, found 64 bytes at a time.
pub struct Ends<'a> {
    text: &'a [u8],
    separator: u8,
    /// A bit for each place from `base` on that was not returned yet.
    mask: u64,
    base: usize,
}

impl<'a> Ends<'a> {
    /// Those of a text.
    #[inline(always)]
    pub fn new(text: &'a [u8], separator: u8) -> Self {
        let mut ends = Self { text, separator, mask: 0, base: 0 };
        ends.seek(0);
        ends
    }

    /// Goes on at this place.
    #[inline(always)]
    pub fn seek(&mut self, place: usize) {
        let (rest, mut last) = (&self.text[place..], [0; 64]);
        let bytes: &[u8; 64] = match rest.first_chunk() {
            Some(bytes) => bytes,
            None => {
                last[..rest.len()].copy_from_slice(rest);
                &last
            }
        };
        let separator = self.separator;
        (self.base, self.mask) = (place, mask(bytes, |byte| (byte == separator) | (byte == b'\n')));
    }

    /// The next place. There must be one.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "it has no end")]
    pub fn next(&mut self) -> usize {
        while self.mask == 0 {
            self.seek(self.base + 64);
        }
        let place = self.base + self.mask.trailing_zeros() as usize;
        self.mask &= self.mask - 1;
        place
    }
}

/// A bit for each byte that is wanted.
#[inline(always)]
fn mask(bytes: &[u8; 64], is_wanted: impl Fn(u8) -> bool) -> u64 {
    let (mut found, mut mask) = ([0_u8; 64], 0);
    for at in 0..64 {
        found[at] = u8::from(is_wanted(bytes[at]));
    }
    for (at, eight) in found.as_chunks().0.iter().enumerate() {
        // The product has the lowest bit of each byte in its highest byte.
        mask |= (u64::from_le_bytes(*eight).wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * at);
    }
    mask
}

/// Reads cells of 1 to 4 digits, such as pixels and counts, until another kind comes or `values` is full. A separator is
/// before `start` and after each of them. Returns their number, and moves `start` to the next cell.
#[inline(always)]
pub fn short_numbers(text: &[u8], start: &mut usize, separator: u8, values: &mut [f32]) -> usize {
    let mut count = 0;
    while let Some(window) = text.get(start.wrapping_sub(4)..).and_then(<[u8]>::first_chunk::<68>) {
        let bytes = window.last_chunk().expect("64 of 68");
        let (ends, digits) =
            (mask(bytes, |byte| byte == separator), mask(bytes, |byte| byte.is_ascii_digit()));
        let (empty, long) =
            (ends & (ends << 1 | 1), (0..5).fold(digits, |all, by| all & digits >> by));
        let others = !(ends | digits) | empty | long;
        let mut ends = ends & others.wrapping_sub(1) & !others;
        let (more, mut end) = ((ends.count_ones() as usize).min(values.len() - count), 0);
        if more == 0 {
            break;
        }
        // Each value first holds the four bytes before its end.
        for value in &mut values[count..count + more] {
            end = ends.trailing_zeros() as usize & 63;
            ends &= ends - 1;
            *value = f32::from_le_bytes(*window[end..].first_chunk().expect("within 68"));
        }
        (*start, count) = (*start + end + 1, count + more);
    }
    for value in &mut values[..count] {
        let (bytes, separator) = (value.to_bits(), u32::from(separator));
        let mut kept = 0x0f0f_0f0f;
        for at in 0..3 {
            kept =
                if (bytes >> (8 * at)) & 255 == separator { 0x0f0f_0f00 << (8 * at) } else { kept };
        }
        *value = of_digits(bytes & kept);
    }
    count
}

/// The number with a digit in each byte, the thousands in the lowest.
#[inline(always)]
pub fn of_digits(digits: u32) -> f32 {
    let pairs = (digits.wrapping_mul(10 << 8 | 1) >> 8) & 0x00ff_00ff;
    (pairs.wrapping_mul(100 << 16 | 1) >> 16) as f32
}

/// Takes the quotes off cells.
pub struct Cells<'a> {
    text: &'a [u8],
    separator: u8,
    quote: u8,
    unquoted: Vec<u8>,
    /// Those inside the cells so far.
    pub line_breaks: u64,
}

impl<'a> Cells<'a> {
    /// `quote` is `"`, or `\n` for a text without quotes.
    pub fn new(text: &'a [u8], separator: u8, quote: u8) -> Self {
        Self { text, separator, quote, unquoted: Vec::new(), line_breaks: 0 }
    }

    /// The cell that begins at `start`, and its end. That is `end`, the next separator or line end, unless it is quoted.
    /// None if its quote is not closed.
    #[inline]
    pub fn at(&mut self, start: usize, end: usize) -> Option<(&[u8], usize)> {
        let plain = &self.text[start..end];
        let blanks = plain.iter().take_while(|byte| **byte == b' ').count();
        if plain.get(blanks) != Some(&self.quote) {
            return Some((plain, end));
        }
        self.unquoted.clear();
        let mut at = start + blanks + 1;
        loop {
            let length = self.text[at..].iter().position(|byte| *byte == b'"')?;
            let is_doubled = self.text.get(at + length + 1) == Some(&b'"');
            self.unquoted.extend(&self.text[at..at + length + usize::from(is_doubled)]);
            at += length + 1 + usize::from(is_doubled);
            if !is_doubled {
                break;
            }
        }
        let after =
            self.text[at..].iter().position(|byte| [self.separator, b'\n'].contains(byte))?;
        let (after, breaks) =
            (&self.text[at..at + after], self.unquoted.iter().filter(|b| **b == b'\n').count());
        if !after.trim_ascii().is_empty() {
            if let Some((cell, end)) = self.escaped(start + blanks + 1) {
                self.unquoted = cell;
                return Some((&self.unquoted, end));
            }
            // The quote that seems to close it opens a cell of a later row.
            if breaks > 0 {
                return None;
            }
            self.unquoted.extend(after);
        }
        self.line_breaks += breaks as u64;
        Some((&self.unquoted, at + after.len()))
    }

    /// The rest of a cell in one line whose quotes follow a backslash, as Spark writes them, and its end.
    #[cold]
    fn escaped(&self, at: usize) -> Option<(Vec<u8>, usize)> {
        let (mut cell, mut rest) = (Vec::new(), &self.text[at..]);
        loop {
            match rest {
                [b'"', b'\r', after @ ..] | [b'"', after @ ..] => {
                    let is_end = [self.separator, b'\n'].contains(after.first()?);
                    return is_end.then_some((cell, self.text.len() - after.len()));
                }
                [] | [b'\n', ..] => return None,
                [b'\\', byte @ (b'"' | b'\\'), after @ ..] | [byte, after @ ..] => {
                    cell.push(*byte);
                    rest = after;
                }
            }
        }
    }

    /// The cells of the row at `start`, and where the next row begins.
    pub(crate) fn row(&mut self, mut start: usize) -> Option<(Vec<String>, usize)> {
        let (mut cells, ends) = (Vec::new(), [self.separator, b'\n']);
        loop {
            let end = start + self.text[start..].iter().position(|byte| ends.contains(byte))?;
            let (cell, end) = self.at(start, end)?;
            cells.push(String::from_utf8_lossy(cell).trim().replace('\r', ""));
            start = end + 1;
            if self.text[end] == b'\n' {
                return Some((cells, start));
            }
        }
    }
}

/// Where the whole rows of a text end, and whether a cell has several lines.
pub(crate) fn whole_rows(text: &[u8], separator: u8, quote: u8) -> (usize, bool) {
    let text = &text[..text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1)];
    if quote != b'"' || !text.contains(&quote) {
        return (text.len(), false);
    }
    let (mut cells, mut ends) = (Cells::new(text, separator, quote), Ends::new(text, separator));
    let (mut start, mut whole) = (0, 0);
    while start < text.len() {
        let plain = ends.next();
        let Some((_, end)) = cells.at(start, plain) else { break };
        start = end + 1;
        if end != plain {
            ends.seek(start);
        }
        if text[end] == b'\n' {
            whole = start;
        }
    }
    (whole, cells.line_breaks > 0)
}
