//! A lazily built DFA over regular expression derivatives. The derivative of an expression by a
//! byte is the expression that the input after that byte must match. Every state except
//! [`DEAD_STATE`] can still reach an accepting state.
//!
//! The DFA in the derivre crate is not used, because it has no time or memory limits.

use std::collections::HashMap;

use derivre::raw::{DerivCache, ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};
use crate::language::NO_MATCH;
use crate::shape::Grammar;

pub(crate) type StateId = u32;
pub(crate) const DEAD_STATE: StateId = 0;
const UNCOMPUTED_STATE: StateId = StateId::MAX;

/// The work budget per token, in derivre's cost units. Other inference requests wait while this
/// work runs.
const MAX_WORK_PER_TOKEN: u64 = 1_000_000;
/// Memory limit for the expressions of one response.
const MAX_EXPRESSION_BYTES: usize = 64 << 20;
/// The transition cache is cleared when it exceeds this size.
const MAX_CACHE_BYTES: usize = 32 << 20;

pub(crate) struct Automaton {
    expressions: ExprSet,
    /// Caches whether an expression can match any string.
    relevance: RelevanceCache,
    alphabet: AlphabetInfo,
    derivatives: DerivCache,
    /// For each state, the expression that the remaining input must match.
    state_expressions: Vec<ExprRef>,
    state_ids: HashMap<ExprRef, StateId>,
    /// A table with one row per state and one column per byte class.
    transitions: Vec<StateId>,
    work_limit: u64,
    is_over_budget: bool,
}

impl Automaton {
    pub(crate) fn new(Grammar(grammar): &Grammar) -> Self {
        Self {
            expressions: grammar.expressions.clone(),
            relevance: grammar.relevance.clone(),
            alphabet: grammar.alphabet.clone(),
            derivatives: DerivCache::new(),
            state_expressions: Vec::new(),
            state_ids: HashMap::new(),
            transitions: Vec::new(),
            work_limit: 0,
            is_over_budget: false,
        }
    }

    /// Resets the work budget and returns the state for `remaining_expr`. Invalidates earlier state
    /// IDs.
    pub(crate) fn start_token(&mut self, remaining_expr: ExprRef) -> StateId {
        let cache_bytes = self.derivatives.num_bytes() + size_of_val(&self.transitions[..]);
        if self.state_expressions.is_empty() || cache_bytes > MAX_CACHE_BYTES {
            self.derivatives = DerivCache::new();
            self.state_expressions = vec![NO_MATCH];
            self.state_ids = HashMap::from([(NO_MATCH, DEAD_STATE)]);
            self.transitions = vec![DEAD_STATE; self.alphabet.len()];
        }

        self.work_limit = self.expressions.cost() + MAX_WORK_PER_TOKEN;
        self.intern_state(remaining_expr)
    }

    /// Fails if the work or memory limit was exceeded, in which case valid transitions may have
    /// been treated as dead.
    pub(crate) fn check_budget(&self) -> Result<()> {
        let is_over_budget =
            self.is_over_budget || self.expressions.num_bytes() > MAX_EXPRESSION_BYTES;
        if is_over_budget { Err(Error::too_complex()) } else { Ok(()) }
    }

    pub(crate) fn state_expression(&self, state: StateId) -> ExprRef {
        self.state_expressions[state as usize]
    }

    pub(crate) fn is_accepting(&self, remaining_expr: ExprRef) -> bool {
        self.expressions.is_nullable(remaining_expr)
    }

    #[inline(always)]
    pub(crate) fn transition(&mut self, state: StateId, byte: u8) -> StateId {
        let index = state as usize * self.alphabet.len() + self.alphabet.map(byte);
        if self.transitions[index] == UNCOMPUTED_STATE {
            self.transitions[index] = self.compute_transition(state, byte).unwrap_or_else(|| {
                self.is_over_budget = true;
                DEAD_STATE
            });
        }
        self.transitions[index]
    }

    #[cold]
    fn compute_transition(&mut self, state: StateId, byte: u8) -> Option<StateId> {
        let remaining_work = self.work_limit.checked_sub(self.expressions.cost())?;
        let remaining_expr = self.derivatives.derivative(
            &mut self.expressions,
            self.state_expressions[state as usize],
            byte,
        );
        if let Some(existing_state) = self.state_ids.get(&remaining_expr) {
            return Some(*existing_state);
        }

        let is_alive = self
            .relevance
            .is_non_empty_limited(&mut self.expressions, remaining_expr, remaining_work)
            .ok()?;
        Some(if is_alive { self.intern_state(remaining_expr) } else { DEAD_STATE })
    }

    fn intern_state(&mut self, remaining_expr: ExprRef) -> StateId {
        *self.state_ids.entry(remaining_expr).or_insert_with(|| {
            self.state_expressions.push(remaining_expr);
            self.transitions
                .resize(self.state_expressions.len() * self.alphabet.len(), UNCOMPUTED_STATE);
            self.state_expressions.len() as StateId - 1
        })
    }
}
