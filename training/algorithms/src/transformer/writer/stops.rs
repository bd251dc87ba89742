//! Finds stop sequences in streamed text. The result does not depend on chunk boundaries.

/// Matches stop sequences, buffering any trailing text that could be the start of one.
pub(super) struct StopMatcher {
    stops: Vec<String>,
    buffer: String,
    /// For each buffered byte, whether it is excluded from the output.
    is_hidden: Vec<bool>,
}

impl StopMatcher {
    pub(super) fn new(stops: Vec<String>) -> Self {
        Self { stops, buffer: String::new(), is_hidden: Vec::new() }
    }

    /// Lets stop sequences match a special token, without the token appearing in the output. The
    /// token's name is buffered for the next `push` only if a stop sequence contains the name or is
    /// a prefix of it.
    pub(super) fn push_special_token(&mut self, name: &str) {
        if self.stops.iter().any(|stop| stop.contains(name) || name.starts_with(stop.as_str())) {
            self.buffer.push_str(name);
            self.is_hidden.resize(self.buffer.len(), true);
        }
    }

    pub(super) fn has_buffered_text(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Returns the text that is now safe to emit, and the stop sequence that follows it, if any.
    /// The match that ends first wins, and ties go to the longest.
    pub(super) fn push(&mut self, text: &str, may_stop: bool) -> (String, Option<String>) {
        self.buffer.push_str(text);
        self.is_hidden.resize(self.buffer.len(), false);

        let matches = self.stops.iter().filter(|_| may_stop).filter_map(|stop| {
            self.buffer.find(stop.as_str()).map(|start| (start + stop.len(), start, stop))
        });
        if let Some((_, start, stop)) = matches.min() {
            let stop = stop.clone();
            self.buffer.truncate(start);
            self.is_hidden.truncate(start);
            return (self.finish(), Some(stop));
        }

        let max_stop_length = self.stops.iter().map(String::len).max().unwrap_or(0);
        let partial_match_start =
            (self.buffer.len().saturating_sub(max_stop_length)..self.buffer.len()).find(|start| {
                let is_stop_prefix =
                    |rest| self.stops.iter().any(|it| it != rest && it.starts_with(rest));
                self.buffer.get(*start..).is_some_and(is_stop_prefix)
            });
        (self.drain_visible(partial_match_start.unwrap_or(self.buffer.len())), None)
    }

    /// Flushes the buffered text.
    pub(super) fn finish(&mut self) -> String {
        self.drain_visible(self.buffer.len())
    }

    fn drain_visible(&mut self, bytes: usize) -> String {
        let visible_text =
            self.buffer[..bytes].char_indices().filter(|(index, _)| !self.is_hidden[*index]);
        let visible_text = visible_text.map(|(_, character)| character).collect();
        self.buffer.drain(..bytes);
        self.is_hidden.drain(..bytes);
        visible_text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_position_does_not_depend_on_chunk_boundaries() {
        for (text, stops, expected, expected_stop) in [
            ("xaaab.", &["aab"][..], "xa", Some("aab")),
            ("xabc", &["abc", "b"], "xa", Some("b")),
            ("xabc", &["bc", "abc"], "x", Some("abc")),
            ("é€é€!x", &["€!"], "é€é", Some("€!")),
            ("abxab", &["abc"], "abxab", None),
            ("ab", &[], "ab", None),
        ] {
            for split_mask in 0..64 {
                let mut matcher = StopMatcher::new(stops.iter().map(|&stop| stop.into()).collect());
                let mut bits = (0..).map(|index| split_mask >> index & 1 == 1);
                let mut visible_text = String::new();
                let mut matched_stop = None;
                for piece in text.split_inclusive(|_| bits.next() == Some(true)) {
                    if matched_stop.is_none() {
                        let (text, stop) = matcher.push(piece, true);
                        visible_text = visible_text + &text;
                        matched_stop = stop;
                    }
                }
                assert_eq!(
                    (&*(visible_text + &matcher.finish()), matched_stop.as_deref()),
                    (expected, expected_stop)
                );
            }
        }

        let mut matcher = StopMatcher::new(vec!["ab".into()]);
        assert_eq!(matcher.push("xa", true), ("x".into(), None), "only `a` is held back");
        assert_eq!(matcher.push("b", false), ("ab".into(), None));
    }

    #[test]
    fn special_token_matches_a_stop_sequence_but_is_not_emitted() {
        let stop = "<s>user";
        for (next, expected) in [("user", ("", Some(stop))), ("used", ("used", None))] {
            let mut matcher = StopMatcher::new(vec![stop.into(), "s".repeat(9)]);
            matcher.push_special_token("<s>");
            matcher.push_special_token("<pad>");
            let (text, matched_stop) = matcher.push(next, true);
            assert_eq!((&*text, matched_stop.as_deref()), expected);
        }
    }
}
