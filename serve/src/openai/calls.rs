//! Takes an answer apart into text and calls while it is written. The grammar has made sure that
//! calls have exactly the model's form.

use algorithms::CallForm;

/// A piece of an answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Said {
    Text(String),
    /// A call of this tool begins.
    Call(String),
    /// More of the last call's arguments.
    Arguments(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// Before the first call.
    Text,
    /// No call can come any more.
    OnlyText,
    Arguments {
        depth: usize,
        is_quoted: bool,
        is_escaped: bool,
    },
    /// After a call's arguments.
    Between,
}

/// Reads one answer.
#[derive(Clone, Debug)]
pub(super) struct Calls {
    form: CallForm,
    names: Vec<String>,
    /// Whether text can come before the calls.
    is_anywhere: bool,
    is_required: bool,
    place: Place,
    /// What may turn out to belong to a call.
    held: String,
    count: usize,
}

impl Calls {
    pub(super) fn new(
        form: CallForm,
        names: Vec<String>,
        is_anywhere: bool,
        is_required: bool,
    ) -> Self {
        let place = if names.is_empty() { Place::OnlyText } else { Place::Text };
        Self { form, names, is_anywhere, is_required, place, held: String::new(), count: 0 }
    }

    /// What is certain after `text`.
    pub(super) fn push(&mut self, text: &str) -> Vec<Said> {
        self.held.push_str(text);
        let mut said = Vec::new();
        while !self.held.is_empty() {
            let before = self.place;
            match before {
                Place::OnlyText => said.push(Said::Text(std::mem::take(&mut self.held))),
                Place::Text | Place::Between => self.find_call(&mut said),
                Place::Arguments { .. } => said.push(Said::Arguments(self.arguments())),
            }
            if self.place == before && !matches!(before, Place::Arguments { .. }) {
                break;
            }
        }
        said.retain(|said| *said != Said::Text(String::new()));
        said
    }

    /// The text that is still held, and why the answer has ended if the model's `reason` is this.
    pub(super) fn finish<'a>(&mut self, reason: &'a str) -> (Option<Said>, &'a str) {
        let is_text = self.place == Place::Text && !self.is_required && !self.held.is_empty();
        let rest = is_text.then(|| Said::Text(std::mem::take(&mut self.held)));
        // A stop sequence can cut a call, too.
        let is_cut =
            matches!(self.place, Place::Arguments { .. }) || (self.is_required && self.count == 0);
        match reason {
            "stop" if is_cut => (rest, "length"),
            "stop" if self.count > 0 => (rest, "tool_calls"),
            _ => (rest, reason),
        }
    }

    fn find_call(&mut self, said: &mut Vec<Said>) {
        let is_first = self.place == Place::Text;
        let open = if is_first { self.form.open } else { "" };
        let heads: Vec<String> =
            self.names.iter().map(|name| format!("{open}{}", self.form.head(name))).collect();
        let only_start = is_first && !self.is_anywhere;
        let blanks = self.held.len() - self.held.trim_start().len();
        let mut starts = (blanks..=if only_start { blanks } else { self.held.len() })
            .filter(|&at| self.held.is_char_boundary(at));
        let may_be_call = |&at: &usize| {
            let rest = &self.held[at..];
            heads.iter().any(|head| head.starts_with(rest) || rest.starts_with(head))
        };
        let Some(start) = starts.find(may_be_call) else {
            self.place = Place::OnlyText;
            return;
        };
        // White space before a call belongs to its form.
        let text = self.held[..start].trim_end().to_owned();
        let tool = heads.iter().position(|head| self.held[start..].starts_with(head));
        self.held.drain(..tool.map_or(text.len(), |tool| start + heads[tool].len()));
        said.extend(is_first.then_some(Said::Text(text)));
        if let Some(tool) = tool {
            said.push(Said::Call(self.names[tool].clone()));
            self.count += 1;
            self.place = Place::Arguments { depth: 0, is_quoted: false, is_escaped: false };
        }
    }

    /// Takes what is held, up to the end of the object.
    fn arguments(&mut self) -> String {
        let mut end = 0;
        for byte in self.held.bytes() {
            let Place::Arguments { depth, is_quoted, is_escaped } = &mut self.place else { break };
            end += 1;
            match byte {
                _ if *is_escaped => *is_escaped = false,
                b'\\' => *is_escaped = true,
                b'"' => *is_quoted = !*is_quoted,
                b'{' if !*is_quoted => *depth += 1,
                b'}' if !*is_quoted && *depth <= 1 => self.place = Place::Between,
                b'}' if !*is_quoted => *depth -= 1,
                _ => {}
            }
        }
        self.held.drain(..end).collect()
    }
}
