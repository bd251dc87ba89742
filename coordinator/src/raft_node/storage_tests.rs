//! Tests the stored log against an in-memory model and across restarts, and checks that raft-rs
//! accepts it.

use std::path::Path;

use api::config::{CoordinatorMember, CoordinatorSection, TlsSection};
use api::{NodeId, Secret};
use coordinator_core::{RecordKey, RecordWrite, Transaction};
use raft::{RawNode, Storage};

use super::super::logger::logger;
use super::*;

fn options(dir: &Path) -> RaftOptions {
    let address: api::Address = "127.0.0.1:7070".parse().expect("an address");
    let members = [1, 2, 3]
        .map(|id| CoordinatorMember { node: NodeId(id), address: address.clone() })
        .to_vec();
    RaftOptions {
        section: CoordinatorSection { members, ..CoordinatorSection::default() },
        dir: dir.to_owned(),
        cluster_id: "test".into(),
        seed: 1,
        tls: TlsSection::default(),
        keys: store::SigningKeys::from_token(Secret::new("token")),
    }
}

fn open(dir: &Path) -> (LogStore, Records) {
    LogStore::open(&options(dir)).expect("opens")
}

fn transaction(index: u64) -> Transaction {
    let key = RecordKey { kind: "n".into(), id: format!("{index:06}") };
    Transaction {
        request_id: format!("r{index}"),
        writes: vec![RecordWrite::Put { key, json: b"{}".to_vec() }],
        ..Transaction::default()
    }
}

fn entry(index: u64, term: u64) -> Entry {
    let data = transaction(index).encode().into();
    Entry { index, term, data, ..Entry::default() }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term, vote: 1, commit, ..HardState::default() }
}

fn append(store: &mut LogStore, entries: &[Entry], hard_state: &HardState) {
    let batch =
        WriteBatch { snapshot: None, entries, hard_state: Some(hard_state), must_sync: true };
    store.persist(&batch).expect("persists");
}

fn indexes_and_terms(store: &LogStore) -> Vec<(u64, u64)> {
    let first = store.first_entry_index();
    let last = store.last_entry_index();
    let entries = store.entries(first, last + 1, None, GetEntriesContext::empty(false));
    let entries = entries.expect("in range");
    for entry in &entries {
        assert_eq!(store.term(entry.index), Ok(entry.term));
    }
    entries.iter().map(|entry| (entry.index, entry.term)).collect()
}

/// Starts raft-rs on the store, as a restart would. raft-rs panics on an impossible state.
fn assert_raft_accepts(store: LogStore) {
    let applied = store.snapshot_position().index;
    let config = raft::Config { id: 1, applied, ..raft::Config::default() };
    RawNode::new(&config, store, &logger()).expect("raft accepts the stored state");
}

#[test]
fn log_survives_a_restart_and_conflicts_truncate_it() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, records) = open(dir.path());
    assert_eq!(records.applied_index(), 0);
    let identity = store.identity();

    let initial_entries: Vec<_> = (1..=5).map(|index| entry(index, 1)).collect();
    append(&mut store, &initial_entries, &hard_state(1, 2));
    // An entry from term 2 conflicts with entry 4, and so replaces entries 4 and 5.
    append(&mut store, &[entry(4, 2)], &hard_state(2, 3));
    store.store_peer_identity(2, 77).expect("remembers");

    let expected = vec![(1, 1), (2, 1), (3, 1), (4, 2)];
    assert_eq!(indexes_and_terms(&store), expected);
    drop(store);

    let (store, _) = open(dir.path());
    assert_eq!(indexes_and_terms(&store), expected);
    assert_eq!(store.identity(), identity);
    assert_eq!(store.peers().get(&2), Some(&77));
    let state = store.initial_state().expect("readable");
    assert_eq!(state.hard_state, hard_state(2, 3));
    assert_eq!(state.conf_state.voters, [1, 2, 3]);
    assert_raft_accepts(store);
}

#[test]
fn entries_respects_the_size_limit_but_returns_at_least_one() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, _) = open(dir.path());
    let entries: Vec<_> = (1..=4).map(|index| entry(index, 1)).collect();
    append(&mut store, &entries, &hard_state(1, 0));

    let size = entries[0].write_to_bytes().expect("encodes").len() as u64;
    let count_read_entries = |max: u64| {
        store.entries(1, 5, Some(max), GetEntriesContext::empty(false)).expect("in range").len()
    };
    assert_eq!(
        (
            count_read_entries(0),
            count_read_entries(2 * size),
            count_read_entries(2 * size + 1),
            count_read_entries(u64::MAX)
        ),
        (1, 2, 2, 4)
    );
}

#[test]
fn a_compacted_log_restarts_even_if_its_commit_index_was_never_stored() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, mut records) = open(dir.path());
    let entries: Vec<_> = (1..=10).map(|index| entry(index, 1)).collect();
    // The commit index on disk stays 0, because it is never written on its own.
    append(&mut store, &entries, &hard_state(1, 0));
    for index in 1..=8 {
        records.apply(index, &transaction(index));
    }

    let data = snapshot::pack(&records).expect("small");
    // Snapshot at entry 8, and keep the log from entry 5 on.
    store.compact(LogPosition { index: 8, term: 1 }, &data, 5).expect("compacts");

    let compacted_error = Err(raft::Error::Store(StorageError::Compacted));
    assert_eq!(store.entries(4, 6, None, GetEntriesContext::empty(false)), compacted_error);
    assert_eq!((store.term(4), store.first_index()), (Ok(1), Ok(5)));
    drop(store);

    let (store, restored_records) = open(dir.path());
    assert_eq!(restored_records.snapshot(), records.snapshot());
    assert_eq!(indexes_and_terms(&store).first(), Some(&(5, 1)));
    assert_eq!(store.initial_state().expect("readable").hard_state.commit, 8);
    let outgoing_snapshot = store.snapshot(0, 2).expect("there is one");
    assert_eq!(outgoing_snapshot.get_metadata().index, 8);
    assert_eq!(outgoing_snapshot.get_data(), data.as_slice());
    assert_raft_accepts(store);
}

#[test]
fn a_received_snapshot_replaces_the_log_in_one_step() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, mut records) = open(dir.path());
    append(&mut store, &[entry(1, 1), entry(2, 1)], &hard_state(1, 1));
    records.apply(40, &transaction(40));

    let mut received_snapshot = Snapshot::default();
    received_snapshot.set_data(snapshot::pack(&records).expect("small").into());
    received_snapshot.mut_metadata().index = 40;
    received_snapshot.mut_metadata().term = 3;
    received_snapshot.mut_metadata().mut_conf_state().voters = vec![1, 2, 4];

    let batch = WriteBatch {
        snapshot: Some(&received_snapshot),
        entries: &[entry(41, 3)],
        hard_state: Some(&hard_state(3, 40)),
        must_sync: true,
    };
    store.persist(&batch).expect("persists");
    drop(store);

    let (store, restored_records) = open(dir.path());
    assert_eq!(restored_records.snapshot(), records.snapshot());
    assert_eq!(indexes_and_terms(&store), [(41, 3)]);
    assert_eq!(store.term(40), Ok(3));
    assert_eq!(store.conf_state().voters, [1, 2, 4], "they come before those in cluster.toml");
    assert_raft_accepts(store);
}

#[test]
fn rejects_a_gap_in_the_log() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, _) = open(dir.path());
    append(&mut store, &[entry(1, 1)], &hard_state(1, 1));
    let batch =
        WriteBatch { snapshot: None, entries: &[entry(3, 1)], hard_state: None, must_sync: true };
    let text = store.persist(&batch).expect_err("a gap").to_string();
    assert!(text.contains("at 3") && text.contains("from 1 to 1"), "{text}");
}

#[test]
fn folder_rejects_other_processes_and_nodes() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(dir.path());
    let open_error = |options: &RaftOptions| match LogStore::open(options) {
        Ok(_) => panic!("opened {options:?}"),
        Err(cause) => cause.to_string(),
    };
    let text = open_error(&options(dir.path()));
    assert!(text.contains("in use by another process"), "{text}");
    drop(store);

    let mut other_node = options(dir.path());
    other_node.section.node = NodeId(2);
    let text = open_error(&other_node);
    assert!(text.contains("belongs to node n1") && text.contains("n2"), "{text}");

    let other_cluster = RaftOptions { cluster_id: "other".into(), ..options(dir.path()) };
    let text = open_error(&other_cluster);
    assert!(text.contains("`test`") && text.contains("`other`"), "{text}");

    let mut fewer_members = options(dir.path());
    fewer_members.section.members.pop();
    let text = open_error(&fewer_members);
    assert!(text.contains("n1, n2, n3") && text.contains("says n1, n2:"), "{text}");

    // A member with a new address is still the same member.
    let mut new_address = options(dir.path());
    new_address.section.members[2].address = "127.0.0.1:9999".parse().expect("an address");
    assert!(LogStore::open(&new_address).is_ok());
}

#[test]
fn a_damaged_file_is_an_error() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut store, _) = open(dir.path());
    let entries: Vec<_> = (1..=200).map(|index| entry(index, 1)).collect();
    append(&mut store, &entries, &hard_state(1, 200));
    drop(store);

    let file = dir.path().join("raft.redb");
    let original_bytes = std::fs::read(&file).expect("readable");
    // Corrupt one entry's content in every copy of its page.
    let needle = b"000150";
    let matches: Vec<_> =
        original_bytes.windows(needle.len()).enumerate().filter(|(_, w)| w == needle).collect();
    assert!(!matches.is_empty());
    let mut corrupt_bytes = original_bytes.clone();
    matches.iter().for_each(|(offset, _)| corrupt_bytes[*offset] ^= 0xff);
    std::fs::write(&file, corrupt_bytes).expect("writable");

    let Err(error) = LogStore::open(&options(dir.path())) else { panic!("opened a damaged log") };
    assert!(matches!(error, RaftFolderError::Database { .. }), "{error}");
}

/// Random appends, overwrites, compactions and restarts, each compared with a model.
#[test]
fn random_histories_equal_their_model() {
    for seed in 0..4_u64 {
        println!("seed {seed}");
        let mut rng_state = seed;
        let mut random_below = move |bound: u64| {
            rng_state = rng_state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (rng_state >> 33) % bound
        };

        let dir = tempfile::tempdir().expect("a folder");
        let (mut store, mut records) = open(dir.path());
        // The model holds the term of every entry, plus the truncated and applied indexes.
        let mut model_terms = vec![0_u64];
        let mut truncated = 0_u64;
        let mut applied = 0_u64;
        let mut term = 1_u64;
        for _ in 0..60 {
            match random_below(4) {
                // Append entries, which may overwrite unapplied ones.
                0 | 1 => {
                    term += random_below(2);
                    let last = model_terms.len() as u64 - 1;
                    let first = last + 1 - random_below(last - applied + 1);
                    let count = 1 + random_below(6);
                    model_terms.truncate(first as usize);
                    model_terms.extend((0..count).map(|_| term));
                    let entries: Vec<_> =
                        (first..first + count).map(|index| entry(index, term)).collect();
                    append(&mut store, &entries, &hard_state(term, applied));
                }
                // Apply some entries and compact the log.
                2 => {
                    let last = model_terms.len() as u64 - 1;
                    for index in applied + 1..=applied + random_below(last - applied + 1) {
                        records.apply(index, &transaction(index));
                        applied = index;
                    }
                    if applied > store.snapshot_position().index {
                        let keep_from = truncated + 1 + random_below(applied - truncated + 1);
                        let position =
                            LogPosition { index: applied, term: model_terms[applied as usize] };
                        let data = snapshot::pack(&records).expect("small");
                        store.compact(position, &data, keep_from).expect("compacts");
                        truncated = keep_from - 1;
                    }
                }
                // Restart.
                _ => {
                    let snapshot_position = store.snapshot_position();
                    drop(store);
                    let (reopened, restored_records) = open(dir.path());
                    store = reopened;
                    assert_eq!(store.snapshot_position(), snapshot_position);
                    assert_eq!(restored_records.applied_index(), snapshot_position.index);

                    // Replaying the log restores everything applied since the snapshot.
                    let mut replayed_records = restored_records;
                    let from = snapshot_position.index + 1;
                    let entries_to_replay =
                        store.entries(from, applied + 1, None, GetEntriesContext::empty(false));
                    let entries_to_replay = if from <= applied {
                        entries_to_replay.expect("in range")
                    } else {
                        Vec::new()
                    };
                    for entry in entries_to_replay {
                        let transaction = Transaction::decode(&entry.data).expect("ours");
                        replayed_records.apply(entry.index, &transaction);
                    }
                    assert_eq!(replayed_records.snapshot(), records.snapshot());
                }
            }

            let model = (truncated + 1..model_terms.len() as u64)
                .map(|index| (index, model_terms[index as usize]));
            assert_eq!(indexes_and_terms(&store), model.collect::<Vec<_>>());
        }
        assert_raft_accepts(store);
    }
}

#[test]
fn rejects_an_unsupported_format() {
    let dir = tempfile::tempdir().expect("a folder");
    drop(open(dir.path()));

    let database = redb::Database::open(dir.path().join("raft.redb")).expect("opens");
    let write_transaction = database.begin_write().expect("begins");
    let unreleased_format = 2_u64.to_le_bytes();
    write_transaction
        .open_table(META)
        .expect("a table")
        .insert("format", &unreleased_format[..])
        .expect("written");
    write_transaction.commit().expect("written");
    drop(database);

    let error = LogStore::open(&options(dir.path())).err().expect("refused").to_string();
    assert!(error.contains("has format 2, but this release reads formats 1, 3 and 4"), "{error}");
}
