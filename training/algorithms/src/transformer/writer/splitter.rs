//! Takes an answer apart into its thought, its text and its calls while it is written. Where the pieces end makes no difference.
//!
//! A thought can only begin the answer, and nothing in it is a call. A call is an object in JSON, in any spelling, that stands where
//! the model's form has calls and names one of the tools. All else stays text.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;
use serde_json::{Deserializer, Value};

use crate::generation::{Called, Calling, Part, Splitting};

/// Models mix these up.
const ARGUMENTS: [&str; 2] = ["arguments", "parameters"];
/// The other keys of a call.
const LABELS: [&str; 3] = ["name", "id", "type"];

/// Whether more of the answer can come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    GoesOn,
    /// The model has ended it.
    Ended,
    /// A limit or a stop sequence has.
    Cut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Start,
    Thought,
    /// After the thought, where a call needs no tag.
    Answer,
    Text,
    /// The object at `start` of what is held may be a call. `sent` bytes of its arguments have been passed on.
    Call {
        start: usize,
        is_tagged: bool,
        sent: Option<usize>,
    },
    AfterCall,
    /// The only call is complete.
    Done,
}

/// Whether a text begins in some way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Begins {
    No,
    /// The text is too short to tell.
    Maybe,
    /// With so many bytes.
    Yes(usize),
}

/// Whether `text` begins with these parts, each after any white space.
fn begins(text: &str, parts: &[&str]) -> Begins {
    let mut rest = text;
    for part in parts {
        rest = rest.trim_start();
        match rest.strip_prefix(part) {
            Some(after) => rest = after,
            None if part.starts_with(rest) => return Begins::Maybe,
            None => return Begins::No,
        }
    }
    Begins::Yes(text.len() - rest.len())
}

/// The first place at which `text` has `parts`, or ends with their start.
fn find(text: &str, parts: &[&str]) -> (usize, Begins) {
    let mut starts =
        text.match_indices(&parts[0][..1]).map(|(at, _)| (at, begins(&text[at..], parts)));
    starts.find(|(_, found)| *found != Begins::No).unwrap_or((text.len(), Begins::No))
}

/// What a whole object is.
enum Verdict {
    Text,
    /// A call, and whether it is valid.
    Call(Called, bool),
}

impl Calling {
    /// The tool that the start of an object names, and where its arguments begin.
    fn head(&self, json: &str) -> Option<(&str, usize)> {
        let mut tools = self.tools.iter().flat_map(|(name, _)| ARGUMENTS.map(|key| (name, key)));
        tools.find_map(|(name, key)| {
            let (quoted, key) = (format!("\"{name}\""), format!("\"{key}\""));
            match begins(json, &["{", "\"name\"", ":", &quoted, ",", &key, ":", ""]) {
                Begins::Yes(length) => Some((name.as_str(), length)),
                _ => None,
            }
        })
    }

    /// Without a tag, only an object with arguments and nothing else is a call.
    fn judge(&self, json: &str, is_tagged: bool) -> Verdict {
        let mut keys: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
        let text = |raw: &&RawValue| serde_json::from_str::<String>(raw.get()).ok();
        let name = keys.get("name").and_then(text);
        let Some((name, schema)) = self.tools.iter().find(|it| Some(&it.0) == name.as_ref()) else {
            return Verdict::Text;
        };
        let arguments = ARGUMENTS.into_iter().find_map(|key| keys.remove(key));
        let is_plain = keys.keys().all(|key| LABELS.contains(&key.as_str()));
        if !(is_tagged || (is_plain && arguments.is_some())) {
            return Verdict::Text;
        }
        // As in OpenAI's API, they may be a text.
        let arguments = arguments.map_or("{}".into(), |it| text(&it).unwrap_or(it.get().into()));
        let is_valid = self.repair.is_none()
            || (is_plain && arguments.starts_with('{') && grammar::meets(schema, &arguments));
        Verdict::Call(Called { name: name.clone(), arguments }, is_valid)
    }
}

/// Reads one answer.
pub(super) struct Splitter {
    rules: Arc<Splitting>,
    place: Place,
    /// What is not certain yet.
    held: String,
    /// Bytes before that.
    passed: usize,
    /// What has become certain in this push.
    part: Part,
    has_text: bool,
    has_thought: bool,
    /// White space between a call or a separate thought and the first text is no text.
    trims: bool,
    has_call: bool,
    has_cut_call: bool,
    /// Whether the held call must be written again.
    is_broken: bool,
    /// Where the last call began that was written again.
    repaired: Option<usize>,
}

impl Splitter {
    pub(super) fn new(rules: Arc<Splitting>) -> Self {
        Self {
            place: if rules.thought.is_open { Place::Thought } else { Place::Start },
            rules,
            held: String::new(),
            passed: 0,
            part: Part::default(),
            has_text: false,
            has_thought: false,
            trims: false,
            has_call: false,
            has_cut_call: false,
            is_broken: false,
            repaired: None,
        }
    }

    /// What is certain after `text`.
    pub(super) fn push(&mut self, text: &str, flow: Flow) -> Part {
        self.held.push_str(text);
        let rules = Arc::clone(&self.rules);
        while let Some(place) = self.step(&rules, flow) {
            self.place = place;
        }
        std::mem::take(&mut self.part)
    }

    /// Bytes so far.
    pub(super) fn length(&self) -> usize {
        self.passed + self.held.len()
    }

    /// Whether nothing may follow.
    pub(super) fn is_done(&self) -> bool {
        self.place == Place::Done
    }

    /// Whether what it holds may have to be written again.
    pub(super) fn is_unsure(&self) -> bool {
        matches!(self.place, Place::Call { .. }) && !self.is_required()
    }

    /// The text of a call that is not valid, and the bytes before it.
    pub(super) fn broken(&self) -> Option<(&str, usize)> {
        match self.place {
            Place::Call { start, .. } if self.is_broken => {
                Some((&self.held[start..], self.passed + start))
            }
            _ => None,
        }
    }

    /// Keeps so many bytes of the broken call.
    pub(super) fn rewind(&mut self, kept: usize) {
        if let Place::Call { start, .. } = self.place {
            self.held.truncate(start + kept);
            (self.is_broken, self.repaired) = (false, Some(self.passed + start));
        }
    }

    /// Why the answer has ended, if the model's `reason` is this. A stop sequence can cut a call, too.
    pub(super) fn reason<'a>(&self, reason: &'a str) -> &'a str {
        match reason {
            "stop" if self.has_cut_call || (self.is_required() && !self.has_call) => "length",
            "stop" if self.has_call => "tool_calls",
            _ => reason,
        }
    }

    fn is_required(&self) -> bool {
        self.rules.calling.as_ref().is_some_and(|calling| calling.repair.is_none())
    }

    /// Goes on as far as possible at the present place, and returns the next one.
    fn step(&mut self, rules: &Splitting, flow: Flow) -> Option<Place> {
        let is_last = flow != Flow::GoesOn;
        match (self.place, &rules.calling) {
            (Place::Start, _) => match begins(&self.held, &[rules.thought.open]) {
                Begins::Yes(length) => {
                    self.pass_tag(length);
                    Some(Place::Thought)
                }
                Begins::Maybe if !is_last => None,
                _ => Some(Place::Answer),
            },
            (Place::Thought, _) => self.think(is_last),
            (Place::Done, _) => None,
            (_, None) => {
                self.say(self.held.len());
                None
            }
            (Place::Answer, Some(Calling { form, .. })) => {
                let is_bare = form.tag == form.optional_tag();
                match begins(&self.held, &[form.bracket(), "{"]) {
                    Begins::Yes(length) if is_bare => Some(call_at(length, false)),
                    Begins::Maybe if is_bare && !is_last => None,
                    _ => Some(Place::Text),
                }
            }
            (Place::Text, Some(Calling { form, .. })) => {
                let nowhere = (self.held.len(), Begins::No);
                let (at, found) =
                    form.tag.map_or(nowhere, |tag| find(&self.held, &[tag, form.bracket(), "{"]));
                // White space before a call belongs to its form.
                let text = self.held[..at].trim_end().len();
                if let Begins::Yes(length) = found {
                    self.say(text);
                    return Some(call_at(at - text + length, true));
                }
                let is_all = is_last && (!self.has_call || found == Begins::Maybe);
                self.say(if is_all { self.held.len() } else { text });
                None
            }
            (Place::Call { start, is_tagged, sent }, Some(calling)) => {
                self.read_call(calling, (start, is_tagged, sent), flow)
            }
            (Place::AfterCall, Some(Calling { form, .. })) => {
                let next = [",", ";", ""].map(|between| begins(&self.held, &[between, "{"]));
                let next = next.into_iter().fold(Begins::No, Begins::max);
                match (next, begins(&self.held, &[form.close.trim()])) {
                    (Begins::Yes(length), _) => Some(call_at(length, form.tag.is_some())),
                    (Begins::Maybe, _) if !is_last => None,
                    _ if form.close.is_empty() => Some(Place::Text),
                    (_, Begins::Yes(length)) => {
                        self.take(length);
                        Some(Place::Text)
                    }
                    (Begins::No, Begins::No) => Some(Place::Text),
                    _ => None,
                }
            }
        }
    }

    fn think(&mut self, is_last: bool) -> Option<Place> {
        let (at, found) = find(&self.held, &[self.rules.thought.close]);
        let is_over = matches!(found, Begins::Yes(_));
        let end = if is_last && !is_over { self.held.len() } else { at };
        if self.rules.separates_thought {
            let text = self.take(self.held[..end].trim_end().len());
            let text = if self.has_thought { &text } else { text.trim_start() };
            self.has_thought |= !text.is_empty();
            self.part.thought.push_str(text);
        } else {
            self.say(end);
        }
        let Begins::Yes(length) = begins(&self.held, &[self.rules.thought.close]) else {
            return None;
        };
        self.pass_tag(length);
        self.trims = self.rules.separates_thought;
        Some(Place::Answer)
    }

    fn read_call(
        &mut self,
        calling: &Calling,
        (start, is_tagged, sent): (usize, bool, Option<usize>),
        flow: Flow,
    ) -> Option<Place> {
        let json = &self.held[start..];
        let may_repair = calling.repair.is_some() && self.repaired != Some(self.passed + start);
        let mut values = Deserializer::from_str(json).into_iter::<Value>();
        let is_open = match values.next() {
            Some(Ok(_)) => {
                let length = values.byte_offset();
                let Verdict::Call(mut call, is_valid) = calling.judge(&json[..length], is_tagged)
                else {
                    self.say(start + length);
                    return Some(Place::Text);
                };
                self.is_broken = may_repair && !is_valid;
                if self.is_broken {
                    return None;
                }
                if let Some(sent) = sent {
                    call = Called {
                        name: String::new(),
                        arguments: call.arguments.get(sent..).unwrap_or_default().into(),
                    };
                }
                self.part.calls.push(call);
                self.take(start + length);
                (self.has_call, self.trims) = (true, true);
                return Some(match (calling.is_parallel, calling.form.repeats) {
                    (false, _) => Place::Done,
                    (true, true) => Place::AfterCall,
                    // The template would refuse a second call when the client sends it back.
                    (true, false) => Place::Text,
                });
            }
            Some(Err(error)) => error.is_eof(),
            None => true,
        };
        if is_open && flow == Flow::GoesOn && calling.repair.is_some() {
            return None;
        }
        let Some((name, head)) = calling.head(json) else {
            if is_open && flow == Flow::GoesOn {
                return None;
            }
            self.has_cut_call |= self.is_required();
            self.say(start + json.len().min(1));
            return Some(Place::Text);
        };
        self.is_broken = may_repair && (!is_open || flow == Flow::Ended);
        if self.is_broken {
            return None;
        }
        let arguments = &json[head..];
        if sent != Some(arguments.len()) {
            let name = if sent.is_none() { name } else { "" }.into();
            self.part.calls.push(Called { name, arguments: arguments[sent.unwrap_or(0)..].into() });
        }
        if flow == Flow::GoesOn {
            self.place = Place::Call { start, is_tagged, sent: Some(arguments.len()) };
            return None;
        }
        self.has_cut_call = true;
        Some(Place::Done)
    }

    fn pass_tag(&mut self, length: usize) {
        if self.rules.separates_thought { drop(self.take(length)) } else { self.say(length) }
    }

    /// Passes on so many bytes as text. What is left of a required call is none.
    fn say(&mut self, length: usize) {
        let text = self.take(length);
        let text = if self.trims && !self.has_text { text.trim_start() } else { &text };
        if !self.is_required() {
            self.has_text |= !text.is_empty();
            self.part.text.push_str(text);
        }
    }

    fn take(&mut self, length: usize) -> String {
        self.passed += length;
        self.held.drain(..length).collect()
    }
}

/// `length` bytes of what is held end with the brace of an object.
fn call_at(length: usize, is_tagged: bool) -> Place {
    Place::Call { start: length - 1, is_tagged, sent: None }
}
