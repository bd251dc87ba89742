//! The tokens and the numbered signing keys of a cluster. Only coordinators have them.
//!
//! At first there is one secret, which is both token 0 and signing key 0. A new secret is accepted as soon as a coordinator
//! knows it, but used only from a time a little later, when all know it. A retired one proves nothing, but is kept, because
//! stored secrets were encrypted with it.

use api::{Secret, TaskId};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::credentials::{Credential, Signer};
use super::secrets::{derive_secret, open_secret, seal_secret};

const RING: &str = "the signing keys";

/// One token or signing key. Its number is its place in the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The secret itself.
    pub secret: Secret,
    /// From when it is used.
    pub since_ms: u64,
    /// It is no longer accepted.
    pub is_retired: bool,
    /// The id of the request that made it, so that a repeated one makes no other.
    pub request: String,
}

/// All secrets that a cluster has had, oldest first. No list is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ring {
    /// What coordinators and administrators show.
    pub tokens: Vec<Version>,
    /// What credentials follow from.
    pub keys: Vec<Version>,
}

/// The number of the one that was in use at a time.
fn number_at(versions: &[Version], ms: u64) -> usize {
    versions.iter().rposition(|it| it.since_ms <= ms).unwrap_or(0)
}

/// The number of the one that is in use. A clock that is behind does not bring a retired one back.
pub fn number_in_use(versions: &[Version]) -> usize {
    let oldest = versions.iter().position(|it| !it.is_retired).unwrap_or(0);
    number_at(versions, api::now_ms()).max(oldest)
}

fn accepted(versions: &[Version]) -> Vec<Secret> {
    versions.iter().rev().filter(|it| !it.is_retired).map(|it| it.secret.clone()).collect()
}

/// Tells tokens apart without revealing them. Backups have it, so it must not change.
pub fn token_id(token: &Secret) -> String {
    derive_secret(token, "the id of the token in backups").reveal().chars().take(16).collect()
}

impl Ring {
    /// The stored form for a restored cluster that has renewed nothing. It only says which token is the right one.
    pub fn of_first_token(id: &str) -> Vec<u8> {
        serde_json::json!({ "token_id": id }).to_string().into_bytes()
    }

    /// Its stored form, which each accepted token opens. `None`: it is too long, or the system provides no random bytes.
    pub fn seal(&self) -> Option<Vec<u8>> {
        let plain = Secret::new(serde_json::to_string(self).ok()?);
        // Not with the token itself: the leader opens whatever that has encrypted for a command.
        let seal = |token: &Secret| seal_secret(&derive_secret(token, RING), RING, &plain);
        let sealed: Vec<String> = accepted(&self.tokens).iter().map(seal).collect::<Option<_>>()?;
        // A coordinator that has only one of these cannot open the ring, but must not accept its token.
        let retired = self.tokens.iter().filter(|it| it.is_retired);
        let retired = Vec::from_iter(retired.map(|it| token_id(&it.secret)));
        serde_json::to_vec(&serde_json::json!({ "sealed": sealed, "retired": retired })).ok()
    }

    fn open(stored: &[u8], token: &Secret) -> Option<Self> {
        let stored: serde_json::Value = serde_json::from_slice(stored).ok()?;
        let key = derive_secret(token, RING);
        let mut sealed = stored["sealed"].as_array()?.iter();
        let plain = sealed.find_map(|it| open_secret(&key, RING, it.as_str()?))?;
        let ring: Self = serde_json::from_str(plain.reveal()).ok()?;
        (!ring.tokens.is_empty() && !ring.keys.is_empty()).then_some(ring)
    }
}

/// The secrets that a coordinator knows now; cheap to clone. All clones follow a renewal.
#[derive(Clone, Debug)]
pub struct SigningKeys(watch::Sender<Ring>);

impl SigningKeys {
    /// Those of a cluster that has renewed nothing.
    pub fn of_token(token: Secret) -> Self {
        let first =
            Version { secret: token, since_ms: 0, is_retired: false, request: String::new() };
        Self(watch::Sender::new(Ring { tokens: vec![first.clone()], keys: vec![first] }))
    }

    /// Takes over what [`Ring::seal`] has stored. False: no token that is known here opens it.
    pub fn load(&self, stored: &[u8]) -> bool {
        if stored == Ring::of_first_token(&token_id(&self.token())) {
            return true;
        }
        let ring = self.tokens().iter().find_map(|token| Ring::open(stored, token));
        ring.map(|ring| self.0.send_replace(ring)).is_some()
    }

    /// Whether what [`Ring::seal`] has stored retires every token that is accepted here.
    pub fn are_retired_by(&self, stored: &[u8]) -> bool {
        let stored: serde_json::Value = serde_json::from_slice(stored).unwrap_or_default();
        let Some(ids) = stored["retired"].as_array() else { return false };
        self.tokens().iter().all(|token| ids.contains(&token_id(token).into()))
    }

    /// Follows all of them.
    pub fn watch(&self) -> watch::Receiver<Ring> {
        self.0.subscribe()
    }

    /// A copy of all of them.
    pub fn ring(&self) -> Ring {
        self.0.borrow().clone()
    }

    /// The token to show.
    pub fn token(&self) -> Secret {
        let ring = self.0.borrow();
        ring.tokens[number_in_use(&ring.tokens)].secret.clone()
    }

    /// The tokens that are accepted, newest first.
    pub fn tokens(&self) -> Vec<Secret> {
        accepted(&self.0.borrow().tokens)
    }

    /// Whether this is an accepted token. The time does not depend on where it differs.
    pub fn is_token(&self, shown: &[u8]) -> bool {
        self.has_token(shown, false)
    }

    /// Whether this is a token that was retired.
    pub fn is_retired_token(&self, shown: &[u8]) -> bool {
        self.has_token(shown, true)
    }

    fn has_token(&self, shown: &[u8], is_retired: bool) -> bool {
        let shown = blake3::hash(shown);
        let is_it = |it: &Version| blake3::hash(it.secret.reveal().as_bytes()) == shown;
        self.0.borrow().tokens.iter().any(|it| it.is_retired == is_retired && is_it(it))
    }

    /// The key that signs and encrypts now.
    pub fn current(&self) -> Secret {
        let ring = self.0.borrow();
        ring.keys[number_in_use(&ring.keys)].secret.clone()
    }

    /// The key that was current at a time, also if it is retired. It is for secrets that must never change, such as one that
    /// the processes of a workload share: give the time of its creation.
    pub fn at(&self, ms: u64) -> Secret {
        let ring = self.0.borrow();
        ring.keys[number_at(&ring.keys, ms)].secret.clone()
    }

    /// What a signature may have been made with: the keys, newest first, and the tokens, with which clients sign.
    pub fn accepted(&self) -> Vec<Secret> {
        let ring = self.0.borrow();
        let mut all = [accepted(&ring.keys), accepted(&ring.tokens)].concat();
        all.dedup();
        all
    }

    /// Decrypts a secret, whichever key or token has encrypted it.
    pub fn open(&self, name: &str, sealed: &str) -> Option<Secret> {
        let ring = self.0.borrow();
        let mut all = ring.keys.iter().rev().chain(&ring.tokens);
        all.find_map(|it| open_secret(&it.secret, name, sealed))
    }

    /// The number of the key from which the credential with this id follows.
    pub fn number_of(&self, id: &str) -> Option<usize> {
        Some(match Credential::signer(id)? {
            Signer::At(ms) => number_at(&self.0.borrow().keys, ms),
            Signer::Number(number) => number,
        })
    }

    /// The credential with this id. `None`: it is no such id, or its key is retired.
    pub fn credential(&self, id: &str) -> Option<Credential> {
        let (number, ring) = (self.number_of(id)?, self.0.borrow());
        Credential::of(&ring.keys.get(number).filter(|it| !it.is_retired)?.secret, id)
    }

    /// The credential of a process that starts now. `worker`: see [`api::caller::Caller::worker`].
    pub(super) fn credential_of_task(&self, task: &TaskId, worker: &str) -> Credential {
        let ring = self.0.borrow();
        let number = number_in_use(&ring.keys);
        Credential::of_task(&ring.keys[number].secret, number, task, worker)
    }

    /// The credential in a text, if its secret is right.
    pub fn verify(&self, text: &str) -> Option<Credential> {
        let expected = self.credential(text.split_once('.')?.0)?;
        let hash = |text: &str| blake3::hash(text.as_bytes());
        (hash(expected.text().reveal()) == hash(text)).then_some(expected)
    }
}

#[cfg(test)]
mod tests {
    use api::{Generation, Rank};

    use super::*;

    const RENEWED_MS: u64 = 0x190_0000_0000;

    fn version(secret: &str, since_ms: u64) -> Version {
        Version { secret: Secret::new(secret), since_ms, is_retired: false, request: String::new() }
    }

    fn change(keys: &SigningKeys, change: impl FnOnce(&mut Ring)) -> Vec<u8> {
        let mut ring = keys.ring();
        change(&mut ring);
        let stored = ring.seal().expect("sealed");
        assert!(keys.load(&stored));
        stored
    }

    #[test]
    fn a_retired_key_proves_nothing_but_opens_what_it_has_encrypted() {
        let keys = SigningKeys::of_token(Secret::new("first"));
        let workload = "train-7".parse().expect("a name");
        let task = TaskId { workload, generation: Generation(2), rank: Rank(1) };
        let both = |id| [keys.credential(id).expect("a key"), keys.credential_of_task(&task, "")];
        let former = both("key-18fffffffff7");
        assert_eq!(former[1], Credential::of(&keys.token(), "job_train-7_2_1").expect("an id"));
        let sealed = seal_secret(&keys.current(), "A", &Secret::new("value")).expect("sealed");
        change(&keys, |ring| ring.keys.push(version("second", RENEWED_MS)));
        let new = both("key-190000000007");
        let holds = |it: &Credential| keys.verify(it.text().reveal()).is_some();
        assert!(former.iter().chain(&new).all(holds));
        assert_eq!(new[1].caller(), former[1].caller());
        change(&keys, |ring| ring.keys[0].is_retired = true);
        assert!(new.iter().all(holds) && !former.iter().any(holds));
        // The token is still valid, but no longer makes credentials.
        assert!(!holds(&Credential::of(&keys.token(), &new[0].id).expect("a key")));
        assert_eq!(keys.open("A", &sealed), Some(Secret::new("value")));
        assert_eq!((keys.at(1), keys.current()), (Secret::new("first"), Secret::new("second")));
    }

    #[test]
    fn a_new_token_is_accepted_before_it_is_used_and_a_retired_one_opens_no_ring() {
        let of = |token: &str| SigningKeys::of_token(Secret::new(token));
        let keys = of("first");
        let stored = change(&keys, |ring| ring.tokens.push(version("second", u64::MAX)));
        assert!(keys.is_token(b"first") && keys.is_token(b"second") && !keys.is_token(b"secon"));
        assert_eq!(keys.token().reveal(), "first");
        assert!(of("first").load(&stored) && of("second").load(&stored));
        let stored = change(&keys, |ring| ring.tokens[0].is_retired = true);
        assert!(!keys.is_token(b"first") && !of("first").load(&stored));
        assert!(keys.is_retired_token(b"first") && !keys.is_retired_token(b"second"));
        let retired = ["first", "second", "other"].map(|it| of(it).are_retired_by(&stored));
        assert_eq!(retired, [true, false, false]);
        let restarted = of("second");
        assert!(restarted.load(&stored));
        assert_eq!([restarted.token(), restarted.current()], ["second", "first"].map(Secret::new));
    }
}
