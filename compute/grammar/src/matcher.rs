//! Follows one answer token by token.

use std::collections::HashMap;
use std::sync::Arc;

use derivre::ExprRef;
use toktrie::{Recognizer, SimpleVob, TokRxInfo, TokTrie};

use crate::automaton::{Automaton, DEAD, State};
use crate::error::{Error, Result};
use crate::shape::Grammar;

/// The tree cannot hold longer tokens, so a grammar never chooses them.
const TOKEN_BYTES_MAX: usize = 1_000;
/// Masks that one answer remembers.
const MASKS_MAX: usize = 256;

/// The tokens of a model, as a tree of their bytes.
pub struct Vocabulary {
    tree: TokTrie,
    /// Those that add nothing to the text.
    silent: SimpleVob,
}

impl Vocabulary {
    /// `tokens[id]` is what that token adds to an answer. An empty one is allowed only in free text.
    pub fn new(tokens: &[Vec<u8>]) -> Self {
        let usable = |token: &Vec<u8>| {
            if token.len() > TOKEN_BYTES_MAX { Vec::new() } else { token.clone() }
        };
        let usable: Vec<_> = tokens.iter().map(usable).collect();
        let tree = TokTrie::from(&TokRxInfo::new(tokens.len() as u32, 0), &usable);
        let mut silent = tree.alloc_token_set();
        tokens.iter().enumerate().for_each(|(id, token)| silent.set(id, token.is_empty()));
        Self { tree, silent }
    }
}

/// Where one answer stands in its grammar.
pub struct Matcher {
    automaton: Automaton,
    vocabulary: Arc<Vocabulary>,
    /// The texts that complete the answer.
    rest: ExprRef,
    masks: HashMap<ExprRef, SimpleVob>,
}

impl Matcher {
    /// Before the first token.
    pub fn new(grammar: &Grammar, vocabulary: Arc<Vocabulary>) -> Self {
        let automaton = Automaton::new(grammar);
        Self { automaton, vocabulary, rest: grammar.0.start, masks: HashMap::new() }
    }

    /// Sets the logits of the tokens that cannot come next to minus infinity. Those of `ends` stay exactly if the answer
    /// may end here. Fails if no token is left, or if the schema needs too much work.
    pub fn mask(&mut self, logits: &mut [f32], ends: &[u32]) -> Result<()> {
        if !self.masks.contains_key(&self.rest) {
            let mut allowed = self.vocabulary.tree.alloc_token_set();
            let start = self.automaton.begin(self.rest);
            let mut walk = Walk { automaton: &mut self.automaton, path: vec![start] };
            self.vocabulary.tree.add_bias(&mut walk, &mut allowed, &[]);
            if self.is_free(start) {
                allowed.or(&self.vocabulary.silent);
            }
            self.automaton.finish()?;
            if self.masks.len() >= MASKS_MAX {
                self.masks.clear();
            }
            self.masks.insert(self.rest, allowed);
        }
        let (allowed, may_end) = (&self.masks[&self.rest], self.automaton.may_end(self.rest));
        if allowed.is_zero() && (!may_end || ends.is_empty()) {
            return Err(Error::new("the model has no token with which the answer could go on"));
        }
        let ends = ends.iter().filter_map(|end| Some((*end as usize, *logits.get(*end as usize)?)));
        let ends: Vec<_> = ends.collect();
        let words = allowed.as_slice().iter().chain(std::iter::repeat(&0));
        for (logits, word) in logits.chunks_mut(32).zip(words) {
            if *word == 0 {
                logits.fill(f32::NEG_INFINITY);
            } else if *word != u32::MAX {
                let refused = logits.iter_mut().enumerate().filter(|(bit, _)| word >> bit & 1 == 0);
                refused.for_each(|(_, logit)| *logit = f32::NEG_INFINITY);
            }
        }
        for (end, logit) in ends {
            logits[end] = if may_end { logit } else { f32::NEG_INFINITY };
        }
        Ok(())
    }

    /// Adds a token that is no end token. Fails if it was not allowed.
    pub fn advance(&mut self, token: u32) -> Result<()> {
        let start = self.automaton.begin(self.rest);
        let Vocabulary { tree, silent } = &*self.vocabulary;
        let bytes = tree.token(token);
        let state = bytes.iter().fold(start, |state, byte| self.automaton.next(state, *byte));
        let (has_text, is_silent) =
            (!bytes.is_empty(), (token as usize) < silent.len() && silent.is_allowed(token));
        let fits = if is_silent { self.is_free(start) } else { has_text && state != DEAD };
        self.automaton.finish()?;
        if !fits {
            return Err(Error::new(format!("token {token} does not fit the form of the answer")));
        }
        self.rest = self.automaton.rest(state);
        Ok(())
    }

    /// Adds a text if it is allowed, and says whether it was.
    pub fn skip(&mut self, text: &str) -> bool {
        let start = self.automaton.begin(self.rest);
        let state = text.bytes().fold(start, |state, byte| self.automaton.next(state, byte));
        if state != DEAD {
            self.rest = self.automaton.rest(state);
        }
        state != DEAD
    }

    /// Only free text can have a byte that is no UTF-8.
    fn is_free(&mut self, state: State) -> bool {
        self.automaton.next(state, u8::MAX) != DEAD
    }

    /// Whether the answer is complete.
    pub fn may_end(&mut self) -> bool {
        self.automaton.may_end(self.rest)
    }

    /// Whether the answer is complete, and nothing can follow.
    pub fn must_end(&mut self) -> bool {
        let state = self.automaton.begin(self.rest);
        self.may_end()
            && (0..=u8::MAX).all(|byte| self.automaton.next(state, byte) == DEAD)
            && self.automaton.finish().is_ok()
    }
}

/// The states along a path in the tree of tokens.
struct Walk<'a> {
    automaton: &'a mut Automaton,
    path: Vec<State>,
}

impl Recognizer for Walk<'_> {
    #[inline(always)]
    fn try_push_byte(&mut self, byte: u8) -> bool {
        let next = self.automaton.next(self.path.last().copied().unwrap_or(DEAD), byte);
        if next != DEAD {
            self.path.push(next);
        }
        next != DEAD
    }

    #[inline(always)]
    fn pop_bytes(&mut self, count: usize) {
        self.path.truncate(self.path.len().saturating_sub(count));
    }

    fn collapse(&mut self) {
        self.path.drain(..self.path.len().saturating_sub(1));
    }

    fn trie_finished(&mut self) {}
}
