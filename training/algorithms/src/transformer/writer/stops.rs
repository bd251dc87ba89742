//! Finds stop sequences in a text that comes in pieces. Where the pieces end makes no difference.

/// The stop sequences of a text, and its end if that may be the start of one.
pub(super) struct Stops {
    stops: Vec<String>,
    held: String,
    /// For each byte that is held: whether it is never shown.
    hidden: Vec<bool>,
}

impl Stops {
    pub(super) fn new(stops: Vec<String>) -> Self {
        Self { stops, held: String::new(), hidden: Vec::new() }
    }

    /// Adds the name of a special token, which is no part of the text, if a stop sequence has it or is its start. The next push looks at it.
    pub(super) fn mention(&mut self, name: &str) {
        if self.stops.iter().any(|stop| stop.contains(name) || name.starts_with(stop.as_str())) {
            self.held.push_str(name);
            self.hidden.resize(self.held.len(), true);
        }
    }

    pub(super) fn holds_text(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the text that can be shown now, and the stop sequence that follows it: the one that
    /// is complete first, and the longest of those.
    pub(super) fn push(&mut self, text: &str, may_stop: bool) -> (String, Option<String>) {
        self.held.push_str(text);
        self.hidden.resize(self.held.len(), false);
        let found = self.stops.iter().filter(|_| may_stop).filter_map(|stop| {
            self.held.find(stop.as_str()).map(|start| (start + stop.len(), start, stop))
        });
        if let Some((_, start, stop)) = found.min() {
            let stop = stop.clone();
            self.held.truncate(start);
            self.hidden.truncate(start);
            return (self.finish(), Some(stop));
        }
        let longest = self.stops.iter().map(String::len).max().unwrap_or(0);
        let open = (self.held.len().saturating_sub(longest)..self.held.len()).find(|start| {
            let is_start = |rest| self.stops.iter().any(|it| it != rest && it.starts_with(rest));
            self.held.get(*start..).is_some_and(is_start)
        });
        (self.take(open.unwrap_or(self.held.len())), None)
    }

    /// What was held back.
    pub(super) fn finish(&mut self) -> String {
        self.take(self.held.len())
    }

    fn take(&mut self, bytes: usize) -> String {
        let shown = self.held[..bytes].char_indices().filter(|(at, _)| !self.hidden[*at]);
        let shown = shown.map(|(_, letter)| letter).collect();
        self.held.drain(..bytes);
        self.hidden.drain(..bytes);
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_stops_at_the_same_place_however_it_is_cut() {
        for (text, stops, expected, reason) in [
            ("xaaab.", &["aab"][..], "xa", Some("aab")),
            ("xabc", &["abc", "b"], "xa", Some("b")),
            ("xabc", &["bc", "abc"], "x", Some("abc")),
            ("é€é€!x", &["€!"], "é€é", Some("€!")),
            ("abxab", &["abc"], "abxab", None),
            ("ab", &[], "ab", None),
        ] {
            for cuts in 0..64 {
                let mut finder = Stops::new(stops.iter().map(|&stop| stop.into()).collect());
                let mut bits = (0..).map(|at| cuts >> at & 1 == 1);
                let (mut shown, mut found) = (String::new(), None);
                for piece in text.split_inclusive(|_| bits.next() == Some(true)) {
                    if found.is_none() {
                        let (text, stop) = finder.push(piece, true);
                        (shown, found) = (shown + &text, stop);
                    }
                }
                assert_eq!((&*(shown + &finder.finish()), found.as_deref()), (expected, reason));
            }
        }
        let mut finder = Stops::new(vec!["ab".into()]);
        assert_eq!(finder.push("xa", true), ("x".into(), None), "only `a` is held back");
        assert_eq!(finder.push("b", false), ("ab".into(), None));
    }

    #[test]
    fn a_special_token_can_stop_a_text_and_is_never_shown() {
        let stop = "<s>user";
        for (next, expected) in [("user", ("", Some(stop))), ("used", ("used", None))] {
            let mut finder = Stops::new(vec![stop.into(), "s".repeat(9)]);
            finder.mention("<s>");
            finder.mention("<pad>");
            let (text, found) = finder.push(next, true);
            assert_eq!((&*text, found.as_deref()), expected);
        }
    }
}
