//! A deterministic automaton that is built while it is used. Every state but [`DEAD`] can still reach an end.
//!
//! derivre has one too, but that one has no limits on time and memory.

use std::collections::HashMap;

use derivre::raw::{DerivCache, ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};
use crate::language::NEVER;
use crate::shape::Grammar;

pub(crate) type State = u32;
pub(crate) const DEAD: State = 0;
const UNKNOWN: State = State::MAX;

/// The work for one token, in derivre's unit. Other requests wait meanwhile.
const WORK_MAX: u64 = 1_000_000;
/// The expressions of one answer.
const BYTES_MAX: usize = 64 << 20;
/// Beyond this, the transitions are forgotten.
const CACHE_BYTES_MAX: usize = 32 << 20;

pub(crate) struct Automaton {
    set: ExprSet,
    relevance: RelevanceCache,
    alphabet: AlphabetInfo,
    derivatives: DerivCache,
    /// For each state, the texts that lead from it to an end.
    rests: Vec<ExprRef>,
    states: HashMap<ExprRef, State>,
    /// A row for each state, and a column for each class of bytes.
    table: Vec<State>,
    work_limit: u64,
    is_exhausted: bool,
}

impl Automaton {
    pub(crate) fn new(Grammar(grammar): &Grammar) -> Self {
        Self {
            set: grammar.set.clone(),
            relevance: grammar.relevance.clone(),
            alphabet: grammar.alphabet.clone(),
            derivatives: DerivCache::new(),
            rests: Vec::new(),
            states: HashMap::new(),
            table: Vec::new(),
            work_limit: 0,
            is_exhausted: false,
        }
    }

    /// Begins the work for a token, and returns the state of `rest`. Earlier states are no longer valid.
    pub(crate) fn begin(&mut self, rest: ExprRef) -> State {
        let bytes = self.derivatives.num_bytes() + size_of_val(&self.table[..]);
        if self.rests.is_empty() || bytes > CACHE_BYTES_MAX {
            self.derivatives = DerivCache::new();
            (self.rests, self.states) = (vec![NEVER], HashMap::from([(NEVER, DEAD)]));
            self.table = vec![DEAD; self.alphabet.len()];
        }
        self.work_limit = self.set.cost() + WORK_MAX;
        self.state(rest)
    }

    /// Fails if a transition has been taken for dead only because it was too much work.
    pub(crate) fn finish(&self) -> Result<()> {
        let is_exhausted = self.is_exhausted || self.set.num_bytes() > BYTES_MAX;
        if is_exhausted { Err(Error::too_complex()) } else { Ok(()) }
    }

    pub(crate) fn rest(&self, state: State) -> ExprRef {
        self.rests[state as usize]
    }

    pub(crate) fn may_end(&self, rest: ExprRef) -> bool {
        self.set.is_nullable(rest)
    }

    #[inline(always)]
    pub(crate) fn next(&mut self, state: State, byte: u8) -> State {
        let index = state as usize * self.alphabet.len() + self.alphabet.map(byte);
        if self.table[index] == UNKNOWN {
            self.table[index] = self.derive(state, byte).unwrap_or_else(|| {
                self.is_exhausted = true;
                DEAD
            });
        }
        self.table[index]
    }

    #[cold]
    fn derive(&mut self, state: State, byte: u8) -> Option<State> {
        let left = self.work_limit.checked_sub(self.set.cost())?;
        let rest = self.derivatives.derivative(&mut self.set, self.rests[state as usize], byte);
        if let Some(known) = self.states.get(&rest) {
            return Some(*known);
        }
        let is_alive = self.relevance.is_non_empty_limited(&mut self.set, rest, left).ok()?;
        Some(if is_alive { self.state(rest) } else { DEAD })
    }

    fn state(&mut self, rest: ExprRef) -> State {
        *self.states.entry(rest).or_insert_with(|| {
            self.rests.push(rest);
            self.table.resize(self.rests.len() * self.alphabet.len(), UNKNOWN);
            self.rests.len() as State - 1
        })
    }
}
