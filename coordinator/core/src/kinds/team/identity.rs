//! Worker identities, and the invitations through which hosts obtain them. Deleting either record
//! revokes it.

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{are_on, read, row};
use crate::decision::{Millis, Refusal};
use crate::kinds::{Hooks, Kind, Plan, RecordOf, Row, View};
use crate::records::Records;
use crate::transaction::RecordKey;

/// The record kind that lets the worker with the same name connect without the cluster's token.
#[derive(Debug)]
pub struct WorkerIdentity;

/// The hashes of the credentials that a worker presents.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hashes {
    /// The hash of the worker's key.
    pub key: String,
    /// The hash of the worker's certificate. Empty if the cluster has no TLS.
    pub certificate: String,
}

/// The credentials accepted for a worker, and their scope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentitySpec {
    /// The newest key and certificate.
    pub present: Hashes,
    /// The credentials from before a renewal, valid until the worker connects with the new ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<Hashes>,
    /// The only project that the worker may serve, because that project's jobs can read its key.
    /// Never changes once set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The invitation that the host joined with. It is revoked with the identity, because the host
    /// still has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
}

impl IdentitySpec {
    /// Returns whether these credentials are valid. The key and certificate files are replaced one
    /// at a time, so either may still be the previous one.
    pub fn accepts(&self, shown: &Hashes) -> bool {
        self.has_key(&shown.key) && self.both().any(|it| it.certificate == shown.certificate)
    }

    /// Returns whether `hash` matches the current or previous key.
    pub fn has_key(&self, hash: &str) -> bool {
        self.both().any(|it| it.key == hash)
    }

    fn both(&self) -> impl Iterator<Item = &Hashes> {
        self.former.iter().chain([&self.present])
    }
}

impl WorkerIdentity {
    /// Returns the label that names this identity in task credentials. A later worker with the same
    /// name gets a different label.
    pub fn label(record: &RecordOf<Self>) -> String {
        format!("{}_{}", record.id, record.created_ms)
    }

    /// Returns whether the identity with this label still exists.
    pub(crate) fn holds(records: &Records, label: &str) -> bool {
        let name = label.split('_').next().unwrap_or_default();
        read::<Self>(records, name).is_some_and(|found| Self::label(&found) == label)
    }
}

impl Kind for WorkerIdentity {
    const NAME: &'static str = "worker-identity";
    const IS_ACTIVE: bool = false;
    const IS_FOR_ADMINISTRATORS: bool = true;
    const PLURAL: Option<&'static str> = Some("worker identities");
    const FIRST: [&'static str; 2] = [
        "While roles are on, each worker can have its own certificate and key.",
        "cluster invite --uses 1",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        is_of_rights: true,
        deleting: |draft, records, key| {
            let own = read::<Self>(records, &key.id).and_then(|it| it.spec.invitation);
            if let Some(id) = own.filter(|id| read::<Invitation>(records, id).is_some()) {
                draft.delete(RecordKey::new(Invitation::NAME, id));
            }
            Ok(())
        },
        ..Hooks::NONE
    };
    type Spec = IdentitySpec;
    type Status = ();

    fn admit(
        record: &mut RecordOf<Self>,
        old: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        if let Some(project) = old.and_then(|old| old.spec.project.clone()) {
            record.spec.project = Some(project);
        }

        let has_ended = |id: &String| read::<Invitation>(view.records(), id).is_none();
        match old {
            Some(old) => record.spec.invitation.clone_from(&old.spec.invitation),
            // The invitation ended while the host was joining.
            None if record.spec.invitation.as_ref().is_some_and(has_ended) => {
                let text = "the invitation has ended: `cluster invite` creates another one";
                return Err(Refusal::Conflict(text.into()));
            }
            None => {}
        }

        let text = "a worker can have its own identity only while roles are on: first run `cluster roles on --strict`";
        if are_on(view.records()) { Ok(()) } else { Err(Refusal::Conflict(text.into())) }
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let reason = match record.spec.former {
            Some(_) => "renewed: the worker has not connected with its new files yet",
            None => "valid",
        };
        row::<Self>(record, reason, Vec::new())
    }
}

/// The record kind that counts the hosts that join with one invitation. The record is removed when
/// the invitation expires.
#[derive(Debug)]
pub struct Invitation;

/// A certificate issued in advance for a host that has yet to join. Coordinators cannot sign one,
/// because they lack the authority's key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issued {
    /// The certificate's hash, as in [`CredentialHashes`].
    pub hash: String,
    /// The certificate and its key, encrypted with the invitation's secret.
    pub sealed: String,
}

/// The limits and usage of an invitation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InvitationSpec {
    /// When the invitation expires.
    pub expires_ms: u64,
    /// How many hosts can join.
    pub uses: u32,
    /// How many hosts have joined.
    pub used: u32,
    /// Whether hosts get their own identity instead of the cluster's token.
    pub gives_identity: bool,
    /// One certificate per use, if hosts get identities and the cluster has TLS.
    pub certificates: Vec<Issued>,
}

impl Kind for Invitation {
    const NAME: &'static str = "invitation";
    const COLUMNS: &'static [&'static str] = &["expires"];
    const IS_FOR_ADMINISTRATORS: bool = true;
    const FIRST: [&'static str; 2] =
        ["An invitation lets a number of hosts join as workers.", "cluster invite --uses 1"];
    const HOOKS: &'static Hooks = &Hooks { is_of_rights: true, ..Hooks::NONE };
    type Spec = InvitationSpec;
    type Status = ();

    fn row(record: &RecordOf<Self>) -> Row {
        let InvitationSpec { expires_ms, uses, used, .. } = &record.spec;
        row::<Self>(record, &format!("used {used} of {uses} times"), vec![json!(expires_ms)])
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let expires = Millis(record.spec.expires_ms);
        Plan { wake: Some(expires), is_over: expires <= view.now, ..Plan::default() }
    }
}
