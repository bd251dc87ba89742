//! The cluster's tokens and signing keys, and their rotation. Only coordinators hold them.
//!
//! Initially, one secret is both token 0 and signing key 0. A coordinator accepts a new secret as
//! soon as it learns of it. The secret comes into use a little later, once all coordinators know
//! it.
//!
//! A retired secret no longer authenticates anyone. It is retained to decrypt the values that were
//! encrypted with it.

use api::{Secret, TaskId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::credentials::{Credential, SigningKeyRef};
use super::secrets::{derive_secret, open_secret, seal_secret};

const RING_PURPOSE: &str = "the signing keys";

/// One version of a token or signing key, identified by its index in the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretVersion {
    /// The secret itself.
    pub secret: Secret,
    /// The time at which this version comes into use.
    pub since_ms: u64,
    /// Whether this version is no longer accepted.
    pub is_retired: bool,
    /// The ID of the request that created this version, which makes retries idempotent.
    pub request: String,
}

/// Every secret that the cluster has had, oldest first. Neither list is ever empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRing {
    /// The tokens that coordinators and administrators authenticate with.
    pub tokens: Vec<SecretVersion>,
    /// The signing keys that credentials are derived from.
    pub keys: Vec<SecretVersion>,
}

/// Returns the index of the version that was in use at `time_ms`.
fn index_at(versions: &[SecretVersion], time_ms: u64) -> usize {
    versions.iter().rposition(|it| it.since_ms <= time_ms).unwrap_or(0)
}

/// Returns the index of the version in use. This is never older than the oldest accepted version,
/// even if this host's clock lags.
pub fn active_index(versions: &[SecretVersion]) -> usize {
    let oldest_accepted = versions.iter().position(|it| !it.is_retired).unwrap_or(0);
    index_at(versions, api::now_ms()).max(oldest_accepted)
}

fn unretired_secrets(versions: &[SecretVersion]) -> Vec<Secret> {
    versions.iter().rev().filter(|it| !it.is_retired).map(|it| it.secret.clone()).collect()
}

/// Returns an ID that identifies a token without revealing it. Backups store this ID, so the
/// derivation must not change.
pub fn token_id(token: &Secret) -> String {
    derive_secret(token, "the id of the token in backups").reveal().chars().take(16).collect()
}

impl SecretRing {
    /// Encodes a placeholder ring for a restored cluster that has never rotated a secret. The
    /// placeholder holds only `id`, the ID of the correct token.
    pub fn encode_initial(id: &str) -> Vec<u8> {
        serde_json::json!({ "token_id": id }).to_string().into_bytes()
    }

    /// Encrypts the ring so that any accepted token can open it. Returns `None` if it is too large
    /// or no randomness is available.
    pub fn seal(&self) -> Option<Vec<u8>> {
        let plaintext = Secret::new(serde_json::to_string(self).ok()?);
        // Use a derived key. The leader decrypts user secrets with the token itself, so a user
        // could otherwise submit this ciphertext as a secret and read the ring.
        let seal = |token: &Secret| {
            seal_secret(&derive_secret(token, RING_PURPOSE), RING_PURPOSE, &plaintext)
        };
        let ciphertexts: Vec<String> =
            unretired_secrets(&self.tokens).iter().map(seal).collect::<Option<_>>()?;

        // List the retired token IDs in the clear: a coordinator with only a retired token cannot
        // open the ring, but must stop accepting that token.
        let retired_tokens = self.tokens.iter().filter(|it| it.is_retired);
        let retired_ids = Vec::from_iter(retired_tokens.map(|it| token_id(&it.secret)));
        serde_json::to_vec(&serde_json::json!({ "sealed": ciphertexts, "retired": retired_ids }))
            .ok()
    }

    fn open(sealed_ring: &[u8], token: &Secret) -> Option<Self> {
        let document: serde_json::Value = serde_json::from_slice(sealed_ring).ok()?;
        let key = derive_secret(token, RING_PURPOSE);
        let mut ciphertexts = document["sealed"].as_array()?.iter();
        let plaintext = ciphertexts.find_map(|it| open_secret(&key, RING_PURPOSE, it.as_str()?))?;
        let ring: Self = serde_json::from_str(plaintext.reveal()).ok()?;
        (!ring.tokens.is_empty() && !ring.keys.is_empty()).then_some(ring)
    }
}

/// The secrets that a coordinator currently knows. Cheap to clone, and all clones see rotations.
#[derive(Clone, Debug)]
pub struct SigningKeys(watch::Sender<SecretRing>);

impl SigningKeys {
    /// Creates the keys of a cluster that has never rotated a secret.
    pub fn from_token(token: Secret) -> Self {
        let initial_version =
            SecretVersion { secret: token, since_ms: 0, is_retired: false, request: String::new() };
        Self(watch::Sender::new(SecretRing {
            tokens: vec![initial_version.clone()],
            keys: vec![initial_version],
        }))
    }

    /// Loads the output of [`SecretRing::seal`]. Returns false if no known token opens it.
    pub fn load(&self, sealed_ring: &[u8]) -> bool {
        if sealed_ring == SecretRing::encode_initial(&token_id(&self.current_token())) {
            return true;
        }
        let ring =
            self.accepted_tokens().iter().find_map(|token| SecretRing::open(sealed_ring, token));
        ring.map(|ring| self.0.send_replace(ring)).is_some()
    }

    /// Returns whether the output of [`SecretRing::seal`] retires every token that is accepted
    /// here.
    pub fn are_retired_by(&self, sealed_ring: &[u8]) -> bool {
        let document: serde_json::Value = serde_json::from_slice(sealed_ring).unwrap_or_default();
        let Some(ids) = document["retired"].as_array() else { return false };
        self.accepted_tokens().iter().all(|token| ids.contains(&token_id(token).into()))
    }

    /// Subscribes to changes of the ring.
    pub fn watch(&self) -> watch::Receiver<SecretRing> {
        self.0.subscribe()
    }

    /// Returns a snapshot of the ring.
    pub fn ring(&self) -> SecretRing {
        self.0.borrow().clone()
    }

    /// Returns the token to authenticate with.
    pub fn current_token(&self) -> Secret {
        let ring = self.0.borrow();
        ring.tokens[active_index(&ring.tokens)].secret.clone()
    }

    /// Returns the accepted tokens, newest first.
    pub fn accepted_tokens(&self) -> Vec<Secret> {
        unretired_secrets(&self.0.borrow().tokens)
    }

    /// Returns whether `candidate` is an accepted token. Each comparison takes constant time.
    pub fn is_accepted_token(&self, candidate: &[u8]) -> bool {
        self.has_token(candidate, false)
    }

    /// Returns whether `candidate` is a retired token.
    pub fn is_retired_token(&self, candidate: &[u8]) -> bool {
        self.has_token(candidate, true)
    }

    fn has_token(&self, candidate: &[u8], is_retired: bool) -> bool {
        let candidate_hash = blake3::hash(candidate);
        let matches_candidate = |version: &SecretVersion| {
            blake3::hash(version.secret.reveal().as_bytes()) == candidate_hash
        };
        self.0.borrow().tokens.iter().any(|it| it.is_retired == is_retired && matches_candidate(it))
    }

    /// Returns the key currently used for signing and encryption.
    pub fn current_key(&self) -> Secret {
        let ring = self.0.borrow();
        ring.keys[active_index(&ring.keys)].secret.clone()
    }

    /// Returns the key that was current at `time_ms`, even if it is retired. Use this to derive
    /// secrets that must survive a key rotation. For a secret that a workload's processes share,
    /// pass the workload's creation time.
    pub fn key_at(&self, time_ms: u64) -> Secret {
        let ring = self.0.borrow();
        ring.keys[index_at(&ring.keys, time_ms)].secret.clone()
    }

    /// Returns every secret that a valid signature may use: the keys, newest first, then the
    /// tokens, which clients sign with.
    pub fn verification_secrets(&self) -> Vec<Secret> {
        let ring = self.0.borrow();
        let mut secrets = [unretired_secrets(&ring.keys), unretired_secrets(&ring.tokens)].concat();
        secrets.dedup();
        secrets
    }

    /// Decrypts a secret, trying every key and token.
    pub fn decrypt_secret(&self, name: &str, sealed: &str) -> Option<Secret> {
        let ring = self.0.borrow();
        let mut secrets = ring.keys.iter().rev().chain(&ring.tokens);
        secrets.find_map(|it| open_secret(&it.secret, name, sealed))
    }

    /// Returns the index of the key that the credential `id` is derived from.
    pub fn key_index_for(&self, id: &str) -> Option<usize> {
        Some(match Credential::signing_key_ref(id)? {
            SigningKeyRef::CurrentAt(time_ms) => index_at(&self.0.borrow().keys, time_ms),
            SigningKeyRef::Index(index) => index,
        })
    }

    /// Returns the credential for `id`, or `None` if the ID is invalid or its key is retired.
    pub fn credential(&self, id: &str) -> Option<Credential> {
        let index = self.key_index_for(id)?;
        let ring = self.0.borrow();
        Credential::derive(&ring.keys.get(index).filter(|it| !it.is_retired)?.secret, id)
    }

    /// Issues the credential for a task that is starting now. For `worker`, see
    /// [`api::caller::Caller::worker`].
    pub(super) fn task_credential(&self, task: &TaskId, worker: &str) -> Credential {
        let ring = self.0.borrow();
        let index = active_index(&ring.keys);
        Credential::for_task(&ring.keys[index].secret, index, task, worker)
    }

    /// Parses an `ID.SECRET` string and returns the credential if the secret is correct.
    pub fn verify(&self, text: &str) -> Option<Credential> {
        let expected = self.credential(text.split_once('.')?.0)?;
        let hash = |text: &str| blake3::hash(text.as_bytes());
        (hash(expected.to_token().reveal()) == hash(text)).then_some(expected)
    }
}

#[cfg(test)]
mod tests {
    use api::{Generation, Rank};

    use super::*;

    const ROTATED_AT_MS: u64 = 0x190_0000_0000;

    fn version(secret: &str, since_ms: u64) -> SecretVersion {
        SecretVersion {
            secret: Secret::new(secret),
            since_ms,
            is_retired: false,
            request: String::new(),
        }
    }

    fn update_ring(keys: &SigningKeys, update: impl FnOnce(&mut SecretRing)) -> Vec<u8> {
        let mut ring = keys.ring();
        update(&mut ring);
        let sealed_ring = ring.seal().expect("sealed");
        assert!(keys.load(&sealed_ring));
        sealed_ring
    }

    #[test]
    fn retired_key_no_longer_authenticates_but_still_decrypts() {
        let keys = SigningKeys::from_token(Secret::new("first"));
        let workload = "train-7".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let key_and_task_credentials =
            |id| [keys.credential(id).expect("a key"), keys.task_credential(&task, "")];

        // An API key's ID starts with its creation time in hex. This key is from 1 ms before
        // `ROTATED_AT_MS`.
        let old_credentials = key_and_task_credentials("key-18fffffffff7");
        assert_eq!(
            old_credentials[1],
            Credential::derive(&keys.current_token(), "job_train-7_2_1").expect("an id")
        );
        let sealed = seal_secret(&keys.current_key(), "A", &Secret::new("value")).expect("sealed");

        update_ring(&keys, |ring| ring.keys.push(version("second", ROTATED_AT_MS)));
        let new_credentials = key_and_task_credentials("key-190000000007");
        let is_valid =
            |credential: &Credential| keys.verify(credential.to_token().reveal()).is_some();
        assert!(old_credentials.iter().chain(&new_credentials).all(is_valid));
        assert_eq!(new_credentials[1].caller(), old_credentials[1].caller());

        update_ring(&keys, |ring| ring.keys[0].is_retired = true);
        assert!(new_credentials.iter().all(is_valid) && !old_credentials.iter().any(is_valid));
        // The token is still valid, but credentials derived from it are not.
        assert!(!is_valid(
            &Credential::derive(&keys.current_token(), &new_credentials[0].id).expect("a key")
        ));
        assert_eq!(keys.decrypt_secret("A", &sealed), Some(Secret::new("value")));
        assert_eq!(
            (keys.key_at(1), keys.current_key()),
            (Secret::new("first"), Secret::new("second"))
        );
    }

    #[test]
    fn new_token_is_accepted_before_use_and_retired_token_cannot_open_the_ring() {
        let keys_for = |token: &str| SigningKeys::from_token(Secret::new(token));
        let keys = keys_for("first");

        let sealed_ring = update_ring(&keys, |ring| ring.tokens.push(version("second", u64::MAX)));
        assert!(
            keys.is_accepted_token(b"first")
                && keys.is_accepted_token(b"second")
                && !keys.is_accepted_token(b"secon")
        );
        assert_eq!(keys.current_token().reveal(), "first");
        assert!(keys_for("first").load(&sealed_ring) && keys_for("second").load(&sealed_ring));

        let sealed_ring = update_ring(&keys, |ring| ring.tokens[0].is_retired = true);
        assert!(!keys.is_accepted_token(b"first") && !keys_for("first").load(&sealed_ring));
        assert!(keys.is_retired_token(b"first") && !keys.is_retired_token(b"second"));
        let retired =
            ["first", "second", "other"].map(|it| keys_for(it).are_retired_by(&sealed_ring));
        assert_eq!(retired, [true, false, false]);

        let restarted_keys = keys_for("second");
        assert!(restarted_keys.load(&sealed_ring));
        assert_eq!(
            [restarted_keys.current_token(), restarted_keys.current_key()],
            ["second", "first"].map(Secret::new)
        );
    }
}
