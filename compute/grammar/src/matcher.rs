//! Tracks a response through its grammar token by token, and masks the logits of invalid tokens.

use std::collections::HashMap;
use std::sync::Arc;

use derivre::ExprRef;
use toktrie::{Recognizer, SimpleVob, TokRxInfo, TokTrie};

use crate::automaton::{Automaton, DEAD_STATE, StateId};
use crate::error::{Error, Result};
use crate::shape::Grammar;

/// The trie cannot hold longer tokens, so a grammar never allows them.
const MAX_TOKEN_BYTES: usize = 1_000;
/// Limit on the token masks cached per response.
const MAX_CACHED_MASKS: usize = 256;

/// A model's tokens, stored as a byte trie.
pub struct Vocabulary {
    trie: TokTrie,
    /// Tokens that decode to no text.
    empty_tokens: SimpleVob,
}

impl Vocabulary {
    /// Builds the trie from each token's bytes, indexed by token ID. Empty tokens are only allowed
    /// in unconstrained text.
    pub fn new(tokens: &[Vec<u8>]) -> Self {
        let clear_if_too_long = |token: &Vec<u8>| {
            if token.len() > MAX_TOKEN_BYTES { Vec::new() } else { token.clone() }
        };
        let trie_tokens: Vec<_> = tokens.iter().map(clear_if_too_long).collect();
        let trie = TokTrie::from(&TokRxInfo::new(tokens.len() as u32, 0), &trie_tokens);

        let mut empty_tokens = trie.alloc_token_set();
        tokens.iter().enumerate().for_each(|(id, token)| empty_tokens.set(id, token.is_empty()));
        Self { trie, empty_tokens }
    }
}

/// The position of one response within its grammar.
pub struct Matcher {
    automaton: Automaton,
    vocabulary: Arc<Vocabulary>,
    /// The expression that the rest of the response must match.
    remaining_expr: ExprRef,
    mask_cache: HashMap<ExprRef, SimpleVob>,
}

impl Matcher {
    /// Creates a matcher at the start of a response.
    pub fn new(grammar: &Grammar, vocabulary: Arc<Vocabulary>) -> Self {
        let automaton = Automaton::new(grammar);
        Self { automaton, vocabulary, remaining_expr: grammar.0.start, mask_cache: HashMap::new() }
    }

    /// Sets the logits of disallowed tokens to negative infinity. `eos_tokens` are allowed if and
    /// only if the response may end here. Fails if no token is allowed, or if the work budget is
    /// exceeded.
    pub fn mask_logits(&mut self, logits: &mut [f32], eos_tokens: &[u32]) -> Result<()> {
        if !self.mask_cache.contains_key(&self.remaining_expr) {
            let mut allowed_tokens = self.vocabulary.trie.alloc_token_set();
            let start = self.automaton.start_token(self.remaining_expr);
            let mut walker = TrieWalker { automaton: &mut self.automaton, path: vec![start] };
            // Despite its name, `add_bias` marks every token whose bytes the walker accepts.
            self.vocabulary.trie.add_bias(&mut walker, &mut allowed_tokens, &[]);
            if self.is_unconstrained(start) {
                allowed_tokens.or(&self.vocabulary.empty_tokens);
            }
            self.automaton.check_budget()?;

            if self.mask_cache.len() >= MAX_CACHED_MASKS {
                self.mask_cache.clear();
            }
            self.mask_cache.insert(self.remaining_expr, allowed_tokens);
        }

        let allowed_tokens = &self.mask_cache[&self.remaining_expr];
        let may_end = self.automaton.is_accepting(self.remaining_expr);
        if allowed_tokens.is_zero() && (!may_end || eos_tokens.is_empty()) {
            return Err(Error::new("the model has no token that can continue the response"));
        }

        // Save the EOS logits, because the mask below may overwrite them.
        let eos_logits = eos_tokens
            .iter()
            .filter_map(|eos_token| Some((*eos_token as usize, *logits.get(*eos_token as usize)?)));
        let eos_logits: Vec<_> = eos_logits.collect();

        // The mask has one bit per token, in 32-bit words. Tokens beyond its end are disallowed.
        let mask_words = allowed_tokens.as_slice().iter().chain(std::iter::repeat(&0));
        for (logits, word) in logits.chunks_mut(32).zip(mask_words) {
            if *word == 0 {
                logits.fill(f32::NEG_INFINITY);
            } else if *word != u32::MAX {
                let disallowed_logits =
                    logits.iter_mut().enumerate().filter(|(bit, _)| word >> bit & 1 == 0);
                disallowed_logits.for_each(|(_, logit)| *logit = f32::NEG_INFINITY);
            }
        }

        for (eos_token, logit) in eos_logits {
            logits[eos_token] = if may_end { logit } else { f32::NEG_INFINITY };
        }
        Ok(())
    }

    /// Consumes a token other than EOS. Fails if the token is not allowed.
    pub fn advance(&mut self, token: u32) -> Result<()> {
        let start = self.automaton.start_token(self.remaining_expr);
        let Vocabulary { trie, empty_tokens } = &*self.vocabulary;
        let bytes = trie.token(token);
        let state = bytes.iter().fold(start, |state, byte| self.automaton.transition(state, *byte));

        let has_text = !bytes.is_empty();
        let is_empty_token =
            (token as usize) < empty_tokens.len() && empty_tokens.is_allowed(token);
        let is_allowed = if is_empty_token {
            self.is_unconstrained(start)
        } else {
            has_text && state != DEAD_STATE
        };
        self.automaton.check_budget()?;
        if !is_allowed {
            return Err(Error::new(format!("token {token} does not match the response format")));
        }

        self.remaining_expr = self.automaton.state_expression(state);
        Ok(())
    }

    /// Consumes `text` if the grammar allows it. Returns whether it did.
    pub fn try_advance_text(&mut self, text: &str) -> bool {
        let start = self.automaton.start_token(self.remaining_expr);
        let state = text.bytes().fold(start, |state, byte| self.automaton.transition(state, byte));
        if state != DEAD_STATE {
            self.remaining_expr = self.automaton.state_expression(state);
        }
        state != DEAD_STATE
    }

    /// Returns whether `state` is in unconstrained text. Only such text allows the byte 0xFF, which
    /// is never valid UTF-8.
    fn is_unconstrained(&mut self, state: StateId) -> bool {
        self.automaton.transition(state, u8::MAX) != DEAD_STATE
    }

    /// Returns whether the response is valid if it ends here.
    pub fn may_end(&mut self) -> bool {
        self.automaton.is_accepting(self.remaining_expr)
    }

    /// Returns whether the response is complete and nothing can follow.
    pub fn must_end(&mut self) -> bool {
        let state = self.automaton.start_token(self.remaining_expr);
        self.may_end()
            && (0..=u8::MAX).all(|byte| self.automaton.transition(state, byte) == DEAD_STATE)
            && self.automaton.check_budget().is_ok()
    }
}

/// Tracks the automaton's states along the current path in the token trie.
struct TrieWalker<'a> {
    automaton: &'a mut Automaton,
    path: Vec<StateId>,
}

impl Recognizer for TrieWalker<'_> {
    #[inline(always)]
    fn try_push_byte(&mut self, byte: u8) -> bool {
        let next = self.automaton.transition(self.path.last().copied().unwrap_or(DEAD_STATE), byte);
        if next != DEAD_STATE {
            self.path.push(next);
        }
        next != DEAD_STATE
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
