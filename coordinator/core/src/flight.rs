//! Diagnoses hangs by comparing the flight logs (the recent collective operations) of a job's
//! ranks: which ranks wait in which call and for whom, which calls differ, and which ranks have no
//! log.
//!
//! Collective calls are matched by group and sequence number. Point-to-point messages are matched
//! by their two ranks, direction and sequence number. Groups with the same name but different
//! members are different groups. A generation is one numbered set of the job's ranks. All times are
//! relative to the time at which the log was read, so that the clocks of the hosts need not agree.

use std::collections::{BTreeMap, BTreeSet};

use api::diagnosis::finding::{Finding, LaggingRank, RankFlight, RanksAtSequence, RanksWithCall};
use api::diagnosis::flight::{
    FlightCall, FlightDetail, FlightEntry, FlightGroup, FlightLog, FlightState,
};
use api::{Generation, Rank};

/// Compares the logs of all ranks of a generation.
pub fn compare_logs(generation: Generation, ranks: &[RankFlight]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut logs = BTreeMap::new();
    for RankFlight { rank, missing_reason, log, .. } in ranks {
        match log {
            None => findings.push(Finding::Silent { rank: *rank, reason: missing_reason.clone() }),
            Some(log) if log.generation != generation => {
                let actual_generation = log.generation;
                let expected = generation;
                let rank = *rank;
                findings.push(Finding::OtherGeneration {
                    rank,
                    found: actual_generation,
                    expected,
                });
            }
            Some(log) => drop(logs.insert(*rank, log)),
        }
    }

    let generation_logs = GenerationLogs {
        generation,
        all_ranks: ranks.iter().map(|flight| flight.rank).collect(),
        logs,
    };
    let groups = generation_logs.groups();
    let messages = generation_logs.messages();
    let mismatches: Vec<Option<Finding>> = groups.iter().map(ProcessGroup::find_mismatch).collect();
    findings.extend(mismatches.iter().flatten().cloned());
    findings.extend(messages.mismatches());

    for (group, mismatch) in groups.iter().zip(&mismatches) {
        findings.extend(group.wait_findings(mismatch.as_ref()));
        findings.extend(group.idle_finding());
    }
    findings.extend(messages.wait_findings(&generation_logs));
    findings.extend(generation_logs.exit_findings());
    findings
}

/// Returns the rank most likely to cause the hang. In order of preference, that is a rank without a
/// log or in another generation, one whose call differs, or one that the others wait for and that
/// is not itself waiting.
pub fn find_suspect(findings: &[Finding]) -> Option<Rank> {
    let silent_rank = findings.iter().find_map(|finding| match finding {
        Finding::Silent { rank, .. } | Finding::OtherGeneration { rank, .. } => Some(*rank),
        _ => None,
    });

    let mismatched_rank = findings.iter().find_map(|finding| match finding {
        Finding::Mismatch { calls, .. } => {
            // Suspect the minority.
            calls.iter().min_by_key(|call| call.ranks.len())?.ranks.first().copied()
        }
        _ => None,
    });

    let mut lagging_ranks = Vec::new();
    let mut in_collective = BTreeSet::new();
    for (index, finding) in findings.iter().enumerate() {
        let Finding::Waiting { call, ranks, behind, .. } = finding else { continue };
        lagging_ranks.extend(behind.iter().map(|rank| (index, rank)));
        // A pending point-to-point message does not clear a rank of suspicion: another thread may
        // be sending it, or the host may be ahead of its GPU.
        if !matches!(call.detail, Some(FlightDetail::To(_) | FlightDetail::From(_))) {
            in_collective.extend(ranks.iter().copied());
        }
    }

    // Prefer a rank that is in no collective, then one in no call at all, then one from an earlier
    // finding, then the one with the fewest completed calls.
    let furthest_behind = lagging_ranks.into_iter().min_by_key(|(index, lagging)| {
        (
            in_collective.contains(&lagging.rank),
            lagging.current_call.is_some(),
            *index,
            lagging.completed,
        )
    });
    silent_rank.or(mismatched_rank).or(furthest_behind.map(|(_, lagging)| lagging.rank))
}

/// Returns the finding that best shows why `suspect` makes training hang.
pub fn best_evidence(findings: &[Finding], suspect: Option<Rank>) -> Option<&Finding> {
    let implicates_suspect = |finding: &&Finding| match finding {
        Finding::Waiting { behind, .. } => {
            suspect.is_none_or(|suspect| behind.iter().any(|lagging| lagging.rank == suspect))
        }
        Finding::Outside { .. } => false,
        _ => true,
    };
    findings.iter().find(implicates_suspect).or(findings.first())
}

/// The logs of one generation.
struct GenerationLogs<'a> {
    generation: Generation,
    all_ranks: Vec<Rank>,
    logs: BTreeMap<Rank, &'a FlightLog>,
}

/// One group and its members.
struct ProcessGroup<'a, 'g> {
    generation_logs: &'g GenerationLogs<'a>,
    name: &'a str,
    members: Vec<Rank>,
    /// The members with a log.
    member_states: BTreeMap<Rank, MemberState<'a>>,
}

/// The state of one member.
struct MemberState<'a> {
    log: &'a FlightLog,
    /// The sequence number of the last completed call. `completed_ns` is when it completed.
    completed: Option<u64>,
    completed_ns: Option<u64>,
    /// The group's collective call that the member is in, or that failed.
    current_call: Option<&'a FlightEntry>,
    /// The sequence number of the member's current or next call.
    next_sequence: u64,
    /// The group's collective calls in the member's log.
    entries: Vec<&'a FlightEntry>,
}

impl<'a> GenerationLogs<'a> {
    fn groups(&self) -> Vec<ProcessGroup<'a, '_>> {
        let mut keys: BTreeSet<(&'a str, Vec<Rank>)> = BTreeSet::new();
        for log in self.logs.values() {
            for group in log.groups.iter().filter(|group| group.generation == self.generation) {
                // A group that was only used for messages has no calls to compare.
                if group.call_count > 0 {
                    keys.insert((&group.name, self.members(group)));
                }
            }
        }

        let build_group = |(name, members): (&'a str, Vec<Rank>)| {
            let member = |rank: &Rank| {
                let log: &'a FlightLog = self.logs.get(rank)?;
                Some((*rank, self.member_state(log, name, &members)))
            };
            let member_states = members.iter().filter_map(member).collect();
            ProcessGroup { generation_logs: self, name, members, member_states }
        };
        keys.into_iter().map(build_group).collect()
    }

    fn members(&self, group: &FlightGroup) -> Vec<Rank> {
        // An empty member list stands for all ranks.
        if group.members.is_empty() { self.all_ranks.clone() } else { group.members.clone() }
    }

    fn member_state(&self, log: &'a FlightLog, name: &str, members: &[Rank]) -> MemberState<'a> {
        let is_same_group = |group: &&FlightGroup| {
            group.name == name
                && group.generation == self.generation
                && self.members(group) == members
        };
        let group = log.groups.iter().find(is_same_group);
        let entries: Vec<&FlightEntry> = log
            .entries
            .iter()
            .filter(|entry| {
                group.is_some() && self.belongs_to_group(entry, name) && !entry.is_point_to_point()
            })
            .collect();

        let pending = entries.iter().filter(|entry| entry.state.is_pending());
        let find_failed = || entries.iter().find(|entry| entry.state == FlightState::Failed);
        let current_call = pending.min_by_key(|entry| entry.sequence).or_else(find_failed).copied();
        let call_count = group.map_or(0, |group| group.call_count);

        MemberState {
            log,
            completed: group.and_then(|group| group.last_completed_sequence),
            completed_ns: group.and_then(|group| group.completed_ns),
            next_sequence: current_call.map_or(call_count, |entry| entry.sequence),
            current_call,
            entries,
        }
    }

    fn belongs_to_group(&self, entry: &FlightEntry, group: &str) -> bool {
        entry.group == group && entry.generation == self.generation
    }

    /// Returns the global rank of the member with `group_rank` in the entry's group.
    fn global_rank(&self, log: &FlightLog, entry: &FlightEntry, group_rank: u32) -> Rank {
        let is_same_group = |group: &&FlightGroup| {
            group.name == entry.group && group.generation == entry.generation
        };
        let members = log.groups.iter().find(is_same_group).map(|group| group.members.as_slice());
        let member = members.and_then(|members| members.get(group_rank as usize));
        member.copied().unwrap_or(Rank(group_rank))
    }

    /// Returns the point-to-point messages in a log.
    fn messages_of(&self, rank: Rank, log: &'a FlightLog) -> Vec<PeerMessage<'a>> {
        let message = |entry: &'a FlightEntry| {
            let (peer, is_sender) = match entry.call.detail? {
                FlightDetail::To(peer) => (peer, true),
                FlightDetail::From(peer) => (peer, false),
                FlightDetail::Root(_) | FlightDetail::Lanes(_) => return None,
            };
            let peer = self.global_rank(log, entry, peer);
            (entry.generation == self.generation).then_some(PeerMessage {
                rank,
                peer,
                is_sender,
                entry,
            })
        };
        log.entries.iter().filter_map(message).collect()
    }

    fn messages(&self) -> MessageIndex<'a> {
        let messages = self.logs.iter().flat_map(|(rank, log)| self.messages_of(*rank, log));
        let mut by_end: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for message in messages {
            let PeerMessage { rank, peer, is_sender, entry } = message;
            let end = ChannelEnd { group: &entry.group, rank, peer, is_sender };
            by_end.entry(end).or_default().insert(entry.sequence, message);
        }
        MessageIndex { by_end }
    }

    /// Describes a rank that others wait for; `member` is its state in the group of the call.
    fn describe_lagging_rank(&self, rank: Rank, member: Option<&MemberState<'_>>) -> LaggingRank {
        let Some(log) = self.logs.get(&rank) else {
            return LaggingRank { rank, ..LaggingRank::default() };
        };

        let last_completed = log.last_completed();
        let (completed, completed_ns) = match member {
            Some(member) => (member.completed, member.completed_ns),
            None => (
                last_completed.map(|entry| entry.sequence),
                last_completed.and_then(|entry| entry.ended_ns),
            ),
        };
        let pending_call = log.current_operation().filter(|entry| entry.state.is_pending());
        let call_description = pending_call.map(|entry| {
            let time = api::diagnosis::finding::format_seconds(time_in_call_ns(log, entry));
            format!("`{}` {entry} for {time}", entry.group)
        });

        LaggingRank {
            rank,
            has_log: true,
            completed,
            completed_nanoseconds: completed_ns.map(|time| log.snapshot_ns.saturating_sub(time)),
            current_call: call_description,
            tag: log.tag.clone(),
        }
    }

    /// Returns why ranks ended, grouping ranks with the same reason.
    fn exit_findings(&self) -> Vec<Finding> {
        let mut ranks_by_reason: Vec<(&str, Vec<Rank>)> = Vec::new();
        for (rank, log) in &self.logs {
            let Some(reason) = log.exit_reason.as_deref() else { continue };
            match ranks_by_reason.iter_mut().find(|(known_reason, _)| *known_reason == reason) {
                Some((_, ranks)) => ranks.push(*rank),
                None => ranks_by_reason.push((reason, vec![*rank])),
            }
        }

        let to_finding = |(reason, ranks): (&str, Vec<Rank>)| Finding::Ended {
            ranks,
            reason: reason.to_owned(),
        };
        ranks_by_reason.into_iter().map(to_finding).collect()
    }
}

impl ProcessGroup<'_, '_> {
    /// Returns the first call that differs between members.
    fn find_mismatch(&self) -> Option<Finding> {
        let mut calls: BTreeMap<u64, Vec<RanksWithCall>> = BTreeMap::new();
        for (rank, member) in &self.member_states {
            for entry in &member.entries {
                let variants = calls.entry(entry.sequence).or_default();
                match variants.iter_mut().find(|existing| existing.call == entry.call) {
                    Some(existing) => existing.ranks.push(*rank),
                    None => variants
                        .push(RanksWithCall { ranks: vec![*rank], call: entry.call.clone() }),
                }
            }
        }

        let (sequence, calls) = calls.into_iter().find(|(_, variants)| variants.len() > 1)?;
        Some(Finding::Mismatch { group: self.name.to_owned(), sequence, calls })
    }

    /// Returns a finding for every call that members are in, latest first, except the call in
    /// `mismatch`.
    fn wait_findings(&self, mismatch: Option<&Finding>) -> Vec<Finding> {
        let current_calls = self.member_states.values().filter_map(|member| member.current_call);
        let mut calls: BTreeSet<u64> = current_calls.map(|entry| entry.sequence).collect();
        if let Some(Finding::Mismatch { sequence, .. }) = mismatch {
            calls.remove(sequence);
        }
        calls.into_iter().rev().filter_map(|sequence| self.wait_finding(sequence)).collect()
    }

    fn wait_finding(&self, sequence: u64) -> Option<Finding> {
        let mut ranks = Vec::new();
        let mut lagging_ranks = Vec::new();
        let mut finished_ranks = Vec::new();
        let mut first_entry: Option<&FlightEntry> = None;
        let mut nanoseconds = 0;
        let mut state = FlightState::Queued;

        for rank in &self.members {
            let Some(member) = self.member_states.get(rank) else {
                lagging_ranks.push(self.generation_logs.describe_lagging_rank(*rank, None));
                continue;
            };
            match member.current_call.filter(|entry| entry.sequence == sequence) {
                Some(entry) => {
                    ranks.push(*rank);
                    first_entry = first_entry.or(Some(entry));
                    nanoseconds = nanoseconds.max(time_in_call_ns(member.log, entry));
                    state = state.max(entry.state);
                }
                None if member.next_sequence > sequence => finished_ranks.push(*rank),
                None => lagging_ranks
                    .push(self.generation_logs.describe_lagging_rank(*rank, Some(member))),
            }
        }

        let call = first_entry?.call.clone();
        let group = self.name.to_owned();
        Some(Finding::Waiting {
            group,
            sequence,
            call,
            ranks,
            state,
            nanoseconds,
            behind: lagging_ranks,
            done: finished_ranks,
        })
    }

    /// Reports a group in which no member is in a call.
    fn idle_finding(&self) -> Option<Finding> {
        if self.member_states.values().any(|member| member.current_call.is_some()) {
            return None;
        }

        let mut completed: BTreeMap<Option<u64>, Vec<Rank>> = BTreeMap::new();
        for (rank, member) in &self.member_states {
            completed.entry(member.completed).or_default().push(*rank);
        }
        let to_completed_by = |(completed, ranks)| RanksAtSequence { ranks, completed };
        let completed = completed.into_iter().map(to_completed_by).collect();
        Some(Finding::Outside { group: self.name.to_owned(), completed })
    }
}

/// The sending or receiving side of the messages from one rank to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ChannelEnd<'a> {
    group: &'a str,
    rank: Rank,
    peer: Rank,
    is_sender: bool,
}

impl ChannelEnd<'_> {
    fn opposite(self) -> Self {
        Self { rank: self.peer, peer: self.rank, is_sender: !self.is_sender, ..self }
    }
}

/// All messages, by their end and number.
struct MessageIndex<'a> {
    by_end: BTreeMap<ChannelEnd<'a>, BTreeMap<u64, PeerMessage<'a>>>,
}

impl MessageIndex<'_> {
    /// Returns, for each pair and direction, the first message that the sender and receiver
    /// describe differently.
    fn mismatches(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (end, sent) in self.by_end.iter().filter(|(end, _)| end.is_sender) {
            let Some(received) = self.by_end.get(&end.opposite()) else { continue };
            let pairs =
                sent.iter().filter_map(|(sequence, sent)| Some((sent, received.get(sequence)?)));
            let shape = |message: &PeerMessage<'_>| {
                (message.entry.call.count, message.entry.call.element.clone())
            };
            let first_mismatch =
                pairs.into_iter().find(|(sent, received)| shape(sent) != shape(received));
            findings.extend(first_mismatch.map(|(sent, received)| Finding::Mismatch {
                group: end.group.to_owned(),
                sequence: sent.entry.sequence,
                calls: [sent, received].map(PeerMessage::to_rank_call).into(),
            }));
        }
        findings
    }

    /// Returns the messages that one end is waiting for, with the state of the other end.
    fn wait_findings(&self, generation_logs: &GenerationLogs<'_>) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (end, messages) in &self.by_end {
            let peer_messages = self.by_end.get(&end.opposite());
            let peer_last_sequence =
                peer_messages.and_then(|peer_messages| peer_messages.keys().last().copied());
            let incomplete_messages =
                messages.values().filter(|message| message.entry.state != FlightState::Completed);
            for message in incomplete_messages {
                let entry = message.entry;
                let sequence = message.entry.sequence;
                let counterpart =
                    peer_messages.and_then(|peer_messages| peer_messages.get(&sequence));
                let peer_has_finished = peer_last_sequence.is_some_and(|last| last > sequence)
                    || counterpart.is_some_and(|other| other.entry.state == FlightState::Completed);
                let peer_is_behind = !peer_has_finished && counterpart.is_none();

                findings.push(Finding::Waiting {
                    group: entry.group.clone(),
                    sequence,
                    call: message.call(),
                    ranks: vec![end.rank],
                    state: entry.state,
                    nanoseconds: time_in_call_ns(generation_logs.logs[&end.rank], entry),
                    behind: peer_is_behind
                        .then(|| generation_logs.describe_lagging_rank(end.peer, None))
                        .into_iter()
                        .collect(),
                    done: peer_has_finished.then_some(end.peer).into_iter().collect(),
                });
            }
        }
        findings
    }
}

/// One end of a message between two ranks.
struct PeerMessage<'a> {
    rank: Rank,
    peer: Rank,
    is_sender: bool,
    entry: &'a FlightEntry,
}

impl PeerMessage<'_> {
    /// Returns the call, with the peer given as a global rank.
    fn call(&self) -> FlightCall {
        let detail = match self.is_sender {
            true => FlightDetail::To(self.peer.0),
            false => FlightDetail::From(self.peer.0),
        };
        FlightCall { detail: Some(detail), ..self.entry.call.clone() }
    }

    fn to_rank_call(&self) -> RanksWithCall {
        RanksWithCall { ranks: vec![self.rank], call: self.call() }
    }
}

/// Returns how long a rank has been, or was, in a call.
fn time_in_call_ns(log: &FlightLog, entry: &FlightEntry) -> u64 {
    entry.ended_ns.unwrap_or(log.snapshot_ns).saturating_sub(entry.started_or_queued_ns())
}
