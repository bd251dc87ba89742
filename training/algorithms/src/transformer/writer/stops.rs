//! Finds stop sequences in a text that comes in pieces. Where the pieces end makes no difference.

/// The stop sequences of a text, and its end if that may be the start of one.
pub(super) struct Stops {
    stops: Vec<String>,
    held: String,
}

impl Stops {
    pub(super) fn new(stops: Vec<String>) -> Self {
        Self { stops, held: String::new() }
    }

    /// Returns the text that can be shown now, and the stop sequence that follows it: the one that
    /// is complete first, and the longest of those.
    pub(super) fn push(&mut self, text: &str, may_stop: bool) -> (String, Option<String>) {
        self.held.push_str(text);
        let found = self.stops.iter().filter(|_| may_stop).filter_map(|stop| {
            self.held.find(stop.as_str()).map(|start| (start + stop.len(), start, stop))
        });
        if let Some((_, start, stop)) = found.min() {
            return (std::mem::take(&mut self.held)[..start].to_owned(), Some(stop.clone()));
        }
        let longest = self.stops.iter().map(String::len).max().unwrap_or(0);
        let open = (self.held.len().saturating_sub(longest)..self.held.len()).find(|start| {
            let is_start = |rest| self.stops.iter().any(|it| it != rest && it.starts_with(rest));
            self.held.get(*start..).is_some_and(is_start)
        });
        let held = self.held.split_off(open.unwrap_or(self.held.len()));
        (std::mem::replace(&mut self.held, held), None)
    }

    /// What was held back.
    pub(super) fn finish(&mut self) -> String {
        std::mem::take(&mut self.held)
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
}
